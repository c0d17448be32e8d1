//! Which users of this machine may change something without a token, when `admin.restricted` is set: root and the user of the
//! sidecar. The kernel says who owns a connection. `kv/own_keys.rs` has what the others may do in the store.

use std::path::Path;

use http::StatusCode;

use super::{Problem, caller::Caller, client::Client, context::Context};
use outrigger_net::{SockDiag, canonical};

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
    let owner =
        SockDiag::new().ok().and_then(|kernel| kernel.connection_owner(canonical(peer), canonical(local)));
    let Some(owner) = owner.filter(|owner| owner.uid == 0 || Some(owner.uid) == outrigger_rt::uid()) else {
        return false;
    };
    // What the sidecar forwards for others comes from its own user, too.
    outrigger_rt::spawn_blocking(move || !is_own_socket(owner.inode)).await.unwrap_or(false)
}

/// Whether the client may change this sidecar and its service, and use all keys of applications. A reader never may.
pub(super) async fn is_trusted(context: &Context, client: &Client) -> bool {
    (!context.is_restricted && client.operator().is_none()) || is_privileged(context, client).await
}

/// The refusal for a client that is neither.
pub(super) fn refusal() -> Problem {
    let detail = "only root, the user of the sidecar, or a client with a token may do this";
    Problem::new(StatusCode::FORBIDDEN, detail)
}

/// Whether this process has the socket. Blocks.
fn is_own_socket(inode: u32) -> bool {
    let name = format!("socket:[{inode}]");
    let descriptors = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    descriptors
        .filter_map(|entry| std::fs::read_link(entry.path()).ok())
        .any(|target| target == Path::new(&name))
}
