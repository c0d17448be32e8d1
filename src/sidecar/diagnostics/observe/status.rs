//! Collects the observations of all members, and reads saved ones. `diagnosis` finds the causes in them.

mod report;

use std::time::Duration;

use rustc_hash::FxHashMap;

use self::report::Report;
use crate::{
    diagnosis::{
        mesh,
        observations::{Silence, Silent, Survey},
    },
    observe::{
        Observer,
        members::{Answer, Audience, Missing, Topic},
    },
    status::{
        endpoint_state::{unix, wall_time},
        ports::is_server,
    },
};
use outrigger_api::mesh::MeshStatus;
use outrigger_identity::TlsRefusal;
use outrigger_membership::{Handle, MemberState, QueryError};
use outrigger_rt::clock;
use outrigger_types::Secret;

pub(crate) static TOPIC: Topic<(), Report> =
    Topic { name: "observe/status", answer: |observer, (), _| Ok(Report::of(&report::public(observer))) };

/// Makes the diagnosis from the field `observations` of an earlier status, as JSON.
///
/// # Errors
/// Why `json` has no observations.
pub fn replay(json: &str) -> Result<MeshStatus, String> {
    let survey: Survey = serde_json::from_str(json).map_err(|error| error.to_string())?;
    match survey.members.iter().any(|seen| seen.member.node == survey.asker && !survey.asker.is_empty()) {
        true => Ok(mesh::status(&survey)),
        false => Err("the field `asker` names none of `members`".to_owned()),
    }
}

pub(crate) async fn survey(observer: &Observer, token: Option<&Secret>) -> Survey {
    let audience = Audience::everybody(token);
    let (mut answers, ()) = tokio::join!(observer.ask(&TOPIC, &(), &audience), observer.refresh_ports());
    if clock::now().since(audience.deadline) > Duration::from_millis(500) {
        // This process was paused, so the others are not to blame for the time that has passed.
        answers = observer.ask(&TOPIC, &(), &Audience::everybody(token)).await;
    }
    if let Some(checks) = &observer.conditions.ports {
        let missing = answers.missing.iter().filter_map(|missing| missing.member.as_ref());
        checks.doubt(missing.filter(|member| member.state.is_live()).map(|member| member.id));
    }
    let view = observer.parts.membership.as_ref().map(Handle::view).unwrap_or_default();
    let live = view
        .members
        .iter()
        .filter(|member| member.state.is_live())
        .filter_map(|member| member.facts.as_ref());
    let addresses: FxHashMap<_, _> = live.filter_map(|facts| Some((&*facts.node, facts.endpoint?))).collect();
    let names = observer.node_names();
    let asker = observer.node();
    let members = answers.given.into_iter().map(|Answer { node, service, body }| {
        let mut seen = body.into_observations();
        if node == asker {
            // Its answer was made before its ports were tested.
            seen = report::public(observer);
            seen.calls.extend(observer.conditions.idle_services());
        }
        for endpoint in seen.calls.iter_mut().flat_map(|call| &mut call.endpoints) {
            endpoint.node = names.at(&endpoint.address).map(str::to_owned);
        }
        seen.address = addresses.get(&*node).map(ToString::to_string);
        // A member speaks only under the names that it has proved.
        seen.member.node = node;
        seen.member.service = service;
        seen
    });
    let silent = answers.missing.into_iter().filter_map(|missing| silent(observer, missing));
    Survey { members: members.collect(), silent: silent.collect(), asker }
}

fn silent(observer: &Observer, Missing { named, member, error }: Missing) -> Option<Silent> {
    let member = member?;
    let facts = member.facts.as_ref()?;
    Some(Silent {
        cause: match error {
            QueryError::Unsupported => Silence::Expected,
            QueryError::Certificate(TlsRefusal::Revoked) => Silence::Revoked,
            QueryError::Certificate(TlsRefusal::Expired) => Silence::Expired,
            QueryError::Certificate(_) => Silence::BadCertificate,
            _ if facts.is_draining => Silence::Expected,
            _ if member.state == MemberState::Dead => Silence::Dead,
            QueryError::Refused(_) | QueryError::TimedOut | QueryError::Unreachable(_) => {
                Silence::Unreachable
            }
        },
        node: named.node,
        service: named.service,
        address: facts.endpoint.map(|address| address.to_string()),
        is_server: is_server(&member),
        is_pod: observer.parts.state.tenants.is_pod(&facts.service),
        error: named.reason,
        since: (member.state != MemberState::Alive).then(|| unix(wall_time(member.since))),
    })
}
