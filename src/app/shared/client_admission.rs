//! Accepts clients after a start as soon as the shared authorization rules are known. Until then, any client might be
//! one that a rule denies.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use crate::{app::Members, proxy::Opening, rt::clock, types::Mono};

/// How long a sidecar with a local copy of the rules waits for newer ones.
const NEWER: Duration = Duration::from_secs(5);
/// How long other members must be known, all without a store, before the sidecar assumes that there is none.
const UNFOUNDED: Duration = Duration::from_secs(5);
/// How long a first member without seeds waits for others. Members contact their seeds every 15 seconds.
const ALONE: Duration = Duration::from_secs(20);
/// How long readiness waits for a sign of a store. After that the sidecar is ready although it rejects clients, because
/// others may wait for it.
const SILENCE: Duration = Duration::from_secs(1);
const LOOK: Duration = Duration::from_millis(50);

/// Decides when clients are accepted.
pub(super) struct ClientAdmission {
    pub(super) opening: Arc<Opening>,
    /// Whether the rules of the store are applied.
    pub(super) read: watch::Receiver<bool>,
    /// `None` without a mesh.
    pub(super) members: Option<Members>,
    /// Whether a local copy of the rules is applied.
    pub(super) has_copy: bool,
    /// Whether the configuration has seeds to join.
    pub(super) has_seeds: bool,
    /// Whether the disk of this sidecar's store replica is currently unusable.
    pub(super) is_without_disk: Box<dyn Fn() -> bool + Send + Sync>,
}

/// Knowledge about a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StorePresence {
    /// A store exists.
    Founded,
    /// Other members are known, and none has a store.
    Unfounded,
    /// No other member is known.
    Nothing,
}

/// Why clients are accepted without the rules of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Without {
    Copy,
    Store,
}

impl ClientAdmission {
    /// Waits until clients can be accepted, and accepts them.
    pub(super) async fn run(mut self) {
        let began = clock::now();
        let (mut unfounded, mut is_told) = (None, false);
        while !self.opening.is_open() {
            if *self.read.borrow_and_update() {
                self.opening.open();
                if is_told {
                    tracing::info!("authorization rules applied; accepting clients");
                }
                return;
            }
            let (now, known) = (clock::now(), self.known());
            unfounded = (known == StorePresence::Unfounded).then(|| unfounded.unwrap_or(now));
            let unfounded = unfounded.map(|since: Mono| now.since(since));
            if let Some(why) = self.may_open(known, now.since(began), unfounded) {
                self.opening.open();
                match why {
                    Without::Copy => tracing::warn!(
                        "store unavailable; accepting clients with the last known authorization rules"
                    ),
                    Without::Store => tracing::info!("no store in the mesh; accepting clients"),
                }
                return;
            }
            // A local copy implies a store, which may have newer rules, even if the configuration has no seeds.
            let is_known = self.has_seeds || self.has_copy;
            let may_hear = known == StorePresence::Nothing && is_known && now.since(began) < SILENCE;
            self.opening.expect(known == StorePresence::Founded || may_hear);
            if !is_told && now.since(began) >= SILENCE {
                tracing::warn!(
                    "rejecting clients until the authorization rules are read from the store (`store.wait_for_rules`)"
                );
                is_told = true;
            }
            tokio::time::sleep(LOOK).await;
        }
    }

    fn may_open(
        &self,
        known: StorePresence,
        waited: Duration,
        unfounded: Option<Duration>,
    ) -> Option<Without> {
        if self.has_copy && waited >= NEWER {
            return Some(Without::Copy);
        }
        let is_alone = || known == StorePresence::Nothing && !self.has_seeds && waited >= ALONE;
        (unfounded.is_some_and(|since| since >= UNFOUNDED) || is_alone()).then_some(Without::Store)
    }

    /// Evaluates the facts of all other members, including dead ones.
    fn known(&self) -> StorePresence {
        // Without a mesh, the store is an etcd.
        let Some(view) = self.members.as_ref().map(|members| members.borrow()) else {
            return StorePresence::Founded;
        };
        // The rules may be on this unusable disk.
        if (self.is_without_disk)() {
            return StorePresence::Founded;
        }
        let others = view.members.iter().filter(|member| view.own != Some(member.id));
        let mut is_met = false;
        for facts in others.filter_map(|member| member.facts.as_ref()) {
            is_met = true;
            if facts.store.is_some_and(|store| store.founded.is_some()) {
                return StorePresence::Founded;
            }
        }
        if is_met { StorePresence::Unfounded } else { StorePresence::Nothing }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opener(has_copy: bool, has_seeds: bool) -> ClientAdmission {
        let (members, read) = (watch::channel(Arc::default()).1, watch::channel(false).1);
        let opening = Arc::new(Opening::new(true));
        let is_without_disk = Box::new(|| false);
        ClientAdmission { opening, read, members: Some(members), has_copy, has_seeds, is_without_disk }
    }

    #[test]
    fn a_disk_that_cannot_be_read_may_have_rules() {
        let alone = opener(false, false);
        assert_eq!(alone.known(), StorePresence::Nothing);
        let without_disk = ClientAdmission { is_without_disk: Box::new(|| true), ..alone };
        assert_eq!(without_disk.known(), StorePresence::Founded);
    }

    #[test]
    fn callers_are_let_in_without_the_store_only_if_there_is_none_or_a_copy() {
        let long = Duration::from_secs(3600);
        let (fresh, first, copy) = (opener(false, true), opener(false, false), opener(true, true));
        for known in [StorePresence::Founded, StorePresence::Nothing] {
            assert_eq!(fresh.may_open(known, long, None), None, "{known:?}");
        }
        assert_eq!(first.may_open(StorePresence::Founded, long, None), None);
        assert_eq!(first.may_open(StorePresence::Nothing, ALONE, None), Some(Without::Store));
        assert_eq!(first.may_open(StorePresence::Nothing, ALONE - LOOK, None), None);
        assert_eq!(fresh.may_open(StorePresence::Unfounded, long, Some(UNFOUNDED - LOOK)), None);
        assert_eq!(fresh.may_open(StorePresence::Unfounded, long, Some(UNFOUNDED)), Some(Without::Store));
        assert_eq!(copy.may_open(StorePresence::Founded, NEWER - LOOK, None), None);
        assert_eq!(copy.may_open(StorePresence::Founded, NEWER, None), Some(Without::Copy));
    }

    #[tokio::test]
    async fn callers_wait_until_the_rules_were_read() {
        for waiting in [opener(false, true), opener(true, false)] {
            let (said, read) = watch::channel(false);
            let waiting = ClientAdmission { read, ..waiting };
            let opening = Arc::clone(&waiting.opening);
            let running = tokio::spawn(waiting.run());
            tokio::time::sleep(LOOK * 3).await;
            assert!(!opening.is_open() && opening.is_awaited());
            said.send_replace(true);
            running.await.unwrap();
            assert!(opening.is_open() && !opening.is_awaited());
        }
    }
}
