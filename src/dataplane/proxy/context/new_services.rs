//! Holds a call to the ClusterIP of a Service that has not reached this sidecar yet. It would leave in plaintext, and a pod of
//! the mesh would reject it.

use std::{cell::RefCell, net::IpAddr, time::Duration};

use rustc_hash::FxHashSet;

use outrigger_rt::clock;
use outrigger_snapshot::SnapshotCell;

/// The addresses for which a worker has waited in vain, such as that of a Service beyond the share of its namespace.
#[derive(Default)]
pub(crate) struct NewServices(RefCell<FxHashSet<IpAddr>>);

impl NewServices {
    /// Waits until a Service in `cell` has `ip`, if that is a ClusterIP. Cancel-safe.
    pub(crate) async fn wait_for(&self, cell: &SnapshotCell, ip: IpAddr) {
        self.wait_while(ip, || cell.peek().kubernetes.as_ref().is_some_and(|all| all.is_unassigned(ip)))
            .await;
    }

    async fn wait_while(&self, ip: IpAddr, is_unassigned: impl Fn() -> bool) {
        let mut started = None;
        while is_unassigned() {
            let now = clock::now();
            if self.0.borrow().contains(&ip) {
                return;
            }
            if now.since(*started.get_or_insert(now)) >= TIMEOUT {
                return self.give_up(ip);
            }
            Box::pin(tokio::time::sleep(POLL_INTERVAL)).await;
        }
        self.0.borrow_mut().remove(&ip);
    }

    fn give_up(&self, ip: IpAddr) {
        let mut addresses = self.0.borrow_mut();
        if addresses.len() >= MAX_ADDRESSES {
            addresses.clear();
        }
        addresses.insert(ip);
    }
}

/// A change of the cluster is in force within this time.
const TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const MAX_ADDRESSES: usize = 1024;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_call_waits_for_its_service_but_not_again_for_one_that_never_came() {
        let services = NewServices::default();
        let waited = async |delay: Duration| {
            let started = clock::now();
            services.wait_while([10, 96, 0, 5].into(), || clock::now().since(started) < delay).await;
            clock::now().since(started)
        };
        let soon = Duration::from_millis(300);
        assert_eq!(waited(soon).await, soon);
        assert_eq!((waited(Duration::MAX).await, waited(Duration::MAX).await), (TIMEOUT, Duration::ZERO));
        assert_eq!((waited(Duration::ZERO).await, waited(soon).await), (Duration::ZERO, soon));
    }
}
