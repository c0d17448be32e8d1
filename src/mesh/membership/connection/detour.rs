//! Connects to a member through a server, if it does not answer directly. `queries/relay.rs` is the part of the server.

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

use super::{
    CONNECT_TIMEOUT, CallError, MAX_SESSIONS_PER_ORIGIN, MemberConnector, SyncReply, SyncRequest, dial,
};
use crate::core::{
    encryption::Keyring,
    view::{Member, MemberState, MembershipView},
};
use outrigger_net::Stream;
use outrigger_rt::random;

/// The ways through the servers; clones are cheap.
#[derive(Clone)]
pub(crate) struct Detours {
    view: watch::Receiver<Arc<MembershipView>>,
    keyring: watch::Receiver<Keyring>,
    /// A server would close the connections above its limit.
    handshakes: Arc<Semaphore>,
}

impl Detours {
    pub(crate) fn new(view: watch::Receiver<Arc<MembershipView>>, keyring: watch::Receiver<Keyring>) -> Self {
        Self { view, keyring, handshakes: Arc::new(Semaphore::new(MAX_SESSIONS_PER_ORIGIN / 2)) }
    }

    /// Returns the first connection to `address` that succeeds, and whether it is relayed. An error is that of the direct one.
    pub(super) async fn dial(
        &self,
        connector: &MemberConnector,
        address: SocketAddr,
    ) -> Result<(Stream, bool), CallError> {
        let mut direct = pin!(dial(address));
        let mut relayed = pin!(timeout(CONNECT_TIMEOUT, self.through_server(connector, address)));
        let result = match timeout(HEAD_START, &mut direct).await {
            Ok(result) => result,
            Err(_) => tokio::select! {
                biased;
                result = &mut direct => result,
                result = &mut relayed => return match result {
                    Ok(Some(stream)) => Ok((stream, true)),
                    Ok(None) | Err(_) => Ok((direct.await?, false)),
                },
            },
        };
        match result {
            Ok(stream) => Ok((stream, false)),
            // A firewall may reject instead of dropping.
            Err(error) => Ok((relayed.await.ok().flatten().ok_or(error)?, true)),
        }
    }

    async fn through_server(&self, connector: &MemberConnector, address: SocketAddr) -> Option<Stream> {
        let server = self.choose_server(address)?;
        let turn = self.handshakes.acquire().await;
        let mut session = connector.begin(dial(server).await.ok()?).await.ok()?;
        drop(turn);
        let keyring = self.keyring.borrow().clone();
        let reply = session.request(&SyncRequest::Relay(address), &keyring).await.ok()?;
        (reply == SyncReply::Done).then(|| session.into_stream())
    }

    /// `None` if one of the two is a server. Those must reach all members, and be reached by them.
    fn choose_server(&self, target: SocketAddr) -> Option<SocketAddr> {
        let view = Arc::clone(&self.view.borrow());
        let is_server = |one: &&Arc<Member>| one.facts.as_ref().is_some_and(|facts| facts.is_server());
        let mut servers: Vec<_> =
            view.members.iter().filter(is_server).filter(|one| one.state.is_live()).collect();
        if view.is_server() || servers.iter().any(|server| server.address == target) {
            return None;
        }
        servers.retain(|server| server.state == MemberState::Alive && server.is_identified);
        random::seeded(0).choice(servers).map(|server| server.address)
    }
}

/// Longer than a round trip on one continent.
const HEAD_START: Duration = Duration::from_millis(150);
