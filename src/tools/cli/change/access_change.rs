//! Finds the access rules, the lists of allowed hosts and the rate limits in a change, and judges whether a sidecar enforces them.

use bytes::Bytes;

use outrigger_api::shared::{EntryDifference, SharedChange, SharedEntry, SidecarStanding};
use outrigger_config::{Record, RecordKind};
use outrigger_process::cut_off;

/// The entries of a change that say who may call whom.
#[derive(Debug, Default, PartialEq)]
pub(super) struct AccessChange {
    pub(super) keys: Vec<String>,
    /// Those of rules that deny. A sidecar that rejects one denies everything to its source, so the denial is in force.
    denials: Vec<String>,
    /// Whether a call may be denied that was allowed.
    may_deny: bool,
    /// Whether it writes a list of allowed hosts that is meant to deny calls.
    limits_hosts: bool,
    /// The destination of each rate limit that it writes; `None` for one that may apply to several services.
    rate_limited: Vec<Option<String>>,
}

impl AccessChange {
    pub(super) fn of_change(change: &SharedChange) -> Self {
        Self::of_differences(&change.items)
    }

    pub(super) fn of_differences<'a>(items: impl IntoIterator<Item = &'a EntryDifference>) -> Self {
        let mut access = Self::default();
        for item in items {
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

    /// Includes the change of `key` between `texts`, if it is one of access.
    pub(super) fn add(&mut self, key: &str, texts: [Option<&str>; 2]) {
        let [before, after] =
            texts.map(|text| Record::from_key(key, Bytes::copy_from_slice(text?.as_bytes())));
        if key.starts_with(RecordKind::Intention.prefix()) {
            self.denials.extend(after.as_ref().filter(|rule| rule.denies()).map(|_| key.to_owned()));
            self.may_deny |=
                before.is_some_and(|rule| !rule.denies()) || after.is_some_and(|rule| rule.denies());
            self.keys.push(key.to_owned());
            return;
        }
        if key.starts_with(RecordKind::Limit.prefix()) {
            self.rate_limited.extend(after.map(|limit| limit.sole_destination()));
            return;
        }

        let hosts =
            |policy: Option<Record>| Some(policy.filter(Record::has_egress)?.to_json()?["egress"].take());
        let new_hosts = hosts(after);
        if hosts(before) != new_hosts {
            self.limits_hosts |= new_hosts.is_some_and(|list| list["mode"] != "audit");
            self.keys.push(key.to_owned());
        }
    }

    /// Whether the change has nothing that a sidecar must enforce.
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.rate_limited.is_empty()
    }

    /// Whether `sidecar` lacks it, but may only be slow or starting.
    pub(super) fn awaits(&self, sidecar: &SidecarStanding) -> bool {
        let is_slow = matches!(&*sidecar.state, "behind" | "silent")
            && sidecar.reason.as_deref() != Some(cut_off::REASON);
        is_slow && self.access_obstacle(sidecar).is_some()
    }

    /// Why `sidecar` does not enforce it; `None` if it does, or need not.
    pub(super) fn obstacle(&self, sidecar: &SidecarStanding) -> Option<String> {
        self.access_obstacle(sidecar).or_else(|| self.rate_limit_obstacle(sidecar))
    }

    /// A sidecar that is late with a rate limit gets it soon, but callers who go around the sidecar never meet it.
    fn rate_limit_obstacle(&self, sidecar: &SidecarStanding) -> Option<String> {
        let is_for_sidecar = |destination: &Option<String>| {
            destination.as_ref().is_none_or(|service| *service == sidecar.service)
        };
        if sidecar.state == "elsewhere" || !self.rate_limited.iter().any(is_for_sidecar) {
            return None;
        }
        sidecar.inbound_bypass.clone()
    }

    fn access_obstacle(&self, sidecar: &SidecarStanding) -> Option<String> {
        if self.keys.is_empty() {
            return None;
        }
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
            ("differs", _) => reason("it keeps an entry that the store has lost"),
            ("silent", _) => reason("it does not respond"),
            ("untold", _) => Some("its release cannot tell".to_owned()),
            ("no_store", _) => Some("it does not use this store".to_owned()),
            (_, Some(entry)) => Some(format!("it rejects `{}`: {}", entry.key, entry.reason)),
            _ if self.may_deny && sidecar.unenforced.is_some() => sidecar.unenforced.clone(),
            _ if self.limits_hosts => sidecar.outbound_bypass.clone(),
            _ => None,
        }
    }
}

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
    fn a_way_around_the_sidecar_stands_in_the_way_only_of_a_restriction_that_it_avoids() {
        let standing = |field: &str| parsed(&json!({ "state": "current", "service": "shop", field: "open" }));
        let sidecars: [SidecarStanding; 2] = ["inbound_bypass", "outbound_bypass"].map(standing);
        let hosts = "egress: { hosts: [a.example] }";
        let limit = "{ rate: 1/s, destination: shop }";

        for (key, texts, expected) in [
            ("ratelimits/a", [None, Some(limit)], [true, false]),
            ("ratelimits/a", [None, Some("{ rate: 1/s, destination: web }")], [false, false]),
            ("ratelimits/a", [Some(limit), None], [false, false]),
            ("policies/shop", [None, Some(hosts)], [false, true]),
            ("policies/shop", [None, Some("egress: { hosts: [], mode: audit }")], [false, false]),
            ("policies/shop", [Some(hosts), None], [false, false]),
        ] {
            let access = change(key, texts);
            let found = sidecars.each_ref().map(|sidecar| access.obstacle(sidecar).is_some());
            assert_eq!(found, expected, "{key} {texts:?}");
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
