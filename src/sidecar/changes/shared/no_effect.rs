//! Finds written entries that have no effect. Each sidecar tests the causes that it can judge. One holds if a sidecar confirms
//! it and none refutes it.

use std::collections::{BTreeMap, HashSet};

use super::limit_effect::Flow;
use crate::preview::Cause;
use outrigger_api::shared::HiddenPart;
use outrigger_config::{CombinedConfig, Config, Diff, Record, RecordKind, RecordStatus};
use outrigger_policy::route::OUTBOUND_LISTENER;
use outrigger_process::{records::RecordState, state::Running};

/// Whether each cause holds at one sidecar, for the entries that apply there before or after the change. Causes are names, so
/// that those of later releases do no harm.
pub(super) type Verdicts = BTreeMap<String, BTreeMap<String, bool>>;

/// Tests the `changed` of `records`, which lead to `proposed`.
pub(super) fn judge(
    running: &Running,
    (records, proposed): (&[Record], &CombinedConfig),
    changed: &HashSet<String>,
    flows: &[Flow<'_>],
) -> Verdicts {
    let (current, directory) = (&*running.bundle, &proposed.bundle.directory);
    let mut next = Config { directory: directory.clone(), ..current.clone() };
    next.reuse(current);
    let is_same = Diff::between(current, &next).is_empty();
    let verdicts = |(record, status): (&Record, &RecordStatus)| {
        let old =
            running.shared.find(record.kind, &record.name).filter(|old| old.state != RecordState::Elsewhere);
        if old.is_none() && matches!(status, RecordStatus::NotApplicable) {
            return None;
        }
        let has_new_list = record.has_egress() && directory.local.egress != current.directory.local.egress;
        let timeout = (record.kind == RecordKind::Policy).then(|| record.field("timeout")).flatten();
        let timeout =
            timeout.filter(|new| old.and_then(|old| old.record.field("timeout")).as_ref() != Some(new));
        let is_overridden =
            timeout.and_then(|text| humantime::parse_duration(&text).ok()).and_then(|timeout| {
                let own =
                    flows.iter().filter(|flow| record.is_default() || flow.labels.service == record.name);
                own.map(|flow| flow.calls[1].timeout.unwrap_or_default() != timeout).min()
            });
        let is_in_vain = (record.kind == RecordKind::Intention).then(|| next.denies_in_vain(&record.name));
        let causes = [
            (Cause::NoSidecar, Some(false)),
            // An entry that becomes shadowed loses the effect that it had.
            (Cause::Shadowed, Some(old.is_none() && status.shadowed_by().is_some())),
            (Cause::Uncaptured, has_new_list.then_some(directory.passthrough.is_none())),
            (Cause::Unprotected, is_in_vain.flatten()),
            (Cause::Overridden, is_overridden),
            (Cause::Same, Some(is_same)),
        ];
        let causes =
            causes.into_iter().filter_map(|(cause, holds)| Some((cause.as_str().to_owned(), holds?)));
        let listeners =
            record.listeners().into_iter().filter(|name| current.listeners.entry_point(name).is_some());
        Some((record.key(), causes.chain(listeners.map(|name| (lack_of(&name), false))).collect()))
    };
    records
        .iter()
        .zip(&proposed.statuses)
        .filter(|(record, _)| is_judged(record, changed))
        .filter_map(verdicts)
        .collect()
}

/// The cause for each entry without effect, given the verdicts of all sidecars that the change concerns.
pub(super) fn total(
    records: &[Record],
    changed: &HashSet<String>,
    all: &[&Verdicts],
) -> BTreeMap<String, String> {
    let cause = |key: String| {
        let holds = |cause: &Cause| {
            let verdicts = all.iter().filter_map(|one| one.get(&key)?.get(cause.as_str()).copied());
            verdicts.min().unwrap_or(*cause == Cause::NoSidecar)
        };
        let cause = Cause::ALL.into_iter().find(holds)?;
        Some((key, cause.as_str().to_owned()))
    };
    records.iter().filter(|record| is_judged(record, changed)).map(Record::key).filter_map(cause).collect()
}

/// The listeners that the changed routes name and no sidecar has, given the verdicts of all.
pub(super) fn missing_listeners(
    records: &[Record],
    changed: &HashSet<String>,
    all: &[&Verdicts],
) -> Vec<HiddenPart> {
    let mut parts = Vec::new();
    for record in records.iter().filter(|record| is_judged(record, changed)) {
        let key = record.key();
        let exists = |name: &str| {
            all.iter().filter_map(|one| one.get(&key)).any(|one| one.contains_key(&lack_of(name)))
        };
        let missing =
            record.listeners().into_iter().filter(|name| name != OUTBOUND_LISTENER && !exists(name));
        parts.extend(missing.map(|name| HiddenPart {
            key: key.clone(),
            cause: Cause::NoSidecar.as_str().to_owned(),
            reason: format!("none of its sidecars has a listener `{name}` with routes"),
            ..HiddenPart::default()
        }));
    }
    parts
}

/// The cause that a sidecar with this listener refutes.
fn lack_of(listener: &str) -> String {
    format!("no_listener:{listener}")
}

fn is_judged(record: &Record, changed: &HashSet<String>) -> bool {
    record.kind != RecordKind::Canary && changed.contains(&record.key())
}

/// Larger changes are not judged, so that votes stay short.
pub(super) const MAX_ENTRIES: usize = 100;
