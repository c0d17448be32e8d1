//! Decides which problems follow from which. Trouble travels from an instance to the calls of its service, and from a
//! call to the instance that makes it, if it is of the same kind and large enough to explain what happens there.

mod callers;

use std::collections::{BTreeMap, BTreeSet};

use super::{
    connections,
    graph::{Graph, OF_PEERS, Vertex},
    report::Report,
};
use crate::{
    observe::members::Answer,
    status::conditions::calls::{CallReport, Complaint, harmed},
};
use outrigger_api::{
    mesh::Cause,
    sidecar::{Condition, RequestCounts},
};
use outrigger_journal::ANONYMOUS;
use outrigger_types::{
    counted,
    kubernetes::{is_of_cluster, is_port_name},
};

/// The causes in what `reports` say and in the silence of other members, as the sidecar `asker` sees it. Endpoints in
/// the reports have the names of their members. `servers` are the members that hold the store.
pub(super) fn causes(
    asker: &str,
    reports: &[Answer<Report>],
    silent: &[Cause],
    servers: &BTreeSet<&str>,
) -> Vec<Cause> {
    let mut diagnosis = Diagnosis::default();
    reports.iter().for_each(|member| diagnosis.add_member(member, reports));
    silent.iter().for_each(|cause| diagnosis.add_silent(asker, cause, servers));
    diagnosis.add_complaints(reports);
    diagnosis.add_callers(reports);
    let mut edges = BTreeMap::<_, Vec<_>>::new();
    for member in reports {
        for call in &member.body.calls {
            diagnosis.add_call(member, call, reports);
            edges.entry((&*member.service, &*call.service)).or_default().push((&member.body, call));
        }
    }
    let counts = connections::of_mesh(reports);
    let mut causes = diagnosis.graph.causes(|from, to| {
        let calls = edges.get(&(from, to)).map(Vec::as_slice).unwrap_or_default();
        let has_harmed_requests = calls.iter().any(|(_, call)| harmed(&call.requests) > 0);
        match (describe(calls), connections::describe(&counts, from, to)) {
            (Some(requests), Some(connections)) if has_harmed_requests => {
                Some(format!("{requests}, {connections}"))
            }
            (requests, connections) => connections.or(requests),
        }
    });
    // A member that cannot be asked has had its problem since its callers noticed.
    let complaints = complaints(reports);
    for cause in causes.iter_mut().filter(|cause| cause.since.is_none()) {
        let about = cause.nodes.iter().filter_map(|node| complaints.get(&**node)).flatten();
        cause.since = about.filter_map(|(.., complaint)| complaint.since.clone()).min();
    }
    causes
}

/// A setting of one machine, which its own status has. It is the cause of nothing.
const UNRESTRICTED: &str = "admin-unrestricted";

#[derive(Default)]
struct Diagnosis<'a> {
    graph: Graph<'a>,
    instances: BTreeMap<&'a str, Instance<'a>>,
    /// The vertex that everything leads to which harms the callers of a service.
    services: BTreeMap<&'a str, usize>,
    /// The problems that lost members explain. Each has the service of those members, or `None` for servers of the store.
    of_peers: Vec<(Option<&'a str>, usize)>,
    /// The denials by calling and called service.
    denials: BTreeMap<(&'a str, &'a str), Vec<usize>>,
}

struct Instance<'a> {
    /// The vertex that everything leads to which harms its callers.
    vertex: usize,
    /// Its problems that callers notice, by condition.
    problems: Vec<(&'a str, usize)>,
    /// Its problems that make all others look bad to it.
    isolation: Vec<usize>,
}

