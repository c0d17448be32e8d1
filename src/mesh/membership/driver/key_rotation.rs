//! Changes of the keyring, first on this node, then on every live member that can be reached. A new key must be on all
//! members before it is used, and an old one must be unused before it is removed. Each member checks for itself that the
//! operator has ordered the change.

use std::{net::SocketAddr, sync::Arc};

use futures_util::{StreamExt as _, stream};
use tokio::sync::oneshot;

use super::{
    Driver,
    peer_sync::{OrderOutcome, PeerResponse, TaskResult, call_member},
};
use crate::{
    GossipKey, GossipKeyId, GossipKeyUsage, KeyringCommand, KeyringError, KeyringOrder, KeyringReport,
    Member, MemberId, MembershipView,
    connection::{CallError, KeyChange, MemberConnector, SESSION_TIMEOUT, SyncRequest},
    core::{
        encryption::{Keyring, MAX_KEYS},
        message::SignedKeyChange,
        removal::{Removal, RemovalStep},
    },
};
use outrigger_identity::TlsRefusal;
use outrigger_rt::clock;

impl Driver {
    /// Executes an order on this node and sends it to all other members.
    pub(super) fn run_keyring_order(
        &mut self,
        order: KeyringOrder,
        reply: oneshot::Sender<Result<KeyringReport, KeyringError>>,
    ) {
        // The key that was in use before the change; all members can decrypt it.
        let old_keyring = self.keyring.clone();
        let executed = match &order {
            KeyringOrder::Command(command, _) => {
                self.validate_command(command).and_then(|()| self.execute(command, THIS_NODE))
            }
            KeyringOrder::Removal(removal, step) => self.apply_removal(removal, *step, THIS_NODE),
        };
        if let Err(error) = executed {
            let _ = reply.send(Err(error));
            return;
        }
        let (others, connector) = (self.live_others(), self.connector.clone());
        self.peer_sync.tasks.spawn(async move {
            let (order, connector, old_keyring) = (&order, &connector, &old_keyring);
            let call = |member: Arc<Member>| async move {
                let result = send_order(connector, (member.id, member.address), order, old_keyring).await;
                (member, result)
            };
            let calls: Vec<_> = others.into_iter().map(call).collect();
            let results = stream::iter(calls).buffer_unordered(MAX_CONCURRENT).collect().await;
            TaskResult::Ordered(OrderOutcome { results, reply })
        });
    }

    /// Reports the responses to an order. A member with a revoked certificate is not meant to follow it.
    pub(super) fn finish_keyring_order(&mut self, OrderOutcome { results, reply }: OrderOutcome) {
        let mut report = KeyringReport {
            done: vec![Arc::clone(&self.machine.own_record().facts.node)],
            failed: Vec::new(),
        };
        for (member, result) in results {
            let Some(node) = member.facts.as_ref().map(|facts| Arc::clone(&facts.node)) else { continue };
            match result {
                Ok(response) => {
                    let _ = self.process_response(response);
                    report.done.push(node);
                }
                Err(CallError::Tls(TlsRefusal::Revoked, _)) => _ = self.revoked.insert(member.id),
                Err(error) => {
                    self.learn_of_removal(&error);
                    report.failed.push((node, error.to_string()));
                }
            }
        }
        report.done.sort_unstable();
        report.failed.sort_unstable();
        // Publish first, so that a later query of the keys includes this change.
        self.publish();
        // The client may have disconnected; the change stays in effect.
        let _ = reply.send(Ok(report));
    }

    /// Executes a change that the member `sender` has signed.
    pub(super) fn apply_signed_change(
        &mut self,
        signed: SignedKeyChange,
        sender: &str,
    ) -> Result<(), KeyringError> {
        let own = self.machine.own_record().id;
        if self.operator.is_some_and(|operator| !signed.is_signed_by(&operator, own, clock::wall_ms())) {
            return Err(KeyringError::NotSigned);
        }
        self.execute(&command(signed.change)?, sender)
    }

    /// Executes a change without a signature.
    pub(super) fn apply_key_change(&mut self, change: KeyChange, sender: &str) -> Result<(), KeyringError> {
        if self.operator.is_some() {
            return Err(KeyringError::NotSigned);
        }
        self.execute(&command(change)?, sender)
    }

    /// Takes a step of a removal, and those before it.
    pub(super) fn apply_removal(
        &mut self,
        removal: &Removal,
        step: RemovalStep,
        sender: &str,
    ) -> Result<(), KeyringError> {
        if self.operator.is_some_and(|operator| !removal.is_signed_by(&operator)) {
            return Err(KeyringError::NotSigned);
        }
        let Some(keyring) = removal.applied_to(&self.keyring, step) else {
            let is_done =
                removal.new_key().is_some_and(|key| self.keyring.find(GossipKeyId::of(&key)).is_some());
            return if is_done { Ok(()) } else { Err(KeyringError::Changed) };
        };
        self.exclude(removal, step, sender);
        self.replace_keyring(keyring, sender)
    }

    /// Stores a verified order or notice, and takes the part of `step` that concerns the machine.
    pub(super) fn exclude(&mut self, removal: &Removal, step: RemovalStep, sender: &str) {
        let mut removals = (*self.connector.removals.load()).clone();
        if removals.add(removal) {
            if let Err(error) = self.data_dir.persist_removals(&removals) {
                tracing::warn!(%error, "cannot write the list of removed machines to mesh.data_dir");
            }
            drop(self.connector.removals.swap(Arc::new(removals)));
            tracing::warn!(
                node = removal.machine.node,
                sender,
                "the operator has removed a machine from the mesh"
            );
        }
        if step == RemovalStep::Retire {
            self.connector.ban_removed(self.operator);
        }
        for id in removal.machine.members.iter().filter(|id| **id != self.twins.own.id) {
            self.removed.insert(*id);
            self.machine.roster.mark_left(*id);
            // Earlier, the machine could still read this, and would refute it.
            if step == RemovalStep::Retire {
                self.machine.mark_dead(*id, clock::now());
            }
        }
    }

