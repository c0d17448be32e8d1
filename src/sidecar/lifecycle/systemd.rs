//! The service manager: notifications, and its store of file descriptors, which holds the listening sockets during a
//! restart (<https://systemd.io/FILE_DESCRIPTOR_STORE/>). Without one, nothing here has an effect.

use std::{
    net::{TcpListener, UdpSocket},
    os::fd::AsFd,
    pin::pin,
    sync::Arc,
    time::Duration,
};

use listenfd::ListenFd;
use sd_notify::NotifyState;

use crate::application::Application;
use outrigger_net::KeptSockets;
use outrigger_process::state::ProcessState;
use outrigger_types::Direction;

/// What the process got from the service manager.
pub struct Launch {
    inherited: Vec<TcpListener>,
    dns: Option<UdpSocket>,
    has_store: bool,
}

impl Launch {
    /// Takes the sockets of the previous process. Changes the environment, so call it before threads are started.
    pub fn from_environment() -> Self {
        let mut passed = ListenFd::from_env();
        let sockets = (0..passed.len()).filter_map(|index| passed.take_tcp_listener(index).ok().flatten());
        // systemd passes them in blocking mode.
        let inherited: Vec<_> = sockets.filter(|socket| socket.set_nonblocking(true).is_ok()).collect();
        let dns = (0..passed.len()).find_map(|index| passed.take_udp_socket(index).ok().flatten());
        if !inherited.is_empty() || dns.is_some() {
            // A socket has to close when a reload removes its listener, or if this start fails.
            notify(&[NotifyState::FdStoreRemove, NotifyState::FdName(SOCKET_NAME)]);
        }
        let has_store = std::env::var_os("NOTIFY_SOCKET").is_some()
            && std::env::var("FDSTORE").is_ok_and(|size| size.parse().is_ok_and(|size: u32| size > 0));
        Self { inherited, dns, has_store }
    }

    /// Holds back the clients that the sidecar or its `application` cannot serve yet. Returns the sockets for the data
    /// plane.
    pub fn prepare(self, state: &ProcessState, application: Option<&Application>) -> Arc<KeptSockets> {
        state.update(|running| {
            running.has_inherited_sockets = !self.inherited.is_empty();
            running.awaits_application = application.is_some();
        });
        if !self.inherited.is_empty() {
            tracing::info!(sockets = self.inherited.len(), "listeners of the previous process taken over");
            state.clients.hold(Direction::Outbound);
        }
        if application.is_some() {
            state.clients.hold(Direction::Inbound);
        }
        let mut kept = KeptSockets::default();
        kept.has_keeper = self.has_store;
        kept.keep(self.inherited);
        kept.replace_dns(self.dns);
        Arc::new(kept)
    }
}

/// Runs `work`, which readiness depends on. Meanwhile tells the service manager that the start continues, and its
/// `status`. Killing the process would only restart the wait.
pub async fn extend_start<T>(status: impl Fn() -> String, work: impl Future<Output = T>) -> T {
    extend_start_by(notify, status, work).await
}

async fn extend_start_by<T>(
    send: impl Fn(&[NotifyState<'_>]),
    status: impl Fn() -> String,
    work: impl Future<Output = T>,
) -> T {
    let mut work = pin!(work);
    loop {
        if let Ok(done) = tokio::time::timeout(NOTIFY_INTERVAL, &mut work).await {
            return done;
        }
        // The status ends at a line break.
        let status = status().replace(char::is_control, " ");
        send(&[NotifyState::ExtendTimeoutUsec(EXTENSION_MICROS), NotifyState::Status(&status)]);
    }
}

/// Leaves `sockets` with the service manager. It closes them unless it starts the service again.
pub(crate) fn store(sockets: &[impl AsFd]) {
    for batch in sockets.chunks(MAX_SOCKETS_PER_MESSAGE) {
        let batch: Vec<_> = batch.iter().map(AsFd::as_fd).collect();
        let message = [NotifyState::FdStore, NotifyState::FdName(SOCKET_NAME)];
        if let Err(error) = sd_notify::notify_with_fds(&message, &batch) {
            tracing::warn!(%error, "cannot leave the listeners with the service manager; they close");
        }
    }
}

/// Notifies the service manager.
pub(crate) fn notify(state: &[NotifyState<'_>]) {
    if let Err(error) = sd_notify::notify(state) {
        tracing::debug!(%error, "cannot notify the service manager");
    }
}

/// The next release removes the sockets by this name.
const SOCKET_NAME: &str = "listener";
/// `SCM_MAX_FD` of Linux.
const MAX_SOCKETS_PER_MESSAGE: usize = 253;
/// Interval of the notifications during a slow start; shorter than any sensible start timeout.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(4);
/// Extension of the start timeout with each notification.
const EXTENSION_MICROS: u32 = 30_000_000;

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_start_that_takes_long_asks_the_service_manager_for_more_time() {
        let sent = RefCell::new(Vec::new());
        let send = |states: &[NotifyState<'_>]| {
            sent.borrow_mut().push(states.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "));
        };
        let status = || "waiting for\na certificate".to_owned();
        extend_start_by(send, status, async {}).await;
        extend_start_by(send, status, tokio::time::sleep(NOTIFY_INTERVAL * 5 / 2)).await;
        let expected = "EXTEND_TIMEOUT_USEC=30000000 STATUS=waiting for a certificate";
        assert_eq!(*sent.borrow(), [expected, expected]);
    }
}
