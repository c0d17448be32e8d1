//! Carries out every change of routes, rules, policies and rate limits: validates it here, lets the sidecars that it
//! concerns vote, and writes it with its note if none objects.

use std::sync::Arc;

use http::Request;
use serde::de::DeserializeOwned;

use super::{
    bundle::count_votes,
    ownership::Conflict,
    plan::{ExtraWrite, Plan},
    rollout::PreparedRollout,
    with_timeout,
};
use crate::backend::{SharedBackend, Silence, VoteResult};
use outrigger_admin::{
    Problem, UnknownNames,
    body::{Body, parse, read_escaped_body},
    response::{self, AdminResponse},
};
use outrigger_api::shared::{ChangeNote, SharedChange, SharedRevert, Vote};
use outrigger_store::Store;
use outrigger_store_core::key::Key;
use outrigger_types::RecordKind;

/// The change or its rejection, and the result for the audit log: keys and nodes, but no text of an entry.
pub(super) type AuditedResponse = (Result<SharedChange, Problem>, String);

/// Parses a command, carries out what `propose` makes of it, and describes it with `describe` for the audit log.
/// `expected` describes the body in errors.
pub(super) async fn handle<O: DeserializeOwned, F: Future<Output = Result<Proposal, Problem>>>(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    request: Request<Body>,
    expected: &str,
    describe: fn(&O) -> String,
    propose: impl FnOnce(O) -> F,
) -> Result<AdminResponse, Problem> {
    if request.uri().query().is_some_and(|query| !query.is_empty()) {
        return Err(Problem::bad_request("this path takes no query; use the body"));
    }
    let command: O = parse(&read_escaped_body(request).await?, expected)?;
    let description = describe(&command);
    let result = async {
        let proposal = with_timeout(propose(command)).await?;
        let to = proposal.bundle.to;
        let (change, outcome) = proposal.execute(backend, store).await?;
        Ok((change.map_or_else(|problem| problem.to_response(), |change| respond(change, to)), outcome))
    };
    let result = result.await;
    Ok(response::with_outcome(&description, result))
}

/// A proposed change.
pub(super) struct Proposal {
    pub(super) plan: Plan,
    /// An additional key of the transaction.
    pub(super) extra: Option<ExtraWrite>,
    pub(super) conflicts: Vec<Conflict>,
    /// Note for the history.
    pub(super) bundle: ChangeNote,
    /// The response.
    pub(super) document: SharedChange,
    /// The rollout that brings the change to the sidecars in rings; `None` changes all at once.
    pub(super) start: Option<PreparedRollout>,
    pub(super) mode: ApplyMode,
}

/// How to carry out a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ApplyMode {
    /// Make all checks, but write nothing. Objections and conflicts are then part of the response.
    pub(super) is_dry_run: bool,
    /// Write despite objections, conflicts and unknown names.
    pub(super) is_forced: bool,
    /// Whether a change that is not forced may name services without a member.
    pub(super) unknown_names: UnknownNames,
    /// What stops a change that is not forced.
    pub(super) vetoes: Vetoes,
}

/// What stops a change. A conflict with another writer does, except for [`Vetoes::None`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Vetoes {
    /// A sidecar rejects it, or is alive and does not respond.
    RejectionOrSilence,
    /// A sidecar rejects it.
    Rejection,
    /// Nothing does.
    None,
}

impl Proposal {
    pub(super) async fn execute(
        self,
        backend: &Arc<dyn SharedBackend>,
        store: &Store,
    ) -> Result<AuditedResponse, Problem> {
        let Self { plan, extra, conflicts, mut bundle, mut document, start, mode } = self;
        let (unknown, vetoes) = match mode.is_forced {
            true => (UnknownNames::Accepted, Vetoes::None),
            false => (mode.unknown_names, mode.vetoes),
        };
        let silence =
            if vetoes == Vetoes::RejectionOrSilence { Silence::AwaitVerdict } else { Silence::Report };
        let (mut entries, mut changed) = plan.result_entries();
        // The error quotes entries, but the audit log contains only keys.
        match Arc::clone(backend).check_all_shared(entries.clone(), changed.clone(), unknown).await {
            Ok(warnings) => (document.warnings, document.findings) = (warnings.text, warnings.findings),
            Err(problem) => return Ok((Err(problem), "rejected by this sidecar".to_owned())),
        }
        if plan.keys.is_empty() && extra.is_none() {
            return Ok((Ok(document), "no changes".to_owned()));
        }
        // Also before a real change: it then fails for the same reason as its dry run, and before all sidecars work.
        let rollout = start.as_ref().map(PreparedRollout::write).transpose()?;
        plan.rehearse(store, extra.as_ref(), rollout).await?;
        let may_object = !mode.is_dry_run && vetoes != Vetoes::None;
        if may_object && !conflicts.is_empty() {
            return Err(conflict_problem(&conflicts, USE_FORCE));
        }
        document.conflicts = conflicts.iter().map(Conflict::to_document).collect();
        let mut sidecars = Vec::new();
        if plan.concerns_sidecars() {
            entries.retain(|(key, _)| RecordKind::from_key(key).is_some());
            changed.retain(|key| RecordKind::from_key(key).is_some());
            let VoteResult { poll, own_node, is_concerned } =
                Arc::clone(backend).vote(entries, changed, silence).await?;
            sidecars.extend(poll.votes.iter().map(|vote| (vote.node.clone(), vote.concerned)));
            if poll.votes.iter().all(|vote| vote.node != own_node) {
                sidecars.push((own_node, is_concerned));
            }
            document.poll = Some(poll);
        }
        let objections = collect_objections(document.votes(), vetoes);
        if may_object && !objections.is_empty() {
            // If this sidecar has lost the quorum during the vote, that is the cause, not those that it cannot reach.
            if document.votes().iter().all(|vote| vote.vote != "no") {
                plan.rehearse(store, extra.as_ref(), None).await?;
            }
            return Ok(rejection(&objections, document.votes(), document.warnings.as_deref()));
        }
        if mode.is_dry_run {
            return Ok((Ok(document), "tried".to_owned()));
        }
        bundle.votes = count_votes(document.votes());
        (bundle.entries, bundle.forced) = (plan.keys.len(), mode.is_forced);
        let (revision, prefix) = match start {
            Some(start) => {
                (start.begin(backend, store, (&mut document, &sidecars), &bundle).await?, "rollout from ")
            }
            None => (plan.commit(backend, store, &mut document, (extra, &bundle)).await?, ""),
        };
        let keys = abridged(plan.keys.iter().map(Key::to_string).collect(), ", ");
        Ok((Ok(document), format!("{prefix}revision {revision}: {keys}")))
    }
}

