//! What the namespaces of Kubernetes mean for shared entries: which of them a pod needs, and how far a rule reaches whose
//! patterns name no namespace. `policy` confines the sources of all other rules.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    Record, RecordKind,
    only::{self, ONLY},
};
use crate::{Config, tree::Node};
use outrigger_policy::{
    authz::{Action, Intentions, RuleSource},
    route::{HostPattern, OUTBOUND_LISTENER, RouteParams},
};
use outrigger_types::{
    NamespacePattern,
    kubernetes::{is_of_cluster, is_port_name, namespace_of},
};

/// Begins the names of the routes that a namespace has for its own calls to a Service of another one. No name in Kubernetes
/// has a `_`.
pub const CONSUMER_ROUTES: &str = "_consumer/";

/// The shared entries that the pods of one account need.
#[derive(Debug)]
pub struct PodNeeds<'a> {
    service: &'a str,
    /// The services that canaries lead into its namespace. Their rules and limits follow them there.
    former: BTreeSet<String>,
}

impl<'a> PodNeeds<'a> {
    /// For the pods of `service`, with the canaries among `records`.
    pub fn new<'r>(service: &'a str, records: impl IntoIterator<Item = &'r Record>) -> Self {
        let canaries = records.into_iter().filter(|record| record.kind == RecordKind::Canary);
        let canaries: Vec<_> = canaries.filter_map(|one| Some((&*one.name, one.field("to")?))).collect();
        let mut needs = Self { service, former: BTreeSet::new() };
        while let Some((from, _)) =
            canaries.iter().find(|(from, to)| !needs.former.contains(*from) && needs.is_near(to))
        {
            needs.former.insert((*from).to_owned());
        }
        needs
    }

    /// Whether `record` concerns their namespace, or may apply to them. Callers apply routes, policies and canaries, so
    /// those of all namespaces may, unless `only` excludes it; see [`PodNeeds::foreign_services`].
    pub fn includes(&self, record: &Record) -> bool {
        let Some(node) = record.node() else { return record.denies() };
        let denies = record.denies();
        let concerns = |name: &Node| name.scalar().map_or(denies, |name| self.concerns(&name.text, denies));
        let services = node.get(ONLY).and_then(|only| only.get("services")).map_or(&[][..], Node::items);
        let is_selected = services.is_empty() || services.iter().any(concerns);
        match record.kind {
            RecordKind::Intention | RecordKind::Limit => {
                is_selected && node.get("destination").is_none_or(concerns)
            }
            RecordKind::Policy if record.is_only_for_instances() => self.is_near(&record.name),
            RecordKind::Route | RecordKind::Policy => is_selected,
            // They tell which idempotency records belong together.
            RecordKind::Canary => true,
            RecordKind::Task => false,
        }
    }

    /// Returns the namespace into which `rule` may allow them, or `*` if that may be any.
    pub fn opened_by(&self, rule: &Record) -> Option<String> {
        let source = rule.field("source").filter(|_| rule.kind == RecordKind::Intention && !rule.denies())?;
        let source = source.rsplit('/').next()?;
        // A prefix counts in all namespaces, as it does at sidecars of release 0.3.
        let is_source = |name: &str| only::own_name_matches(source, name, None) == Some(true);
        self.former.iter().map(String::as_str).chain([self.service]).find(|name| is_source(name))?;
        let destination = rule.field("destination").unwrap_or_else(|| "*".to_owned());
        if destination.ends_with('*') {
            return Some("*".to_owned());
        }
        let namespace = namespace_of(&destination).unwrap_or("*");
        (is_of_cluster(&destination) && Some(namespace) != namespace_of(self.service))
            .then(|| namespace.to_owned())
    }

    /// Returns namespace and name of each Service in a route or policy, if it only concerns calls to Services of other
    /// namespaces. They do not need it while all of those reject them.
    pub fn foreign_services<'r>(&self, record: &'r Record) -> Option<Vec<(&'r str, &'r str)>> {
        let text = |node: &'r Node| Some(node.scalar()?.text.as_str());
        let names: Vec<Option<&str>> = match record.kind {
            RecordKind::Policy => vec![Some(&record.name)],
            RecordKind::Route => {
                let route = record.node()?;
                let hosts = route.get("match")?.get("hosts")?.items();
                let split = route.get("split").map_or(&[][..], Node::items);
                // A route that answers by itself is of use to every caller. The exception is the 404 for requests that match no
                // HTTPRoute: without the other routes, it would take all requests.
                let answers = split.is_empty() && route.get("service").is_none();
                let status = route.get("direct_response").and_then(|response| text(response.get("status")?));
                let is_unmatched = status == Some("404") && route.get("match")?.entries().len() == 1;
                if hosts.is_empty() || (answers && !is_unmatched) {
                    return None;
                }
                let targets = split
                    .iter()
                    .chain([route])
                    .chain(route.get("mirror").into_iter().flat_map(Node::one_or_more));
                hosts.iter().chain(targets.filter_map(|target| target.get("service"))).map(text).collect()
            }
            RecordKind::Intention | RecordKind::Limit | RecordKind::Canary | RecordKind::Task => return None,
        };
        let service = |name: Option<&'r str>| {
            let (name, namespace) =
                name.filter(|name| is_port_name(name))?.rsplit_once('_')?.0.rsplit_once('.')?;
            (Some(namespace) != namespace_of(self.service) && !name.ends_with('_'))
                .then_some((namespace, name))
        };
        names.into_iter().map(service).collect()
    }

    /// A rule that `denies` also applies where it is unclear whether it is meant.
    fn concerns(&self, pattern: &str, denies: bool) -> bool {
        let mut names = self.former.iter().map(String::as_str).chain([self.service]);
        if let Some(pattern) = NamespacePattern::parse(pattern) {
            let is_own =
                pattern.namespace.is_some() && pattern.namespace.as_deref() == namespace_of(self.service);
            return is_own
                || names.any(|name| if denies { pattern.may_cover(name) } else { pattern.covers(name) });
        }
        (!pattern.contains('*') && self.is_near(pattern))
            || names.any(|name| only::pattern_matches(pattern, name, "").unwrap_or(denies))
    }

    fn is_near(&self, name: &str) -> bool {
        name == self.service
            || self.former.contains(name)
            || namespace_of(name).is_some_and(|namespace| namespace_of(self.service) == Some(namespace))
    }
}

