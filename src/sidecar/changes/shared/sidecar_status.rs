//! Status of the shared configuration on all sidecars: each reports its revision and the entries that it rejects.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::{neighbours::other_sidecars, older_release::ignored_wildcard};
use crate::{audience::Audience, backend::SidecarsQuery, pods::PodView};
use outrigger_api::shared::{LeftOutEntry, SidecarList, SidecarStanding};
use outrigger_config::Succession;
use outrigger_membership::{Facts, Member};
use outrigger_policy::authz::{EnforcementMode, Intentions};
use outrigger_process::{
    calls::{CallError, MemberCalls},
    cut_off,
    queries::{Question, reply},
    records::{RecordState, SharedRecord, SharedView},
    state::{ProcessState, Running},
};
use outrigger_rpc::Refusal;
use outrigger_rt::{clock, run_blocking};
use outrigger_store::Store;
use outrigger_store_core::{bootstrap::StoreId, key::Revision, stamps::Stamp};
use outrigger_types::RecordKind;

/// Question to a member: status of the shared configuration.
pub const STATUS_METHOD: &str = "shared/standing";
const ELSEWHERE: &str = "elsewhere";
/// Most rejected entries in a response.
const MAX_REJECTED: usize = 50;
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Reserve for the network, taken from the wait.
const NETWORK_MARGIN: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct StatusRequest {
    /// The key of one entry; `None` for the whole shared configuration.
    key: Option<String>,
    /// Wait for this revision, for at most `wait_ms`.
    revision: Revision,
    wait_ms: u64,
    /// The entries at that revision, if they are known. A sidecar that has just read the store has a later revision than
    /// the others, since other keys change too.
    #[serde(default)]
    entries: Option<Summary>,
    /// The service of the asker, unless that is a server: `entries` counts no private entry that it may not read.
    #[serde(default)]
    reader: Option<String>,
    /// The newest record of the store. If the store went back, a sidecar may have the revision without that record.
    #[serde(default)]
    head: Stamp,
}

/// The number of entries and the revision of the newest: a write changes the second, and a deletion the first.
type Summary = (usize, Revision);

fn summary<'r>(records: impl IntoIterator<Item = &'r SharedRecord>) -> Summary {
    records.into_iter().fold(Summary::default(), |(count, newest), one| (count + 1, newest.max(one.revision)))
}

/// The summary of the entries in `view` that both `service` and the asker of `request` may read.
fn common_summary(view: &SharedView, service: &str, request: &StatusRequest) -> Summary {
    let succession = Succession::of(view.records.iter().map(|entry| &entry.record));
    let readers = [Some(service), request.reader.as_deref()];
    summary(view.records.iter().filter(|entry| {
        readers.iter().flatten().all(|reader| entry.record.is_readable_by(reader, &succession))
    }))
}

/// Returns `request` for a member of `service`, which has only a part of the entries.
fn request_for(state: &ProcessState, service: &str, request: &StatusRequest) -> Bytes {
    let mut request = request.clone();
    if request.entries.is_some() && state.tenants.is_pod(service) {
        let view = state.running().shared;
        let records: Vec<_> = view.records.iter().map(|one| one.record.clone()).collect();
        let needs = PodView::new(service, &records);
        request.entries = Some(summary(view.records.iter().filter(|one| needs.includes(&one.record))));
    } else if request.entries.is_some() {
        request.entries = Some(common_summary(&state.running().shared, service, &request));
    }
    serde_json::to_vec(&request).unwrap_or_default().into()
}

/// Status of one sidecar.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct SidecarStatus {
    /// Revision that it applies.
    revision: Revision,
    /// State of the requested entry, if it exists: `applied`, `elsewhere`, `quarantined`.
    state: Option<String>,
    left_out: Vec<LeftOutEntry>,
    /// Why it does not get beyond `revision`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    obstacle: Option<String>,
    /// Why a rule that denies stops no call there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    unenforced: Option<String>,
    /// How callers get around it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    inbound_bypass: Option<String>,
    /// Why its list of allowed hosts misses calls.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    outbound_bypass: Option<String>,
    /// One of the requested entries in which it does not follow the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    kept: Option<String>,
}

