//! Reverts shared configuration to an earlier revision. The differences are validated like a new change, and written in
//! one transaction, which fails if any of the entries has changed meanwhile.

use std::{collections::HashSet, sync::Arc};

use http::Request;

use super::{
    Entries, Moment,
    after_loss::{self, Review},
    bundle, entries, history,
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

const EXPECTED: &str = "{\"revision\": 17}, {\"before_restore\": true} or {\"restored\": true}, optionally with `only`, `if_revision`, `message`, `dry_run` and `force`";

/// Handles the request.
pub(super) async fn handle(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let describe = |body: &RevertRequest| match body.revision {
        Some(revision) => format!("to revision {revision}"),
        None if body.restored => "to the restored state".to_owned(),
        None => "to before the restore".to_owned(),
    };
    proposal::handle(backend, store, request, EXPECTED, describe, |body| propose(backend, store, body)).await
}

async fn propose(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: RevertRequest,
) -> Result<Proposal, Problem> {
    let mut message = bundle::validate_message(request.message.as_ref())?;
    if request.revision.is_none() {
        let usual =
            if request.restored { "the restored state is accepted" } else { "lost changes are taken over" };
        message.get_or_insert_with(|| usual.to_owned());
    }

    let (plan, extra, conflicts, before_restore) =
        match (request.revision, request.before_restore, request.restored) {
            (Some(revision), false, false) => {
                let revision = resolve(store, Moment::At(Revision(revision))).await?;
                let current = entries(store, resolve(store, Moment::Now).await?).await?;
                (plan(&request, current, entries(store, revision).await?)?, None, Vec::new(), None)
            }
            (None, true, false) | (None, false, true) => {
                let Review { plan, record, conflicts, told } = review(backend, store, &request).await?;
                (plan, Some(record), conflicts, Some(told))
            }
            _ => return Err(Problem::bad_request(format!("expected {EXPECTED}"))),
        };
    plan.validate()?;
    ensure_unchanged(store, &request, &plan).await?;

    // After a restore, the services that the entries name may not have found the store yet.
    let unknown_names = if extra.is_some() { UnknownNames::Accepted } else { UnknownNames::Refused };
    let ends = RolloutsByKey::read(store).await?.ended_by(plan.keys.iter());
    let (document, to) =
        (SharedChange { ends, before_restore, ..plan.to_document() }, Some(plan.target.revision.0));
    let bundle = ChangeNote { order: "revert".to_owned(), message, to, ..ChangeNote::default() };
    let mode = ApplyMode {
        is_dry_run: request.dry_run,
        is_forced: request.force,
        unknown_names,
        vetoes: Vetoes::RejectionOrSilence,
    };
    Ok(Proposal { plan, extra, conflicts, bundle, document, start: None, mode })
}

async fn review(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: &RevertRequest,
) -> Result<Review, Problem> {
    if request.restored {
        if !request.only.is_empty() {
            let detail = "the restored state is accepted as a whole; leave out `only`";
            return Err(Problem::bad_request(detail));
        }
        return after_loss::accept(backend, store).await;
    }

    let is_selected =
        |key: &Key| request.only.is_empty() || request.only.iter().any(|only| matches_selector(key, only));
    let review = after_loss::take_over(backend, store, is_selected).await?;
    ensure_selectors_match(request, &review.plan.current, &review.plan.target)?;
    Ok(review)
}

/// Fails if a selector of `request` matches no entry.
fn ensure_selectors_match(
    request: &RevertRequest,
    current: &Entries,
    target: &Entries,
) -> Result<(), Problem> {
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
    Ok(())
}

/// Determines the differences.
fn plan(request: &RevertRequest, current: Entries, target: Entries) -> Result<Plan, Problem> {
    ensure_selectors_match(request, &current, &target)?;
    let all: HashSet<&Key> = current.items.keys().chain(target.items.keys()).collect();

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
    Ok(Plan { current, target, keys, race: Race::Fail })
}

/// Fails if an entry of `plan` was changed after the revision that the client has seen.
async fn ensure_unchanged(store: &Store, request: &RevertRequest, plan: &Plan) -> Result<(), Problem> {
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
    Ok(())
}

fn matches_selector(key: &Key, only: &str) -> bool {
    key.as_str() == only || (only.ends_with('/') && key.as_str().starts_with(only))
}
