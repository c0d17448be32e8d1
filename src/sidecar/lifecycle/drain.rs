//! Sends callers to other instances, and brings them back. Closes no listener; `shutdown` does.

use std::{
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use tokio::time::{sleep, timeout};

use crate::{
    Lifecycle,
    mesh_link::{Receipts, as_client},
    wait::within,
};
use outrigger_api::sidecar::DrainReport;
use outrigger_membership::{MemberId, Notice, Receipt, Usage};
use outrigger_rt::{Phase, clock};
use outrigger_types::Mono;

/// Why a drain or its cancellation did not take place.
#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum DrainError {
    /// Somebody cancelled the drain before it was complete.
    #[error("the drain was cancelled meanwhile")]
    Cancelled,
    /// A shutdown cannot be cancelled.
    #[error("the sidecar is shutting down")]
    ShuttingDown,
    /// The sidecar itself cannot serve yet.
    #[error("the sidecar is not ready; `outrigger status` shows what it waits for")]
    Starting,
    /// Nothing has changed.
    #[error(
        "the application does not listen at `service.address`, or fails its health check: start it and try again"
    )]
    NoApplication,
}

impl Lifecycle {
    /// Asks callers to use other instances, and waits until the application has no requests. If the future is dropped,
    /// the sidecar stays draining.
    ///
    /// # Errors
    /// [`DrainError::Cancelled`].
    pub async fn drain(&self) -> Result<DrainReport, DrainError> {
        tracing::info!("draining: callers are asked to use other instances");
        let deadline = self.begin_drain();
        let receipts = self.announce_drain(Notice::Change).await;
        let mut report = self.wait_for_callers(receipts, Notice::Change, deadline).await;
        if report.last_resort_of.is_empty() {
            report.timed_out = !self.until_application_is_idle().await;
        }
        if self.state.is_draining() { Ok(report) } else { Err(DrainError::Cancelled) }
    }

    /// Waits until the application listens, and then until callers use this instance.
    ///
    /// # Errors
    /// See [`DrainError`].
    pub async fn cancel_drain(&self) -> Result<DrainReport, DrainError> {
        let limit = self.state.running().bundle.shutdown.drain_timeout;
        timeout(limit, self.until_application_listens()).await.map_err(|_| DrainError::NoApplication)?;
        if self.state.drain.phase() > Phase::Running {
            return Err(DrainError::ShuttingDown);
        }
        self.state.update(|running| running.draining_since = None);
        self.state.clients.is_leaving.store(false, Relaxed);
        if self.state.running().awaited.is_some() {
            return Err(DrainError::Starting);
        }
        tracing::info!("taking requests again");
        Ok(DrainReport { unconfirmed: self.invite_callers().await, ..DrainReport::default() })
    }

    /// Fails readiness. Returns the end of the grace period, which a second drain does not move.
    pub(crate) fn begin_drain(&self) -> Mono {
        let mut since = clock::now();
        self.state.update(|running| since = *running.draining_since.get_or_insert(since));
        self.state.clients.is_leaving.store(true, Relaxed);
        self.state.facts_changed.notify_one();
        since.after(self.state.running().bundle.shutdown.grace)
    }

    /// Tells the callers. A member that calls for the first time learns it from its identity check.
    pub(crate) async fn announce_drain(&self, notice: Notice) -> Receipts {
        match self.mesh.as_ref().filter(|_| self.state.running().inbound.is_some()) {
            Some(mesh) => mesh.announce(mesh.callers(), notice, |facts| facts.is_draining).await,
            None => Receipts::new(),
        }
    }

    /// Waits until all that have ever called have turned away, or until `deadline`.
    pub(crate) async fn wait_for_callers(
        &self,
        mut receipts: Receipts,
        notice: Notice,
        deadline: Mono,
    ) -> DrainReport {
        loop {
            let (report, remaining) = self.remaining_callers(&receipts);
            let is_done = remaining.is_empty() && report.unconfirmed.is_empty() && !report.anonymous_callers;
            let left = deadline.since(clock::now());
            if is_done || left.is_zero() || !self.state.is_draining() {
                return report;
            }
            let ask_again = async {
                sleep(RETRY_INTERVAL).await;
                if let Some(mesh) = &self.mesh {
                    receipts.extend(mesh.announce(remaining, notice, |facts| facts.is_draining).await);
                }
            };
            let _ = timeout(left, ask_again).await;
        }
    }

    /// Who may still send requests, and the members among them.
    fn remaining_callers(&self, receipts: &Receipts) -> (DrainReport, Vec<MemberId>) {
        let (callers, anonymous_callers) =
            (self.state.clients.identified(), self.state.clients.has_anonymous());
        let mut report = DrainReport { draining: true, anonymous_callers, ..DrainReport::default() };
        let view = self.mesh.as_ref().map_or_else(Arc::default, crate::mesh_link::MeshLink::view);
        let (mut strangers, mut remaining) = (callers.clone(), Vec::new());
        for member in &view.members {
            let Some(facts) = &member.facts else { continue };
            // Without mutual TLS, any member may have been the anonymous caller.
            let mut has_called = anonymous_callers && !facts.secured && receipts.contains_key(&member.id);
            for caller in as_client(member) {
                has_called |= callers.contains(&caller);
                strangers.remove(&caller);
            }
            let list = match receipts.get(&member.id) {
                _ if !has_called || !member.state.is_live() => continue,
                Some(Receipt::Confirmed(Usage::Unused)) => continue,
                Some(Receipt::Confirmed(Usage::Discovered)) => &mut report.last_resort_of,
                Some(Receipt::Confirmed(Usage::Configured) | Receipt::Failed) | None => {
                    &mut report.unconfirmed
                }
            };
            list.push(facts.node.to_string());
            remaining.push(member.id);
        }
        report
            .unconfirmed
            .extend(strangers.iter().map(|(address, service)| format!("{service} at {address}")));
        (report, remaining)
    }

    /// Returns whether that happened within the drain timeout.
    async fn until_application_is_idle(&self) -> bool {
        let (mut last_busy, mut last_count) = (clock::now(), 0);
        within(self.state.running().bundle.shutdown.drain_timeout + IDLE_PERIOD * 2, || {
            let snapshot = self.cell.load();
            let Some(application) = snapshot.inbound.cluster.endpoints.first() else { return true };
            let count = application.live.finished();
            if std::mem::replace(&mut last_count, count) != count || application.live.in_flight() > 0 {
                last_busy = clock::now();
            }
            clock::now().since(last_busy) >= IDLE_PERIOD || !self.state.is_draining()
        })
        .await
    }
}

/// Wait before the remaining callers are asked again; they may have found another instance.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Time for requests that were on their way when their callers confirmed.
const IDLE_PERIOD: Duration = Duration::from_millis(200);
