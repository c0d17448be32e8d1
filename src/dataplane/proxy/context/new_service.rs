//! Holds a call to the ClusterIP of a Service that has not reached this sidecar yet. It would leave in plaintext, and a pod of
//! the mesh would reject it.
//!
//! Some Services never arrive: those beyond the share of their namespace, and all while the servers are down. A test connection
//! tells them from those that do not exist. The call itself must not be that test, because its connection would succeed as soon as
//! the Service is created.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::time::{sleep, sleep_until};

use outrigger_net as net;
use outrigger_rt::clock;
use outrigger_snapshot::{SnapshotCell, Unassigned};
use outrigger_types::EndpointAddress;

/// Waits until a Service in `cell` has the IP of `address`, if that is a ClusterIP. Returns `false` if nothing is at `address`.
/// Cancel-safe.
pub(crate) async fn wait_for(cell: &SnapshotCell, address: SocketAddr) -> bool {
    let unassigned = || {
        let snapshot = cell.peek();
        let services = snapshot.kubernetes.as_ref().filter(|all| all.is_unassigned(address.ip()))?;
        Some(Arc::clone(services.unassigned()))
    };
    let Some(calls) = unassigned() else { return true };
    let accepts = async || net::dial(&EndpointAddress::Tcp(address), CREATION_TIMEOUT).await.is_ok();
    Box::pin(wait_while(&calls, address, || unassigned().is_some(), accepts)).await
}

async fn wait_while(
    all: &Unassigned,
    address: SocketAddr,
    is_unassigned: impl Fn() -> bool,
    accepts: impl AsyncFnOnce() -> bool,
) -> bool {
    let arrival = async {
        while is_unassigned() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let probe = async {
        let started = clock::now();
        let calls = all.call(address, started);
        let mut accepted = calls.accepted;
        if accepted.is_none() {
            sleep_until(clock::instant(calls.first.after(PROBE_DELAY))).await;
            accepted = accepts().await.then(|| all.accept(address, clock::now()));
        }
        sleep_until(clock::instant(accepted.unwrap_or(started).after(ARRIVAL_TIME))).await;
        accepted.is_some()
    };
    tokio::select! {
        biased;
        () = arrival => true,
        exists = probe => exists,
    }
}

/// A change of the cluster is in force within this time.
const ARRIVAL_TIME: Duration = Duration::from_secs(2);
/// Most Services have arrived by then, so that their pods see no test connection.
const PROBE_DELAY: Duration = Duration::from_secs(1);
/// How long a call waits for its Service to be created. A connection that is passed through has the same time.
pub(crate) const CREATION_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const SOON: Duration = Duration::from_millis(300);
    const NEVER: Duration = Duration::from_secs(3600);

    /// The result of a call and its duration. The Service is `created` and `arrives` after these times.
    async fn call(all: &Unassigned, created: Duration, arrives: Duration) -> (bool, Duration) {
        let started = clock::now();
        let is_unassigned = || clock::now().since(started) < arrives;
        let accepts = async || {
            timeout(CREATION_TIMEOUT, sleep_until(clock::instant(started.after(created)))).await.is_ok()
        };
        let result = wait_while(all, ([10, 96, 0, 5], 80).into(), is_unassigned, accepts).await;
        (result, clock::now().since(started))
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_never_leaves_before_its_service_could_arrive() {
        for created in [0, 1, 2, 5, 10].map(Duration::from_secs) {
            assert_eq!(call(&Unassigned::default(), created, created + SOON).await, (true, created + SOON));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_to_nothing_fail_and_the_next_one_still_waits() {
        let all = Unassigned::default();
        assert_eq!(call(&all, NEVER, NEVER).await, (false, PROBE_DELAY + CREATION_TIMEOUT));
        assert_eq!(call(&all, NEVER, NEVER).await, (false, CREATION_TIMEOUT));
        assert_eq!(call(&all, Duration::ZERO, SOON).await, (true, SOON));
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_calls_wait_for_a_service_that_exists_and_never_arrives() {
        let all = Unassigned::default();
        for expected in [PROBE_DELAY + ARRIVAL_TIME, Duration::ZERO] {
            assert_eq!(call(&all, Duration::ZERO, NEVER).await, (true, expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn so_it_is_for_a_client_that_gives_up_early() {
        let (all, mut failed) = (Unassigned::default(), 0);
        while timeout(SOON, call(&all, Duration::ZERO, NEVER)).await.is_err() {
            failed += 1;
            assert!(SOON * failed <= PROBE_DELAY + ARRIVAL_TIME, "{failed}");
        }
    }
}
