//! The roots of a mesh with their endorsements, which lead from an old pin to the current root. The only part of the record
//! that outsiders get.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    core::record::{Record, Root},
    signed::endorser,
};
use outrigger_identity::ca::Fingerprint;

/// Roots from anybody; each endorsement proves itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Lineage {
    roots: BTreeMap<Fingerprint, Root>,
}

impl Lineage {
    /// The roots of `record`, dropped ones included.
    pub fn of(record: &Record) -> Self {
        Self { roots: record.roots.clone() }
    }

    /// Returns `pins`, and all roots that one of them has endorsed, directly or through others. Checks each signature once
    /// at most.
    pub fn successors(&self, pins: &[Fingerprint]) -> Vec<Fingerprint> {
        let mut claimed: BTreeMap<Fingerprint, Vec<Fingerprint>> = BTreeMap::new();
        for (fingerprint, root) in &self.roots {
            if let Some(endorsement) = &root.endorsement {
                claimed.entry(endorsement.by).or_default().push(*fingerprint);
            }
        }
        let (mut found, mut next) = (pins.to_vec(), 0);
        while let Some(known) = found.get(next).copied() {
            let children = claimed.remove(&known).into_iter().flatten();
            found.extend(children.filter(|root| endorser(&self.roots, *root) == Some(known)));
            next += 1;
        }
        found
    }
}
