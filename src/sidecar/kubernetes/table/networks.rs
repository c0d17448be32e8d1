//! Finds the networks from which the cluster takes ClusterIPs. Since Kubernetes 1.33 they are in its ServiceCIDRs. An older API
//! server only names them when it rejects an address outside of them.

use std::{collections::BTreeMap, time::Duration};

use serde_json::json;
use tokio::{sync::mpsc, time::sleep};

use super::{
    model::Message,
    sources::{self, Networks},
};
use crate::{
    api_server::{Action, ApiError, Kind, Selector},
    cluster::{Cluster, Watch},
    objects::{Name, Update},
};

/// Sends the networks and their changes until the receiver is gone.
pub(super) async fn follow(cluster: Cluster, updates: mpsc::Sender<Message>) {
    let Kind { api_version, plural, .. } = SERVICE_CIDRS.kind;
    while !updates.is_closed() {
        let found = match cluster.api.send(format!("/apis/{api_version}/{plural}?limit=1"), Action::Get).await
        {
            Ok(_) => return cluster.follow(SERVICE_CIDRS, updates).await,
            Err(error) if error.status() == Some(404) => ask(&cluster).await,
            Err(error) => Err(error),
        };
        match found {
            Ok(networks) => {
                let all = BTreeMap::from([(Name::new("", "kubernetes"), networks)]);
                drop(updates.send(Message::Networks(Update::All(all))).await);
                sleep(REFRESH_INTERVAL).await;
            }
            Err(error) => {
                cluster.problems.report(&format_args!("cannot find the range of ClusterIPs: {error}"));
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

/// Asks for a Service in a dry run, once for each IP version, with an address that is reserved for documentation.
async fn ask(cluster: &Cluster) -> Result<Networks, ApiError> {
    let (mut networks, mut first_error) = (Vec::new(), None);
    for (family, ip) in [("IPv4", "192.0.2.1"), ("IPv6", "2001:db8:ffff::1")] {
        let spec = json!({ "clusterIP": ip, "ipFamilies": [family], "ports": [{ "port": 9 }] });
        let metadata = json!({ "name": "outrigger-dry-run" });
        let service = json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec });
        let path = "/api/v1/namespaces/default/services?dryRun=All".to_owned();
        let Err(error) = cluster.api.send(path, Action::Create(service)).await else { continue };
        let ApiError::Refused { status: 422, message } = &error else { return Err(error) };
        let words = message.split_once(RANGE_FOLLOWS).and_then(|(_, rest)| rest.split_whitespace().next());
        match words.and_then(sources::network) {
            Some(network) => networks.push(network),
            // Most clusters have only one of the two versions.
            None => first_error = first_error.or(Some(error)),
        }
    }
    first_error.filter(|_| networks.is_empty()).map_or_else(|| Ok(networks.into()), Err)
}

pub(super) const SERVICE_CIDRS: Watch<Networks, Message> = Watch {
    kind: Kind {
        api_version: "networking.k8s.io/v1",
        name: "ServiceCIDR",
        plural: "servicecidrs",
        selector: Selector::All,
    },
    trim: |range| Some(sources::networks(range)),
    wrap: Message::Networks,
};

/// In the text of `ErrNotInRange`, in Kubernetes' package `ipallocator`.
const RANGE_FOLLOWS: &str = "The range of valid IPs is ";
/// The range only changes with the flags of the API server.
const REFRESH_INTERVAL: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing::{FakeApi, eventually, object, refused};
    use outrigger_rt::clock;

    fn start(api: &Arc<FakeApi>) -> (Cluster, mpsc::Receiver<Message>) {
        let (cluster, (sender, updates)) = (api.cluster(), mpsc::channel(8));
        tokio::spawn(follow(cluster.clone(), sender));
        (cluster, updates)
    }

    async fn next(updates: &mut mpsc::Receiver<Message>) -> String {
        let Some(Message::Networks(Update::All(all))) = updates.recv().await else { panic!("not a list") };
        let (first, prefix) = all[&Name::new("", "kubernetes")][0];
        format!("{first}/{prefix}")
    }

    fn invalid(message: &str) -> ApiError {
        ApiError::Refused { status: 422, message: message.to_owned() }
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_cluster_names_its_range_in_an_error_and_after_its_upgrade_in_a_service_cidr() {
        let api = Arc::new(FakeApi::default());
        api.respond("servicecidrs", Err(refused(404)));
        let message = "failed to allocate IP 192.0.2.1: the provided IP (192.0.2.1) is not in the valid range. \
                       The range of valid IPs is 10.96.0.0/12";
        api.respond("services?dryRun=All", Err(invalid(message)));
        let (cluster, mut updates) = start(&api);
        assert_eq!(next(&mut updates).await, "10.96.0.0/12");
        assert_eq!(cluster.problems.current(clock::now()), [""; 0]);
        api.respond("servicecidrs", Ok(json!({})));
        api.put(object("ServiceCIDR", "/kubernetes", json!({ "spec": { "cidrs": ["10.43.0.0/16"] } })));
        assert_eq!(next(&mut updates).await, "10.43.0.0/16");
    }

    #[tokio::test(start_paused = true)]
    async fn an_error_without_a_range_is_a_problem() {
        for error in [refused(403), invalid("no")] {
            let api = Arc::new(FakeApi::default());
            api.respond("servicecidrs", Err(refused(404)));
            api.respond("services?dryRun=All", Err(error.clone()));
            let (cluster, updates) = start(&api);
            eventually(async || !cluster.problems.current(clock::now()).is_empty()).await;
            let expected = format!("cannot find the range of ClusterIPs: {error}");
            assert_eq!((cluster.problems.current(clock::now()), updates.len()), (vec![expected], 0));
        }
    }
}
