//! Holds a call to the ClusterIP of a Service that has not reached this sidecar yet. It would leave in plaintext, and a pod of
//! the mesh would reject it.

use std::{cell::RefCell, net::SocketAddr, time::Duration};

use rustc_hash::FxHashMap;

use outrigger_net as net;
use outrigger_rt::clock;
use outrigger_snapshot::SnapshotCell;
use outrigger_types::{EndpointAddress, Mono};

/// The ClusterIPs without a known Service that the callers of a worker have asked for.
#[derive(Default)]
pub(crate) struct NewServices(RefCell<FxHashMap<SocketAddr, Unknown>>);

/// An address that stays unknown has no Service yet, or one that never arrives, such as one beyond the share of its namespace.
/// Calls must go on waiting for the first, and must not for the second. Only the second accepts connections.
#[derive(Clone, Copy)]
enum Unknown {
    /// A call tries to connect at this time, or when it has waited for [`TIMEOUT`].
    ProbeAt(Mono),
    /// It has accepted a connection, so its Service should have been known at this time.
    DueAt(Mono),
}

impl NewServices {
    /// Waits until a Service in `cell` has the IP of `address`, if that is a ClusterIP. Cancel-safe.
    pub(crate) async fn wait_for(&self, cell: &SnapshotCell, address: SocketAddr) {
        let is_unassigned =
            || cell.peek().kubernetes.as_ref().is_some_and(|all| all.is_unassigned(address.ip()));
        if is_unassigned() {
            let accepts = async || net::dial(&EndpointAddress::Tcp(address), PROBE_TIMEOUT).await.is_ok();
            Box::pin(self.wait_while(address, is_unassigned, accepts)).await;
        }
        if !self.0.borrow().is_empty() && !is_unassigned() {
            self.0.borrow_mut().remove(&address);
        }
    }

    async fn wait_while(
        &self,
        address: SocketAddr,
        is_unassigned: impl Fn() -> bool,
        accepts: impl AsyncFn() -> bool,
    ) {
        let deadline = clock::now().after(TIMEOUT);
        while is_unassigned() {
            let now = clock::now();
            let known = self.0.borrow().get(&address).copied();
            match known {
                None => self.remember(address, Unknown::ProbeAt(deadline)),
                Some(Unknown::ProbeAt(time)) if now >= time.min(deadline) => {
                    self.remember(address, Unknown::ProbeAt(now.after(TIMEOUT)));
                    if accepts().await {
                        self.remember(address, Unknown::DueAt(clock::now().after(TIMEOUT)));
                    } else if now >= deadline {
                        return;
                    }
                }
                Some(Unknown::DueAt(time)) if now >= time => return,
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn remember(&self, address: SocketAddr, state: Unknown) {
        let mut addresses = self.0.borrow_mut();
        if addresses.len() >= MAX_ADDRESSES {
            addresses.clear();
        }
        addresses.insert(address, state);
    }
}

/// A change of the cluster is in force within this time.
const TIMEOUT: Duration = Duration::from_secs(2);
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_ADDRESSES: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    const SOON: Duration = Duration::from_millis(300);

    /// How long a call waits whose Service arrives after `delay`.
    async fn waited(services: &NewServices, delay: Duration, accepts: bool) -> Duration {
        let started = clock::now();
        let is_unassigned = || clock::now().since(started) < delay;
        services.wait_while(([10, 96, 0, 5], 80).into(), is_unassigned, async || accepts).await;
        clock::now().since(started)
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_polls_an_address_still_waits_when_the_service_comes() {
        let services = NewServices::default();
        for _ in 0..3 {
            assert_eq!(waited(&services, Duration::MAX, false).await, TIMEOUT);
        }
        // The Service is created just before the call would give up.
        assert_eq!(waited(&services, TIMEOUT + SOON, true).await, TIMEOUT + SOON);
    }

    #[tokio::test(start_paused = true)]
    async fn calls_stop_waiting_for_a_service_that_exists_and_never_arrives() {
        let services = NewServices::default();
        for expected in [TIMEOUT * 2, Duration::ZERO] {
            assert_eq!(waited(&services, Duration::MAX, true).await, expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn so_do_those_of_a_client_that_gives_up_early() {
        let services = NewServices::default();
        let mut failed = 0;
        while tokio::time::timeout(SOON, waited(&services, Duration::MAX, true)).await.is_err() {
            failed += 1;
            assert!(SOON * failed <= TIMEOUT * 2, "{failed}");
        }
    }
}
