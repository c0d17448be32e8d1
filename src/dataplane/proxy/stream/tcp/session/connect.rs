//! Opens the connection of a TCP session or a tunnel to an endpoint of its service.

use std::{net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use http::{HeaderMap, Method};
use tokio::net::TcpStream;

use super::{ConnectFailure, slots};
use crate::{
    context::Worker,
    upstream::{
        health,
        link::Pending,
        pool::ConnectionOptions,
        search::{Search, has_instance},
        sidecar_tunnel::{DENIED, HTTP_ONLY},
    },
};
use outrigger_identity::Alpn;
use outrigger_net::{
    Stream,
    proxy_protocol::{self, Addresses},
};
use outrigger_policy::{
    balance::{HashOn, Hashing, hash_key},
    retry::{MAX_ATTEMPTS, MAX_CONNECT_TIMEOUTS},
    route::RequestView,
    usual::RequestKind,
};
use outrigger_rt::clock;
use outrigger_snapshot::{Admission, Cluster, Endpoint, SelectionId, Version};
use outrigger_telemetry::metrics::TcpResult;
use outrigger_types::Mono;

impl ConnectFailure {
    /// Whether no instance was there, as opposed to one that was full or has denied the connection.
    fn is_absence(&self) -> bool {
        matches!(self.result, TcpResult::NoHealthyEndpoint | TcpResult::UpstreamConnect)
            && self.reason != HTTP_ONLY
    }
}

/// Connects to an endpoint in `selection`, and to another one if that or the application behind its sidecar does not accept.
/// Waits for a slot, and for a first instance if the service says so; a FIN on `socket` ends that. Endpoints with the PROXY
/// protocol get the addresses in `client`. `on_attempt` is called for each endpoint that is tried.
///
/// # Errors
/// The error of the last endpoint, if any was tried.
pub(crate) async fn connect(
    worker: &Rc<Worker>,
    cluster: &Arc<Cluster>,
    selection: SelectionId,
    (client, socket): (Addresses, Option<&TcpStream>),
    on_attempt: &mut dyn FnMut(&Arc<Endpoint>),
) -> Result<(Stream, Admission), ConnectFailure> {
    let (pools, snapshots, rng) = (&*worker.pools, &worker.snapshot, worker.rng.borrow_mut().fork());
    let mut search =
        Search { pools, snapshots, cluster: Arc::clone(cluster), selection, tried: Vec::new(), rng };
    let end = clock::now().after(cluster.params.wait_for_instance);
    loop {
        if clock::now() >= end || has_instance(&search.cluster, search.selection) {
            let connected = match search.cluster.versions_for_unjudged(search.selection, clock::now()) {
                None => try_endpoints(worker, &mut search, (client, socket), on_attempt).await,
                Some(order) => {
                    Box::pin(try_versions(worker, &mut search, order, (client, socket), on_attempt)).await
                }
            };
            if clock::now() >= end || !connected.as_ref().is_err_and(ConnectFailure::is_absence) {
                return connected;
            }
        }
        Box::pin(slots::wait(worker, cluster, (socket, Duration::ZERO), search.wait_for_instance(end)))
            .await?;
    }
}

/// Tries the versions of a service with a canary in this `order`, until one has an instance.
async fn try_versions(
    worker: &Rc<Worker>,
    search: &mut Search<'_>,
    order: [Version; 4],
    client: (Addresses, Option<&TcpStream>),
    on_attempt: &mut dyn FnMut(&Arc<Endpoint>),
) -> Result<(Stream, Admission), ConnectFailure> {
    let mut last_failure = ConnectFailure { result: TcpResult::NoHealthyEndpoint, reason: "" };
    for version in order {
        search.selection = search.cluster.select_version(version);
        match try_endpoints(worker, search, client, on_attempt).await {
            // It had no endpoint left to try.
            Err(ConnectFailure { result: TcpResult::NoHealthyEndpoint, .. }) => {}
            Err(failure) if failure.is_absence() => last_failure = failure,
            ended => return ended,
        }
    }
    // An instance of any version ends the wait for one.
    search.selection = SelectionId::ALL;
    Err(last_failure)
}

/// Tries the endpoints that the service has now.
async fn try_endpoints(
    worker: &Rc<Worker>,
    search: &mut Search<'_>,
    (client, socket): (Addresses, Option<&TcpStream>),
    on_attempt: &mut dyn FnMut(&Arc<Endpoint>),
) -> Result<(Stream, Admission), ConnectFailure> {
    let (key, header) = (source_hash(&search.cluster, client.source), proxy_header(&search.cluster, client));
    let mut full_priority: Option<u8> = None;
    let mut last_failure = ConnectFailure { result: TcpResult::NoHealthyEndpoint, reason: "" };
    let (cluster, selection) = (&search.cluster, search.selection);
    if cluster.awaits_checks() && !cluster.has_available(selection, clock::now()) {
        health::until_checked(cluster, selection).await;
    }
    let (since, limit, mut connecting) =
        (clock::now(), search.cluster.params.connect_timeout, Duration::ZERO);
    let has_hope = |search: &Search<'_>| {
        search.cluster.has_hope(search.selection, &search.tried_indices(), clock::now())
    };
    while connecting < limit * MAX_CONNECT_TIMEOUTS && (search.tried.len() < MAX_ATTEMPTS || has_hope(search))
    {
        let Some((mut admission, offer)) = choose(worker, search, key, (socket, since)).await? else { break };
        let (cluster, endpoint) = (Arc::clone(&search.cluster), Arc::clone(admission.endpoint()));
        search.tried.push(endpoint.live.id());
        // A full endpoint has not failed, so its clients must not reach a backup, such as the standby of a database.
        if full_priority.is_some_and(|full| endpoint.priority > full) {
            continue;
        }
        // Counts the new connection as well. The slots of the local application are its limit.
        if endpoint.live.in_flight() > cluster.params.limits.max_connections && !cluster.live.is_application()
        {
            full_priority = Some(endpoint.priority);
            last_failure = ConnectFailure { result: TcpResult::UpstreamOverflow, reason: "" };
            continue;
        }
        on_attempt(&endpoint);
        let mut others = cluster.selection(search.selection).endpoints().filter(|one| cluster.permits(one));
        let has_untried = others.nth(search.tried.len()).is_some();
        let connect_timeout = if has_untried { ConnectionOptions::shortened(limit) } else { limit };
        let (pool, began) = (worker.pools.for_endpoint(&endpoint, &cluster), clock::now());
        match pool.dial_with(&cluster, Alpn::Bytes, connect_timeout, &header).await {
            Ok(stream) => {
                admission.on_connected(clock::now());
                offer.into_iter().for_each(Pending::keep);
                return Ok((stream, admission));
            }
            // The other instances have the same rules.
            Err(error) if [HTTP_ONLY, DENIED].contains(&error.reason) => {
                admission.withdraw(clock::now());
                let result =
                    if error.reason == DENIED { TcpResult::Denied } else { TcpResult::UpstreamConnect };
                return Err(ConnectFailure { result, reason: error.reason });
            }
            Err(error) => {
                tracing::debug!(service = %cluster.params.name, endpoint = %endpoint.label, %error, "cannot connect to endpoint");
                admission.on_failure(clock::now());
                last_failure = ConnectFailure { result: TcpResult::UpstreamConnect, reason: error.reason };
            }
        }
        connecting += clock::now().since(began);
    }
    Err(last_failure)
}

