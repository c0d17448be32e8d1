//! Applies several entries of shared configuration atomically. The sidecars that they concern validate them first, and none
//! ever serves a part of them.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use http::Request;

use super::{
    Moment, bundle, entries,
    ownership::EntryOwnership,
    plan::Plan,
    proposal::{self, ApplyMode, Proposal, Vetoes},
    resolve,
    rollout::{self, RolloutDecision, RolloutsByKey},
};
use crate::backend::SharedBackend;
use outrigger_admin::body::Body;
use outrigger_admin::{Problem, UnknownNames, response::AdminResponse};
use outrigger_api::shared::{ApplyRequest, ChangeNote, SharedChange};
use outrigger_store::Store;
use outrigger_store_core::key::Key;
use outrigger_types::RecordKind;

const EXPECTED: &str = "{\"entries\": {\"routes/shop\": \"...\"}}, optionally with `owner`, `message`, `rollout`, `files`, `dry_run` and `force`";

/// Handles the request.
pub(super) async fn handle(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let describe = |body: &ApplyRequest| {
        body.owner.as_ref().map_or_else(|| "files".to_owned(), |owner| format!("files of {owner}"))
    };
    proposal::handle(backend, store, request, EXPECTED, describe, |body| propose(backend, store, body)).await
}

/// Determines the differences and conflicts.
async fn propose(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: ApplyRequest,
) -> Result<Proposal, Problem> {
    let desired = desired_entries(&request.entries)?;
    let revision = resolve(store, Moment::Now).await?;
    let (current, rollouts) = (entries(store, revision).await?, RolloutsByKey::read(store).await?);
    let ownership = match &request.owner {
        Some(owner) => Some(EntryOwnership::read(store, owner).await?),
        None => None,
    };
    let mut plan = Plan::new(current);
    for (key, text) in &desired {
        if !plan.has(backend, key, text) {
            plan.set(key, Some(text.clone()));
        }
    }
    let (mut conflicts, mut extra) = (Vec::new(), None);
    if let Some(ownership) = ownership {
        let (names, files) =
            (desired.keys().map(Key::as_str).collect(), request.files.clone().unwrap_or_default());
        let dropped = ownership.dropped(&names, &plan.current);
        conflicts = ownership.conflicts(store, &plan.current, (&dropped, &plan.keys)).await;
        conflicts.extend(ownership.skipped(&dropped, &files));
        dropped.iter().for_each(|key| plan.set(key, None));
        extra = ownership.list_update((&names, &files), &plan.current, !plan.keys.is_empty());
    }
    plan.validate()?;
    let (mut start, mut running) = (None, None);
    let key = request
        .rollout
        .as_ref()
        .map(|requested| rollout::key(requested, store, request.owner.as_deref()))
        .transpose()?;
    conflicts.extend(rollouts.conflicts(&plan, key.as_ref()));
    if let Some((requested, key)) = request.rollout.as_ref().zip(key).filter(|_| plan.concerns_sidecars()) {
        match rollout::decide(requested, (key, &rollouts), (&plan, extra.as_ref()), &mut conflicts)? {
            RolloutDecision::Begin(begin) => start = Some(*begin),
            RolloutDecision::Running(document) => {
                running = Some(document);
                plan.keys.clear();
                (extra, conflicts) = (None, Vec::new());
            }
        }
    }
    let ends = match &start {
        Some(start) => rollouts.replaced_by(start),
        None => rollouts.ended_by(plan.keys.iter().chain(extra.iter().map(|extra| &extra.key))),
    };
    let document = SharedChange { rollout: running, ends, ..plan.to_document() };
    let message = bundle::validate_message(request.message.as_ref())?;
    let bundle =
        ChangeNote { order: "apply".to_owned(), owner: request.owner, message, ..ChangeNote::default() };
    let mode = ApplyMode {
        is_dry_run: request.dry_run,
        is_forced: request.force,
        unknown_names: UnknownNames::Refused,
        vetoes: Vetoes::RejectionOrSilence,
    };
    Ok(Proposal { plan, extra, conflicts, bundle, document, start, mode })
}

/// The entries by their keys.
pub(super) fn desired_entries(entries: &BTreeMap<String, String>) -> Result<BTreeMap<Key, Bytes>, Problem> {
    let mut desired = BTreeMap::new();
    for (name, text) in entries {
        // Canaries advance by themselves, so applying one again would set it back.
        let is_shared = RecordKind::from_any_key(name)
            .is_some_and(|(kind, name)| kind != RecordKind::Canary && !name.is_empty());
        let Some(key) = Key::new(name).ok().filter(|_| is_shared) else {
            let detail = format!("`{name}` is not a key of shared configuration, such as `routes/shop`");
            return Err(Problem::bad_request(detail));
        };
        desired.insert(key, Bytes::copy_from_slice(text.as_bytes()));
    }
    Ok(desired)
}
