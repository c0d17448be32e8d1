//! Applies the objects of a Kubernetes cluster: the entries of many owners at once, each in a transaction of its own. Their votes
//! come first and are a step of their own, so that the pods of one namespace cannot delay the changes of another.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{StreamExt as _, stream};
use http::StatusCode;

use super::{
    Entries, MAX_OF_CLUSTER, MAX_READ, Moment,
    apply::desired_entries,
    bundle::count_votes,
    entries_within,
    ownership::EntryOwnership,
    plan::{ExtraWrite, Plan},
    proposal::{Vetoes, collect_objections, conflict_problem, rejection},
    resolve,
    rollout::RolloutsByKey,
    with_timeout,
};
use crate::{backend::SharedBackend, preview};
use outrigger_admin::{Problem, UnknownNames};
use outrigger_api::shared::{AppliedFiles, ChangeNote, SharedChange, VoteCounts};
use outrigger_store::Store;
use outrigger_store_core::key::Key;
use outrigger_types::{CollectMap as _, RecordKind};

/// Begins the detail of a problem if the shared configuration is full.
pub const NO_ROOM: &str = "the mesh has no room";

/// All entries that an owner is to have.
#[derive(Clone, Debug, PartialEq)]
pub struct OwnedChange {
    /// The owner. It takes over the entries of owners whose names are the same up to the last `/`, which are of its namespace.
    pub owner: String,
    /// Texts by key.
    pub entries: BTreeMap<String, String>,
    /// Whether they come from the operator. They then replace those of other owners, and still fit into a full cluster.
    pub is_privileged: bool,
    /// The result of [`vote_on_owned`], for the history.
    pub votes: VoteCounts,
}

/// Lets the pods of `namespace` vote on `changes` of entries, where `None` deletes one. No pod can reject the changes of another
/// namespace. Without a namespace they are the operator's: all sidecars tell their effect, and none can reject them. Returns the
/// votes, and the warnings of the preview.
///
/// # Errors
/// If a pod rejects a change that writes an entry. A deleted object could not say why its entries stay.
pub async fn vote_on_owned(
    backend: &Arc<dyn SharedBackend>,
    namespace: Option<&str>,
    changes: BTreeMap<String, Option<String>>,
) -> Result<(VoteCounts, String), Problem> {
    let may_reject = namespace.is_some() && changes.values().any(Option::is_some);
    let poll = Arc::clone(backend).vote_in(namespace.map(str::to_owned), changes).await?;
    let change = SharedChange { poll: Some(poll), ..SharedChange::default() };
    let objections =
        collect_objections(change.votes(), if may_reject { Vetoes::Rejection } else { Vetoes::None });
    if !objections.is_empty() {
        rejection(&objections, change.votes(), None).0?;
    }
    Ok((count_votes(change.votes()), preview::warnings(&change)))
}

/// Makes `changes` like `outrigger apply`, but they may name services that have no member yet. Returns the result of each.
///
/// # Errors
/// If the store cannot be read. Nothing has changed then. Neither has the owner of a failed change, except perhaps after a
/// timeout.
pub async fn apply_owned(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    changes: &[OwnedChange],
) -> Result<Vec<Result<(), Problem>>, Problem> {
    let Some(first) = changes.first() else { return Ok(Vec::new()) };
    let mut stored = with_timeout(Stored::read(store, &first.owner)).await?;
    let (mut room, mut drafts) = (Room::new(&stored.entries), Vec::new());
    for change in changes {
        let draft = with_timeout(stored.draft(backend, store, change)).await;
        drafts.push(draft.and_then(|draft| room.take(&draft.plan, change).map(|()| draft)));
    }
    // One check is enough unless it fails.
    let all: Vec<&Draft> = drafts.iter().flatten().collect();
    if stored.check(backend, &all).await.is_err() {
        for result in &mut drafts {
            let Ok(draft) = &*result else { continue };
            let checked = stored.check(backend, &[draft]).await;
            if let Err(problem) = checked {
                *result = Err(problem);
            }
        }
    }
    let writes: Vec<_> = drafts.into_iter().map(|draft| write(store, draft)).collect();
    Ok(stream::iter(writes).buffered(AT_ONCE).collect().await)
}

/// What the store has.
struct Stored {
    entries: Entries,
    rollouts: RolloutsByKey,
    ownership: EntryOwnership,
}

/// The change of one owner. Its plan knows only the entries that the owner has or wants.
struct Draft {
    plan: Plan,
    list: Option<ExtraWrite>,
    note: ChangeNote,
    is_privileged: bool,
}

