//! Tools for tests of a running sidecar: the binary as a child process, scripted applications, and clients that send
//! raw bytes. Everything uses loopback, has a time limit, and ends with the test.

pub(crate) mod app;
pub(crate) mod authority;
pub(crate) mod backups;
pub(crate) mod client;
pub(crate) mod collector;
pub(crate) mod footprint;
pub(crate) mod frames;
pub(crate) mod http2;
pub(crate) mod machine;
pub(crate) mod own_network;
pub(crate) mod sidecar;
pub(crate) mod streams;
pub(crate) mod tls;
pub(crate) mod wire;

use std::{future::Future, time::Duration};

pub(crate) use app::{App, Connection, ok};
pub(crate) use client::{Client, Response, get, send};
pub(crate) use outrigger_testkit::LIMIT;
pub(crate) use sidecar::Sidecar;

/// Value for a timeout that a test waits for, while other work under the same timeout must finish in time. Longer than
/// a busy machine stalls a process. A timeout that only has to expire can be as short as the test likes.
pub(crate) const SHORT_TIMEOUT: &str = "3s";
/// Election timeout of test clusters: voters wait three to four seconds for a stalled leader. That is longer than a
/// request to the store waits, so a test that kills the leader waits for the next one.
pub(crate) const ELECTION_TIMEOUT: &str = "1s";
/// Polling interval for conditions.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits for `work`; panics after [`LIMIT`].
pub(crate) async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    match tokio::time::timeout(LIMIT, work).await {
        Ok(done) => done,
        Err(_) => panic!("timed out after {LIMIT:?} waiting for: {what}"),
    }
}

/// Waits until `condition` returns true; panics after [`LIMIT`].
pub(crate) async fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, async || condition().then_some(())).await;
}

/// Repeats `attempt` until it returns a value; panics after [`LIMIT`].
pub(crate) async fn eventually<T>(what: &str, mut attempt: impl AsyncFnMut() -> Option<T>) -> T {
    within(what, async {
        loop {
            if let Some(found) = attempt().await {
                return found;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    })
    .await
}
