//! Commands of the store: the entries of the replicated log.

use std::{fmt, marker::PhantomData, sync::Arc};

use bytes::Bytes;
use serde::{
    Deserialize, Deserializer, Serialize,
    de::{Error as _, SeqAccess, Visitor},
};

use super::key::{Key, LeaseId, OpId, Revision};

/// Maximum size of a value, in bytes.
pub const MAX_VALUE: usize = 512 * 1024;
/// Maximum number of comparisons of a transaction, and of operations in each of its branches.
pub const MAX_OPERATIONS: usize = 128;
/// Maximum size of a transaction: the bytes of its keys and values.
pub const MAX_TRANSACTION: usize = 1024 * 1024;
/// Like [`MAX_OPERATIONS`], for a [large](Transaction::is_large) transaction. It can replace all shared entries.
pub const MAX_LARGE_OPERATIONS: usize = 4096;
/// Like [`MAX_TRANSACTION`], for a [large](Transaction::is_large) transaction.
pub const MAX_LARGE_TRANSACTION: usize = 4 * 1024 * 1024;
/// Maximum length of the name of an author, in bytes.
pub const MAX_AUTHOR: usize = 256;
/// Minimum and maximum time to live of a lease, in milliseconds.
pub const LEASE_LIMITS: std::ops::RangeInclusive<u64> = 1_000..=86_400_000;

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Command {
    /// Id of this write. A write that was applied within the last 15 minutes gets its first response again.
    pub op: OpId,
    /// Time at which the leader received it, in milliseconds since 1970. A time before that of an earlier entry counts
    /// as the earlier entry's time.
    pub at_ms: u64,
    /// The author of the request and the node that passed it on, or only the node.
    pub author: Arc<str>,
    /// The request.
    pub request: Request,
}

/// A request to the store.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Request {
    /// Reads and writes atomically.
    Transact(Transaction),
    /// Grants a lease that ends `ttl_ms` after it was last renewed.
    Grant {
        /// Time to live, within [`LEASE_LIMITS`].
        ttl_ms: u64,
    },
    /// Renews a lease.
    KeepAlive(LeaseId),
    /// Ends a lease now and removes its keys.
    Revoke(LeaseId),
    /// Ends all expired leases. Only a leader proposes this.
    Expire,
    /// A transaction that the leader has checked against the quotas, and to which the limits for all keys together do
    /// not apply. Only a leader makes this.
    Admitted(Transaction),
}

/// An atomic transaction: `then` runs if all comparisons hold, otherwise `otherwise`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Transaction {
    /// Conditions. An empty list always holds.
    #[serde(deserialize_with = "few")]
    pub compare: Vec<Compare>,
    /// Operations to run if they hold.
    #[serde(deserialize_with = "few")]
    pub then: Vec<Operation>,
    /// Operations to run if they do not.
    #[serde(deserialize_with = "few")]
    pub otherwise: Vec<Operation>,
}

/// A comparison. For a missing key, all values are 0 or empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Compare {
    /// The key to compare.
    pub key: Key,
    /// Relation of the stored value to the given one.
    pub relation: Relation,
    /// The given value.
    pub with: Operand,
}

/// Relation between two values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Relation {
    /// Equal.
    Equal,
    /// Not equal.
    NotEqual,
    /// The stored value is less.
    Less,
    /// The stored value is greater.
    Greater,
}

/// The property of a key to compare, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operand {
    /// Revision of its last change; 0 if the key does not exist.
    Modified(Revision),
    /// Revision that created it; 0 if the key does not exist.
    Created(Revision),
    /// Number of writes since it was created.
    Version(u64),
    /// Its value.
    Value(Bytes),
}

/// A read or a write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Reads a key.
    Get(Key),
    /// Sets a key.
    Put {
        /// The key.
        key: Key,
        /// The value, at most [`MAX_VALUE`] bytes.
        value: Bytes,
        /// How long the key is kept.
        stay: Lifetime,
    },
    /// Removes a key if it exists.
    Delete(Key),
    /// Removes all keys with this prefix; the empty prefix matches all keys.
    DeletePrefix(String),
}

/// How long a key is kept.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Lifetime {
    /// Until it is removed.
    #[default]
    Forever,
    /// Until this lease ends.
    Lease(LeaseId),
    /// For this many milliseconds, by a lease of its own; within [`LEASE_LIMITS`].
    Ttl(u64),
}

/// A request that exceeds a limit. No replica would apply it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// A value is too large.
    #[error("the value of {key} has {length} bytes; at most {MAX_VALUE} are allowed")]
    Value {
        /// The key.
        key: Key,
        /// Size of the value in bytes.
        length: usize,
    },
    /// A transaction is too large.
    #[error(
        "a transaction may have at most {MAX_OPERATIONS} comparisons, as many operations, and {MAX_TRANSACTION} bytes"
    )]
    Transaction,
    /// A transaction exceeds the limit that etcd sets with this option.
    #[error("the transaction is larger than etcd allows: split it, or start etcd with a larger {0}")]
    Etcd(&'static str),
    /// A transaction removes too many keys.
    #[error(
        "a transaction may remove at most {MAX_REMOVED} keys by prefix: use longer prefixes, or remove single keys"
    )]
    Removed,
    /// The time to live of a lease is out of range.
    #[error("the time to live of a lease must be 1 second to 24 hours, not {0} ms")]
    Ttl(u64),
    /// The name of an author is not valid.
    #[error("the name of an author may have at most {MAX_AUTHOR} bytes and no control characters")]
    Author,
}