impl Stored {
    async fn read(store: &Store, owner: &str) -> Result<Self, Problem> {
        let revision = resolve(store, Moment::Now).await?;
        // Without limits, because a deletion must be able to mend a configuration that is too large.
        let entries = entries_within(store, revision, (usize::MAX, usize::MAX)).await?;
        let (rollouts, ownership) =
            (RolloutsByKey::read(store).await?, EntryOwnership::read(store, owner).await?);
        Ok(Self { entries, rollouts, ownership })
    }

    async fn draft(
        &mut self,
        backend: &Arc<dyn SharedBackend>,
        store: &Store,
        OwnedChange { owner, entries, is_privileged, votes }: &OwnedChange,
    ) -> Result<Draft, Problem> {
        self.ownership.turn_to(owner)?;
        let (ownership, desired) = (&self.ownership, desired_entries(entries)?);
        let keys = ownership.listed().chain(desired.keys().cloned());
        let items = keys
            .filter_map(|key| self.entries.items.get(&key).cloned().map(|entry| (key, entry)))
            .collect_map();
        let mut plan = Plan::new(Entries { revision: self.entries.revision, items });
        for (key, text) in &desired {
            if !plan.has(backend, key, text) {
                plan.set(key, Some(text.clone()));
            }
        }
        let names = desired.keys().map(Key::as_str).collect();
        let dropped = ownership.dropped(&names, &plan.current);
        let mut changed = plan.keys.clone();
        changed.retain(|key| !ownership.is_of_sibling(key, &plan.current));
        let mut conflicts = ownership.conflicts(store, &plan.current, (&dropped, &changed)).await;
        dropped.iter().for_each(|key| plan.set(key, None));
        conflicts.extend(self.rollouts.conflicts(&plan, None));
        if !conflicts.is_empty() && !is_privileged {
            return Err(conflict_problem(&conflicts, "ask the operator of the cluster"));
        }
        plan.validate()?;
        // Objects come and go without end, and must leave nothing behind.
        let list = match desired.is_empty() {
            true => ownership.list_deletion(),
            false => ownership.list_update(
                (&names, &AppliedFiles::default()),
                &plan.current,
                !plan.keys.is_empty(),
            ),
        };
        let (order, owner, entries) = ("apply".to_owned(), Some(owner.clone()), plan.keys.len());
        let note = ChangeNote { order, owner, entries, votes: votes.clone(), ..ChangeNote::default() };
        Ok(Draft { plan, list, note, is_privileged: *is_privileged })
    }

    /// Checks the new texts with the file of this sidecar, and against the releases of the members. What a namespace writes
    /// cannot displace other entries, so of those only the canaries are needed.
    async fn check(&self, backend: &Arc<dyn SharedBackend>, drafts: &[&Draft]) -> Result<(), Problem> {
        let needs_all = drafts.iter().any(|draft| draft.is_privileged);
        let is_needed = |key: &Key| needs_all || key.as_str().starts_with(RecordKind::Canary.prefix());
        let mut entries: BTreeMap<&Key, _> =
            self.entries.items.iter().filter(|(key, _)| is_needed(key)).collect_map();
        for Draft { plan, .. } in drafts {
            entries.retain(|key, _| plan.keys.binary_search(key).is_err());
            entries.extend(plan.keys.iter().filter_map(|key| plan.target.items.get_key_value(key)));
        }
        let entries =
            entries.into_iter().map(|(key, entry)| (key.to_string(), entry.value.clone())).collect();
        let changed = drafts.iter().flat_map(|draft| &draft.plan.keys).map(Key::to_string).collect();
        Arc::clone(backend).check_all_shared(entries, changed, UnknownNames::Accepted).await.map(drop)
    }
}

async fn write(store: &Store, draft: Result<Draft, Problem>) -> Result<(), Problem> {
    let Draft { plan, list, note, .. } = draft?;
    if !plan.keys.is_empty() || list.is_some() {
        plan.write(store, list.as_ref(), &note).await?;
    }
    Ok(())
}

/// What the shared configuration uses of its limits. Canaries do not count.
struct Room {
    entries: usize,
    bytes: usize,
}

impl Room {
    fn new(entries: &Entries) -> Self {
        let mut room = Self { entries: 0, bytes: 0 };
        for (key, entry) in &entries.items {
            if !key.as_str().starts_with(RecordKind::Canary.prefix()) {
                room.entries += 1;
                room.bytes += key.as_str().len() + entry.value.len();
            }
        }
        room
    }

