//! `only`: limits a shared entry to some sidecars. Files do not have this key, because each file is for one sidecar.

use super::{Record, RecordKind, Succession};
use crate::{
    Config, codes,
    fields::{Fields, list},
    form,
    keys::keys,
    report::{Report, error},
    sections::load_balancer,
    tree::Node,
    value,
};
use outrigger_types::{NamespacePattern, Tags, kubernetes::namespace_of};

pub(super) const ONLY: &str = "only";

/// Properties of a sidecar that `only` can match.
pub(super) struct Sidecar<'b> {
    pub(super) service: &'b str,
    pub(super) node: &'b str,
    pub(super) tags: &'b Tags,
    /// That of a pod.
    pub(super) namespace: Option<&'b str>,
}

/// Returns whether the entry applies to the sidecar with this configuration: all conditions of `only` must match.
pub(super) fn applies_to(node: &Node, bundle: &Config, report: &mut Report) -> bool {
    applies_as(node, &bundle.directory.local.name, bundle, report)
}

/// Like [`applies_to`], if the service of the sidecar were called `service`.
pub(super) fn applies_as(node: &Node, service: &str, bundle: &Config, report: &mut Report) -> bool {
    let local = &bundle.directory.local;
    let sidecar =
        Sidecar { service, node: bundle.node(), tags: &local.tags, namespace: bundle.directory.namespace() };
    sidecar.is_target(node, report)
}

impl Record {
    /// Whether this entry may apply to another sidecar, by what it announces: its `service`, `node` and `tags`. True if the
    /// text does not tell.
    pub fn may_apply_to(&self, succession: &Succession, service: &str, node: &str, tags: &Tags) -> bool {
        let Some(entry) = self.node().filter(|_| self.kind != RecordKind::Canary) else { return true };
        if let Some(sole) = self.sole_destination()
            && sole != service
            && succession.later_versions(&sole).iter().all(|later| **later != *service)
        {
            return false;
        }
        if self.is_only_egress() && !succession.names(service).contains(&&*self.name) {
            return false;
        }
        let destination = self.field("destination").unwrap_or_else(|| "*".to_owned());
        let is_meant = |service: &str, namespace: Option<&str>| {
            let mut report = Report::default();
            own_name_matches(&destination, service, namespace) != Some(false)
                && (Sidecar { service, node, tags, namespace }.is_target(entry, &mut report)
                    || report.failed())
        };
        // Only the sidecar itself knows whether the end of its name is a namespace.
        let mut names = succession.names(service).into_iter();
        names.any(|name| is_meant(name, None) || is_meant(name, namespace_of(service)))
    }
}

keys! {
    static ONLY_KEYS = "only", "zones: [eu-1]" {
        "services"; aliases ["service", "destination"],
        "zones"; aliases ["locality"],
        "tags"; aliases ["labels"],
        "nodes"; aliases ["hosts", "members", "sidecars"],
    }
}

impl Sidecar<'_> {
    /// Whether the `only` of the entry `node`, if any, selects it.
    pub(super) fn is_target(&self, node: &Node, report: &mut Report) -> bool {
        node.get(ONLY).is_none_or(|only| self.is_selected(only, report).unwrap_or(false))
    }

    /// Returns `None` if `only` is invalid.
    fn is_selected(&self, only: &Node, report: &mut Report) -> Option<bool> {
        let fields = Fields::open(only, &ONLY_KEYS, report)?;
        let mut is_selected = true;
        for (key, actual) in
            [("services", Some(self.service)), ("zones", self.tags.zone()), ("nodes", Some(self.node))]
        {
            if let Some(node) = fields.get(key) {
                is_selected &= matches_any(node, key, (actual, self.namespace), report)?;
            }
        }
        if let Some(node) = fields.get("tags") {
            let required_tags = load_balancer::tags(node, report)?;
            if required_tags.is_empty() {
                return reject_empty(node, report);
            }
            is_selected &= self.tags.contains_all(&required_tags);
        }
        if only.entries().is_empty() {
            return reject_empty(only, report);
        }
        Some(is_selected)
    }
}

/// Returns whether the list `services` of an `only` may select `service`. An invalid list may.
pub(super) fn may_select(services: &Node, service: &str, namespace: Option<&str>) -> bool {
    matches_any(services, "services", (Some(service), namespace), &mut Report::default()) != Some(false)
}

