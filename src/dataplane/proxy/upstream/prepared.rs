//! Connections of one worker that were opened to learn whether a destination accepts, and that wait for their client. Does not
//! open them; proxy/stream/passthrough.rs and sidecar_tunnel.rs do.

use std::{
    cell::RefCell,
    collections::VecDeque,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use outrigger_net::{self as net, DialError, Stream};
use outrigger_rt::clock;
use outrigger_snapshot::{Sidecar, SidecarLive};
use outrigger_types::Mono;

/// A client uses its connection within `detect_timeout`, unless it has given up meanwhile.
const MAX_AGE: Duration = Duration::from_secs(2);
const MAX_CONNECTIONS: usize = 1024;

thread_local! {
    /// The oldest first.
    static PREPARED: RefCell<VecDeque<(Key, Stream, Mono)>> = RefCell::default();
}

/// What a connection can be used for.
pub(crate) enum Key {
    /// It leads to the original destination of this client.
    Direct { client: SocketAddr, destination: SocketAddr },
    /// It leads to a sidecar, which waits for the next request. With the TLS epoch and the source address.
    Tunnel(Arc<SidecarLive>, u64, Option<IpAddr>),
}

impl Key {
    pub(super) fn tunnel(sidecar: &Sidecar, source: Option<IpAddr>) -> Self {
        Self::Tunnel(Arc::clone(&sidecar.live), sidecar.tls.epoch(), source)
    }

    fn is(&self, other: &Self) -> bool {
        match (self, other) {
            (
                Self::Direct { client, destination },
                Self::Direct { client: its_client, destination: its_destination },
            ) => (client, destination) == (its_client, its_destination),
            (Self::Tunnel(sidecar, epoch, source), Self::Tunnel(its_sidecar, its_epoch, its_source)) => {
                Arc::ptr_eq(sidecar, its_sidecar) && (epoch, source) == (its_epoch, its_source)
            }
            (Self::Direct { .. } | Self::Tunnel(..), _) => false,
        }
    }
}

/// Keeps `stream` for a short time. If there are too many, the oldest is closed, and its client connects again.
pub(crate) fn keep(key: Key, stream: Stream) {
    PREPARED.with_borrow_mut(|all| {
        if all.len() >= MAX_CONNECTIONS {
            all.pop_front();
        }
        all.push_back((key, stream, clock::now()));
    });
}

/// Removes the newest connection with this key.
pub(crate) fn take(key: &Key) -> Option<Stream> {
    PREPARED.with_borrow_mut(|all| {
        let at = all.iter().rposition(|(its, ..)| its.is(key))?;
        all.remove(at).map(|(_, stream, _)| stream)
    })
}

/// Returns the connection that was prepared for `client`, or connects from `source`. Cancel-safe.
///
/// # Errors
/// As [`net::dial`].
pub(crate) async fn take_or_dial(
    (client, source): (SocketAddr, Option<IpAddr>),
    destination: SocketAddr,
    limit: Duration,
) -> Result<Stream, DialError> {
    match take(&Key::Direct { client, destination }) {
        Some(stream) => Ok(stream),
        None => net::dial_from(source, destination, limit).await,
    }
}

/// Closes the connections that nobody has taken.
pub(super) fn sweep(now: Mono) {
    PREPARED.with_borrow_mut(|all| all.retain(|(.., since)| now.since(*since) < MAX_AGE));
}

#[cfg(test)]
mod tests {
    use tokio::net::UnixStream;

    use super::*;

    #[tokio::test]
    async fn a_prepared_connection_is_only_for_its_client_and_only_for_a_short_time() {
        let key = |client: &str| Key::Direct {
            client: client.parse().unwrap(),
            destination: "10.0.0.2:5432".parse().unwrap(),
        };
        let stream = || Stream::Unix(UnixStream::pair().unwrap().0);
        keep(key("10.0.0.1:40000"), stream());
        assert!(take(&key("10.0.0.1:40002")).is_none());
        assert!(take(&key("10.0.0.1:40000")).is_some() && take(&key("10.0.0.1:40000")).is_none());
        keep(key("10.0.0.1:40000"), stream());
        sweep(clock::now().after(MAX_AGE));
        assert!(take(&key("10.0.0.1:40000")).is_none());
    }
}
