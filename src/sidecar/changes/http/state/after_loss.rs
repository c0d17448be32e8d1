//! The two ways in which an operator ends a disagreement between the store and its members: taking over what the members have
//! kept, or accepting the state that the store was left with. Both write a record, which also reaches members that are away.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;
use http::StatusCode;

use super::{
    BUNDLE_KEY, Entries, Moment, entries, history, oldest,
    ownership::Conflict,
    plan::{ExtraWrite, Plan},
    resolve,
};
use crate::{
    backend::{SharedBackend, Testimony, Witness},
    stored::read_all,
};
use outrigger_admin::Problem;
use outrigger_api::shared::BeforeRestore;
use outrigger_config::{Record as SharedEntry, Succession};
use outrigger_rt::clock;
use outrigger_store::{Historical as _, Level, Scan, Store, Subject};
use outrigger_store_core::{
    bootstrap::StoreId,
    key::{Key, Revision},
    outcome::Versioned,
    stamps::{
        Cause, Entry, Journal, KeyHash, Record, STAMPS_PREFIX, Stamp,
        review::{self, Choice, Report},
    },
};
use outrigger_types::RecordKind;

/// What one of the two commands would write.
pub(super) struct Review {
    pub(super) plan: Plan,
    /// The record that the members act on.
    pub(super) record: ExtraWrite,
    /// The entries that need `force`.
    pub(super) conflicts: Vec<Conflict>,
    pub(super) told: BeforeRestore,
}

/// The store, and what its members say about it.
struct Situation {
    backend: Arc<dyn SharedBackend>,
    current: Entries,
    journal: Journal,
    /// The revision of each record.
    revisions: BTreeMap<Stamp, Revision>,
    testimony: Testimony,
    is_restored: bool,
    succession: Succession,
}

/// Takes over the newest version of each entry that members keep, as far as its key `is_selected`.
pub(super) async fn take_over(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    is_selected: impl Fn(&Key) -> bool,
) -> Result<Review, Problem> {
    let situation = Situation::read(backend, store).await?;
    situation.ensure_members_have_answered()?;
    let choices = situation.choices();
    let has_estimates = choices.iter().any(|(_, choice)| choice.version.unstamped_at.is_some());
    let backup = if has_estimates && situation.is_restored { Some(Backup::read(store).await?) } else { None };

    let mut told = situation.told(&choices);
    let mut record = Record { cause: Cause::TakenOver, ..Record::default() };
    let mut conflicts = Vec::new();
    let mut writes = Vec::new();
    for (key, choice) in choices.into_iter().filter(|(key, _)| is_selected(key)) {
        let stored = situation.current.items.get(&key);
        let text = choice.version.text.as_ref().map(|text| Bytes::copy_from_slice(text.as_bytes()));
        let texts: Vec<&Bytes> = text.iter().chain(stored.map(|entry| &entry.value)).collect();
        let differs = text.as_ref() != stored.map(|entry| &entry.value);

        // A stamp makes members give up older versions, also members that are away. So one that changes nothing in the store needs
        // the same trust as a write. If nobody is known to keep anything else, it can simply be left out.
        let is_believed = situation.is_believed(&key, &texts, &choice);
        if !differs && !is_believed && situation.outvoted(&key, &choice).next().is_none() {
            continue;
        }
        if choice.is_incomplete {
            conflicts.push(Conflict::new(
                key.clone(),
                "no member that has answered has all of its change".to_owned(),
            ));
        } else if !is_believed {
            conflicts.extend(
                situation.doubt(&key, &texts, &choice).map(|reason| Conflict::new(key.clone(), reason)),
            );
        }
        record.entries.push(choice.version.listing(key.as_str()));

        let is_outdated =
            backup.as_ref().zip(choice.version.unstamped_at).is_some_and(|(backup, known_at)| {
                known_at <= backup.last_change || backup.entries.items.get(&key) != stored
            });
        if differs && is_outdated {
            told.changed_since.push(key.to_string());
        } else if differs {
            writes.push((key, text));
        }
    }

    Ok(situation.into_review(writes, &record, conflicts, told))
}

/// Undoes what has come back since the store has last lost changes, and makes the members give up what they keep.
pub(super) async fn accept(backend: &Arc<dyn SharedBackend>, store: &Store) -> Result<Review, Problem> {
    let situation = Situation::read(backend, store).await?;
    situation.ensure_store_went_back()?;
    let returns = review::returns_since_last_loss(&situation.reports(), &situation.journal);
    let returns: BTreeSet<Revision> =
        returns.iter().filter_map(|stamp| situation.revisions.get(stamp)).copied().collect();

    // A change that somebody has made on purpose since then stays.
    let mut restored = BTreeMap::<Key, Option<Bytes>>::new();
    if let Some(first) = returns.first() {
        for change in history(store, Revision(first.0.saturating_sub(1)), situation.current.revision).await? {
            let [before, _] = change.texts;
            if returns.contains(&change.revision) {
                restored.entry(change.key).or_insert(before);
            } else {
                restored.remove(&change.key);
            }
        }
    }

    let stored = |key: &Key| situation.current.items.get(key).map(|entry| &entry.value[..]);
    let writes = restored.into_iter().filter(|(key, text)| text.as_deref() != stored(key)).collect();

    let choices = situation.choices();
    let differing = choices
        .iter()
        .filter(|(key, choice)| choice.version.text.as_deref().map(str::as_bytes) != stored(key));
    let told = BeforeRestore {
        given_up: differing.map(|(key, _)| key.to_string()).collect(),
        ..situation.told(&choices)
    };

    Ok(situation.into_review(
        writes,
        &Record { cause: Cause::Accepted, ..Record::default() },
        Vec::new(),
        told,
    ))
}

