//! Which owners' entries are applied next, and what came of the last attempts. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    time::Duration,
};

use crate::gateway::{Entries, ROUTE_OWNERS, RULE_OWNERS};
use outrigger_types::{CollectMap as _, Mono, RecordKind};

/// By owner: whether its present entries were applied, or why not. One without a verdict yet is missing.
pub(super) type Verdicts = BTreeMap<String, Result<(), String>>;

/// The result of an attempt.
#[derive(Clone, Debug)]
pub(super) enum Outcome {
    /// With the effect on current calls, which is empty if there is none.
    Applied(String),
    /// The entries were refused.
    Rejected(String),
    /// Nothing was decided, as without a quorum.
    Failed(String),
}

#[derive(Debug, Default)]
pub(super) struct Schedule {
    owners: BTreeMap<String, Owner>,
    /// What the store has, by owner. An owner without entries still has its list there.
    pub(super) stored: BTreeMap<String, Entries>,
}

#[derive(Debug)]
struct Owner {
    entries: Entries,
    /// Whether its object is gone.
    is_gone: bool,
    /// Of the last attempt with these entries.
    outcome: Option<Outcome>,
    /// The time of that attempt, or since when the entries wait for one.
    since: Mono,
}

impl Schedule {
    /// Takes what the store has, which an operator or an attempt without a result may have changed. Returns the namespaces where
    /// that is news; [`Self::want`] then mends them.
    pub(super) fn compare(&mut self, stored: BTreeMap<String, Entries>) -> BTreeSet<String> {
        let before = std::mem::replace(&mut self.stored, stored);
        let changed = before
            .keys()
            .chain(self.stored.keys())
            .filter(|name| before.get(*name) != self.stored.get(*name));
        changed.map(|name| namespace_of(name).to_owned()).collect()
    }

    /// Takes all owners whose names begin with `prefix`. The entries of those that are missing are removed; an owner with
    /// `None` keeps what it has.
    pub(super) fn want(&mut self, prefix: &str, wanted: &BTreeMap<&str, Option<&Entries>>, now: Mono) {
        let known: Vec<String> = with_prefix(&self.owners, prefix).map(|(name, _)| name.clone()).collect();
        let mut before: BTreeMap<String, Owner> =
            known.iter().filter_map(|name| self.owners.remove_entry(name)).collect_map();
        let nothing = Entries::new();
        let gone = with_prefix(&self.stored, prefix).filter(|(name, _)| !wanted.contains_key(name.as_str()));
        let present = wanted.iter().filter_map(|(name, entries)| Some((*name, (*entries)?, false)));
        for (name, entries, is_gone) in gone.map(|(name, _)| (name.as_str(), &nothing, true)).chain(present) {
            let is_stored = self
                .stored
                .get(name)
                .map_or(entries.is_empty(), |stored| stored == entries && !stored.is_empty());
            // One that waits keeps its place, and one that was rejected its verdict.
            let old = before.remove(name);
            if let Some(same) = old.as_ref().filter(|old| is_stored && old.entries == *entries)
                && matches!(same.outcome, Some(Outcome::Applied(_)))
            {
                self.owners.extend(old.map(|old| (name.to_owned(), Owner { is_gone, ..old })));
                continue;
            }
            let waiting = old.filter(|old| !is_stored && !matches!(old.outcome, Some(Outcome::Applied(_))));
            let (outcome, since) = match waiting {
                Some(old) if old.entries == *entries || old.outcome.is_none() => (old.outcome, old.since),
                _ => (is_stored.then(|| Outcome::Applied(String::new())), now),
            };
            self.owners.insert(name.to_owned(), Owner { entries: entries.clone(), is_gone, outcome, since });
        }
    }

    /// What to apply now, outside the namespaces that are `voting`. The namespaces take turns; in each,
    /// rules come before routes, and then what has waited longest.
    ///
    /// A policy that moves to another ConfigMap must be in force all the time. So its old owner waits for the new one. If the
    /// old one receives a policy itself, it goes on, and keeps what it passes on for the moment.
    pub(super) fn next(&self, now: Mono, voting: &BTreeSet<String>) -> Vec<(String, Entries)> {
        let is_due = |owner: &Owner| match owner.outcome {
            None => true,
            Some(Outcome::Failed(_)) => now.since(owner.since) >= RETRY_DELAY,
            Some(Outcome::Rejected(_)) => now.since(owner.since) >= REJECTED_DELAY,
            Some(Outcome::Applied(_)) => false,
        };
        let mut due: Vec<(&String, &Owner)> = self
            .owners
            .iter()
            .filter(|(name, owner)| is_due(owner) && !voting.contains(namespace_of(name)))
            .filter(|(name, owner)| self.passed_on(name).is_empty() || self.receives(name, owner))
            .collect();
        due.sort_by_key(|(name, owner)| {
            (owner.outcome.is_some(), !name.starts_with(RULE_OWNERS), owner.since)
        });
        let (mut counts, mut turns) = (BTreeMap::<&str, usize>::new(), Vec::new());
        for (name, owner) in due {
            let count = counts.entry(namespace_of(name)).or_default();
            *count += 1;
            turns.extend((*count <= MAX_OF_NAMESPACE).then_some((*count, name, owner)));
        }
        turns.sort_by_key(|(turn, ..)| *turn);
        let (mut batch, mut entries) = (Vec::new(), 0);
        for (_, name, owner) in turns {
            if batch.len() == MAX_OWNERS || entries >= MAX_ENTRIES {
                break;
            }
            entries += owner.entries.len();
            batch.push((
                name.clone(),
                owner.entries.clone().into_iter().chain(self.passed_on(name)).collect_map(),
            ));
        }
        batch
    }

