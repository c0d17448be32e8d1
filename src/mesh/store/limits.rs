//! The checks of the leader before a write, in their order. Changes of the store's limits must be valid.

use super::{
    Command, EmbeddedStore, Operation, Outcome, Request, owners::WriteClient, protocol::StoreReply,
    raft::Node,
};
use outrigger_store_core::{
    kv::{LIMITS_KEY, Limits},
    quota::{Priority, QUOTAS_KEY, RecordQuotas},
};

impl EmbeddedStore {
    /// Proposes `command` on `node`, if it is the leader and the client has permission. Cancel-safe like
    /// [`Node::propose`].
    pub(super) async fn propose(
        &self,
        node: &Node,
        command: Command,
        writer: WriteClient<'_>,
    ) -> StoreReply<Outcome> {
        if let Some(value) = new_limits(&command.request) {
            if let Err(reason) = Limits::read(value) {
                return StoreReply::Denied(format!("cannot change the limits of the store: {reason}"));
            }
            tracing::info!(limits = %String::from_utf8_lossy(value), "changing the capacity limits of the store");
        }
        if let Some(Err(reason)) = new_value(&command.request, QUOTAS_KEY).map(RecordQuotas::read) {
            return StoreReply::Denied(format!("cannot change the quotas of the store: {reason}"));
        }
        self.propose_if_permitted(node, command, writer).await.unwrap_or_else(|reply| reply)
    }

    async fn propose_if_permitted(
        &self,
        node: &Node,
        mut command: Command,
        writer: WriteClient<'_>,
    ) -> Result<StoreReply<Outcome>, StoreReply<Outcome>> {
        self.inner.admission.catch_up(node).await?;
        let proposal = self.take_proposal(node, &mut command, writer)?;
        let _turn = self.inner.owners.authorize(node, &command, writer, &self.inner.peers).await?;
        let priority = if writer.is_operator { Priority::Steering } else { Priority::Member };
        self.propose_with_record(node, command, proposal, priority).await
    }
}

/// Returns the new value of the limits, if the request sets them.
fn new_limits(request: &Request) -> Option<&[u8]> {
    new_value(request, LIMITS_KEY)
}

fn new_value<'a>(request: &'a Request, name: &str) -> Option<&'a [u8]> {
    let Request::Transact(transaction) = request else { return None };
    let operations = transaction.then.iter().chain(&transaction.otherwise);
    operations.into_iter().find_map(|operation| match operation {
        Operation::Put { key, value, .. } if key.as_str() == name => Some(&value[..]),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_store_core::{
        command::{Lifetime, Transaction},
        key::Key,
    };

    #[test]
    fn a_write_to_the_limits_key_is_detected_in_either_transaction_branch() {
        let put = |key: &str| Transaction::put(Key::new(key).unwrap(), "{}".into(), Lifetime::Forever);
        assert_eq!(new_limits(&Request::Transact(put(LIMITS_KEY))), Some(&b"{}"[..]));
        let otherwise = Transaction { otherwise: put(LIMITS_KEY).then, ..Transaction::default() };
        assert_eq!(new_limits(&Request::Transact(otherwise)), Some(&b"{}"[..]));
        assert_eq!(new_limits(&Request::Transact(put("a"))), None);
    }
}