/// Whether `rule` allows a caller from elsewhere into `namespace`, which its `destination` reaches only as a prefix.
pub(super) fn strays_into(rule: &Node, namespace: Option<&str>) -> bool {
    let text = |key| rule.get(key).and_then(Node::scalar).map_or("", |scalar| scalar.text.as_str());
    let is_prefix = |text: &str| text.ends_with('*') && !text.contains("*.");
    let (source, destination) = (text("source"), text("destination"));
    let is_inside = is_prefix(source) || (is_of_cluster(source) && namespace_of(source) == namespace);
    namespace.is_some()
        && text("action") == "allow"
        && destination != "*"
        && is_prefix(destination)
        && !is_inside
}

/// Gives the namespace of this pod to the patterns in the rules of its ConfigMaps that allow. They are stored without it,
/// since sidecars of release 0.3 could not read them otherwise.
pub(super) fn confine_config_maps(bundle: &mut Config) {
    let Some(namespace) = bundle.directory.namespace().map(str::to_owned) else { return };
    let Intentions::Configured(params) = &mut bundle.directory.intentions else { return };
    for rule in params.rules.iter_mut().filter(|rule| rule.action == Action::Allow) {
        let prefix = match &rule.source {
            RuleSource::Any => "",
            RuleSource::ServicePrefix(prefix) => prefix,
            RuleSource::Service(_)
            | RuleSource::InNamespace(_)
            | RuleSource::Id(_)
            | RuleSource::Anonymous => continue,
        };
        // They are called `NAMESPACE/CONFIGMAP/NAME`; the command line calls a rule for `batch*` `batch/any/SERVICE`.
        let rest = rule.name.strip_prefix(&namespace).and_then(|rest| rest.strip_prefix('/'));
        if rest.is_some_and(|rest| !(prefix == namespace && rest.starts_with("any/"))) {
            let pattern =
                NamespacePattern { prefix: prefix.into(), namespace: Some(namespace.as_str().into()) };
            rule.source = RuleSource::InNamespace(pattern);
        }
    }
}

