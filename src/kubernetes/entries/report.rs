//! Tells the cluster what became of its objects: the status of a route, and events about a ConfigMap, which has no status.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, stream};
use serde_json::{Value, json};

use super::{GATEWAY_API, GRPC_ROUTES, HTTP_ROUTES, Objects, schedule::Verdicts};
use crate::{api_server::Action, cluster::Cluster, objects::Name};
use outrigger_api::rfc3339;
use outrigger_gateway::CONTROLLER;
use outrigger_rt::clock;
use outrigger_types::Mono;

pub(super) struct Reporter {
    cluster: Cluster,
    /// The translation and the verdicts of the last report, and when it is repeated.
    reported: Option<(u64, Verdicts, Mono)>,
    /// By owner: the cause in the last event about a rejected ConfigMap, and its time.
    warned: BTreeMap<String, (String, Mono)>,
}

impl Reporter {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, reported: None, warned: BTreeMap::new() }
    }

    /// Writes what the cluster does not know yet.
    pub(super) async fn report(&mut self, objects: &Objects, verdicts: &Verdicts) {
        if let Some((version, known, until)) = &self.reported
            && (*version, known) == (objects.version, verdicts)
            && clock::now() < *until
        {
            return;
        }
        let is_complete =
            self.write_statuses(objects, verdicts).await & self.write_events(objects, verdicts).await;
        let pause = if is_complete { REPEAT_INTERVAL } else { RETRY_DELAY };
        self.reported = Some((objects.version, verdicts.clone(), clock::now().after(pause)));
    }

    async fn write_statuses(&self, objects: &Objects, verdicts: &Verdicts) -> bool {
        if !objects.are_routes_translated {
            return false;
        }
        let (now, mut patches) = (rfc3339(clock::wall()), Vec::new());
        for (kind, routes) in
            [(HTTP_ROUTES.kind, &objects.http_routes), (GRPC_ROUTES.kind, &objects.grpc_routes)]
        {
            for (Name { namespace, name }, route) in &routes.objects {
                let Some(parents) = objects.translation.parents(route, verdicts, &now) else { continue };
                // The list is replaced whole, so the version keeps what another controller has just added.
                let metadata = json!({ "resourceVersion": route["metadata"]["resourceVersion"] });
                let path =
                    format!("/apis/{GATEWAY_API}/namespaces/{namespace}/{}/{name}/status", kind.plural);
                patches.push((
                    path,
                    Action::Merge(json!({ "metadata": metadata, "status": { "parents": parents } })),
                ));
            }
        }
        // The rest follows when the watch reports these.
        patches.truncate(MAX_WRITES);
        let sent = stream::iter(patches).map(|(path, action)| send(&self.cluster, path, action));
        sent.buffer_unordered(AT_ONCE).all(std::future::ready).await
    }

    async fn write_events(&mut self, objects: &Objects, verdicts: &Verdicts) -> bool {
        self.warned.retain(|owner, _| objects.rules.iter().any(|rules| rules.owner == *owner));
        for rules in &objects.rules {
            let Some(config_map) = objects.config_maps.objects.get(&Name::new(&rules.namespace, &rules.name))
            else {
                continue;
            };
            let verdict =
                rules.entries.as_ref().err().map(Err).or(verdicts.get(&rules.owner).map(Result::as_ref));
            let is_shown = |cause: &String| {
                let last = self.warned.get(&rules.owner);
                last.is_some_and(|(shown, at)| shown == cause && clock::now().since(*at) < REPEAT_INTERVAL)
            };
            let event = match verdict {
                Some(Err(cause)) if !is_shown(cause) => {
                    tracing::warn!(
                        namespace = rules.namespace,
                        name = rules.name,
                        "a ConfigMap with rules is rejected; its events say why"
                    );
                    event(
                        config_map,
                        "Warning",
                        "Rejected",
                        &format!("its earlier entries stay in use: {cause}"),
                    )
                }
                Some(Ok(())) if self.warned.contains_key(&rules.owner) => {
                    event(config_map, "Normal", "Applied", "its entries are in use")
                }
                Some(_) | None => continue,
            };
            let path = format!("/api/v1/namespaces/{}/events", rules.namespace);
            if !send(&self.cluster, path, Action::Create(event)).await {
                return false;
            }
            match verdict {
                Some(Err(cause)) => self.warned.insert(rules.owner.clone(), (cause.clone(), clock::now())),
                Some(Ok(())) | None => self.warned.remove(&rules.owner),
            };
        }
        true
    }
}

/// Returns false if the request is to be repeated.
async fn send(cluster: &Cluster, path: String, action: Action) -> bool {
    match cluster.api.send(path, action).await {
        // With these the object has changed or is gone, which its watch reports.
        Err(error) if !matches!(error.status(), Some(404 | 409)) => {
            cluster.problems.report(&error);
            false
        }
        Ok(_) | Err(_) => true,
    }
}

fn event(config_map: &Value, kind: &str, reason: &str, message: &str) -> Value {
    let (metadata, now) = (&config_map["metadata"], rfc3339(clock::wall()));
    json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": { "generateName": "outrigger-" },
        "involvedObject": {
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "namespace": metadata["namespace"],
            "name": metadata["name"],
            "uid": metadata["uid"],
        },
        "type": kind,
        "reason": reason,
        "message": message.chars().take(MAX_MESSAGE).collect::<String>(),
        "source": { "component": CONTROLLER },
        "firstTimestamp": now,
        "lastTimestamp": now,
        "count": 1,
    })
}

/// The API server keeps an event for an hour.
const REPEAT_INTERVAL: Duration = Duration::from_secs(20 * 60);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Most statuses of one report, for which changes of the cluster wait.
const MAX_WRITES: usize = 64;
const AT_ONCE: usize = 8;
/// In characters. A cause may quote a value of any length.
const MAX_MESSAGE: usize = 1024;