impl<'a> Diagnosis<'a> {
    fn instance(&mut self, name: &'a str, service: &'a str) -> &mut Instance<'a> {
        let Self { graph, instances, services, .. } = self;
        instances.entry(name).or_insert_with(|| {
            let service = *services.entry(service).or_insert_with(|| graph.add(Vertex::Junction));
            let vertex = graph.add(Vertex::Junction);
            graph.link(vertex, service);
            Instance { vertex, problems: Vec::new(), isolation: Vec::new() }
        })
    }

    fn add_inbound(&mut self, (name, service): (&'a str, &'a str), condition: &'a str, problem: usize) {
        let instance = self.instance(name, service);
        instance.problems.push((condition, problem));
        let vertex = instance.vertex;
        self.graph.link(problem, vertex);
    }

    fn add_member(&mut self, member: &'a Answer<Report>, reports: &[Answer<Report>]) {
        let Answer { node, service, body } = member;
        self.instance(node, service);
        let is_of_call = |one: &Condition| {
            callers::is_about_connections(one) || body.calls.iter().any(|call| is_about(one, call))
        };
        let mut of_peers = Vec::new();
        for condition in body.conditions.iter().filter(|one| !is_of_call(one) && one.name != UNRESTRICTED) {
            // It still reaches other machines, so the lost members are the cause.
            if condition.name == "mesh-cut-off" && condition.concerns.is_empty() {
                continue;
            }
            let problem = self.graph.add(Vertex::Problem(cause(member, condition)));
            // A drained instance gets no requests while its service has another one.
            let is_spare =
                is_drained(member) && reports.iter().any(|one| one.service == *service && !is_drained(one));
            if !is_spare && condition.concerns.iter().any(|concern| concern == "inbound") {
                self.add_inbound((node, service), &condition.name, problem);
            }
            if ISOLATING.contains(&&*condition.name) {
                self.instance(node, service).isolation.push(problem);
            }
            if OF_PEERS.contains(&&*condition.name) {
                of_peers.push(((!condition.name.starts_with("store-")).then_some(&**service), problem));
            }
        }
        for (_, problem) in &of_peers {
            self.link_isolation(node, *problem);
        }
        self.of_peers.extend(of_peers);
    }

    fn add_silent(&mut self, asker: &str, cause: &'a Cause, servers: &BTreeSet<&str>) {
        let problem = self.graph.add(Vertex::Problem(cause.clone()));
        self.link_isolation(asker, problem);
        // A member that is alive, and only does not answer this question, may still do its part.
        let is_server = cause.nodes.iter().any(|node| servers.contains(&**node));
        for (service, effect) in self.of_peers.iter().filter(|_| cause.since.is_some()) {
            if service.map_or(is_server, |service| service == cause.service) {
                self.graph.link(problem, *effect);
            }
        }
        // One that died long ago explains no failed call.
        for node in cause.nodes.iter().filter(|_| cause.severity != "note") {
            self.add_inbound((node, &cause.service), &cause.condition, problem);
        }
    }

    fn link_isolation(&mut self, node: &str, effect: usize) {
        for problem in self.instances.get(node).iter().flat_map(|instance| &instance.isolation) {
            self.graph.link(*problem, effect);
        }
    }

    /// What callers see is the problem of an instance that reports none itself.
    fn add_complaints(&mut self, reports: &'a [Answer<Report>]) {
        let discovered =
            reports.iter().flat_map(|member| &member.body.calls).filter(|call| call.is_discovered);
        let discovered: BTreeSet<&str> =
            discovered.flat_map(|call| &call.endpoints).map(|(name, _)| &**name).collect();
        for (name, all) in complaints(reports) {
            let (_, service, complaint) = all[0];
            // An address in the file of one caller explains nothing about the callers that use the members of the service.
            if !discovered.contains(name) && !self.instances.contains_key(name) {
                let vertex = self.graph.add(Vertex::Junction);
                self.instances.insert(name, Instance { vertex, problems: Vec::new(), isolation: Vec::new() });
            }
            if !self.instance(name, service).problems.is_empty() {
                continue;
            }
            let is_doubtful = all.len() == 1 && complaint.condition == LATE;
            let witnesses = if all.len() == 1 { all[0].0.to_owned() } else { counted(all.len(), "caller") };
            let problem = self.graph.add(Vertex::Problem(Cause {
                condition: complaint.condition.clone(),
                severity: if is_doubtful { "note" } else { "warning" }.to_owned(),
                nodes: vec![name.to_owned()],
                service: service.to_owned(),
                text: format!("it {}", complaint.text),
                remedy: format!("check its application, and the network from {witnesses}"),
                since: all.iter().filter_map(|(.., one)| one.since.clone()).min(),
                ..Cause::default()
            }));
            self.add_inbound((name, service), &complaint.condition, problem);
        }
    }

    fn add_call(&mut self, member: &'a Answer<Report>, call: &'a CallReport, reports: &[Answer<Report>]) {
        let signs = signs(&member.body, call);
        if signs.is_empty() && harmed(&call.requests) == 0 {
            return;
        }
        let vertex = self.graph.add(Vertex::Call(&member.service, &call.service));
        let called = self.graph.add(Vertex::Junction);
        let RequestCounts { failed, cancelled, stuck, denied, .. } = call.requests;
        let is_widespread =
            failed > 0 || cancelled > 0 || signs.iter().any(|sign| sign.starts_with("service-"));
        let suspects = call.endpoints.iter().filter(|(_, complaint)| is_widespread || complaint.is_some());
        let suspects = suspects.filter_map(|(name, _)| Some(self.instances.get(&**name)?.vertex));
        let service = self.services.get(&*call.service).filter(|_| is_widespread && call.is_discovered);
        for suspect in suspects.chain(service.copied()) {
            self.graph.link(suspect, called);
        }
        self.link_isolation(&member.node, called);
        if callers::is_denied(&member.service, &call.service, reports) {
            for denial in self.denials.get(&(&*member.service, &*call.service)).into_iter().flatten() {
                self.graph.link(*denial, called);
            }
        }
        self.graph.link(called, vertex);
        let denial = (denied > 0).then(|| denial(member, call, reports)).flatten();
        let denial = denial.map(|denial| self.graph.add(Vertex::Problem(denial)));
        denial.into_iter().for_each(|denial| self.graph.link(denial, vertex));
        for condition in member.body.conditions.iter().filter(|one| is_about(one, call)) {
            let source = match &*condition.name {
                "calls-denied" => denial,
                "calls-limited" => {
                    Some(self.graph.add(Vertex::Problem(limit(member, call, condition, reports))))
                }
                "name-unresolved" => None,
                // The complaints have these, for each instance.
                name if name.starts_with("endpoint") => continue,
                _ => Some(called),
            };
            let problem = self.graph.add(Vertex::Problem(cause(member, condition)));
            source.into_iter().for_each(|source| self.graph.link(source, problem));
            self.graph.link(problem, vertex);
        }

        let (inbound, harm) = (&member.body.inbound, harmed(&call.requests));
        let is_down = signs.contains("service-unknown") || signs.contains("service-down");
        let fails = (harm > 0 || is_down) && harm * 2 >= u64::from(inbound.failed);
        let waits = u64::from(stuck) + u64::from(cancelled);
        let delays = (waits > 0 || signs.iter().any(|sign| DELAYS.contains(sign)))
            && waits * 2 >= u64::from(inbound.stuck);
        let Some(caller) = self.instances.get(&*member.node) else { return };
        let is_explained = (fails && inbound.failed > 0)
            // A denial and a rate limit make nobody wait.
            || ((delays || (fails && failed > 0)) && harmed(inbound) > 0);
        if is_explained && harm > 0 && harmed(inbound) > harm_to_itself(member) {
            self.graph.link(vertex, caller.vertex);
        }
        for (condition, problem) in &caller.problems {
            if (fails && FAILURES.contains(condition)) || (delays && DELAYS.contains(condition)) {
                self.graph.link(vertex, *problem);
            }
        }
    }
}

