//! Adds the record with its stamp to each write of shared entries that the leader proposes. The rules are in
//! `store_core::stamps::leader`.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use crate::{
    Command, CommandResult, EmbeddedStore, Outcome, Request, owners::WriteClient, protocol::StoreReply,
    raft::Node, records::OPERATOR_TOKEN_HINT, rule_key::RuleKey,
};
use outrigger_store_core::{
    quota::Priority,
    stamps::{Cause, Journal, Mac, Record, Stamp, leader},
};

/// The last stamp that this node has given. The journal lacks those of writes that are not applied yet.
#[derive(Debug, Default)]
pub(super) struct LastStamp(AtomicU64);

impl LastStamp {
    fn next(&self, head: Stamp, now_ms: u64) -> Stamp {
        let after = |last: u64| head.max(Stamp(last)).next(now_ms);
        after(self.0.update(Relaxed, Relaxed, |last| after(last).0))
    }
}

impl EmbeddedStore {
    /// Takes the record that the client proposes out of `command`.
    ///
    /// # Errors
    /// If the client may not propose it.
    pub(crate) fn take_proposal(
        &self,
        node: &Node,
        command: &mut Command,
        writer: WriteClient<'_>,
    ) -> Result<Option<Record>, StoreReply<Outcome>> {
        let Request::Transact(transaction) = &mut command.request else { return Ok(None) };
        let proposal =
            leader::take_proposal(transaction).map_err(|error| StoreReply::Denied(error.to_string()))?;

        // A review ends what the members of all services keep. In a mesh without an operator, the servers stand in for one.
        let owners = &self.inner.owners;
        let may_review = writer.is_operator
            || (owners.operators.initial().is_none()
                && (owners.identity.is_none() || node.has_replica(writer.node)));
        if !may_review && proposal.as_ref().is_some_and(|record| record.cause != Cause::HandedBack) {
            return Err(StoreReply::Denied(format!(
                "deciding about what the store has lost requires {OPERATOR_TOKEN_HINT}; in a mesh without one, ask a server"
            )));
        }
        Ok(proposal)
    }

    /// Proposes `command` on `node`, the leader, with a record if it changes shared entries. The client has the permission for it.
    pub(crate) async fn propose_with_record(
        &self,
        node: &Node,
        command: Command,
        proposal: Option<Record>,
        priority: Priority,
    ) -> Result<StoreReply<Outcome>, StoreReply<Outcome>> {
        let transaction = match &command.request {
            Request::Transact(transaction)
                if !transaction.is_rehearsal()
                    && (proposal.is_some() || leader::may_need_record(transaction)) =>
            {
                transaction
            }
            _ => return self.propose_within_quotas(node, command, priority).await,
        };

        let now_ms = node.log_time();
        let recorded = node.state().read(|kv| {
            // A repetition gets its first response, and must not be refused as outdated.
            if kv.remembers(command.op) {
                return Ok(transaction.clone());
            }
            let journal = Journal::of(kv);
            let stamp = self.inner.hints.last_stamp.next(journal.head(), now_ms);
            leader::with_record(kv, &journal, transaction, proposal.as_ref(), stamp, &|key, stamp, text| {
                self.mac_of(key, stamp, text)
            })
        });
        let recorded = recorded.map_err(|error| StoreReply::Denied(error.to_string()))?;

        let branch_lengths = (transaction.then.len(), transaction.otherwise.len());
        let with_record =
            Command { request: Request::Transact(recorded), author: command.author.clone(), ..command };
        let mut reply = self.propose_within_quotas(node, with_record, priority).await?;

        // A full store still takes a change that needs no room, such as a deletion.
        if matches!(reply, StoreReply::Full) && proposal.is_none() {
            return self.propose_within_quotas(node, command, priority).await;
        }

        // The client gets one result for each operation of its own.
        if let StoreReply::Done(Outcome { result: CommandResult::Transacted { held, results }, .. }) =
            &mut reply
        {
            results.truncate(if *held { branch_lengths.0 } else { branch_lengths.1 });
        }
        Ok(reply)
    }

    /// Sets the key for the MACs of access rules. Only the first call has an effect.
    pub fn set_rule_key(&self, key: RuleKey) {
        let _ = self.inner.hints.rule_key.set(key);
    }

    /// Returns whether this server has that key.
    pub fn has_rule_key(&self) -> bool {
        self.inner.hints.rule_key.get().is_some()
    }

    /// Returns the MAC for a version of the access rule `key`; `None` without the key for that.
    pub fn mac_of(&self, key: &str, stamp: Stamp, text: Option<&[u8]>) -> Option<Mac> {
        Some(self.inner.hints.rule_key.get()?.mac(key, stamp, text))
    }

    /// Notes that this server gives up its log, with writes that the other servers have lost.
    pub(crate) fn note_loss(&self) {
        self.inner.hints.has_lost_writes.store(true, Relaxed);
    }

    /// Returns whether this server has given up writes since the last call, because the other servers had lost them.
    pub fn take_loss(&self) -> bool {
        self.inner.hints.has_lost_writes.swap(false, Relaxed)
    }
}