    /// The other live members, apart from those that are removed or known to be revoked.
    fn live_others(&self) -> Vec<Arc<Member>> {
        let view = self.current_view();
        counted(&view)
            .filter(|member| view.own != Some(member.id) && member.facts.is_some())
            .cloned()
            .collect()
    }

    /// Checks whether all members can execute a command, as far as this node knows.
    fn validate_command(&self, command: &KeyringCommand) -> Result<(), KeyringError> {
        let others = self.live_others();
        let names = |predicate: &dyn Fn(&[u32]) -> bool| {
            let facts = others.iter().filter_map(|member| member.facts.as_ref());
            facts
                .filter(|facts| predicate(&facts.keys))
                .map(|facts| &*facts.node)
                .collect::<Vec<_>>()
                .join(", ")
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

    fn execute(&mut self, command: &KeyringCommand, sender: &str) -> Result<(), KeyringError> {
        let mut keyring = self.keyring.clone();
        let (is_done, error) = match command {
            KeyringCommand::Install(key) => (keyring.install(key), KeyringError::Full(MAX_KEYS)),
            KeyringCommand::Use(id) => (keyring.promote(*id), KeyringError::Unknown(*id)),
            KeyringCommand::Remove(id) => {
                let names = self.machine.own_record().facts.node.as_ref().to_owned();
                (keyring.remove(*id), KeyringError::InUse { id: *id, names })
            }
        };
        if is_done { self.replace_keyring(keyring, sender) } else { Err(error) }
    }

    fn replace_keyring(&mut self, keyring: Keyring, sender: &str) -> Result<(), KeyringError> {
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
        tracing::info!(%primary, keys, sender, "gossip keyring changed");
        self.publish_facts();
        // Before the sender learns of the change, so that this member does not list its old keys afterwards.
        self.publish();
        Ok(())
    }
}

/// Sends an order to a member. Release 0.3 closes the connection, and gets the changes of the keyring without a signature.
async fn send_order(
    connector: &MemberConnector,
    (id, address): (MemberId, SocketAddr),
    order: &KeyringOrder,
    keyring: &Keyring,
) -> Result<PeerResponse, CallError> {
    let call =
        async |request| call_member(connector, address, &request, None, keyring, SESSION_TIMEOUT / 4).await;
    let changes = plain_changes(order);
    let signed = match order {
        KeyringOrder::Command(_, token) => (token.as_ref().zip(changes.first()))
            .and_then(|(token, change)| SignedKeyChange::new(change.clone(), id, token, clock::wall_ms()))
            .map(SyncRequest::SignedKeyring),
        KeyringOrder::Removal(removal, step) => Some(SyncRequest::Remove(removal.clone(), *step)),
    };
    let mut result = Err(CallError::Closed);
    if let Some(request) = signed {
        result = call(request).await;
    }
    if matches!(result, Err(CallError::Closed)) {
        for change in changes {
            result = Ok(call(SyncRequest::Keyring(change)).await?);
        }
    }
    result
}

/// What an order does to the keyring.
fn plain_changes(order: &KeyringOrder) -> Vec<KeyChange> {
    let install = |key: &GossipKey| KeyChange::Install(key.expose().to_owned());
    match order {
        KeyringOrder::Command(KeyringCommand::Install(key), _) => vec![install(key)],
        KeyringOrder::Command(KeyringCommand::Use(id), _) => vec![KeyChange::Use(id.0)],
        KeyringOrder::Command(KeyringCommand::Remove(id), _) => vec![KeyChange::Remove(id.0)],
        KeyringOrder::Removal(removal, RemovalStep::Install) => {
            removal.new_key().iter().map(install).collect()
        }
        KeyringOrder::Removal(removal, RemovalStep::Use) => {
            removal.new_key().iter().map(|key| KeyChange::Use(GossipKeyId::of(key).0)).collect()
        }
        KeyringOrder::Removal(removal, RemovalStep::Retire) => {
            removal.old_keys().map(|key| KeyChange::Remove(GossipKeyId::of(&key).0)).collect()
        }
    }
}

fn command(change: KeyChange) -> Result<KeyringCommand, KeyringError> {
    Ok(match change {
        KeyChange::Install(text) => KeyringCommand::Install(
            GossipKey::parse(&text).map_err(|error| KeyringError::Storage(error.to_string()))?,
        ),
        KeyChange::Use(id) => KeyringCommand::Use(GossipKeyId(id)),
        KeyChange::Remove(id) => KeyringCommand::Remove(GossipKeyId(id)),
    })
}

/// The members that a rotation must not leave behind.
fn counted(view: &MembershipView) -> impl Iterator<Item = &Arc<Member>> {
    view.members.iter().filter(|member| member.state.is_live() && !view.is_revoked(member))
}

/// Counts the live members that have and use each key.
pub(super) fn key_usage(keyring: &Keyring, view: &MembershipView) -> Vec<GossipKeyUsage> {
    let live_keys: Vec<&[u32]> =
        counted(view).map(|member| member.facts.as_ref().map_or(&[][..], |facts| &facts.keys)).collect();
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

/// Maximum number of members that are contacted concurrently.
const MAX_CONCURRENT: usize = 32;
/// The sender of an order that came through the admin API, whose audit log has the author.
const THIS_NODE: &str = "this node";
