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

use super::{ALL_SERVICES, Base, Record, RecordKind, UnknownNames, canary, only};
use crate::{
    Findings, codes, form,
    report::{Report, error, warning},
    sections::{load_balancer, rule_parts::ANONYMOUS},
    span::Span,
    suggest::{closest, is_another_version},
    tree::{Entry, Kind, Node},
    yaml,
};
use outrigger_snapshot::{ClusterParams, EndpointSource, SubsetFallback};
use outrigger_types::{NamespacePattern, Tags, kubernetes::is_port_name};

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
        known_services: &KnownServices,
        unknown_names: UnknownNames,
    ) -> Findings {
        self.check_names_after((others, others), record, known_services, unknown_names)
    }

    /// Like [`Base::check_names`], for a record of a change. Only the records before it make a name known: a typo may
    /// be in several new ones.
    pub(super) fn check_names_after(
        &self,
        (others, after): (&[Record], &[Record]),
        record: &Record,
        known_services: &KnownServices,
        unknown_names: UnknownNames,
    ) -> Findings {
        let (text, mut report) = (std::str::from_utf8(&record.text).unwrap_or_default(), Report::default());
        let node = yaml::read(text, &mut Report::default());
        let services = node.iter().flat_map(|node| references(record, node));
        // They only decide whether a name is a mistake, and each unknown name reads all of them.
        let others = if unknown_names == UnknownNames::Refused { others } else { &[] };
        let services = services.filter_map(|reference| {
            Some((reference.span, self.check_service((others, after), &reference, known_services)?))
        });
        let weighted = node.iter().filter(|_| record.kind == RecordKind::Policy).flat_map(zones);
        let weighted = weighted.map(|zone| (zone.key.as_str(), zone.key_span));
        let zones = weighted.chain(node.iter().flat_map(|node| only_names(node, "zones")));
        let zones = zones.filter_map(|(zone, span)| Some((span, self.check_zone(zone, known_services)?)));
        for (span, ReferenceProblem { message, label, is_mistake }) in services.chain(zones) {
            if is_mistake && known_services.is_complete && unknown_names == UnknownNames::Refused {
                error(codes::NOT_IN_MESH, span, message).label(label).help(FORCE_HELP).add_to(&mut report);
            } else {
                warning(codes::NOT_IN_MESH, span, message).label(label).add_to(&mut report);
            }
        }
        Findings::new(&record.key(), text, node.as_ref(), report)
    }

    /// Returns the problem with a reference; `None` if it is valid.
    fn check_service(
        &self,
        (others, after): (&[Record], &[Record]),
        reference: &ServiceReference<'_>,
        known_services: &KnownServices,
    ) -> Option<ReferenceProblem> {
        let name = reference.name;
        if let Some(pattern) = NamespacePattern::parse(name) {
            let exists = known_services.present.keys().any(|service| pattern.covers(service));
            let message = format!("no member has a service that matches `{pattern}`");
            let problem = ReferenceProblem { message, label: NOT_FOUND, is_mistake: false };
            return (!exists && known_services.is_complete).then_some(problem);
        }
        if let Some(prefix) = name.strip_suffix('*') {
            let exists = known_services.present.keys().any(|service| service.starts_with(prefix));
            let message = format!("no member has a service whose name starts with `{prefix}`");
            return (!exists && known_services.is_complete).then_some(ReferenceProblem {
                message,
                label: NOT_FOUND,
                is_mistake: false,
            });
        }
        if let Some(instances) = known_services.present.get(name) {
            return self.check_subset((others, after), reference, instances);
        }
        // The Services of Kubernetes are not members.
        if self.has_endpoints(name) || is_port_name(name) {
            return None;
        }
        let known = known_services.present.keys().map(|known| &**known).chain(self.services_with_endpoints());
        let suggestion = closest(name, known.filter(|known| !is_another_version(name, known)), &[]);
        if suggestion.is_none() && !known_services.is_complete {
            return None;
        }
        let hint = suggestion.map_or(String::new(), |suggestion| format!("; did you mean `{suggestion}`?"));
        let has_gone = known_services.gone.contains(name);
        let is_known = has_gone
            || self.index().describes(name)
            || self.index().clusters.contains_key(name)
            || others.iter().any(|other| other.refers_to(name));
        Some(ReferenceProblem {
            message: format!("no member has the service `{name}`{hint}"),
            label: if has_gone { "the last instance has gone" } else { NOT_FOUND },
            is_mistake: !is_known && (suggestion.is_some() || reference.is_called),
        })
    }

    /// Returns the problem with the name of a zone. Without members, a zone has no effect.
    fn check_zone(&self, zone: &str, known_services: &KnownServices) -> Option<ReferenceProblem> {
        let members = known_services.present.values().flatten().filter_map(Tags::zone);
        let in_files =
            self.bundle().directory.clusters.iter().flat_map(|cluster| cluster.source.listed_tags());
        let known: BTreeSet<&str> = members.chain(in_files.filter_map(Tags::zone)).collect();
        let exists = match zone.strip_suffix('*') {
            Some(prefix) => known.iter().any(|known| known.starts_with(prefix)),
            None => known.contains(zone),
        };
        if exists || !known_services.is_complete {
            return None;
        }
        let suggestion =
            closest(zone, known.into_iter().filter(|known| !is_another_version(zone, known)), &[]);
        let hint = suggestion.map_or(String::new(), |suggestion| format!("; did you mean `{suggestion}`?"));
        let message = format!("no member is in the zone `{zone}`{hint}");
        Some(ReferenceProblem { message, label: NOT_FOUND, is_mistake: suggestion.is_some() })
    }

    /// Returns the problem with a subset that none of the `instances` matches.
    fn check_subset(
        &self,
        (others, after): (&[Record], &[Record]),
        reference: &ServiceReference<'_>,
        instances: &[Tags],
    ) -> Option<ReferenceProblem> {
        let subset = reference.subset.and_then(tags)?;
        if instances.iter().any(|instance| instance.contains_all(&subset))
            || self.has_endpoints(reference.name)
        {
            return None;
        }
        let list = |tags: &Tags| {
            tags.iter().map(|(name, value)| format!("{name}: {value}")).collect::<Vec<_>>().join(", ")
        };
        let available: BTreeSet<String> = instances
            .iter()
            .map(|instance| {
                let relevant = instance.iter().filter(|(name, _)| subset.get(name).is_some());
                list(&Tags::new(relevant.map(|(name, value)| (name.to_owned(), value.to_owned()))))
            })
            .filter(|tags| !tags.is_empty())
            .collect();
        let available: Vec<String> =
            available.into_iter().take(MAX_LISTED_SUBSETS).map(|tags| format!("`{tags}`")).collect();
        let available =
            if available.is_empty() { String::new() } else { format!("; found {}", available.join(", ")) };
        let is_known = others.iter().any(|other| other.uses_subset(reference.name, &subset));
        Some(ReferenceProblem {
            message: format!(
                "no instance of `{}` has the tags `{}`{available}",
                reference.name,
                list(&subset)
            ),
            label: "no instance has these tags",
            is_mistake: reference.is_called && !is_known && !self.falls_back(after, reference.name),
        })
    }

    /// Returns whether requests for an empty subset go to all instances.
    fn falls_back(&self, others: &[Record], service: &str) -> bool {
        const KEY: &str = "subset_fallback";
        let of_policy = |name: &str| {
            others.iter().find(|other| other.kind == RecordKind::Policy && &*other.name == name)?.field(KEY)
        };
        let default =
            || of_policy(ALL_SERVICES).filter(|_| self.place(&["services", service, KEY]).is_none());
        match of_policy(service).or_else(default) {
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

    fn services_with_endpoints(&self) -> impl Iterator<Item = &str> {
        let clusters = self.bundle().directory.clusters.iter();
        clusters.filter(|one| !matches!(one.source, EndpointSource::Mesh)).map(|one| &*one.name)
    }
}

impl Record {
    /// Returns whether the record refers to the service.
    fn refers_to(&self, service: &str) -> bool {
        self.node()
            .is_some_and(|node| references(self, node).iter().any(|reference| reference.name == service))
    }

    /// Returns whether the record sends requests to this subset of the service.
    fn uses_subset(&self, service: &str, subset: &Tags) -> bool {
        let is_match = |reference: &ServiceReference<'_>| {
            reference.name == service && reference.subset.and_then(tags).is_some_and(|tags| tags == *subset)
        };
        self.node().is_some_and(|node| references(self, node).iter().any(is_match))
    }
}