/// Chooses an endpoint that was not tried, with the offer that keeps a slot there; `None` if there is none.
async fn choose(
    worker: &Worker,
    search: &mut Search<'_>,
    key: Option<u64>,
    waiting: (Option<&TcpStream>, Mono),
) -> Result<Option<(Admission, Option<Pending>)>, ConnectFailure> {
    loop {
        let (cluster, selection, now) = (Arc::clone(&search.cluster), search.selection, clock::now());
        let tried = search.tried_indices();
        let available = cluster.admit(selection, &tried, key, now, &mut search.rng);
        let Some((drawn, admission)) =
            available.or_else(|| cluster.admit_any(selection, &tried, now, &mut search.rng))
        else {
            return Ok(None);
        };
        // A connection that has only one place to go waits there.
        let has_choice = key.is_none()
            && cluster.tls.has_sidecar(&admission.endpoint().address)
            && cluster.selection(selection).endpoints().filter(|one| one.is_usable()).nth(1).is_some();
        if !has_choice
            || !cluster.live.asking().connection_asks(cluster.live.job_time(RequestKind::CONNECTION), now)
        {
            return Ok(Some((admission, None)));
        }
        admission.forget(now);
        if let Some((index, offer)) = Box::pin(slots::find_place(worker, search, drawn, waiting)).await? {
            let (endpoint, now) = (&search.cluster.endpoints[index], clock::now());
            return Ok(Some((endpoint.admit(now).unwrap_or_else(|| endpoint.force_admit(now)), offer)));
        }
    }
}

/// Returns the header of the PROXY protocol, or nothing if the service expects none.
pub(super) fn proxy_header(cluster: &Cluster, client: Addresses) -> Vec<u8> {
    cluster.params.send_proxy.map(|version| proxy_protocol::write(version, client)).unwrap_or_default()
}

/// Returns the key for hashing load balancers: only the client's address exists for TCP. Without a key the endpoint is
/// chosen at random.
fn source_hash(cluster: &Cluster, peer: SocketAddr) -> Option<u64> {
    let Some(Hashing { hash_on: hash_on @ HashOn::SourceAddress, .. }) = cluster.params.balance.hashing()
    else {
        return None;
    };
    let headers = HeaderMap::new();
    let view = RequestView {
        host: "",
        path: "/",
        query: None,
        method: &Method::CONNECT,
        headers: &headers,
        upgrade: None,
    };
    hash_key(hash_on, &view, peer.ip())
}
