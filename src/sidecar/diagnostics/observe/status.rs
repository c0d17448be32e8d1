//! The status of the mesh: collects the reports of the members. `diagnosis` finds the causes in them.

mod connections;
mod diagnosis;
mod graph;
mod instances;
mod network;
mod outdated;
mod report;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, time::Duration};

use self::report::Report;
use crate::{
    observe::{
        Observer,
        members::{Audience, Missing, Topic},
    },
    status::endpoint_state::wall_time,
};
use outrigger_api::{
    mesh::{Cause, MemberStatus, MeshStatus},
    rfc3339,
};
use outrigger_identity::TlsRefusal;
use outrigger_membership::{Handle, MemberState, QueryError};
use outrigger_rt::clock;
use outrigger_types::Secret;

pub(crate) static TOPIC: Topic<(), Report> = Topic { name: "observe/status", answer: report::own };

pub(crate) async fn gather(observer: &Observer, token: Option<&Secret>) -> MeshStatus {
    let audience = Audience::everybody(token);
    let (mut answers, ()) = tokio::join!(observer.ask(&TOPIC, &(), &audience), observer.refresh_ports());
    let (node, names) = (observer.node(), observer.node_names());
    answers.given.iter_mut().for_each(|answer| answer.body.prepare(&names));
    let silent: Vec<_> = answers.missing.iter().filter_map(silence).collect();
    let view = observer.parts.membership.as_ref().map(Handle::view).unwrap_or_default();
    if let Some(own) = answers.given.iter_mut().find(|answer| answer.node == node) {
        // Its report was made before its ports were tested.
        own.body.blocked = report::blocked_ports(observer);
    }
    if let Some(checks) = &observer.conditions.ports {
        let missing = answers.missing.iter().filter_map(|one| one.member.as_ref());
        checks.doubt(missing.filter(|member| member.state.is_live()).map(|member| member.id));
    }
    network::share_countdown(&mut answers.given, clock::wall());
    let [for_calls, for_servers] = network::take_blocked_ports(&mut answers.given, &view);
    let is_explained = |cause: &&Cause| {
        cause.condition == "member-silent"
            && for_calls.iter().any(|port| cause.nodes.iter().all(|node| port.nodes.contains(node)))
    };
    let unreachable: Vec<_> =
        silent.iter().filter(|cause| !is_explained(cause)).chain(&for_calls).cloned().collect();
    let servers = view.members.iter().filter_map(|member| member.facts.as_deref());
    let servers = servers.filter(|facts| facts.store.is_some_and(|role| role.is_server));
    let servers: BTreeSet<&str> = servers.map(|facts| &*facts.node).collect();
    let mut causes = diagnosis::causes(&node, &answers.given, &unreachable, &servers);
    let first_note = causes.iter().position(|cause| cause.severity == "note").unwrap_or(causes.len());
    causes.splice(first_note..first_note, outdated::causes(&answers.given));
    network::put_first(&mut causes, for_calls.into_iter().chain(for_servers));
    let members = answers.given.iter().map(|answer| MemberStatus {
        node: answer.node.clone(),
        service: answer.service.clone(),
        ..answer.body.member.clone()
    });
    let mut services = instances::services(&answers, &silent, &view);
    instances::mark_affected(&mut services, &answers.given, &causes);
    MeshStatus {
        causes,
        members: members.collect(),
        services,
        connections: connections::of_mesh(&answers.given).into_iter().take(MAX_CONNECTIONS).collect(),
        unanswered: answers.unanswered(),
        node,
    }
}

/// What it means that a member gives no answer; `None` if it is no problem.
fn silence(Missing { named, member, error }: &Missing) -> Option<Cause> {
    const RENEW: &str = "run `outrigger status` on that machine; it says how to get a new certificate";
    let member = member.as_ref()?;
    let is_long_dead = member.state == MemberState::Dead && clock::now().since(member.since) > RECENTLY_DEAD;
    let (condition, severity, text, remedy) = match error {
        QueryError::Unsupported => return None,
        QueryError::Certificate(TlsRefusal::Revoked) => {
            ("certificate-revoked", "error", "its certificate is revoked".to_owned(), RENEW)
        }
        QueryError::Certificate(TlsRefusal::Expired) => {
            ("certificate-invalid", "error", "its certificate has expired".to_owned(), RENEW)
        }
        QueryError::Certificate(_) => ("certificate-invalid", "error", error.to_string(), RENEW),
        _ if member.facts.as_ref().is_some_and(|facts| facts.is_draining) => return None,
        _ => (
            "member-silent",
            if is_long_dead { "note" } else { "warning" },
            format!("the sidecar does not answer: {error}"),
            "check the machine, its sidecar, and the network to the port of `mesh.bind`",
        ),
    };
    Some(Cause {
        condition: condition.to_owned(),
        severity: severity.to_owned(),
        nodes: vec![named.node.clone()],
        service: named.service.clone(),
        text,
        remedy: remedy.to_owned(),
        since: (member.state != MemberState::Alive).then(|| rfc3339(wall_time(member.since))),
        ..Cause::default()
    })
}

/// Rows about connections in the status of the mesh.
const MAX_CONNECTIONS: usize = 200;
/// After this time a dead member is only a note: it was probably removed on purpose.
const RECENTLY_DEAD: Duration = Duration::from_secs(300);
