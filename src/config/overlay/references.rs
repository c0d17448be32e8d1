//! Checks whether the services that a record refers to exist. All sidecars would apply a misspelled name at once, and
//! requests would fail.
//!
//! A record is rejected only if an unknown name is certainly a mistake: if it looks like a misspelling of another name,
//! or if requests would be sent to a service without instances. Other unknown names only cause a warning, because
//! rules, limits, policies and mirrors without a target have no effect, and their target may be started later. The same
//! applies to names that were in use before, and if this sidecar does not know all members.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{Absent, Base, Record, RecordKind, canary, only};
use crate::{
    config::{
        Findings, codes, form,
        report::{Report, error, warning},
        sections::{intentions::ANONYMOUS, load_balancer},
        span::Span,
        suggest::{closest, is_another_version},
        tree::{Entry, Kind, Node},
        yaml,
    },
    snapshot::{ClusterParams, EndpointSource, SubsetFallback},
    types::Tags,
};

/// Services and members of the mesh that records may refer to.
#[derive(Clone, Debug, Default)]
pub struct KnownServices {
    /// Services with live instances, and the tags of each instance.
    pub present: BTreeMap<Arc<str>, Vec<Tags>>,
    /// Services whose instances have all gone.
    pub gone: BTreeSet<Arc<str>>,
    /// Whether the list is complete: other members are known, and all have announced their service.
    pub is_complete: bool,
}

/// Reference to a service in a record.
struct ServiceReference<'n> {
    /// Name of a service, or a prefix with `*`.
    name: &'n str,
    span: Span,
    subset: Option<&'n Node>,
    /// Whether requests are sent to the service.
    is_called: bool,
}

/// Problem with a reference.
struct ReferenceProblem {
    message: String,
    label: &'static str,
    /// Whether the name is certainly a mistake, if all members are known.
    is_mistake: bool,
}

impl Base {
    /// Checks the references in `record`, which is otherwise valid. `others` are the active records, possibly with an
    /// earlier version of `record`.
    pub fn check_names(
        &self,
        others: &[Record],
        record: &Record,
        around: &KnownServices,
        absent: Absent,
    ) -> Findings {
        let (text, mut report) = (std::str::from_utf8(&record.text).unwrap_or_default(), Report::default());
        let node = yaml::read(text, &mut Report::default());
        let services = node.iter().flat_map(|node| mentions(record, node));
        let services =
            services.filter_map(|mention| Some((mention.span, self.problem_with(others, &mention, around)?)));
        let weighted = node.iter().filter(|_| record.kind == RecordKind::Policy).flat_map(zones);
        let weighted = weighted.map(|zone| (zone.key.as_str(), zone.key_span));
        let zones = weighted.chain(node.iter().flat_map(|node| names_in(node, "zones")));
        let zones = zones.filter_map(|(zone, span)| Some((span, self.doubt_zone(zone, around)?)));
        for (span, ReferenceProblem { message, label, is_mistake }) in services.chain(zones) {
            if is_mistake && around.is_complete && absent == Absent::Refused {
                error(codes::ABSENT, span, message).label(label).help(INSIST).add_to(&mut report);
            } else {
                warning(codes::ABSENT, span, message).label(label).add_to(&mut report);
            }
        }
        Findings::new(&record.key(), text, node.as_ref(), report)
    }

    /// Returns the problem with a reference; `None` if it is valid.
    fn problem_with(
        &self,
        others: &[Record],
        mention: &ServiceReference<'_>,
        around: &KnownServices,
    ) -> Option<ReferenceProblem> {
        let name = mention.name;
        if let Some(start) = name.strip_suffix('*') {
            let is_there = around.present.keys().any(|service| service.starts_with(start));
            let message = format!("no member has a service whose name starts with `{start}`");
            return (!is_there && around.is_complete).then_some(ReferenceProblem {
                message,
                label: NOBODY,
                is_mistake: false,
            });
        }
        if let Some(instances) = around.present.get(name) {
            return self.missing_subset(others, mention, instances);
        }
        if self.has_endpoints(name) {
            return None;
        }
        let known = around.present.keys().map(|known| &**known).chain(self.with_endpoints());
        let near = closest(name, known.filter(|known| !is_another_version(name, known)), &[]);
        if near.is_none() && !around.is_complete {
            return None;
        }
        let meant = near.map_or(String::new(), |near| format!("; did you mean `{near}`?"));
        let has_gone = around.gone.contains(name);
        let is_known = has_gone
            || self.index().describes(name)
            || self.index().clusters.contains_key(name)
            || others.iter().any(|other| other.names(name));
        Some(ReferenceProblem {
            message: format!("no member has the service `{name}`{meant}"),
            label: if has_gone { "the last instance has gone" } else { NOBODY },
            is_mistake: !is_known && (near.is_some() || mention.is_called),
        })
    }

