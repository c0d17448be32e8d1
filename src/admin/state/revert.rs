//! Reverts shared configuration to an earlier revision. The differences are validated like a new change, and written in
//! one transaction, which fails if any of the entries has changed meanwhile.

use std::{collections::HashSet, sync::Arc};

use http::Request;
use hyper::body::Incoming;
use serde::Deserialize;

use super::{
    Entries, Moment,
    bundle::{self, Bundle},
    entries,
    plan::Plan,
    proposal::{self, ApplyMode, Proposal},
    resolve, steps,
};
use crate::{
    admin::{Backend, Problem, SharedKind, answer::AdminResponse},
    store::{
        Store,
        core::key::{Key, Revision},
    },
};

const EXPECTED: &str =
    "{\"revision\": 17}, optionally with `only`, `if_revision`, `message`, `dry_run` and `force`";

/// Body of the request.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RevertRequest {
    /// The revision to revert to.
    revision: u64,
    /// Keys, or prefixes that end with a slash; empty for all entries.
    #[serde(default)]
    only: Vec<String>,
    /// Fails if any of the entries was changed after this revision.
    if_revision: Option<u64>,
    /// Reason for the change, for the history.
    message: Option<String>,
    /// Only reports the effect.
    #[serde(default)]
    dry_run: bool,
    /// Reverts even if sidecars reject the change or do not respond.
    #[serde(default)]
    force: bool,
}

/// Handles the request.
pub(super) async fn answer(
    backend: &Arc<dyn Backend>,
    store: &Store,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let named = |order: &RevertRequest| format!("to revision {}", order.revision);
    proposal::answer(backend, store, request, EXPECTED, named, |order| propose(store, order)).await
}

async fn propose(store: &Store, order: RevertRequest) -> Result<Proposal, Problem> {
    let message = bundle::message(order.message.as_ref())?;
    let plan = plan(store, &order).await?;
    let mut told = plan.to_json("SharedRevert");
    told["to"] = plan.then.revision.0.into();
    let to = Some(plan.then.revision);
    let bundle = Bundle { order: "revert".to_owned(), message, to, ..Bundle::default() };
    let mode = ApplyMode::of(order.dry_run, order.force);
    Ok(Proposal { plan, note: None, conflicts: Vec::new(), bundle, told, start: None, mode })
}

/// Determines the differences, and checks that they can be reverted.
async fn plan(store: &Store, order: &RevertRequest) -> Result<Plan, Problem> {
    let revision = resolve(store, Moment::At(Revision(order.revision))).await?;
    let now = resolve(store, Moment::Now).await?;
    let (now, then) = (entries(store, now).await?, entries(store, revision).await?);
    let all: HashSet<&Key> = now.items.keys().chain(then.items.keys()).collect();
    for only in &order.only {
        if !all.iter().any(|key| is_of(key, only)) {
            let detail = format!("`{only}` exists neither at revision {revision} nor now");
            return Err(Problem::not_found(detail));
        }
    }
    // Canaries have advanced since. Reverting one with a route could send requests to an old version that no longer
    // runs.
    let is_usual = |key: &Key| !key.as_str().starts_with(SharedKind::Canary.prefix());
    let is_asked = |key: &Key| match order.only.is_empty() {
        true => is_usual(key),
        false => order.only.iter().any(|only| is_of(key, only)),
    };
    let value = |entries: &Entries, key: &Key| entries.items.get(key).map(|has| has.value.clone());
    let differs = |key: &Key| value(&now, key) != value(&then, key);
    let mut keys: Vec<Key> = all.into_iter().filter(|key| is_asked(key) && differs(key)).cloned().collect();
    keys.sort();
    let plan = Plan { now, then, keys };
    plan.check(None, "`only`")?;
    if let Some(seen) = order.if_revision {
        let steps = steps(store, Revision(seen), plan.now.revision).await?;
        if let Some(step) = steps.iter().rev().find(|step| plan.keys.contains(&step.key)) {
            let detail = format!(
                "`{}` was changed at revision {} by {}, after revision {seen}",
                step.key, step.revision, step.author
            );
            return Err(Problem::conflict(detail).with("revision", step.revision.0.into()));
        }
    }
    Ok(plan)
}

fn is_of(key: &Key, only: &str) -> bool {
    key.as_str() == only || (only.ends_with('/') && key.as_str().starts_with(only))
}
