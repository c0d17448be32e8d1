//! The part of the diagnosis that needs no configured service: denied callers, and connections that are forwarded as bytes.

use std::collections::BTreeMap;

use super::{Diagnosis, FAILURES, Report, Vertex, cause};
use crate::{
    observe::members::Answer,
    status::conditions::{TCP_SUBJECT, calls::harmed},
};
use outrigger_api::{mesh::Cause, sidecar::Condition};

/// Whether [`Diagnosis::add_callers`] handles `condition`.
pub(super) fn is_about_connections(condition: &Condition) -> bool {
    denied_caller(condition).or_else(|| called_service(condition)).is_some()
}

/// Whether an instance of the service `to` denies connections of the service `from`.
pub(super) fn is_denied(from: &str, to: &str, reports: &[Answer<Report>]) -> bool {
    let called = reports.iter().filter(|one| one.service == to);
    called.flat_map(|one| &one.body.conditions).any(|one| denied_caller(one) == Some(from))
}

impl<'a> Diagnosis<'a> {
    pub(super) fn add_callers(&mut self, reports: &'a [Answer<Report>]) {
        let mut denials = BTreeMap::<(&str, &str), Vec<usize>>::new();
        for member in reports {
            let connections = member
                .body
                .conditions
                .iter()
                .filter_map(|one| Some((denied_caller(one)?, cause(member, one))));
            for (from, cause) in connections.chain(unreported_denials(member, reports)) {
                let problem =
                    self.graph.add(Vertex::Problem(Cause { condition: DENIED.to_owned(), ..cause }));
                let call = self.graph.add(Vertex::Call(from, &member.service));
                self.graph.link(problem, call);
                denials.entry((from, &member.service)).or_default().push(problem);
            }
        }
        for member in reports {
            for (to, condition) in
                member.body.conditions.iter().filter_map(|one| Some((called_service(one)?, one)))
            {
                let denials = denials.get(&(&*member.service, to)).map(Vec::as_slice).unwrap_or_default();
                // The caller remembers its denials for a while. The called sidecars know that they would deny it no more.
                let called = reports.iter().filter(|one| one.service == to);
                let mut counts = called.flat_map(|one| &one.body.connections).filter(|one| one.to == to);
                let is_mended = denials.is_empty()
                    && counts.any(|one| {
                        one.from == member.service
                            && one.denied > 0
                            && one.direction.as_deref() == Some("inbound")
                    });
                if !is_mended {
                    self.add_connections(member, to, condition, denials);
                }
            }
        }
        self.denials = denials;
    }

    fn add_connections(
        &mut self,
        member: &'a Answer<Report>,
        to: &'a str,
        condition: &Condition,
        denials: &[usize],
    ) {
        let problem = self.graph.add(Vertex::Problem(cause(member, condition)));
        let service = self.services.get(to).filter(|_| condition.name != DENIED);
        for source in denials.iter().chain(service) {
            self.graph.link(*source, problem);
        }
        self.link_isolation(&member.node, problem);
        let call = self.graph.add(Vertex::Call(&member.service, to));
        self.graph.link(problem, call);
        // An application whose database is out of reach fails its own callers.
        let Some(caller) = self.instances.get(&*member.node).filter(|_| harmed(&member.body.inbound) > 0)
        else {
            return;
        };
        self.graph.link(call, caller.vertex);
        for (_, effect) in caller.problems.iter().filter(|(name, _)| FAILURES.contains(name)) {
            self.graph.link(call, *effect);
        }
    }
}

/// The callers whose requests `member` denies, and which do not know it: their requests go to an address, not to a service.
fn unreported_denials<'a>(member: &'a Answer<Report>, reports: &[Answer<Report>]) -> Vec<(&'a str, Cause)> {
    let is_reported = |from: &str| {
        let mut callers = reports.iter().filter(|one| one.service == from);
        callers.any(|one| one.body.calls.iter().any(|call| call.requests.denied > 0))
    };
    let unreported = member.body.denied_callers.iter().filter(|one| !is_reported(&one.from));
    let causes = unreported.map(|one| {
        let cause = Cause {
            severity: if one.is_frequent { "warning" } else { "note" }.to_owned(),
            nodes: vec![member.node.clone()],
            service: member.service.clone(),
            text: one.text.clone(),
            remedy: one.remedy.clone(),
            ..Cause::default()
        };
        (&*one.from, cause)
    });
    causes.collect()
}

fn denied_caller(condition: &Condition) -> Option<&str> {
    condition.subject.as_deref().filter(|_| condition.name == "callers-denied")
}

fn called_service(condition: &Condition) -> Option<&str> {
    condition.subject.as_deref()?.strip_suffix(TCP_SUBJECT)
}

const DENIED: &str = "calls-denied";
