//! Signs the first certificates of pods and tasks. Does not check their tokens: the API server of Kubernetes, or an entry
//! for tasks, has accepted them.

use std::{collections::HashSet, sync::Arc, time::SystemTime};

use super::{
    Stamp,
    authority::Authority,
    csr,
    error::{CaError, TokenError},
    issue::{CertificateSpec, MAX_LIVE_PER_INSTANCE, Signed},
    kind::{Kind, claim_without_key},
    replica::Record,
    state::{CaState, Leaf},
};
use crate::names::{Fingerprint, MachineId, TokenId};

/// A pod or a task whose token was accepted.
#[derive(Clone, Debug)]
pub struct PodCandidate {
    /// Its certificate signing request in PEM.
    pub request: String,
    /// What it gets.
    pub spec: CertificateSpec,
    /// Who it is.
    pub bearer: Bearer,
}

/// The bearer of a platform's token.
#[derive(Clone, Copy, Debug)]
pub enum Bearer {
    /// A pod, by the hash of its token.
    Pod(Fingerprint),
    /// A task, which has a key.
    Task {
        /// Its machine.
        machine: MachineId,
        /// The ID of the entry that admits it.
        entry: TokenId,
    },
}

/// A certificate that may be handed out once its record is in the store.
pub type Proposal = Result<(Signed, Record), CaError>;

impl Authority {
    /// Decides about each of `pods`, in their order. Reads the state once for all, and changes nothing.
    ///
    /// # Errors
    /// As [`Authority::open`]. For a single pod, as [`Authority::sign`].
    pub fn propose_pods(&self, pods: &[PodCandidate], now: SystemTime) -> Result<Vec<Proposal>, CaError> {
        let mut state = self.state()?;
        Ok(pods.iter().map(|pod| self.propose_pod(&mut state, pod, now.into())).collect())
    }

    /// Notes the IDs of all entries that admit tasks. The tasks of any other do not return once their records are gone.
    pub fn note_entries(&self, entries: HashSet<TokenId>) {
        drop(self.entries.swap(Arc::new(entries)));
    }

    fn propose_pod(&self, state: &mut CaState, pod: &PodCandidate, now: Stamp) -> Proposal {
        let live = || state.leaves.iter().filter(|leaf| leaf.is_live(now));
        if live().count() >= MAX_LIVE {
            return Err(CaError::Full { what: "unexpired certificates", max: MAX_LIVE });
        }
        let (claim, former_claim) = match pod.bearer {
            // Release 0.5 has recorded the plain hash.
            Bearer::Pod(token) => (Some(claim_without_key(token)), Some(token)),
            Bearer::Task { machine, entry } => {
                check_task(state, &pod.spec, machine, entry, now)?;
                let claim = Kind::Disposable(entry).claim(Some(machine), None);
                (claim, claim)
            }
        };
        let is_its = |leaf: &&Leaf| leaf.claim == claim || leaf.claim == former_claim;
        if state.leaves.iter().filter(is_its).any(|leaf| leaf.removed_at().is_some()) {
            return Err(CaError::Token(TokenError::Removed));
        }
        // By token and not by name, under which the pods of a StatefulSet return any number of times.
        if live().filter(|leaf| leaf.claim == claim).count() >= MAX_LIVE_PER_INSTANCE {
            return Err(CaError::Full { what: "requests with this token", max: MAX_LIVE_PER_INSTANCE });
        }
        let key = csr::public_key(&pod.request, Some(&pod.spec.identity)).map_err(CaError::Request)?;
        let (leaf, certificate) = self.make_first_leaf(state, &key, &pod.spec, claim, now)?;
        let record = self.leaf_record(&leaf)?;
        state.leaves.push(leaf.clone());
        Ok((Signed { leaf, certificate, bundle: state.bundle(), crl: state.crl.pem.clone() }, record))
    }
}

/// A task takes neither the name nor the key of another member, and its entry leaves room for all others.
fn check_task(
    state: &CaState,
    spec: &CertificateSpec,
    machine: MachineId,
    entry: TokenId,
    now: Stamp,
) -> Result<(), CaError> {
    let is_same = |leaf: &Leaf| {
        leaf.machine() == Some(machine)
            && leaf.is_disposable()
            && leaf.instance() == (&spec.identity, spec.node.as_ref())
    };
    if state
        .leaves
        .iter()
        .any(|leaf| (leaf.machine() == Some(machine) || leaf.node == spec.node) && !is_same(leaf))
    {
        return Err(CaError::Token(TokenError::OtherMember));
    }
    let of_entry = state.leaves.iter().filter(|leaf| leaf.is_live(now) && leaf.invitation() == Some(entry));
    if of_entry.count() >= MAX_LIVE_PER_ENTRY {
        return Err(CaError::Full {
            what: "unexpired certificates from this entry",
            max: MAX_LIVE_PER_ENTRY,
        });
    }
    Ok(())
}

/// Leaves room below the limit of the state for a renewal of each.
const MAX_LIVE: usize = 40_000;
const MAX_LIVE_PER_ENTRY: usize = MAX_LIVE / 2;
