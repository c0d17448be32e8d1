//! Reports readiness as soon as the routes have endpoints, so that the first request succeeds like any later one. Other
//! members may be down, so the wait is limited.

use std::{pin::pin, sync::Arc, time::Duration};

use sd_notify::NotifyState;

use super::signals::notify;
use outrigger_process::{Members, state::ProcessState};
use outrigger_rt::clock;
use outrigger_snapshot::SnapshotCell;
use outrigger_status::health::services_without_endpoints;
use outrigger_types::Live;

/// Longest wait for endpoints.
const ENDPOINT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest wait after another member was found. Existing services are discovered within this time.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which the endpoints are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Interval of the notifications to the service manager during a slow start; shorter than any sensible start timeout.
pub(super) const NOTIFY_INTERVAL: Duration = Duration::from_secs(4);
/// Extension of the start timeout with each notification.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(30);

/// Runs `work`, which readiness depends on. If it takes longer than `interval`, `send_notification` notifies the service manager at
/// that interval that the start continues and what it waits for (`reason`). Killing the process would only restart the
/// wait.
pub(super) async fn with_start_notifications<T>(
    reason: &Live<String>,
    interval: Duration,
    work: impl Future<Output = T>,
    send_notification: impl Fn(&[NotifyState<'_>]),
) -> T {
    let mut work = pin!(work);
    let extension = u32::try_from(TIMEOUT_EXTENSION.as_micros()).unwrap_or(u32::MAX);
    loop {
        match tokio::time::timeout(interval, &mut work).await {
            Ok(done) => return done,
            Err(_) => {
                // The status ends at a line break.
                let status = reason.load().replace(char::is_control, " ");
                send_notification(&[NotifyState::ExtendTimeoutUsec(extension), NotifyState::Status(&status)]);
            }
        }
    }
}

/// Waits for endpoints, if other members may provide them, and then reports readiness.
pub(super) async fn report(state: Arc<ProcessState>, cell: SnapshotCell, members: Option<Members>) {
    let has_seeds = state.running().bundle.mesh.as_ref().is_some_and(|mesh| !mesh.join.is_empty());
    let members = members.filter(|_| has_seeds);
    let started = clock::now();
    let mut first_member_at = None;
    while let Some(members) = &members {
        let now = clock::now();
        if members.borrow().members.len() > 1 {
            first_member_at.get_or_insert(now);
        }
        let timed_out = now.since(started) >= ENDPOINT_TIMEOUT
            || first_member_at.is_some_and(|first_member_at| now.since(first_member_at) >= DISCOVERY_TIMEOUT);
        if timed_out || services_without_endpoints(&cell.load()).is_empty() {
            break;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let rules = async {
        while state.opening.is_awaited() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let reason = Live::new(Arc::new("waiting for the authorization rules".to_owned()));
    // Without a time limit.
    with_start_notifications(&reason, NOTIFY_INTERVAL, rules, notify).await;
    let snapshot = cell.load();
    let missing = services_without_endpoints(&snapshot);
    if !missing.is_empty() {
        tracing::warn!(
            services = ?missing,
            "sidecar is ready, but some services have no endpoints yet"
        );
    }
    state.update(|running| running.ready = true);
    notify(&[NotifyState::Ready, NotifyState::Status("serving")]);
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::sync::Notify;

    use super::*;

    #[tokio::test]
    async fn a_start_that_takes_long_asks_the_service_manager_for_more_time() {
        let reason = Live::new(Arc::new("waiting for\na certificate".to_owned()));
        let (sent, enough) = (RefCell::new(Vec::new()), Notify::new());
        let send_notification = |states: &[NotifyState<'_>]| {
            let mut sent = sent.borrow_mut();
            sent.push(states.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "));
            if sent.len() == 2 {
                enough.notify_one();
            }
        };
        with_start_notifications(&reason, ENDPOINT_TIMEOUT, async {}, send_notification).await;
        with_start_notifications(&reason, Duration::from_millis(1), enough.notified(), send_notification)
            .await;
        let expected = "EXTEND_TIMEOUT_USEC=30000000 STATUS=waiting for a certificate";
        assert_eq!(*sent.borrow(), [expected, expected]);
    }
}
