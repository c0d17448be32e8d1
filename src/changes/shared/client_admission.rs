//! Accepts clients after a start as soon as the shared authorization rules are known. Until then, any client might be
//! one that a rule denies.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use outrigger_process::Members;
use outrigger_rt::clock;
use outrigger_snapshot::StartupGate;
use outrigger_types::Mono;

/// How long a sidecar with a local copy of the rules waits for newer ones.
const NEWER_RULES_TIMEOUT: Duration = Duration::from_secs(5);
/// How long other members must be known, all without a store, before the sidecar assumes that there is none.
const NO_STORE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a first member without seeds waits for others. Members contact their seeds every 15 seconds.
const NO_PEERS_TIMEOUT: Duration = Duration::from_secs(20);
/// How long readiness waits for a sign of a store. After that the sidecar is ready although it rejects clients, because
/// others may wait for it.
const READINESS_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Decides when clients are accepted.
pub(super) struct ClientAdmission {
    pub(super) opening: Arc<StartupGate>,
    /// Whether the rules of the store are applied.
    pub(super) rules_applied: watch::Receiver<bool>,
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
    Present,
    /// Other members are known, and none has a store.
    Absent,
    /// No other member is known.
    Unknown,
}

/// Why clients are accepted without the rules of the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AdmissionReason {
    LocalCopy,
    NoStore,
}

impl ClientAdmission {
    /// Waits until clients can be accepted, and accepts them.
    pub(super) async fn run(mut self) {
        let started = clock::now();
        let (mut absent_since, mut is_logged) = (None, false);
        while !self.opening.is_open() {
            if *self.rules_applied.borrow_and_update() {
                self.opening.open();
                if is_logged {
                    tracing::info!("authorization rules applied; accepting clients");
                }
                return;
            }
            let (now, presence) = (clock::now(), self.store_presence());
            absent_since = (presence == StorePresence::Absent).then(|| absent_since.unwrap_or(now));
            let absent_for = absent_since.map(|since: Mono| now.since(since));
            if let Some(reason) = self.may_open(presence, now.since(started), absent_for) {
                self.opening.open();
                match reason {
                    AdmissionReason::LocalCopy => tracing::warn!(
                        "store unavailable; accepting clients with the last known authorization rules"
                    ),
                    AdmissionReason::NoStore => tracing::info!("no store in the mesh; accepting clients"),
                }
                return;
            }
            // A local copy implies a store, which may have newer rules, even if the configuration has no seeds.
            let expects_store = self.has_seeds || self.has_copy;
            let may_discover =
                presence == StorePresence::Unknown && expects_store && now.since(started) < READINESS_TIMEOUT;
            self.opening.set_rules_expected(presence == StorePresence::Present || may_discover);
            if !is_logged && now.since(started) >= READINESS_TIMEOUT {
                tracing::warn!(
                    "rejecting clients until the authorization rules are read from the store (`store.wait_for_rules`)"
                );
                is_logged = true;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn may_open(
        &self,
        presence: StorePresence,
        waited: Duration,
        absent_for: Option<Duration>,
    ) -> Option<AdmissionReason> {
        if self.has_copy && waited >= NEWER_RULES_TIMEOUT {
            return Some(AdmissionReason::LocalCopy);
        }
        let is_alone = || presence == StorePresence::Unknown && !self.has_seeds && waited >= NO_PEERS_TIMEOUT;
        (absent_for.is_some_and(|since| since >= NO_STORE_TIMEOUT) || is_alone())
            .then_some(AdmissionReason::NoStore)
    }

    /// Evaluates the facts of all other members, including dead ones.
    fn store_presence(&self) -> StorePresence {
        // Without a mesh, the store is an etcd.
        let Some(view) = self.members.as_ref().map(|members| members.borrow()) else {
            return StorePresence::Present;
        };
        // The rules may be on this unusable disk.
        if (self.is_without_disk)() {
            return StorePresence::Present;
        }
        let others = view.members.iter().filter(|member| view.own != Some(member.id));
        let mut has_peers = false;
        for facts in others.filter_map(|member| member.facts.as_ref()) {
            has_peers = true;
            if facts.store.is_some_and(|store| store.founded.is_some()) {
                return StorePresence::Present;
            }
        }
        if has_peers { StorePresence::Absent } else { StorePresence::Unknown }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn opener(has_copy: bool, has_seeds: bool) -> ClientAdmission {
        let (members, rules_applied) = (watch::channel(Arc::default()).1, watch::channel(false).1);
        let opening = Arc::new(StartupGate::new(true));
        let is_without_disk = Box::new(|| false);
        ClientAdmission {
            opening,
            rules_applied,
            members: Some(members),
            has_copy,
            has_seeds,
            is_without_disk,
        }
    }

    #[test]
    fn a_store_is_assumed_present_when_the_disk_is_unreadable() {
        let alone = opener(false, false);
        assert_eq!(alone.store_presence(), StorePresence::Unknown);
        let without_disk = ClientAdmission { is_without_disk: Box::new(|| true), ..alone };
        assert_eq!(without_disk.store_presence(), StorePresence::Present);
    }

    #[test]
    fn callers_are_admitted_without_the_store_only_if_none_exists_or_a_local_copy_does() {
        let long = Duration::from_secs(3600);
        let (fresh, first, copy) = (opener(false, true), opener(false, false), opener(true, true));
        for known in [StorePresence::Present, StorePresence::Unknown] {
            assert_eq!(fresh.may_open(known, long, None), None, "{known:?}");
        }
        assert_eq!(first.may_open(StorePresence::Present, long, None), None);
        assert_eq!(
            first.may_open(StorePresence::Unknown, NO_PEERS_TIMEOUT, None),
            Some(AdmissionReason::NoStore)
        );
        assert_eq!(first.may_open(StorePresence::Unknown, NO_PEERS_TIMEOUT - POLL_INTERVAL, None), None);
        assert_eq!(fresh.may_open(StorePresence::Absent, long, Some(NO_STORE_TIMEOUT - POLL_INTERVAL)), None);
        assert_eq!(
            fresh.may_open(StorePresence::Absent, long, Some(NO_STORE_TIMEOUT)),
            Some(AdmissionReason::NoStore)
        );
        assert_eq!(copy.may_open(StorePresence::Present, NEWER_RULES_TIMEOUT - POLL_INTERVAL, None), None);
        assert_eq!(
            copy.may_open(StorePresence::Present, NEWER_RULES_TIMEOUT, None),
            Some(AdmissionReason::LocalCopy)
        );
    }

    #[tokio::test]
    async fn callers_wait_until_the_rules_were_read() {
        for waiting in [opener(false, true), opener(true, false)] {
            let (applied_tx, rules_applied) = watch::channel(false);
            let waiting = ClientAdmission { rules_applied, ..waiting };
            let opening = Arc::clone(&waiting.opening);
            let running = tokio::spawn(waiting.run());
            tokio::time::sleep(POLL_INTERVAL * 3).await;
            assert!(!opening.is_open() && opening.is_awaited());
            applied_tx.send_replace(true);
            running.await.unwrap();
            assert!(opening.is_open() && !opening.is_awaited());
        }
    }
}
