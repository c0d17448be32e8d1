//! The admin API's view of the process, as JSON.

use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::SystemTime,
};

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Map, Value, json};
use tokio::sync::watch;

use super::{
    authz_dry_run::{RequestEvaluator, Trial},
    certificates::RenewHandle,
    conditions::{self, Conditions, Parts},
    health, readiness,
    reload::{ReloadError, ReloadHandle},
    shared::{self, Voter},
    store::kept_by_quorum,
};
use crate::{
    admin::{
        self, API, Backend, Check, Problem, ReloadFuture, ReloadMode, SharedKind, SidecarsAsked, UnknownNames,
    },
    config::{self, Record, RecordKind, Style},
    identity::jwt::{Issuer, Verifier},
    membership::{self, KeyringCommand, MembershipView},
    policy::route::Target,
    rt::clock,
    snapshot::{Cluster, Endpoint, Group, MeshSnapshot, Route, RouteAction, Selection},
    store::{Store, core::key::Revision},
    telemetry::{
        log::LogHandle,
        metrics::{Registry, ReloadTrigger},
    },
    types::{EndpointState, Mono, Secret, Tags},
};

/// Implements the admin API on the parts of the process.
pub(crate) struct AppBackend {
    pub(super) registry: Arc<Registry>,
    pub(super) reload: ReloadHandle,
    pub(super) log: Arc<LogHandle>,
    pub(super) renewal: RenewHandle,
    pub(super) parts: Arc<Parts>,
    pub(super) conditions: Arc<Conditions>,
}

impl Backend for AppBackend {
    fn liveness(&self) -> Vec<Check> {
        // A response proves that the control runtime works.
        vec![Check { name: "control", ok: true, detail: "answering".to_owned() }]
    }

