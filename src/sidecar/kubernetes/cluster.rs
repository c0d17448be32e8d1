//! The cluster as all tasks use it: its API server, watches that never end, and the list of problems.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::StreamExt as _;
use serde_json::{Value, json};
use tokio::{sync::mpsc, time::sleep};

use crate::{
    api_server::{Action, ApiError, ApiServer, Kind, WatchEvent},
    objects::{Name, Update},
    problems::Problems,
};
use outrigger_rt::clock;
use outrigger_types::{Backoff, Live};

/// Most updates that wait for their task. A watch reads no further while the queue is full.
pub(crate) const MAX_UPDATES: usize = 1024;

/// Access to a cluster; cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    pub(crate) api: Arc<dyn ApiServer>,
    pub(crate) problems: Arc<Problems>,
    /// The Services that `table` has left out, for the routes that name them.
    pub(crate) beyond_share: Arc<Live<BTreeSet<Name>>>,
}

/// One watch: its objects, what is kept of each, and the message in which they travel.
pub(crate) struct Watch<T, M> {
    pub(crate) kind: Kind,
    /// `None` treats the object as absent.
    pub(crate) trim: fn(&Value) -> Option<T>,
    pub(crate) wrap: fn(Update<T>) -> M,
}

impl Cluster {
    /// The cluster of `api`.
    pub fn new(api: Arc<dyn ApiServer>) -> Self {
        Self { api, problems: Arc::default(), beyond_share: Arc::new(Live::new(Arc::default())) }
    }

    /// The reference to the ClusterRole of the servers, for objects that must be deleted with it. Read it each time: after a new
    /// installation the role has another uid, and the cluster deletes what has no owner.
    pub(crate) async fn owner(&self) -> Result<Value, ApiError> {
        let (version, name) = ("rbac.authorization.k8s.io/v1", "outrigger");
        let role = self.api.send(format!("/apis/{version}/clusterroles/{name}"), Action::Get).await?;
        Ok(
            json!({ "apiVersion": version, "kind": "ClusterRole", "name": name, "uid": role["metadata"]["uid"] }),
        )
    }

    /// Sends the updates of `watch` until the receiver is gone. Begins with a new list after each error, which is right
    /// whatever the cause was, also for a cluster that was restored from a backup.
    pub(crate) async fn follow<T, M>(self, watch: Watch<T, M>, updates: mpsc::Sender<M>) {
        let mut failures = 0;
        while !updates.is_closed() {
            let started = clock::now();
            let Err(error) = self.forward(&watch, &updates).await else { return };
            failures = if clock::now().since(started) > STABLE_AFTER { 0 } else { failures + 1 };
            let (update, pause) = match error.status() {
                // The kind is not installed.
                Some(404) if watch.kind.api_version.starts_with("gateway.networking.k8s.io/") => {
                    (Update::All(BTreeMap::new()), INSTALL_CHECK_INTERVAL)
                }
                status => {
                    // A watch expires when the API server has forgotten its position, which is routine.
                    if status != Some(410) {
                        self.problems.report(&error);
                    }
                    (Update::Interrupted, RETRY.delay(failures))
                }
            };
            tracing::debug!(kind = watch.kind.name, %error, "watch ended");
            drop(updates.send((watch.wrap)(update)).await);
            sleep(pause).await;
        }
    }

    async fn forward<T, M>(&self, watch: &Watch<T, M>, updates: &mpsc::Sender<M>) -> Result<(), ApiError> {
        let (mut events, mut listed) = (self.api.watch(watch.kind), BTreeMap::new());
        while let Some(event) = events.next().await {
            let update = match event? {
                WatchEvent::Listed(object) => {
                    listed.extend((watch.trim)(&object).map(|kept| (Name::of(&object), kept)));
                    continue;
                }
                WatchEvent::ListEnded => Update::All(std::mem::take(&mut listed)),
                WatchEvent::Applied(object) => Update::One(Name::of(&object), (watch.trim)(&object)),
                WatchEvent::Deleted(object) => Update::One(Name::of(&object), None),
            };
            if updates.send((watch.wrap)(update)).await.is_err() {
                return Ok(());
            }
        }
        Err(ApiError::Unreachable("the watch has ended".to_owned()))
    }
}

/// Only one server watches, so there is no jitter. The maximum is short, because new pods get no requests meanwhile.
const RETRY: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(5) };
/// A watch that lasted this long begins again with the shortest pause.
const STABLE_AFTER: Duration = Duration::from_secs(60);
const INSTALL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        api_server::Selector,
        testing::{FakeApi, object, refused},
    };

    type Updates = mpsc::Receiver<Update<()>>;

    fn follow(api_version: &'static str, api: &Arc<FakeApi>) -> (Cluster, Updates) {
        let kind = Kind { api_version, name: "Thing", plural: "things", selector: Selector::All };
        let (cluster, (sender, updates)) = (api.cluster(), mpsc::channel(8));
        tokio::spawn(cluster.clone().follow(Watch { kind, trim: |_| Some(()), wrap: |one| one }, sender));
        (cluster, updates)
    }

    fn all(names: &[&str]) -> Option<Update<()>> {
        Some(Update::All(names.iter().map(|name| (Name::new("prod", name), ())).collect()))
    }

    #[tokio::test(start_paused = true)]
    async fn a_broken_watch_begins_again_with_what_it_has_missed() {
        for (status, problems) in [(410, 0), (403, 1), (404, 1)] {
            let api = Arc::new(FakeApi::default());
            api.put(object("Thing", "prod/old", json!({})));
            let (cluster, mut updates) = follow("v1", &api);
            assert_eq!(updates.recv().await, all(&["old"]));
            api.fail(Some(refused(status)));
            assert_eq!(updates.recv().await, Some(Update::Interrupted));
            api.delete("Thing", "prod/old");
            api.put(object("Thing", "prod/new", json!({})));
            api.fail(None);
            assert_eq!(updates.recv().await, all(&["new"]));
            assert_eq!(cluster.problems.current(clock::now()).len(), problems, "{status}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn routes_that_are_not_installed_are_no_problem_and_are_found_later() {
        let api = Arc::new(FakeApi::default());
        api.fail(Some(refused(404)));
        let (cluster, mut updates) = follow("gateway.networking.k8s.io/v1", &api);
        assert_eq!(updates.recv().await, all(&[]));
        assert_eq!(cluster.problems.current(clock::now()), [""; 0]);
        api.put(object("Thing", "prod/new", json!({})));
        api.fail(None);
        assert_eq!(updates.recv().await, all(&["new"]));
    }
}