/// Returns whether the entry `node` has an `only` with a mistake.
pub(super) fn is_invalid(node: &Node) -> bool {
    let mut report = Report::default();
    Sidecar { service: "", node: "", tags: &Tags::default(), namespace: None }.is_target(node, &mut report);
    report.failed()
}

/// Returns whether one of the patterns matches `actual`. Reads all of them, so that every error is reported.
fn matches_any(
    node: &Node,
    what: &str,
    (actual, namespace): (Option<&str>, Option<&str>),
    report: &mut Report,
) -> Option<bool> {
    let items = list(node, what, report)?;
    if items.is_empty() {
        return reject_empty(node, report);
    }
    let mut any_match = Some(false);
    for item in items {
        let is_match = value::text_scalar(item, "a name", "shop", report).and_then(|scalar| {
            let name = actual.unwrap_or_default();
            let is_match = own_name_matches(&scalar.text, name, namespace).filter(|_| what != "zones");
            // Zones are values of a tag, which may contain a slash.
            is_match.or_else(|| pattern_matches(&scalar.text, name, "/")).or_else(|| {
                error(codes::RECORD, item.span, format!("{} is not a valid name", value::shown(scalar)))
                    .label(format!("invalid item of `{what}`"))
                    .help("for example `shop`, `batch-*` or `*`")
                    .fail(report)
            })
        });
        any_match =
            any_match.zip(is_match).map(|(any_match, is_match)| any_match || (is_match && actual.is_some()));
    }
    any_match
}

/// Like [`pattern_matches`], also for patterns with a namespace. `name` is one of a sidecar in `namespace`.
pub(super) fn own_name_matches(pattern: &str, name: &str, namespace: Option<&str>) -> Option<bool> {
    let with_namespace = NamespacePattern::parse(pattern).map(|pattern| pattern.covers_own(name, namespace));
    with_namespace.or_else(|| pattern_matches(pattern, name, ""))
}

/// Returns whether `pattern`, such as `shop`, `batch-*` or `*`, matches `name`; `None` if the pattern is invalid. Names
/// may contain the characters of `extra_chars`.
pub(super) fn pattern_matches(pattern: &str, name: &str, extra_chars: &str) -> Option<bool> {
    match pattern.strip_suffix('*') {
        Some("") => Some(true),
        Some(prefix) => form::is_name(prefix, extra_chars).then(|| name.starts_with(prefix)),
        None => form::is_name(pattern, extra_chars).then(|| name == pattern),
    }
}

