//! Keeps the shared entries equal to the routes and rules of the cluster, and tells each object the result. `namespaces` has
//! `gateway` translate them; `schedule` decides what is applied next.

mod namespaces;
mod report;
mod schedule;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use serde_json::Value;
use tokio::{sync::mpsc, time::timeout};

use self::{
    namespaces::{Message, Objects},
    report::Reporter,
    schedule::{Outcome, Schedule, namespace_of},
};
use crate::{
    api_server::{Kind, Selector},
    cluster::{Cluster, MAX_UPDATES, Watch},
    gateway::{self as gateway, Entries, OWNER_PREFIX, RULE_OWNERS, RULES_LABEL},
    outbox::TURN,
    stored::read_all,
    table::sources,
};
use outrigger_admin::Problem;
use outrigger_changes::{APPLIED_PREFIX, OwnedChange, SharedBackend, apply_owned};
use outrigger_rt::{Tasks, clock, run_blocking};
use outrigger_store::{Level, Store, StoreError};
use outrigger_types::{Mono, RecordKind};

/// Where entries go.
pub(crate) trait Mesh {
    /// The entries from the cluster, by their owners.
    fn stored(&self) -> impl Future<Output = Result<BTreeMap<String, Entries>, StoreError>> + Send;

    /// Returns the result of each change.
    fn apply(
        &self,
        changes: &[OwnedChange],
    ) -> impl Future<Output = Result<Vec<Result<(), Problem>>, Problem>> + Send;
}

impl Mesh for (Arc<dyn SharedBackend>, Store) {
    async fn stored(&self) -> Result<BTreeMap<String, Entries>, StoreError> {
        let (lists, _) = read_all(&self.1, &format!("{APPLIED_PREFIX}{OWNER_PREFIX}"), Level::Strong).await?;
        let mut all = Entries::new();
        for kind in [RecordKind::Route, RecordKind::Intention, RecordKind::Limit, RecordKind::Policy] {
            let (values, _) = read_all(&self.1, kind.prefix(), Level::Strong).await?;
            let entry = |(name, text): (String, Bytes)| {
                (format!("{}{name}", kind.prefix()), String::from_utf8_lossy(&text).into_owned())
            };
            all.extend(values.into_iter().map(entry));
        }
        let owned = lists.into_iter().map(|(owner, list)| {
            let keys: Vec<String> = serde_json::from_slice(&list).unwrap_or_default();
            let entries = keys.iter().filter_map(|key| Some((key.clone(), all.get(key)?.clone())));
            (format!("{OWNER_PREFIX}{owner}"), entries.collect::<Entries>())
        });
        Ok(owned.collect())
    }

    async fn apply(&self, changes: &[OwnedChange]) -> Result<Vec<Result<(), Problem>>, Problem> {
        Box::pin(apply_owned(&self.0, &self.1, changes)).await
    }
}

