//! A server's part in a connection between two members that do not reach each other. It only copies bytes: the two have their
//! own TLS inside.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    time::timeout,
};

use super::{budget::Caller, pool::Pool};
use crate::{
    Member, MemberId, MembershipView,
    connection::{CallError, RELAY_ACCEPTED, RELAYED, SESSION_TIMEOUT, Session, SyncReply, dial},
};
use outrigger_net::Stream;

/// Connects `session` to the gossip port at `address`. `caller` is `None` if that is not allowed.
pub(super) async fn relay(
    mut session: Session,
    address: SocketAddr,
    caller: Option<Arc<Caller>>,
    pool: &Pool,
) -> Result<(), CallError> {
    let relaying = async {
        let target = match &caller {
            Some(_) => connect(address, pool).await,
            None => Err(CallError::Refused("no way to that address".to_owned())),
        };
        let reply =
            target.as_ref().map_or_else(|error| SyncReply::Refused(error.to_string()), |_| SyncReply::Done);
        session.reply(&reply, &pool.keyring()).await?;
        copy_bidirectional(&mut target?, &mut session.into_stream()).await?;
        Ok(())
    };
    timeout(MAX_DURATION, relaying).await.unwrap_or(Ok(()))
}

async fn connect(address: SocketAddr, pool: &Pool) -> Result<Stream, CallError> {
    let mut target = dial(address).await?;
    if pool.connector.mesh.is_some() {
        // A member can announce the port of another program on its machine, which must get none of its bytes.
        target.write_all(&[RELAYED]).await?;
        if !matches!(timeout(SESSION_TIMEOUT, target.read_u8()).await, Ok(Ok(RELAY_ACCEPTED))) {
            return Err(CallError::Protocol);
        }
    }
    Ok(target)
}

/// The member at `address`, if this node is a server and has met it at that IP address.
pub(super) fn target_at(view: &MembershipView, address: SocketAddr) -> Option<MemberId> {
    let is_there = |member: &&Arc<Member>| {
        member.address == address && member.state.is_live() && view.is_at(member, address.ip())
    };
    view.members.iter().find(is_there).filter(|_| view.is_server()).map(|member| member.id)
}

/// Frees the connection of a member that has vanished. One that still asks connects again.
const MAX_DURATION: Duration = Duration::from_secs(300);