fn reject_empty<T>(node: &Node, report: &mut Report) -> Option<T> {
    error(codes::MISSING_KEY, node.span, "the condition is empty")
        .label("needs at least one")
        .help("remove the key if it does not matter")
        .fail(report)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::{Base, ProcessEnvironment, Record, RecordStatus, Text};

    const FILE: &str = "
version: 1
service: { name: web, address: 192.0.2.1:8080, tags: { zone: eu-1, version: v2 } }
mtls: { mode: disabled }
mesh: { node: web-7, gossip_key: '0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef', data_dir: none }
services: { api: {} }
";

    fn base() -> Base {
        Base::load(&Text::read("outrigger.yaml", FILE.as_bytes()).unwrap(), &ProcessEnvironment).unwrap()
    }

    /// Status of an entry: `applied`, `elsewhere`, or the reason for its rejection.
    fn status_of(key: &str, text: &str) -> String {
        let record = Record::from_key(key, Bytes::copy_from_slice(text.as_bytes())).unwrap();
        match base().overlay(&[record]).statuses.remove(0) {
            RecordStatus::Applied(_) => "applied".to_owned(),
            RecordStatus::NotApplicable => "elsewhere".to_owned(),
            left => left.reason().unwrap(),
        }
    }

    #[test]
    fn an_entry_applies_where_all_only_conditions_match() {
        for (only, is_selected) in [
            ("{ services: [web] }", true),
            ("{ services: [shop, 'we*'] }", true),
            ("{ services: [shop] }", false),
            ("{ zones: [eu-1] }", true),
            ("{ zones: ['us-*'] }", false),
            ("{ nodes: [web-7] }", true),
            ("{ nodes: [web-8, web-9] }", false),
            ("{ tags: { version: v2 } }", true),
            ("{ tags: { version: v2, tier: x } }", false),
            ("{ services: [web], zones: [eu-2] }", false),
            ("{ services: ['*'], zones: ['*'], nodes: ['web-*'], tags: { zone: eu-1 } }", true),
        ] {
            for (key, text) in [
                ("routes/a", "service: api"),
                ("intentions/a", "source: x\naction: allow"),
                ("policies/api", "slow_start: 1s"),
                ("ratelimits/a", "rate: 5/s"),
            ] {
                let expected = if is_selected { "applied" } else { "elsewhere" };
                assert_eq!(status_of(key, &format!("{text}\nonly: {only}\n")), expected, "{key} {only}");
            }
        }
    }

    #[test]
    fn an_error_in_an_only_selector_is_reported_at_its_position() {
        for (only, position, message) in [
            ("{ zone: [eu-1] }", (2, 9), "unknown key `zone`"),
            ("{ services: [] }", (2, 19), "the condition is empty"),
            ("{}", (2, 7), "the condition is empty"),
            ("{ services: web }", (2, 19), "expected a list of services"),
            ("{ nodes: ['a b'] }", (2, 17), "`a b` is not a valid name"),
            ("[web]", (2, 7), "`only` is a mapping"),
        ] {
            let text = format!("service: api\nonly: {only}\n");
            let record = Record::from_key("routes/a", Bytes::from(text)).unwrap();
            let findings = base().check(&[], &record).unwrap_err();
            let first = &findings.items()[0];
            assert_eq!((first.line, first.column), position, "{only}: {}", first.message);
            assert!(first.message.contains(message), "{only}: {}", first.message);
        }
        let suggested = Record::from_key("routes/a", "service: api\nonly: { zone: [eu-1] }".into()).unwrap();
        let findings = base().check(&[], &suggested).unwrap_err();
        assert_eq!(findings.items()[0].help.as_deref(), Some("did you mean `zones`?"));
        let in_a_file = format!("{FILE}routes: [{{ service: api, only: {{ zones: [eu-1] }} }}]\n");
        let read = Base::load(&Text::read("a.yaml", in_a_file.as_bytes()).unwrap(), &ProcessEnvironment);
        assert_eq!(read.unwrap_err().items()[0].code, codes::UNKNOWN_KEY);
    }

    #[test]
    fn a_deny_rule_with_an_invalid_selector_applies_everywhere() {
        let deny =
            |only: &str| status_of("intentions/a", &format!("source: x\naction: deny\nonly: {only}\n"));
        assert!(deny("{ zone: [us-1] }").contains("everything is denied to its source"));
        assert_eq!(deny("{ zones: [us-1] }"), "elsewhere");
        // Other errors matter only to the sidecars that the entry is for.
        let broken = |only: &str| deny(&format!("{only}\npermissions: [{{ paths: [] }}]"));
        assert_eq!(broken("{ zones: [us-1] }"), "elsewhere");
        assert!(broken("{ zones: [eu-1] }").contains("everything is denied to its source"));
    }

    #[test]
    fn entries_for_disjoint_sets_of_sidecars_do_not_conflict() {
        let entry =
            |name: &str, text: &str| Record::from_key(name, Bytes::copy_from_slice(text.as_bytes())).unwrap();
        let here = entry("routes/here", "{ service: api, only: { zones: [eu-1] } }");
        let there = entry("routes/there", "{ service: api, only: { zones: [us-1] } }");
        let warnings = base().check(std::slice::from_ref(&here), &there).unwrap();
        assert!(warnings.is_empty(), "routes for disjoint zones must not conflict: {:?}", warnings.items());
        let overlaid = base().overlay(&[here, there]);
        let names: Vec<&str> = overlaid.bundle.directory.routes.iter().map(|route| &*route.name).collect();
        assert_eq!(names, ["here"]);
        // Other sidecars can have other services in their files.
        let alone: String =
            FILE.lines().filter(|line| !line.starts_with("mesh")).map(|line| format!("{line}\n")).collect();
        let alone = alone.replace("api: {}", "api: { endpoints: [127.0.0.1:9] }");
        let alone =
            Base::load(&Text::read("a.yaml", alone.as_bytes()).unwrap(), &ProcessEnvironment).unwrap();
        assert!(
            alone.check(&[], &entry("routes/far", "{ service: far, only: { services: [shop] } }")).is_ok()
        );
        assert!(
            alone.check(&[], &entry("routes/far", "{ service: far, only: { services: [web] } }")).is_err()
        );
    }
}
