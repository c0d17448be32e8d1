//! Finds rules that deny nothing, or far more than they say. `dead_conditions` judges their single conditions.
//!
//! A rule that denies and can never match is a [`fault`], because its author believes that something is closed.

use super::{
    Config, codes,
    dead_conditions::with_nodes,
    report::{Report, fault, warning},
    span::Span,
    tree::Node,
};
use outrigger_policy::{
    authz::{Action, Intentions, Permission, Port, RuleParams, RuleSource},
    route::PathPattern,
};
use outrigger_snapshot::{Protocol, listeners::EntryPointParams};
use outrigger_types::kubernetes::is_of_cluster;

/// Checks the rules of a file, with or without shared rules, that were read from `root`.
pub(super) fn check(root: &Node, config: &Config, report: &mut Report) {
    // A rule with an error lacks that part, and would seem to match more than it does.
    if report.failed() {
        return;
    }

    for (rule, node) in rules(root, config) {
        check_exceptions(rule, node.span, report);
        if config.directory.local.protocol == Protocol::Tcp {
            warn_on_tcp(rule, node.span, config, report);
        }
        if rule.action == Action::Allow {
            continue;
        }

        if has_only_unchecked_listeners(config) {
            report_unchecked("this rule", node.span, report);
        } else if let Some(claims) = node.get("claims")
            && config.directory.jwt.is_none()
            && config.directory.local.protocol != Protocol::Tcp
        {
            fault(codes::UNCHECKED_DENIAL, claims.span, "this rule never denies a request")
                .label("without `intentions.jwt`, no request has claims")
                .help("add the issuer of the tokens to `intentions.jwt` in the file of the called service")
                .add_to(report);
        }
    }
}

/// Checks what holds only for a file. Shared rules reach instances whose ports differ, and their commands name the open ones.
pub(super) fn check_file(root: &Node, config: &Config, report: &mut Report) {
    if has_only_unchecked_listeners(config) {
        for key in ["jwt", "ext_authz"] {
            if let Some(entry) = root.get("intentions").and_then(|section| section.entry(key)) {
                report_unchecked(&format!("`intentions.{key}`"), entry.key_span, report);
            }
        }

        // Who allows some callers or requests believes that the others are denied.
        for (rule, node) in rules(root, config) {
            let allows_all = rule.source == RuleSource::Anonymous && rule.scope.permissions().is_none();
            if rule.action == Action::Allow && !allows_all {
                report_unchecked("the list with this rule", node.span, report);
            }
        }
    }

    // While a mesh moves to strict mutual TLS, the rules for captured ports may be there already.
    if config.directory.passthrough.is_some() && !config.listeners.mtls.is_strict() {
        return;
    }
    let is_open = |number: &u16| config.is_unprotected(config.port_at(Some(*number)));
    for (rule, node) in rules(root, config) {
        if let Some(ports) = node.get("ports")
            && rule.action == Action::Deny
            && rule.ports.iter().all(is_open)
        {
            fault(codes::UNCHECKED_DENIAL, ports.span, "this rule never denies a call")
                .label("rules do not protect these ports")
                .help("name the port of the application, or turn on capture; port 22 and `mtls.open_ports` always stay open")
                .add_to(report);
        }
    }
}

fn rules<'a>(root: &'a Node, config: &'a Config) -> impl Iterator<Item = (&'a RuleParams, &'a Node)> {
    let rules = match &config.directory.intentions {
        Intentions::Configured(params) => &params.rules[..],
        Intentions::Absent(_) => &[],
    };
    with_nodes(rules, root.at("intentions.rules"))
}

/// Whether the sidecar serves clients, but none through the listener that checks them. A member that only makes calls may have the
/// same rules as all others, and nothing is open there.
fn has_only_unchecked_listeners(config: &Config) -> bool {
    let has_visitors = config.listeners.http.iter().any(EntryPointParams::ignores_hints);
    config.listeners.inbound.is_none() && (config.mesh.is_none() || has_visitors)
}

fn report_unchecked(what: &str, span: Span, report: &mut Report) {
    fault(codes::UNCHECKED_DENIAL, span, format!("{what} never denies a request"))
        .label("it is for calls of the application through `listeners.inbound`, and this sidecar gets none")
        .help("move it to the sidecar of the called service, or turn requests away with a route that has `direct_response`")
        .add_to(report);
}

