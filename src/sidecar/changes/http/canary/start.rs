//! Makes the first step of a canary from a request, and refuses one that the mesh cannot carry out. Does not write it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;

use super::{instances::Instances, parse_millis};
use crate::{
    backend::{MinuteCounts, SharedBackend, Silence},
    core::{
        canary::{Canary, CanaryState, OldResults},
        step_analysis::RequestStats,
    },
    preview::hidden_line,
    stored::read_all,
};
use outrigger_admin::{Problem, kv};
use outrigger_api::{
    shared::{RequestFilter, StartRequest},
    sidecar::RejectionFindings,
};
use outrigger_config::{Approval, Record, RecordKind, is_version_of};
use outrigger_rt::clock;
use outrigger_store::{Level, Store};
use outrigger_store_core::key::Key;
use outrigger_types::VersionTags;

/// Returns the canary of `service` that follows the stored one, `previous`, and lines of warnings.
pub(super) async fn canary(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    service: &str,
    previous: Option<Canary>,
    request: StartRequest,
) -> Result<(Canary, String), Problem> {
    let is_forced = request.force;
    let mut canary = first_step(request)?;
    if let Some(previous @ Canary { to, percent, .. }) = &previous {
        if previous.state.is_in_progress() {
            let detail = format!("the canary of `{service}` to `{to}` is at {percent} %; abort it first");
            return Err(Problem::conflict(detail));
        }
        canary = canary.after(previous);
    }
    canary.approved_by = approval(store, &canary);
    let to = &canary.to;
    if canary.from.as_ref() == Some(to) {
        return Err(Problem::conflict(format!("`{to}` already gets all requests for `{service}`")));
    }
    let Instances { old, new, .. } = Instances::of(backend, service, &canary).await?;
    let promoted = previous.filter(|one| one.state == CanaryState::Promoted && !one.is_by_tags());
    let mut warnings = String::new();
    let mut object = |problem: fn(&str) -> Problem, text: String, advice: &str| {
        warnings.extend(["warning: ", &text, "\n"]);
        if is_forced { Ok(()) } else { Err(problem(&format!("{text}; {advice}"))) }
    };
    if canary.is_by_tags() && new == 0 {
        let text = format!("no instance of `{service}` that can take requests has the tags `{to}`");
        object(invalid, text, "use `--force` if they will be started later")?;
    }
    if let Some(Canary { to: promoted, .. }) = &promoted {
        let text = format!("the requests that `{promoted}` gets now go back to `{service}`");
        let advice =
            format!("`{service}` has no instance, so start the canary of `{promoted}`, or use `--force`");
        object(conflict, text, &advice).or_else(|problem| if old == 0 { Err(problem) } else { Ok(()) })?;
    } else if canary.is_by_tags() && old == 0 {
        let text = format!("`{service}` has no instance of an old version to compare `{to}` with");
        object(conflict, text, "start one, or use `--force`")?;
    }
    if canary.approved_by == Approval::Nobody && has_shared_rules(store, service).await? {
        let text =
            format!("the shared rules for `{service}` do not apply at `{to}`, which has not approved that");
        object(conflict, text, &format!("start the canary on a sidecar of `{to}`, or use `--force`"))?;
    }
    if !canary.approved_by.is_operator() {
        let text =
            format!("without an operator token, rules that name `{service}` as a caller do not match `{to}`");
        warnings.extend(["warning: ", &text, "\n"]);
    }
    if canary.approved_by != Approval::Nobody && !canary.is_by_tags() && !is_version_of(service, to) {
        let text = format!(
            "of the rules about `{service}`, only those that deny apply to `{to}`, which is not named like `{service}-v2`"
        );
        warnings.extend(["warning: ", &text, "\n"]);
    }
    canary.awaits_instances = new == 0 && (is_forced || !canary.is_by_tags());
    if canary.percent == 100 {
        canary.before = Some(last_minute(backend, service, &canary).await?);
    }
    Ok((canary, warnings))
}

/// Lines of warnings about the routes of callers that would keep requests from the canary with this `key` and `text`.
pub(super) async fn hidden_parts(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    key: &Key,
    text: &Bytes,
) -> Result<String, Problem> {
    let mut entries = vec![(key.as_str().to_owned(), text.clone())];
    for kind in RecordKind::APPLIED {
        let stored = kv::with_timeout(read_all(store, kind.prefix(), Level::Strong)).await?;
        let others = stored.into_iter().filter(|(other, _)| other != key);
        entries.extend(others.map(|(key, entry)| (key.as_str().to_owned(), entry.value)));
    }
    let changed = [key.as_str().to_owned()].into();
    let result = Arc::clone(backend).vote(entries, changed, Silence::Report).await?;
    Ok(result.poll.hidden.iter().map(hidden_line).collect())
}

/// The most that this sidecar can approve. The leader of the store checks that.
fn approval(store: &Store, canary: &Canary) -> Approval {
    match store.embedded().and_then(|store| store.service_without_operator()) {
        Some(own) if own == canary.to => Approval::Target,
        Some(_) if !canary.is_by_tags() => Approval::Nobody,
        Some(_) | None => Approval::Operator,
    }
}

async fn has_shared_rules(store: &Store, service: &str) -> Result<bool, Problem> {
    let rules = kv::with_timeout(read_all(store, RecordKind::Intention.prefix(), Level::Strong)).await?;
    let mut rules = rules.into_iter().filter_map(|(key, entry)| Record::from_key(key.as_str(), entry.value));
    Ok(rules.any(|rule| rule.sole_destination().as_deref() == Some(service)))
}

/// Rejects the canary like any invalid entry, so that the command exits with 3.
fn invalid(text: &str) -> Problem {
    Problem::invalid(text).with_findings(RejectionFindings::Several { errors: 1, records: Vec::new() })
}

fn conflict(text: &str) -> Problem {
    Problem::conflict(text)
}

fn first_step(start: StartRequest) -> Result<Canary, Problem> {
    let canary = Canary {
        percent: start.steps.first().copied().unwrap_or_default(),
        every_ms: parse_millis("every", &start.every)?,
        max_p99_ms: start.max_p99.as_deref().map(|text| parse_millis("max_p99", text)).transpose()?,
        to: VersionTags::parse(&start.to).map_or(start.to, |tags| VersionTags::format(&tags)),
        approved_by: Approval::default(),
        from: None,
        without: Vec::new(),
        started_ms: Some(clock::wall_ms()),
        awaits_instances: false,
        before: None,
        steps: start.steps,
        max_error_percent: start.max_error_percent,
        min_requests: start.min_requests,
        state: CanaryState::Running,
        reason: None,
    };
    canary.validate().map_err(Problem::bad_request)?;
    Ok(canary)
}

/// The recent requests for `service`: the only baseline of a canary that leaves the old version none.
async fn last_minute(
    backend: &Arc<dyn SharedBackend>,
    service: &str,
    canary: &Canary,
) -> Result<OldResults, Problem> {
    let filter = RequestFilter { services: [service.to_owned()].into(), ..RequestFilter::default() };
    let mut all = RequestStats::default();
    for MinuteCounts { requests, errors, refused, waits } in
        Arc::clone(backend).request_stats(Some(filter)).await?.into_values()
    {
        all.add(&RequestStats { requests, errors, refused, waits });
    }
    let limit = canary.conditions().slow_limit(all.p99()).unwrap_or(Duration::MAX);
    Ok(OldResults::new(all.tally(limit), all.p99()))
}
