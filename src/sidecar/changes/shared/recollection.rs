//! Asks the members for the copies of the shared configuration that they set aside when the store was restored, and chooses the
//! newest. Nothing proves what a member says, so the result names its sources.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::local_copy;
use crate::backend::Recollection;
use outrigger_admin::Problem;
use outrigger_api::shared::BeforeRestore;
use outrigger_config::RecordKind;
use outrigger_membership::{MAX_ANSWER, Member};
use outrigger_process::{
    calls::{CallError, MemberCalls},
    cut_off,
    queries::{Question, reply},
    records::StoredRecord,
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_store::{Store, backend::digest};
use outrigger_store_core::{bootstrap::StoreId, key::Revision};

/// Question to a member: its copy from before the restore.
pub const RECOLLECTION_METHOD: &str = "shared/before-restore";

type Texts = BTreeMap<String, String>;

#[derive(Clone, Serialize, Deserialize)]
struct Request {
    /// Asks for the entries after this key; `None` for none of them.
    after: Option<String>,
    /// The restored store, which the member may not know yet.
    #[serde(default)]
    store: Option<u64>,
}

/// A member without a copy answers `null`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Answer {
    revision: Revision,
    /// Of all entries.
    digest: String,
    /// Empty after the last one.
    entries: Texts,
}

/// A member with a copy.
struct Witness {
    /// `None` for this sidecar.
    member: Option<Arc<Member>>,
    node: String,
    service: Arc<str>,
    copy: Answer,
}

/// Responds to another sidecar.
pub async fn answer(state: &ProcessState, question: &Question) -> Result<Bytes, Refusal> {
    reply(&own_answer(state, question.parse()?).await)
}

/// Returns `None` if no member has a copy.
///
/// # Errors
/// If only members that cannot be asked may have one, or the copy cannot be fetched.
pub async fn recollect(
    state: &ProcessState,
    calls: &MemberCalls,
    store: Option<&Store>,
) -> Result<Option<Recollection>, Problem> {
    let restored = store.and_then(Store::id);
    let (witnesses, mut unanswered) = survey(state, calls, restored).await;
    // A store in its first epoch was never restored, so there is no reason to wait for members that are away.
    if witnesses.is_empty() && restored.is_some_and(|id| StoreId(id).epoch() == 0) {
        return Ok(None);
    }
    let unseen = cut_off::unseen(&calls.view(), store).await;
    unanswered.extend(unseen.iter().flatten().map(|(_, facts)| facts.node.to_string()));
    unanswered.sort();
    // This sidecar is usually the restored server, whose copy is that of the backup.
    if !unanswered.is_empty() && witnesses.iter().all(|one| one.member.is_none()) {
        let detail = format!(
            "nothing was changed: no other member has reported what it knew, and these could not be asked: {}; repeat the command when \
             `outrigger state sidecars` lists them",
            unanswered.join(", ")
        );
        return Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail));
    }
    let Some(mut found) = choose(&witnesses) else { return Ok(None) };
    found.witnesses.unanswered = unanswered;
    for witness in
        witnesses.iter().filter(|one| found.witnesses.known_by.contains(&one.node)).take(MAX_SOURCES)
    {
        if let Some(entries) = fetch(state, calls, witness, restored).await {
            return Ok(Some(Recollection { entries, ..found }));
        }
    }
    let detail =
        format!("nothing was changed: cannot get the copy of {}", found.witnesses.known_by.join(", "));
    Err(Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail))
}

/// Returns the members that have a copy, and the names of those that cannot tell. A pod has only a part of the entries.
async fn survey(
    state: &ProcessState,
    calls: &MemberCalls,
    store: Option<u64>,
) -> (Vec<Witness>, Vec<String>) {
    let view = calls.view();
    let others = view.members.iter().filter(|one| view.own != Some(one.id) && !view.is_replaced(one));
    let others = others.filter_map(|one| Some((Some(Arc::clone(one)), Arc::clone(one.facts.as_ref()?))));
    let others = others.filter(|(_, facts)| calls.shares_store(facts));
    let own = view.own.and_then(|own| view.member(own)?.facts.clone()).map(|facts| (None, facts));
    let asked: Vec<_> = others
        .chain(own)
        .filter(|(_, facts)| !state.tenants.is_pod(&facts.service))
        .map(|(member, facts)| async move {
            let answer = ask(state, calls, member.as_deref(), Request { after: None, store }).await;
            (member, facts, answer)
        })
        .collect();
    let (mut witnesses, mut unanswered) = (Vec::new(), Vec::new());
    for (member, facts, answer) in join_all(asked).await {
        let (node, service) = (facts.node.to_string(), Arc::clone(&facts.service));
        match answer {
            Ok(copy) => witnesses.extend(copy.map(|copy| Witness { member, node, service, copy })),
            Err(_) => unanswered.push(node),
        }
    }
    witnesses.sort_by(|one, other| one.node.cmp(&other.node));
    (witnesses, unanswered)
}

