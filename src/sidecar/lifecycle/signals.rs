//! The signals of the process.

use rustix::process::Signal as Number;
use sd_notify::NotifyState;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::systemd::notify;
use outrigger_process::{reload::ReloadHandle, state::ProcessState};
use outrigger_telemetry::{access_log::AccessLogOwner, metrics::ReloadTrigger};

/// The signals that the process handles.
pub struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    reopen: Signal,
}

impl Signals {
    /// Installs the handlers.
    ///
    /// # Errors
    /// If the system refuses one.
    pub fn listen() -> std::io::Result<Self> {
        // A log that reaches the limit of file sizes would end the process. The handler stays, and the write fails.
        drop(signal(SignalKind::from_raw(Number::XFSZ.as_raw()))?);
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
    pub async fn until_shutdown_signal(
        &mut self,
        reload: &ReloadHandle,
        access_log: &AccessLogOwner,
        state: &ProcessState,
    ) {
        let Self { terminate, interrupt, hangup, reopen } = self;
        loop {
            tokio::select! {
                _ = terminate.recv() => return,
                _ = interrupt.recv() => return,
                _ = hangup.recv() => {
                    // In a task of its own: a configuration file on an unreachable server must not delay SIGTERM.
                    tokio::spawn(reload_and_notify(reload.clone(), state.running().awaited.is_none()));
                }
                _ = reopen.recv() => access_log.reopen(),
            }
        }
    }

    /// Waits for SIGTERM or SIGINT.
    pub async fn recv_stop(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}

/// Reloads after SIGHUP. The result is in the log, in the metrics and in the admin API.
async fn reload_and_notify(reload: ReloadHandle, is_started: bool) {
    // The message for the end of a reload would also end the start.
    let notify = |states: &[NotifyState<'_>]| {
        if is_started {
            notify(states);
        }
    };
    match NotifyState::monotonic_usec_now() {
        Ok(since) => notify(&[NotifyState::Reloading, since]),
        Err(_) => notify(&[NotifyState::Reloading]),
    }
    let _ = reload.reload(ReloadTrigger::Signal, false).await;
    notify(&[NotifyState::Ready]);
}