fn check_exceptions(rule: &RuleParams, span: Span, report: &mut Report) {
    let excepts_callers = rule.except.sources.iter().any(|excepted| includes_source(excepted, &rule.source));
    let is_excepted = |permission: &Permission| {
        rule.except.permissions.iter().any(|excepted| includes_permission(excepted, permission))
    };
    let excepts_requests = match rule.scope.permissions() {
        Some(permissions) => permissions.iter().all(is_excepted),
        // Such a rule still denies the connections that are not HTTP.
        None => false,
    };

    if rule.action == Action::Deny && (excepts_callers || excepts_requests) {
        let what = if excepts_callers { "callers" } else { "requests" };
        fault(codes::DEAD_DENIAL, span, "this rule never denies a request")
            .label(format!("`except` leaves out all of its {what}"))
            .help("make the exception narrower, or remove the rule")
            .add_to(report);
    } else if rule.except.sources.contains(&RuleSource::Any) {
        warning(codes::NEVER_MATCHES, span, "`*` in `except.sources` leaves out every service")
            .label(match rule.action {
                Action::Allow => "this rule allows none of them",
                Action::Deny => {
                    "this rule denies only anonymous callers, and other namespaces or trust domains"
                }
            })
            .help("name the services, or write `*.NAMESPACE`")
            .add_to(report);
    }
}

/// Whether an exception for `excepted` takes all callers from a rule that denies `source`.
fn includes_source(excepted: &RuleSource, source: &RuleSource) -> bool {
    match (excepted, source) {
        // In a rule that denies, `*` is also for callers without an identity.
        (_, RuleSource::Any) => false,
        (RuleSource::InNamespace(pattern), RuleSource::Service(name)) => pattern.covers(name),
        // A pattern without a namespace may not reach that of a pod.
        (RuleSource::Any | RuleSource::ServicePrefix(_), RuleSource::Service(name))
            if is_of_cluster(name) =>
        {
            false
        }
        (RuleSource::Any, RuleSource::Service(_) | RuleSource::ServicePrefix(_)) => true,
        (RuleSource::ServicePrefix(prefix), RuleSource::Service(name) | RuleSource::ServicePrefix(name)) => {
            name.starts_with(&**prefix)
        }
        _ => excepted == source,
    }
}

/// Whether `excepted` matches every request that `permission` spells out.
fn includes_permission(excepted: &Permission, permission: &Permission) -> bool {
    let has_methods = excepted.methods.is_empty()
        || (!permission.methods.is_empty()
            && permission.methods.iter().all(|method| excepted.methods.contains(method)));
    let has_headers = excepted.headers.iter().all(|header| permission.headers.contains(header));
    let has_path = match (&excepted.path, &permission.path) {
        (PathPattern::Any, _) => true,
        (PathPattern::Prefix(prefix), _) if prefix == "/" => true,
        (PathPattern::Prefix(_), PathPattern::Exact(path) | PathPattern::Prefix(path)) => {
            excepted.path.matches(path)
        }
        (excepted, path) => excepted == path,
    };
    has_methods && has_headers && has_path
}

/// A connection has no method, path or token, so a rule that asks for one takes it for the worst.
fn warn_on_tcp(rule: &RuleParams, span: Span, config: &Config, report: &mut Report) {
    let is_about_requests = rule.all_permissions().next().is_some() || !rule.claims.is_empty();
    let reaches_application = |number: &u16| matches!(config.port_at(Some(*number)), Port::Application(_));
    if !is_about_requests || !(rule.ports.is_empty() || rule.ports.iter().any(reaches_application)) {
        return;
    }

    let finding = match rule.action {
        Action::Deny => warning(
            codes::CLOSES_CONNECTIONS,
            span,
            format!("this rule closes all connections from `{}`", rule.source),
        ),
        Action::Allow => warning(codes::NEVER_MATCHES, span, "this rule allows no connection"),
    };
    finding
        .label("it is about requests, and the application has `protocol: tcp`")
        .help("remove its conditions on requests if that is intended, or limit it to services that use HTTP")
        .add_to(report);
}
