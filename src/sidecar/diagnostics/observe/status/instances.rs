//! The services of the mesh, with the state of each instance: by its own account, or else by that of its callers.

use std::collections::BTreeMap;

use super::{
    diagnosis::{complaints, may_be_passed_on},
    report::Report,
};
use crate::observe::members::{Answer, Answers};
use outrigger_api::mesh::{Cause, InstanceStatus, ServiceStatus};
use outrigger_membership::MembershipView;
use outrigger_types::CollectMap as _;

pub(super) fn services(
    answers: &Answers<Report>,
    silent: &[Cause],
    view: &MembershipView,
) -> Vec<ServiceStatus> {
    let mut members: Vec<_> = view.members.iter().collect();
    members.sort_by_key(|member| member.state.is_live());
    let addresses: BTreeMap<_, _> = members
        .iter()
        .filter_map(|one| one.facts.as_ref())
        .map(|facts| (&*facts.node, facts.endpoint))
        .collect_map();
    let states = states(answers, silent);
    let mut services = BTreeMap::<&str, Vec<&str>>::new();
    for answer in &answers.given {
        services.entry(&answer.service).or_default().push(&answer.node);
        for call in &answer.body.calls {
            services.entry(&call.service).or_default().extend(call.endpoints.iter().map(|(name, _)| &**name));
        }
    }
    for missing in &answers.missing {
        services.entry(&missing.named.service).or_default().push(&missing.named.node);
    }
    let instance = |name: &str| InstanceStatus {
        name: name.to_owned(),
        address: match addresses.get(name) {
            Some(address) => address.map(|address| address.to_string()),
            // The name of a member has no colon.
            None => name.contains(':').then(|| name.to_owned()),
        },
        ..states.get(name).cloned().unwrap_or_else(|| state("healthy", None, None))
    };
    let service = |(name, mut instances): (&str, Vec<&str>)| {
        instances.sort_unstable();
        instances.dedup();
        ServiceStatus { name: name.to_owned(), instances: instances.into_iter().map(instance).collect() }
    };
    services.into_iter().map(service).collect()
}

/// Marks the instances that only pass on the trouble of a service that they call, so that the cause looks worst.
pub(super) fn mark_affected(services: &mut [ServiceStatus], reports: &[Answer<Report>], causes: &[Cause]) {
    let reports: BTreeMap<_, _> = reports.iter().map(|one| (&one.node, &one.body)).collect_map();
    for ServiceStatus { name, instances } in services {
        let further_on = causes.iter().find(|cause| cause.effects.iter().any(|effect| effect.from == *name));
        let Some(further_on) = further_on else { continue };
        for instance in instances.iter_mut().filter(|one| matches!(&*one.state, "degraded" | "down")) {
            let Some(report) = reports.get(&instance.name) else { continue };
            let mut own = report.conditions.iter().filter(|one| {
                one.name == "starting" || one.concerns.iter().any(|concern| concern == "inbound")
            });
            let is_cause =
                |cause: &Cause| may_be_passed_on(&cause.condition) && cause.nodes.contains(&instance.name);
            if own.all(|one| may_be_passed_on(&one.name)) && !causes.iter().any(is_cause) {
                let reason = instance.reason.take().unwrap_or_default();
                instance.reason = Some(format!("{reason}; the cause is at `{}`", further_on.service));
                "affected".clone_into(&mut instance.state);
            }
        }
    }
}

/// The instances that are not healthy. Each source replaces what the less direct ones before it say.
fn states<'a>(answers: &'a Answers<Report>, silent: &'a [Cause]) -> BTreeMap<&'a str, InstanceStatus> {
    let mut states = BTreeMap::new();
    for missing in &answers.missing {
        states.insert(&*missing.named.node, state("unknown", Some(missing.named.reason.clone()), None));
    }
    for (name, all) in complaints(&answers.given) {
        let (caller, _, complaint) = all[0];
        let word = if complaint.condition == "endpoints-out" { "down" } else { "degraded" };
        states.insert(
            name,
            state(
                word,
                Some(format!("{caller} reports that it {}", complaint.text)),
                complaint.since.clone(),
            ),
        );
    }
    for cause in silent {
        states.extend(
            cause
                .nodes
                .iter()
                .map(|node| (&**node, state("down", Some(cause.text.clone()), cause.since.clone()))),
        );
    }
    for answer in &answers.given {
        let worst =
            answer.body.conditions.iter().find(|one| {
                one.name == "starting" || one.concerns.iter().any(|concern| concern == "inbound")
            });
        if answer.body.member.state == "draining" {
            states.insert(&answer.node, state("draining", None, None));
        } else if let Some(worst) = worst {
            let word = if worst.severity == "error" { "down" } else { "degraded" };
            states.insert(&answer.node, state(word, Some(worst.text.clone()), Some(worst.since.clone())));
        }
    }
    states
}

fn state(word: &str, reason: Option<String>, since: Option<String>) -> InstanceStatus {
    InstanceStatus { state: word.to_owned(), reason, since, ..InstanceStatus::default() }
}
