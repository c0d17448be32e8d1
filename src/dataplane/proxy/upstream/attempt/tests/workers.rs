//! The limits of an endpoint with several workers, each on a thread of its own, on loopback.

use std::{
    sync::atomic::{AtomicUsize, Ordering::SeqCst},
    thread::{self, JoinHandle},
};

use bytes::Bytes;
use futures_util::{
    FutureExt,
    future::{LocalBoxFuture, join_all},
};
use http_body_util::BodyExt;
use tokio::{
    runtime::{Builder, LocalOptions},
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::*;
use crate::upstream::pool::Quotas;
use outrigger_types::Flag;

#[tokio::test]
async fn one_of_many_workers_can_use_all_connections() {
    let sidecar = Sidecar::start(Protocol::Http1, 8, 8, 0).await;
    let mut held = Vec::new();
    for _ in 0..8 {
        held.push(sidecar.hold(0).await.unwrap());
    }
    assert_eq!(sidecar.accepted(), 8);
    assert_eq!(sidecar.hold(1).await.err(), Some(Flag::UpstreamOverflow));
}

#[tokio::test]
async fn an_idle_connection_serves_any_worker_even_without_a_queue() {
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let sidecar = Sidecar::start(protocol, 4, 1, 0).await;
        for worker in [0, 1, 2, 3, 0, 0, 2] {
            sidecar.get(worker).await.unwrap();
        }
        assert_eq!(sidecar.accepted(), 1, "{protocol:?}");
    }
}

#[tokio::test]
async fn a_connection_outlives_the_worker_that_has_opened_it() {
    let mut sidecar = Sidecar::start(Protocol::Http1, 2, 1, 0).await;
    sidecar.get(1).await.unwrap();
    sidecar.get(0).await.unwrap();
    sidecar.workers.truncate(1);
    sidecar.get(0).await.unwrap();
    assert_eq!(sidecar.accepted(), 1);
}

#[tokio::test]
async fn a_long_stream_of_one_worker_does_not_keep_the_others_out() {
    let sidecar = Sidecar::start(Protocol::Http2, 3, 1, 10).await;
    let _held = sidecar.hold(0).await.unwrap();
    sidecar.get(1).await.unwrap();
    sidecar.get(2).await.unwrap();
    assert_eq!(sidecar.accepted(), 1);
}

#[tokio::test]
async fn all_workers_have_one_queue_in_the_order_of_arrival() {
    let sidecar = Sidecar::start(Protocol::Http1, 4, 1, 2).await;
    let first = sidecar.hold(0).await.unwrap();
    let second = sidecar.hold(1);
    sidecar.until_idle(1).await;
    let third = sidecar.hold(0);
    sidecar.until_idle(0).await;
    assert_eq!(sidecar.hold(3).await.err(), Some(Flag::UpstreamOverflow));
    drop(first);
    drop(second.await.unwrap());
    third.await.unwrap();
    assert_eq!(sidecar.accepted(), 1);
}

#[tokio::test]
async fn a_lower_limit_also_holds_for_the_connections_that_are_open() {
    let mut sidecar = Sidecar::start(Protocol::Http1, 2, 2, 0).await;
    let first = sidecar.hold(0).await.unwrap();
    let second = sidecar.hold(1).await.unwrap();
    sidecar.set_limits(1, 0);
    assert_eq!(sidecar.hold(0).await.err(), Some(Flag::UpstreamOverflow));
    drop(second);
    sidecar.until_idle(1).await;
    assert_eq!(sidecar.hold(1).await.err(), Some(Flag::UpstreamOverflow));
    drop(first);
}

/// No more connections are used than the limit permits, and no request is forgotten, however others are cancelled.
#[test]
fn the_limit_holds_and_every_request_is_served_with_any_number_of_workers() {
    outrigger_testkit::for_each_seed(200, |seed| {
        Builder::new_current_thread().enable_all().build().unwrap().block_on(random_requests(seed));
    });
}

async fn random_requests(seed: u64) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let protocol = if seed.is_multiple_of(2) { Protocol::Http1 } else { Protocol::Http2 };
    let cancels = seed % 4 >= 2;
    let workers = rng.usize(1..=8);
    let limit = rng.u32(1..=4);
    let capacity = limit as usize * if protocol == Protocol::Http1 { 1 } else { STREAMS as usize };
    let sidecar = Sidecar::start(protocol, workers, limit, 1000).await;
    let in_use = Cell::new(0);
    let client = async |mut rng: fastrand::Rng| {
        for _ in 0..20 {
            let worker = rng.usize(..workers);
            if cancels && rng.bool() {
                let patience = Duration::from_micros(rng.u64(..2000));
                sidecar.run(worker, async move |caller| drop(timeout(patience, caller.get()).await)).await;
                continue;
            }
            let held = sidecar.hold(worker).await.unwrap();
            in_use.set(in_use.get() + 1);
            assert!(in_use.get() <= capacity);
            yield_now().await;
            in_use.set(in_use.get() - 1);
            drop(held);
        }
    };
    join_all((0..16).map(|_| client(rng.fork()))).await;
    // A cancellation may close a connection; nothing else does.
    assert!(cancels || sidecar.accepted() <= limit as usize);
    // No permit and no stream was lost.
    let all = join_all((0..capacity).map(|_| sidecar.hold(rng.usize(..workers)))).await;
    assert!(all.iter().all(Result::is_ok));
}

/// Workers, and the one endpoint that they call.
struct Sidecar {
    cluster: Arc<Cluster>,
    workers: Vec<Worker>,
    accepted: Arc<AtomicUsize>,
}

/// A request whose response is not read until this is dropped.
type Held = oneshot::Sender<()>;

