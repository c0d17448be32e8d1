//! Decides which entry `intentions allow` and `deny` write.
//!
//! Both describe a rule in a few arguments, so they cannot repeat the *limits* of a stored one: its permissions, claims and the like.
//! Invariant: neither replaces a rule whose limits it would lose. `deny` then writes a rule *beside* it, and `allow` removes that one.

use std::collections::BTreeSet;

use serde_json::Value;

/// The rules that exist for one caller and service.
#[derive(Debug, Default)]
pub(super) struct Existing {
    /// The rule with the name that the command would write.
    pub(super) named: Option<StoredRule>,
    /// The revision of the rule that an earlier `deny` has written beside that one.
    pub(super) beside: Option<u64>,
    /// Whether the callers may have had less access before the denial than `allow` would give them, by rules with other names.
    pub(super) may_have_limits: bool,
}

/// A rule in the store.
#[derive(Debug)]
pub(super) struct StoredRule {
    pub(super) revision: u64,
    /// `None` unless its text is valid YAML.
    pub(super) keys: Option<Value>,
}

/// Who has chosen the name of the rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Naming {
    /// The command, from the caller, the ports and the service.
    Default,
    /// The user.
    Given,
}

/// What the command does. Each write holds only if its entry still has this revision; 0 if it must not exist.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Write(u64),
    WriteBeside(u64),
    RemoveBeside(u64),
    /// The rule that the denial stood beside is gone, so lifting the denial alone would allow nothing. The revision is the denial's.
    WriteAndRemoveBeside(u64),
    /// The named rule denies, and another one says what the caller may do without it.
    Remove(u64),
    /// The named rule has this key, which the command would lose.
    Refuse {
        revision: u64,
        limit: String,
    },
}

/// Returns the step that makes the `wanted` rule hold.
pub(super) fn decide(wanted: &Value, naming: Naming, existing: &Existing) -> Step {
    let denies = wanted["action"] == "deny";
    let limit = existing.named.as_ref().and_then(|stored| lost_limit(stored, wanted, naming));
    let revision = existing.named.as_ref().map_or(0, |stored| stored.revision);

    match (existing.beside, limit) {
        (Some(beside), _) if denies => Step::WriteBeside(beside),
        (Some(beside), _) if existing.named.is_none() && !existing.may_have_limits => {
            Step::WriteAndRemoveBeside(beside)
        }
        (Some(beside), _) => Step::RemoveBeside(beside),
        (None, Some(_)) if denies && naming == Naming::Default => Step::WriteBeside(0),
        (None, Some(limit)) => Step::Refuse { revision, limit },
        (None, None) if !denies && existing.is_denied() && existing.may_have_limits => Step::Remove(revision),
        (None, None) => Step::Write(revision),
    }
}

impl Existing {
    /// Whether the named rule denies.
    pub(super) fn is_denied(&self) -> bool {
        self.named
            .as_ref()
            .and_then(|stored| stored.keys.as_ref())
            .is_some_and(|keys| keys["action"] == "deny")
    }
}

/// Returns a key of `stored` that `wanted` does not repeat, and without which callers could do more, now or after a later `allow`.
fn lost_limit(stored: &StoredRule, wanted: &Value, naming: Naming) -> Option<String> {
    // Sidecars ignore what they cannot read.
    let keys = stored.keys.as_ref()?.as_object()?;
    let allows = keys.get("action").is_some_and(|action| action == "allow");
    let items =
        |list: &Value| list.as_array().into_iter().flatten().map(Value::to_string).collect::<BTreeSet<_>>();

    let is_lost = |(key, value): &(&String, &Value)| match key.as_str() {
        "name" | "action" => false,
        "source" | "destination" => naming == Naming::Default && **value != wanted[key.as_str()],
        "ports" => items(value) != items(&wanted["ports"]),
        "except" if value.get("permissions").is_some() => true,
        // The callers that a denial leaves out lose nothing with it.
        "except" if allows => {
            wanted["action"] != "allow"
                || !items(&value["sources"]).is_subset(&items(&wanted["except"]["sources"]))
        }
        "except" => false,
        _ => true,
    };
    keys.iter().find(is_lost).map(|(key, _)| key.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn rule(action: &str, more: &Value) -> Value {
        let mut rule = json!({ "source": "web", "destination": "shop", "action": action });
        rule.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        rule
    }

    fn stored(action: &str, more: &Value) -> Existing {
        Existing {
            named: Some(StoredRule { revision: 7, keys: Some(rule(action, more)) }),
            ..Existing::default()
        }
    }

    fn step(action: &str, existing: &Existing) -> Step {
        decide(&rule(action, &json!({})), Naming::Default, existing)
    }

    #[test]
    fn a_rule_without_limits_is_replaced() {
        assert_eq!(step("deny", &Existing::default()), Step::Write(0));
        assert_eq!(step("deny", &stored("allow", &json!({}))), Step::Write(7));
        assert_eq!(
            step("allow", &stored("deny", &json!({ "except": { "sources": ["a"] } }))),
            Step::Write(7)
        );
    }

    #[test]
    fn a_rule_with_limits_outlasts_deny_and_allow() {
        for (action, limits) in [
            ("allow", json!({ "permissions": [{ "path_prefix": "/products" }] })),
            ("allow", json!({ "role": "reader" })),
            ("allow", json!({ "claims": { "role": "admin" } })),
            ("allow", json!({ "ports": [8080] })),
            ("allow", json!({ "only": { "zones": ["eu"] } })),
            ("allow", json!({ "except": { "sources": ["batch"] } })),
            ("deny", json!({ "permissions": [{ "path_prefix": "/admin" }] })),
            ("deny", json!({ "destination": "*" })),
        ] {
            let existing = stored(action, &limits);
            assert_eq!(step("deny", &existing), Step::WriteBeside(0), "{limits}");
            assert!(matches!(step("allow", &existing), Step::Refuse { revision: 7, .. }), "{limits}");
            assert_eq!(
                step("allow", &Existing { beside: Some(9), ..existing }),
                Step::RemoveBeside(9),
                "{limits}"
            );
        }
    }

    #[test]
    fn allow_may_add_an_exception_but_not_drop_one() {
        let except = |sources: &[&str]| json!({ "except": { "sources": sources } });
        let allow = |sources| {
            decide(&rule("allow", &except(sources)), Naming::Default, &stored("allow", &except(&["a"])))
        };
        assert_eq!(allow(&["b", "a"]), Step::Write(7));
        assert_eq!(allow(&["b"]), Step::Refuse { revision: 7, limit: "except".to_owned() });
    }

    #[test]
    fn allow_writes_its_rule_if_the_limited_one_was_removed_during_a_denial() {
        let existing = Existing { beside: Some(9), ..Existing::default() };
        assert_eq!(step("allow", &existing), Step::WriteAndRemoveBeside(9));
        assert_eq!(step("allow", &Existing { may_have_limits: true, ..existing }), Step::RemoveBeside(9));
    }

    #[test]
    fn allow_only_lifts_a_denial_if_another_rule_limits_the_caller() {
        let existing = Existing { may_have_limits: true, ..stored("deny", &json!({})) };
        assert_eq!(step("allow", &existing), Step::Remove(7));
    }
}
