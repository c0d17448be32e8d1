//! Changes of the keyring, first on this node, then on every live member that can be reached. A new key must be on all
//! members before it is used, and an old one must be unused before it is removed.

use std::{net::SocketAddr, sync::Arc};

use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::{
    Driver,
    peer_sync::{TaskResult, call_member},
};
use crate::{
    Facts, GossipKey, GossipKeyId, GossipKeyUsage, KeyringCommand, KeyringError, KeyringReport,
    MembershipView,
    connection::{KeyChange, SESSION_TIMEOUT, SyncRequest},
    core::encryption::{Keyring, MAX_KEYS},
};
use outrigger_rt::clock;

impl Driver {
    /// Executes a command on this node and sends it to all other members.
    pub(super) fn run_keyring_command(
        &mut self,
        command: &KeyringCommand,
        reply: oneshot::Sender<Result<KeyringReport, KeyringError>>,
    ) {
        // The key that was in use before the change; all members can decrypt it.
        let old_keyring = self.keyring.clone();
        if let Err(error) = self.validate_command(command).and_then(|()| self.execute(command)) {
            let _ = reply.send(Err(error));
            return;
        }
        let request = SyncRequest::Keyring(match command {
            KeyringCommand::Install(key) => KeyChange::Install(key.expose().to_owned()),
            KeyringCommand::Use(id) => KeyChange::Use(id.0),
            KeyringCommand::Remove(id) => KeyChange::Remove(id.0),
        });
        let others = self.live_others();
        let done = vec![Arc::clone(&self.machine.own_record().facts.node)];
        let connector = self.connector.clone();
        self.peer_sync.tasks.spawn(async move {
            let mut report = KeyringReport { done, failed: Vec::new() };
            let mut responses = Vec::new();
            // In batches with a time limit, so that a slow member does not delay the others for long.
            for batch in others.chunks(MAX_CONCURRENT) {
                let calls = batch.iter().map(async |(address, facts)| {
                    (
                        facts,
                        call_member(&connector, *address, &request, None, &old_keyring, SESSION_TIMEOUT / 4)
                            .await,
                    )
                });
                for (facts, result) in join_all(calls).await {
                    let node = Arc::clone(&facts.node);
                    match result {
                        Ok(response) => {
                            report.done.push(node);
                            responses.push(response);
                        }
                        Err(error) => report.failed.push((node, error.to_string())),
                    }
                }
            }
            report.done.sort_unstable();
            report.failed.sort_unstable();
            TaskResult::KeyringChanged { report, responses, reply }
        });
    }

    /// Executes a change that another member has sent.
    pub(super) fn apply_key_change(&mut self, change: KeyChange) -> Result<(), KeyringError> {
        let command = match change {
            KeyChange::Install(text) => {
                let key =
                    GossipKey::parse(&text).map_err(|error| KeyringError::Storage(error.to_string()))?;
                KeyringCommand::Install(key)
            }
            KeyChange::Use(id) => KeyringCommand::Use(GossipKeyId(id)),
            KeyChange::Remove(id) => KeyringCommand::Remove(GossipKeyId(id)),
        };
        self.execute(&command)
    }

    /// Addresses and facts of the other live members.
    fn live_others(&self) -> Vec<(SocketAddr, Arc<Facts>)> {
        let members = self.machine.view(clock::now()).members.into_iter();
        let others =
            members.filter(|member| member.id != self.machine.own_record().id && member.state.is_live());
        others.filter_map(|member| Some((member.address, Arc::clone(member.facts.as_ref()?)))).collect()
    }

    /// Checks whether all members can execute a command, as far as this node knows.
    fn validate_command(&self, command: &KeyringCommand) -> Result<(), KeyringError> {
        let others = self.live_others();
        let names = |predicate: &dyn Fn(&[u32]) -> bool| {
            let facts = others.iter().map(|(_, facts)| facts).filter(|facts| predicate(&facts.keys));
            facts.map(|facts| &*facts.node).collect::<Vec<_>>().join(", ")
        };
        match command {
            KeyringCommand::Install(_) => Ok(()),
            KeyringCommand::Use(id) => {
                self.keyring.find(*id).ok_or(KeyringError::Unknown(*id))?;
                let names = names(&|keys| !keys.contains(&id.0));
                if names.is_empty() {
                    return Ok(());
                }
                Err(KeyringError::NotEverywhere { id: *id, names })
            }
            KeyringCommand::Remove(id) => {
                let names = names(&|keys| keys.first() == Some(&id.0));
                if names.is_empty() { Ok(()) } else { Err(KeyringError::InUse { id: *id, names }) }
            }
        }
    }

    fn execute(&mut self, command: &KeyringCommand) -> Result<(), KeyringError> {
        let mut keyring = self.keyring.clone();
        let (is_done, error) = match command {
            KeyringCommand::Install(key) => (keyring.install(key), KeyringError::Full(MAX_KEYS)),
            KeyringCommand::Use(id) => (keyring.promote(*id), KeyringError::Unknown(*id)),
            KeyringCommand::Remove(id) => {
                let names = self.machine.own_record().facts.node.as_ref().to_owned();
                (keyring.remove(*id), KeyringError::InUse { id: *id, names })
            }
        };
        if !is_done {
            return Err(error);
        }
        // The file is small and rarely written. A key that could not be stored must not be advertised.
        let is_persisted = self
            .data_dir
            .persist_keyring(&keyring)
            .map_err(|error| KeyringError::Storage(error.to_string()))?;
        if !is_persisted {
            tracing::warn!(
                "gossip keyring is not stored and will be lost at the next restart: mesh.data_dir is not set"
            );
        }
        let (primary, keys) = (keyring.primary(), keyring.keys().count());
        self.queries.keyring.send_replace(keyring.clone());
        self.keyring = keyring;
        tracing::info!(%primary, keys, "gossip keyring changed");
        self.publish_facts();
        Ok(())
    }
}

/// Maximum number of members that are contacted concurrently.
const MAX_CONCURRENT: usize = 16;

/// Counts the live members that have and use each key.
pub(super) fn key_usage(keyring: &Keyring, view: &MembershipView) -> Vec<GossipKeyUsage> {
    let live_keys = view.members.iter().filter(|member| member.state.is_live());
    let live_keys: Vec<&[u32]> =
        live_keys.map(|member| member.facts.as_ref().map_or(&[][..], |facts| &facts.keys)).collect();
    keyring
        .keys()
        .map(|(id, _)| GossipKeyUsage {
            id,
            is_primary: id == keyring.primary(),
            holders: live_keys.iter().filter(|keys| keys.contains(&id.0)).count(),
            primary_users: live_keys.iter().filter(|keys| keys.first() == Some(&id.0)).count(),
            members: live_keys.len(),
        })
        .collect()
}