/// Responds to another sidecar.
pub async fn answer(state: &ProcessState, question: &Question) -> Result<Bytes, Refusal> {
    reply(&wait_for_status(state, &question.parse()?).await)
}

/// A list of allowed hosts counts as applied only once it is enforced.
async fn wait_for_status(state: &ProcessState, request: &StatusRequest) -> SidecarStatus {
    const OBSTACLE: &str =
        "its firewall does not redirect calls to other hosts yet; `outrigger status` there says why";
    let started = clock::now();
    let has_head = wait_for_head(state, request).await;

    // A sidecar that keeps entries never has those of the asker. With the newest record it is not behind either, although the asker
    // may have a later revision from other keys.
    let differs = has_head && request.entries.is_some() && kept(&state.running(), request).is_some();
    let mut status = if differs {
        let status = local_status(&state.running().shared, request.key.as_deref());
        SidecarStatus { revision: status.revision.max(request.revision), ..status }
    } else {
        let waited_ms = u64::try_from(clock::now().since(started).as_millis()).unwrap_or(u64::MAX);
        let rest = StatusRequest { wait_ms: request.wait_ms.saturating_sub(waited_ms), ..request.clone() };
        wait_for_revision(state, &rest).await
    };
    if !has_head {
        return SidecarStatus {
            revision: status.revision.min(Revision(request.revision.0.saturating_sub(1))),
            ..status
        };
    }

    let running = state.running();
    status.inbound_bypass = run_blocking(|| running.inbound_bypass());
    status.outbound_bypass = running.outbound_bypass();
    status.unenforced = unenforced(&running, request).or_else(|| status.inbound_bypass.clone());
    status.kept = kept(&running, request);

    while let Some(pending) = pending_list(&state.running(), request) {
        if clock::now().since(started) >= Duration::from_millis(request.wait_ms) {
            let revision = Revision(pending.min(request.revision).0.saturating_sub(1));
            let missed_rule = state.running().capture.missed_rule;
            let obstacle =
                missed_rule.map_or_else(|| OBSTACLE.to_owned(), |missed| missed.describe_held_list());
            return SidecarStatus { revision, obstacle: Some(obstacle), ..status };
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    status
}

/// Returns whether this sidecar has read the newest record of the store in time. One that gets no records cannot tell.
async fn wait_for_head(state: &ProcessState, request: &StatusRequest) -> bool {
    let has_head = || {
        let memory = state.running().memory;
        memory.newest() == Stamp::default() || memory.journal().covers(request.head)
    };
    let read = async {
        while !has_head() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::time::timeout(Duration::from_millis(request.wait_ms), read).await.is_ok()
}

/// The key of a kept entry that `request` is about.
fn kept(running: &Running, request: &StatusRequest) -> Option<String> {
    let mut differences = running.memory.differences();
    let found = differences.find(|(key, kept)| match &request.key {
        Some(requested) => requested == key,
        None => request.entries.is_some() || kept.stored == Some(request.revision),
    });
    found.map(|(key, _)| key.to_owned())
}

/// Why denials stop no call here: none at all, or those that `request` is about.
fn unenforced(Running { bundle, shared, .. }: &Running, request: &StatusRequest) -> Option<String> {
    if matches!(&bundle.directory.intentions, Intentions::Configured(rules) if rules.mode == EnforcementMode::Audit)
    {
        return Some("it has `intentions.mode: audit`, and rejects no call".to_owned());
    }
    let mut written = shared.records.iter().filter(|one| one.revision == request.revision);
    let mut denials = written.clone().filter(|written| written.record.denies());
    if let Some(fault) = denials.find_map(|denial| denial.fault.clone()) {
        return Some(fault);
    }
    let in_vain = written.find(|one| {
        one.record.kind == RecordKind::Intention && bundle.denies_in_vain(&one.record.name) == Some(true)
    })?;
    Some(format!("the ports of `{}` stay open there", in_vain.record.name))
}

/// The revision of the policy whose list is not enforced yet, if `request` is about it.
fn pending_list(running: &Running, request: &StatusRequest) -> Option<Revision> {
    let policy = running.shared.applied(RecordKind::Policy, running.pending_policy()?)?;
    let is_meant = match &request.key {
        Some(key) => *key == policy.record.key(),
        None => request.entries.is_some() || request.revision <= policy.revision,
    };
    is_meant.then_some(policy.revision)
}

async fn wait_for_revision(state: &ProcessState, request: &StatusRequest) -> SidecarStatus {
    let view = state.running().shared;
    let service = Arc::clone(&state.running().bundle.directory.local.name);
    let has_entries = request.entries.is_some_and(|entries| {
        entries == summary(&view.records) || entries == common_summary(&view, &service, request)
    });
    if has_entries && *state.served().borrow() >= view.revision {
        let status = local_status(&view, request.key.as_deref());
        return SidecarStatus { revision: status.revision.max(request.revision), ..status };
    }
    let wait = Duration::from_millis(request.wait_ms);
    let mut served = state.served();
    // After a timeout, the response has a lower revision.
    let _ = tokio::time::timeout(wait, served.wait_for(|served| *served >= request.revision)).await;
    local_status(&state.running().shared, request.key.as_deref())
}

fn local_status(view: &SharedView, key: Option<&str>) -> SidecarStatus {
    let records = || view.records.iter().filter(|record| key.is_none_or(|key| record.record.key() == key));
    let left_out = |record: &SharedRecord| match &record.state {
        RecordState::Quarantined { reason, .. } => Some(LeftOutEntry {
            key: record.record.key(),
            revision: record.revision.0,
            reason: reason.clone(),
        }),
        RecordState::Applied | RecordState::Elsewhere => None,
    };
    let found = key.and_then(|_| records().next());
    SidecarStatus {
        revision: view.revision,
        state: found.map(|record| record.state.as_str().to_owned()),
        left_out: records().filter_map(left_out).take(MAX_REJECTED).collect(),
        obstacle: None,
        unenforced: None,
        inbound_bypass: None,
        outbound_bypass: None,
        kept: None,
    }
}

/// Lists all reachable sidecars by name, and asks those that the query concerns.
pub async fn query_all(
    state: &ProcessState,
    calls: &MemberCalls,
    store: Option<&Store>,
    query: SidecarsQuery,
) -> SidecarList {
    let audience = audience(state, store, &query).await;
    let SidecarsQuery { key, revision, wait, is_for_change } = query;
    let access =
        |facts: &Facts| (is_for_change && audience.is_known()).then(|| audience.has_access_of(facts));
    let entries = revision.is_none().then(|| summary(&state.running().shared.records));
    let revision = revision.unwrap_or_else(|| *state.served().borrow());
    let wait_ms = u64::try_from(wait.saturating_sub(NETWORK_MARGIN).as_millis()).unwrap_or(u64::MAX);
    let head = state.running().memory.journal().head();
    let (view, bundle) = (calls.view(), state.running().bundle);
    let reader = (!view.is_server()).then(|| bundle.directory.local.name.to_string());
    let request = &StatusRequest { key: key.clone(), revision, wait_ms, entries, reader, head };
    let mut others = other_sidecars(&view);
    let all = others.len();
    others.retain(|(_, facts)| state.tenants.may_ask(&bundle.directory.local.name, &facts.service));
    let not_asked = all - others.len();
    let (asked, spared): (Vec<_>, Vec<_>) = run_blocking(|| {
        others.into_iter().partition(|(_, facts)| !calls.shares_store(facts) || audience.includes(facts))
    });
    let shared = &*state.running().shared;
    let succession = &Succession::of(shared.records.iter().map(|stored| &stored.record));
    let query_member = |(member, facts): (Arc<Member>, Arc<Facts>)| async move {
        // Nobody calls it, whatever it allows.
        let is_revoked = is_for_change && calls.view().is_revoked(&member);
        let result = if calls.shares_store(&facts) && !follows_later_epoch(&facts, store) {
            let body = request_for(state, &facts.service, request);
            Some(calls.ask(&member, STATUS_METHOD, &body, wait.max(NETWORK_MARGIN)).await)
        } else {
            None
        };
        let result = result.map(|answer| {
            answer.map(|status| with_ignored_wildcards(status, &facts, request, (shared, succession)))
        });
        SidecarStanding {
            access: if is_revoked { Some(false) } else { access(&facts) },
            ..item((&facts.node, &facts.service), request, result.as_ref())
        }
    };
    let queries: Vec<_> = asked.into_iter().map(query_member).collect();
    let cut_off =
        cut_off::members(&view, store.filter(|_| is_for_change), |facts| access(facts) == Some(true));
    let (own, mut items, cut_off) = tokio::join!(wait_for_status(state, request), join_all(queries), cut_off);
    items.extend(cut_off.iter().map(|facts| {
        let silence = Err(CallError::Failed(cut_off::REASON.to_owned()));
        SidecarStanding { access: Some(true), ..item((&facts.node, &facts.service), request, Some(&silence)) }
    }));
    items.extend(spared.iter().map(|(_, facts)| elsewhere(facts)));
    let own = item((bundle.node(), &bundle.directory.local.name), request, Some(&Ok(own)));
    let own_facts = view.own.and_then(|own| view.member(own)?.facts.as_ref());
    let own = SidecarStanding { access: own_facts.and_then(|facts| access(facts)), ..own };
    let is_spared = own_facts.is_some_and(|facts| !audience.includes(facts))
        && matches!(&*own.state, "absent" | "current");
    items.push(if is_spared { SidecarStanding { state: ELSEWHERE.to_owned(), ..own } } else { own });
    items.sort_by(|one, other| one.node.cmp(&other.node));
    SidecarList { key, revision: revision.0, not_asked, items }
}

/// Corrects the `status` of an older member, which reports a rule as applied whose wildcards deny nothing there.
fn with_ignored_wildcards(
    mut status: SidecarStatus,
    facts: &Facts,
    request: &StatusRequest,
    (shared, succession): (&SharedView, &Succession),
) -> SidecarStatus {
    if facts.knows_release_0_7() {
        return status;
    }

    for stored in &shared.records {
        let Some(reason) = ignored_wildcard(&stored.record, facts, succession) else { continue };
        let key = stored.record.key();
        match &request.key {
            Some(asked) if *asked != key => continue,
            Some(_) => status.state = Some("quarantined".to_owned()),
            None => {}
        }

        if request.key.is_some() || stored.revision == request.revision {
            status.unenforced = Some(reason.clone());
        }
        if status.left_out.len() < MAX_REJECTED {
            status.left_out.push(LeftOutEntry { key, revision: stored.revision.0, reason });
        }
    }
    status
}

/// Whether the member has left this sidecar's store for a restored one, whose revisions are all higher.
fn follows_later_epoch(facts: &Facts, own: Option<&Store>) -> bool {
    let theirs = facts.store.and_then(|role| role.founded);
    own.and_then(Store::id).zip(theirs).is_some_and(|(own, theirs)| StoreId(own).is_before(StoreId(theirs)))
}

async fn audience(state: &ProcessState, store: Option<&Store>, query: &SidecarsQuery) -> Audience {
    let (shared, key) = (state.running().shared, query.key.as_deref());
    let entry = key.and_then(|key| shared.records.iter().find(|one| one.record.key() == key));
    let entry = entry.filter(|_| query.revision.is_none_or(|revision| revision <= shared.revision));
    // A rule may have had another destination, which must drop it. Reading the history of etcd writes to it.
    let needs_history = |store: &&Store| {
        entry.is_none_or(|one| {
            store.embedded().is_some()
                && matches!(one.record.kind, RecordKind::Intention | RecordKind::Policy)
        })
    };
    if let Some((store, revision)) =
        store.filter(needs_history).zip(query.revision).filter(|_| query.is_for_change)
        && let reading = Audience::of_revision(store, revision, key, &shared)
        && let Ok(audience) = tokio::time::timeout(query.wait, reading).await
        && audience.is_known()
    {
        return audience;
    }
    Audience::of_entries(Vec::from_iter(entry.map(|one| one.record.clone())), &shared)
}

/// Status of a sidecar that is not asked, because the entries are for others.
fn elsewhere(facts: &Facts) -> SidecarStanding {
    let (node, service) = (facts.node.to_string(), facts.service.to_string());
    SidecarStanding { node, service, state: ELSEWHERE.to_owned(), ..SidecarStanding::default() }
}

/// Status of one sidecar. `result` is `None` if it does not use the store.
fn item(
    (node, service): (&str, &str),
    request: &StatusRequest,
    result: Option<&Result<SidecarStatus, CallError>>,
) -> SidecarStanding {
    let mut item =
        SidecarStanding { node: node.to_owned(), service: service.to_owned(), ..SidecarStanding::default() };
    let state = match result {
        None => "no_store",
        Some(Err(CallError::Unknown)) => "untold",
        Some(Err(error @ (CallError::Unverified | CallError::LockedOut | CallError::Failed(_)))) => {
            item.reason = Some(error.to_string());
            "silent"
        }
        Some(Ok(status)) => {
            item.revision = Some(status.revision.0);
            item.left_out = Some(status.left_out.clone());
            item.unenforced.clone_from(&status.unenforced);
            item.inbound_bypass.clone_from(&status.inbound_bypass);
            item.outbound_bypass.clone_from(&status.outbound_bypass);
            match (&request.key, &status.state) {
                _ if status.revision < request.revision => {
                    item.reason.clone_from(&status.obstacle);
                    "behind"
                }
                _ if let Some(key) = &status.kept => {
                    item.reason = Some(format!(
                        "it keeps a version of `{key}` that the store has lost; see `outrigger status` there"
                    ));
                    "differs"
                }
                (Some(_), Some(state)) => {
                    item.reason = status.left_out.first().map(|first| first.reason.clone());
                    state
                }
                (Some(_), None) => "absent",
                (None, _) => "current",
            }
        }
    };
    SidecarStanding { state: state.to_owned(), ..item }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use outrigger_config::{Base, ProcessEnvironment, Record, Text};
    use outrigger_process::records::{SharedRecords, StoredRecord};

    const FILE: &str = "
version: 1
service: { name: web, address: 192.0.2.1:8080 }
mtls: { mode: disabled }
services: { api: { endpoints: [127.0.0.1:9000] } }
";

    fn view() -> SharedView {
        let text = Text::read("outrigger.yaml", FILE.as_bytes()).unwrap();
        let base = Base::load(&text, &ProcessEnvironment).unwrap();
        let entries = [
            ("routes/good", "{ service: api }"),
            ("routes/bad", "{ service: nobody }"),
            ("ratelimits/far", "{ rate: 1/s, destination: shop }"),
        ];
        let items = entries.iter().zip(1..).map(|((key, text), revision)| {
            let record = Record::from_key(key, Bytes::from_static(text.as_bytes())).unwrap();
            StoredRecord { record, revision: Revision(revision) }
        });
        let records = SharedRecords { revision: Revision(9), items: items.collect() };
        SharedView::new(&records, &base.overlay(&records.records()).statuses)
    }

    fn state(key: Option<&str>, revision: u64, result: Option<&Result<SidecarStatus, CallError>>) -> Value {
        let request = StatusRequest {
            key: key.map(str::to_owned),
            revision: Revision(revision),
            wait_ms: 0,
            entries: None,
            reader: None,
            head: Stamp::default(),
        };
        json!(item(("web-1", "web"), &request, result))
    }

    #[test]
    fn a_sidecar_reports_the_state_of_an_entry() {
        let view = view();
        let of = |key: &str, revision| state(Some(key), revision, Some(&Ok(local_status(&view, Some(key)))));
        assert_eq!(of("routes/good", 9)["state"], "applied");
        assert_eq!(of("ratelimits/far", 9)["state"], "elsewhere");
        assert_eq!(of("routes/none", 9)["state"], "absent");
        let left = of("routes/bad", 9);
        assert!(
            left["state"] == "quarantined" && left["reason"].as_str().unwrap().starts_with("OR201"),
            "{left}"
        );
        // It has an older revision than requested.
        assert_eq!(
            (&of("routes/good", 10)["state"], &of("routes/good", 10)["revision"]),
            (&json!("behind"), &json!(9))
        );
        let all = state(None, 9, Some(&Ok(local_status(&view, None))));
        assert_eq!((&all["state"], &all["left_out"][0]["key"]), (&json!("current"), &json!("routes/bad")));
    }

    #[test]
    fn a_silent_sidecar_is_distinguished_from_one_that_does_not_support_the_call() {
        let silent = CallError::Failed("no answer in time".to_owned());
        assert_eq!(state(None, 1, Some(&Err(CallError::Unknown)))["state"], "untold");
        assert_eq!(state(None, 1, Some(&Err(silent)))["reason"], "no answer in time");
        assert_eq!(state(None, 1, None)["state"], "no_store");
    }
}