    /// Returns the problem with the name of a zone. Without members, a zone has no effect.
    fn doubt_zone(&self, zone: &str, around: &KnownServices) -> Option<ReferenceProblem> {
        let members = around.present.values().flatten().filter_map(Tags::zone);
        let in_files = self.bundle().directory.clusters.iter().flat_map(|cluster| match &cluster.source {
            EndpointSource::Static(endpoints) => endpoints.as_slice(),
            EndpointSource::Dns { .. } | EndpointSource::Mesh => &[],
        });
        let known: BTreeSet<&str> =
            members.chain(in_files.filter_map(|endpoint| endpoint.tags.zone())).collect();
        let is_there = match zone.strip_suffix('*') {
            Some(start) => known.iter().any(|known| known.starts_with(start)),
            None => known.contains(zone),
        };
        if is_there || !around.is_complete {
            return None;
        }
        let near = closest(zone, known.into_iter().filter(|known| !is_another_version(zone, known)), &[]);
        let meant = near.map_or(String::new(), |near| format!("; did you mean `{near}`?"));
        let message = format!("no member is in the zone `{zone}`{meant}");
        Some(ReferenceProblem { message, label: NOBODY, is_mistake: near.is_some() })
    }

    /// Returns the problem with a subset that none of the `instances` matches.
    fn missing_subset(
        &self,
        others: &[Record],
        mention: &ServiceReference<'_>,
        instances: &[Tags],
    ) -> Option<ReferenceProblem> {
        let wanted = mention.subset.and_then(tags)?;
        if instances.iter().any(|own| own.contain(&wanted)) || self.has_endpoints(mention.name) {
            return None;
        }
        let list = |tags: &Tags| {
            tags.iter().map(|(name, value)| format!("{name}: {value}")).collect::<Vec<_>>().join(", ")
        };
        let there: BTreeSet<String> = instances
            .iter()
            .map(|own| {
                let asked = own.iter().filter(|(name, _)| wanted.get(name).is_some());
                list(&Tags::new(asked.map(|(name, value)| (name.to_owned(), value.to_owned()))))
            })
            .filter(|tags| !tags.is_empty())
            .collect();
        let there: Vec<String> = there.into_iter().take(MOST_NAMED).map(|tags| format!("`{tags}`")).collect();
        let there = if there.is_empty() { String::new() } else { format!("; found {}", there.join(", ")) };
        let is_known = others.iter().any(|other| other.asks_for(mention.name, &wanted));
        Some(ReferenceProblem {
            message: format!("no instance of `{}` has the tags `{}`{there}", mention.name, list(&wanted)),
            label: "no instance has these tags",
            is_mistake: mention.is_called && !is_known && !self.falls_back(others, mention.name),
        })
    }

    /// Returns whether requests for an empty subset go to all instances.
    fn falls_back(&self, others: &[Record], service: &str) -> bool {
        let policy = others.iter().find(|other| other.kind == RecordKind::Policy && &*other.name == service);
        match policy.and_then(|policy| policy.field("subset_fallback")) {
            Some(word) => word == "any",
            None => self.cluster(service).is_some_and(|one| one.subset_fallback == SubsetFallback::Any),
        }
    }

    fn cluster(&self, service: &str) -> Option<&ClusterParams> {
        self.bundle().directory.clusters.get(*self.index().clusters.get(service)?).map(AsRef::as_ref)
    }

    /// Returns whether the file has the address of the service.
    fn has_endpoints(&self, service: &str) -> bool {
        *service == *self.bundle().directory.local.name
            || self.cluster(service).is_some_and(|one| !matches!(one.source, EndpointSource::Mesh))
    }

    fn with_endpoints(&self) -> impl Iterator<Item = &str> {
        let clusters = self.bundle().directory.clusters.iter();
        clusters.filter(|one| !matches!(one.source, EndpointSource::Mesh)).map(|one| &*one.name)
    }
}

impl Record {
    /// Returns whether the record refers to the service.
    fn names(&self, service: &str) -> bool {
        self.node().is_some_and(|node| mentions(self, node).iter().any(|mention| mention.name == service))
    }

    /// Returns whether the record sends requests to this subset of the service.
    fn asks_for(&self, service: &str, wanted: &Tags) -> bool {
        let is_it = |mention: &ServiceReference<'_>| {
            mention.name == service && mention.subset.and_then(tags).is_some_and(|tags| tags == *wanted)
        };
        self.node().is_some_and(|node| mentions(self, node).iter().any(is_it))
    }
}

