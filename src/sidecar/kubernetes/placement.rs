//! Finds a node or a zone whose loss would stop the store, although the cluster has room to spread the servers. Moves nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde_json::Value;
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};

use crate::{
    api_server::{Kind, Selector},
    cluster::{Cluster, MAX_UPDATES, Watch},
    objects::{Mirror, Name, Update, items, text},
    table::sources::{Labels, labels},
};
use outrigger_rt::{Tasks, run_blocking};
use outrigger_types::kubernetes::node_name;

/// Never returns. `voters` returns their names as members. `crowding` takes a sentence about the place that has most of them.
pub(crate) async fn keep(
    cluster: Cluster,
    voters: impl Fn() -> Vec<String>,
    crowding: watch::Sender<Option<String>>,
) {
    let (mut watches, (sender, mut messages)) = (Tasks::default(), mpsc::channel(MAX_UPDATES));
    watches.spawn("watch of the servers", cluster.clone().follow(SERVERS, sender.clone()));
    watches.spawn("watch of their Nodes", cluster.follow(NODES, sender));
    let (mut placement, mut received) = (Placement::default(), Vec::new());
    loop {
        let _ = timeout(INTERVAL, messages.recv_many(&mut received, MAX_UPDATES)).await;
        let voters = voters();
        let found = run_blocking(|| {
            received.drain(..).for_each(|message| placement.update(message));
            placement.crowding(&voters)
        });
        if *crowding.borrow() != found {
            crowding.send_replace(found);
        }
    }
}

enum Message {
    Server(Update<Server>),
    Node(Update<Node>),
}

#[derive(Default)]
struct Placement {
    servers: Mirror<Server>,
    nodes: Mirror<Node>,
}

/// The pod of a server.
#[derive(PartialEq)]
struct Server {
    node: Name,
    node_selector: Labels,
    tolerations: Value,
}

#[derive(PartialEq)]
struct Node {
    /// Its name for each of [`PLACES`].
    places: [Option<String>; 2],
    labels: Labels,
    /// Those that keep new pods away. A node that is cordoned or not ready has one.
    taints: Vec<Value>,
}

impl Placement {
    fn update(&mut self, message: Message) {
        match message {
            Message::Server(update) => drop(self.servers.update(update)),
            Message::Node(update) => drop(self.nodes.update(update)),
        }
    }

    fn crowding(&self, voters: &[String]) -> Option<String> {
        let is_voter = |pod: &Name| voters.contains(&node_name(&pod.name, &pod.namespace));
        let servers: Vec<_> = self.servers.objects.iter().filter(|(pod, _)| is_voter(pod)).collect();
        let is_usable = |name: &Name, node: &Node| {
            servers.iter().any(|(_, server)| server.node == *name || server.fits(node))
        };
        let usable: BTreeMap<_, _> =
            self.nodes.objects.iter().filter(|(name, node)| is_usable(name, node)).collect();
        PLACES.into_iter().enumerate().find_map(|(at, (kind, _))| {
            let places: BTreeSet<&str> =
                usable.values().filter_map(|node| node.places[at].as_deref()).collect();
            let mut held = BTreeMap::<&str, Vec<&str>>::new();
            for (pod, server) in &servers {
                if let Some(place) = usable.get(&server.node).and_then(|node| node.places[at].as_deref()) {
                    held.entry(place).or_default().push(&pod.name);
                }
            }
            let is_majority = |count: usize| count * 2 > voters.len();
            let (place, pods) = held.into_iter().find(|(_, pods)| is_majority(pods.len()))?;
            // Of two places, one always has two of three voters.
            (!is_majority(voters.len().div_ceil(places.len()))).then(|| {
                let (pods, count) = (pods.join(", "), places.len());
                format!("the {kind} `{place}` has {pods}, although {count} {kind}s can take a server")
            })
        })
    }
}

impl Server {
    fn read(pod: &Value) -> Option<Self> {
        let spec = &pod["spec"];
        Some(Self {
            node: Name::new("", spec["nodeName"].as_str()?),
            node_selector: labels(&spec["nodeSelector"]),
            tolerations: spec["tolerations"].clone(),
        })
    }

    /// Ignores resources, because a server displaces other pods.
    fn fits(&self, node: &Node) -> bool {
        self.node_selector.iter().all(|label| node.labels.contains(label))
            && node.taints.iter().all(|taint| items(&self.tolerations).any(|one| tolerates(one, taint)))
    }
}

impl Node {
    fn read(node: &Value) -> Self {
        let taints = items(&node["spec"]["taints"]).filter(|taint| taint["effect"] != "PreferNoSchedule");
        let all = &node["metadata"]["labels"];
        let places = PLACES.map(|(_, label)| all[label].as_str().map(str::to_owned));
        Self { places, labels: labels(all), taints: taints.cloned().collect() }
    }
}