/// Returns `text` as the name of an author: without control characters, and cut at a character boundary if it is too
/// long.
pub fn author(text: &str) -> Arc<str> {
    let name = text.replace(char::is_control, " ");
    let ends = name.char_indices().map(|(at, ch)| at + ch.len_utf8());
    let end = ends.take_while(|end| *end <= MAX_AUTHOR).last().unwrap_or(0);
    name[..end].into()
}

impl Command {
    /// Checks the limits of this file. Requests of peers are checked before they are proposed.
    ///
    /// # Errors
    /// The limit that is exceeded.
    pub fn check(&self) -> Result<(), RequestError> {
        if self.author.len() > MAX_AUTHOR || self.author.chars().any(char::is_control) {
            return Err(RequestError::Author);
        }
        match &self.request {
            Request::Transact(transaction) | Request::Admitted(transaction) => transaction.check(),
            Request::Grant { ttl_ms } => check_ttl(*ttl_ms),
            Request::KeepAlive(_) | Request::Revoke(_) | Request::Expire => Ok(()),
        }
    }
}

impl Transaction {
    /// Returns a transaction that sets one key unconditionally.
    pub fn put(key: Key, value: Bytes, stay: Lifetime) -> Self {
        Self { then: vec![Operation::Put { key, value, stay }], ..Self::default() }
    }

    /// Returns a transaction that removes one key.
    pub fn delete(key: Key) -> Self {
        Self { then: vec![Operation::Delete(key)], ..Self::default() }
    }

    /// Adds a condition: the last change of `key` was at `revision`; 0 means that the key does not exist.
    pub fn if_modified_at(mut self, key: Key, revision: Revision) -> Self {
        self.compare.push(Compare { key, relation: Relation::Equal, with: Operand::Modified(revision) });
        self
    }

    /// Whether it has more than [`MAX_OPERATIONS`] comparisons or operations. Such a transaction may only set keys
    /// without a lease and remove single keys.
    ///
    /// The size alone makes no transaction large: replicas of all releases must agree on what they reject.
    pub fn is_large(&self) -> bool {
        self.longest_list() > MAX_OPERATIONS
    }

    /// Makes the transaction large if its size requires that, by repeating its last comparison.
    pub fn enlarged(mut self) -> Self {
        if self.size() > MAX_TRANSACTION
            && !self.is_large()
            && let Some(last) = self.compare.last().cloned()
        {
            self.compare.resize(MAX_OPERATIONS + 1, last);
        }
        self
    }

    /// Returns a transaction that is checked like this one, but changes nothing: its first comparison never holds.
    pub fn into_rehearsal(mut self) -> Self {
        let written = self.then.iter().find_map(|operation| match operation {
            Operation::Put { key, .. } | Operation::Delete(key) | Operation::Get(key) => Some(key),
            Operation::DeletePrefix(_) => None,
        });
        let Some(key) = self.compare.first().map(|first| &first.key).or(written).cloned() else {
            return Self::default();
        };
        let never = Compare { key, relation: Relation::Less, with: Operand::Version(0) };
        self.compare.splice(..self.compare.len().min(1), [never]);
        Self { otherwise: Vec::new(), ..self }
    }

    /// Whether it changes nothing in any state, like the result of [`Transaction::into_rehearsal`].
    pub fn is_rehearsal(&self) -> bool {
        let never = |first: &Compare| first.relation == Relation::Less && first.with == Operand::Version(0);
        self.otherwise.is_empty() && self.compare.first().is_some_and(never)
    }

    fn longest_list(&self) -> usize {
        self.compare.len().max(self.then.len()).max(self.otherwise.len())
    }

    pub(crate) fn check(&self) -> Result<(), RequestError> {
        let is_plain = |operation: &Operation| {
            matches!(operation, Operation::Put { stay: Lifetime::Forever, .. } | Operation::Delete(_))
        };
        let (max_operations, max_size) =
            match self.is_large() && self.then.iter().chain(&self.otherwise).all(is_plain) {
                true => (MAX_LARGE_OPERATIONS, MAX_LARGE_TRANSACTION),
                false => (MAX_OPERATIONS, MAX_TRANSACTION),
            };
        if self.longest_list() > max_operations {
            return Err(RequestError::Transaction);
        }
        for operation in self.then.iter().chain(&self.otherwise) {
            if let Operation::Put { key, value, stay } = operation {
                if value.len() > MAX_VALUE {
                    return Err(RequestError::Value { key: key.clone(), length: value.len() });
                }
                if let Lifetime::Ttl(ttl_ms) = stay {
                    check_ttl(*ttl_ms)?;
                }
            }
        }
        if self.size() > max_size { Err(RequestError::Transaction) } else { Ok(()) }
    }