/// Returns all references to services in a record.
fn mentions<'n>(record: &'n Record, node: &'n Node) -> Vec<ServiceReference<'n>> {
    let whom = names_in(node, "services");
    let whom = whom.map(|(name, span)| ServiceReference { name, span, subset: None, is_called: false });
    let mut mentions: Vec<ServiceReference<'n>> = whom.collect();
    mentions.extend(match record.kind {
        RecordKind::Route => {
            let weighs = |share: &Node| {
                let weight = share.get("weight").and_then(Node::scalar);
                weight.is_none_or(|weight| weight.kind != Kind::Unsigned(0))
            };
            let split = node.get("split").map_or(&[][..], Node::items);
            let shares = split.iter().map(|share| (share, weighs(share)));
            let copies = node.get("mirror").map(|mirror| (mirror, false));
            let named = |(node, is_called): (&'n Node, bool)| {
                let mention = text_at(node, "service")?;
                Some(ServiceReference { subset: node.get("subset"), is_called, ..mention })
            };
            [(node, true)].into_iter().chain(shares).chain(copies).filter_map(named).collect()
        }
        RecordKind::Policy => {
            vec![ServiceReference { name: &record.name, span: node.span, subset: None, is_called: false }]
        }
        RecordKind::Canary => {
            let old =
                ServiceReference { name: &record.name, span: node.span, subset: None, is_called: false };
            let new = text_at(node, canary::TO).map(|new| ServiceReference { is_called: true, ..new });
            std::iter::once(old).chain(new).collect()
        }
        RecordKind::Intention | RecordKind::Limit => {
            let is_service = |mention: &ServiceReference<'_>| {
                let start = mention.name.strip_suffix('*').unwrap_or(mention.name);
                form::is_name(start, "") && mention.name != ANONYMOUS
            };
            ["source", "destination"].iter().filter_map(|key| text_at(node, key)).filter(is_service).collect()
        }
    });
    mentions
}

/// Returns the names in `only` at `key`, without validation.
fn names_in<'n>(node: &'n Node, key: &str) -> impl Iterator<Item = (&'n str, Span)> {
    let names = node.get(only::ONLY).and_then(|only| only.get(key)).map_or(&[][..], Node::items);
    names.iter().filter_map(|item| Some((item.scalar()?.text.as_str(), item.span)))
}

/// Returns the weighted zones of a policy.
fn zones(node: &Node) -> &[Entry] {
    node.get("zones").and_then(|zones| zones.get("weights")).map_or(&[], Node::entries)
}

fn text_at<'n>(node: &'n Node, key: &str) -> Option<ServiceReference<'n>> {
    let value = node.get(key)?;
    let name = &value.scalar()?.text;
    Some(ServiceReference { name, span: value.span, subset: None, is_called: false })
}

fn tags(node: &Node) -> Option<Tags> {
    load_balancer::tags(node, &mut Report::default()).filter(|tags| !tags.is_empty())
}

const NOBODY: &str = "not found in the mesh";
const INSIST: &str = "use `--force` (`?force` in a request) if the target will be started later, or if \
                      only the files of other sidecars define it";
/// Maximum number of subsets in a message.
const MOST_NAMED: usize = 5;

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::config::{ProcessEnvironment, Severity, Text};

    const FILE: &str = "