fn tolerates(toleration: &Value, taint: &Value) -> bool {
    let covers = |field: &str| text(&toleration[field]).is_empty() || toleration[field] == taint[field];
    covers("key")
        && covers("effect")
        && (toleration["operator"] == "Exists" || text(&toleration["value"]) == text(&taint["value"]))
}

/// What can fail as a whole, and the label of nodes by which the chart spreads the servers over it.
const PLACES: [(&str, &str); 2] =
    [("node", "kubernetes.io/hostname"), ("zone", "topology.kubernetes.io/zone")];
const SERVERS: Watch<Server, Message> = Watch {
    kind: Kind {
        api_version: "v1",
        name: "Pod",
        plural: "pods",
        selector: Selector::OwnNamespace("app.kubernetes.io/name=outrigger"),
    },
    trim: Server::read,
    wrap: Message::Server,
};
const NODES: Watch<Node, Message> = Watch {
    kind: Kind { api_version: "v1", name: "Node", plural: "nodes", selector: Selector::All },
    trim: |node| Some(Node::read(node)),
    wrap: Message::Node,
};
/// The voters change without a message from the cluster.
const INTERVAL: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(name: &str, zone: Option<&str>, taints: &Value) -> Value {
        let labels = json!({ "kubernetes.io/hostname": name, "topology.kubernetes.io/zone": zone, "pool": &name[..1] });
        json!({ "metadata": { "name": name, "labels": labels }, "spec": { "taints": taints } })
    }

    fn plain(names: &[&str]) -> Vec<Value> {
        names.iter().map(|name| node(name, None, &Value::Null)).collect()
    }

    /// `on` has the node of each of three voters.
    fn crowding(nodes: &[Value], on: [&str; 3], spec: &Value) -> Option<String> {
        let mut placement = Placement::default();
        for node in nodes {
            placement.update(Message::Node(Update::One(Name::of(node), (NODES.trim)(node))));
        }
        let mut add = |namespace, number, node: &str| {
            let mut pod = json!({ "spec": spec });
            pod["spec"]["nodeName"] = node.into();
            let name = Name::new(namespace, &format!("outrigger-{number}"));
            placement.update(Message::Server(Update::One(name, Server::read(&pod))));
        };
        for (number, node) in on.into_iter().enumerate() {
            add("mesh", number, node);
            add("impostor", number, "a1");
        }
        placement.crowding(&[0, 1, 2].map(|number| format!("outrigger-{number}.mesh")))
    }

    #[test]
    fn a_majority_on_one_node_is_reported_only_if_it_could_be_spread() {
        let (three, any) = (plain(&["a1", "a2", "a3"]), json!({}));
        assert_eq!(
            crowding(&three, ["a2", "a1", "a2"], &any).unwrap(),
            "the node `a2` has outrigger-0, outrigger-2, although 3 nodes can take a server"
        );
        assert_eq!(crowding(&three, ["a1", "a2", "a3"], &any), None);
        assert_eq!(crowding(&three[..2], ["a1", "a1", "a1"], &any), None);
        assert_eq!(crowding(&[], ["a1", "a1", "a1"], &any), None);
    }

    #[test]
    fn a_majority_in_one_zone_is_reported_only_if_there_are_three() {
        let nodes = ["a1", "a2", "b1", "c1"].map(|name| node(name, Some(&name[..1]), &Value::Null));
        let found = |nodes: &[Value], on| crowding(nodes, on, &json!({}));
        assert!(found(&nodes, ["a1", "a2", "b1"]).unwrap().starts_with("the zone `a` has"));
        assert_eq!([found(&nodes[..3], ["a1", "a2", "b1"]), found(&nodes, ["a1", "c1", "b1"])], [None, None]);
    }

    #[test]
    fn only_nodes_that_would_take_a_server_count() {
        let taint = |effect| json!([{ "key": "gpu", "value": "yes", "effect": effect }]);
        let tolerating = |toleration: Value| json!({ "tolerations": [toleration] });
        for (taints, spec, counts) in [
            (taint("NoSchedule"), json!({}), false),
            (taint("PreferNoSchedule"), json!({}), true),
            (taint("NoSchedule"), tolerating(json!({ "operator": "Exists" })), true),
            (taint("NoSchedule"), tolerating(json!({ "key": "gpu", "value": "yes" })), true),
            (taint("NoSchedule"), tolerating(json!({ "key": "gpu", "value": "no" })), false),
            (taint("NoSchedule"), tolerating(json!({ "key": "other", "operator": "Exists" })), false),
            (taint("NoSchedule"), tolerating(json!({ "operator": "Exists", "effect": "NoExecute" })), false),
            (Value::Null, json!({ "nodeSelector": { "pool": "a" } }), false),
        ] {
            let nodes = [plain(&["a1", "a2"]), vec![node("b1", None, &taints)]].concat();
            assert_eq!(crowding(&nodes, ["a1", "a1", "a2"], &spec).is_some(), counts, "{taints} {spec}");
        }
    }
}
