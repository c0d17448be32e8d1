//! Rejects a shared entry whose rate limit, pattern or key an older sidecar cannot read. That sidecar would leave out the whole
//! entry, or deny too much.

use std::sync::Arc;

use super::{PodNeeds, Record, RecordKind, Succession, UnknownNames, only, record::NAME};
use crate::{
    Config, codes,
    report::{Report, error, warning},
    sections::traffic::{SOURCE_SERVICE, has_word},
    tree::{Entry, Node},
};
use outrigger_types::{
    NamespacePattern, Tags,
    kubernetes::{account_name, is_of_cluster},
};

/// A sidecar of an earlier release.
#[derive(Clone, Debug)]
pub struct OlderSidecar {
    /// Its name in the mesh.
    pub node: Arc<str>,
    /// Its service.
    pub service: Arc<str>,
    /// The tags that it announces.
    pub tags: Tags,
}

/// `node` is the text of `record`, and `all` are the records that it joins.
pub(super) fn check(
    record: &Record,
    node: &Node,
    all: &[Record],
    older: &[OlderSidecar],
    report: &mut Report,
) {
    let limits = match record.kind {
        RecordKind::Limit => Some(node),
        RecordKind::Route => node.get("rate_limit"),
        RecordKind::Intention | RecordKind::Policy | RecordKind::Canary => None,
    };
    let unknown = limits.into_iter().flat_map(Node::one_or_more).find_map(|limit| {
        let scope = limit.get("scope").map(|scope| ("scope", scope.span));
        scope.or_else(|| Some((SOURCE_SERVICE, has_word(limit, "key", SOURCE_SERVICE)?)))
    });
    let Some((word, span)) = unknown else { return };
    let (succession, destination) = (Succession::of(all), record.field("destination"));
    let is_affected = |sidecar: &&OlderSidecar| {
        let former = succession.former_names(&sidecar.service, record);
        former.into_iter().chain([&*sidecar.service]).any(|service| {
            only::own_name_matches(destination.as_deref().unwrap_or("*"), service, None) == Some(true)
                && only::Sidecar { service, node: &sidecar.node, tags: &sidecar.tags, namespace: None }
                    .is_target(node, &mut Report::default())
        })
    };
    let mut names: Vec<&str> = older.iter().filter(is_affected).map(|sidecar| &*sidecar.node).collect();
    if !names.is_empty() {
        names.sort_unstable();
        error(
            codes::RECORD,
            span,
            format!("sidecars of an older release do not know `{word}`: {}", names.join(", ")),
        )
        .label("they would reject the whole entry")
        .help("upgrade them first")
        .add_to(report);
    }
}

/// Checks the patterns with a namespace in `node`, the text of `record`, on the sidecar with `bundle`. Those in a rule that
/// allows get only a warning: it must be possible to add one beside the old rule before the pods are replaced.
pub(super) fn check_namespaces(
    record: &Record,
    node: &Node,
    bundle: &Config,
    older: &[OlderSidecar],
    report: &mut Report,
) {
    let is_new =
        |node: &&Node| node.scalar().is_some_and(|text| NamespacePattern::parse(&text.text).is_some());
    let selected = ["services", "nodes"].into_iter().filter_map(|key| node.get(only::ONLY)?.get(key));
    let target = node.get("destination").into_iter().chain(selected.flat_map(Node::items)).find(is_new);
    let Some(pattern) = target.or_else(|| node.get("source").filter(is_new)) else { return };
    let servers = bundle.kubernetes.as_ref().map(|own| account_name(&own.account, &own.namespace));
    let destination = record.field("destination");
    let is_affected = |sidecar: &&OlderSidecar| {
        let service = &*sidecar.service;
        let is_meant =
            only::own_name_matches(destination.as_deref().unwrap_or("*"), service, None) == Some(true);
        // A rule that denies applies wherever its target cannot be read. Only pods are spared, by not getting it.
        let is_pod = is_of_cluster(service) && servers.as_ref().is_some_and(|servers| servers != service);
        let gets_it = !is_pod || PodNeeds::new(service, []).includes(record);
        gets_it
            && (is_meant
                || (record.denies() && destination.as_deref().is_some_and(|text| text.contains("*."))))
    };
    let mut names: Vec<&str> = older.iter().filter(is_affected).map(|sidecar| &*sidecar.node).collect();
    if names.is_empty() {
        return;
    }
    names.sort_unstable();
    let message =
        format!("sidecars of an older release do not know patterns with a namespace: {}", names.join(", "));
    let finding = match (record.kind, record.denies()) {
        (_, true) => error(codes::RECORD, pattern.span, message).label("they would deny more than it says"),
        (RecordKind::Intention, _) => {
            warning(codes::RECORD, pattern.span, message).label("it allows nothing there")
        }
        _ => error(codes::RECORD, pattern.span, message).label("they would reject the whole entry"),
    };
    finding.help("upgrade them first").add_to(report);
}