/// Returns all references to services in a record.
fn references<'n>(record: &'n Record, node: &'n Node) -> Vec<ServiceReference<'n>> {
    let selected = only_names(node, "services");
    let selected =
        selected.map(|(name, span)| ServiceReference { name, span, subset: None, is_called: false });
    let mut references: Vec<ServiceReference<'n>> = selected.collect();
    references.extend(match record.kind {
        RecordKind::Route => {
            let has_weight = |share: &Node| {
                let weight = share.get("weight").and_then(Node::scalar);
                weight.is_none_or(|weight| weight.kind != Kind::Unsigned(0))
            };
            let split = node.get("split").map_or(&[][..], Node::items);
            let shares = split.iter().map(|share| (share, has_weight(share)));
            let mirrors =
                node.get("mirror").into_iter().flat_map(Node::one_or_more).map(|mirror| (mirror, false));
            let to_reference = |(node, is_called): (&'n Node, bool)| {
                let reference = reference_at(node, "service")?;
                Some(ServiceReference { subset: node.get("subset"), is_called, ..reference })
            };
            [(node, true)].into_iter().chain(shares).chain(mirrors).filter_map(to_reference).collect()
        }
        RecordKind::Policy if record.is_default() => Vec::new(),
        // Its service has no member before it.
        RecordKind::Task => Vec::new(),
        RecordKind::Policy => {
            vec![ServiceReference { name: &record.name, span: node.span, subset: None, is_called: false }]
        }
        RecordKind::Canary => {
            let old =
                ServiceReference { name: &record.name, span: node.span, subset: None, is_called: false };
            // The instances that tags select are checked when the canary starts.
            let new = reference_at(node, canary::TO)
                .filter(|new| form::is_name(new.name, ""))
                .map(|new| ServiceReference { is_called: true, ..new });
            std::iter::once(old).chain(new).collect()
        }
        RecordKind::Intention | RecordKind::Limit => {
            let is_service = |reference: &ServiceReference<'_>| {
                let prefix = reference.name.strip_suffix('*').unwrap_or(reference.name);
                (form::is_name(prefix, "") && reference.name != ANONYMOUS)
                    || NamespacePattern::parse(reference.name).is_some()
            };
            let excepted =
                node.get("except").and_then(|except| except.get("sources")).map_or(&[][..], Node::items);
            let named = ["source", "destination"].into_iter().filter_map(|key| node.get(key));
            named.chain(excepted).filter_map(reference).filter(is_service).collect()
        }
    });
    references
}

