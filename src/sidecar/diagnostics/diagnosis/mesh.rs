//! The status of the mesh: one entry for each cause with what follows from it, and the state of each instance.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use super::{
    catalogue::{Concern, Kind, Severity},
    connections, detect,
    explains::ENDPOINT,
    finding::{Fact, Finding},
    graph::Graph,
    observations::{Endpoint, Survey, Trouble},
    versions::{self, Suspect},
    words::{self, View},
};
use outrigger_api::{
    mesh::{Cause, Consequence, Effect, InstanceStatus, MeshStatus, ServiceStatus, Unanswered},
    sidecar::ConnectionCounts,
};
use outrigger_process::changes::{Change, Topic};

pub(crate) fn status(survey: &Survey) -> MeshStatus {
    let graph = Graph::new(detect::in_mesh(survey));
    let mut connections = connections::of_mesh(&survey.members);
    let roots = graph.roots();
    let shown = roots.iter().filter(|root| graph.severity(&graph.reach(&[**root])) <= Severity::Note);
    let shown: Vec<_> = shown.map(|root| (*root, &graph.findings[*root])).collect();
    let blamed = versions::blamed(shown.iter().map(|(_, finding)| *finding), &survey.members);
    let mut groups = BTreeMap::<_, Vec<usize>>::new();
    for (root, finding) in shown {
        let version = Suspect::of(finding).filter(|suspect| blamed.contains(suspect));
        groups.entry(version.ok_or_else(|| identity(finding))).or_default().push(root);
    }
    let causes = groups.iter().map(|(identity, roots)| {
        let (rank, cause) = cause(&graph, roots, survey, &connections);
        (rank, if let Ok(suspect) = identity { of_version(cause, *suspect) } else { cause })
    });
    let mut causes: Vec<_> = causes.collect();
    causes.sort_by_key(|(rank, _)| *rank);
    connections.truncate(MAX_CONNECTIONS);
    let unanswered = survey.silent.iter().map(|member| Unanswered {
        node: member.node.clone(),
        service: member.service.clone(),
        reason: member.error.clone(),
    });
    let mut unanswered: Vec<_> = unanswered.collect();
    for missed in
        graph.findings.iter().filter(|finding| finding.kind == Kind::MemberAbsent || is_kept_out(finding))
    {
        let has_answered = survey.members.iter().any(|seen| seen.member.node == missed.node);
        let reason = match missed.fact {
            Fact::Clock(_) => words::describe(&[missed], View::Mesh).0,
            Fact::LockedOut(_) => "locked out".to_owned(),
            _ => "absent from the mesh".to_owned(),
        };
        match unanswered.iter_mut().find(|known| known.node == missed.node) {
            Some(known) if is_kept_out(missed) => known.reason = reason,
            None if !has_answered => {
                unanswered.push(Unanswered {
                    node: missed.node.into(),
                    service: missed.service.into(),
                    reason,
                });
            }
            Some(_) | None => {}
        }
    }
    MeshStatus {
        node: survey.asker.clone(),
        causes: causes.into_iter().map(|(_, cause)| cause).collect(),
        members: survey.members.iter().map(|seen| seen.member.clone()).collect(),
        services: services(survey, &graph, &roots),
        connections,
        unanswered,
        observations: None,
    }
}

fn of_version(mut cause: Cause, suspect: Suspect<'_>) -> Cause {
    if cause.nodes.len() > 1 {
        cause.remedy = words::version_remedy(suspect.service, suspect.version, &cause.remedy);
    }
    Cause { version: Some(suspect.version.to_owned()), ..cause }
}

/// Whether it says why a machine that runs may take no part in the mesh.
fn is_kept_out(finding: &Finding<'_>) -> bool {
    matches!(finding.fact, Fact::Clock(_) | Fact::LockedOut(_))
}

/// What findings have in common if they are the same cause.
fn identity<'a>(finding: &'a Finding<'_>) -> (Kind, &'a str, &'a str) {
    let kind = finding.kind;
    match (finding.change, finding.fact) {
        (Some(change), _) if !change.key.is_empty() => (Kind::Unknown, &change.key, ""),
        (_, Fact::Reported(condition)) if kind == Kind::Unknown => (kind, &condition.name, &finding.subject),
        _ if matches!(kind, Kind::LinkLossy | Kind::MemberLockedOut | Kind::MemberExpiring) => (kind, "", ""),
        (_, Fact::Clock(_)) => (kind, finding.node, ""),
        (_, Fact::Shortage(_)) => (kind, finding.service, ""),
        (_, Fact::Silent(_) | Fact::Absent(_) | Fact::Disk(_)) => (kind, "", finding.severity.as_str()),
        _ if ENDPOINT.contains(&kind) => (Kind::EndpointsOut, finding.node, ""),
        (_, Fact::Denial(_) | Fact::UnlistedHosts(_) | Fact::Client(_)) => {
            (kind, finding.service, &finding.subject)
        }
        _ if finding.concerns == [Concern::Inbound] => (kind, finding.service, &finding.subject),
        _ => (kind, "", &finding.subject),
    }
}

