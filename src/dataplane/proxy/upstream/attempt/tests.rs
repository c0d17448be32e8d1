//! Attempts of a busy worker on a reused HTTP/1 connection that its endpoint resets, on loopback.

mod workers;

use std::{cell::Cell, net::SocketAddr, time::Duration};

use http::{Method, Request, Version};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::{LocalSet, spawn_local, yield_now},
};

use super::*;
use crate::{
    message::{deadline::Timeouts, http1::Settings},
    upstream::pool::Pools,
};
use outrigger_net::Stream;
use outrigger_policy::{
    affinity::SessionId,
    balance::BalanceParams,
    locality::ZoneParams,
    outlier::ConsecutiveParams,
    retry::{BudgetParams, Failure},
};
use outrigger_snapshot::{
    ClusterLive, ClusterParams, Endpoint, EndpointLive, EndpointSource, FailureProtection, Limits,
    Selections, SubsetFallback, UpstreamTlsParams, listeners::message::HeaderCase,
};
use outrigger_telemetry::metrics::{ClusterMetrics, Registry};
use outrigger_testkit::LIMIT;
use outrigger_types::{EndpointAddress, Tags};

#[tokio::test]
async fn a_queued_request_that_was_never_written_gets_a_free_retry() {
    let attempt = async {
        let (caller, endpoint) = Caller::busy().await;
        // Nothing waits from here until the request is queued, so the runtime cannot report the reset before.
        reset(endpoint);
        caller.get().await.err().unwrap()
    };
    let error = LocalSet::new().run_until(attempt).await;
    assert_eq!((error.was_stale, error.failure), (true, Failure::NothingSent));
}

#[tokio::test]
async fn a_queued_post_is_not_written_to_an_endpoint_that_has_just_closed() {
    let attempt = async {
        let (caller, endpoint) = Caller::busy().await;
        drop(endpoint);
        caller.send(Method::POST).await.err().unwrap()
    };
    let error = LocalSet::new().run_until(attempt).await;
    assert_eq!((error.was_stale, error.failure), (true, Failure::NothingSent));
}

#[tokio::test]
async fn a_queued_request_that_was_written_may_have_been_processed() {
    let attempt = async {
        let (caller, mut endpoint) = Caller::busy().await;
        let resetting = async {
            read_head(&mut endpoint).await;
            reset(endpoint);
        };
        tokio::join!(caller.get(), resetting).0.err().unwrap()
    };
    let error = LocalSet::new().run_until(attempt).await;
    assert_eq!(error.failure, Failure::NoResponseByte);
}

#[tokio::test]
async fn a_client_that_has_chosen_http2_reaches_a_server_of_either_version() {
    let attempts = async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = Registry::new(100, 1);
        let cluster = Arc::new(cluster(listener.local_addr().unwrap(), &registry));
        let pool = Pools::new(Arc::default(), Rc::default(), &registry)
            .for_endpoint(&cluster.endpoints[0], &cluster);
        let caller = Caller { cluster, pool, keeps_http2: true };
        let post = async || caller.send(Method::POST).await.map(|one| one.response.version()).ok();
        let http1 = async |expected: &[u8], response: &[u8]| {
            let (mut endpoint, mut start) = (listener.accept().await.unwrap().0, [0; 4]);
            endpoint.read_exact(&mut start).await.unwrap();
            assert_eq!(start, expected);
            endpoint.write_all(response).await.unwrap();
            endpoint
        };
        let served = b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n";
        let first =
            async { (http1(b"PRI ", b"HTTP/1.1 505 No\r\n\r\n").await, http1(b"POST", served).await) };
        assert_eq!(tokio::join!(post(), first).0, Some(Version::HTTP_11));
        assert_eq!(
            tokio::join!(post(), http1(b"POST", served)).0,
            Some(Version::HTTP_11),
            "without a second question"
        );
        // Another program has taken the port.
        spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                spawn_local(async move {
                    let Ok(mut server) = h2::server::handshake(stream).await else { return };
                    while let Some(Ok((_, mut respond))) = server.accept().await {
                        respond.send_response(Response::new(()), true).unwrap();
                    }
                });
            }
        });
        assert_eq!([post().await, post().await], [None, Some(Version::HTTP_2)]);
    };
    LocalSet::new().run_until(attempts).await;
}

struct Caller {
    cluster: Arc<Cluster>,
    pool: Rc<EndpointPool>,
    keeps_http2: bool,
}