/// Joins the first items, and counts the others.
fn abridged(mut items: Vec<String>, separator: &str) -> String {
    if items.len() > MAX_LISTED {
        let more = items.split_off(MAX_LISTED).len();
        items.push(format!("and {more} more"));
    }
    items.join(separator)
}

/// Most keys in a line of the audit log. The history has all.
const MAX_LISTED: usize = 128;

/// Responds with the result of an apply, or of a revert if there is a target revision.
fn respond(change: SharedChange, to: Option<u64>) -> AdminResponse {
    match to {
        Some(to) => response::document(&SharedRevert { to, change }),
        None => response::document(&change),
    }
}

pub(super) fn conflict_problem(conflicts: &[Conflict], remedy: &str) -> Problem {
    let lines: Vec<String> = conflicts.iter().map(Conflict::describe).collect();
    let detail = format!("nothing was changed because of conflicts ({remedy}): {}", abridged(lines, "; "));
    let items: Vec<_> = conflicts.iter().map(Conflict::to_document).collect();
    Problem::conflict(detail).with_conflicts(items)
}

/// What the author of a request can do about a conflict.
const USE_FORCE: &str = "to override, use `--force`, or `force` in a request";

/// A sidecar that objects to the change, with its reason.
pub(super) struct Objection {
    node: String,
    vote: String,
    reason: String,
}

pub(super) fn collect_objections(votes: &[Vote], vetoes: Vetoes) -> Vec<Objection> {
    let objection = |vote: &Vote| Objection {
        node: vote.node.clone(),
        vote: vote.vote.clone(),
        reason: vote.reason.as_deref().unwrap_or("no reason given").trim().to_owned(),
    };
    let is_veto = |vote: &&Vote| match vetoes {
        Vetoes::RejectionOrSilence => vote.is_against(),
        Vetoes::Rejection => vote.vote == "no",
        Vetoes::None => false,
    };
    votes.iter().filter(is_veto).map(objection).collect()
}

/// Rejects the change. The reasons quote entries, so they are in the response but not in the audit log. The `warnings`
/// of this sidecar may explain them, for example that the others run an older release.
pub(super) fn rejection(objections: &[Objection], votes: &[Vote], warnings: Option<&str>) -> AuditedResponse {
    let summary = crate::refusal::summary(objections.iter().map(|one| &*one.vote));
    let reasons: Vec<String> = objections.iter().map(|one| format!("{}: {}", one.node, one.reason)).collect();
    let nodes: Vec<&str> = objections.iter().map(|one| &*one.node).collect();
    let warnings = warnings.map(|text| format!("\n{}", text.trim_end())).unwrap_or_default();
    let problem = Problem::conflict(format!("{summary}: {}{warnings}", reasons.join("; ")));
    (Err(problem.with_votes(votes.to_vec())), format!("{summary}: {}", nodes.join(", ")))
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use serde_json::json;

    use super::*;
    use crate::json::parsed;
    use outrigger_admin::response::Detail;

    #[test]
    fn no_and_silent_votes_count_against_and_only_the_caller_gets_the_reasons() {
        let votes = json!([
            { "node": "a", "vote": "yes" },
            { "node": "b", "vote": "no", "reason": "OR201: no `x`\n" },
            { "node": "c", "vote": "silent", "reason": "no answer in time" },
            { "node": "d", "vote": "untold" },
        ]);
        let votes: Vec<Vote> = parsed(&votes);
        assert_eq!([Vetoes::Rejection, Vetoes::None].map(|by| collect_objections(&votes, by).len()), [1, 0]);
        let against = collect_objections(&votes, Vetoes::RejectionOrSilence);
        assert_eq!(against.iter().map(|one| &*one.node).collect::<Vec<_>>(), ["b", "c"]);
        let (rejected, logged) = rejection(&against, &votes, None);
        let handle = rejected.unwrap_err().to_response();
        assert_eq!(handle.status(), StatusCode::CONFLICT);
        let document = &handle.extensions().get::<Detail>().unwrap().0;
        assert!(document.ends_with("reject it: b: OR201: no `x`; c: no answer in time"), "{document}");
        assert!(logged.ends_with("reject it: b, c"), "{logged}");
    }
}