version: 1
service: { name: web, address: 127.0.0.1:8080 }
mtls: { mode: disabled }
mesh: { node: a, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: none }
services: { legacy: { endpoints: [127.0.0.1:9000] }, planned: {} }
routes: [{ name: old, service: named }]
";

    fn base() -> Base {
        let text = Text::read("outrigger.yaml", FILE.as_bytes()).unwrap();
        Base::load(&text, &ProcessEnvironment).unwrap_or_else(|findings| panic!("{:?}", findings.items()))
    }

    fn record(key: &str, text: &str) -> Record {
        Record::of_key(key, Bytes::copy_from_slice(text.as_bytes())).unwrap()
    }

    fn around() -> KnownServices {
        let version = |version: &str| {
            Tags::new(
                [("version", version), ("zone", "eu-west")]
                    .map(|(name, value)| (name.to_owned(), value.to_owned())),
            )
        };
        let present = [("web", vec![Tags::default()]), ("shop", vec![version("v1"), version("v2")])];
        KnownServices {
            present: present.into_iter().map(|(name, tags)| (name.into(), tags)).collect(),
            gone: ["asleep".into()].into(),
            is_complete: true,
        }
    }

    /// Severity (`error`, `warning` or empty) and message of the finding.
    fn found(others: &[Record], key: &str, text: &str, around: &KnownServices) -> (&'static str, String) {
        let findings = base().check_names(others, &record(key, text), around, Absent::Refused);
        match findings.items() {
            [] => ("", String::new()),
            [one] if one.severity == Severity::Error => ("error", one.message.clone()),
            [one] => ("warning", one.message.clone()),
            more => panic!("{more:?}"),
        }
    }

    #[test]
    fn a_name_is_refused_where_it_is_surely_a_mistake() {
        for (key, text, severity, message) in [
            ("routes/a", "service: shop", "", ""),
            ("routes/a", "service: legacy", "", ""),
            ("routes/a", "service: shpo", "error", "no member has the service `shpo`; did you mean `shop`?"),
            (
                "routes/a",
                "service: lagacy",
                "error",
                "no member has the service `lagacy`; did you mean `legacy`?",
            ),
            ("routes/a", "service: new", "error", "no member has the service `new`"),
            // The new service gets no requests yet, or only mirrored ones.
            (
                "routes/a",
                "split: [{ service: shop, weight: 1 }, { service: new, weight: 0 }]",
                "warning",
                "service `new`",
            ),
            ("routes/a", "{ service: shop, mirror: { service: new } }", "warning", "service `new`"),
            ("routes/a", "{ service: shop, mirror: { service: shpo } }", "error", "did you mean `shop`?"),
            // The service is already referenced, or had members before.
            ("routes/a", "service: asleep", "warning", "service `asleep`"),
            ("routes/a", "service: planned", "warning", "service `planned`"),
            ("routes/a", "service: named", "warning", "service `named`"),
            ("policies/shpo", "slow_start: 1s", "error", "did you mean `shop`?"),
            ("policies/new", "slow_start: 1s", "warning", "service `new`"),
            ("policies/shop", "zones: { mode: weighted, weights: { eu-west: 3 } }", "", ""),
            (
                "policies/shop",
                "zones: { mode: weighted, weights: { eu-wset: 3 } }",
                "error",
                "did you mean `eu-west`?",
            ),
            (
                "policies/shop",
                "zones: { mode: weighted, weights: { us-2: 3 } }",
                "warning",
                "the zone `us-2`",
            ),
            ("ratelimits/a", "{ rate: 1/s, destination: shpo }", "error", "did you mean `shop`?"),
            ("ratelimits/a", "{ rate: 1/s }", "", ""),
            ("intentions/a", "{ source: shpo, action: deny }", "error", "did you mean `shop`?"),
            ("intentions/a", "{ source: job, action: deny, destination: shop }", "warning", "service `job`"),
            ("intentions/a", "{ source: \"batch-*\", action: deny }", "warning", "starts with `batch-`"),
            ("intentions/a", "{ source: \"sh*\", action: deny, destination: \"*\" }", "", ""),
            ("intentions/a", "{ source: anonymous, action: deny }", "", ""),
            ("intentions/a", "{ source: \"spiffe://a.test/service/x\", action: deny }", "", ""),
        ] {
            let (is, says) = found(&[], key, text, &around());
            assert!(is == severity && says.contains(message), "{key}: {text}: {is} {says}");
        }
    }

    #[test]
    fn instances_with_the_tags_have_to_be_there() {
        let v3 = "{ service: shop, subset: { version: v3 } }";
        let (is, says) = found(&[], "routes/a", v3, &around());
        assert_eq!(
            (is, says.as_str()),
            ("error", "no instance of `shop` has the tags `version: v3`; found `version: v1`, `version: v2`")
        );
        assert_eq!(found(&[], "routes/a", "{ service: shop, subset: { version: v2 } }", &around()).0, "");
        let falls_back = record("policies/shop", "subset_fallback: any");
        let before = record("routes/a", v3);
        for others in [falls_back, before] {
            assert_eq!(found(&[others], "routes/a", v3, &around()).0, "warning");
        }
    }

    #[test]
    fn where_not_all_are_known_nothing_is_refused() {
        let part = KnownServices { is_complete: false, ..around() };
        assert_eq!(found(&[], "routes/a", "service: shpo", &part).0, "warning");
        assert_eq!(found(&[], "routes/a", "service: new", &part).0, "");
        let insisted =
            base().check_names(&[], &record("routes/a", "service: shpo"), &around(), Absent::Accepted);
        assert_eq!(insisted.count(Severity::Warning), 1);
        let place = insisted.items().first().map(|item| (item.line, item.column));
        assert_eq!(place, Some((1, 10)));
    }
}
