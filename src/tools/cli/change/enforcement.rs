//! The exit code after a change of access rules or of allowed hosts: 8 unless each running sidecar that it concerns enforces it.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;

use super::outcome::{AppliedBy, check_applied};
use outrigger_api::shared::{SharedChange, SharedEntry, SharedLog, SharedLogItem, SidecarStanding};
use outrigger_config::{Record, RecordKind};
use outrigger_console::{
    admin::{AdminArgs, printable},
    columns::cell,
    exit,
    failure::Failure,
    output::Output,
};

/// The entries of a change that say who may call whom.
#[derive(Debug, Default, PartialEq)]
pub(super) struct AccessChange {
    keys: Vec<String>,
    /// Those of rules that deny. A sidecar that rejects one denies everything to its source, so the denial is in force.
    denials: Vec<String>,
    /// Whether a call may be denied that was allowed.
    may_deny: bool,
}

impl AccessChange {
    pub(super) fn of_change(change: &SharedChange) -> Self {
        let mut access = Self::default();
        for item in &change.items {
            let texts = [&item.before, &item.after]
                .map(|side| Some(side.as_ref()?.content.value.as_deref().unwrap_or_default()));
            access.add(&item.key, texts);
        }
        access
    }

    /// Of the write of `text`, also if the entry had it already: a second attempt must not succeed only because of the first.
    pub(super) fn of_entry(written: &SharedEntry, text: &str) -> Self {
        match written.change.as_ref().filter(|change| !change.items.is_empty()) {
            Some(change) => Self::of_change(change),
            None => {
                let mut access = Self::default();
                access.add(&written.key, [None, Some(text)]);
                access
            }
        }
    }

    fn add(&mut self, key: &str, texts: [Option<&str>; 2]) {
        let [before, after] =
            texts.map(|text| Record::from_key(key, Bytes::copy_from_slice(text?.as_bytes())));
        if key.starts_with(RecordKind::Intention.prefix()) {
            self.denials.extend(after.as_ref().filter(|rule| rule.denies()).map(|_| key.to_owned()));
            self.may_deny |=
                before.is_some_and(|rule| !rule.denies()) || after.is_some_and(|rule| rule.denies());
            self.keys.push(key.to_owned());
            return;
        }
        let hosts =
            |policy: Option<Record>| Some(policy.filter(Record::has_egress)?.to_json()?["egress"].take());
        if hosts(before) != hosts(after) {
            self.keys.push(key.to_owned());
        }
    }

    /// Why `sidecar` does not enforce it; `None` if it does, or need not.
    fn obstacle(&self, sidecar: &SidecarStanding) -> Option<String> {
        let reason = |otherwise: &str| Some(sidecar.reason.as_deref().unwrap_or(otherwise).to_owned());
        let rejected = sidecar
            .left_out
            .iter()
            .flatten()
            .find(|entry| self.keys.contains(&entry.key) && !self.denials.contains(&entry.key));
        match (&*sidecar.state, rejected) {
            _ if sidecar.access == Some(false) => None,
            ("elsewhere", _) => None,
            ("behind", _) => reason("it has not got the change from the servers"),
            ("silent", _) => reason("it does not respond"),
            ("untold", _) => Some("its release cannot tell".to_owned()),
            ("no_store", _) => Some("it does not use this store".to_owned()),
            (_, Some(entry)) => Some(format!("it rejects `{}`: {}", entry.key, entry.reason)),
            (_, None) => sidecar.unenforced.clone().filter(|_| self.may_deny),
        }
    }
}

/// Fails if `applied_by` names a sidecar that does not enforce `access`, or could not be found out. With `--wait 0s`, the user
/// has declined to know.
pub(super) fn ensure_enforced(applied_by: Option<&AppliedBy>, access: &AccessChange) -> Result<(), Failure> {
    let Some(applied_by) = applied_by.filter(|_| !access.keys.is_empty()) else { return Ok(()) };
    let sidecars = applied_by.sidecars.iter().flat_map(|list| &list.items);
    let line = |one: &SidecarStanding| {
        Some(format!("\n  {}: {}", cell(&one.node), printable(&access.obstacle(one)?)))
    };
    let mut lines: Vec<String> = sidecars.filter_map(line).collect();
    if lines.len() > MAX_NAMED {
        let more = lines.split_off(MAX_NAMED).len();
        lines.push(format!("\n  and {more} more"));
    }
    let error = match (applied_by.is_unknown, lines.is_empty()) {
        (true, _) => "the change is saved, but it is not known whether the sidecars enforce it".to_owned(),
        (false, false) => format!("the change is saved, but not enforced by:{}", lines.concat()),
        (false, true) => return Ok(()),
    };
    Err(Failure::new(exit::TIMED_OUT, error)
        .with_hint("when that is mended, check with the same command, or with `outrigger state sidecars`"))
}