/// Never returns. The servers are in the namespace `own`.
pub(crate) async fn keep(cluster: Cluster, own: Arc<str>, mesh: impl Mesh + Sync) {
    let (mut watches, (sender, mut messages)) = (Tasks::default(), mpsc::channel(MAX_UPDATES));
    watches.spawn("watch of ports", cluster.clone().follow(SERVICES, sender.clone()));
    watches.spawn("watch of HTTPRoutes", cluster.clone().follow(HTTP_ROUTES, sender.clone()));
    watches.spawn("watch of GRPCRoutes", cluster.clone().follow(GRPC_ROUTES, sender.clone()));
    watches.spawn("watch of rules", cluster.clone().follow(CONFIG_MAPS, sender));
    let (mut objects, mut schedule) = (Objects::default(), Schedule::default());
    let (mut reporter, mut received) = (Reporter::new(cluster.clone()), Vec::new());
    let (mut wait, mut next_comparison) = (Duration::ZERO, Mono::ZERO);
    loop {
        let _ = timeout(wait, messages.recv_many(&mut received, MAX_UPDATES)).await;
        received.drain(..).for_each(|message| objects.update(message));
        wait = CHECK_INTERVAL;
        if clock::now() >= next_comparison {
            match mesh.stored().await {
                Ok(stored) => schedule.compare(stored).into_iter().for_each(|name| objects.distrust(name)),
                Err(error) => {
                    cluster.problems.report(&format_args!("cannot read the shared entries: {error}"));
                    tokio::time::sleep(CHECK_INTERVAL).await;
                    continue;
                }
            }
            objects.forget_empty();
            next_comparison = clock::now().after(COMPARISON_INTERVAL);
        }
        run_blocking(|| objects.translate(&own, &mut schedule));
        let change = |(owner, entries): (String, Entries)| {
            let is_privileged = owner.starts_with(RULE_OWNERS) && namespace_of(&owner) == &*own;
            OwnedChange { owner, entries, is_privileged }
        };
        let changes: Vec<OwnedChange> = schedule.next(clock::now()).into_iter().map(change).collect();
        let outcomes = apply(&mesh, &changes).await;
        for (OwnedChange { owner, .. }, outcome) in changes.iter().zip(outcomes) {
            if let Outcome::Failed(cause) = &outcome {
                cluster.problems.report(&format_args!("cannot apply the entries of the cluster: {cause}"));
                // It may have been written all the same.
                next_comparison = Mono::ZERO;
            }
            let has_changed = schedule.record(owner, outcome, clock::now());
            objects.record_attempt(namespace_of(owner), has_changed, clock::now());
        }
        let has_more = run_blocking(|| reporter.report(&objects, &schedule));
        if !changes.is_empty() {
            wait = Duration::ZERO;
        } else if has_more || objects.has_stale() {
            wait = TURN;
        }
    }
}

async fn apply(mesh: &(impl Mesh + Sync), changes: &[OwnedChange]) -> Vec<Outcome> {
    match mesh.apply(changes).await {
        Ok(results) => {
            results.iter().map(|result| result.as_ref().map_or_else(failure, |()| Outcome::Applied)).collect()
        }
        Err(problem) => vec![Outcome::Failed(problem.detail().to_owned()); changes.len()],
    }
}

fn failure(problem: &Problem) -> Outcome {
    let document = problem.document();
    let is_verdict = document.conflicts.is_some() || document.findings.is_some();
    match is_verdict || matches!(document.status, 400 | 413 | 422) {
        true => Outcome::Rejected(problem.detail().to_owned()),
        false => Outcome::Failed(problem.detail().to_owned()),
    }
}

fn ports(service: &Value) -> Option<gateway::Service> {
    let sources::Service { cluster_ips, ports, .. } = sources::Service::read(service)?;
    let ports = ports.into_iter().map(|(name, port)| gateway::Port {
        name,
        number: port.number,
        is_opaque: port.is_opaque,
    });
    Some(gateway::Service { is_headless: cluster_ips.is_empty(), ports: ports.collect() })
}

/// Without the annotations, in which `kubectl apply` keeps a copy of the object.
fn whole(object: &Value) -> Value {
    let mut object = object.clone();
    object["metadata"].as_object_mut().map(|metadata| metadata.remove("annotations"));
    object
}

const SERVICES: Watch<gateway::Service, Message> = Watch {
    kind: Kind { api_version: "v1", name: "Service", plural: "services", selector: Selector::All },
    trim: ports,
    wrap: Message::Service,
};
const HTTP_ROUTES: Watch<Value, Message> = Watch {
    kind: Kind { api_version: GATEWAY_API, name: "HTTPRoute", plural: "httproutes", selector: Selector::All },
    trim: |route| Some(whole(route)),
    wrap: Message::HttpRoute,
};
const GRPC_ROUTES: Watch<Value, Message> = Watch {
    kind: Kind { api_version: GATEWAY_API, name: "GRPCRoute", plural: "grpcroutes", selector: Selector::All },
    trim: |route| Some(whole(route)),
    wrap: Message::GrpcRoute,
};
const CONFIG_MAPS: Watch<Value, Message> = Watch {
    kind: Kind {
        api_version: "v1",
        name: "ConfigMap",
        plural: "configmaps",
        selector: Selector::Labels(RULES_LABEL),
    },
    trim: |config_map| Some(whole(config_map)),
    wrap: Message::ConfigMap,
};

const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// All entries are compared with the store this often, because an operator may have changed them.
const COMPARISON_INTERVAL: Duration = Duration::from_secs(10);
