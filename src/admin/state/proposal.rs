//! Carries out a change of several entries, for `apply` and `revert`: validates it here, lets all other sidecars vote,
//! and writes it if none objects.

use std::sync::Arc;

use http::Request;
use hyper::body::Incoming;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{
    applied::Conflict,
    bundle::Bundle,
    in_time,
    plan::{Note, Plan},
    rollout::Start,
};
use crate::{
    admin::{
        Backend, Problem,
        answer::{self, AdminResponse},
        body::{escaped_body, parse},
    },
    store::{Store, core::key::Key},
};

/// A response, and the result for the audit log: keys and nodes, but no text of an entry.
type AuditedResponse = (AdminResponse, String);

/// Parses a command, carries out what `propose` makes of it, and describes it with `named` for the audit log.
/// `expected` describes the body in errors.
pub(super) async fn answer<O: DeserializeOwned, F: Future<Output = Result<Proposal, Problem>>>(
    backend: &Arc<dyn Backend>,
    store: &Store,
    request: Request<Incoming>,
    expected: &str,
    named: fn(&O) -> String,
    propose: impl FnOnce(O) -> F,
) -> Result<AdminResponse, Problem> {
    if request.uri().query().is_some_and(|query| !query.is_empty()) {
        return Err(Problem::bad_request("this path takes no query; use the body"));
    }
    let order: O = parse(&escaped_body(request).await?, expected)?;
    let named = named(&order);
    let done = match in_time(propose(order)).await {
        Ok(proposal) => proposal.execute(backend, store).await,
        Err(problem) => Err(problem),
    };
    Ok(answer::outcome(&named, done))
}

/// A proposed change.
pub(super) struct Proposal {
    pub(super) plan: Plan,
    /// An additional key of the transaction.
    pub(super) note: Option<Note>,
    pub(super) conflicts: Vec<Conflict>,
    /// Note for the history.
    pub(super) bundle: Bundle,
    /// The response.
    pub(super) told: Value,
    /// The rollout that brings the change to the sidecars in rings; `None` changes all at once.
    pub(super) start: Option<Start>,
    pub(super) mode: ApplyMode,
}

/// Whether to write the change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ApplyMode {
    /// Only report the effect.
    Try,
    /// Write it if no sidecar objects.
    IfAgreed,
    /// Write it despite objections.
    Force,
}

impl ApplyMode {
    pub(super) fn of(dry_run: bool, force: bool) -> Self {
        match (dry_run, force) {
            (true, _) => Self::Try,
            (false, false) => Self::IfAgreed,
            (false, true) => Self::Force,
        }
    }
}

impl Proposal {
    async fn execute(self, backend: &Arc<dyn Backend>, store: &Store) -> Result<AuditedResponse, Problem> {
        let Self { plan, note, conflicts, mut bundle, mut told, start, mode } = self;
        let (entries, changed) = plan.outcome();
        // The error quotes entries, but the audit log contains only keys.
        let checked = match Arc::clone(backend).check_all_shared(entries.clone(), changed.clone()).await {
            Ok(checked) => checked,
            Err(problem) => return Ok((problem.answer(), "rejected by this sidecar".to_owned())),
        };
        if !checked["warnings"].is_null() {
            told["warnings"] = checked["warnings"].clone();
        }
        if plan.keys.is_empty() && note.is_none() {
            return Ok((answer::ok(&told), "no changes".to_owned()));
        }
        if !conflicts.is_empty() {
            if mode == ApplyMode::IfAgreed {
                return Err(disputed(&conflicts));
            }
            told["conflicts"] = conflicts.iter().map(Conflict::to_json).collect();
        }
        let mut own = Value::Null;
        if !plan.keys.is_empty() {
            let mut said = Arc::clone(backend).vote(entries, changed).await?;
            own = said["own"].take();
            ["votes", "not_asked", "effect"].into_iter().for_each(|key| told[key] = said[key].take());
        }
        let against = against(&told["votes"]);
        match mode {
            ApplyMode::Try => return Ok((answer::ok(&told), "tried".to_owned())),
            ApplyMode::IfAgreed if !against.is_empty() => return Ok(refusal(&against, told["votes"].take())),
            ApplyMode::IfAgreed | ApplyMode::Force => {}
        }
        bundle.count(&told["votes"]);
        (bundle.entries, bundle.forced) = (plan.keys.len(), mode == ApplyMode::Force);
        let (revision, how) = match start {
            Some(start) => (start.begin(backend, store, (&mut told, &own), &bundle).await?, "rollout from "),
            None => (plan.commit(backend, store, &mut told, (note, &bundle)).await?, ""),
        };
        let keys: Vec<&str> = plan.keys.iter().map(Key::as_str).collect();
        Ok((answer::ok(&told), format!("{how}revision {revision}: {}", keys.join(", "))))
    }
}

fn disputed(conflicts: &[Conflict]) -> Problem {
    let lines: Vec<String> = conflicts.iter().map(Conflict::line).collect();
    let detail =
        format!("nothing was changed because of conflicts (use `force` to override): {}", lines.join("; "));
    let told: Value = conflicts.iter().map(Conflict::to_json).collect();
    Problem::conflict(detail).with("conflicts", told)
}

/// A sidecar that objects to the change, with its reason.
struct Objection {
    node: String,
    reason: String,
}

fn against(votes: &Value) -> Vec<Objection> {
    let items = votes.as_array().into_iter().flatten();
    let against = items.filter(|vote| matches!(vote["vote"].as_str(), Some("no" | "silent")));
    let word = |value: &Value| value.as_str().unwrap_or("no reason given").trim().to_owned();
    against.map(|vote| Objection { node: word(&vote["node"]), reason: word(&vote["reason"]) }).collect()
}

/// Rejects the change. The reasons quote entries, so they are in the response but not in the audit log.
fn refusal(against: &[Objection], votes: Value) -> AuditedResponse {
    let what = "nothing was changed, because some sidecars reject it";
    let reasons: Vec<String> = against.iter().map(|one| format!("{}: {}", one.node, one.reason)).collect();
    let nodes: Vec<&str> = against.iter().map(|one| &*one.node).collect();
    let problem = Problem::conflict(format!("{what}: {}", reasons.join("; ")));
    (problem.with("votes", votes).answer(), format!("{what}: {}", nodes.join(", ")))
}

#[cfg(test)]
mod tests {
    use http::StatusCode;
    use serde_json::json;

    use super::*;
    use crate::admin::answer::Detail;

    #[test]
    fn who_refuses_or_is_silent_is_against_and_only_whoever_asked_hears_why() {
        let votes = json!([
            { "node": "a", "vote": "yes" },
            { "node": "b", "vote": "no", "reason": "OR201: no `x`\n" },
            { "node": "c", "vote": "silent", "reason": "no answer in time" },
            { "node": "d", "vote": "untold" },
        ]);
        let against = against(&votes);
        assert_eq!(against.iter().map(|one| &*one.node).collect::<Vec<_>>(), ["b", "c"]);
        let (answer, logged) = refusal(&against, votes);
        assert_eq!(answer.status(), StatusCode::CONFLICT);
        let told = &answer.extensions().get::<Detail>().unwrap().0;
        assert!(told.ends_with("reject it: b: OR201: no `x`; c: no answer in time"), "{told}");
        assert!(logged.ends_with("reject it: b, c"), "{logged}");
    }
}