impl Situation {
    async fn read(backend: &Arc<dyn SharedBackend>, store: &Store) -> Result<Self, Problem> {
        let head = read_journal(store).await?.0.head();
        let testimony = Arc::clone(backend).kept_by_members(head).await?;

        // The journal last: if an entry changes in between, the transaction fails. Members hand back while they are asked.
        let current = entries(store, resolve(store, Moment::Now).await?).await?;
        let (journal, revisions) = read_journal(store).await?;

        let is_restored = store.id().is_some_and(|id| StoreId(id).epoch() > 0);
        let parse =
            |(key, entry): (&Key, &Versioned)| SharedEntry::from_key(key.as_str(), entry.value.clone());
        let records: Vec<SharedEntry> = current.items.iter().filter_map(parse).collect();
        let succession = Succession::of(&records);
        Ok(Self {
            backend: Arc::clone(backend),
            current,
            journal,
            revisions,
            testimony,
            is_restored,
            succession,
        })
    }

    fn reports(&self) -> Vec<&Report> {
        self.testimony.witnesses.iter().map(|witness| &*witness.report).collect()
    }

    /// The newest version of each shared entry. A member cannot have any other key written.
    fn choices(&self) -> Vec<(Key, Choice)> {
        let as_text = |(key, entry): (&Key, &Versioned)| {
            (
                key.to_string(),
                Entry { text: String::from_utf8_lossy(&entry.value).into(), revision: entry.modified },
            )
        };
        let stored: BTreeMap<String, Entry> = self.current.items.iter().map(as_text).collect();
        let may_read = |source: usize, key: &str, text: &str| {
            let witness = self.testimony.witnesses.get(source);
            witness
                .is_some_and(|witness| self.concerns(witness, key, Bytes::copy_from_slice(text.as_bytes())))
        };

        let choices = review::newest(&self.reports(), &self.journal, &stored, may_read);
        let shared = choices.into_iter().filter(|(key, _)| RecordKind::from_key(key).is_some());
        shared.filter_map(|(key, choice)| Some((Key::new(&key).ok()?, choice))).collect()
    }

    fn ensure_store_went_back(&self) -> Result<(), Problem> {
        let has_returns = self.journal.records().any(|(_, record)| record.cause != Cause::Changed);
        let is_reported = self.reports().into_iter().any(|report| *report != Report::default());
        if self.is_restored || has_returns || is_reported {
            return Ok(());
        }

        let mut detail =
            "the store was never restored, and no member knows of anything that it has lost".to_owned();
        if !self.testimony.unanswered.is_empty() {
            detail = format!("{detail}; these could not be asked: {}", self.testimony.unanswered.join(", "));
        }
        Err(Problem::not_found(detail))
    }