/// Checks `node`, the text of `record`, if that is a route of a Service with a condition on the header `Host`. The `older`
/// sidecars compare the name of the Service's port instead.
pub(super) fn check_host(record: &Record, node: &Node, older: &[OlderSidecar], report: &mut Report) {
    let headers = node.get("match").and_then(|matcher| matcher.get("headers")).map_or(&[][..], Node::items);
    let mut names = headers.iter().filter_map(|header| header.get(NAME));
    let host = names.find(|name| name.scalar().is_some_and(|name| name.text.eq_ignore_ascii_case("host")));
    let Some(host) = host.filter(|_| !older.is_empty() && record.is_for_cluster()) else { return };
    let mut names: Vec<&str> = older.iter().map(|sidecar| &*sidecar.node).collect();
    names.sort_unstable();
    let message = format!(
        "sidecars of an older release do not see the `Host` of a call to a Service: {}",
        names.join(", ")
    );
    error(codes::RECORD, host.span, message)
        .label("it would never match there")
        .help("upgrade them first")
        .add_to(report);
}

/// Checks `node`, the text of `record`, if that is a policy. It gets only a warning if the `older` sidecars lose nothing
/// that they could have used, or if the change is forced.
pub(super) fn check_policy(
    record: &Record,
    node: &Node,
    older: &[OlderSidecar],
    unknown_names: UnknownNames,
    report: &mut Report,
) {
    if record.kind != RecordKind::Policy {
        return;
    }
    let keys = || node.entries().iter().filter(|entry| entry.key != NAME && entry.key != only::ONLY);
    let (what, span) = match keys().find_map(|entry| Some((unknown_part(entry)?, entry.key_span))) {
        _ if record.is_default() => ("a policy for `*`".to_owned(), node.span),
        Some((part, span)) => (format!("{part} in a policy"), span),
        None => return,
    };
    let is_affected = |OlderSidecar { node: name, service, tags }: &&OlderSidecar| {
        only::Sidecar { service, node: name, tags, namespace: None }.is_target(node, &mut Report::default())
    };
    let mut names: Vec<&str> = older.iter().filter(is_affected).map(|sidecar| &*sidecar.node).collect();
    if names.is_empty() {
        return;
    }
    names.sort_unstable();
    let message = format!("sidecars of an older release do not know {what}: {}", names.join(", "));
    let lost =
        keys().filter(|entry| !record.is_default() && !matches!(&*entry.key, "timeout" | "retry" | "egress"));
    let lost: Vec<String> = lost.map(|entry| format!("`{}`", entry.key)).collect();
    let finding = match (lost.is_empty(), unknown_names) {
        (true, _) => warning(codes::RECORD, span, message).label("it has no effect on their calls"),
        (false, UnknownNames::Accepted) => warning(codes::RECORD, span, message)
            .label(format!("they ignore the whole policy, with {}", lost.join(", "))),
        (false, UnknownNames::Refused) => error(codes::RECORD, span, message)
            .label(format!("they would ignore the whole policy, with {}", lost.join(", "))),
    };
    let help = match record.has_egress() {
        true => {
            "upgrade them first; `only: { services: [NAME] }` keeps the policy from those of other services"
        }
        false => "upgrade them first; until then, a route can have `timeout` and `retry`",
    };
    finding.help(help).add_to(report);
}