    /// Counts `plan` if it fits. It always does if it adds nothing.
    fn take(&mut self, plan: &Plan, change: &OwnedChange) -> Result<(), Problem> {
        let freed = Self::new(&plan.current);
        let added = Self::new(&plan.target);
        let entries = (self.entries + added.entries).saturating_sub(freed.entries);
        let bytes = (self.bytes + added.bytes).saturating_sub(freed.bytes);
        let (max_entries, max_bytes) = if change.is_privileged { MAX_READ } else { MAX_OF_CLUSTER };
        if entries > max_entries.max(self.entries) || bytes > max_bytes.max(self.bytes) {
            let detail = format!(
                "{NO_ROOM} for more than {max_entries} shared entries or {} MiB; ask the operator of the cluster",
                max_bytes >> 20
            );
            return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
        }
        *self = Self { entries, bytes };
        Ok(())
    }
}

/// Transactions that wait for the store together, so that it writes them to its disks together.
const AT_ONCE: usize = 16;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{APPLIED_PREFIX, stored::read_all};
    use outrigger_admin::testing::Fake;
    use outrigger_store::{Level, MemoryStore};
    use outrigger_store_core::key::Revision;

    fn change(owner: &str, entries: &[(&str, &str)]) -> OwnedChange {
        let entries = entries.iter().map(|(key, text)| ((*key).to_owned(), (*text).to_owned())).collect();
        OwnedChange { owner: owner.to_owned(), entries, is_privileged: false, votes: VoteCounts::default() }
    }

    async fn apply(store: &Store, changes: &[OwnedChange]) -> Vec<u16> {
        let backend: Arc<dyn SharedBackend> = Arc::new(Fake::default());
        let results = apply_owned(&backend, store, changes).await.unwrap();
        results
            .iter()
            .map(|result| result.as_ref().map_or_else(|problem| problem.document().status, |()| 200))
            .collect()
    }

    async fn keys(store: &Store, prefix: &str) -> Vec<String> {
        read_all(store, prefix, Level::Strong)
            .await
            .unwrap()
            .into_iter()
            .map(|(key, _)| key.to_string())
            .collect()
    }

    #[tokio::test]
    async fn each_owner_has_its_own_result_and_no_sidecar_has_a_vote() {
        let store = Store::Memory(MemoryStore::new("tests"));
        let first = [change("a", &[("routes/a", "refused")]), change("b", &[("routes/b", "wrong")])];
        assert_eq!(apply(&store, &first).await, [200, 422]);
        let mut second = [change("c", &[("routes/c", "1")]), change("d", &[("routes/a", "2")])];
        assert_eq!(apply(&store, &second).await, [200, 409]);
        second[1].is_privileged = true;
        assert_eq!(apply(&store, &second).await, [200, 200]);
        assert_eq!(keys(&store, "routes/").await, ["routes/a", "routes/c"]);
    }

    #[tokio::test]
    async fn an_entry_passes_only_to_an_owner_of_the_same_namespace_and_outlives_the_first() {
        let store = Store::Memory(MemoryStore::new("tests"));
        apply(&store, &[change("k/prod/old", &[("routes/a", "1"), ("routes/b", "1")])]).await;
        assert_eq!(apply(&store, &[change("k/test/new", &[("routes/a", "2")])]).await, [409]);
        assert_eq!(
            apply(&store, &[change("k/prod/new", &[("routes/a", "2"), ("routes/b", "1")])]).await,
            [200]
        );
        assert_eq!(apply(&store, &[change("k/prod/old", &[])]).await, [200]);
        assert_eq!(keys(&store, "routes/").await, ["routes/a", "routes/b"]);
        assert_eq!(apply(&store, &[change("k/prod/new", &[])]).await, [200]);
        assert!(keys(&store, "routes/").await.is_empty());
    }

    #[tokio::test]
    async fn an_owner_without_entries_leaves_no_list() {
        let store = Store::Memory(MemoryStore::new("tests"));
        apply(&store, &[change("a", &[("routes/a", "1")])]).await;
        assert_eq!(apply(&store, &[change("a", &[]), change("b", &[])]).await, [200, 200]);
        assert!(keys(&store, APPLIED_PREFIX).await.is_empty() && keys(&store, "routes/").await.is_empty());
    }

    #[test]
    fn only_growth_is_refused() {
        let mut plan = Plan::new(Entries { revision: Revision(1), items: BTreeMap::new() });
        let nothing = Plan::new(Entries { revision: Revision(1), items: BTreeMap::new() });
        plan.set(&Key::new("routes/a").unwrap(), Some("1".into()));
        let fits = |plan: &Plan, entries: usize, is_privileged: bool| {
            let mut room = Room { entries, bytes: 0 };
            room.take(plan, &OwnedChange { is_privileged, ..change("a", &[]) }).is_ok()
        };
        assert!(fits(&plan, 31_999, false) && !fits(&plan, 32_000, false));
        assert!(fits(&plan, 32_000, true) && fits(&nothing, 33_000, false));
    }
}
