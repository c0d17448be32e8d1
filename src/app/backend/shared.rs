//! The answers of a running sidecar about shared configuration.

use super::AppBackend;
use super::tags;
use crate::{readiness, store::keyspace_usage};
use bytes::Bytes;
use http::StatusCode;
use outrigger_admin::SharedBackend;
use outrigger_admin::{self as admin, Backend, Check, Problem, ReloadMode, ReportFuture, SidecarsQuery};
use outrigger_api::{API, rfc3339};
use outrigger_certificates::RenewHandle;
use outrigger_changes::{
    leader::Observations,
    leader::health,
    shared::{self, Voter},
};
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
use serde_json::{Map, Value, json};
use std::{
    collections::{BTreeMap, HashSet},
    sync::{Arc, atomic::Ordering::Relaxed},
};
use tokio::sync::watch;

impl SharedBackend for AppBackend {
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
            shared::add_source(&mut item, &shared, RecordKind::Route, &found.name);
            Some(item)
        });
        let mut json = shared::list("RouteList", RecordKind::Route, &items.collect::<Vec<_>>(), &shared);
        json["elsewhere"] = shared::routes_elsewhere(&shared);
        json
    }

    fn intentions(&self) -> Value {
        let running = self.parts.state.running();
        shared::intentions(&running.bundle, &running.shared)
    }

    fn evaluate_request(self: Arc<Self>, body: Bytes, token: Option<Secret>) -> ReportFuture {
        Box::pin(async move {
            let trial = DryRunRequest::parse(&body)?;
            let store = self.parts.store.clone().map(|store| match token {
                Some(token) => store.with_token(token),
                None => store,
            });
            let evaluator =
                RequestEvaluator { state: Arc::clone(&self.parts.state), reload: self.reload.clone() };
            evaluator.query_all(trial, self.view(), store.as_ref()).await
        })
    }

    fn policies(&self) -> Value {
        let running = self.parts.state.running();
        shared::policies(&running.bundle, &running.shared)
    }

    fn rate_limits(&self) -> Value {
        let running = self.parts.state.running();
        shared::rate_limits(&running.bundle, &running.shared)
    }

    fn check_shared(
        self: Arc<Self>,
        kind: RecordKind,
        name: String,
        text: Bytes,
        unknown: UnknownNames,
    ) -> ReportFuture {
        Box::pin(async move {
            let record = Record::new(kind, name.into(), text);
            let neighbours = shared::known_services(self.view().as_deref());
            let warnings = self.reload.check(record, neighbours, unknown).await?;
            let rendered = (!warnings.is_empty()).then(|| warnings.render_text(Style::Plain));
            Ok(json!({ "warnings": rendered }))
        })
    }

    fn check_all_shared(
        self: Arc<Self>,
        entries: Vec<(String, Bytes)>,
        changed: HashSet<String>,
    ) -> ReportFuture {
        Box::pin(async move {
            let records =
                entries.into_iter().filter_map(|(key, text)| Record::from_key(&key, text)).collect();
            let neighbours = shared::known_services(self.view().as_deref());
            let warnings = self.reload.check_all(records, changed, neighbours).await?;
            let rendered: String = warnings.iter().map(|found| found.render_text(Style::Plain)).collect();
            Ok(json!({ "warnings": (!rendered.is_empty()).then_some(rendered) }))
        })
    }

    fn vote(self: Arc<Self>, entries: Vec<(String, Bytes)>, changed: HashSet<String>) -> ReportFuture {
        Box::pin(async move {
            let voter = Voter::new(Arc::clone(&self.parts.state), self.reload.clone());
            Ok(voter.collect_votes(self.view(), self.parts.store.as_ref(), entries, changed).await)
        })
    }

    fn is_equivalent(&self, key: &str, one: &Bytes, other: &Bytes) -> bool {
        let read = |text: &Bytes| Record::from_key(key, text.clone());
        read(one).zip(read(other)).is_some_and(|(one, other)| one.has_same_content(&other))
    }

    fn sidecars(self: Arc<Self>, query: SidecarsQuery) -> ReportFuture {
        Box::pin(async move {
            Ok(shared::query_sidecars(&self.parts.state, self.view(), self.parts.store.as_ref(), query).await)
        })
    }

    fn canary_progress(self: Arc<Self>) -> ReportFuture {
        Box::pin(
            async move { Ok(self.observations.progress.fetch(self.view(), self.parts.store.as_ref()).await) },
        )
    }

    fn request_stats(self: Arc<Self>) -> ReportFuture {
        Box::pin(async move {
            let view = self.view().unwrap_or_default();
            let Some(store) = &self.parts.store else { return Ok(json!({})) };
            Ok(json!(
                health::collect_all(store, &view, &self.parts.state, &self.registry, &self.observations)
                    .await
            ))
        })
    }
}

/// A target of a route; with `subset` if it selects instances by tags.
fn target(share: &Target) -> Value {
    let mut json = json!({ "service": &*share.service, "weight": share.weight });
    if !share.subset.is_empty() {
        json["subset"] = tags(&share.subset);
    }
    json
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
