//! Builds the document of `/v1/status` from the parts of the process.

use crate::{
    diagnosis,
    status::{
        conditions::{Conditions, Parts},
        services,
    },
};
use outrigger_admin::member_summary;
use outrigger_api::{
    rfc3339,
    sidecar::{
        ConfigHash, ConfigStatus, KeyspaceUsage, ListenerAddresses, ReloadAttempt, RunningStatus, Status,
        StoreSummary, TokenIssuer, WaitingState, WaitingStatus,
    },
};
use outrigger_identity::jwt::{Issuer, Verifier};
use outrigger_process::state::{LastReload, ProcessState, Running};
use outrigger_rt::clock;
use outrigger_snapshot::MeshSnapshot;
use outrigger_store::{Store, StoreStatus};
use outrigger_types::CollectMap as _;

/// Status of a running sidecar.
pub(crate) fn running(parts: &Parts, conditions: &Conditions) -> Status {
    let (running, snapshot) = (parts.state.running(), parts.cell.load());
    let (now, wall) = (clock::now(), clock::wall());
    let identity = parts.identity.as_ref();
    let seen = conditions.observe();
    let active = diagnosis::conditions(&seen);
    Status::Running(Box::new(RunningStatus {
        version: VERSION.to_owned(),
        app_version: seen.member.app_version.clone(),
        service: running.bundle.directory.local.name.to_string(),
        answers: diagnosis::answers(&seen, &active),
        conditions: active.into_iter().map(|held| held.document).collect(),
        state: seen.member.state,
        started_at: rfc3339(parts.state.started),
        uptime_seconds: now.since(parts.state.started_mono).as_secs_f64(),
        listeners: listeners(&running),
        identity: identity.map(|identity| identity.status(running.bundle.listeners.mtls.mode, wall)),
        token_issuers: token_issuers(&snapshot),
        config: ConfigStatus {
            hash: running.hash,
            loaded_at: rfc3339(running.loaded),
            generation: snapshot.generation,
            last_reload: running.last_reload.map(reload_attempt),
            pending_restart: running.pending_restart,
        },
        services: snapshot.clusters.len(),
        calls: conditions.calls(&seen.connections),
        connections: seen.connections,
        routes: snapshot.routes.len(),
        endpoints: services::count_endpoints(&snapshot, now),
        store: parts.store.as_ref().and_then(Store::status).zip(seen.member.store_role).map(store_summary),
        keyspaces: parts.store.as_ref().and_then(keyspace_usage),
        members: parts.membership.as_ref().map(|handle| member_summary(&handle.view())),
        capture: conditions.capture(),
    }))
}

/// Status of a sidecar that has no certificate yet, for this `reason`.
pub(crate) fn waiting(state: &ProcessState, reason: &str) -> Status {
    let running = state.running();
    Status::Waiting(Box::new(WaitingStatus {
        version: VERSION.to_owned(),
        service: running.bundle.directory.local.name.to_string(),
        state: WaitingState::Waiting,
        reason: reason.to_owned(),
        started_at: rfc3339(state.started),
        config: ConfigHash { hash: running.hash },
    }))
}

fn listeners(running: &Running) -> ListenerAddresses {
    ListenerAddresses {
        inbound: running.inbound.map(|address| address.to_string()),
        outbound: running.outbound.map(|address| address.to_string()),
        http: running
            .http
            .iter()
            .map(|(name, address, _)| (name.to_string(), address.to_string()))
            .collect_map(),
        tcp: running.tcp.iter().map(|(name, address)| (name.to_string(), address.to_string())).collect_map(),
        admin: running.bundle.admin.address.to_string(),
    }
}

fn token_issuers(snapshot: &MeshSnapshot) -> Vec<TokenIssuer> {
    let issuer = |Issuer { params, keys, .. }: &Issuer| TokenIssuer {
        issuer: params.issuer.to_string(),
        keys: keys.load().len(),
        problem: keys.last_error(),
    };
    snapshot.inbound.jwt.as_deref().map(Verifier::issuers).unwrap_or_default().iter().map(issuer).collect()
}

fn reload_attempt(last: LastReload) -> ReloadAttempt {
    ReloadAttempt {
        at: rfc3339(last.at),
        trigger: last.trigger.to_owned(),
        successful: last.error.is_none(),
        error: last.error,
    }
}

fn store_summary((store, role): (StoreStatus, String)) -> StoreSummary {
    let leader = store.voters.iter().find(|one| Some(&one.id) == store.leader.as_ref());
    StoreSummary {
        role,
        leader: leader.map(|one| one.node.clone()),
        has_quorum: store.has_quorum,
        age_ms: store.age_ms,
        voters: store.voters.into_iter().map(|one| one.node).collect(),
        failure: store.failure,
    }
}

/// Size of the leaderless keyspaces on this server; `None` on other nodes.
fn keyspace_usage(store: &Store) -> Option<KeyspaceUsage> {
    let status = store.quorum()?.status()?;
    let status = status.borrow();
    Some(KeyspaceUsage {
        values: status.records.saturating_sub(status.tombstones),
        removals: status.tombstones,
        bytes: status.bytes,
        removals_bytes: status.removed_bytes,
        room_bytes: status.max_bytes,
    })
}

const VERSION: &str = env!("CARGO_PKG_VERSION");