/// Notes come last. Before them, what harms calls now comes first, and of that the longest chain.
type Rank = (bool, Reverse<Option<usize>>, Severity, Kind);

fn cause(graph: &Graph<'_>, roots: &[usize], survey: &Survey, counts: &[ConnectionCounts]) -> (Rank, Cause) {
    let group: Vec<_> = roots.iter().map(|root| &graph.findings[*root]).collect();
    let first = group[0];
    let reached = graph.reach(roots);
    let mut severity = graph.severity(&reached);
    if group.len() > 1 && matches!(first.fact, Fact::Trouble(_, Trouble::Slow { .. })) {
        // Two callers confirm what one only suspects.
        severity = severity.min(Severity::Warning);
    }
    let mut calls = BTreeSet::new();
    let mut effects = Vec::new();
    let mut consequences = BTreeMap::<_, Vec<_>>::new();
    let mut concerns = BTreeSet::new();
    let explained = reached.iter().map(|(index, _)| &graph.findings[*index]);
    let delays: Vec<_> = explained.filter(|finding| finding.kind == Kind::CallsDelayed).collect();
    for (index, depth) in reached {
        let finding = &graph.findings[index];
        concerns.extend(finding.concerns.iter().map(|concern| concern.as_str()));
        if let Some((from, to)) = finding.caller.zip(finding.callee)
            && calls.insert((from, to))
            && let Some(text) = words::effect(survey, counts, &delays, from, to)
        {
            insert(&mut effects, Effect { from: from.to_owned(), to: to.to_owned(), text, depth });
        }
        if finding.kind != first.kind && is_consequence(finding, first) {
            consequences.entry(finding.kind).or_default().push(finding);
        }
    }
    let consequences = consequences.into_values().map(|group| {
        let (text, remedy) = words::describe(&group, View::Mesh);
        Consequence { condition: name(group[0]), text, remedy }
    });
    let (text, remedy) = words::describe(&group, View::Mesh);
    let depth = effects.iter().map(|effect| effect.depth).max();
    let nodes: BTreeSet<_> = group.iter().map(|finding| finding.node).collect();
    let cause = Cause {
        condition: name(first),
        severity: severity.as_str().to_owned(),
        concerns: concerns.into_iter().map(str::to_owned).collect(),
        nodes: nodes.into_iter().map(str::to_owned).collect(),
        service: group.iter().min_by_key(|finding| finding.node).unwrap_or(&first).service.to_owned(),
        version: None,
        text,
        remedy,
        since: group.iter().filter_map(|finding| finding.since).min().map(words::time),
        effects,
        consequences: consequences.collect(),
    };
    ((severity == Severity::Note, Reverse(depth), severity, first.kind), cause)
}

/// Whether an effect needs a line of its own, because no call shows it, or because it names another change.
fn is_consequence(finding: &Finding<'_>, cause: &Finding<'_>) -> bool {
    let key = |finding: &Finding<'_>| finding.change.map(|change| change.revision);
    let has_acted = |change: &Change| {
        matches!(finding.fact, Fact::Failures(_) | Fact::AllOut(_)) || change.topics.contains(&Topic::Route)
    };
    // A setting that worked until another one was changed is not to blame.
    let is_cleared = cause.follows_change && !finding.follows_change;
    let is_other_change = !is_cleared && finding.change.is_some_and(has_acted) && key(finding) != key(cause);
    let is_unseen = (finding.concerns == [Concern::Shared] && !matches!(finding.fact, Fact::Silent(_)))
        || matches!(
            finding.kind,
            Kind::RateLimitCutOff
                | Kind::CertificateNotRenewed
                | Kind::SharedOutdated
                | Kind::InstancesNeeded
        );
    finding.severity <= Severity::Warning && (is_other_change || is_unseen)
}

/// Both ends of a denial and of a blocked port have one name here.
fn name(finding: &Finding<'_>) -> String {
    match (finding.kind, finding.fact) {
        (Kind::CallersDenied, _) => Kind::CallsDenied.entry().name.to_owned(),
        (Kind::PortBlockedOut, _) => "port-blocked".to_owned(),
        (_, Fact::Reported(condition)) => condition.name.clone(),
        (kind, _) => kind.entry().name.to_owned(),
    }
}

