//! Objects for sidecars of the previous release to entries that they cannot read. Their own votes are not enough: they may be
//! silent or not be asked, and an instance does not know that the policy of its service can concern it.

use std::collections::HashSet;

use outrigger_api::shared::Vote;
use outrigger_config::{Record, RecordKind, Succession};
use outrigger_membership::Facts;

/// The changed entries that older sidecars cannot read, or misread.
pub(super) struct NewSettings<'r> {
    /// Those with a setting of release 0.6.
    entries: Vec<(&'r Record, &'static str)>,
    /// The rules that deny by a wildcard.
    wildcards: Vec<&'r Record>,
    succession: Succession,
}

/// Why a sidecar cannot read an entry.
pub(super) struct Unreadable {
    reason: String,
    /// Whether the entry is the policy of its own service, or a rule about its callers.
    is_instance: bool,
}

impl<'r> NewSettings<'r> {
    pub(super) fn of(records: &'r [Record], changed: &HashSet<String>) -> Self {
        let changed = records.iter().filter(|record| changed.contains(&record.key()));
        let entries = changed.clone().filter_map(|record| Some((record, record.setting_of_0_6()?))).collect();
        let wildcards = changed.filter(|record| record.denying_wildcard().is_some()).collect();
        Self { entries, wildcards, succession: Succession::of(records) }
    }

    /// `None` if the member with `facts` can read all entries that may apply to it.
    pub(super) fn unreadable_for(
        &self,
        facts @ Facts { service, node, tags, .. }: &Facts,
    ) -> Option<Unreadable> {
        if let Some(reason) =
            self.wildcards.iter().find_map(|rule| ignored_wildcard(rule, facts, &self.succession))
        {
            return Some(Unreadable { reason, is_instance: true });
        }
        if facts.knows_release_0_6() {
            return None;
        }
        let is_own = |record: &Record| {
            record.kind == RecordKind::Intention
                || (record.kind == RecordKind::Policy && record.name == *service)
        };
        let applying = self
            .entries
            .iter()
            .filter(|(record, _)| record.may_apply_to(&self.succession, service, node, tags));
        // The one that does the most harm.
        let (record, setting) = applying.min_by_key(|(record, _)| (!record.denies(), !is_own(record)))?;
        let key = record.key();
        let effect = match (record.denied_if_invalid(), record.kind) {
            (Some(callers), _) => format!("deny everything to {callers}, at every port, because of `{key}`"),
            (None, RecordKind::Intention) => {
                format!("ignore `{key}`, and so deny what only this rule allows")
            }
            (None, _) => format!("ignore all of `{key}`"),
        };
        let reason = format!(
            "it runs a release before 0.6, which does not know `{setting}` and would {effect}; upgrade it first"
        );
        Some(Unreadable { reason, is_instance: is_own(record) })
    }
}

/// Why the member with `facts` applies `rule` without denying what it says; `None` unless it does.
pub(super) fn ignored_wildcard(rule: &Record, facts: &Facts, succession: &Succession) -> Option<String> {
    if facts.knows_release_0_7() {
        return None;
    }
    let meaning = rule.denying_wildcard()?;
    rule.may_apply_to(succession, &facts.service, &facts.node, &facts.tags).then(|| {
        format!(
            "it runs a release before 0.7, which takes the wildcard in `{}` literally and denies nothing by it; write `{meaning}`",
            rule.key()
        )
    })
}

