//! Removals as release 0.4 gives and takes them: one order with serial numbers and gossip keys (`core/removal.rs`). Later
//! releases use the record of trust. Once no member of release 0.4 can be in the mesh, only the bans in the file `removals`
//! are still needed.

use std::sync::Arc;

use super::Driver;
use crate::{
    GossipKeyId, KeyringError,
    connection::{CallError, MemberConnector},
    core::removal::{Removal, RemovalStep},
};
use outrigger_rt::clock;
use outrigger_types::OperatorKey;

/// Lets all of the sidecar refuse the machines in the orders. Without a signature, any member could lock others out this way.
pub(super) fn ban_removed(connector: &MemberConnector, operator: Option<OperatorKey>) {
    if let Some((trust, operator)) = connector.trust.as_ref().zip(operator) {
        trust.ban_also(connector.removals.load().signed_serials(&operator).cloned().collect());
    }
}

impl Driver {
    /// Takes a step of an order, and those before it.
    pub(super) fn apply_removal(
        &mut self,
        removal: &Removal,
        step: RemovalStep,
        sender: &str,
    ) -> Result<(), KeyringError> {
        let has_signed = |key| self.operators.active(key).is_some() && removal.is_signed_by(&key);
        if !self.operators.initial().is_none_or(has_signed) {
            return Err(KeyringError::NotSigned);
        }
        let Some(keyring) = removal.applied_to(&self.keyring, step) else {
            let is_done =
                removal.new_key().is_some_and(|key| self.keyring.find(GossipKeyId::of(&key)).is_some());
            return if is_done { Ok(()) } else { Err(KeyringError::Changed) };
        };
        if self.keep(removal) {
            let node = &removal.machine.node;
            tracing::warn!(node, sender, "the operator has removed a machine from the mesh");
        }
        if step == RemovalStep::Retire {
            ban_removed(&self.connector, self.operators.initial());
        }
        let own = self.machine.own_record().id;
        for id in removal.machine.members.iter().filter(|id| **id != own) {
            self.outcasts.note_ordered(*id);
            self.machine.roster.mark_left(*id);
            // Earlier, the machine could still read this, and would refute it.
            if step == RemovalStep::Retire {
                self.machine.mark_dead(*id, clock::now());
            }
        }
        self.replace_keyring(keyring, sender)
    }

    /// Keeps the order of this server's removal, if a member of release 0.4 may ask for it.
    pub(super) fn keep_for_release_0_4(&mut self, removal: &Removal) {
        let view = self.current_view();
        if view
            .members
            .iter()
            .filter_map(|member| member.facts.as_ref())
            .any(|facts| facts.is_of_release_0_4())
        {
            self.keep(removal);
        }
    }

    /// Takes the order with which a member has turned this node away.
    pub(super) fn take_missed_order(&mut self, error: &CallError) {
        let CallError::KeyReplaced(order) = error else { return };
        match self.apply_removal(order, RemovalStep::Retire, "a member that was asked") {
            Ok(()) => self.joining.exchange_soon(),
            Err(error) => tracing::warn!(%error, "cannot take the gossip key that has replaced this node's"),
        }
    }

    /// Returns whether the order is new.
    fn keep(&mut self, removal: &Removal) -> bool {
        let mut removals = (*self.connector.removals.load()).clone();
        if !removals.add(removal) {
            return false;
        }
        if let Err(error) = self.data_dir.persist_removals(&removals) {
            tracing::warn!(%error, "cannot write the list of removed machines to mesh.data_dir");
        }
        drop(self.connector.removals.swap(Arc::new(removals)));
        true
    }
}
