//! Keeps a Service in the namespace `mesh` for each service outside the cluster. The cluster's own DNS then resolves `NAME.mesh`
//! in every pod, through its search domain `svc.cluster.local`. The reasons are in ADR 0076.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::{Value, json};
use tokio::{sync::mpsc, time::timeout};

use crate::{
    api_server::{Action, ApiError, Kind, Selector},
    cluster::{Cluster, MAX_UPDATES, Watch},
    objects::{Mirror, Update},
};
use outrigger_rt::{Tasks, clock};
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::{CollectMap as _, Mono};

/// Never returns. `wanted` returns the names that should resolve.
pub(crate) async fn keep(cluster: Cluster, wanted: impl Fn() -> BTreeSet<String>) {
    let (mut watches, (sender, mut updates)) = (Tasks::default(), mpsc::channel(MAX_UPDATES));
    watches.spawn("watch of the names of machines", cluster.clone().follow(ALIASES, sender));
    let (mut aliases, mut received) = (Mirror::default(), Vec::new());
    let (mut unused_since, mut next_check) = (BTreeMap::<String, Mono>::new(), Mono::ZERO);
    loop {
        let _ = timeout(CHECK_INTERVAL, updates.recv_many(&mut received, MAX_UPDATES)).await;
        received.drain(..).for_each(|update| drop(aliases.update(update)));
        let now = clock::now();
        if !aliases.is_current || now < next_check {
            continue;
        }
        let mut missing = wanted();
        let unused = aliases.objects.keys().filter(|alias| !missing.remove(&alias.name));
        let since = |name: &String| unused_since.get(name).copied().unwrap_or(now);
        unused_since = unused.map(|alias| (alias.name.clone(), since(&alias.name))).collect_map();
        let expired = unused_since.iter().filter(|(_, since)| now.since(**since) >= RETENTION);
        let expired: Vec<&String> = expired.map(|(name, _)| name).collect();
        let pause = match missing.is_empty() && expired.is_empty() {
            true => CHECK_INTERVAL,
            false => write(&cluster, &missing, &expired).await.unwrap_or_else(|error| {
                cluster.problems.report(&error);
                RETRY_DELAY
            }),
        };
        next_check = clock::now().after(pause);
    }
}

/// The services outside the cluster that `snapshot` knows, as far as a Service can have their names.
pub(crate) fn wanted(snapshot: &MeshSnapshot) -> BTreeSet<String> {
    let all = snapshot.names.iter().flat_map(|names| names.services.keys().chain(names.tcp_services.keys()));
    all.filter(|name| is_service_name(name)).map(ToString::to_string).collect()
}

/// Whether `service` is one of these Services.
pub(crate) fn is_alias(service: &Value) -> bool {
    service["metadata"]["namespace"] == NAMESPACE && service["metadata"]["labels"][LABEL] == "true"
}

/// Returns the time until the next check. A name that fails holds up no other.
async fn write(
    cluster: &Cluster,
    missing: &BTreeSet<String>,
    expired: &[&String],
) -> Result<Duration, ApiError> {
    let path = format!("/api/v1/namespaces/{NAMESPACE}");
    match cluster.api.send(path.clone(), Action::Get).await {
        Ok(namespace) if namespace["metadata"]["labels"][LABEL] == "true" => {}
        Ok(_) => {
            cluster.problems.report(&format_args!(
                "pods cannot resolve the names of machines, because the namespace `{NAMESPACE}` belongs to somebody else; \
                 give it the label `{LABEL}=true`, or set `machines.names: false` in the chart"
            ));
            return Ok(RETRY_DELAY);
        }
        Err(error) if error.status() == Some(404) => {
            let metadata = json!({ "name": NAMESPACE, "labels": { LABEL: "true" } });
            let namespace = json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": metadata });
            cluster.api.send(path.clone(), Action::Apply(namespace)).await?;
        }
        // The chart turns the names off by not giving this permission.
        Err(error) if error.status() == Some(403) => return Ok(DISABLED_DELAY),
        Err(error) => return Err(error),
    }
    let owner = cluster.owner().await?;
    let created =
        missing.iter().map(|name| (format!("{path}/services"), Action::Create(service(name, &owner))));
    let deleted = expired.iter().map(|name| (format!("{path}/services/{name}"), Action::Delete));
    let (requests, mut result): (Vec<_>, _) = (created.chain(deleted).collect(), Ok(CHECK_INTERVAL));
    for (path, action) in requests {
        match cluster.api.send(path, action).await {
            // The watch is behind, or somebody has written a Service with that name on purpose.
            Err(error) if matches!(error.status(), Some(404 | 409)) => result = result.and(Ok(RETRY_DELAY)),
            Err(error) => result = Err(error),
            Ok(_) => {}
        }
    }
    result
}

