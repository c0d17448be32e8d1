//! How the leader adds a record to a transaction. Replicas apply the record like any other key.
//!
//! A client that hands back, takes over or accepts says so with a *proposal*: a write of a record. The leader takes that write out
//! of the transaction, checks it, and writes a record of its own.

use std::collections::{BTreeMap, HashMap};

use super::{Cause, Journal, KeyHash, Listing, MacOf, Macs, Record, STAMPS_PREFIX, Stamp, listed_stamp};
use crate::{
    area::{self, ROLLOUTS_PREFIX, SHARED_PREFIXES},
    command::{Lifetime, Operation, Transaction},
    kv::Kv,
};

/// Why a proposal is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposalError {
    /// It is no record, or has no cause for which a client may propose one.
    #[error("only the leader writes the keys below {STAMPS_PREFIX}")]
    Invalid,
    /// The store has a version that is at least as new.
    #[error("an entry that is handed back is not newer than that of the store")]
    Outdated,
    /// It would win against changes that are yet to be made.
    #[error("an entry that is handed back was changed later than the clock of the leader shows")]
    InTheFuture,
    /// The transaction has no room for the record.
    #[error("the change is too large to be recorded; make it in parts")]
    TooLarge,
}

/// Returns the write with which a client proposes `record`. A store without a leader of ours, such as etcd, takes it as it is.
pub fn proposal(stamp: Stamp, record: &Record) -> Operation {
    Operation::Put { key: stamp.key(), value: record.to_value(), stay: Lifetime::Forever }
}

/// Removes the proposal from `transaction`, if it has one.
///
/// # Errors
/// If it writes a record in any other way.
pub fn take_proposal(transaction: &mut Transaction) -> Result<Option<Record>, ProposalError> {
    let writes_record = |operation: &Operation| match operation {
        Operation::Put { key, .. } => key.as_str().starts_with(STAMPS_PREFIX),
        Operation::Get(_) | Operation::Delete(_) | Operation::DeletePrefix(_) => false,
    };

    let position = transaction.then.iter().position(writes_record);
    let taken = position.map(|position| transaction.then.remove(position));
    if transaction.then.iter().chain(&transaction.otherwise).any(writes_record) {
        return Err(ProposalError::Invalid);
    }

    let Some(Operation::Put { value, .. }) = taken else { return Ok(None) };
    match serde_json::from_slice::<Record>(&value) {
        Ok(record) if record.cause != Cause::Changed => Ok(Some(record)),
        Ok(_) | Err(_) => Err(ProposalError::Invalid),
    }
}

/// Returns whether `transaction` may change an entry that has stamps, in any state.
pub fn may_need_record(transaction: &Transaction) -> bool {
    transaction.then.iter().chain(&transaction.otherwise).any(|operation| match operation {
        Operation::Get(_) => false,
        Operation::Put { key, .. } | Operation::Delete(key) => has_stamps(key.as_str()),
        Operation::DeletePrefix(deleted) => prefixes().any(|prefix| area::overlap(prefix, deleted).is_some()),
    })
}

/// Returns `transaction` with a record at the end of each branch that needs one. `journal` is that of `kv`, and `stamp` is later
/// than all of its records. The caller has checked that the client may write the entries, and propose this cause.
///
/// A transaction without a proposal that has no room for a record is returned as it is.
///
/// # Errors
/// If the proposal is refused.
pub fn with_record(
    kv: &Kv,
    journal: &Journal,
    transaction: &Transaction,
    proposal: Option<&Record>,
    stamp: Stamp,
    mac_of: MacOf<'_>,
) -> Result<Transaction, ProposalError> {
    let then_texts = changed_texts(kv, &transaction.then);
    let then = listings(&then_texts, stamp);
    let mut then = match proposal {
        Some(proposal) => with_original_stamps(journal, then, proposal, stamp)?,
        None => Record { entries: then, ..Record::default() },
    };
    add_macs(&mut then, kv, &then_texts, mac_of);

    let otherwise_texts = changed_texts(kv, &transaction.otherwise);
    let mut otherwise = Record { entries: listings(&otherwise_texts, stamp), ..Record::default() };
    add_macs(&mut otherwise, kv, &otherwise_texts, mac_of);

    // Making room can wait for the next transaction.
    for max_trimmed in [MAX_TRIMMED, 0] {
        let mut recorded = transaction.clone();
        recorded.then.extend(writes(journal, &then, stamp, max_trimmed));
        recorded.otherwise.extend(writes(journal, &otherwise, stamp, max_trimmed));

        let recorded = recorded.enlarged();
        if recorded.check().is_ok() {
            return Ok(recorded);
        }
    }

    if proposal.is_some() { Err(ProposalError::TooLarge) } else { Ok(transaction.clone()) }
}

/// The new text of each entry; `None` for a removal.
type Texts<'a> = BTreeMap<&'a str, Option<&'a [u8]>>;