/// Puts `effect` below the call that it follows from. Effects arrive in order of their depth.
fn insert(tree: &mut Vec<Effect>, effect: Effect) {
    let parent = tree.iter().position(|other| other.depth + 1 == effect.depth && other.from == effect.to);
    let after_siblings =
        |at: usize| at + 1 + tree[at + 1..].iter().take_while(|other| other.depth == effect.depth).count();
    tree.insert(parent.map_or(tree.len(), after_siblings), effect);
}

fn services(survey: &Survey, graph: &Graph<'_>, roots: &[usize]) -> Vec<ServiceStatus> {
    let mut services = BTreeMap::<&str, BTreeMap<&str, Option<&String>>>::new();
    for seen in &survey.members {
        services.entry(&seen.member.service).or_default().insert(&seen.member.node, seen.address.as_ref());
        for call in &seen.calls {
            let endpoints = call.endpoints.iter().map(|endpoint| (endpoint.name(), Some(&endpoint.address)));
            services.entry(&call.service).or_default().extend(endpoints);
        }
        for machine in &seen.mesh.absent {
            services.entry(&machine.service).or_default().entry(&machine.node).or_default();
        }
    }
    for member in &survey.silent {
        services.entry(&member.service).or_default().insert(&member.node, member.address.as_ref());
    }
    let (states, versions) = (states(survey, graph, roots), versions::by_instance(survey));
    let instance = |(name, address): (&str, Option<&String>)| InstanceStatus {
        name: name.to_owned(),
        version: versions.get(name).copied().cloned(),
        address: address.cloned(),
        ..states.get(name).cloned().unwrap_or_else(|| state("healthy", None))
    };
    let services = services.into_iter().map(|(name, instances)| ServiceStatus {
        name: name.to_owned(),
        instances: instances.into_iter().map(instance).collect(),
    });
    services.collect()
}

/// The instances that are not healthy: by their own account, or else by that of their callers.
fn states<'a>(survey: &'a Survey, graph: &Graph<'a>, roots: &[usize]) -> BTreeMap<&'a str, InstanceStatus> {
    let mut problems = Vec::new();
    for root in roots {
        let cause = &graph.findings[*root];
        problems.extend(graph.reach(&[*root]).iter().map(|(index, _)| (&graph.findings[*index], cause)));
    }
    problems.retain(|(finding, _)| finding.severity < Severity::Hidden);
    problems.sort_by_key(|(finding, cause)| {
        (!std::ptr::eq(*finding, *cause), finding.call.is_some(), finding.severity)
    });
    let mut states = BTreeMap::new();
    for seen in survey.members.iter().filter(|seen| seen.member.state == "draining") {
        states.insert(&*seen.member.node, state("draining", None));
    }
    for (finding, cause) in problems {
        let is_lost = matches!(finding.fact, Fact::Silent(_) | Fact::Absent(_) | Fact::LockedOut(_));
        let is_own = finding.kind == Kind::Starting || finding.concerns.contains(&Concern::Inbound);
        let nodes = match finding.fact {
            Fact::AllOut(call) => call.endpoints.iter().map(Endpoint::name).collect(),
            // An instance that has too much to do is well.
            Fact::Shortage(_) => continue,
            Fact::Outage(_) | Fact::Trouble(..) => vec![finding.node],
            _ if is_lost || is_own => vec![finding.node],
            _ => continue,
        };
        let told = if is_kept_out(cause) && cause.node == finding.node { cause } else { finding };
        let (reason, _) = words::describe(&[told], View::Mesh);
        let is_passed_on =
            !std::ptr::eq(finding, cause) && (cause.call.is_some() || !nodes.contains(&cause.node));
        let mut found = if is_passed_on && !is_lost {
            state("affected", Some(format!("{reason}; the cause is at `{}`", cause.service)))
        } else if is_lost || finding.severity == Severity::Error || finding.kind == Kind::EndpointsOut {
            state("down", Some(reason))
        } else {
            state("degraded", Some(reason))
        };
        found.since = finding.since.map(words::time);
        for node in nodes {
            states.entry(node).or_insert_with(|| found.clone());
        }
    }
    for member in &survey.silent {
        states.entry(&member.node).or_insert_with(|| state("unknown", Some(member.error.clone())));
    }
    states
}

fn state(word: &str, reason: Option<String>) -> InstanceStatus {
    InstanceStatus { state: word.to_owned(), reason, ..InstanceStatus::default() }
}

/// Rows about connections in the status of the mesh.
const MAX_CONNECTIONS: usize = 200;
