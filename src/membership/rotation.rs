//! Changes of the keyring, first on this node, then on every live member that can be reached. A new key must be on all
//! members before it is used, and an old one must be unused before it is removed.

use std::{net::SocketAddr, sync::Arc};

use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::{
    Facts, GossipKey, GossipKeyId, GossipKeyUsage, KeyringCommand, KeyringError, KeyringReport,
    MembershipView,
    connection::{KeyChange, LIMIT, Question},
    core::encryption::{Keyring, MAX_KEYS},
    driver::Driver,
    peer_sync::{TaskResult, ask},
};
use crate::rt::clock;

impl Driver {
    /// Executes a command on this node and sends it to all other members.
    pub(super) fn order(
        &mut self,
        order: &KeyringCommand,
        answer: oneshot::Sender<Result<KeyringReport, KeyringError>>,
    ) {
        // The key that was in use before the change; all members can decrypt it.
        let sealed_with = self.keyring.clone();
        if let Err(error) = self.may(order).and_then(|()| self.execute(order)) {
            let _ = answer.send(Err(error));
            return;
        }
        let question = Question::Keyring(match order {
            KeyringCommand::Install(key) => KeyChange::Install(key.expose().to_owned()),
            KeyringCommand::Use(mark) => KeyChange::Use(mark.0),
            KeyringCommand::Remove(mark) => KeyChange::Remove(mark.0),
        });
        let others = self.live_others();
        let done = vec![Arc::clone(&self.machine.own().facts.node)];
        let line = self.line.clone();
        self.errands.tasks.spawn(async move {
            let mut report = KeyringReport { done, failed: Vec::new() };
            let mut cards = Vec::new();
            // In batches with a time limit, so that a slow member does not delay the others for long.
            for some in others.chunks(AT_ONCE) {
                let calls = some.iter().map(async |(address, facts)| {
                    (facts, ask(&line, *address, &question, None, &sealed_with, LIMIT / 4).await)
                });
                for (facts, answer) in join_all(calls).await {
                    let node = Arc::clone(&facts.node);
                    match answer {
                        Ok(heard) => {
                            report.done.push(node);
                            cards.push(heard);
                        }
                        Err(error) => report.failed.push((node, error.to_string())),
                    }
                }
            }
            report.done.sort_unstable();
            report.failed.sort_unstable();
            TaskResult::Told { report, cards, answer }
        });
    }

    /// Executes a change that another member has sent.
    pub(super) fn change_keys(&mut self, change: KeyChange) -> Result<(), KeyringError> {
        let order = match change {
            KeyChange::Install(text) => {
                let key =
                    GossipKey::parse(&text).map_err(|error| KeyringError::Storage(error.to_string()))?;
                KeyringCommand::Install(key)
            }
            KeyChange::Use(mark) => KeyringCommand::Use(GossipKeyId(mark)),
            KeyChange::Remove(mark) => KeyringCommand::Remove(GossipKeyId(mark)),
        };
        self.execute(&order)
    }

    /// Addresses and facts of the other live members.
    fn live_others(&self) -> Vec<(SocketAddr, Arc<Facts>)> {
        let members = self.machine.view(clock::now()).members.into_iter();
        let others = members.filter(|member| member.id != self.machine.own().id && member.state.is_live());
        others.filter_map(|member| Some((member.address, Arc::clone(member.facts.as_ref()?)))).collect()
    }

    /// Checks whether all members can execute a command, as far as this node knows.
    fn may(&self, order: &KeyringCommand) -> Result<(), KeyringError> {
        let others = self.live_others();
        let names = |wanted: &dyn Fn(&[u32]) -> bool| {
            let facts = others.iter().map(|(_, facts)| facts).filter(|facts| wanted(&facts.keys));
            facts.map(|facts| &*facts.node).collect::<Vec<_>>().join(", ")
        };
        match order {
            KeyringCommand::Install(_) => Ok(()),
            KeyringCommand::Use(mark) => {
                self.keyring.find(*mark).ok_or(KeyringError::Unknown(*mark))?;
                let names = names(&|keys| !keys.contains(&mark.0));
                if names.is_empty() {
                    return Ok(());
                }
                Err(KeyringError::NotEverywhere { mark: *mark, names })
            }
            KeyringCommand::Remove(mark) => {
                let names = names(&|keys| keys.first() == Some(&mark.0));
                if names.is_empty() { Ok(()) } else { Err(KeyringError::InUse { mark: *mark, names }) }
            }
        }
    }

    fn execute(&mut self, order: &KeyringCommand) -> Result<(), KeyringError> {
        let mut keyring = self.keyring.clone();
        let (is_done, error) = match order {
            KeyringCommand::Install(key) => (keyring.install(key), KeyringError::Full(MAX_KEYS)),
            KeyringCommand::Use(mark) => (keyring.promote(*mark), KeyringError::Unknown(*mark)),
            KeyringCommand::Remove(mark) => {
                let names = self.machine.own().facts.node.as_ref().to_owned();
                (keyring.remove(*mark), KeyringError::InUse { mark: *mark, names })
            }
        };
        if !is_done {
            return Err(error);
        }
        // The file is small and rarely written. A key that could not be stored must not be advertised.
        let kept = self.home.keep(&keyring).map_err(|error| KeyringError::Storage(error.to_string()))?;
        if !kept {
            tracing::warn!(
                "gossip keyring is not stored and will be lost at the next restart: mesh.data_dir is not set"
            );
        }
        let (primary, keys) = (keyring.primary(), keyring.keys().count());
        self.keyring = keyring;
        tracing::info!(%primary, keys, "gossip keyring changed");
        self.publish_facts();
        Ok(())
    }
}

/// Maximum number of members that are contacted concurrently.
const AT_ONCE: usize = 16;

/// Counts the live members that have and use each key.
pub(super) fn holders(keyring: &Keyring, view: &MembershipView) -> Vec<GossipKeyUsage> {
    let living = view.members.iter().filter(|member| member.state.is_live());
    let living: Vec<&[u32]> =
        living.map(|member| member.facts.as_ref().map_or(&[][..], |facts| &facts.keys)).collect();
    keyring
        .keys()
        .map(|(mark, _)| GossipKeyUsage {
            mark,
            is_primary: mark == keyring.primary(),
            holders: living.iter().filter(|keys| keys.contains(&mark.0)).count(),
            sealers: living.iter().filter(|keys| keys.first() == Some(&mark.0)).count(),
            members: living.len(),
        })
        .collect()
}