/// For an `apply` that had nothing to do: checks the last change of its rules, which an earlier attempt may have made. `entries`
/// are the texts in its files.
pub(super) fn ensure_last_enforced(
    admin: &AdminArgs,
    entries: &BTreeMap<String, String>,
    owner: Option<&str>,
    wait: Duration,
) -> Result<(), Failure> {
    // Reading the history is a courtesy: this run has changed nothing.
    let Ok(log) = admin.get::<SharedLog>("/v1/state/log") else { return Ok(()) };
    let is_own = |item: &&SharedLogItem| {
        let by = item.change.bundle.as_ref().and_then(|note| note.owner.as_deref());
        entries.contains_key(&item.key) || (owner.is_some() && by == owner)
    };
    let own = || log.items.iter().filter(is_own);
    let Some(revision) = own().next().map(|item| item.change.revision) else { return Ok(()) };
    let mut access = AccessChange::default();
    for item in own().filter(|item| item.change.revision == revision) {
        access.add(&item.key, [None, entries.get(&item.key).map(String::as_str)]);
    }
    let applied_by =
        (!access.keys.is_empty()).then(|| check_applied(admin, None, revision, wait, Output::Json));
    ensure_enforced(applied_by.as_ref(), &access)
}

const MAX_NAMED: usize = 20;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::change::json::parsed;

    const ALLOW: &str = "{ source: web, action: allow }";
    const DENY: &str = "{ source: web, action: deny }";

    fn change(key: &str, texts: [Option<&str>; 2]) -> AccessChange {
        let mut access = AccessChange::default();
        access.add(key, texts);
        access
    }

    #[test]
    fn only_rules_and_lists_of_hosts_change_access() {
        let hosts = "egress: { hosts: [a.example] }";
        for (key, texts, expected) in [
            ("intentions/a", [None, Some(ALLOW)], true),
            ("policies/a", [Some(hosts), None], true),
            ("policies/a", [Some(hosts), Some("{ timeout: 1s, egress: { hosts: [a.example] } }")], false),
            ("routes/a", [None, Some("service: a")], false),
        ] {
            assert_eq!(!change(key, texts).keys.is_empty(), expected, "{key} {texts:?}");
        }
    }

    #[test]
    fn an_audit_stands_in_the_way_only_of_a_change_that_may_deny_a_call() {
        let auditing: SidecarStanding = parsed(&json!({ "state": "applied", "unenforced": "audit" }));
        for (texts, expected) in [
            ([None, Some(ALLOW)], false),
            ([Some(DENY), None], false),
            ([None, Some(DENY)], true),
            ([Some(ALLOW), None], true),
            ([Some(ALLOW), Some(ALLOW)], true),
        ] {
            assert_eq!(change("intentions/a", texts).obstacle(&auditing).is_some(), expected, "{texts:?}");
        }
    }

    #[test]
    fn a_sidecar_counts_unless_it_has_the_change_or_only_other_entries_concern_it() {
        let counts = |sidecar: Value| {
            change("intentions/a", [None, Some(ALLOW)]).obstacle(&parsed(&sidecar)).is_some()
        };
        let rejected =
            |key| json!({ "state": "current", "left_out": [{ "key": key, "revision": 1, "reason": "no" }] });
        assert!(
            ["behind", "silent", "untold", "no_store"].iter().all(|state| counts(json!({ "state": state })))
        );
        assert!(counts(rejected("intentions/a")) && !counts(rejected("routes/a")));
        assert!(
            !counts(json!({ "state": "silent", "access": false })) && !counts(json!({ "state": "applied" }))
        );
    }
}
