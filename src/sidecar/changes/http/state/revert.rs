//! Reverts shared configuration to an earlier revision. The differences are validated like a new change, and written in
//! one transaction, which fails if any of the entries has changed meanwhile.

use std::{collections::HashSet, sync::Arc};

use http::Request;

use super::{
    Entries, Moment, before_restore, bundle, entries, history,
    ownership::Conflict,
    plan::{Plan, Race},
    proposal::{self, ApplyMode, Proposal, Vetoes},
    resolve,
    rollout::RolloutsByKey,
};
use crate::backend::SharedBackend;
use outrigger_admin::body::Body;
use outrigger_admin::{Problem, UnknownNames, response::AdminResponse};
use outrigger_api::shared::{ChangeNote, RevertRequest, SharedChange};
use outrigger_store::Store;
use outrigger_store_core::key::{Key, Revision};
use outrigger_types::RecordKind;

const EXPECTED: &str = "{\"revision\": 17} or {\"before_restore\": true}, optionally with `only`, `if_revision`, `message`, `dry_run` and `force`";

/// Handles the request.
pub(super) async fn handle(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let describe = |body: &RevertRequest| match body.revision {
        Some(revision) => format!("to revision {revision}"),
        None => "to before the restore".to_owned(),
    };
    proposal::handle(backend, store, request, EXPECTED, describe, |body| propose(backend, store, body)).await
}

async fn propose(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: RevertRequest,
) -> Result<Proposal, Problem> {
    let message = bundle::validate_message(request.message.as_ref())?;
    let (mut before_restore, mut doubt) = (None, None);
    let (current, target) = match (request.revision, request.before_restore) {
        (Some(revision), false) => {
            let revision = resolve(store, Moment::At(Revision(revision))).await?;
            (entries(store, resolve(store, Moment::Now).await?).await?, entries(store, revision).await?)
        }
        (None, true) => {
            let found = before_restore::find(store, before_restore::recollect(backend).await?).await?;
            (before_restore, doubt) = (Some(found.witnesses), found.doubt);
            (found.current, found.target)
        }
        _ => return Err(Problem::bad_request(format!("expected {EXPECTED}"))),
    };
    let plan = plan(store, &request, current, target).await?;
    let conflicts = plan.keys.first().zip(doubt).map(|(key, doubt)| Conflict::new(key.clone(), doubt));
    let ends = RolloutsByKey::read(store).await?.ended_by(plan.keys.iter());
    let (document, to) =
        (SharedChange { ends, before_restore, ..plan.to_document() }, Some(plan.target.revision.0));
    let bundle = ChangeNote { order: "revert".to_owned(), message, to, ..ChangeNote::default() };
    let mode = ApplyMode {
        is_dry_run: request.dry_run,
        is_forced: request.force,
        unknown_names: UnknownNames::Refused,
        vetoes: Vetoes::RejectionOrSilence,
    };
    Ok(Proposal {
        plan,
        extra: None,
        conflicts: Vec::from_iter(conflicts),
        bundle,
        document,
        start: None,
        mode,
    })
}

/// Determines the differences, and checks that they can be reverted.
async fn plan(
    store: &Store,
    request: &RevertRequest,
    current: Entries,
    target: Entries,
) -> Result<Plan, Problem> {
    let all: HashSet<&Key> = current.items.keys().chain(target.items.keys()).collect();
    for only in &request.only {
        if !all.iter().any(|key| matches_selector(key, only)) {
            let similar = RecordKind::from_any_key(only).and_then(|(kind, name)| {
                let name = current.similar_name(kind, name).or_else(|| target.similar_name(kind, name))?;
                Some(format!("; did you mean `{}{name}`?", kind.prefix()))
            });
            let detail = format!(
                "`{only}` exists neither at revision {} nor now{}",
                target.revision,
                similar.unwrap_or_default()
            );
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