/// The complaints by instance, each with its caller's name and the called service; the certain ones first.
pub(super) fn complaints(reports: &[Answer<Report>]) -> BTreeMap<&str, Vec<(&str, &str, &Complaint)>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    let can_judge =
        |member: &&Answer<Report>| !member.body.conditions.iter().any(|one| ISOLATING.contains(&&*one.name));
    for member in reports.iter().filter(can_judge) {
        // A caller whose connections are denied finds its health checks failing, too.
        for call in member.body.calls.iter().filter(|call| {
            call.endpoints.iter().any(|(_, one)| one.is_some())
                && !callers::is_denied(&member.service, &call.service, reports)
        }) {
            for (name, complaint) in
                call.endpoints.iter().filter_map(|(name, one)| Some((name, one.as_ref()?)))
            {
                all.entry(&**name).or_default().push((&*member.node, &*call.service, complaint));
            }
        }
    }
    all.values_mut().for_each(|about| about.sort_by_key(|(.., complaint)| complaint.condition == LATE));
    all
}

/// The harmed requests that an instance has sent to itself. They are among its inbound ones, but say nothing about its callers.
fn harm_to_itself(member: &Answer<Report>) -> u64 {
    let is_own = |call: &&CallReport| {
        call.service == member.service || call.endpoints.iter().any(|(name, _)| *name == member.node)
    };
    member.body.calls.iter().filter(is_own).map(|call| harmed(&call.requests)).sum()
}

