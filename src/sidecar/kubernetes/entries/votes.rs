//! The votes on the changes of the cluster. Each namespace has at most one running, in a task of its own, so that slow pods
//! delay only their own namespace.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    time::Duration,
};

use tokio::{
    task::{Id, JoinSet},
    time::timeout,
};

use crate::gateway::Entries;
use outrigger_admin::Problem;
use outrigger_api::shared::VoteCounts;
use outrigger_types::CollectMap as _;

/// New texts by key; `None` deletes an entry.
pub(crate) type Changes = BTreeMap<String, Option<String>>;
/// The votes and the warnings of the preview, or the rejection.
pub(crate) type Verdict = Result<(VoteCounts, String), Problem>;

/// The entries that an owner is to have.
pub(super) struct Ballot {
    pub(super) owner: String,
    pub(super) entries: Entries,
    changes: Changes,
}

impl Ballot {
    pub(super) fn new(owner: String, entries: Entries, stored: Option<&Entries>) -> Self {
        let gone = stored.into_iter().flat_map(Entries::keys).filter(|key| !entries.contains_key(*key));
        let new =
            entries.iter().filter(|(key, text)| stored.and_then(|stored| stored.get(*key)) != Some(text));
        let changes = (gone.map(|key| (key.clone(), None)))
            .chain(new.map(|(key, text)| (key.clone(), Some(text.clone()))))
            .collect_map();
        Self { owner, entries, changes }
    }
}

#[derive(Default)]
pub(super) struct Votes {
    tasks: JoinSet<Vec<(Ballot, Verdict)>>,
    namespaces: HashMap<Id, String>,
}

impl Votes {
    /// The namespaces with a running vote.
    pub(super) fn running(&self) -> BTreeSet<String> {
        self.namespaces.values().cloned().collect()
    }

    /// Starts one vote on all `ballots`. If it fails, each gets its own, so that only the object at fault is rejected.
    pub(super) fn start<F: Future<Output = Verdict> + Send>(
        &mut self,
        namespace: String,
        ballots: Vec<Ballot>,
        vote: impl Fn(Changes) -> F + Send + Sync + 'static,
    ) {
        let task = self.tasks.spawn(async move {
            // An entry may move from one owner to another, so that writing it must come last.
            let mut all: Vec<_> = ballots.iter().flat_map(|ballot| ballot.changes.clone()).collect();
            all.sort_by_key(|(_, text)| text.is_some());
            let mut together = Changes::new();
            together.extend(all);
            let together = vote(together).await;
            let mut verdicts = Vec::new();
            for ballot in ballots {
                let verdict = match &together {
                    Ok(approval) => Ok(approval.clone()),
                    Err(_) => vote(ballot.changes.clone()).await,
                };
                verdicts.push((ballot, verdict));
            }
            verdicts
        });
        self.namespaces.insert(task.id(), namespace);
    }

    /// Returns the verdicts that arrive within a moment, so that they are written together.
    pub(super) async fn finished(&mut self) -> Vec<(Ballot, Verdict)> {
        let mut verdicts = Vec::new();
        let gathering = async {
            while let Some(ended) = self.tasks.join_next_with_id().await {
                // After a panic, the changes of the namespace are due again.
                let (id, of_task) = ended.unwrap_or_else(|error| (error.id(), Vec::new()));
                self.namespaces.remove(&id);
                verdicts.extend(of_task);
            }
        };
        let _ = timeout(GATHERING_TIME, gathering).await;
        verdicts
    }
}

const GATHERING_TIME: Duration = Duration::from_millis(50);
