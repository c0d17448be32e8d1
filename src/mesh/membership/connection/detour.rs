//! Connects to a member through a server, if it does not answer directly. `queries/relay.rs` is the part of the server.

use std::{net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::{Semaphore, watch},
    time::{sleep, timeout},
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
        let result = match timeout(self.head_start(address), &mut direct).await {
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

    fn head_start(&self, address: SocketAddr) -> Duration {
        let view = self.view.borrow();
        let mut unanswered = view.unanswered.iter().filter_map(|id| view.member(*id));
        let is_doubtful = view.hears_nobody || unanswered.any(|member| member.address == address);
        if is_doubtful { SHORT_HEAD_START } else { HEAD_START }
    }

    /// Tries one more server after each pause, because one may have failed unnoticed.
    async fn through_server(&self, connector: &MemberConnector, address: SocketAddr) -> Option<Stream> {
        let turn = self.handshakes.acquire().await;
        let mut attempts = FuturesUnordered::new();
        for (number, server) in (0..).zip(self.choose_servers(address)) {
            attempts.push(async move {
                sleep(NEXT_SERVER_AFTER * number).await;
                connector.begin(dial(server).await?).await
            });
        }
        let mut session = loop {
            if let Ok(session) = attempts.next().await? {
                break session;
            }
        };
        drop((turn, attempts));
        let keyring = self.keyring.borrow().clone();
        let reply = session.request(&SyncRequest::Relay(address), &keyring).await.ok()?;
        (reply == SyncReply::Done).then(|| session.into_stream())
    }

    /// In random order. None if one of the two is a server: those must reach all members, and be reached by them.
    fn choose_servers(&self, target: SocketAddr) -> Vec<SocketAddr> {
        let view = Arc::clone(&self.view.borrow());
        let is_server = |one: &&Arc<Member>| one.facts.as_ref().is_some_and(|facts| facts.is_server());
        let mut servers: Vec<_> =
            view.members.iter().filter(is_server).filter(|one| one.state.is_live()).collect();
        if view.is_server() || servers.iter().any(|server| server.address == target) {
            return Vec::new();
        }
        servers.retain(|server| server.state == MemberState::Alive && server.is_identified);
        random::seeded(0).shuffle(&mut servers);
        servers.iter().map(|server| server.address).collect()
    }
}

/// Longer than a round trip on one continent.
const HEAD_START: Duration = Duration::from_millis(150);
/// For a member that does not answer over UDP. It leaves a probe the time for the detour.
const SHORT_HEAD_START: Duration = Duration::from_millis(20);
const NEXT_SERVER_AFTER: Duration = Duration::from_millis(300);
