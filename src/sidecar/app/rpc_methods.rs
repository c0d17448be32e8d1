//! The questions about changes and rules that this sidecar answers on the gossip port. Bodies are JSON.

use std::sync::Arc;

use bytes::Bytes;

use outrigger_changes::{
    Changes,
    leader::{canary, health, judges, progress, touched},
    shared::{self, Voter},
};
use outrigger_diagnostics::status::authz_dry_run::{self, RequestEvaluator};
use outrigger_process::{
    queries::{Question, answer_concurrently, reply},
    state::Process,
};
use outrigger_rpc::Refusal;
use outrigger_rt::{Phase, clock};
use outrigger_store::Store;

/// Starts to answer other members, if there is a mesh.
pub(super) fn serve(changes: &Arc<Changes>, process: &mut Process) {
    let Some(mesh) = &changes.membership else { return };
    let voter = changes.voter();
    let answers = Arc::new(Answers { changes: Arc::clone(changes), voter });
    let embedded = changes.store.as_ref().and_then(Store::embedded);
    let mut topics = vec![authz_dry_run::METHOD];
    topics.extend(changes.store.iter().flat_map(|_| {
        [
            shared::STATUS_METHOD,
            shared::VOTE_METHOD,
            shared::CHECK_METHOD,
            shared::KEPT_METHOD,
            shared::RECALL_METHOD,
        ]
    }));
    topics.extend(embedded.iter().flat_map(|_| OF_LEADER));
    for topic in topics {
        let (own, state) = (Arc::clone(&answers), Arc::clone(&changes.state));
        let answer = move |question| Arc::clone(&own).answer(topic, question);
        process.spawn_until(Phase::Stopped, topic, answer_concurrently(mesh.clone(), state, topic, answer));
    }
}

/// The questions about canaries and rollouts, which need the built-in store.
const OF_LEADER: [&str; 5] = [
    canary::COUNTS_METHOD,
    health::HEALTH_METHOD,
    judges::CALLERS_METHOD,
    touched::TOUCHED_METHOD,
    progress::PROGRESS_METHOD,
];

struct Answers {
    changes: Arc<Changes>,
    voter: Voter,
}

impl Answers {
    async fn answer(self: Arc<Self>, topic: &str, question: Question) -> Result<Bytes, Refusal> {
        let Changes { state, reload, registry, observations, .. } = &*self.changes;
        match topic {
            shared::STATUS_METHOD => shared::answer_status(state, &question).await,
            shared::KEPT_METHOD => shared::answer_kept(state, self.changes.store.as_ref(), &question).await,
            shared::RECALL_METHOD => shared::answer_recall(state, self.changes.store.as_ref(), &question),
            shared::VOTE_METHOD => self.voter.answer(question).await,
            shared::CHECK_METHOD => {
                shared::answer_check(Arc::<Changes>::clone(&self.changes), &self.voter, question).await
            }
            canary::COUNTS_METHOD => {
                observations.progress.record_query(clock::now());
                canary::answer_counts(registry, &question)
            }
            health::HEALTH_METHOD => health::answer(state, registry, observations, &question),
            judges::CALLERS_METHOD => judges::answer_callers(state, &observations.callers, &question),
            touched::TOUCHED_METHOD => self.changes.survey().answer(&question).await,
            progress::PROGRESS_METHOD => reply(&*observations.progress.steps()),
            _ => {
                RequestEvaluator { state: Arc::clone(state), reload: reload.clone() }.answer(&question).await
            }
        }
    }
}