/// Returns the entries with stamps that `operations` change in the state `kv`.
fn changed_texts<'a>(kv: &'a Kv, operations: &'a [Operation]) -> Texts<'a> {
    let mut texts = Texts::new();
    for operation in operations {
        match operation {
            Operation::Get(_) => {}
            Operation::Put { key, value, .. } => {
                texts.insert(key.as_str(), Some(value));
            }
            // Anybody may delete a key that does not exist. That must not count against an entry that a member keeps.
            Operation::Delete(key) if kv.get(key).is_none() => {
                texts.remove(key.as_str());
            }
            Operation::Delete(key) => {
                texts.insert(key.as_str(), None);
            }
            Operation::DeletePrefix(deleted) => {
                texts.retain(|key, _| !key.starts_with(deleted.as_str()));
                for prefix in prefixes().filter_map(|prefix| area::overlap(prefix, deleted)) {
                    texts.extend(kv.with_prefix(prefix).map(|(key, _)| (key.as_str(), None)));
                }
            }
        }
    }

    texts.retain(|key, _| has_stamps(key));
    texts
}

fn listings(texts: &Texts<'_>, stamp: Stamp) -> Vec<Listing> {
    texts
        .iter()
        .map(|(key, text)| Listing { key: KeyHash::of(key), stamp, removed: text.is_none(), macs: None })
        .collect()
}

/// Gives the access rules in `record` their MACs, and takes any that a client has proposed from the other entries.
fn add_macs(record: &mut Record, kv: &Kv, changed: &Texts<'_>, mac_of: MacOf<'_>) {
    let mut rules = HashMap::new();
    // Only such a record lists entries that its transaction leaves as they are.
    if record.cause == Cause::TakenOver {
        for (key, entry) in kv.with_prefix(RULES_PREFIX) {
            rules.insert(KeyHash::of(key.as_str()), (key.as_str(), Some(&entry.value[..])));
        }
    }
    for (key, text) in changed.iter().filter(|(key, _)| key.starts_with(RULES_PREFIX)) {
        rules.insert(KeyHash::of(key), (*key, *text));
    }

    for listing in &mut record.entries {
        listing.macs =
            rules.get(&listing.key).and_then(|(key, text)| Macs::of(mac_of, key, listing.stamp, *text));
    }
}

/// Returns the record for the `written` entries, with the stamps that `proposal` gives them.
fn with_original_stamps(
    journal: &Journal,
    mut written: Vec<Listing>,
    proposal: &Record,
    now: Stamp,
) -> Result<Record, ProposalError> {
    let index = journal.index();
    let accepted = journal.milestones().accepted;
    let is_news = |listing: &Listing| listing.stamp > listed_stamp(&index, listing.key).max(accepted);

    let mut proposed: BTreeMap<_, _> =
        proposal.entries.iter().map(|listing| (listing.key, *listing)).collect();
    for listing in &mut written {
        if let Some(original) = proposed.remove(&listing.key) {
            listing.stamp = original.stamp;
        }
    }

    match proposal.cause {
        Cause::HandedBack if written.is_empty() || !written.iter().all(is_news) => {
            return Err(ProposalError::Outdated);
        }
        Cause::HandedBack if written.iter().any(|listing| listing.stamp >= now) => {
            return Err(ProposalError::InTheFuture);
        }
        // These entries need no write, but the members keep them until the store has their stamps.
        Cause::TakenOver => written.extend(proposed.into_values().filter(is_news)),
        Cause::HandedBack | Cause::Accepted | Cause::Changed => {}
    }
    Ok(Record { cause: proposal.cause, entries: written, ..Record::default() })
}

/// Returns the operations that add `record` to `journal`, and that remove at most `max_trimmed` old records.
fn writes(journal: &Journal, record: &Record, stamp: Stamp, max_trimmed: usize) -> Vec<Operation> {
    if record.cause == Cause::Changed && record.entries.is_empty() {
        return Vec::new();
    }

    let mut trimmed = journal.excess(record.entries.len());
    trimmed.truncate(max_trimmed);

    let mut milestones = journal.milestones();
    milestones.trimmed = milestones.trimmed.max(trimmed.last().copied().unwrap_or_default());

    let deletions = trimmed.into_iter().map(|old| Operation::Delete(old.key()));
    deletions
        .chain([proposal(stamp, &Record { previous: journal.head(), milestones, ..record.clone() })])
        .collect()
}

/// The prefixes of the entries that have stamps. A rollout is no part of what a sidecar saves.
fn prefixes() -> impl Iterator<Item = &'static str> {
    SHARED_PREFIXES.into_iter().filter(|prefix| *prefix != ROLLOUTS_PREFIX)
}

fn has_stamps(key: &str) -> bool {
    prefixes().any(|prefix| key.starts_with(prefix))
}

const RULES_PREFIX: &str = "intentions/";
/// Most records that one transaction removes. It adds one, so the journal is soon within its limits again.
const MAX_TRIMMED: usize = 32;
