//! Holds the first calls to the address of a member until its identity is checked. They would leave in plaintext.

use std::{net::IpAddr, time::Duration};

use super::Worker;
use outrigger_rt::clock;

/// Waits until the snapshot has the sidecars at `ip`, or is known to have none. Returns false if that takes too long; the call
/// must not be made then. Cancel-safe.
pub(crate) async fn wait_for_checks(worker: &Worker, ip: IpAddr) -> bool {
    let wanted = || {
        let snapshot = worker.snapshot.load();
        let uncalled = &snapshot.passthrough.as_ref()?.sidecars.uncalled;
        uncalled.members.get(&ip).and_then(|_| uncalled.wanted.clone())
    };
    let started = clock::now();
    while let Some(wanted) = wanted() {
        if clock::now().since(started) >= TIMEOUT {
            return false;
        }
        // If the queue is full, the next turn asks again.
        let _ = wanted.try_send(ip);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    true
}

/// No check takes longer.
const TIMEOUT: Duration = Duration::from_secs(14);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