impl Unreadable {
    /// The vote of the sidecar with `facts`. `own` is the one that it has given, if it was asked.
    pub(super) fn vote(self, facts: &Facts, own: Option<&Vote>) -> Vote {
        // It also rejects unknown keys in entries that are for others.
        let is_unconcerned = own.is_some_and(|vote| !vote.concerned && vote.vote != "untold");
        let concerned = self.is_instance || !is_unconcerned;
        Vote {
            node: facts.node.to_string(),
            service: facts.service.to_string(),
            vote: if concerned { "no" } else { "yes" }.to_owned(),
            reason: concerned.then_some(self.reason),
            concerned,
            findings: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{audience::tests::facts, json::parsed};
    use outrigger_types::{ALL_FEATURES, FEATURES, Tags};

    /// The vote of a member on `policies/pdf`, if it is replaced. `own` is its own vote, and whether it is concerned.
    fn vote(text: &'static str, member: &Facts, own: Option<(&str, bool)>) -> Option<String> {
        let records = [Record::from_key("policies/pdf", text.into()).unwrap()];
        let unreadable = NewSettings::of(&records, &[records[0].key()].into()).unreadable_for(member)?;
        let own: Option<Vote> = own
            .map(|(vote, concerned)| parsed(&json!({ "node": "a", "vote": vote, "concerned": concerned })));
        Some(unreadable.vote(member, own.as_ref()).vote)
    }

    #[test]
    fn older_instances_and_callers_object_to_a_new_key_whatever_they_say() {
        for (service, own, expected) in [
            ("pdf", Some(("no", false)), "no"),
            ("web", Some(("no", true)), "no"),
            ("web", Some(("silent", true)), "no"),
            ("web", None, "no"),
            ("web", Some(("no", false)), "yes"),
        ] {
            let found = vote("concurrency: { limit: 4 }", &facts(service, "eu"), own);
            assert_eq!(found.as_deref(), Some(expected), "{service} {own:?}");
        }
    }

    #[test]
    fn the_objection_to_a_rule_says_what_would_be_denied() {
        let reason = |text: &'static str, service| {
            let records = [Record::from_key("intentions/a", text.into()).unwrap()];
            let unreadable =
                NewSettings::of(&records, &[records[0].key()].into()).unreadable_for(&facts(service, "eu"));
            unreadable.map(|one| one.reason).unwrap_or_default()
        };
        for (text, expected) in [
            ("{ source: web, destination: pdf, action: deny, ports: [1] }", "would deny everything to `web`"),
            (
                "{ source: '*', destination: pdf, action: deny, except: { sources: [a] } }",
                "everything to every caller",
            ),
            (
                "{ source: web, destination: pdf, action: allow, ports: [1] }",
                "deny what only this rule allows",
            ),
        ] {
            assert!(reason(text, "pdf").contains(expected), "{text}");
            assert_eq!(reason(text, "web"), "");
        }
    }

    #[test]
    fn a_sidecar_of_release_0_6_objects_to_a_wildcard_that_denies() {
        let member = |service, features: &str| Facts {
            tags: Tags::new([(FEATURES.to_owned(), features.to_owned())]),
            ..facts(service, "eu")
        };
        for rule in [
            "{ source: web, destination: pdf, action: deny, permissions: [{ path: /admin/* }] }",
            "{ source: web, destination: pdf, action: allow, except: { permissions: [{ path_prefix: /admin/* }] } }",
        ] {
            let records = [Record::from_key("intentions/a", rule.into()).unwrap()];
            let settings = NewSettings::of(&records, &[records[0].key()].into());

            let objection = settings.unreadable_for(&member("pdf", "r6")).unwrap();
            assert!(objection.reason.ends_with("write `path_prefix: /admin`"), "{}", objection.reason);
            assert!(settings.unreadable_for(&member("web", "r6")).is_none());
            assert!(settings.unreadable_for(&member("pdf", ALL_FEATURES)).is_none());
        }
    }

    #[test]
    fn nobody_objects_for_a_sidecar_that_can_read_what_applies_to_it() {
        let old = facts("pdf", "eu");
        let new = Facts { tags: Tags::new([(FEATURES.to_owned(), ALL_FEATURES.to_owned())]), ..old.clone() };
        assert_eq!(vote("concurrency: { limit: 4 }", &new, None), None);
        assert_eq!(vote("timeout: 1s", &old, None), None);
        assert_eq!(vote("{ wait_for_instance: 1s, only: { zones: [us] } }", &old, None), None);
    }
}