/// Sidecars take every TCP port of its address. A Service needs a port, and with one for TCP, sidecars of release 0.3 would
/// send the calls for `NAME.mesh` to its pods, of which it has none.
fn service(name: &str, owner: &Value) -> Value {
    json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name, "labels": { LABEL: "true" }, "ownerReferences": [owner] },
        "spec": { "ports": [{ "name": "unused", "protocol": "UDP", "port": 9 }] },
    })
}

/// A label of RFC 1035, in lower case. Names of the cluster have a dot, and so are none.
fn is_service_name(name: &str) -> bool {
    name.len() <= 63
        && name.starts_with(|first: char| first.is_ascii_lowercase())
        && !name.ends_with('-')
        && name.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-')
}

const ALIASES: Watch<(), Update<()>> = Watch {
    kind: Kind { api_version: "v1", name: "Service", plural: "services", selector: Selector::Labels(LABEL) },
    trim: |service| is_alias(service).then_some(()),
    wrap: |update| update,
};

const NAMESPACE: &str = "mesh";
/// Marks the Services, and the namespace in which the servers may write them.
const LABEL: &str = "outrigger.dev/names";
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const DISABLED_DELAY: Duration = Duration::from_secs(60);
/// Clients keep addresses, so a service that is away for a while must come back with the same.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing::{FakeApi, object, refused};

    fn labelled() -> Value {
        json!({ "metadata": { "labels": { LABEL: "true" } } })
    }

    fn start(namespace: Result<Value, ApiError>) -> (Arc<FakeApi>, Cluster) {
        let api = Arc::new(FakeApi::default());
        let cluster = api.cluster();
        api.respond("namespaces/mesh", namespace);
        tokio::spawn(keep(cluster.clone(), || ["billing".to_owned()].into()));
        (api, cluster)
    }

    #[tokio::test(start_paused = true)]
    async fn a_machine_gets_a_service_that_outlasts_it_by_a_day() {
        let (api, _) = start(Ok(labelled()));
        api.put(object("Service", "mesh/gone", labelled()));
        api.put(object("Service", "prod/billing", labelled()));
        let (path, service) = api.writes(1).await.remove(0);
        assert_eq!(
            (&*path, &service["metadata"]["name"]),
            ("/api/v1/namespaces/mesh/services", &json!("billing"))
        );
        api.put(object("Service", "mesh/billing", service));
        tokio::time::advance(RETENTION.saturating_sub(RETRY_DELAY)).await;
        tokio::time::sleep(CHECK_INTERVAL).await;
        assert!(api.writes(0).await.is_empty());
        assert_eq!(api.writes(1).await, [("/api/v1/namespaces/mesh/services/gone".to_owned(), Value::Null)]);
    }

    #[tokio::test(start_paused = true)]
    async fn nothing_is_written_into_a_foreign_namespace_or_without_the_permission() {
        for (namespace, problems) in [(Ok(json!({})), 1), (Err(refused(403)), 0)] {
            let (api, cluster) = start(namespace);
            tokio::time::sleep(RETRY_DELAY).await;
            assert!(api.writes(0).await.is_empty());
            assert_eq!(cluster.problems.current(clock::now()).len(), problems);
        }
    }

    #[test]
    fn only_labels_of_dns_are_names_of_services() {
        assert!(is_service_name("billing-2"));
        assert!(!["api.prod", "my_db", "2fa", "db-", "", &"a".repeat(64)].into_iter().any(is_service_name));
    }
}
