//! What one sidecar tells others about its status: its observations, and its own conclusions for releases that cannot read them.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    diagnosis::{
        self,
        observations::{Application, Call, Observations, Process, Source, Traffic, Way, harmed},
    },
    members::Sidecar,
    status::endpoint_state::unix,
};
use outrigger_api::{
    mesh::MemberStatus,
    sidecar::{Condition, ConnectionCounts, RequestCounts},
};
use outrigger_rt::clock;

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// Those of a later release may be unreadable.
    observations: Value,
    member: MemberStatus,
    conditions: Vec<Condition>,
    inbound: RequestCounts,
    calls: Vec<CallReport>,
    connections: Vec<ConnectionCounts>,
    port: Option<u16>,
    entries: Option<(usize, u64)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct CallReport {
    service: String,
    is_discovered: bool,
    requests: RequestCounts,
}

/// The observations that any member may read, in a size that fits an answer.
pub(super) fn public(sidecar: &Sidecar) -> Observations {
    let mut seen = sidecar.conditions.observe();
    for error in seen.process.refused_configuration.iter_mut().chain(&mut seen.process.rejected_entries) {
        // Further lines quote the configuration.
        if let Some((first, _)) = error.text.split_once('\n') {
            error.text = format!("{first} …");
        }
    }
    seen.calls.sort_by_key(|call| {
        let has_problem =
            call.endpoint_count == 0 || call.endpoints.iter().any(|endpoint| endpoint.outage.is_some());
        (harmed(&call.traffic.requests) == 0, !has_problem)
    });
    seen.calls.truncate(MAX_ITEMS);
    seen.process.rejected_entries.truncate(MAX_ITEMS);
    seen.process.faulty_entries.truncate(MAX_ITEMS);
    seen
}

impl Report {
    pub(super) fn of(seen: &Observations) -> Self {
        let calls = seen
            .calls
            .iter()
            .filter(|call| call.way != Way::Connections && harmed(&call.traffic.requests) > 0);
        let calls = calls.map(|call| CallReport {
            service: call.service.clone(),
            is_discovered: call.source == Source::Members,
            requests: call.traffic.requests,
        });
        Self {
            observations: serde_json::to_value(seen).unwrap_or_default(),
            member: seen.member.clone(),
            conditions: diagnosis::conditions(seen).into_iter().map(|held| held.document).collect(),
            inbound: seen.application.as_ref().map(|own| own.traffic.requests).unwrap_or_default(),
            calls: calls.collect(),
            connections: seen.connections.clone(),
            port: seen.application.as_ref().and_then(|own| own.port),
            entries: Some(seen.process.entries),
        }
    }

    pub(super) fn into_observations(self) -> Observations {
        let traffic = |requests| Traffic { requests, ..Traffic::default() };
        let calls = self.calls.into_iter().map(|call| Call {
            service: call.service,
            source: if call.is_discovered { Source::Members } else { Source::List },
            endpoint_count: 1,
            traffic: traffic(call.requests),
            ..Call::default()
        });
        serde_json::from_value(self.observations).unwrap_or_else(|_| Observations {
            at: unix(clock::wall()),
            member: self.member,
            process: Process { entries: self.entries.unwrap_or_default(), ..Process::default() },
            application: Some(Application {
                port: self.port,
                traffic: traffic(self.inbound),
                ..Application::default()
            }),
            calls: calls.collect(),
            connections: self.connections,
            reported: self.conditions.into_iter().take(MAX_ITEMS).collect(),
            ..Observations::default()
        })
    }
}

const MAX_ITEMS: usize = 200;