/// Takes the hosts that have routes of a consumer from all other shared routes, because the Gateway API never merges the two.
/// The first `in_file` routes are those of the file, and stay.
pub(super) fn prefer_consumers(bundle: &mut Config, in_file: usize) {
    let routes = &mut bundle.directory.routes;
    let is_consumer = |route: &RouteParams| route.name.starts_with(CONSUMER_ROUTES);
    let of_consumers =
        routes.iter().filter(|route| is_consumer(route)).flat_map(|route| &route.matcher.hosts);
    let taken: BTreeSet<String> = of_consumers.filter_map(exact).map(str::to_owned).collect();
    if taken.is_empty() {
        return;
    }
    let is_taken = |host: &HostPattern| exact(host).is_some_and(|host| taken.contains(host));
    let mut position = 0;
    routes.retain_mut(|route| {
        position += 1;
        let is_published = !route.matcher.is_on(OUTBOUND_LISTENER);
        if position <= in_file
            || is_published
            || is_consumer(route)
            || !route.matcher.hosts.iter().any(is_taken)
        {
            return true;
        }
        Arc::make_mut(route).matcher.hosts.retain(|host| !is_taken(host));
        // Without hosts, it would match all.
        !route.matcher.hosts.is_empty()
    });
}

fn exact(host: &HostPattern) -> Option<&str> {
    if let HostPattern::Exact(host) = host { Some(host.as_str()) } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Base, ProcessEnvironment, RecordStatus, Text};
    use outrigger_types::kubernetes::account_name;

    fn record(key: &str, text: &str) -> Record {
        Record::from_key(key, text.to_owned().into()).unwrap()
    }

    fn rule(action: &str, destination: &str) -> Record {
        record(
            "intentions/a",
            &format!("{{ source: web.a, action: {action}, destination: '{destination}' }}"),
        )
    }

    fn pod(service: &str) -> Base {
        let file = format!(
            "{{ version: 1, service: {{ name: {service}, address: 192.0.2.1:8080 }}, mtls: {{ mode: disabled }}, mesh: {{ \
             node: api-0.w, gossip_key: '{}', data_dir: none, route_by_name: true, namespace: w }} }}",
            "0123456789abcdef".repeat(4)
        );
        Base::load(&Text::read("a.yaml", file.as_bytes()).unwrap(), &ProcessEnvironment).unwrap()
    }

    fn applies(service: &str, record: Record) -> bool {
        match pod(service).overlay(&[record]).statuses.remove(0) {
            RecordStatus::Applied(_) => true,
            RecordStatus::NotApplicable => false,
            rejected => panic!("{:?}", rejected.reason()),
        }
    }

    #[test]
    fn a_pod_needs_what_applies_to_it_and_nothing_that_is_only_about_other_namespaces() {
        let limit = |keys: &str| record("ratelimits/a", &format!("{{ rate: 1/s, {keys} }}"));
        for (record, is_applied, is_needed) in [
            (rule("allow", "api.w"), true, true),
            (rule("allow", "db.w"), false, true),
            (rule("allow", "api.w.a"), false, false),
            (rule("allow", "billing"), false, false),
            (rule("allow", "*"), true, true),
            (rule("allow", "*.*"), true, true),
            (rule("allow", "a*.w"), true, true),
            (rule("allow", "b*.w"), false, true),
            (rule("allow", "api*"), false, true),
            (rule("deny", "api*"), true, true),
            (rule("deny", "*.a"), false, false),
            (record("intentions/a", "{ source: web.w, action: allow, destination: 'api*' }"), true, true),
            (limit("destination: '*.w'"), true, true),
            (limit("destination: '*.a'"), false, false),
            (limit("only: { services: ['*.w'], nodes: ['api-*.w'] }"), true, true),
            (limit("only: { services: ['*.a'] }"), false, false),
            (record("routes/a", "{ service: api.a_80 }"), true, true),
            (record("routes/a", "{ service: api.a_80, only: { services: ['*.a'] } }"), false, false),
        ] {
            let found = (applies("api.w", record.clone()), PodNeeds::new("api.w", []).includes(&record));
            assert_eq!(found, (is_applied, is_needed), "{:?}", record.text);
        }
    }

    #[test]
    fn what_denies_reaches_a_pod_also_through_a_canary_a_typo_or_a_shortened_name() {
        let canaries = [record("canaries/old", "{ to: api.w }"), record("canaries/older", "{ to: old }")];
        assert!(PodNeeds::new("api.w", &canaries).includes(&rule("deny", "older")));
        assert!(!PodNeeds::new("api.a", &canaries).includes(&rule("deny", "older")));
        assert!(PodNeeds::new("api.w", []).includes(&rule("deny", "a b")));
        let long = account_name(&"a".repeat(70), "w");
        assert!(PodNeeds::new(&long, []).includes(&rule("deny", "*.w")));
        assert!(applies(&long, rule("deny", "*.w")) && !applies(&long, rule("deny", "*.a")));
    }

    #[test]
    fn a_rule_that_may_allow_a_pod_opens_the_namespace_of_its_destination() {
        for (keys, opened) in [
            ("source: web.a, action: allow, destination: api.w", Some("w")),
            ("source: '*.a', action: allow, destination: '*.w'", Some("w")),
            ("source: 'spiffe://mesh.local/service/web.a', action: allow, destination: api.w", Some("w")),
            ("source: 'w*', action: allow", Some("*")),
            ("source: web.a, action: deny, destination: api.w", None),
            ("source: db.a, action: allow, destination: api.w", None),
            ("source: web.a, action: allow, destination: billing", None),
        ] {
            let rule = record("intentions/a", &format!("{{ {keys} }}"));
            assert_eq!(PodNeeds::new("web.a", []).opened_by(&rule).as_deref(), opened, "{keys}");
        }
    }

    #[test]
    fn a_route_is_foreign_only_if_all_its_hosts_and_targets_are_services_of_other_namespaces() {
        for (keys, services) in [
            (
                "match: { hosts: [api.w_80] }, split: [{ service: v2.w_80 }]",
                Some(vec![("w", "api"), ("w", "v2")]),
            ),
            ("match: { hosts: [api.w_80, api.a_80] }, service: api.w_80", None),
            ("match: { hosts: [api.w_80] }, service: api.w_80, mirror: { service: billing }", None),
            ("match: { hosts: [api.w_80] }, direct_response: { status: 200 }", None),
            ("match: { hosts: [api.w_80], path: /a }, direct_response: { status: 404 }", None),
            ("service: api.w_80", None),
        ] {
            let route = record("routes/a", &format!("{{ {keys} }}"));
            assert_eq!(PodNeeds::new("web.a", []).foreign_services(&route), services, "{keys}");
        }
    }

    #[test]
    fn the_response_to_unmatched_requests_is_as_foreign_as_the_other_routes_of_its_service() {
        let text = "{ match: { hosts: [api.w_80] }, direct_response: { status: 404 } }";
        let route = record("routes/api.w/unmatched", text);
        assert_eq!(PodNeeds::new("web.a", []).foreign_services(&route), Some(vec![("w", "api")]));
    }

    #[test]
    fn a_pattern_of_a_config_map_gets_its_namespace_unless_it_denies() {
        for (name, action, source) in
            [("w/m/a", "allow", "w*.w"), ("w/m/a", "deny", "w*"), ("w/any/api.w", "allow", "w*")]
        {
            let record =
                record(&format!("intentions/{name}"), &format!("{{ source: 'w*', action: {action} }}"));
            let shown = crate::effective_json(&pod("api.w").overlay(&[record]).bundle);
            assert_eq!(shown["intentions"]["rules"][0]["source"], source, "{name} {action}");
        }
    }
}
