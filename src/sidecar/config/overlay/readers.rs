//! Which services may read a shared entry.
//!
//! An entry is *private* if `only.services` limits it, or if it is a rule or rate limit with a `destination` and conditions on
//! headers, whose values may be secrets. A private entry is for the services to which it may apply, and for the one that may write
//! it. All others are for every member. Zones, tags and node names hide nothing, because a member chooses its own.
//!
//! The invariant: an entry that may apply to a sidecar is readable by that sidecar's service.

use super::{
    Record, RecordKind, Succession,
    only::{self, ONLY},
    subject::DESTINATION,
};
use crate::tree::{Kind, Node};
use outrigger_types::kubernetes::namespace_of;

impl Record {
    /// Whether some services may not read it.
    pub fn is_private(&self) -> bool {
        self.selected_services().is_some() || self.private_destination().is_some()
    }

    /// Whether the members of `service` may read it, with the canaries in `succession`.
    pub fn is_readable_by(&self, service: &str, succession: &Succession) -> bool {
        let (services, destination) = (self.selected_services(), self.private_destination());
        if (services.is_none() && destination.is_none()) || self.is_owned_by(service) {
            return true;
        }

        let may_apply = |name: &str, namespace: Option<&str>| {
            services.is_none_or(|services| only::may_select(services, name, namespace))
                && destination
                    .is_none_or(|pattern| only::own_name_matches(pattern, name, namespace) != Some(false))
        };
        // Only the sidecar itself knows whether the end of its name is a namespace.
        let mut names = succession.names(service).into_iter();
        names.any(|name| may_apply(name, None) || may_apply(name, namespace_of(service)))
    }

    fn is_owned_by(&self, service: &str) -> bool {
        (self.kind == RecordKind::Policy && *self.name == *service)
            || self.sole_destination().is_some_and(|destination| destination == service)
    }

    /// The list `only.services`, if it limits the entry.
    fn selected_services(&self) -> Option<&Node> {
        let node = self.node()?;
        let services = node.get(ONLY)?.get("services")?;
        // A rule that denies applies to all sidecars if its `only` has a mistake.
        let applies_to_all = self.kind == RecordKind::Canary || (self.denies() && only::is_invalid(node));
        (!applies_to_all).then_some(services)
    }

    /// The `destination` of a rule or rate limit that has conditions on headers.
    fn private_destination(&self) -> Option<&str> {
        let node = self.node()?;
        let destination = node.get(DESTINATION)?.scalar()?;
        let has_destination = matches!(self.kind, RecordKind::Intention | RecordKind::Limit);
        (has_destination && destination.kind == Kind::Text && has_headers(node))
            .then_some(destination.text.as_str())
    }
}

fn has_headers(node: &Node) -> bool {
    node.entries().iter().any(|entry| entry.key == "headers" || has_headers(&entry.value))
        || node.items().iter().any(has_headers)
}

#[cfg(test)]
mod tests {
    use super::*;

    const WITH_KEY: &str = "permissions: [{ headers: [{ name: x-key, exact: secret }] }]";

    fn record(key: &str, keys: &str) -> Record {
        Record::from_key(key, format!("{{ {keys} }}").into()).unwrap()
    }

    fn readers(record: &Record, succession: &Succession) -> String {
        let services = ["pay", "shop", "shop-v2", "web"].into_iter();
        services.filter(|service| record.is_readable_by(service, succession)).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_private_entry_is_for_the_services_to_which_it_may_apply_and_for_its_owner() {
        let all = "pay shop shop-v2 web";
        for (key, keys, expected) in [
            ("routes/a", "service: pay", all),
            ("routes/a", "service: pay, only: { zones: [eu] }", all),
            ("routes/a", "service: pay, only: { services: [shop], zones: [eu] }", "shop"),
            ("routes/a", "service: pay, only: { services: ['shop*', web] }", "shop shop-v2 web"),
            ("policies/pay", "timeout: 1s, only: { services: [web] }", "pay web"),
            ("intentions/a", "source: web, action: allow, destination: pay", all),
            ("intentions/a", &format!("source: web, action: allow, destination: pay, {WITH_KEY}"), "pay"),
            ("intentions/a", &format!("source: web, action: allow, {WITH_KEY}"), all),
            ("intentions/a", "source: web, action: deny, only: { services: [pay] }", "pay"),
        ] {
            assert_eq!(readers(&record(key, keys), &Succession::default()), expected, "{keys}");
        }
    }

    #[test]
    fn a_rule_that_denies_reaches_all_sidecars_to_which_a_mistake_or_a_canary_brings_it() {
        let denying = |keys: &str| record("intentions/a", &format!("source: web, action: deny, {keys}"));
        for keys in ["only: { services: [pay], zone: eu }", &format!("destination: 7, {WITH_KEY}")] {
            assert_eq!(readers(&denying(keys), &Succession::default()), "pay shop shop-v2 web", "{keys}");
        }

        let succession = Succession::of([&record("canaries/shop", "to: shop-v2, percent: 5")]);
        assert_eq!(readers(&denying("only: { services: [shop] }"), &succession), "shop shop-v2");
    }
}
