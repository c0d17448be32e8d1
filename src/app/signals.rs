//! Signals, shutdown, and notifications of the service manager.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use outrigger_process::{reload::ReloadHandle, state::ProcessState};
use outrigger_proxy::DataPlane;
use outrigger_rt::{Drain, Phase};
use outrigger_telemetry::{access_log::AccessLogOwner, metrics::ReloadTrigger};

/// Time limit for the workers after all connections are closed.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The signals that the process handles.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    reopen: Signal,
}

impl Signals {
    pub(super) fn listen() -> std::io::Result<Self> {
        Ok(Self {
            terminate: signal(SignalKind::terminate())?,
            interrupt: signal(SignalKind::interrupt())?,
            hangup: signal(SignalKind::hangup())?,
            reopen: signal(SignalKind::user_defined1())?,
        })
    }

    /// Waits for a signal that stops the process, and handles reload and reopen signals meanwhile. Cancel-safe between
    /// signals.
    #[expect(
        clippy::disallowed_methods,
        reason = "a reload must not delay signals; the control runtime ends it"
    )]
    pub(super) async fn until_shutdown_signal(&mut self, reload: &ReloadHandle, access_log: &AccessLogOwner) {
        let Self { terminate, interrupt, hangup, reopen } = self;
        loop {
            tokio::select! {
                _ = terminate.recv() => return,
                _ = interrupt.recv() => return,
                _ = hangup.recv() => {
                    // In a task of its own: a configuration file on an unreachable server must not delay SIGTERM.
                    tokio::spawn(reload_and_notify(reload.clone()));
                }
                _ = reopen.recv() => access_log.reopen(),
            }
        }
    }

    /// Waits for SIGTERM or SIGINT.
    pub(super) async fn recv_stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Reloads after SIGHUP. The result is in the log, in the metrics and in the admin API.
async fn reload_and_notify(reload: ReloadHandle) {
    match NotifyState::monotonic_usec_now() {
        Ok(since) => notify(&[NotifyState::Reloading, since]),
        Err(_) => notify(&[NotifyState::Reloading]),
    }
    let _ = reload.reload(ReloadTrigger::Signal, false).await;
    notify(&[NotifyState::Ready]);
}

/// Shuts down gracefully: grace period, then drain. A second signal skips both.
pub(super) async fn shut_down(mut signals: Signals, drain: &Drain, state: &ProcessState, plane: DataPlane) {
    let shutdown = state.running().bundle.shutdown.clone();
    tracing::info!(grace = ?shutdown.grace, drain_timeout = ?shutdown.drain_timeout, "shutting down");
    notify(&[NotifyState::Stopping]);
    drain.advance(Phase::Grace);
    let mut workers = outrigger_rt::spawn_blocking(move || plane.join());
    let graceful = async {
        tokio::time::sleep(shutdown.grace).await;
        drain.advance(Phase::Draining);
        if tokio::time::timeout(shutdown.drain_timeout, &mut workers).await.is_err() {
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
        let _ = tokio::time::timeout(WORKER_EXIT_TIMEOUT, workers).await;
    }
}

/// Notifies systemd, if the process runs under it.
pub(super) fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}
