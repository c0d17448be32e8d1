//! A server with an application asks the members for access rules that it has forgotten, because it went back in time together with
//! the store. `store_core::stamps::memory::recall` decides what it believes, and `store_to_workers` applies that.
//!
//! A server cannot tell that its disk or its virtual machine has returned to a snapshot. So it asks several members at each start,
//! before it serves callers, and from then on one after the other.

use std::{collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use tokio::sync::{mpsc, oneshot};

use super::store_to_workers::as_entries;
use outrigger_config::{RecordKind, Succession};
use outrigger_membership::Member;
use outrigger_process::{
    calls::{CallError, MemberCalls},
    cut_off,
    queries::{Question, reply},
    records::StoredRecord,
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_rt::clock;
use outrigger_store::Store;
use outrigger_store_core::stamps::memory::recall::{Known, Told};
use outrigger_types::Mono;

/// Question of a server to a member: which access rules it has beyond those that the server knows.
pub const RECALL_METHOD: &str = "shared/recall";

/// What members have told. The receiver drops `done` when it has applied what it believes.
pub(super) struct Recollection {
    pub(super) told: Vec<Told>,
    pub(super) done: oneshot::Sender<()>,
}

/// Asks the members.
pub(super) struct Asker {
    state: Arc<ProcessState>,
    store: Store,
    calls: MemberCalls,
    /// Has room for one, and the sender waits.
    follower: mpsc::Sender<Recollection>,
    /// When each live member was last asked, by its ID.
    asked_at: HashMap<u64, Mono>,
}

/// Responds to a server. Any other member gets `null`, and so does a server that this member does not know as one yet.
pub fn answer(state: &ProcessState, store: Option<&Store>, question: &Question) -> Result<Bytes, Refusal> {
    let known: Known = question.parse()?;
    let asker = &question.asker;
    let is_server = store
        .and_then(Store::embedded)
        .is_some_and(|store| store.server_services().admits(&asker.service, asker.machine));
    if !is_server {
        return reply(&None::<Vec<Told>>);
    }

    let running = state.running();
    let readable_rules = || {
        let applied = running.shared.records.iter();
        let succession = Succession::of(applied.clone().map(|entry| &entry.record));
        let rules: Vec<StoredRecord> = applied
            .filter(|entry| entry.record.kind == RecordKind::Intention)
            .filter(|entry| entry.record.is_readable_by(&asker.service, &succession))
            .map(|entry| StoredRecord { record: entry.record.clone(), revision: entry.revision })
            .collect();
        as_entries(&rules)
    };
    reply(&Some(running.memory.tell(&known, readable_rules)))
}

impl Asker {
    pub(super) fn new(
        state: Arc<ProcessState>,
        store: Store,
        calls: MemberCalls,
        follower: mpsc::Sender<Recollection>,
    ) -> Self {
        Self { state, store, calls: calls.with_large_answers(), follower, asked_at: HashMap::new() }
    }

    /// Asks members until one has answered, or for a short time. A mesh without other machines costs no time.
    pub(super) async fn ask_at_start(&mut self) {
        let until_answered = async {
            while !self.ask(MEMBERS_AT_START).await && self.may_have_members().await {
                tokio::time::sleep(PAUSE_AT_START).await;
            }
        };
        let _ = tokio::time::timeout(MAX_WAIT_AT_START, until_answered).await;
    }

    /// Asks one member after the other. Never returns.
    pub(super) async fn run(mut self) {
        let mut new_members_left = MEMBERS_AT_START;
        let mut next_round = clock::now().after(INTERVAL);
        loop {
            clock::next_tick(TICK).await;

            // Members that appear after the start need not wait for their turn. The budget bounds the handshakes in a large mesh.
            let has_new_member =
                self.members().iter().any(|member| !self.asked_at.contains_key(&member.id.0));
            if clock::now() >= next_round {
                next_round = clock::now().after(INTERVAL);
                new_members_left = new_members_left.max(1);
                self.ask(1).await;
            } else if has_new_member && new_members_left > 0 {
                new_members_left -= 1;
                self.ask(1).await;
            }
        }
    }

    /// Asks the `count` members that have waited longest for it, and applies what they tell. Returns whether one has answered.
    async fn ask(&mut self, count: usize) -> bool {
        let mut members = self.members();
        // A member that returns counts as new.
        self.asked_at.retain(|id, _| members.iter().any(|member| member.id.0 == *id));
        members.sort_by_key(|member| self.asked_at.get(&member.id.0).copied());
        members.truncate(count);
        if members.is_empty() {
            return false;
        }

        let question =
            Bytes::from(serde_json::to_vec(&self.state.running().memory.known()).unwrap_or_default());
        let questions: Vec<_> = members
            .iter()
            .map(|member| self.calls.ask::<Option<Vec<Told>>>(member, RECALL_METHOD, &question, TIMEOUT))
            .collect();
        let answers = join_all(questions).await;

        let mut has_answer = false;
        let mut told = Vec::new();
        for (member, answer) in members.iter().zip(answers) {
            self.asked_at.insert(member.id.0, clock::now());
            // Release 0.6 does not know the question, and will not learn it by being asked again.
            has_answer |= matches!(answer, Ok(Some(_)) | Err(CallError::Unknown));
            told.extend(answer.ok().flatten().unwrap_or_default());
        }

        if !told.is_empty() {
            let (done, is_done) = oneshot::channel();
            if self.follower.send(Recollection { told, done }).await.is_ok() {
                let _ = is_done.await;
            }
        }
        has_answer
    }

    /// The live members that read the access rules of all services. A pod has only those of its namespace.
    fn members(&self) -> Vec<Arc<Member>> {
        self.calls.store_users(&self.calls.view(), |facts| !self.state.tenants.is_pod(&facts.service))
    }

    /// Whether gossip or the store knows of another machine.
    async fn may_have_members(&self) -> bool {
        let view = self.calls.view();
        if view.members.iter().any(|member| view.own != Some(member.id)) {
            return true;
        }
        cut_off::unseen(&view, Some(&self.store)).await.is_none_or(|machines| !machines.is_empty())
    }
}

const MEMBERS_AT_START: usize = 8;
const PAUSE_AT_START: Duration = Duration::from_millis(50);
/// Callers wait meanwhile, and are rejected after six seconds. The members may all be down.
const MAX_WAIT_AT_START: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_secs(1);
/// Each question may need a handshake.
const INTERVAL: Duration = Duration::from_secs(10);
