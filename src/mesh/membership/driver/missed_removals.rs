//! Asks for the removals that a member has missed while it was down, before it gossips. Until it knows of them, it has the same
//! key as the removed machines, and would accept their certificates.

use std::{collections::BTreeSet, future::ready, time::Duration};

use futures_util::{StreamExt as _, stream};
use tokio::time::timeout;

use super::{
    Driver,
    peer_sync::{MAX_ROUND_CONNECTIONS, call_member},
};
use crate::{
    connection::{CallError, SyncRequest},
    core::removal::MAX_KEPT,
};

/// Callers wait while a sidecar restarts.
const MAX_WAIT: Duration = Duration::from_secs(2);

impl Driver {
    /// Takes the missed orders one by one. Waits at most `patience` for each, since the other members may be down too.
    pub(super) async fn take_missed_removals(&mut self, patience: Duration) {
        // Orders are only passed on over mutual TLS, and only a server gives them.
        if self.connector.mesh.is_none() || self.remembered.servers.is_empty() {
            return;
        }
        self.publish();
        for _ in 0..MAX_KEPT {
            if timeout(patience.min(MAX_WAIT), self.take_next_removal()).await != Ok(true) {
                return;
            }
        }
    }

    /// Returns whether the key has changed. A removed machine accepts the old key, and so does a server that was away too. So it
    /// waits for most of the servers. Cancel-safe.
    async fn take_next_removal(&mut self) -> bool {
        let (connector, keyring) = (&self.connector.clone(), &self.keyring.clone());
        let mut asked = BTreeSet::from([self.twins.own.address]);
        // This request tells nothing about the sender, and every member with its key refuses it at the start of a connection.
        let request = &SyncRequest::OpenQueries;
        let mut answers = stream::iter(self.remembered.addresses().collect::<Vec<_>>())
            .chain(self.peer_sync.seed_addresses().flat_map(stream::iter))
            .filter(move |address| ready(asked.insert(*address)))
            .map(|address| async move {
                (address, call_member(connector, address, request, None, keyring, MAX_WAIT).await)
            })
            .buffer_unordered(MAX_ROUND_CONNECTIONS)
            .boxed();
        let mut agreeing = 0;
        while let Some((address, answer)) = answers.next().await {
            let Err(error) = answer else { continue };
            self.learn_of_removal(&error);
            if self.keyring.primary() != keyring.primary() {
                return true;
            }
            let servers = &self.remembered.servers;
            let is_server = servers.iter().any(|server| server.address == address);
            agreeing += usize::from(is_server && matches!(error, CallError::Refused(_)));
            if 2 * agreeing > servers.len() {
                break;
            }
        }
        false
    }
}
