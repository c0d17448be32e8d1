//! Keeps the trusted roots in a ConfigMap in every namespace. New pods verify the servers with them.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};
use xxhash_rust::xxh64::xxh64;

use crate::{
    api_server::{Action, ApiError, Kind, Selector},
    cluster::{Cluster, MAX_UPDATES, Watch},
    objects::{Mirror, Name, Update, text},
};
use outrigger_rt::{Tasks, clock};
use outrigger_types::Mono;

/// Never returns. `roots` returns the present roots in PEM; the servers are in the namespace `own`.
pub(crate) async fn keep(cluster: Cluster, own: Arc<str>, roots: impl Fn() -> Option<String>) {
    let (mut watches, (sender, mut messages)) = (Tasks::default(), mpsc::channel(MAX_UPDATES));
    watches.spawn("watch of namespaces", cluster.clone().follow(NAMESPACES, sender.clone()));
    watches.spawn("watch of roots", cluster.clone().follow(COPIES, sender));
    let (mut state, mut received, mut wait) = (State::default(), Vec::new(), CHECK_INTERVAL);
    loop {
        let _ = timeout(wait, messages.recv_many(&mut received, MAX_UPDATES)).await;
        for message in received.drain(..) {
            match message {
                Message::Namespace(update) => drop(state.namespaces.update(update)),
                Message::Copy(update) => drop(state.copies.update(update)),
            }
        }
        let Some(pem) = roots() else { continue };
        let due = state.due(&own, hash(&pem));
        wait = if due.is_empty() { CHECK_INTERVAL } else { Duration::ZERO };
        if !due.is_empty() {
            state.write(&cluster, due, &pem).await;
        }
    }
}

enum Message {
    Namespace(Update<()>),
    Copy(Update<u64>),
}

#[derive(Default)]
struct State {
    /// Those that are not being deleted.
    namespaces: Mirror<()>,
    /// Hashes of the roots in the ConfigMaps.
    copies: Mirror<u64>,
    /// Namespaces that are left alone until then, so that one that fails, or that somebody else writes too, costs little.
    resting: BTreeMap<String, Mono>,
}

impl State {
    /// The next namespaces to write: the servers' own, and then those in which pods wait for a copy.
    fn due(&mut self, own: &str, roots: u64) -> Vec<String> {
        if !self.namespaces.is_current || !self.copies.is_current {
            return Vec::new();
        }
        let now = clock::now();
        self.resting.retain(|_, until| *until > now);
        let copy = |namespace: &str| self.copies.objects.get(&Name::new(namespace, CONFIG_MAP));
        let names = self.namespaces.objects.keys().map(|namespace| &*namespace.name);
        let mut due: Vec<&str> =
            names.filter(|name| copy(name) != Some(&roots) && !self.resting.contains_key(*name)).collect();
        due.sort_by_cached_key(|name| (*name != own, copy(name).is_some()));
        due.into_iter().take(MAX_WRITES).map(str::to_owned).collect()
    }

    async fn write(&mut self, cluster: &Cluster, namespaces: Vec<String>, pem: &str) {
        let results = match cluster.owner().await {
            Ok(owner) => join_all(namespaces.iter().map(|name| apply(cluster, name, &owner, pem))).await,
            Err(error) => vec![Err(error); namespaces.len()],
        };
        for (namespace, result) in namespaces.into_iter().zip(results) {
            let pause = match result {
                Ok(_) => {
                    self.copies.objects.insert(Name::new(&namespace, CONFIG_MAP), hash(pem));
                    CHECK_INTERVAL
                }
                Err(error) => {
                    cluster.problems.report(&error);
                    RETRY_DELAY
                }
            };
            self.resting.insert(namespace, clock::now().after(pause));
        }
    }
}