    /// The stored policies that `name` gives up, and that another owner in its namespace is about to store.
    fn passed_on(&self, name: &str) -> Entries {
        let (Some(owner), Some(stored)) = (self.owners.get(name), self.stored.get(name)) else {
            return Entries::new();
        };
        let is_awaited = |key: &String| {
            self.in_namespace(namespace_of(name)).any(|(other_name, other)| {
                other.entries.contains_key(key)
                    && matches!(other.outcome, None | Some(Outcome::Failed(_)))
                    && !self.has_stored(other_name, key)
            })
        };
        let given_up = with_prefix(stored, POLICIES).filter(|(key, _)| !owner.entries.contains_key(*key));
        given_up
            .filter(|(key, _)| is_awaited(key))
            .map(|(key, text)| (key.clone(), text.clone()))
            .collect_map()
    }

    /// Whether `owner` is to have a policy that it has not stored yet.
    fn receives(&self, name: &str, owner: &Owner) -> bool {
        with_prefix(&owner.entries, POLICIES).any(|(key, _)| !self.has_stored(name, key))
    }

    fn has_stored(&self, name: &str, key: &str) -> bool {
        self.stored.get(name).is_some_and(|stored| stored.contains_key(key))
    }

    /// Records the attempt for one of those that [`Self::next`] has returned last. Returns whether it has changed the store.
    pub(super) fn record(&mut self, name: &str, outcome: Outcome, now: Mono) -> bool {
        let kept = self.passed_on(name);
        if matches!(outcome, Outcome::Applied(_)) {
            self.retry_after(name);
        }
        let Some(owner) = self.owners.get_mut(name) else { return false };
        owner.since = now;
        match (outcome, &owner.outcome) {
            (applied @ Outcome::Applied(_), _) => {
                owner.outcome = kept.is_empty().then_some(applied);
                let entries: Entries = owner.entries.clone().into_iter().chain(kept).collect_map();
                if !entries.is_empty() {
                    return self.stored.insert(name.to_owned(), entries.clone()) != Some(entries);
                }
                if owner.is_gone {
                    self.owners.remove(name);
                }
                return self.stored.remove(name).is_some();
            }
            // The verdict still holds.
            (Outcome::Failed(_), Some(Outcome::Rejected(_))) => {}
            (outcome, _) => owner.outcome = Some(outcome),
        }
        false
    }

    /// Lets the rejected owners try again at once that want a policy which `name` has just given up.
    fn retry_after(&mut self, name: &str) {
        let (Some(owner), Some(stored)) = (self.owners.get(name), self.stored.get(name)) else { return };
        let keys = with_prefix(stored, POLICIES).map(|(key, _)| key);
        let freed: Vec<&String> = keys.filter(|key| !owner.entries.contains_key(*key)).collect();
        if freed.is_empty() {
            return;
        }
        for other in
            self.owners.values_mut().filter(|other| matches!(other.outcome, Some(Outcome::Rejected(_))))
        {
            if freed.iter().any(|key| other.entries.contains_key(*key)) {
                other.outcome = None;
            }
        }
    }

    /// Whether some entries of `namespace` wait for their first attempt.
    pub(super) fn has_untried(&self, namespace: &str) -> bool {
        self.in_namespace(namespace).any(|(_, owner)| owner.outcome.is_none())
    }

    /// What the last change of `owner` did to current calls, if it is recent.
    pub(super) fn effect(&self, owner: &str, now: Mono) -> Option<&str> {
        let owner = self.owners.get(owner).filter(|owner| now.since(owner.since) < EFFECT_MEMORY)?;
        let Outcome::Applied(effect) = owner.outcome.as_ref()? else { return None };
        (!effect.is_empty()).then_some(effect)
    }

    pub(super) fn verdicts(&self, namespace: &str) -> Verdicts {
        let verdict = |owner: &Owner| match owner.outcome.as_ref()? {
            Outcome::Applied(_) => Some(Ok(())),
            Outcome::Rejected(cause) => Some(Err(cause.clone())),
            Outcome::Failed(_) => None,
        };
        self.in_namespace(namespace)
            .filter_map(|(name, owner)| Some((name.clone(), verdict(owner)?)))
            .collect_map()
    }

    fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = (&String, &Owner)> {
        let [routes, rules] = [ROUTE_OWNERS, RULE_OWNERS]
            .map(|start| with_prefix(&self.owners, &format!("{start}{namespace}/")));
        routes.chain(rules)
    }
}

/// The namespace whose objects `owner` stands for.
pub(super) fn namespace_of(owner: &str) -> &str {
    owner.split('/').nth(2).unwrap_or_default()
}

fn with_prefix<'a, T>(
    all: &'a BTreeMap<String, T>,
    prefix: &str,
) -> impl Iterator<Item = (&'a String, &'a T)> + use<'a, T> {
    let (rest, prefix) =
        (all.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)), prefix.to_owned());
    rest.take_while(move |(name, _)| name.starts_with(&prefix))
}

/// Only a policy has a key without the name of its ConfigMap.
const POLICIES: &str = RecordKind::Policy.prefix();
const EFFECT_MEMORY: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Each attempt reads all shared entries.
const REJECTED_DELAY: Duration = Duration::from_secs(30);
/// The size of one batch, for which a new change may have to wait: its owners in one namespace and in all, and its entries.
const MAX_OF_NAMESPACE: usize = 64;
const MAX_OWNERS: usize = 256;
const MAX_ENTRIES: usize = 1000;
