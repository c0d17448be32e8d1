//! Makes a proposal of the write or deletion of one entry, so that it passes what every change passes.

use std::sync::Arc;

use bytes::Bytes;
use http::StatusCode;

use super::{
    Entries, Moment, bundle, entries_within,
    plan::{Plan, RACE_LOST, Race},
    proposal::{ApplyMode, Proposal, Vetoes},
    resolve,
    rollout::RolloutsByKey,
    with_timeout,
};
use crate::{backend::SharedBackend, preview};
use outrigger_admin::{Problem, UnknownNames};
use outrigger_api::{
    shared::{ChangeNote, SharedChange, SharedEntry},
    sidecar::RejectionFindings,
};
use outrigger_config::Record;
use outrigger_store::{Store, StoreError};
use outrigger_store_core::key::Key;
use outrigger_types::RecordKind;

/// The write or deletion of one entry.
pub(in crate::http) struct EntryRequest {
    pub(in crate::http) key: Key,
    /// `None` deletes the entry.
    pub(in crate::http) text: Option<Bytes>,
    /// The revision that the entry must have; 0 if it must not exist.
    pub(in crate::http) if_revision: Option<u64>,
    pub(in crate::http) message: Option<String>,
    pub(in crate::http) is_dry_run: bool,
    pub(in crate::http) is_forced: bool,
}

/// Carries out `request`. The second value is the result for the audit log.
pub(in crate::http) async fn change(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: &EntryRequest,
) -> Result<(Result<SharedEntry, Problem>, String), Problem> {
    let mut attempts = 1..=MAX_ATTEMPTS;
    loop {
        let proposal = match with_timeout(propose(backend, store, request)).await {
            Err(problem) if problem.document().status >= 500 => {
                return without_store(backend, request, problem).await;
            }
            proposal => proposal?,
        };
        let stored = proposal.plan.current.items.get(&request.key);
        let present = stored.map_or(0, |entry| entry.modified.0);
        let widened = stored.and_then(|entry| lost_conditions(request, &entry.value));
        let (change, outcome) = match proposal.execute(backend, store).await {
            // The next attempt finds the entry gone, or at another revision, and says so.
            Err(problem) if problem.detail() == RACE_LOST && attempts.next().is_some() => continue,
            executed => executed?,
        };
        return Ok(match change {
            Ok(mut change) => {
                if let Some(warning) = widened {
                    change.warnings.get_or_insert_default().push_str(&warning);
                }
                let outcome = change.written.map_or(outcome, |revision| format!("revision {revision}"));
                (Ok(document(&request.key, present, change)), outcome)
            }
            Err(problem) => (Err(of_one_entry(problem)), format!("not written: {outcome}")),
        });
    }
}

/// Returns a warning if `request` replaces the `stored` access rule with one that lacks a kind of its conditions.
fn lost_conditions(request: &EntryRequest, stored: &Bytes) -> Option<String> {
    let (kind, name) =
        RecordKind::from_key(request.key.as_str()).filter(|(kind, _)| *kind == RecordKind::Intention)?;
    let [old, new] =
        [stored, request.text.as_ref()?].map(|text| Record::new(kind, name.into(), text.clone()).keys());
    let lost: Vec<&str> = [&["permissions", "role"][..], &["claims"], &["ports"], &["except"]]
        .into_iter()
        .filter(|keys| !new.iter().any(|key| keys.contains(&key.as_str())))
        .filter_map(|keys| old.iter().map(String::as_str).find(|key| keys.contains(key)))
        .collect();
    (!lost.is_empty()).then(|| {
        format!(
            "warning: this replaces a rule with `{}` by one without, which matches more requests\n",
            lost.join("` and `")
        )
    })
}