    /// Returns the bytes of all keys and values.
    pub fn size(&self) -> usize {
        let compared: usize = self.compare.iter().map(Compare::size).sum();
        compared + self.then.iter().chain(&self.otherwise).map(Operation::size).sum::<usize>()
    }
}

impl Compare {
    fn size(&self) -> usize {
        let value = match &self.with {
            Operand::Value(value) => value.len(),
            Operand::Modified(_) | Operand::Created(_) | Operand::Version(_) => 8,
        };
        self.key.as_str().len() + value
    }
}

impl Operation {
    /// Returns its key or prefix.
    pub fn name(&self) -> &str {
        match self {
            Self::Get(key) | Self::Put { key, .. } | Self::Delete(key) => key.as_str(),
            Self::DeletePrefix(prefix) => prefix,
        }
    }

    fn size(&self) -> usize {
        match self {
            Self::Get(key) | Self::Delete(key) => key.as_str().len(),
            Self::Put { key, value, .. } => key.as_str().len() + value.len(),
            Self::DeletePrefix(prefix) => prefix.len(),
        }
    }
}

/// Reads a list of at most [`MAX_LARGE_OPERATIONS`] items. The limit is checked before memory is allocated: items of a few
/// bytes would take many times as much memory.
fn few<'de, T: Deserialize<'de>, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    bounded::<T, D>(deserializer, MAX_LARGE_OPERATIONS)
}

/// Reads a list of at most `max` items. A longer list is rejected at the first surplus item, or earlier.
pub fn bounded<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    deserializer: D,
    max: usize,
) -> Result<Vec<T>, D::Error> {
    struct Items<T>(usize, PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            write!(f, "at most {} items", self.0)
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Vec<T>, A::Error> {
            let hint = items.size_hint().unwrap_or(0);
            if hint > self.0 {
                return Err(A::Error::invalid_length(hint, &self));
            }
            let mut list = Vec::with_capacity(hint);
            while let Some(item) = items.next_element()? {
                if list.len() >= self.0 {
                    return Err(A::Error::invalid_length(list.len() + 1, &self));
                }
                list.push(item);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(Items(max, PhantomData))
}

fn check_ttl(ttl_ms: u64) -> Result<(), RequestError> {
    if LEASE_LIMITS.contains(&ttl_ms) { Ok(()) } else { Err(RequestError::Ttl(ttl_ms)) }
}

/// Maximum number of keys that one transaction removes by prefix, because it delays the following commands on all
/// replicas.
pub const MAX_REMOVED: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{kv::Kv, outcome::CommandResult};

    fn puts(count: usize, size: usize, stay: Lifetime) -> Transaction {
        let key = |at: usize| Key::new(&format!("k{at}")).unwrap();
        let then = (0..count).map(|at| Operation::Put { key: key(at), value: vec![7; size].into(), stay });
        Transaction { then: then.collect(), ..Transaction::default() }.if_modified_at(key(0), Revision(0))
    }

    #[test]
    fn only_plain_writes_may_be_large() {
        assert_eq!(puts(MAX_LARGE_OPERATIONS, 1000, Lifetime::Forever).check(), Ok(()));
        for refused in [
            puts(MAX_LARGE_OPERATIONS + 1, 1, Lifetime::Forever),
            puts(MAX_LARGE_OPERATIONS, 1024, Lifetime::Forever),
            puts(MAX_OPERATIONS + 1, 1, Lifetime::Ttl(1000)),
        ] {
            assert_eq!(refused.check(), Err(RequestError::Transaction));
        }
    }

    #[test]
    fn what_an_earlier_release_parses_keeps_its_size_limit() {
        let heavy = puts(3, MAX_VALUE, Lifetime::Forever);
        assert_eq!((heavy.is_large(), heavy.check()), (false, Err(RequestError::Transaction)));
        let enlarged = heavy.enlarged();
        assert_eq!((enlarged.is_large(), enlarged.check()), (true, Ok(())));
        assert!(!puts(MAX_OPERATIONS, 1, Lifetime::Forever).enlarged().is_large());
    }

    #[test]
    fn a_rehearsal_has_the_size_of_its_transaction_and_changes_nothing() {
        let real = puts(MAX_OPERATIONS, 1, Lifetime::Forever);
        let rehearsal = real.clone().into_rehearsal();
        assert!(rehearsal.is_rehearsal() && !real.is_rehearsal());
        assert_eq!((rehearsal.size(), &rehearsal.then), (real.size(), &real.then));
        let (mut kv, request) = (Kv::default(), Request::Transact(rehearsal));
        let op = OpId { client: 1, sequence: 1 };
        let outcome = kv.apply(&Command { op, at_ms: 1, author: "a".into(), request });
        assert_eq!(outcome.result, CommandResult::Transacted { held: false, results: Vec::new() });
        assert!(kv.is_empty());
    }
}
