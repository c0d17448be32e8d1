//! Decides whether the process at the other end of a connection may get a token. While a sidecar is stopped, any user of the
//! machine can listen at its address.

use std::{os::unix::fs::MetadataExt as _, path::Path, time::Duration};

use crate::layout::Layout;
use outrigger_net::{SockDiag, Stream, canonical};

/// Who has the other end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipient {
    /// A process of this user.
    User(u32),
    /// Another machine or a container, or the kernel does not tell.
    Unknown,
}

impl Recipient {
    /// Waits until a process has accepted the connection, without a time limit. `None` if it has closed it again.
    pub(super) async fn of(stream: &Stream) -> Option<Self> {
        let stream = match stream {
            Stream::Unix(stream) => {
                return Some(stream.peer_cred().map_or(Self::Unknown, |peer| Self::User(peer.uid())));
            }
            Stream::Tcp(stream) => stream,
            Stream::Batched(_) | Stream::Tls(_) => return Some(Self::Unknown),
        };
        let (Ok(server), Ok(own), Ok(kernel)) = (stream.peer_addr(), stream.local_addr(), SockDiag::new())
        else {
            return Some(Self::Unknown);
        };
        let (server, own) = (canonical(server), canonical(own));
        loop {
            if let Some(owner) = kernel.connection_owner(server, own) {
                return Some(Self::User(owner.uid));
            }
            // A closed socket has no owner, like one that was not accepted yet.
            if outrigger_net::has_peer_closed(stream) {
                return None;
            }
            // The kernel would answer for any address with a listener on the same port of all addresses.
            let is_here = server.ip().is_loopback() || outrigger_net::is_local_ip(server.ip());
            if !is_here || kernel.has_socket(server, own) != Some(true) {
                return Some(Self::Unknown);
            }
            tokio::time::sleep(ACCEPT_INTERVAL).await;
        }
    }

    /// Returns why it may not get the token in `file`; `None` if it may. A token that nobody has named goes only to a
    /// process that is known.
    pub(super) fn objection(self, file: &Path, is_named: bool) -> Option<String> {
        match self {
            Self::User(uid) if is_trusted(uid, file) => None,
            Self::User(uid) => Some(format!(
                "the process there belongs to the user {uid}, who owns neither the token nor the directories of a sidecar. If it \
                 is a sidecar, set OUTRIGGER_DIR to a directory of that user"
            )),
            Self::Unknown if is_named => None,
            Self::Unknown => Some(
                "the user of the process there is unknown. If it is a sidecar, use --token-file".to_owned(),
            ),
        }
    }
}

/// Root, this user and the owner of the token can read it anyway.
fn is_trusted(uid: u32, token: &Path) -> bool {
    let (found, system) = (Layout::find(None), Layout::system());
    let owns = |path: &Path| std::fs::metadata(path).is_ok_and(|metadata| metadata.uid() == uid);
    uid == 0 || Some(uid) == outrigger_rt::uid() || [token, &found.state, &system.state].into_iter().any(owns)
}

const ACCEPT_INTERVAL: Duration = Duration::from_millis(1);
