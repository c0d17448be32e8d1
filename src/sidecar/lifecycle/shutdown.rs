//! The order of a shutdown: callers turn away, the inbound listener closes, the application stops, the outbound listener
//! closes.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use sd_notify::NotifyState;
use tokio::time::timeout;

use crate::{Lifecycle, application::Application, signals::Signals, systemd, wait::within};
use outrigger_membership::Notice;
use outrigger_proxy::DataPlane;
use outrigger_rt::{Drain, Phase, ShutdownParams, clock};
use outrigger_store::{Role, Store};
use outrigger_types::{Direction, Mono, short_duration};

impl Lifecycle {
    /// Shuts down gracefully; a further signal skips all waits. Returns the exit code of the process.
    pub async fn shut_down(
        &self,
        mut signals: Signals,
        drain: &Drain,
        plane: DataPlane,
        mut application: Option<Application>,
    ) -> u8 {
        let ShutdownParams { grace, drain_timeout } = self.state.running().bundle.shutdown;
        tracing::info!(grace = %short_duration(grace), drain_timeout = %short_duration(drain_timeout), "shutting down");
        systemd::notify(&[NotifyState::Stopping]);
        let clients = &self.state.clients;
        clients.has_child.store(application.is_some(), Relaxed);
        drain.advance(Phase::Grace);
        let mut workers = outrigger_rt::spawn_blocking(move || plane.join());
        let graceful = async {
            let mut deadline = self.leave_service(application.as_mut()).await;
            let waiting_since = clock::now();
            if !self.kept.has_keeper {
                self.serve_beside_streams(application.as_mut(), deadline).await;
            }
            drain.advance(Phase::Draining);
            if let Some(application) = &mut application {
                self.until_requests_have_ended(waiting_since, deadline).await;
                application.stop(drain_timeout).await;
                clients.has_child.store(false, Relaxed);
                deadline = clock::now().after(SHORT_DRAIN);
            }
            if timeout(deadline.since(clock::now()), &mut workers).await.is_err() {
                tracing::warn!("drain timeout reached; closing the remaining connections");
            }
        };
        tokio::select! {
            () = graceful => {}
            () = signals.recv_stop() => tracing::warn!("second signal received; exiting immediately"),
        }
        drain.advance(Phase::Stopped);
        if !workers.is_finished() {
            // Each worker logs its closed requests before it ends. A worker that hangs is not waited for.
            let _ = timeout(WORKER_EXIT_TIMEOUT, workers).await;
        }
        systemd::store(&self.kept.take_all());
        systemd::store(self.kept.replace_dns(None).as_slice());
        application.as_ref().map_or(0, Application::exit_code)
    }

    /// Serves until the listeners can close. Returns the deadline for the requests that are in progress then.
    async fn leave_service(&self, application: Option<&mut Application>) -> Mono {
        let ShutdownParams { grace, drain_timeout } = self.state.running().bundle.shutdown;
        let (callers_deadline, grace_end) = (self.begin_drain(), clock::now().after(grace));
        // Callers have to learn of a restart even without a grace period.
        let (notice, limit) =
            if self.kept.has_keeper { (Notice::Restart, Duration::MAX) } else { (Notice::Change, grace) };
        let receipts = timeout(limit, self.announce_drain(notice)).await.unwrap_or_default();
        let callers = async {
            let report = self.wait_for_callers(receipts, notice, callers_deadline).await;
            tracing::info!(
                unconfirmed = ?report.unconfirmed, last_resort_of = ?report.last_resort_of,
                anonymous_callers = report.anonymous_callers, "wait for callers is over"
            );
        };
        if let Some(application) = application {
            // Without the application there is nothing to serve.
            tokio::select! {
                () = callers => {}
                () = application.ended() => {}
            }
        } else {
            callers.await;
            within(grace_end.since(clock::now()), || !self.is_application_calling()).await;
        }
        within(grace_end.since(clock::now()), || !self.has_store_duty()).await;
        let deadline = clock::now().after(drain_timeout);
        if !self.kept.has_keeper {
            return deadline;
        }
        self.outlast_long_requests(deadline).await;
        deadline.max(clock::now().after(SHORT_DRAIN))
    }

