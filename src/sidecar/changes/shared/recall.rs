//! A server with an application asks the members for access rules that it has forgotten, because it went back in time together with
//! the store. `store_core::stamps::memory::recall` decides what it believes, and `store_to_workers` applies that.
//!
//! A server cannot tell that its disk or its virtual machine has returned to a snapshot. So it asks several members at each start,
//! before it serves callers, and from then on one after the other.

use std::{cell::OnceCell, collections::HashMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use serde_json::Value;
use tokio::sync::{mpsc, oneshot, watch};

use super::as_entries;
use outrigger_config::{Record, RecordKind};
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
use outrigger_store::{EmbeddedStore, Store};
use outrigger_store_core::stamps::{
    Entries,
    memory::{
        Memory,
        recall::{Judge, Known, Told},
    },
};
use outrigger_types::Mono;

/// Question of a server to a member: which access rules it has beyond those that the server knows.
pub const RECALL_METHOD: &str = "shared/recall";

/// What members have told. The receiver drops this when it has applied what it believes.
pub(super) struct Recollection {
    pub(super) told: Vec<Told>,
    _done: oneshot::Sender<()>,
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
    let rules = || {
        let applied =
            running.shared.records.iter().filter(|entry| entry.record.kind == RecordKind::Intention);
        let rules: Vec<StoredRecord> = applied
            .map(|entry| StoredRecord { record: entry.record.clone(), revision: entry.revision })
            .collect();
        as_entries(&rules)
    };
    reply(&Some(running.memory.tell(&known, rules)))
}

/// Returns `memory` with the versions in `told`; `None` if it takes none of them. `stored` are the entries of the store.
pub(super) fn recall(
    store: &EmbeddedStore,
    memory: &Memory,
    told: &[Told],
    stored: &Entries,
) -> Option<Memory> {
    let parse = |text: &str| {
        Record::new(RecordKind::Intention, "rule".into(), Bytes::copy_from_slice(text.as_bytes()))
    };
    let stored_rules = OnceCell::new();
    let is_allowed_already = |text: &str| {
        let stored_rules: &Vec<Value> = stored_rules.get_or_init(|| {
            let rules = stored.iter().filter(|(key, _)| key.starts_with(RecordKind::Intention.prefix()));
            rules.filter_map(|(_, entry)| parse(&entry.text).to_json()).collect()
        });
        parse(text).to_json().is_some_and(|rule| stored_rules.iter().any(|old| allows_as_much(old, &rule)))
    };
    let judge = Judge {
        mac_of: &|key, stamp, text| store.mac_of(key, stamp, text),
        denies: &|text| parse(text).denies(),
        is_allowed_already: &is_allowed_already,
    };

    let mut memory = memory.clone();
    memory.recall(told, stored, &judge).then_some(memory)
}

/// Whether the rule `old` certainly allows all that the rule `new` allows: `new` has each of its keys, and so at most more limits.
fn allows_as_much(old: &Value, new: &Value) -> bool {
    // A name with a dot or a colon may be of another namespace or mesh, which `*` leaves out.
    let is_service =
        new["source"].as_str().is_some_and(|source| source != "anonymous" && !source.contains(['.', ':']));
    let holds = |(key, value): (&String, &Value)| match key.as_str() {
        "name" => true,
        "source" => *value == new[key] || (value == "*" && is_service),
        _ => *value == new[key],
    };
    // These reach further than their absence.
    let has_same_reach = ["destination", "ports"].iter().all(|key| old[key] == new[key]);
    old["action"] == "allow" && has_same_reach && old.as_object().is_some_and(|keys| keys.iter().all(holds))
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

    /// Asks at the start, drops `has_asked`, and then asks one member after the other. Never returns. `rules_read` says when this
    /// server has read the store.
    pub(super) async fn run(mut self, mut rules_read: watch::Receiver<bool>, has_asked: oneshot::Sender<()>) {
        // A process that has handed over its sockets has not gone back in between.
        if !self.state.running().has_inherited_sockets {
            // Before that, members would also tell what this server has only missed. But it may get no quorum.
            let _ = tokio::time::timeout(WAIT_FOR_STORE, rules_read.wait_for(|is_read| *is_read)).await;
            self.ask_at_start().await;
        }
        drop(has_asked);
        self.ask_in_turn().await;
    }

    /// Asks members until one has answered, or for a short time. A mesh without other machines costs no time.
    async fn ask_at_start(&mut self) {
        let until_answered = async {
            while !self.ask(MEMBERS_AT_START).await && self.may_have_members().await {
                tokio::time::sleep(PAUSE_AT_START).await;
            }
        };
        let _ = tokio::time::timeout(MAX_WAIT_AT_START, until_answered).await;
    }

    async fn ask_in_turn(&mut self) {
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
            if self.follower.send(Recollection { told, _done: done }).await.is_ok() {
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
/// Together with [`MAX_WAIT_AT_START`], less than the five seconds after which saved rules admit callers.
const WAIT_FOR_STORE: Duration = Duration::from_millis(1500);
/// Callers wait meanwhile. The members may all be down.
const MAX_WAIT_AT_START: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_secs(1);
/// Each question may need a handshake.
const INTERVAL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rule_lets_no_new_caller_in_only_if_it_has_all_limits_of_an_old_one() {
        let everybody = json!({ "name": "a", "action": "allow", "source": "*", "destination": "shop" });
        let limited = json!({ "action": "allow", "source": "web", "destination": "shop", "role": "reader" });
        let rule = |source: &str| json!({ "action": "allow", "source": source, "destination": "shop" });

        assert!(allows_as_much(&everybody, &rule("web")) && allows_as_much(&everybody, &limited));
        assert!(allows_as_much(&limited, &limited));
        assert!(!allows_as_much(&limited, &rule("web")) && !allows_as_much(&rule("web"), &rule("api")));
        assert!(!allows_as_much(&everybody, &rule("anonymous")));
        assert!(!allows_as_much(&everybody, &json!({ "action": "allow", "source": "web" })));
    }
}
