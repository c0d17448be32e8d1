//! TCP connections and the slots of their services: the caller's search for an instance, and the wait at the instance
//! (ADR 0086).

use std::{net::IpAddr, sync::Arc, time::Duration};

use tokio::net::TcpStream;

use super::ConnectFailure;
use crate::{
    context::{Worker, security::Caller, slots::caller_id},
    upstream::{
        link::Pending,
        search::{Search, Wanted},
    },
};
use outrigger_policy::{queue::Refusal, usual::RequestKind};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Slot, Slots};
use outrigger_telemetry::metrics::TcpResult;
use outrigger_types::{Mono, Priority};

const FIN_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// An instance that has room grants a slot sooner. Until then, a client that has sent everything has not left.
const GRANT_TIME: Duration = Duration::from_secs(1);
const REFUSAL_TIME: Duration = Duration::from_millis(50);

/// Returns the index of the endpoint that takes a connection in place of `drawn`, with the offer that keeps its slot. `None`
/// if that endpoint has left the service meanwhile.
///
/// # Errors
/// If the queue rejects the connection, its client leaves, or it has waited for too long.
pub(super) async fn find_place(
    worker: &Worker,
    search: &mut Search<'_>,
    drawn: usize,
    (client, since): (Option<&TcpStream>, Mono),
) -> Result<Option<(usize, Option<Pending>)>, ConnectFailure> {
    let (asked, cluster) = (search.ask(drawn, RequestKind::CONNECTION).await, Arc::clone(&search.cluster));
    if !asked.is_limited {
        return Ok(Some((asked.least.unwrap_or(drawn), None)));
    }
    let drawn = cluster.endpoints[drawn].live.id();
    let wanted = Wanted { drawn, is_bound: false, priority: Priority::Default, is_stream: true, since };
    let grace = if asked.least.is_some() { GRANT_TIME } else { Duration::ZERO };
    let found =
        wait(worker, &cluster, (client, grace), search.wait_for_slot(wanted)).await?.map_err(refused)?;
    let (endpoint, grant) = found.map_or((drawn, None), |found| (found.endpoint, found.grant));
    Ok(search.index_of(endpoint).map(|index| (index, grant.map(|(_, offer)| offer))))
}

/// Takes a slot of the application that was granted to `caller`, or is free within a moment. An application that refuses
/// connections frees its slots that fast, and the caller can only go elsewhere until it is told to wait.
pub(super) async fn try_take(slots: &Arc<Slots>, caller: Option<&Caller>, address: IpAddr) -> Option<Slot> {
    let (service, began) = (caller_id(caller, address).service, clock::now());
    loop {
        let now = clock::now();
        let slot = slots.claim_for_stream(service, now).or_else(|| slots.try_take(service, now));
        if slot.is_some() || now.since(began) >= REFUSAL_TIME {
            return slot;
        }
        tokio::time::sleep(REFUSAL_TIME / 25).await;
    }
}

/// Waits for one.
///
/// # Errors
/// As [`find_place`].
pub(super) async fn wait_for_slot(
    worker: &Worker,
    (cluster, slots): (&Cluster, &Arc<Slots>),
    (caller, address): (Option<&Caller>, IpAddr),
    client: Option<&TcpStream>,
) -> Result<Slot, ConnectFailure> {
    let waiting = slots.wait(caller_id(caller, address), Priority::Default);
    wait(worker, cluster, (client, Duration::ZERO), waiting).await?.map_err(refused)
}

/// Runs `work`, which waits for the service `cluster`. After `grace`, a FIN of the client ends it.
///
/// # Errors
/// If the client has left, or the connection has been idle for too long.
pub(super) async fn wait<T>(
    worker: &Worker,
    cluster: &Cluster,
    (client, grace): (Option<&TcpStream>, Duration),
    work: impl Future<Output = T>,
) -> Result<T, ConnectFailure> {
    let (began, limit) = (clock::now(), worker.limits.peek().tcp_idle_timeout);
    let _counted = cluster.begin_wait(began);
    let mut work = std::pin::pin!(work);
    loop {
        let done = tokio::time::timeout(FIN_CHECK_INTERVAL, &mut work).await;
        let waited = clock::now().since(began);
        if waited >= grace && client.is_some_and(outrigger_net::has_peer_closed) {
            return Err(ConnectFailure { result: TcpResult::DownstreamReset, reason: "" });
        }
        match done {
            Ok(done) => return Ok(done),
            Err(_) if waited < limit => {}
            Err(_) => return Err(ConnectFailure { result: TcpResult::Overload, reason: "queue_timeout" }),
        }
    }
}

fn refused(refusal: Refusal) -> ConnectFailure {
    ConnectFailure { result: TcpResult::Overload, reason: refusal.reason() }
}
