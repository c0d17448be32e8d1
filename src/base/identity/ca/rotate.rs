//! Root rotation in three steps: trust the new root, sign with it, remove the old root. Each step requires that all
//! certificate holders are ready for it.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use super::{
    Stamp,
    authority::Authority,
    error::CaError,
    gone::Holder,
    state::{CaState, Leaf, Phase, Root, Token},
};

/// A step of a root rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationStep {
    /// Creates a new root and adds it to the bundle. The old root still signs.
    Trust,
    /// The new root signs from now on. Both roots are trusted.
    Reissue,
    /// Removes the old root from the bundle and deletes its key.
    Drop,
}

/// Whether to take a step although some certificate holders are not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Force {
    /// Reject the step.
    No,
    /// Take the step. Peers that do not trust the new root reject its certificates, and certificates of a removed root
    /// are rejected by all peers.
    Yes,
}

/// A step, with the certificates that it depends on.
#[derive(Clone, Debug, PartialEq)]
pub struct Rotation {
    /// The step.
    pub step: RotationStep,
    /// Generation of the old root.
    pub old: u32,
    /// Generation of the new root.
    pub new: u32,
    /// Live certificates of the old root whose instance has no live certificate of the new root, or has not used it
    /// yet. While there are any, the old root is not removed.
    pub on_old_root: Vec<Leaf>,
    /// Live certificates whose instance has not received the new root and may not trust it. While there are any, the
    /// new root does not sign. The authority cannot detect bundles that were copied by hand. Empty while there is no
    /// new root.
    pub without_new_root: Vec<Leaf>,
    /// Usable join tokens from before the new root. They stay usable, but not for clients of release 0.5. Empty once the
    /// new root signs.
    pub older_tokens: Vec<Token>,
    /// The same if release 0.5 has made the new root: they end when it signs. While there are any, it does not.
    pub stale_tokens: Vec<Token>,
}

impl Authority {
    /// Returns the step that [`Self::rotate`] would take now.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn rotation(&self, now: SystemTime) -> Result<Rotation, CaError> {
        Ok(next_rotation(&self.state()?, &self.absent(), Stamp::from(now)))
    }

    /// Takes the next step and returns it. A failed step can be repeated.
    ///
    /// # Errors
    /// Unless forced: [`CaError::NewRootNotFetched`] if the new root is about to sign and some certificate holders do not have
    /// it, [`CaError::TokensOfOldRoot`] if that would end usable tokens, [`CaError::OldRootInUse`] if the old root is
    /// still needed. And as [`Authority::open`].
    pub fn rotate(&self, force: Force, now: SystemTime) -> Result<Rotation, CaError> {
        let now = Stamp::from(now);
        let (taken, _) = self.update(now, |state| {
            let rotation = next_rotation(state, &self.absent(), now);
            match rotation.step {
                RotationStep::Trust => {
                    let ttl = Duration::from_secs(state.root_ttl_s);
                    state.roots.push(self.make_root(state.oldest_pin()..=rotation.new, ttl, now)?);
                }
                RotationStep::Reissue if force == Force::No && !rotation.without_new_root.is_empty() => {
                    return Err(CaError::NewRootNotFetched(rotation.without_new_root));
                }
                RotationStep::Reissue if force == Force::No && !rotation.stale_tokens.is_empty() => {
                    return Err(CaError::TokensOfOldRoot(rotation.stale_tokens));
                }
                RotationStep::Reissue => state.signing = rotation.new,
                RotationStep::Drop if force == Force::No && !rotation.on_old_root.is_empty() => {
                    return Err(CaError::OldRootInUse(rotation.on_old_root));
                }
                RotationStep::Drop => state.roots.retain(|root| root.generation != rotation.old),
            }
            Ok(rotation)
        })?;
        Ok(taken)
    }
}

/// Waits for no disposable member that is `absent`.
fn next_rotation(state: &CaState, absent: &BTreeSet<Holder>, now: Stamp) -> Rotation {
    let counts = |leaf: &Leaf| Holder::of(leaf).is_none_or(|holder| !absent.contains(&holder));
    let (step, old, new) = match state.phase() {
        Phase::Steady => (RotationStep::Trust, state.signing, state.signing.saturating_add(1)),
        Phase::Trust => (RotationStep::Reissue, state.signing, state.newest_root()),
        Phase::Reissue => (
            RotationStep::Drop,
            state.roots.first().map_or(state.signing, |root| root.generation),
            state.signing,
        ),
    };
    let without_new_root = match step {
        RotationStep::Trust => Vec::new(),
        RotationStep::Reissue | RotationStep::Drop => {
            let newest = state.newest_root();
            state.unmigrated(
                now,
                |leaf| leaf.newest_root < newest && counts(leaf),
                |leaf| leaf.newest_root == newest,
            )
        }
    };
    let oldest_pin = state.oldest_pin();
    let next_pin = state.roots.last().map_or(oldest_pin, Root::oldest_pin);
    let is_older = |token: &&Token| {
        step != RotationStep::Drop && token.is_usable(now) && (oldest_pin..new).contains(&token.newest_root)
    };
    let (older_tokens, stale_tokens) =
        state.tokens.iter().filter(is_older).cloned().partition(|token| token.newest_root >= next_pin);
    let on_old_root = state.unmigrated(now, |leaf| leaf.root <= old && counts(leaf), |leaf| leaf.root > old);
    Rotation { step, old, new, on_old_root, without_new_root, older_tokens, stale_tokens }
}
