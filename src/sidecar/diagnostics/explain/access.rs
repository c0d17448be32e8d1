//! Who may call whom: each sidecar puts its compiled rules to the test with the callers that they name.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{
    explain::{
        listeners, proved_nodes,
        settings::{Local, MASK},
    },
    members::{Question, Role, Sidecar, usual_deadline},
};
use outrigger_api::explain::{CallerAccess, InstanceRateLimit, MeshAccess, PortAccess, ServiceAccess};
use outrigger_changes::shared;
use outrigger_journal::ANONYMOUS;
use outrigger_policy::authz::{Action, EnforcementMode, Intentions, Port, RuleParams, RuleSource};
use outrigger_rt::run_blocking;
use outrigger_snapshot::listeners::MtlsMode;
use outrigger_types::{Credential, NamespacePattern, SpiffeId};

/// Who may call you?
#[derive(Serialize, Deserialize)]
pub(crate) struct Access {}

/// Asks all sidecars that take requests, and joins the instances that agree. Cancel-safe.
pub(crate) async fn collect(sidecar: &Sidecar, token: Option<&Credential>) -> MeshAccess {
    let mut nodes = proved_nodes(sidecar);
    nodes.retain(|node| !listeners(sidecar, node).is_empty());
    let answers = sidecar.ask(nodes, &Access {}, token, usual_deadline()).await;
    let unanswered = answers.unanswered();
    let mut items: Vec<ServiceAccess> = Vec::new();
    for (node, mut new) in answers.given {
        // A member speaks only for itself.
        (new.service, new.nodes) = (node.service, vec![node.name.clone()]);
        new.rate_limits.iter_mut().for_each(|limit| limit.node.clone_from(&node.name));
        let agrees = |one: &&mut ServiceAccess| {
            (&one.service, &one.mtls, &one.default_action, &one.mode, &one.callers)
                == (&new.service, &new.mtls, &new.default_action, &new.mode, &new.callers)
        };
        if let Some(known) = items.iter_mut().find(agrees) {
            known.nodes.append(&mut new.nodes);
            known.rate_limits.append(&mut new.rate_limits);
        } else {
            items.push(new);
        }
    }
    items.sort_by(|one, other| one.service.cmp(&other.service));
    MeshAccess { items, unanswered }
}

impl Question for Access {
    const TOPIC: &'static str = "explain/access";
    type Answer = ServiceAccess;

    async fn answer(&self, sidecar: &Sidecar, role: Role) -> Result<ServiceAccess, String> {
        let local = &Local::of(sidecar, role).await?;
        let mtls = match local.config.listeners.mtls.mode {
            MtlsMode::Strict => "strict",
            MtlsMode::Permissive => "permissive",
            MtlsMode::Disabled => "disabled",
        };
        let default_action = match &local.config.directory.intentions {
            Intentions::Absent(action) => *action,
            Intentions::Configured(params) => params.default_action,
        };
        let is_audit = local.snapshot.inbound.authz.mode() == EnforcementMode::Audit;
        let (callers, rate_limits) = run_blocking(|| (callers(local), rate_limits(local)));
        Ok(ServiceAccess {
            mtls: mtls.to_owned(),
            default_action: if default_action == Action::Allow { "allow" } else { "deny" }.to_owned(),
            mode: if is_audit { "audit" } else { "enforce" }.to_owned(),
            callers,
            rate_limits,
            ..ServiceAccess::default()
        })
    }
}

