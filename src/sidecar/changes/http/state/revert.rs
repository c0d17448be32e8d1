//! Reverts shared configuration to an earlier revision. The differences are validated like a new change, and written in
//! one transaction, which fails if any of the entries has changed meanwhile.

use std::{collections::HashSet, sync::Arc};

use http::Request;
use hyper::body::Incoming;

use super::{
    Entries, Moment, bundle, entries, history,
    plan::{Plan, Race},
    proposal::{self, ApplyMode, Proposal, Vetoes},
    resolve,
    rollout::RolloutsByKey,
};
use crate::backend::SharedBackend;
use outrigger_admin::{Problem, UnknownNames, response::AdminResponse};
use outrigger_api::shared::{ChangeNote, RevertRequest, SharedChange};
use outrigger_store::Store;
use outrigger_store_core::key::{Key, Revision};
use outrigger_types::RecordKind;

const EXPECTED: &str =
    "{\"revision\": 17}, optionally with `only`, `if_revision`, `message`, `dry_run` and `force`";

/// Handles the request.
pub(super) async fn handle(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let describe = |body: &RevertRequest| format!("to revision {}", body.revision);
    proposal::handle(backend, store, request, EXPECTED, describe, |body| propose(store, body)).await
}

async fn propose(store: &Store, request: RevertRequest) -> Result<Proposal, Problem> {
    let message = bundle::validate_message(request.message.as_ref())?;
    let plan = plan(store, &request).await?;
    let ends = RolloutsByKey::read(store).await?.ended_by(plan.keys.iter());
    let (document, to) = (SharedChange { ends, ..plan.to_document() }, Some(plan.target.revision.0));
    let bundle = ChangeNote { order: "revert".to_owned(), message, to, ..ChangeNote::default() };
    let mode = ApplyMode {
        is_dry_run: request.dry_run,
        is_forced: request.force,
        unknown_names: UnknownNames::Refused,
        vetoes: Vetoes::RejectionOrSilence,
    };
    Ok(Proposal { plan, extra: None, conflicts: Vec::new(), bundle, document, start: None, mode })
}

/// Determines the differences, and checks that they can be reverted.
async fn plan(store: &Store, request: &RevertRequest) -> Result<Plan, Problem> {
    let revision = resolve(store, Moment::At(Revision(request.revision))).await?;
    let current = resolve(store, Moment::Now).await?;
    let (current, target) = (entries(store, current).await?, entries(store, revision).await?);
    let all: HashSet<&Key> = current.items.keys().chain(target.items.keys()).collect();
    for only in &request.only {
        if !all.iter().any(|key| matches_selector(key, only)) {
            let detail = format!("`{only}` exists neither at revision {revision} nor now");
            return Err(Problem::not_found(detail));
        }
    }
    // Canaries have advanced since. Reverting one with a route could send requests to an old version that no longer
    // runs.
    let is_default_key = |key: &Key| !key.as_str().starts_with(RecordKind::Canary.prefix());
    let is_selected = |key: &Key| match request.only.is_empty() {
        true => is_default_key(key),
        false => request.only.iter().any(|only| matches_selector(key, only)),
    };
    let value = |entries: &Entries, key: &Key| entries.items.get(key).map(|entry| entry.value.clone());
    let differs = |key: &Key| value(&current, key) != value(&target, key);
    let mut keys: Vec<Key> =
        all.into_iter().filter(|key| is_selected(key) && differs(key)).cloned().collect();
    keys.sort();
    let plan = Plan { current, target, keys, race: Race::Fail };
    plan.validate()?;
    if let Some(seen) = request.if_revision {
        let events = history(store, Revision(seen), plan.current.revision).await?;
        if let Some(event) = events.iter().rev().find(|event| plan.keys.contains(&event.key)) {
            let detail = format!(
                "`{}` was changed at revision {} by {}, after revision {seen}",
                event.key, event.revision, event.author
            );
            return Err(Problem::conflict(detail).with_revision(event.revision.0));
        }
    }
    Ok(plan)
}

fn matches_selector(key: &Key, only: &str) -> bool {
    key.as_str() == only || (only.ends_with('/') && key.as_str().starts_with(only))
}