/// Reports that the store cannot be read as released scripts expect it: an invalid entry comes first, and a store without a
/// quorum is a timeout.
async fn without_store(
    backend: &Arc<dyn SharedBackend>,
    request: &EntryRequest,
    problem: Problem,
) -> Result<(Result<SharedEntry, Problem>, String), Problem> {
    if let (Some((kind, name)), Some(text)) = (RecordKind::from_key(request.key.as_str()), &request.text) {
        let unknown = if request.is_forced { UnknownNames::Accepted } else { UnknownNames::Refused };
        if let Err(invalid) =
            Arc::clone(backend).check_shared(kind, name.to_owned(), text.clone(), unknown).await
        {
            return Ok((Err(invalid), "not written".to_owned()));
        }
    }
    if problem.detail() != StoreError::NoQuorum.to_string() {
        return Err(problem);
    }
    Err(Problem::new(StatusCode::GATEWAY_TIMEOUT, format!("nothing was changed: {}", problem.detail())))
}

async fn propose(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: &EntryRequest,
) -> Result<Proposal, Problem> {
    let EntryRequest { key, text, if_revision, message, is_dry_run, is_forced } = request;
    let message = bundle::validate_message(message.as_ref())?;
    // Without the limits of `apply`: no service may fill the configuration so that others cannot change their entries, and
    // a deletion must be able to mend it. The quota of the store limits what is read.
    let current = entries_within(store, resolve(store, Moment::Now).await?, (usize::MAX, usize::MAX)).await?;
    let mut plan = Plan::new(current);
    check_present(request, &plan.current)?;
    let is_unchanged = text.as_ref().is_some_and(|text| plan.has(backend, key, text));
    let ends = RolloutsByKey::read(store).await?.ended_by([key].into_iter().filter(|_| !is_unchanged));
    plan.set(key, text.clone());
    if is_unchanged {
        // Whoever may not write the entry must not be told that it is written.
        plan.rehearse(store, None, None).await?;
        plan.keys.clear();
    }
    if text.is_some() && if_revision.is_none() {
        plan.race = Race::Overwrite;
    }
    let mode = ApplyMode {
        is_dry_run: *is_dry_run,
        is_forced: *is_forced,
        unknown_names: UnknownNames::Refused,
        // A rule that denies must not wait for a sidecar that hangs.
        vetoes: Vetoes::Rejection,
    };
    let bundle = ChangeNote { order: "apply".to_owned(), message, ..ChangeNote::default() };
    let document = SharedChange { ends, ..plan.to_document() };
    Ok(Proposal { plan, extra: None, conflicts: Vec::new(), bundle, document, start: None, mode })
}

/// Checks what `request` expects of the entry.
fn check_present(
    EntryRequest { key, text, if_revision, .. }: &EntryRequest,
    current: &Entries,
) -> Result<(), Problem> {
    let present = current.items.get(key).map_or(0, |entry| entry.modified.0);
    if if_revision.is_some_and(|expected| expected != present) {
        let detail = match present {
            0 => format!("there is no key `{key}`"),
            _ => format!("the last change of `{key}` was at revision {present}"),
        };
        return Err(Problem::conflict(detail).with_revision(present));
    }
    match RecordKind::from_key(key.as_str()).filter(|_| text.is_none() && present == 0) {
        Some((kind, name)) => Err(Problem::not_found(format!(
            "there is no {kind} `{name}` in the store; {}",
            current.similar_name(kind, name).map_or_else(
                || "entries of the configuration file are changed there".to_owned(),
                |similar| format!("did you mean `{similar}`?")
            )
        ))),
        None => Ok(()),
    }
}

/// The warnings include those of the preview, so that every client that prints them shows it.
fn document(key: &Key, present: u64, change: SharedChange) -> SharedEntry {
    let warnings = change.warnings.clone().unwrap_or_default() + &preview::warnings(&change);
    SharedEntry {
        would_be: None,
        key: key.as_str().to_owned(),
        revision: change.written.unwrap_or(present),
        warnings: Some(warnings).filter(|text| !text.is_empty()),
        pending: change.pending.clone(),
        change: Some(change),
    }
}

/// The paths of single entries report the findings of one entry, not a list.
fn of_one_entry(problem: Problem) -> Problem {
    match problem.document().findings.clone().and_then(|findings| findings.into_list().into_iter().next()) {
        Some(first) => problem.with_findings(RejectionFindings::One(Box::new(first))),
        None => problem,
    }
}

/// How often a change starts again because somebody else has written the entry at the same time.
const MAX_ATTEMPTS: u32 = 5;
