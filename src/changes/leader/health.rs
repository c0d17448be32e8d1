//! Outcome of this sidecar's requests and its applied configuration. The leader of the store collects both to observe
//! the effect of a change.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::Observations;
use super::recent_counts::numbers;
use crate::core::rollout::RequestStats;
use outrigger_admin::MinuteCounts;
use outrigger_membership::MembershipView;
use outrigger_process::{
    records::RecordState,
    rpc::{MAX_QUERIED, query_members, queryable_members},
    state::{ProcessState, Running},
};
use outrigger_store::Store;
use outrigger_telemetry::metrics::Registry;

/// RPC method: health of a sidecar.
pub const HEALTH_METHOD: &str = "health";
/// Most rejected entries in a response.
const MAX_REJECTED: usize = 50;

/// Health of one sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Health {
    /// Counts of all requests since the start.
    pub(crate) all: RequestStats,
    /// Counts of the last minute.
    pub(crate) minute: RequestStats,
    /// Revision of the shared configuration that it applies.
    pub(crate) revision: u64,
    /// Rejected entries by key, with their error code. The full reason quotes the entry and must not be stored.
    pub(crate) left_out: BTreeMap<String, String>,
}

impl Health {
    /// Counts of the last minute.
    pub fn into_minute(self) -> MinuteCounts {
        let RequestStats { requests, errors, refused, waits } = self.minute;
        MinuteCounts { requests, errors, refused, waits }
    }
}

/// Health of this sidecar.
pub fn local(state: &ProcessState, registry: &Registry, observations: &Observations) -> Health {
    let Running { shared, .. } = state.running();
    let all = numbers(registry.totals());
    let reason = |state: &RecordState| match state {
        RecordState::Quarantined { reason, .. } => reason.split(':').next().map(str::to_owned),
        RecordState::Applied | RecordState::Elsewhere => None,
    };
    let left_out =
        shared.records.iter().filter_map(|record| Some((record.record.key(), reason(&record.state)?)));
    Health {
        minute: observations.last_minute.delta_to(&all),
        all,
        revision: shared.revision.0,
        left_out: left_out.take(MAX_REJECTED).collect(),
    }
}

/// Health of all sidecars by name, including this one. Those that did not respond are missing.
pub async fn collect_all(
    store: &Store,
    view: &MembershipView,
    state: &ProcessState,
    registry: &Registry,
    observations: &Observations,
) -> BTreeMap<Arc<str>, Health> {
    let responses =
        query_members(store, queryable_members(view).take(MAX_QUERIED), HEALTH_METHOD, Bytes::new()).await;
    let parse = |(node, _, response): (_, _, Result<Bytes, _>)| {
        Some((node, serde_json::from_slice(&response.ok()?).ok()?))
    };
    let own = (Arc::clone(state.running().bundle.node()), local(state, registry, observations));
    responses.into_iter().filter_map(parse).chain([own]).collect()
}
