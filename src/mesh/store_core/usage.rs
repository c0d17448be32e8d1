//! How much of each quota the keys use. The sizes of the quotas are in quota.rs.

use std::{collections::BTreeMap, fmt};

use bytes::Bytes;

use crate::{
    area::{self, Area},
    key::Key,
};

/// A limit on the space for some keys.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Quota {
    /// [`Area::Applications`].
    Applications,
    /// [`Area::Mesh`].
    Mesh,
    /// [`Area::Records`].
    Records,
    /// The records of one service; without a name, those of release 0.2.0.
    Service(Box<str>),
    /// All keys. It has no size; it tells the leader when a write needs an admission.
    Total,
}

impl fmt::Display for Quota {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Applications => formatter.write_str("applications"),
            Self::Mesh => formatter.write_str("mesh"),
            Self::Records => formatter.write_str("idempotency"),
            Self::Service(name) => write!(formatter, "idempotency/{name}"),
            Self::Total => formatter.write_str("total"),
        }
    }
}

/// Space, or a change of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Amount {
    /// Number of keys.
    pub keys: i64,
    /// Size of keys and values.
    pub bytes: i64,
}

/// What counts towards each quota.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Usage(BTreeMap<Quota, Amount>);

impl Usage {
    /// Returns what counts towards `quota`.
    pub fn of(&self, quota: &Quota) -> Amount {
        self.0.get(quota).copied().unwrap_or_default()
    }

    /// Returns the quotas that are used at all.
    pub fn iter(&self) -> impl Iterator<Item = (&Quota, Amount)> {
        self.0.iter().map(|(quota, amount)| (quota, *amount))
    }

    /// Adds what grows in `change`.
    pub fn reserve(&mut self, change: &Self) {
        self.add_growth(change, 1);
    }

    /// Undoes [`Usage::reserve`].
    pub fn release(&mut self, change: &Self) {
        self.add_growth(change, -1);
    }

    /// Counts a change of the value of `key`; `None` if it does not exist.
    pub(crate) fn count(&mut self, key: &Key, before: Option<&Bytes>, after: Option<&Bytes>) {
        let key = key.as_str();
        for (value, keys) in [(before, -1), (after, 1)] {
            let Some(value) = value else { continue };
            let size = signed(key.len() + value.len());
            let charge = |min: i64| Amount { keys, bytes: keys * size.max(min) };
            self.add(Quota::Total, charge(0));
            match Area::of(key) {
                Area::Applications => self.add(Quota::Applications, charge(0)),
                Area::Mesh => self.add(Quota::Mesh, charge(MIN_CHARGE)),
                Area::Records => {
                    let amount = charge(if area::is_flat(key) { 0 } else { MIN_CHARGE });
                    let service = area::record_service(key, value).unwrap_or_default();
                    self.add(Quota::Records, amount);
                    self.add(Quota::Service(service.into()), amount);
                }
            }
        }
    }

    fn add_growth(&mut self, change: &Self, sign: i64) {
        for (quota, Amount { keys, bytes }) in change.iter() {
            self.add(quota.clone(), Amount { keys: sign * keys.max(0), bytes: sign * bytes.max(0) });
        }
    }

    fn add(&mut self, quota: Quota, amount: Amount) {
        let before = self.of(&quota);
        let sum = Amount { keys: before.keys + amount.keys, bytes: before.bytes + amount.bytes };
        // Equal states must have equal usage, whichever keys they once had.
        if sum == Amount::default() {
            self.0.remove(&quota);
        } else {
            self.0.insert(quota, sum);
        }
    }
}

pub(crate) fn signed(size: usize) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

/// The least that a record or a key of the mesh counts. It bounds their number, and so the memory for their index.
const MIN_CHARGE: i64 = 1024;
