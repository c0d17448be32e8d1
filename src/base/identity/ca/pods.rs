//! Signs the first certificates of pods. Does not check their tokens: the API server of Kubernetes has done that.

use std::time::SystemTime;

use super::{
    Stamp,
    authority::Authority,
    csr,
    error::{CaError, TokenError},
    issue::{CertificateSpec, MAX_LIVE_PER_INSTANCE, Signed},
    kind::claim_without_key,
    replica::Record,
    state::{CaState, Leaf},
};
use crate::names::Fingerprint;

/// A pod whose token was accepted.
#[derive(Clone, Debug)]
pub struct PodCandidate {
    /// Its certificate signing request in PEM.
    pub request: String,
    /// What it gets.
    pub spec: CertificateSpec,
    /// Hash of its token.
    pub token: Fingerprint,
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

    fn propose_pod(&self, state: &mut CaState, pod: &PodCandidate, now: Stamp) -> Proposal {
        let claim = Some(claim_without_key(pod.token));
        let live = || state.leaves.iter().filter(|leaf| leaf.is_live(now));
        if live().count() >= MAX_LIVE {
            return Err(CaError::Full { what: "unexpired certificates", max: MAX_LIVE });
        }
        // Release 0.5 has recorded the plain hash.
        let is_its = |leaf: &&Leaf| leaf.claim == claim || leaf.claim == Some(pod.token);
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

/// Leaves room below the limit of the state for a renewal of each.
const MAX_LIVE: usize = 40_000;
