//! Keeps the shared entries equal to the routes and rules of the cluster, and tells each object the result. `namespaces` has
//! `gateway` translate them; `schedule` decides what is applied next, once `votes` has asked the pods.

mod namespaces;
mod report;
mod schedule;
#[cfg(test)]
mod tests;
mod votes;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use serde_json::Value;
use tokio::{sync::mpsc, time::timeout};

use self::{
    namespaces::{Message, Objects},
    report::Reporter,
    schedule::{Outcome, Schedule, namespace_of},
    votes::{Ballot, Changes, Verdict, Votes},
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
use outrigger_changes::{APPLIED_PREFIX, OwnedChange, SharedBackend, apply_owned, vote_on_owned};
use outrigger_rt::{Tasks, clock, run_blocking};
use outrigger_store::{Level, Store, StoreError};
use outrigger_types::{CollectMap as _, Mono, RecordKind};

/// Where entries go.
pub(crate) trait Mesh: Clone + Send + Sync + 'static {
    /// The entries from the cluster, by their owners.
    fn stored(&self) -> impl Future<Output = Result<BTreeMap<String, Entries>, StoreError>> + Send;

    /// Asks the pods of `namespace`; all sidecars for `None`.
    fn vote(self, namespace: Option<String>, changes: Changes) -> impl Future<Output = Verdict> + Send;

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
        Ok(owned.collect_map())
    }

    async fn vote(self, namespace: Option<String>, changes: Changes) -> Verdict {
        vote_on_owned(&self.0, namespace.as_deref(), changes).await
    }

    async fn apply(&self, changes: &[OwnedChange]) -> Result<Vec<Result<(), Problem>>, Problem> {
        Box::pin(apply_owned(&self.0, &self.1, changes)).await
    }
}

/// Never returns. The servers are in the namespace `own`.
pub(crate) async fn keep(cluster: Cluster, own: Arc<str>, mesh: impl Mesh) {
    let (mut watches, (sender, mut messages)) = (Tasks::default(), mpsc::channel(MAX_UPDATES));
    watches.spawn("watch of ports", cluster.clone().follow(SERVICES, sender.clone()));
    watches.spawn("watch of HTTPRoutes", cluster.clone().follow(HTTP_ROUTES, sender.clone()));
    watches.spawn("watch of GRPCRoutes", cluster.clone().follow(GRPC_ROUTES, sender.clone()));
    watches.spawn("watch of rules", cluster.clone().follow(CONFIG_MAPS, sender));
    let (mut objects, mut schedule) = (Objects::default(), Schedule::default());
    let (mut reporter, mut received) = (Reporter::new(cluster.clone()), Vec::new());
    let mut votes = Votes::default();
    let (mut wait, mut next_comparison) = (Duration::ZERO, Mono::ZERO);
    loop {
        let _ = timeout(wait, messages.recv_many(&mut received, MAX_UPDATES)).await;
        received.drain(..).for_each(|message| objects.update(message));
        objects.update_shares(cluster.beyond_share.load());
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
        let voting = votes.running();
        run_blocking(|| objects.translate(&own, &mut schedule, &voting));
        start_votes(&mut votes, &mesh, &own, &schedule);
        let outcomes = apply(&mesh, &own, votes.finished().await).await;
        let is_busy = !outcomes.is_empty() || !votes.running().is_empty();
        for (owner, outcome) in outcomes {
            let owner = &owner;
            if let Outcome::Failed(cause) = &outcome {
                cluster.problems.report(&format_args!("cannot apply the entries of the cluster: {cause}"));
                // It may have been written all the same.
                next_comparison = Mono::ZERO;
            }
            let has_changed = schedule.record(owner, outcome, clock::now());
            objects.record_attempt(namespace_of(owner), has_changed, clock::now());
        }
        let has_more = run_blocking(|| reporter.report(&objects, &schedule));
        if is_busy {
            wait = Duration::ZERO;
        } else if has_more || objects.has_stale() {
            wait = TURN;
        }
    }
}

fn start_votes(votes: &mut Votes, mesh: &impl Mesh, own: &str, schedule: &Schedule) {
    let mut ballots: BTreeMap<String, Vec<Ballot>> = BTreeMap::new();
    for (owner, entries) in schedule.next(clock::now(), &votes.running()) {
        let (namespace, stored) = (namespace_of(&owner).to_owned(), schedule.stored.get(&owner));
        ballots.entry(namespace).or_default().push(Ballot::new(owner, entries, stored));
    }
    for (namespace, ballots) in ballots {
        let (mesh, voters) = (mesh.clone(), (namespace != own).then(|| namespace.clone()));
        votes.start(namespace, ballots, move |changes| mesh.clone().vote(voters.clone(), changes));
    }
}

/// Applies the ballots that no pod has rejected. Returns the outcome for each owner.
async fn apply(mesh: &impl Mesh, own: &str, verdicts: Vec<(Ballot, Verdict)>) -> Vec<(String, Outcome)> {
    let (mut outcomes, mut changes, mut effects) = (Vec::new(), Vec::new(), Vec::new());
    for (Ballot { owner, entries, .. }, verdict) in verdicts {
        let is_privileged = owner.starts_with(RULE_OWNERS) && namespace_of(&owner) == own;
        match verdict {
            Ok((votes, effect)) => {
                changes.push(OwnedChange { owner, entries, is_privileged, votes });
                effects.push(
                    effect
                        .lines()
                        .map(|line| line.trim_start_matches("warning: "))
                        .collect::<Vec<_>>()
                        .join("; "),
                );
            }
            Err(problem) => outcomes.push((owner, failure(&problem))),
        }
    }
    let results = mesh.apply(&changes).await;
    for (index, (OwnedChange { owner, .. }, effect)) in changes.into_iter().zip(effects).enumerate() {
        let outcome = match results.as_ref().map(|results| results.get(index)) {
            Ok(Some(Ok(()))) => {
                if !effect.is_empty() {
                    tracing::warn!(owner, effect, "shared entries changed, and current calls are affected");
                }
                Outcome::Applied(effect)
            }
            Ok(Some(Err(problem))) => failure(problem),
            Ok(None) => continue,
            Err(problem) => Outcome::Failed(problem.detail().to_owned()),
        };
        outcomes.push((owner, outcome));
    }
    outcomes
}

fn failure(problem: &Problem) -> Outcome {
    let document = problem.document();
    let is_verdict = document.conflicts.is_some() || document.findings.is_some() || document.votes.is_some();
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
    Some(gateway::Service {
        is_headless: cluster_ips.is_empty(),
        is_beyond_share: false,
        ports: ports.collect(),
    })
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