async fn apply(cluster: &Cluster, namespace: &str, owner: &Value, pem: &str) -> Result<Value, ApiError> {
    let config_map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": CONFIG_MAP, "namespace": namespace, "ownerReferences": [owner] },
        "data": { KEY: pem },
    });
    let path = format!("/api/v1/namespaces/{namespace}/configmaps/{CONFIG_MAP}");
    cluster.api.send(path, Action::Apply(config_map)).await
}

fn hash(pem: &str) -> u64 {
    xxh64(pem.as_bytes(), 0)
}

const NAMESPACES: Watch<(), Message> = Watch {
    kind: Kind { api_version: "v1", name: "Namespace", plural: "namespaces", selector: Selector::All },
    trim: |namespace| namespace["metadata"]["deletionTimestamp"].is_null().then_some(()),
    wrap: Message::Namespace,
};
const COPIES: Watch<u64, Message> = Watch {
    kind: Kind {
        api_version: "v1",
        name: "ConfigMap",
        plural: "configmaps",
        selector: Selector::Name(CONFIG_MAP),
    },
    trim: |config_map| Some(hash(text(&config_map["data"][KEY]))),
    wrap: Message::Copy,
};

const CONFIG_MAP: &str = "outrigger-roots";
const KEY: &str = "roots.pem";
/// How soon new roots are noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Most requests at once.
const MAX_WRITES: usize = 8;

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use crate::testing::{FakeApi, object, refused};

    fn start(namespaces: &[&str]) -> (Arc<FakeApi>, Arc<Mutex<&'static str>>) {
        let (api, roots) = (Arc::new(FakeApi::default()), Arc::new(Mutex::new("first")));
        namespaces.iter().for_each(|name| api.put(object("Namespace", &format!("/{name}"), json!({}))));
        api.respond("clusterroles", Ok(json!({ "metadata": { "uid": "u1" } })));
        let present = Arc::clone(&roots);
        tokio::spawn(keep(api.cluster(), "mesh".into(), move || Some((*present.lock().unwrap()).to_owned())));
        (api, roots)
    }

    async fn written(api: &FakeApi, count: usize) -> Vec<String> {
        let describe = |(_, body): (String, Value)| {
            assert_eq!(body["metadata"]["ownerReferences"][0]["uid"], "u1");
            format!("{}={}", text(&body["metadata"]["namespace"]), text(&body["data"][KEY]))
        };
        api.writes(count).await.into_iter().map(describe).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn each_namespace_without_the_roots_gets_them_and_that_of_the_servers_first() {
        let (api, _) = start(&["a", "b", "has", "mesh"]);
        api.put(object("Namespace", "/ends", json!({ "metadata": { "deletionTimestamp": "now" } })));
        api.put(object("ConfigMap", "a/outrigger-roots", json!({ "data": { KEY: "other" } })));
        api.put(object("ConfigMap", "has/outrigger-roots", json!({ "data": { KEY: "first" } })));
        assert_eq!(written(&api, 3).await, ["mesh=first", "b=first", "a=first"]);
        api.put(object("Namespace", "/new", json!({})));
        assert_eq!(written(&api, 1).await, ["new=first"]);
        api.delete("ConfigMap", "has/outrigger-roots");
        assert_eq!(written(&api, 1).await, ["has=first"]);
    }

    #[tokio::test(start_paused = true)]
    async fn new_roots_replace_the_old_ones() {
        let (api, roots) = start(&["a"]);
        assert_eq!(written(&api, 1).await, ["a=first"]);
        *roots.lock().unwrap() = "second";
        assert_eq!(written(&api, 1).await, ["a=second"]);
    }

    #[tokio::test(start_paused = true)]
    async fn namespaces_that_fail_are_tried_again_and_hold_up_no_other() {
        let (api, _) = start(&["a1", "a2", "a3", "a4", "a5", "a6", "a7", "a8", "b"]);
        api.respond("namespaces/a", Err(refused(403)));
        assert_eq!(written(&api, 1).await, ["b=first"]);
        api.respond("namespaces/a", Ok(json!({})));
        assert_eq!(written(&api, 8).await.len(), 8);
    }
}