    /// A stream may keep the process until the deadline, and no other can have its ports meanwhile. So the listeners stay open
    /// until only the time for the last requests is left.
    async fn serve_beside_streams(&self, application: Option<&mut Application>, deadline: Mono) {
        let clients = &self.state.clients;
        let time_left = || deadline.since(clock::now()).saturating_sub(SHORT_DRAIN);
        if let Some(application) = application {
            // The application closes the other streams at its signal, which comes early.
            let limit = time_left().min(POSSIBLE_STREAMS.saturating_sub(LAST_REQUESTS));
            tokio::select! {
                _ = within(limit, || clients.byte_streams(Direction::Inbound) == 0) => {}
                () = application.ended() => {}
            }
            return;
        }
        // In rounds, so that a steady flow of short connections does not count.
        while !time_left().is_zero() {
            let started = clock::now();
            clients.start_round();
            within(WORKER_REPORTS, || Direction::ALL.into_iter().all(|side| clients.open(side) == 0)).await;
            within(time_left(), || !clients.has_older_streams()).await;
            if clock::now().since(started) <= SHORT_DRAIN {
                return;
            }
        }
    }

    /// Waits until the application can get its signal, which it needs to close its WebSockets and other streams. Byte streams
    /// have had their time from `waiting_since` on.
    async fn until_requests_have_ended(&self, waiting_since: Mono, deadline: Mono) {
        let (clients, started) = (&self.state.clients, clock::now());
        let for_streams = POSSIBLE_STREAMS.saturating_sub(started.since(waiting_since)).max(LAST_REQUESTS);
        within(deadline.since(started), || {
            let (open, remaining) = (clients.open(Direction::Inbound), clients.remaining());
            let patience = if open <= remaining.with_streams { LAST_REQUESTS } else { for_streams };
            open == 0 || (remaining.with_requests == 0 && clock::now().since(started) >= patience)
        })
        .await;
    }

    /// An application that got its own signal may need other services to finish.
    fn is_application_calling(&self) -> bool {
        let clients = &self.state.clients;
        clients.open(Direction::Outbound) > 0
            || clients.last_outbound_close().is_some_and(|at| clock::now().since(at) < APPLICATION_PAUSE)
    }

    /// Whether this server leads or votes, and another could. The store relieves a draining server by itself.
    fn has_store_duty(&self) -> bool {
        self.store.as_ref().and_then(Store::status).is_some_and(|status| {
            let is_replaceable =
                !status.standbys.is_empty() && status.voters.iter().any(|one| one.id == status.id);
            status.voters.len() > 1 && (status.role == Role::Leader || is_replaceable)
        })
    }

    /// Once the listeners are handed over, new connections wait until this process has ended. So it goes on accepting
    /// them until all that were open at one moment have closed within a short time.
    async fn outlast_long_requests(&self, deadline: Mono) {
        let clients = &self.state.clients;
        loop {
            let started = clock::now();
            clients.start_round();
            let have_closed = within(deadline.since(started), || !clients.has_older()).await;
            if !have_closed || clock::now().since(started) <= SHORT_DRAIN {
                return;
            }
        }
    }
}

/// Enough for idle connections, which close after a second, and well below the connect timeout of callers.
const SHORT_DRAIN: Duration = Duration::from_secs(2);
/// Time for requests that are on their way on a connection that has only streams so far.
const LAST_REQUESTS: Duration = Duration::from_secs(1);
/// Time for gRPC calls whose responses have begun, and for connections that are not HTTP. They may never end.
const POSSIBLE_STREAMS: Duration = Duration::from_secs(5);
/// Time for the workers to report the streams of a round: three of their sweeps.
const WORKER_REPORTS: Duration = Duration::from_millis(300);
/// An application that has had no connection for this long counts as finished.
const APPLICATION_PAUSE: Duration = Duration::from_secs(1);
/// Time limit for the workers after all connections are closed.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(1);
