//! The admin API's view of the process, as JSON.

mod shared;

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use super::{readiness, store::keyspace_usage};
use outrigger_admin::{self as admin, Backend, Check, Problem, ReloadMode, ReportFuture, SidecarsQuery};
use outrigger_api::{API, rfc3339};
use outrigger_certificates::RenewHandle;
use outrigger_changes::{leader::Observations, leader::health};
use outrigger_config::{self as config, Record, RecordKind, Style};
use outrigger_identity::jwt::{Issuer, Verifier};
use outrigger_membership::{self as membership, KeyringCommand, MembershipView};
use outrigger_policy::route::Target;
use outrigger_process::reload::ReloadHandle;
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Endpoint, Group, MeshSnapshot, Route, RouteAction, Selection};
use outrigger_status::{
    authz_dry_run::{DryRunRequest, RequestEvaluator},
    conditions::{self, Conditions, Parts},
    endpoint_state::state_reason,
};
use outrigger_store::Store;
use outrigger_store_core::key::Revision;
use outrigger_telemetry::{
    log::LogHandle,
    metrics::{Registry, ReloadTrigger},
};
use outrigger_types::{EndpointState, Secret, Tags, UnknownNames};

/// Implements the admin API on the parts of the process.
pub(crate) struct AppBackend {
    pub(super) registry: Arc<Registry>,
    pub(super) reload: ReloadHandle,
    pub(super) log: Arc<LogHandle>,
    pub(super) renewal: RenewHandle,
    pub(super) parts: Arc<Parts>,
    pub(super) observations: Arc<Observations>,
    pub(super) conditions: Arc<Conditions>,
}

impl Backend for AppBackend {
    fn liveness(&self) -> Vec<Check> {
        // A response proves that the control runtime works.
        vec![Check { name: "control", ok: true, detail: "answering".to_owned() }]
    }

    fn readiness(&self) -> Vec<Check> {
        let not_ready = self.parts.state.not_ready_reason();
        let detail = not_ready.unwrap_or("listeners are bound and a snapshot is live");
        let mut checks = vec![Check { name: "serving", ok: not_ready.is_none(), detail: detail.to_owned() }];
        let snapshot = self.parts.cell.load();
        let missing = readiness::services_without_endpoints(&snapshot);
        if !missing.is_empty() {
            // The sidecar stays ready, because it can serve all other routes.
            let detail = format!("no endpoints for {}", missing.join(", "));
            checks.push(Check { name: "discovery", ok: true, detail });
        }
        if let Some(identity) = &self.parts.identity {
            let invalid = identity.invalid_reason(clock::wall());
            let ok = invalid.is_none();
            let detail = invalid.unwrap_or_else(|| "the certificate is valid".to_owned());
            checks.push(Check { name: "identity", ok, detail });
        }
        if !self.parts.state.opening.is_open() {
            let detail = "rejecting clients until the authorization rules are read from the store".to_owned();
            checks.push(Check { name: "rules", ok: !self.parts.state.opening.is_awaited(), detail });
        }
        checks
    }

    fn conditions(&self) -> Value {
        conditions::names(&self.conditions.current())
    }

    fn metrics(&self) -> String {
        self.registry.render(clock::now())
    }

    fn openmetrics(&self) -> Option<String> {
        self.registry.render_openmetrics(clock::now())
    }

    fn status(&self) -> Value {
        let running = self.parts.state.running();
        let snapshot = self.parts.cell.load();
        let now = clock::now();
        let all_endpoints = || snapshot.clusters.iter().flat_map(|cluster| &cluster.endpoints);
        let count = |state| all_endpoints().filter(|endpoint| endpoint.state(now) == state).count();
        let endpoints = BTreeMap::from(EndpointState::ALL.map(|state| (state.as_str(), count(state))));
        let last = running.last_reload.as_ref().map(|last| {
            json!({
                "at": rfc3339(last.at),
                "trigger": last.trigger,
                "successful": last.error.is_none(),
                "error": last.error,
            })
        });
        let tcp = running.tcp.iter().map(|(name, address)| (&**name, address.to_string()));
        let conditions = self.conditions.current();
        let (wall, mode) = (clock::wall(), running.bundle.listeners.mtls.mode);
        let identity = self.parts.identity.as_ref();
        let expired =
            identity.and_then(|identity| identity.invalid_reason(wall)).map(|_| "certificate_invalid");
        json!({
            "apiVersion": API,
            "kind": "Status",
            "version": env!("CARGO_PKG_VERSION"),
            "service": &*running.bundle.directory.local.name,
            "state": self.parts.state.not_ready_reason().or(expired).unwrap_or("ready"),
            "answers": conditions::answers(&conditions, self.parts.store.is_some()),
            "conditions": conditions::to_json(&conditions),
            "started_at": rfc3339(self.parts.state.started),
            "uptime_seconds": clock::now().since(self.parts.state.started_mono).as_secs_f64(),
            "listeners": {
                "inbound": running.inbound.map(|address| address.to_string()),
                "outbound": running.outbound.map(|address| address.to_string()),
                "tcp": tcp.collect::<BTreeMap<_, _>>(),
                "admin": running.bundle.admin.address.to_string(),
            },
            "identity": identity.map(|identity| identity.status(mode, wall)),
            "token_issuers": token_issuers(&snapshot),
            "config": {
                "hash": running.hash,
                "loaded_at": rfc3339(running.loaded),
                "generation": snapshot.generation,
                "last_reload": last,
                "pending_restart": running.pending_restart,
            },
            "services": snapshot.clusters.len(),
            "calls": self.conditions.calls(),
            "routes": snapshot.routes.len(),
            "endpoints": endpoints,
            "store": self.parts.store.as_ref().and_then(Store::status).map(|store| json!({
                "role": store.role,
                "leader": store.voters.iter().find(|one| Some(&one.id) == store.leader.as_ref()).map(|one| &one.node),
                "has_quorum": store.has_quorum,
                "age_ms": store.age_ms,
                "voters": store.voters.iter().map(|one| &one.node).collect::<Vec<_>>(),
                "failure": store.failure,
            })),
            "keyspaces": self.parts.store.as_ref().map(keyspace_usage),
            "members": self.parts.membership.as_ref().map(|handle| admin::member_summary(&handle.view())),
        })
    }