/// Returns what release 0.3 cannot read in this key of a policy.
fn unknown_part(Entry { key, value, .. }: &Entry) -> Option<String> {
    match key.as_str() {
        "timeout" | "retry" | "only_healthy" | "egress" => Some(format!("`{key}`")),
        "health_check" => value.get("port").map(|_| "`health_check.port`".to_owned()),
        "session_affinity" => {
            let mut keys = ["domain", "same_site", "secure", "http_only"].into_iter();
            keys.find(|key| value.get(key).is_some()).map(|key| format!("`session_affinity.{key}`"))
        }
        "zones" => value.scalar().map(|_| "`zones` without `mode`".to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_with_a_namespace_waits_for_the_older_sidecars_that_it_would_harm() {
        let file = "{ version: 1, service: { name: a, address: 127.0.0.1:80 }, mtls: { mode: disabled } }";
        let text = crate::Text::read("a.yaml", file.as_bytes()).unwrap();
        let mut server = crate::Base::load(&text, &crate::ProcessEnvironment).unwrap().bundle().clone();
        server.kubernetes =
            Some(crate::KubernetesParams { namespace: "mesh".into(), account: "server".into() });
        let older = ["api.w", "web.a", "server.mesh", "vm"].map(|name| OlderSidecar {
            node: name.into(),
            service: name.into(),
            tags: Tags::default(),
        });
        for (key, text, is_error, names) in [
            (
                "intentions/a",
                "{ source: x, action: deny, destination: '*.w' }",
                true,
                Some("api.w, server.mesh, vm"),
            ),
            ("intentions/a", "{ source: '*.a', action: deny, destination: api.w }", true, Some("api.w")),
            ("intentions/a", "{ source: '*.a', action: deny, destination: db.w }", false, None),
            ("intentions/a", "{ source: '*.w', action: allow, destination: '*.w' }", false, Some("api.w")),
            ("intentions/a", "{ source: 'batch-*', action: deny, destination: api.w }", false, None),
            ("ratelimits/a", "{ rate: 1/s, destination: '*.a' }", true, Some("web.a")),
        ] {
            let (record, mut report) = (Record::from_key(key, text.into()).unwrap(), Report::default());
            check_namespaces(&record, record.node().unwrap(), &server, &older, &mut report);
            assert_eq!(report.failed(), is_error, "{text}");
            let (findings, _) = report.finish();
            assert_eq!(findings.first().and_then(|one| one.message.rsplit(": ").next()), names, "{text}");
        }
    }

    #[test]
    fn a_match_on_the_host_of_a_service_waits_for_older_sidecars() {
        let older = [OlderSidecar { node: "web-1".into(), service: "web".into(), tags: Tags::default() }];
        for (host, header, older, is_error) in [
            ("api.prod_80", "Host", &older[..], true),
            ("api.prod_80", "Host", &[], false),
            ("api.prod_80", "x-host", &older, false),
            ("api", "Host", &older, false),
        ] {
            let text = format!("match: {{ hosts: [{host}], headers: [{{ name: {header}, exact: a }}] }}");
            let (record, mut report) =
                (Record::from_key("routes/a", text.into()).unwrap(), Report::default());
            check_host(&record, record.node().unwrap(), older, &mut report);
            assert_eq!(report.failed(), is_error, "{host} {header}");
        }
    }

    #[test]
    fn a_new_key_does_not_take_the_rest_of_a_policy_from_older_sidecars() {
        let older = [OlderSidecar { node: "web-1".into(), service: "web".into(), tags: Tags::default() }];
        let (usual, forced) = (UnknownNames::Refused, UnknownNames::Accepted);
        for (key, text, unknown_names, expected) in [
            ("policies/pay", "{ slow_start: 1s, timeout: 1s }", usual, "error"),
            ("policies/pay", "{ slow_start: 1s, timeout: 1s }", forced, "warning"),
            ("policies/pay", "{ session_affinity: { secure: true } }", usual, "error"),
            ("policies/pay", "{ session_affinity: { cookie: pay } }", usual, ""),
            ("policies/pay", "{ zones: local }", usual, "error"),
            ("policies/pay", "{ timeout: 1s, retry: { attempts: 1 } }", usual, "warning"),
            ("policies/*", "{ slow_start: 1s }", usual, "warning"),
            ("policies/pay", "{ slow_start: 1s, timeout: 1s, only: { services: [cart] } }", usual, ""),
            ("policies/pay", "{ zones: { mode: local } }", usual, ""),
            ("routes/pay", "{ service: pay, timeout: 1s }", usual, ""),
        ] {
            let (record, mut report) = (Record::from_key(key, text.into()).unwrap(), Report::default());
            check_policy(&record, record.node().unwrap(), &older, unknown_names, &mut report);
            let found = if report.is_empty() {
                ""
            } else if report.failed() {
                "error"
            } else {
                "warning"
            };
            assert_eq!(found, expected, "{key}: {text}");
        }
    }

    #[test]
    fn only_older_sidecars_that_get_the_entry_are_named() {
        let older = [("shop-2", "shop"), ("shop-1", "shop"), ("web-1", "web")].map(|(node, service)| {
            OlderSidecar { node: node.into(), service: service.into(), tags: Tags::default() }
        });
        for (key, text, names) in [
            ("ratelimits/a", "{ scope: mesh }", Some("shop-1, shop-2, web-1")),
            ("ratelimits/a", "{ scope: mesh, destination: 'sh*' }", Some("shop-1, shop-2")),
            ("ratelimits/a", "{ key: source_service, only: { nodes: [shop-2] } }", Some("shop-2")),
            ("routes/a", "{ rate_limit: [{}, { scope: mesh }], only: { services: [web] } }", Some("web-1")),
            ("ratelimits/a", "{ scope: mesh, destination: pay }", None),
            ("ratelimits/a", "{ key: source_address }", None),
        ] {
            let (record, mut report) = (Record::from_key(key, text.into()).unwrap(), Report::default());
            check(&record, record.node().unwrap(), &[], &older, &mut report);
            let (findings, _) = report.finish();
            assert_eq!(findings.first().and_then(|one| one.message.rsplit(": ").next()), names, "{text}");
        }
    }
}