    fn readiness(&self) -> Vec<Check> {
        let why_not = self.parts.state.not_ready();
        let detail = why_not.unwrap_or("listeners are bound and a snapshot is live");
        let mut checks = vec![Check { name: "serving", ok: why_not.is_none(), detail: detail.to_owned() }];
        let snapshot = self.parts.cell.load();
        let missing = readiness::missing(&snapshot);
        if !missing.is_empty() {
            // The sidecar stays ready, because it can serve all other routes.
            let detail = format!("no endpoints for {}", missing.join(", "));
            checks.push(Check { name: "discovery", ok: true, detail });
        }
        if let Some(identity) = &self.parts.identity {
            let invalid = identity.invalidity(clock::wall());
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
        conditions::names(&self.conditions.now())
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
        let all = || snapshot.clusters.iter().flat_map(|cluster| &cluster.endpoints);
        let count = |state| all().filter(|endpoint| endpoint.state(now) == state).count();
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
        let conditions = self.conditions.now();
        let (wall, mode) = (clock::wall(), running.bundle.listeners.mtls.mode);
        let identity = self.parts.identity.as_ref();
        let expired = identity.and_then(|identity| identity.invalidity(wall)).map(|_| "certificate_invalid");
        json!({
            "apiVersion": API,
            "kind": "Status",
            "version": env!("CARGO_PKG_VERSION"),
            "service": &*running.bundle.directory.local.name,
            "state": self.parts.state.not_ready().or(expired).unwrap_or("ready"),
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
            "keyspaces": self.parts.store.as_ref().map(kept_by_quorum),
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

    fn routes(&self) -> Value {
        let (snapshot, running) = (self.parts.cell.load(), self.parts.state.running());
        let shared = running.shared;
        let items = config::precedence(&running.bundle, &snapshot.table).into_iter().filter_map(|row| {
            let found = snapshot.routes.get(row.route)?;
            let mut item = route(found);
            item["name"] = (*row.name).into();
            item["host"] = row.host.into();
            item["path"] = row.path.into();
            item["conditions"] = row.conditions.into();
            shared::mark(&mut item, &shared, RecordKind::Route, &found.name);
            Some(item)
        });
        let mut told = shared::list("RouteList", RecordKind::Route, &items.collect::<Vec<_>>(), &shared);
        told["elsewhere"] = shared::routes_elsewhere(&shared);
        told
    }

    fn intentions(&self) -> Value {
        let running = self.parts.state.running();
        shared::intentions(&running.bundle, &running.shared)
    }

    fn policies(&self) -> Value {
        let running = self.parts.state.running();
        shared::policies(&running.bundle, &running.shared)
    }

    fn rate_limits(&self) -> Value {
        let running = self.parts.state.running();
        shared::rate_limits(&running.bundle, &running.shared)
    }

    fn try_request(self: Arc<Self>, asked: Bytes, token: Option<Secret>) -> ReloadFuture {
        Box::pin(async move {
            let trial = Trial::read(&asked)?;
            let store = self.parts.store.clone().map(|store| match token {
                Some(token) => store.offering(token),
                None => store,
            });
            let judge =
                RequestEvaluator { state: Arc::clone(&self.parts.state), reload: self.reload.clone() };
            judge.ask_all(trial, self.view(), store.as_ref()).await
        })
    }

    fn check_shared(
        self: Arc<Self>,
        kind: SharedKind,
        name: String,
        text: Bytes,
        unknown: UnknownNames,
    ) -> ReloadFuture {
        Box::pin(async move {
            let record = Record::new(kind, name.into(), text);
            let around = shared::neighbours(self.view().as_deref());
            let warnings = self.reload.check(record, around, unknown).await?;
            let told = (!warnings.is_empty()).then(|| warnings.render_text(Style::Plain));
            Ok(json!({ "warnings": told }))
        })
    }

    fn check_all_shared(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
    ) -> ReloadFuture {
        Box::pin(async move {
            let records = entries.into_iter().filter_map(|(key, text)| Record::of_key(&key, text)).collect();
            let around = shared::neighbours(self.view().as_deref());
            let warnings = self.reload.check_all(records, changed, around).await?;
            let told: String = warnings.iter().map(|found| found.render_text(Style::Plain)).collect();
            Ok(json!({ "warnings": (!told.is_empty()).then_some(told) }))
        })
    }

    fn vote(self: Arc<Self>, entries: Vec<(String, Bytes)>, changed: HashSet<String>) -> ReloadFuture {
        Box::pin(async move {
            let voter = Voter::new(Arc::clone(&self.parts.state), self.reload.clone());
            Ok(voter.ask_all(self.view(), self.parts.store.as_ref(), entries, changed).await)
        })
    }

    fn canary_progress(self: Arc<Self>) -> ReloadFuture {
        Box::pin(
            async move { Ok(self.parts.state.canaries.ask(self.view(), self.parts.store.as_ref()).await) },
        )
    }

    fn health(self: Arc<Self>) -> ReloadFuture {
        Box::pin(async move {
            let view = self.view().unwrap_or_default();
            let Some(store) = &self.parts.store else { return Ok(json!({})) };
            Ok(json!(health::of_all(store, &view, &self.parts.state, &self.registry).await))
        })
    }

    fn says_the_same(&self, key: &str, one: &Bytes, other: &Bytes) -> bool {
        let read = |text: &Bytes| Record::of_key(key, text.clone());
        read(one).zip(read(other)).is_some_and(|(one, other)| one.has_same_content(&other))
    }

    fn sidecars(self: Arc<Self>, asked: SidecarsAsked) -> ReloadFuture {
        Box::pin(async move {
            Ok(shared::ask_sidecars(&self.parts.state, self.view(), self.parts.store.as_ref(), asked).await)
        })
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

    fn keyring_order(self: Arc<Self>, order: KeyringCommand) -> ReloadFuture {
        Box::pin(async move {
            let mark = admin::order_mark(&order);
            let report = self.membership()?.keyring(order).await?;
            Ok(admin::keyring_report(mark, &report))
        })
    }

    fn store(&self) -> Option<Store> {
        self.parts.store.clone()
    }

    fn served(&self) -> watch::Receiver<Revision> {
        self.parts.state.served()
    }

    fn reload(self: Arc<Self>, mode: ReloadMode) -> ReloadFuture {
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

    fn renew(self: Arc<Self>) -> ReloadFuture {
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

impl From<ReloadError> for Problem {
    fn from(error: ReloadError) -> Self {
        match error {
            ReloadError::Invalid { rendered, findings } => {
                Self::new(StatusCode::UNPROCESSABLE_ENTITY, rendered).with("findings", findings)
            }
            ReloadError::Unreadable(detail) => Self::new(StatusCode::UNPROCESSABLE_ENTITY, detail),
            refused @ (ReloadError::Switch | ReloadError::Mesh | ReloadError::Listen(_)) => {
                Self::new(StatusCode::CONFLICT, refused.to_string())
            }
            ReloadError::Leaving => Self::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()),
        }
    }
}

pub(super) fn rfc3339(at: SystemTime) -> String {
    humantime::format_rfc3339_seconds(at).to_string()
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
        json!({ "issuer": issuer, "keys": count, "problem": keys.problem() })
    };
    snapshot.inbound.jwt.as_deref().map(Verifier::issuers).unwrap_or_default().iter().map(issuer).collect()
}

/// Shares of the traffic by priority and zone.
fn groups(all: &Selection) -> Value {
    let group =
        |group: &Group| json!({ "priority": group.priority, "zone": group.zone, "share": group.share() });
    all.groups().iter().map(group).collect()
}

fn endpoint(endpoint: &Endpoint) -> Value {
    let now = clock::now();
    let state = endpoint.state(now);
    let (reason, since) = why(endpoint, state);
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

/// Why an endpoint is in `state`, and since when.
pub(super) fn why(endpoint: &Endpoint, state: EndpointState) -> (Option<String>, Option<SystemTime>) {
    let wall = |at: Mono| clock::epoch() + at.since(Mono::ZERO);
    let told = |(at, reason): (Mono, &str)| (Some(reason.to_owned()), Some(wall(at)));
    match state {
        EndpointState::Unhealthy | EndpointState::Healthy => {
            let verdict = endpoint.live.verdict();
            (verdict.reason, verdict.since)
        }
        EndpointState::Ejected => {
            let ejection = endpoint.live.ejection().map(|(cause, at)| (at, cause.as_str()));
            ejection.map(told).unwrap_or_default()
        }
        EndpointState::Open | EndpointState::HalfOpen => {
            let change = endpoint.live.breaker().last_change().map(|(at, cause)| (at, cause.as_str()));
            change.map(told).unwrap_or_default()
        }
    }
}

/// A target of a route; with `subset` if it selects instances by tags.
fn target(share: &Target) -> Value {
    let mut told = json!({ "service": &*share.service, "weight": share.weight });
    if !share.subset.is_empty() {
        told["subset"] = tags(&share.subset);
    }
    told
}

fn tags(tags: &Tags) -> Value {
    tags.iter().map(|(name, value)| (name.to_owned(), value.into())).collect::<Map<_, _>>().into()
}

fn route(route: &Route) -> Value {
    let action = match &route.action {
        RouteAction::Forward(forward) => {
            json!({ "forward": forward.shares.iter().map(target).collect::<Vec<_>>() })
        }
        RouteAction::Redirect(redirect, _) => json!({ "redirect": redirect.status.as_u16() }),
        RouteAction::Direct(direct, _) => json!({ "direct_response": direct.status.as_u16() }),
    };
    json!({
        "name": &*route.name,
        "action": action,
        "timeout_seconds": route.timeout.map(|timeout| timeout.as_secs_f64()),
        "hits": route.hits.load(Relaxed),
    })
}