/// Returns the names in `only` at `key`, without validation.
fn only_names<'n>(node: &'n Node, key: &str) -> impl Iterator<Item = (&'n str, Span)> {
    let names = node.get(only::ONLY).and_then(|only| only.get(key)).map_or(&[][..], Node::items);
    names.iter().filter_map(|item| Some((item.scalar()?.text.as_str(), item.span)))
}

/// Returns the weighted zones of a policy.
fn zones(node: &Node) -> &[Entry] {
    node.get("zones").and_then(|zones| zones.get("weights")).map_or(&[], Node::entries)
}

fn reference_at<'n>(node: &'n Node, key: &str) -> Option<ServiceReference<'n>> {
    reference(node.get(key)?)
}

fn reference(value: &Node) -> Option<ServiceReference<'_>> {
    let name = &value.scalar()?.text;
    Some(ServiceReference { name, span: value.span, subset: None, is_called: false })
}

fn tags(node: &Node) -> Option<Tags> {
    load_balancer::tags(node, &mut Report::default()).filter(|tags| !tags.is_empty())
}

const NOT_FOUND: &str = "not found in the mesh";
const FORCE_HELP: &str = "use `--force` (`?force` in a request) if the target will be started later, or if \
                      only the files of other sidecars define it";
/// Maximum number of subsets in a message.
const MAX_LISTED_SUBSETS: usize = 5;

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{ProcessEnvironment, Severity, Text};

    const FILE: &str = "