fn is_drained(member: &Answer<Report>) -> bool {
    member.body.conditions.iter().any(|one| one.name == "drained")
}

fn is_about(condition: &Condition, call: &CallReport) -> bool {
    condition.subject.as_ref() == Some(&call.service)
        && (condition.name == LATE || condition.concerns.iter().any(|concern| concern == "outbound"))
}

/// The names of the conditions and complaints about a call.
fn signs<'a>(report: &'a Report, call: &'a CallReport) -> BTreeSet<&'a str> {
    let conditions = report.conditions.iter().filter(|one| is_about(one, call)).map(|one| &*one.name);
    conditions
        .chain(call.endpoints.iter().filter_map(|(_, complaint)| Some(&*complaint.as_ref()?.condition)))
        .collect()
}

fn cause(member: &Answer<Report>, condition: &Condition) -> Cause {
    let remedy = match &condition.subject {
        // Its own remedy is to come here.
        Some(service) if condition.remedy.contains("status --all") => {
            format!("`outrigger tap --recent --to {service}` shows the requests")
        }
        _ => condition.remedy.clone(),
    };
    Cause {
        condition: condition.name.clone(),
        severity: condition.severity.clone(),
        nodes: vec![member.node.clone()],
        service: member.service.clone(),
        text: condition.text.clone(),
        remedy,
        since: Some(condition.since.clone()),
        ..Cause::default()
    }
}

/// What denies the calls of `caller`, by the account of the called sidecars. It is a note unless many are denied.
fn denial(caller: &Answer<Report>, call: &CallReport, reports: &[Answer<Report>]) -> Option<Cause> {
    let (from, to) = (&caller.service, &call.service);
    let known_as = if caller.body.member.certificate_expires_at.is_some() { from } else { ANONYMOUS };
    let called = reports
        .iter()
        .filter(|one| one.service == *to || call.endpoints.iter().any(|(name, _)| *name == one.node));
    let denying: Vec<_> = called
        .filter_map(|one| Some((one, &one.body.denials.iter().find(|(source, _)| source == known_as)?.1)))
        .collect();
    let (first, by) = denying.first()?;
    let condition =
        caller.body.conditions.iter().find(|one| one.name == "calls-denied" && is_about(one, call));
    let explain = |host: &str| {
        format!("`outrigger explain --from {from} GET http://{host}/` shows the rule and its place")
    };
    let explain = match to.rsplit_once('_').filter(|_| is_port_name(to)) {
        Some((service, port)) => explain(&format!("{service}:{port}")),
        // The account of a pod is no host.
        None if is_of_cluster(to) && first.body.port.is_none() => {
            format!("`outrigger tap --recent --to {to}` shows the requests")
        }
        None => explain(to),
    };
    let remedy = match first.body.denied_callers.iter().find(|one| one.from == known_as) {
        Some(denied) => {
            let port =
                first.body.port.map(|port| format!("the calls are for port {port}; ")).unwrap_or_default();
            format!("{port}{}; {explain}", denied.remedy)
        }
        None => explain,
    };
    Some(Cause {
        condition: "calls-denied".to_owned(),
        severity: "note".to_owned(),
        nodes: denying.iter().map(|(one, _)| one.node.clone()).collect(),
        service: first.service.clone(),
        text: format!("{by} {from} → {to}"),
        remedy,
        since: condition.map(|one| one.since.clone()),
        ..Cause::default()
    })
}

