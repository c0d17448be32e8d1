//! Writes statuses and events to the cluster. The namespaces take turns, and no change of the mesh waits for them.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde_json::json;
use tokio::{sync::Semaphore, task::JoinSet, time::sleep};

use crate::{
    api_server::{Action, ApiError},
    cluster::Cluster,
    gateway::CONTROLLER,
    objects::Name,
};
use outrigger_api::rfc3339;
use outrigger_rt::clock;
use outrigger_types::Mono;

/// Most writes of one turn.
pub(crate) const MAX_WRITES: usize = 16;
/// Whoever has more to write or to do looks again after this time. A turn takes no less.
pub(crate) const TURN: Duration = Duration::from_millis(50);
/// The API server keeps an event for an hour.
pub(crate) const REPEAT_INTERVAL: Duration = Duration::from_secs(20 * 60);

/// A path, and what is done with it.
pub(crate) type Write = (String, Action);

/// The writes that are under way. Dropping it ends them.
pub(crate) struct Outbox {
    cluster: Cluster,
    requests: Arc<Semaphore>,
    /// Each returns its namespace.
    turns: JoinSet<String>,
    busy: BTreeSet<String>,
}

impl Outbox {
    pub(crate) fn new(cluster: Cluster) -> Self {
        Self {
            cluster,
            requests: Arc::new(Semaphore::new(AT_ONCE)),
            turns: JoinSet::new(),
            busy: BTreeSet::new(),
        }
    }

    /// Whether the last turn of `namespace` is over.
    pub(crate) fn is_free(&mut self, namespace: &str) -> bool {
        while let Some(ended) = self.turns.try_join_next() {
            match ended {
                Ok(namespace) => drop(self.busy.remove(&namespace)),
                Err(_) => self.busy.clear(),
            }
        }
        !self.busy.contains(namespace)
    }

    /// Begins a turn of `namespace`, which is free. Each write is repeated until the API server has decided about it.
    pub(crate) fn send(&mut self, namespace: &str, writes: Vec<Write>) {
        let (cluster, requests, namespace) =
            (self.cluster.clone(), Arc::clone(&self.requests), namespace.to_owned());
        self.busy.insert(namespace.clone());
        self.turns.spawn(async move {
            for (path, action) in writes {
                loop {
                    let permit = requests.acquire().await;
                    let result = cluster.api.send(path.clone(), action.clone()).await;
                    drop(permit);
                    let Some(error) = result.err().filter(|error| !is_about_object(error)) else { break };
                    cluster.problems.report(&error);
                    if matches!(error.status(), Some(400 | 413 | 422)) {
                        break;
                    }
                    sleep(RETRY_DELAY).await;
                }
            }
            sleep(TURN).await;
            namespace
        });
    }
}

/// Whether the object has changed or is gone, which its watch reports, or its namespace takes no more events. None of that is a
/// problem of the servers.
fn is_about_object(error: &ApiError) -> bool {
    match error {
        ApiError::Refused { status: 404 | 409, .. } => true,
        ApiError::Refused { status: 403, message } => {
            message.contains("being terminated") || message.contains("exceeded quota")
        }
        ApiError::Refused { .. } | ApiError::Unreachable(_) => false,
    }
}

/// An object of the core group, which has no status for its conditions.
pub(crate) struct Subject<'a> {
    pub(crate) kind: &'static str,
    pub(crate) name: &'a Name,
    pub(crate) uid: &'a str,
}

/// The last warning about each object of one kind, with its `uid` and its time.
#[derive(Debug, Default)]
pub(crate) struct Warnings(BTreeMap<Name, (String, String, Mono)>);

impl Warnings {
    /// Returns the event that `about` lacks: a `warning` with its reason, or the news that the last one is over.
    pub(crate) fn event(
        &mut self,
        about: &Subject<'_>,
        warning: Option<(&str, &str)>,
        now: Mono,
    ) -> Option<Write> {
        let Some((reason, message)) = warning else {
            let (uid, ..) = self.0.remove(about.name)?;
            return (uid == about.uid).then(|| event(about, "Normal", APPLIED, IN_USE));
        };
        let is_known = self.0.get(about.name).is_some_and(|(uid, shown, at)| {
            uid == about.uid && shown == message && (reason == APPLIED || now.since(*at) < REPEAT_INTERVAL)
        });
        if is_known {
            return None;
        }
        // A namespace that creates objects without end must not flood the log.
        if self.0.len() < MAX_LOGGED {
            tracing::warn!(kind = about.kind, object = %about.name, reason, "an object has a problem; its events name it");
        }
        self.0.insert(about.name.clone(), (about.uid.to_owned(), message.to_owned(), now));
        Some(event(about, "Warning", reason, message))
    }

    /// Forgets the objects that are gone.
    pub(crate) fn retain(&mut self, exists: impl Fn(&Name) -> bool) {
        self.0.retain(|name, _| exists(name));
    }
}

fn event(Subject { kind, name, uid }: &Subject<'_>, severity: &str, reason: &str, message: &str) -> Write {
    let now = rfc3339(clock::wall());
    let event = json!({
        "apiVersion": "v1",
        "kind": "Event",
        "metadata": { "generateName": "outrigger-" },
        "involvedObject": { "apiVersion": "v1", "kind": kind, "namespace": name.namespace, "name": name.name, "uid": uid },
        "type": severity,
        "reason": reason,
        "message": message.chars().take(MAX_MESSAGE).collect::<String>(),
        "source": { "component": CONTROLLER },
        "firstTimestamp": now,
        "lastTimestamp": now,
        "count": 1,
    });
    (format!("/api/v1/namespaces/{}/events", name.namespace), Action::Create(event))
}

/// The reason of an event about an object that is in use. A warning with it is not repeated.
pub(crate) const APPLIED: &str = "Applied";
pub(crate) const IN_USE: &str = "it is in use";
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Requests of all namespaces together.
const AT_ONCE: usize = 8;
const MAX_LOGGED: usize = 10;
/// In characters. A cause may quote a value of any length.
const MAX_MESSAGE: usize = 1024;