    fn config(&self) -> Value {
        config::effective_json(&self.parts.state.running().bundle)
    }

    fn services(&self) -> Value {
        let snapshot = self.parts.cell.load();
        let mut items: Vec<Value> = snapshot.clusters.iter().map(|one| cluster(one, "outbound")).collect();
        items.push(cluster(&snapshot.inbound.cluster, "inbound"));
        json!({ "apiVersion": API, "kind": "ServiceList", "items": items })
    }

    fn certificates(&self) -> Result<Value, Problem> {
        let none = "the sidecar has no certificates: mTLS is disabled";
        let identity =
            self.parts.identity.as_ref().ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, none))?;
        Ok(identity.certificates())
    }

    fn members(&self) -> Result<Value, Problem> {
        Ok(admin::member_list(&self.membership()?.view(), clock::now()))
    }

    fn keyring(&self) -> Result<Value, Problem> {
        Ok(admin::key_list(&self.membership()?.keys()))
    }

    fn keyring_command(self: Arc<Self>, command: KeyringCommand) -> ReportFuture {
        Box::pin(async move {
            let mark = admin::command_mark(&command);
            let report = self.membership()?.keyring(command).await?;
            Ok(admin::keyring_report(mark, &report))
        })
    }

    fn store(&self) -> Option<Store> {
        self.parts.store.clone()
    }

    fn applied_revision(&self) -> watch::Receiver<Revision> {
        self.parts.state.served()
    }

    fn reload(self: Arc<Self>, mode: ReloadMode) -> ReportFuture {
        Box::pin(async move {
            let report = self.reload.reload(ReloadTrigger::Api, mode == ReloadMode::DryRun).await?;
            Ok(json!({
                "apiVersion": API,
                "kind": "Reload",
                "applied": mode == ReloadMode::Apply,
                "changed": report.changed,
                "restart_required": report.restart_required,
                "warnings": report.warnings,
                "hash": report.hash,
            }))
        })
    }

    fn renew(self: Arc<Self>) -> ReportFuture {
        Box::pin(async move {
            let renewed = self.renewal.renew().await;
            let renewed = renewed.map_err(|detail| Problem::new(StatusCode::BAD_GATEWAY, detail))?;
            Ok(json!({
                "apiVersion": API,
                "kind": "Renewal",
                "changed": renewed.changed,
                "serial": renewed.serial,
                "not_after": rfc3339(renewed.not_after),
            }))
        })
    }

    fn log_level(&self) -> String {
        self.log.level()
    }

    fn set_log_level(&self, level: &str) -> Result<(), String> {
        self.log.set(level).map_err(|error| error.to_string())
    }
}

impl AppBackend {
    /// The members of the mesh; `None` without a mesh.
    fn view(&self) -> Option<Arc<MembershipView>> {
        self.parts.membership.as_ref().map(membership::Handle::view)
    }

    fn membership(&self) -> Result<&membership::Handle, Problem> {
        let none = "this sidecar has no mesh; its configuration has no `mesh`";
        self.parts.membership.as_ref().ok_or_else(|| Problem::new(StatusCode::NOT_FOUND, none))
    }
}

fn cluster(cluster: &Arc<Cluster>, direction: &str) -> Value {
    let params = &cluster.params;
    json!({
        "name": &*params.name,
        "direction": direction,
        "protocol": format!("{:?}", params.protocol).to_lowercase(),
        "panic": cluster.live.in_panic(),
        "groups": cluster.selections.iter().next().map(groups),
        "endpoints": cluster.endpoints.iter().map(|one| endpoint(one)).collect::<Vec<_>>(),
    })
}

/// Accepted issuers of JWTs, with the number of their keys.
fn token_issuers(snapshot: &MeshSnapshot) -> Value {
    let issuer = |Issuer { params, keys, .. }: &Issuer| {
        let (issuer, count) = (&*params.issuer, keys.load().len());
        json!({ "issuer": issuer, "keys": count, "problem": keys.last_error() })
    };
    snapshot.inbound.jwt.as_deref().map(Verifier::issuers).unwrap_or_default().iter().map(issuer).collect()
}

/// Shares of the traffic by priority and zone.
fn groups(selection: &Selection) -> Value {
    let group =
        |group: &Group| json!({ "priority": group.priority, "zone": group.zone, "share": group.share() });
    selection.groups().iter().map(group).collect()
}

pub(super) fn endpoint(endpoint: &Endpoint) -> Value {
    let now = clock::now();
    let state = endpoint.state(now);
    let (reason, since) = state_reason(endpoint, state);
    json!({
        "address": &*endpoint.label,
        "weight": endpoint.weight,
        "priority": endpoint.priority,
        "tags": tags(&endpoint.tags),
        "state": state.as_str(),
        "reason": reason,
        "since": since.map(rfc3339),
        "in_flight": endpoint.live.in_flight(),
    })
}

fn tags(tags: &Tags) -> Value {
    tags.iter().map(|(name, value)| (name.to_owned(), value.into())).collect::<Map<_, _>>().into()
}
