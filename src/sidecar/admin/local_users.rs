//! Which users of this machine may change something without a token: root and the user of the sidecar, unless the file says
//! `admin.restricted: false`. `kv/own_keys.rs` has what the others may do in the store.
//!
//! The kernel says who owns a connection. Whenever its answer is missing or ambiguous, the client counts as another user.

use std::{fs, io, net::SocketAddr, path::Path};

use http::StatusCode;

use super::{Problem, caller::Caller, client::Client, context::Context};
use outrigger_net::{SockDiag, canonical};

/// The ID that the kernel reports for users without one in this user namespace, unless `kernel.overflowuid` is set.
const DEFAULT_OVERFLOW_UID: u32 = 65534;

/// Whether the client is root or the sidecar's user, or has a token other than a reader's.
pub(super) async fn is_privileged(context: &Context, client: &Client) -> bool {
    if client.operator().is_some() {
        return client.may_change();
    }
    // Without the listener's token, a request does not get this far.
    if context.auth.requires_token() {
        return true;
    }
    // The mode of a Unix socket admits nobody else.
    let Caller::Tcp { peer, local } = client.caller else { return true };

    let check = move || is_from_privileged_process(canonical(peer), canonical(local));
    outrigger_rt::spawn_blocking(check).await.unwrap_or(false)
}

/// Whether the client may change this sidecar and its service, and use all keys of applications. A reader never may.
pub(super) async fn is_trusted(context: &Context, client: &Client) -> bool {
    (!context.is_restricted && client.operator().is_none()) || is_privileged(context, client).await
}

/// The refusal for a client that is neither.
pub(super) fn refusal() -> Problem {
    let detail = if SockDiag::is_available() {
        "only root, the user of the sidecar, or a client with a token may do this; use sudo or --token-file"
    } else {
        "this kernel does not name the user of a connection, so only a client with a token may do this; set `admin.token`, or \
         make `admin.address` a Unix socket"
    };
    Problem::new(StatusCode::FORBIDDEN, detail)
}

/// Whether another process of root or of the sidecar's user has the end `peer` of a connection to `local`. Blocks.
fn is_from_privileged_process(peer: SocketAddr, local: SocketAddr) -> bool {
    let Ok(kernel) = SockDiag::new() else { return false };
    let Some(owner) = kernel.connection_owner(peer, local) else { return false };

    let is_own_user = Some(owner.uid) == outrigger_rt::uid() && !stands_for_unmapped_users(owner.uid);
    if owner.uid != 0 && !is_own_user {
        return false;
    }

    // What the sidecar forwards for others comes from its own user, too.
    if is_own_socket(owner.inode).unwrap_or(true) {
        return false;
    }
    // The search also misses a socket that the sidecar has closed meanwhile.
    kernel.connection_owner(peer, local) == Some(owner)
}

/// Whether the kernel also reports `uid` for the users outside this process's user namespace, such as those of the host or of
/// another container in the same network. See "Unmapped user and group IDs" in user_namespaces(7). Blocks.
fn stands_for_unmapped_users(uid: u32) -> bool {
    let configured = fs::read_to_string("/proc/sys/kernel/overflowuid").unwrap_or_default();
    if uid != configured.trim().parse().unwrap_or(DEFAULT_OVERFLOW_UID) {
        return false;
    }

    match fs::read_to_string("/proc/self/uid_map") {
        Ok(map) => !map.split_whitespace().eq(["0", "0", "4294967295"]),
        // A kernel without user namespaces lacks the file.
        Err(error) => error.kind() != io::ErrorKind::NotFound,
    }
}

/// Whether this process has the socket. Blocks.
fn is_own_socket(inode: u32) -> io::Result<bool> {
    let name = format!("socket:[{inode}]");
    for descriptor in fs::read_dir("/proc/self/fd")? {
        // A descriptor may have been closed since it was listed.
        if fs::read_link(descriptor?.path()).is_ok_and(|target| target == Path::new(&name)) {
            return Ok(true);
        }
    }
    Ok(false)
}