/// Chooses the newest copy; the result lacks its entries.
fn choose(witnesses: &[Witness]) -> Option<Recollection> {
    let newest = &witnesses.iter().max_by_key(|one| one.copy.revision)?.copy;
    let (agreeing, differing): (Vec<_>, Vec<_>) =
        witnesses.iter().partition(|one| one.copy.digest == newest.digest);
    // A member can pose as many of its service. This sidecar is usually the restored server, which has only the backup.
    let services: BTreeSet<&str> = agreeing.iter().map(|one| &*one.service).collect();
    let opponent = differing.iter().find(|one| one.member.is_some() && !services.contains(&*one.service));
    let doubt = services.first().filter(|_| services.len() == 1).zip(opponent).map(|(service, opponent)| {
        format!("only members of `{service}` report these changes, and `{}` does not", opponent.node)
    });
    let names = |list: &[&Witness]| list.iter().map(|one| one.node.clone()).collect();
    let witnesses = BeforeRestore {
        known_by: names(&agreeing),
        differing: differing.iter().filter(|one| one.member.is_some()).map(|one| one.node.clone()).collect(),
        ..BeforeRestore::default()
    };
    Some(Recollection { revision: newest.revision, entries: Texts::new(), witnesses, doubt })
}

/// Returns the entries of `witness`, if they are those that it has announced.
async fn fetch(
    state: &ProcessState,
    calls: &MemberCalls,
    witness: &Witness,
    store: Option<u64>,
) -> Option<Texts> {
    let mut entries = Texts::new();
    for _ in 0..MAX_PAGES {
        if digest_of(&entries) == witness.copy.digest {
            return Some(entries);
        }
        let after = Some(entries.keys().next_back().cloned().unwrap_or_default());
        let page = ask(state, calls, witness.member.as_deref(), Request { after, store }).await.ok()??;
        entries.extend(Some(page.entries).filter(|entries| !entries.is_empty())?);
    }
    None
}

async fn ask(
    state: &ProcessState,
    calls: &MemberCalls,
    member: Option<&Member>,
    request: Request,
) -> Result<Option<Answer>, CallError> {
    match member {
        None => Ok(own_answer(state, request).await),
        Some(member) if !member.state.is_live() => Err(CallError::Failed("it is away".to_owned())),
        Some(member) => {
            let body = Bytes::from(serde_json::to_vec(&request).unwrap_or_default());
            calls.ask(member, RECOLLECTION_METHOD, &body, TIMEOUT).await
        }
    }
}

async fn own_answer(state: &ProcessState, request: Request) -> Option<Answer> {
    let path = local_copy::path(&state.running().bundle)?;
    let read = move || {
        let copy = local_copy::read_before_restore(&path, request.store)?;
        // Canaries have moved on, and a revert leaves them alone.
        let records = copy.items.iter().filter(|stored| stored.record.kind != RecordKind::Canary);
        let text = |StoredRecord { record, .. }: &StoredRecord| {
            (record.key(), String::from_utf8_lossy(&record.text).into_owned())
        };
        let all: Texts = records.map(text).collect();
        let entries = request.after.map(|after| page(&all, &after)).unwrap_or_default();
        Some(Answer { revision: copy.revision, digest: digest_of(&all), entries })
    };
    outrigger_rt::spawn_blocking(read).await.ok()?
}

/// The next entries that fit into an answer, even if JSON doubles their size; at least one.
fn page(all: &Texts, after: &str) -> Texts {
    let mut size = 0;
    let rest = all.range::<str, _>((Bound::Excluded(after), Bound::Unbounded));
    let fitting = rest.take_while(|(key, text)| {
        let is_first = size == 0;
        size += key.len() + text.len();
        is_first || size < MAX_ANSWER / 3
    });
    fitting.map(|(key, text)| (key.clone(), text.clone())).collect()
}

fn digest_of(entries: &Texts) -> String {
    digest(&serde_json::to_vec(entries).unwrap_or_default())
}

/// A silent member must leave time for the rest of the request.
const TIMEOUT: Duration = Duration::from_secs(2);
const MAX_SOURCES: usize = 3;
/// Enough for the largest shared configuration.
const MAX_PAGES: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_have_each_entry_once() {
        let all: Texts =
            (0..9).map(|at| (format!("routes/{at}"), "a".repeat(at * MAX_ANSWER / 20))).collect();
        let (mut read, mut pages) = (Texts::new(), 0);
        while read.len() < all.len() {
            let next = page(&all, read.keys().next_back().map_or("", String::as_str));
            assert!(!next.is_empty() && next.keys().all(|key| !read.contains_key(key)));
            read.extend(next);
            pages += 1;
        }
        assert!(read == all && pages > 3);
    }
}