    /// This sidecar is usually the restored server, which knows only the backup.
    fn ensure_members_have_answered(&self) -> Result<(), Problem> {
        self.ensure_store_went_back()?;

        let Testimony { witnesses, unanswered } = &self.testimony;
        let is_telling = |witness: &Witness| witness.facts.is_some() || witness.report.knows_of_loss;
        if unanswered.is_empty() || witnesses.iter().any(is_telling) {
            return Ok(());
        }

        let detail = format!(
            "nothing was changed: no other member has reported what it knew, and these could not be asked: {}; repeat the command when \
             `outrigger state sidecars` lists them",
            unanswered.join(", ")
        );
        Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail))
    }

    fn told(&self, choices: &[(Key, Choice)]) -> BeforeRestore {
        let mut told =
            BeforeRestore { unanswered: self.testimony.unanswered.clone(), ..BeforeRestore::default() };
        let names =
            |witnesses: BTreeSet<&String>| -> Vec<String> { witnesses.into_iter().cloned().collect() };
        let sources = choices.iter().flat_map(|(_, choice)| self.sources(choice));
        told.known_by = names(sources.map(|witness| &witness.node).collect());
        let outvoted = choices.iter().flat_map(|(key, choice)| self.outvoted(key, choice));
        told.differing = names(outvoted.map(|witness| &witness.node).collect());
        told.missing_rules = self.missing_rules(choices);
        told
    }

    /// Counts the lost access rules that are private to a service of which no instance has kept them.
    fn missing_rules(&self, choices: &[(Key, Choice)]) -> usize {
        let reviewed = self.journal.milestones().reviewed;
        let lost = self.testimony.witnesses.iter().flat_map(|witness| &witness.report.lost);
        let rules =
            lost.filter(|listing| listing.macs.is_some() && !listing.removed && listing.stamp > reviewed);
        let mut missing: BTreeSet<KeyHash> = rules.map(|listing| listing.key).collect();

        for (key, _) in choices.iter().filter(|(_, choice)| choice.version.text.is_some()) {
            missing.remove(&KeyHash::of(key.as_str()));
        }
        missing.len()
    }

    fn sources<'a>(&'a self, choice: &'a Choice) -> impl Iterator<Item = &'a Witness> {
        choice.sources.iter().filter_map(|position| self.testimony.witnesses.get(*position))
    }

    /// Those that keep another text of `key`.
    fn outvoted<'a>(&'a self, key: &'a Key, choice: &'a Choice) -> impl Iterator<Item = &'a Witness> {
        self.testimony.witnesses.iter().filter(move |witness| {
            witness.report.kept.get(key.as_str()).is_some_and(|version| version.text != choice.version.text)
        })
    }

    /// Whether `witness` would certainly have this entry.
    fn concerns(&self, witness: &Witness, key: &str, text: Bytes) -> bool {
        let Some(facts) = &witness.facts else { return true };
        let applies = |entry: SharedEntry| {
            entry.may_apply_to(&self.succession, &facts.service, &facts.node, &facts.tags)
        };
        !witness.is_pod && SharedEntry::from_key(key, text).is_some_and(applies)
    }

    /// Nothing proves what a member says, and it can pose as many of its service. So it is believed about the entries that it may
    /// write anyway, and if a member of another service agrees. `texts` are that of `choice` and that of the store.
    fn is_believed(&self, key: &Key, texts: &[&Bytes], choice: &Choice) -> bool {
        let machines = self.sources(choice).filter(|source| !source.is_pod);
        let services: BTreeSet<&str> = machines.map(|source| &*source.service).collect();
        let may_write = |service: &&str| {
            let own = Subject::Service((*service).to_owned());
            !texts.is_empty() && texts.iter().all(|text| self.backend.subject_of(key.as_str(), text) == own)
        };
        services.len() > 1 || services.iter().any(may_write)
    }

    /// Returns why a `choice` that is not simply believed needs `force`: it stands against a member that would know.
    fn doubt(&self, key: &Key, texts: &[&Bytes], choice: &Choice) -> Option<String> {
        let Some(source) = self.sources(choice).find(|source| !source.is_pod) else {
            return Some("only pods report this change".to_owned());
        };

        // A server may have gone back together with the store.
        let is_client = |witness: &Witness| {
            witness.facts.as_ref().is_some_and(|facts| !facts.store.is_some_and(|role| role.is_server))
        };
        let concerned = self.testimony.witnesses.iter().filter(|witness| {
            is_client(witness)
                && texts.iter().any(|text| self.concerns(witness, key.as_str(), (*text).clone()))
        });
        let opponent =
            self.outvoted(key, choice).chain(concerned).find(|witness| witness.service != source.service)?;
        Some(format!(
            "only members of `{}` report this change, and `{}` does not",
            source.service, opponent.node
        ))
    }

    fn into_review(
        self,
        writes: Vec<(Key, Option<Bytes>)>,
        record: &Record,
        conflicts: Vec<Conflict>,
        told: BeforeRestore,
    ) -> Review {
        let mut plan = Plan::new(self.current);
        for (key, text) in writes {
            plan.set(&key, text);
        }

        let key = self.journal.head().next(clock::wall_ms()).key();
        let record = ExtraWrite { key, value: record.to_value(), prev_revision: Revision(0) };
        Review { plan, record, conflicts, told }
    }
}

async fn read_journal(store: &Store) -> Result<(Journal, BTreeMap<Stamp, Revision>), Problem> {
    let mut journal = Journal::default();
    let mut revisions = BTreeMap::new();
    for (key, entry) in read_all(store, STAMPS_PREFIX, Level::Strong).await? {
        journal.update(key.as_str(), Some(&entry.value));
        revisions.extend(Stamp::of_key(key.as_str()).map(|stamp| (stamp, entry.modified)));
    }
    Ok((journal, revisions))
}

/// The state with which a restored store has begun. It stands in for the stamps of changes that have none.
struct Backup {
    entries: Entries,
    /// A member whose entries are not newer than this was behind, and knows nothing beyond the backup.
    last_change: Revision,
}

impl Backup {
    async fn read(store: &Store) -> Result<Self, Problem> {
        // The history begins with the restore.
        let entries = entries(store, oldest(store).await?).await?;

        // Only the note of a change tells when an entry was deleted.
        let scan = Scan { prefix: BUNDLE_KEY.to_owned(), after: None, limit: 1 };
        let note = store.scan_at(entries.revision, &scan).await?.entries;
        let all = entries.items.values().chain(note.iter().map(|(_, entry)| entry));
        let last_change = all.map(|entry| entry.modified).max().unwrap_or_default();
        Ok(Self { entries, last_change })
    }
}
