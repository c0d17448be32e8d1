//! Asks the members what they keep beyond the store, and answers that question. `http/state/after_loss.rs` decides what follows.
//!
//! Most members of a service report the same. So each first tells a digest of its report, and one of them then sends the report.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream};
use serde::{Deserialize, Serialize};

use super::local_copy;
use crate::backend::{Testimony, Witness};
use outrigger_membership::{Facts, Member};
use outrigger_process::{
    calls::MemberCalls,
    cut_off,
    queries::{Question, reply},
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_store::{Store, backend::digest};
use outrigger_store_core::stamps::{Cause, Stamp, memory::Memory, review::Report};

/// Question to a member: what it keeps beyond the store.
pub const KEPT_METHOD: &str = "shared/kept";

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Request {
    /// The ID of the store, and the stamp of its newest record. The member may not have read them yet.
    store: Option<u64>,
    head: Stamp,
    wants_report: bool,
}

/// A member that has not read the store yet cannot tell what that lacks, and answers `null`. So it does if the asker
/// may not read all entries.
#[derive(Serialize, Deserialize)]
struct Answer {
    digest: String,
    report: Option<Report>,
}

type Asked = (Arc<Member>, Arc<Facts>);

/// Responds to another sidecar.
pub async fn answer(
    state: &ProcessState,
    store: Option<&Store>,
    question: &Question,
) -> Result<Bytes, Refusal> {
    let request: Request = question.parse()?;
    if !may_read_all(state, store, question) {
        return reply(&None::<Answer>);
    }

    let answer = own_report(state, request)
        .await
        .map(|report| Answer { digest: digest_of(&report), report: request.wants_report.then_some(report) });
    reply(&answer)
}

/// Whether the store shows all entries to the asker of `question`. A report may have some that are only for this service.
fn may_read_all(state: &ProcessState, store: Option<&Store>, question: &Question) -> bool {
    let Some(embedded) = store.and_then(Store::embedded) else { return true };

    let is_server = embedded.is_server(question.member)
        && embedded.server_services().admits(&question.asker.service, question.asker.machine);
    is_server || state.operators.initial().is_none()
}

/// Collects the reports of all members about `store`, whose newest record has the stamp `head`.
pub async fn collect(
    state: &ProcessState,
    calls: &MemberCalls,
    store: Option<&Store>,
    head: Stamp,
) -> Testimony {
    let request = Request { store: store.and_then(Store::asked_id), head, wants_report: false };
    let view = calls.view();
    let others =
        view.members.iter().filter(|member| view.own != Some(member.id) && !view.is_replaced(member));
    let others = others.filter_map(|member| Some((Arc::clone(member), member.facts.clone()?)));
    let questions: Vec<_> = others
        .filter(|(_, facts)| calls.shares_store(facts))
        .map(|asked| async move { (ask(calls, &asked.0, request).await, asked) })
        .collect();
    let (own, answers, unseen) =
        tokio::join!(own_report(state, request), join_all(questions), cut_off::unseen(&view, store));

    let mut testimony = Testimony::default();
    testimony.unanswered.extend(unseen.iter().flatten().map(|(_, facts)| facts.node.to_string()));

    let bundle = state.running().bundle;
    match own {
        Some(report) => testimony.witnesses.push(Witness {
            node: bundle.node().to_string(),
            service: Arc::clone(&bundle.directory.local.name),
            facts: None,
            is_pod: false,
            report: Arc::new(report),
        }),
        None => testimony.unanswered.push(bundle.node().to_string()),
    }

    let mut groups = BTreeMap::<String, Vec<Asked>>::new();
    for (answer, asked) in answers {
        match answer {
            Some(answer) => groups.entry(answer.digest).or_default().push(asked),
            None => testimony.unanswered.push(asked.1.node.to_string()),
        }
    }

    let fetches: Vec<_> = groups.into_iter().map(|group| fetch(calls, group, request)).collect();
    let mut fetches = stream::iter(fetches).buffer_unordered(MAX_FETCHES);
    while let Some((group, report)) = fetches.next().await {
        for (_, facts) in group {
            match &report {
                Some(report) => testimony.witnesses.push(Witness {
                    node: facts.node.to_string(),
                    service: Arc::clone(&facts.service),
                    is_pod: state.tenants.is_pod(&facts.service),
                    facts: Some(facts),
                    report: Arc::clone(report),
                }),
                None => testimony.unanswered.push(facts.node.to_string()),
            }
        }
    }

    testimony.witnesses.sort_by(|left, right| left.node.cmp(&right.node));
    testimony.unanswered.sort();
    testimony
}

/// Gets the report with this digest from one of the members that have announced it.
async fn fetch(
    calls: &MemberCalls,
    (announced, group): (String, Vec<Asked>),
    request: Request,
) -> (Vec<Asked>, Option<Arc<Report>>) {
    if announced == digest_of(&Report::default()) {
        return (group, Some(Arc::default()));
    }

    let calls = calls.clone().with_large_answers();
    let mut found = None;
    for (member, _) in group.iter().take(MAX_SOURCES) {
        let answer = ask(&calls, member, Request { wants_report: true, ..request }).await;
        found = answer.and_then(|answer| answer.report).filter(|report| digest_of(report) == announced);
        if found.is_some() {
            break;
        }
    }
    (group, found.map(Arc::new))
}

async fn ask(calls: &MemberCalls, member: &Member, request: Request) -> Option<Answer> {
    if !member.state.is_live() {
        return None;
    }
    let body = Bytes::from(serde_json::to_vec(&request).ok()?);
    calls.ask::<Option<Answer>>(member, KEPT_METHOD, &body, TIMEOUT).await.ok()?
}

/// Returns `None` if this sidecar does not reach the state of the request in time.
async fn own_report(state: &ProcessState, request: Request) -> Option<Report> {
    let in_step = async {
        loop {
            let running = state.running();
            if running.memory.store() == request.store && is_in_step(&running.memory, request.head) {
                return running;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    let running = tokio::time::timeout(CATCH_UP_TIME, in_step).await.ok()?;

    let mut report = running.memory.report();
    if running.memory.journal().milestones().reviewed == Stamp::default()
        && let Some(path) = local_copy::path(&running.bundle)
    {
        let set_aside = outrigger_rt::spawn_blocking(move || local_copy::set_aside(&path)).await.ok()?;
        for (key, version) in set_aside {
            report.kept.entry(key).or_insert(version);
        }
    }
    Some(report)
}

/// Whether `memory` is of a store that had `head` a moment ago. After a loss, members soon add what they hand back.
fn is_in_step(memory: &Memory, head: Stamp) -> bool {
    let mut later = memory.journal().records().filter(|(stamp, _)| *stamp > head);
    memory.journal().covers(head) && later.all(|(_, record)| record.cause == Cause::HandedBack)
}

fn digest_of(report: &Report) -> String {
    digest(&serde_json::to_vec(report).unwrap_or_default())
}

/// A silent member must leave time for the rest of the request.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Leaves time for the answer.
const CATCH_UP_TIME: Duration = Duration::from_millis(1500);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How many members are asked for the same report.
const MAX_SOURCES: usize = 3;
/// How many reports are on their way at a time. Each may have some megabytes.
const MAX_FETCHES: usize = 8;
