//! What sidecars of the previous release cannot read in a shared entry. They ignore such an entry as a whole,
//! unless it is a rule that denies: then they deny everything to its source (`deny_rules`).

use super::{Record, RecordKind, policy_keys::CONCURRENCY};
use crate::{sections::resilience::AUTO, tree::Node};

impl Record {
    /// The first setting of this entry that release 0.5 does not know.
    pub fn setting_of_0_6(&self) -> Option<&'static str> {
        let keys: &[&'static str] = match self.kind {
            RecordKind::Policy => &[CONCURRENCY, "wait_for_instance"],
            RecordKind::Route => &["failover", "listeners"],
            RecordKind::Intention => &["ports", "except"],
            RecordKind::Limit | RecordKind::Canary | RecordKind::Task => return None,
        };
        let find = |node: &Node| {
            let is_auto = node.get("panic_threshold").is_some_and(|value| value.is(AUTO));
            let key = keys.iter().copied().find(|key| node.entry(key).is_some());
            let mut mirrors = node.get("mirror").into_iter().flat_map(Node::one_or_more);
            key.or(is_auto.then_some("panic_threshold: auto"))
                .or_else(|| mirrors.any(|mirror| mirror.entry("subset").is_some()).then_some("mirror.subset"))
        };
        self.temporary_node().and_then(|node| find(&node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_keys_and_new_values_are_found() {
        for (key, text, expected) in [
            ("policies/a", "{ timeout: 1s, concurrency: { limit: 0 } }", Some("concurrency")),
            ("policies/a", "wait_for_instance: 0s", Some("wait_for_instance")),
            ("policies/*", "panic_threshold: auto", Some("panic_threshold: auto")),
            ("policies/a", "panic_threshold: 50", None),
            ("routes/a", "{ split: [], failover: false }", Some("failover")),
            ("routes/a", "{ listeners: [public], service: a }", Some("listeners")),
            ("routes/a", "service: failover", None),
            ("routes/a", "mirror: [{ service: a }, { service: a, subset: { v: 2 } }]", Some("mirror.subset")),
            ("routes/a", "{ subset: { v: 1 }, mirror: { service: a } }", None),
            ("intentions/a", "{ source: a, action: allow, ports: [1] }", Some("ports")),
            ("intentions/a", "{ source: a, action: deny, except: { sources: [b] } }", Some("except")),
        ] {
            assert_eq!(Record::from_key(key, text.into()).unwrap().setting_of_0_6(), expected, "{text}");
        }
    }
}