fn callers(local: &Local) -> Vec<CallerAccess> {
    let domain = &local.config.directory.trust_domain;
    // The positions of the rules with each source.
    let mut sources: BTreeMap<String, Vec<usize>> =
        ["*", ANONYMOUS].map(|name| (name.to_owned(), Vec::new())).into();
    let name = |source: &RuleSource| match source {
        RuleSource::Id(id) => domain.service_of(id).map_or_else(|| id.to_string(), Into::into),
        _ => source.to_string(),
    };
    for (index, rule) in local.rules().iter().enumerate() {
        sources.entry(name(&rule.source)).or_default().push(index);
        for (at, excepted) in rule.except.sources.iter().enumerate() {
            if !local.is_rule_substituted(index, &format!("except/sources/{at}")) {
                sources.entry(name(excepted)).or_default();
            }
        }
    }
    let patterns: Vec<_> = sources
        .iter()
        .filter_map(|(source, rules)| {
            let plain =
                || Some(NamespacePattern { prefix: source.strip_suffix('*')?.into(), namespace: None });
            Some((NamespacePattern::parse(source).or_else(plain)?, rules.clone()))
        })
        .collect();
    // With namespaces, `*` does not stand for all services that no rule names.
    let has_namespaces = local.parts.state.tenants.has_namespaces();
    let services = local.view.members.iter().filter_map(|member| Some(&*member.facts.as_ref()?.service));
    for service in services.clone() {
        if patterns.iter().any(|(pattern, rules)| {
            let is_narrow = !pattern.prefix.is_empty() || pattern.namespace.is_some();
            pattern.covers(service) && (is_narrow || (has_namespaces && !rules.is_empty()))
        }) {
            sources.entry(service.to_owned()).or_default();
        }
    }
    let describe = |(from, mut rules): (String, Vec<usize>)| {
        let is_service = from != ANONYMOUS && !from.contains("://");
        let id =
            if is_service { domain.service(&from.replace('*', UNNAMED)).ok() } else { from.parse().ok() };
        // The services of members are no secrets.
        let is_secret = rules.iter().any(|rule| local.is_rule_substituted(*rule, "source"))
            && !services.clone().chain(["*", ANONYMOUS]).any(|service| service == from);
        for (_, wider) in patterns.iter().filter(|(pattern, _)| pattern.covers(&from)) {
            // Only `*` in a rule that denies also means callers from outside.
            rules.extend(wider.iter().filter(|rule| {
                let rule = &local.rules()[**rule];
                is_service || (rule.source == RuleSource::Any && rule.action == Action::Deny)
            }));
        }
        rules.sort_unstable();
        rules.dedup();
        let has_limited_rule = rules.iter().any(|rule| allows_only_some_requests(&local.rules()[*rule]));
        CallerAccess {
            from: if is_secret { MASK.to_owned() } else { from },
            has_limited_rule,
            ..caller_access(local, id.as_ref(), rules)
        }
    };
    sources.into_iter().map(describe).collect()
}

/// `rules` are the positions of those whose source includes `caller`.
fn caller_access(local: &Local, caller: Option<&SpiffeId>, rules: Vec<usize>) -> CallerAccess {
    let inbound = &local.snapshot.inbound;
    let named: BTreeSet<u16> = rules.iter().flat_map(|rule| &local.rules()[*rule].ports).copied().collect();
    let at = |port| PortAccess { port, access: access(local, caller, inbound.port_at(port)).to_owned() };
    let ports: Vec<_> = named.into_iter().map(at).collect();
    // In a pod, this stands for the ports that no rule names.
    let usual = access(local, caller, inbound.port().map_or(Port::Socket, Port::Application));
    let (excepting, rules) = rules.into_iter().partition(|rule| inbound.authz.excepts(*rule, caller));
    let names = |rules: Vec<usize>| {
        rules.into_iter().filter_map(|rule| local.rule_name(rule)).map(str::to_owned).collect()
    };
    CallerAccess {
        from: String::new(),
        access: if ports.iter().all(|port| port.access == usual) { usual } else { "partly" }.to_owned(),
        rules: names(rules),
        ports,
        excepted_by: names(excepting),
        has_limited_rule: false,
    }
}

fn allows_only_some_requests(rule: &RuleParams) -> bool {
    let has_limits =
        rule.scope.permissions().is_some() || !rule.claims.is_empty() || !rule.except.permissions.is_empty();
    rule.action == Action::Allow && has_limits
}

fn access(local: &Local, caller: Option<&SpiffeId>, port: Port) -> &'static str {
    let (inbound, mode) = (&local.snapshot.inbound, local.config.listeners.mtls.mode);
    // Without mutual TLS, nobody has an identity.
    let caller = caller.filter(|_| mode != MtlsMode::Disabled);
    if (caller.is_none() && mode == MtlsMode::Strict) || !inbound.authz.may_allow_requests(caller, port) {
        "deny"
    } else if inbound.authz.decide_connection(caller, port).action == Action::Allow
        && (matches!(port, Port::Program(_)) || inbound.allows_raw_tcp(caller))
    {
        "allow"
    } else {
        "partly"
    }
}

fn rate_limits(local: &Local) -> Vec<InstanceRateLimit> {
    let own = local.config.directory.local.traffic.limits.len();
    // The list costs as much as the configuration is large.
    if own == 0 {
        return Vec::new();
    }
    let items =
        shared::rate_limits(&local.config, &local.shared, &local.snapshot.inbound.route.traffic.limits).items;
    items.into_iter().take(own).map(|limit| InstanceRateLimit { node: String::new(), limit }).collect()
}

/// Completes a pattern to a service that no other rule names, and that has no namespace unless the pattern has.
const UNNAMED: &str = "_-_";