/// The rate limit that rejects the calls of `caller`. It is the same cause for all callers.
fn limit(
    caller: &Answer<Report>,
    call: &CallReport,
    condition: &Condition,
    reports: &[Answer<Report>],
) -> Cause {
    let to = &call.service;
    // A caller of an earlier release does not know the name.
    let mut calls = std::iter::once(call).chain(reports.iter().flat_map(|one| &one.body.calls));
    let name = calls.find_map(|one| one.limit.as_ref().filter(|_| one.service == *to));
    let limit = name.map_or_else(|| "a rate limit".to_owned(), |name| format!("the rate limit `{name}`"));
    let mut nodes: Vec<_> =
        reports.iter().filter(|one| one.service == *to).map(|one| one.node.clone()).collect();
    if nodes.is_empty() {
        nodes.extend(call.endpoints.iter().map(|(name, _)| name.clone()));
    }
    Cause {
        nodes,
        service: to.clone(),
        text: format!("{limit} of `{to}` rejects requests"),
        ..cause(caller, condition)
    }
}

/// What happens to the calls of all instances of one service to another; `None` if there are no calls.
fn describe(calls: &[(&Report, &CallReport)]) -> Option<String> {
    let sum = |count: fn(&RequestCounts) -> u32| {
        calls.iter().map(|(_, call)| u64::from(count(&call.requests))).sum::<u64>()
    };
    let (total, stuck) = (sum(|all| all.total), sum(|all| all.stuck));
    let shares = [
        ("fails", sum(|all| all.failed)),
        ("is denied", sum(|all| all.denied)),
        ("is rate-limited", sum(|all| all.limited)),
        ("is cancelled", sum(|all| all.cancelled)),
    ];
    let share = |(fate, count): (&str, u64)| match count * 100 / total.max(1) {
        0 => format!("{fate} {count} of {total}"),
        percent => format!("{fate} {percent} %"),
    };
    let mut parts: Vec<_> = shares.into_iter().filter(|(_, count)| *count > 0).map(share).collect();
    parts.extend((stuck > 0).then(|| format!("has {}", counted(stuck, "stuck request"))));
    if !parts.is_empty() {
        return Some(parts.join(", "));
    }
    let signs: BTreeSet<_> = calls.iter().flat_map(|(report, call)| signs(report, call)).collect();
    let has = |names: &[&str]| names.iter().any(|name| signs.contains(name));
    let text = match total {
        // TCP has attempts only.
        0 if has(&["service-failing"]) => "fails",
        0 => return None,
        _ if has(&["service-slow"]) => "is slow",
        _ if has(&["service-unknown", "service-down"]) => "works from other instances only",
        _ if has(&["name-unresolved"]) => "uses old addresses",
        _ => "depends on the other instances",
    };
    Some(text.to_owned())
}

/// Whether an instance may have this condition only because of a service that it calls.
pub(super) fn may_be_passed_on(condition: &str) -> bool {
    FAILURES.contains(&condition) || DELAYS.contains(&condition)
}

const LATE: &str = "endpoint-late";
/// Conditions with which a sidecar cannot judge others.
const ISOLATING: [&str; 4] = ["certificate-invalid", "certificate-revoked", "mesh-cut-off", "overloaded"];
/// Conditions that may come from failures further on.
const FAILURES: [&str; 3] = ["application-failing", "endpoint-failing", "endpoints-out"];
/// Conditions that may come from delays further on, and cause them.
const DELAYS: [&str; 6] =
    ["application-slow", "application-hanging", "service-slow", "endpoint-slow", "endpoint-hanging", LATE];