impl Caller {
    /// Returns a caller on a thread that queues messages, and the other end of the one connection in its pool.
    async fn busy() -> (Self, TcpStream) {
        spawn_local(outrigger_net::send_batches());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, registry) = (listener.local_addr().unwrap(), Registry::new(100, 1));
        let cluster = Arc::new(cluster(address, &registry));
        let pool = Pools::new(Arc::default(), Rc::default(), &registry)
            .for_endpoint(&cluster.endpoints[0], &cluster);
        let caller = Self { cluster, pool, keeps_http2: false };
        let responding = async {
            let mut endpoint = listener.accept().await.unwrap().0;
            read_head(&mut endpoint).await;
            endpoint.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").await.unwrap();
            endpoint
        };
        let (response, endpoint) = tokio::join!(caller.get(), responding);
        let other = Stream::Tcp(TcpStream::connect(address).await.unwrap()).batched();
        // Offers many messages per turn, until they are taken.
        while (0..16).filter_map(|_| other.queue(&[], outrigger_net::AfterEnd::Send)).count() == 0 {
            yield_now().await;
        }
        let Lease::Http1(lease) = response.unwrap().lease else { unreachable!("the service uses HTTP/1") };
        lease.release(clock::now());
        (caller, endpoint)
    }

    async fn get(&self) -> Result<Box<UpstreamResponse>, ProxyError> {
        self.send(Method::GET).await
    }

    async fn send(&self, method: Method) -> Result<Box<UpstreamResponse>, ProxyError> {
        let http1 = Settings { max_headers: 100, header_case: HeaderCase::Lower };
        let head = Request::builder().method(method).body(()).unwrap().into_parts().0;
        let connection = ConnectionOptions::any(&self.cluster, http1);
        let mut outgoing = UpstreamRequest {
            from_http2: self.keeps_http2,
            keeps_http2: self.keeps_http2,
            ..UpstreamRequest::new(head, HeaderValue::from_static("api"), connection)
        };
        let (timeouts, now) =
            (Timeouts { request: None, caller: None, idle: LIMIT, upload: None }, clock::now());
        let mut deadline = Deadline::new(timeouts, now, None, Rc::new(Cell::new(now)), Rc::default());
        run(&self.pool, &self.cluster, &mut outgoing, &mut deadline, now).await
    }
}

async fn read_head(endpoint: &mut TcpStream) {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        assert_ne!(endpoint.read_buf(&mut head).await.unwrap(), 0);
    }
}

fn reset(endpoint: TcpStream) {
    endpoint.set_zero_linger().unwrap();
    drop(endpoint);
}

/// Returns a service with one endpoint.
fn cluster(address: SocketAddr, registry: &Arc<Registry>) -> Cluster {
    let params = Arc::new(ClusterParams {
        name: "api".into(),
        source: EndpointSource::Static(Vec::new()),
        protocol: Protocol::Auto,
        tls: UpstreamTlsParams::Disabled,
        send_proxy: None,
        sends_endpoint_host: false,
        balance: BalanceParams::RoundRobin,
        connect_timeout: LIMIT,
        idle_timeout: LIMIT,
        limits: Limits {
            max_requests: 1,
            max_retries: 1,
            max_connections: 1,
            max_pending_requests: 1,
            queue_timeout: LIMIT,
            max_requests_per_connection: None,
            max_connection_age: None,
        },
        calls: outrigger_policy::call::CallParams::unlimited(outrigger_policy::retry::RetryParams::none()),
        retry_budget: BudgetParams { percent: 0, min_per_second: 0 },
        health_check: None,
        circuit_breaker: None,
        outlier_detection: None,
        slow_start: Duration::ZERO,
        instances_of: None,
        subset: Tags::default(),
        only_healthy: false,
        panic_threshold_percent: Some(0),
        wait_for_instance: Duration::ZERO,
        zones: ZoneParams::None,
        subset_fallback: SubsetFallback::None,
        affinity: None,
    });
    let (live, metrics) = (Arc::new(ClusterLive::new(Mono::ZERO)), ClusterMetrics::resolve(registry, "api"));
    let protection = FailureProtection {
        breaker: None,
        consecutive: ConsecutiveParams::default(),
        slow_start: Duration::ZERO,
    };
    let endpoints = vec![Arc::new(Endpoint {
        address: EndpointAddress::Tcp(address),
        alternate: None,
        serves_external_clients: false,
        on_behalf_of: None,
        label: "one".into(),
        node: None,
        host: None,
        check_port: None,
        weight: 1,
        priority: 0,
        tags: Tags::default(),
        session: SessionId::of("one"),
        live: Arc::new(EndpointLive::new(true, 0)),
        cluster: Arc::clone(&live),
        service: Arc::clone(&params.name),
        metrics: Arc::clone(&metrics),
        version_metrics: None,
        protection: Arc::new(protection),
    })];
    let selections = Selections::new(&params, &[], &endpoints, 0);
    Cluster {
        params,
        endpoints,
        selections,
        versions: None,
        tls: UpstreamTls::None,
        zone: None,
        live,
        metrics,
    }
}