version: 1
service: { name: web, address: 192.0.2.1:8080 }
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
        Record::from_key(key, Bytes::copy_from_slice(text.as_bytes())).unwrap()
    }

    fn known_services() -> KnownServices {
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
    fn found(
        others: &[Record],
        key: &str,
        text: &str,
        known_services: &KnownServices,
    ) -> (&'static str, String) {
        let findings = base().check_names(others, &record(key, text), known_services, UnknownNames::Refused);
        match findings.items() {
            [] => ("", String::new()),
            [one] if one.severity == Severity::Error => ("error", one.message.clone()),
            [one] => ("warning", one.message.clone()),
            more => panic!("{more:?}"),
        }
    }

    #[test]
    fn an_unknown_service_name_is_rejected_only_when_certainly_wrong() {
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
            ("routes/a", "{ service: shop, mirror: [{ service: shpo }] }", "error", "`shpo`"),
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
            ("intentions/a", "{ source: web, except: { sources: [shop, anonymous] } }", "", ""),
            ("intentions/a", "{ source: web, except: { sources: [shpo] } }", "error", "did you mean `shop`?"),
            ("intentions/a", "{ source: web, except: { sources: [job] } }", "warning", "service `job`"),
            ("intentions/a", "{ source: \"spiffe://a.test/service/x\", action: deny }", "", ""),
        ] {
            let (level, finding) = found(&[], key, text, &known_services());
            assert!(level == severity && finding.contains(message), "{key}: {text}: {level} {finding}");
        }
    }

    #[test]
    fn a_subset_must_match_an_existing_instance() {
        let v3 = "{ service: shop, subset: { version: v3 } }";
        let (level, finding) = found(&[], "routes/a", v3, &known_services());
        assert_eq!(
            (level, finding.as_str()),
            ("error", "no instance of `shop` has the tags `version: v3`; found `version: v1`, `version: v2`")
        );
        assert_eq!(
            found(&[], "routes/a", "{ service: shop, subset: { version: v2 } }", &known_services()).0,
            ""
        );
        let falls_back = record("policies/shop", "subset_fallback: any");
        let before = record("routes/a", v3);
        for others in [falls_back, before] {
            assert_eq!(found(&[others], "routes/a", v3, &known_services()).0, "warning");
        }
    }

    #[test]
    fn an_unknown_name_is_only_a_warning_if_the_service_list_is_incomplete() {
        let part = KnownServices { is_complete: false, ..known_services() };
        assert_eq!(found(&[], "routes/a", "service: shpo", &part).0, "warning");
        assert_eq!(found(&[], "routes/a", "service: new", &part).0, "");
        let findings = base().check_names(
            &[],
            &record("routes/a", "service: shpo"),
            &known_services(),
            UnknownNames::Accepted,
        );
        assert_eq!(findings.count(Severity::Warning), 1);
        let position = findings.items().first().map(|item| (item.line, item.column));
        assert_eq!(position, Some((1, 10)));
    }
}