impl Sidecar {
    async fn start(protocol: Protocol, workers: usize, max_connections: u32, max_pending: u32) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let registry = Registry::new(100, 1);
        let mut cluster = cluster(listener.local_addr().unwrap(), &registry);
        Arc::make_mut(&mut cluster.params).protocol = protocol;
        let accepted = Arc::default();
        tokio::spawn(serve(listener, protocol, Arc::clone(&accepted)));
        let quotas = Arc::default();
        let workers =
            (0..workers).map(|_| Worker::start(Arc::clone(&quotas), Arc::clone(&registry))).collect();
        let mut sidecar = Self { cluster: Arc::new(cluster), workers, accepted };
        sidecar.set_limits(max_connections, max_pending);
        sidecar
    }

    /// Reloads the service.
    fn set_limits(&mut self, max_connections: u32, max_pending: u32) {
        let EndpointAddress::Tcp(address) = self.cluster.endpoints[0].address else { unreachable!() };
        let mut next = self.cluster.at(address);
        let limits = &mut Arc::make_mut(&mut next.params).limits;
        limits.max_connections = max_connections;
        limits.max_pending_requests = max_pending;
        self.cluster = Arc::new(next);
    }

    fn accepted(&self) -> usize {
        self.accepted.load(SeqCst)
    }

    /// Starts `job` on a worker at once.
    fn run<T: Send + 'static, Job: AsyncFnOnce(Caller) -> T + Send + 'static>(
        &self,
        worker: usize,
        job: Job,
    ) -> impl Future<Output = T> + use<T, Job> {
        let cluster = Arc::clone(&self.cluster);
        let (result, done) = oneshot::channel();
        let task: Task = Box::new(move |pools| {
            let pool = pools.for_endpoint(&cluster.endpoints[0], &cluster);
            let caller = Caller { cluster, pool, keeps_http2: false };
            async move { drop(result.send(job(caller).await)) }.boxed_local()
        });
        assert!(self.workers[worker].tasks.as_ref().unwrap().send(task).is_ok());
        done.map(Result::unwrap)
    }

    /// Waits until a worker has done what it was asked before, as far as that needs no endpoint.
    async fn until_idle(&self, worker: usize) {
        self.run(worker, async |_| yield_now().await).await;
    }

    async fn get(&self, worker: usize) -> Result<(), Flag> {
        self.run(worker, async |caller| {
            finish(caller.get().await.map_err(|error| error.flag)?).await;
            Ok(())
        })
        .await
    }

    fn hold(&self, worker: usize) -> impl Future<Output = Result<Held, Flag>> + use<> {
        let holding = self.run(worker, async |caller| {
            let response = caller.get().await.map_err(|error| error.flag)?;
            let (held, released) = oneshot::channel();
            spawn_local(async move {
                let _ = released.await;
                finish(response).await;
            });
            Ok(held)
        });
        holding.boxed_local()
    }
}

async fn finish(response: Box<UpstreamResponse>) {
    let UpstreamResponse { response, lease, .. } = *response;
    assert_eq!(response.into_body().collect().await.unwrap().to_bytes(), "ok");
    if let Lease::Http1(lease) = lease {
        lease.release(clock::now());
    }
}

type Task = Box<dyn FnOnce(&Pools) -> LocalBoxFuture<'static, ()> + Send>;

/// A thread with pools, which ends when this is dropped.
struct Worker {
    tasks: Option<mpsc::UnboundedSender<Task>>,
    thread: Option<JoinHandle<()>>,
}

impl Worker {
    fn start(quotas: Arc<Quotas>, registry: Arc<Registry>) -> Self {
        let (tasks, mut received) = mpsc::unbounded_channel::<Task>();
        let thread = thread::spawn(move || {
            let runtime = Builder::new_current_thread().enable_all().build_local(LocalOptions::default());
            runtime.unwrap().block_on(async {
                let pools = Pools::new(quotas, Rc::default(), &registry);
                while let Some(task) = received.recv().await {
                    spawn_local(task(&pools));
                }
                pools.close(clock::now());
            });
        });
        Self { tasks: Some(tasks), thread: Some(thread) }
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        self.tasks = None;
        if let Some(thread) = self.thread.take() {
            // A panic has already failed the request that waited for it.
            let _ = thread.join();
        }
    }
}

async fn serve(listener: TcpListener, protocol: Protocol, accepted: Arc<AtomicUsize>) {
    while let Ok((stream, _)) = listener.accept().await {
        accepted.fetch_add(1, SeqCst);
        stream.set_nodelay(true).unwrap();
        if protocol == Protocol::Http1 {
            tokio::spawn(serve_http1(stream));
        } else {
            tokio::spawn(serve_http2(stream));
        }
    }
}

async fn serve_http1(mut stream: TcpStream) {
    let mut head = Vec::new();
    while stream.read_buf(&mut head).await.is_ok_and(|count| count > 0) {
        if head.ends_with(b"\r\n\r\n") {
            head.clear();
            // The next read fails, too.
            let _ = stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok").await;
        }
    }
}

async fn serve_http2(stream: TcpStream) {
    let mut builder = h2::server::Builder::new();
    builder.max_concurrent_streams(STREAMS).max_pending_accept_reset_streams(usize::MAX);
    let Ok(mut server) = builder.handshake::<_, Bytes>(stream).await else { return };
    while let Some(Ok((_, mut respond))) = server.accept().await {
        if let Ok(mut body) = respond.send_response(Response::new(()), false) {
            // The request may have been cancelled.
            let _ = body.send_data(Bytes::from_static(b"ok"), true);
        }
    }
}

/// Streams that the endpoint permits on one connection.
const STREAMS: u32 = 2;
