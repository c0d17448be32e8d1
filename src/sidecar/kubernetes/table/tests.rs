//! The table, from objects as the API server sends them to the store.

use std::sync::Arc;

use serde_json::{Value, json};
use tokio::sync::watch;

use super::*;
use crate::{
    objects::{Name, Update, items, text},
    testing::{FakeApi, eventually, object, refused},
};
use outrigger_membership::MembershipView;
use outrigger_store::{MemoryStore, Replicated as _};
use outrigger_store_core::command::MAX_VALUE;

fn service(spec: &Value) -> Value {
    let mut all =
        json!({ "clusterIPs": ["10.96.0.5"], "selector": { "app": "api" }, "ports": [{ "port": 80 }] });
    all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    object("Service", "prod/api", json!({ "spec": all }))
}

fn slice(name: &str, endpoints: &[Value]) -> Value {
    let metadata = json!({ "labels": { "kubernetes.io/service-name": "api" } });
    let fields =
        json!({ "metadata": metadata, "ports": [{ "name": "", "port": 8080 }], "endpoints": endpoints });
    object("EndpointSlice", &format!("prod/{name}"), fields)
}

fn endpoint(ip: &str, pod: &str) -> Value {
    json!({ "addresses": [ip], "targetRef": { "kind": "Pod", "namespace": "prod", "name": pod } })
}

fn pod(name: &str, ips: &[&str]) -> Value {
    let ips: Vec<Value> = ips.iter().map(|ip| json!({ "ip": ip })).collect();
    let (metadata, spec) =
        (json!({ "labels": { "app": "api", "v": "1" } }), json!({ "serviceAccountName": "sa" }));
    object("Pod", name, json!({ "metadata": metadata, "spec": spec, "status": { "podIPs": ips } }))
}

fn with(mut object: Value, path: &[&str], value: Value) -> Value {
    *path.iter().fold(&mut object, |parent, key| &mut parent[*key]) = value;
    object
}

fn put(model: &mut Model, object: &Value) {
    let name = Name::of(object);
    model.update(match text(&object["kind"]) {
        "Service" => Message::Service(Update::One(name, (SERVICES.trim)(object))),
        "EndpointSlice" => Message::Slice(Update::One(name, (SLICES.trim)(object))),
        "Node" => Message::Node(Update::One(name, (NODES.trim)(object))),
        "ServiceCIDR" => Message::Networks(Update::One(name, (networks::SERVICE_CIDRS.trim)(object))),
        _ => Message::Pod(Update::One(name, (PODS.trim)(object))),
    });
}

/// The objects arrive one after the other.
fn model(objects: &[Value]) -> Model {
    let mut model = Model::default();
    model.update(Message::Service(Update::All(BTreeMap::new())));
    model.update(Message::Slice(Update::All(BTreeMap::new())));
    model.update(Message::Pod(Update::All(BTreeMap::new())));
    // The table must not need the permission to read nodes.
    model.update(Message::Node(Update::Interrupted));
    for object in [&slice("placeholder", &[])].into_iter().chain(objects) {
        put(&mut model, object);
        model.take_changes();
    }
    model
}

fn entry(model: &mut Model) -> Value {
    model.take_changes();
    model.values().get("prod/api").map_or(Value::Null, |value| serde_json::from_slice(value).unwrap())
}

/// One field of each pod.
fn of_pods(objects: &[Value], field: &str) -> Value {
    items(&entry(&mut model(objects))["pods"]).map(|pod| pod[field].clone()).collect()
}

#[test]
fn the_entry_is_the_same_in_whatever_order_the_objects_arrive() {
    let endpoints = [endpoint("10.0.0.2", "plain"), endpoint("10.0.0.1", "one")];
    let sticky = service(&json!({ "sessionAffinity": "ClientIP" }));
    let mut objects = [sticky, slice("a", &endpoints), pod("prod/one", &[])];
    let expected = json!({
        "cluster_ips": ["10.96.0.5"], "ports": [{ "number": 80, "is_opaque": false }], "is_meshed": true, "is_sticky": true,
        "pods": [
            { "ip": "10.0.0.1", "ports": [8080], "state": "ready", "identity": "sa.prod" },
            { "ip": "10.0.0.2", "ports": [8080], "state": "ready" },
        ],
    });
    for _ in 0..3 {
        objects.rotate_left(1);
        assert_eq!(entry(&mut model(&objects)), expected);
    }
}

#[test]
fn each_slice_has_its_own_numbers_for_the_tcp_ports() {
    let ports = json!([
        { "name": "dns", "port": 53, "protocol": "UDP" },
        { "name": "web", "port": 80, "protocol": "TCP", "targetPort": "http", "appProtocol": "kubernetes.io/h2c" },
        { "name": "db", "port": 5432, "appProtocol": "postgresql" },
    ]);
    let old = json!([{ "name": "db", "port": 1 }, { "name": "web", "port": 2 }]);
    let objects = [
        service(&json!({ "ports": ports })),
        with(slice("a", &[endpoint("10.0.0.1", "old")]), &["ports"], old),
        with(slice("b", &[endpoint("10.0.0.2", "new")]), &["ports"], json!([{ "name": "web", "port": 3 }])),
    ];
    let expected = json!([{ "number": 80, "is_opaque": false }, { "number": 5432, "is_opaque": true }]);
    assert_eq!(entry(&mut model(&objects))["ports"], expected);
    assert_eq!(of_pods(&objects, "ports"), json!([[2, 1], [3, 0]]));
}

#[test]
fn a_headless_service_has_no_address_and_an_external_name_no_entry() {
    assert_eq!(entry(&mut model(&[service(&json!({ "clusterIPs": ["None"] }))]))["cluster_ips"], json!([]));
    let changed = [service(&json!({})), service(&json!({ "type": "ExternalName" }))];
    assert_eq!(entry(&mut model(&changed)), Value::Null);
}

#[test]
fn the_state_of_a_pod_follows_its_conditions() {
    for (conditions, state) in [
        (json!({}), "ready"),
        (json!({ "ready": false, "serving": false }), "not_ready"),
        (json!({ "ready": false }), "not_ready"),
        (json!({ "ready": false, "serving": true, "terminating": true }), "terminating"),
        (json!({ "ready": false, "serving": false, "terminating": true }), "not_ready"),
        // With publishNotReadyAddresses.
        (json!({ "ready": true, "serving": false, "terminating": false }), "ready"),
        (json!({ "ready": true, "serving": false, "terminating": true }), "terminating"),
    ] {
        let endpoint = with(endpoint("10.0.0.1", "one"), &["conditions"], conditions.clone());
        assert_eq!(
            of_pods(&[service(&json!({})), slice("a", &[endpoint])], "state"),
            json!([state]),
            "{conditions}"
        );
    }
}

#[test]
fn a_pod_in_several_slices_is_listed_once_with_the_address_of_its_sidecar() {
    let not_ready = with(endpoint("10.0.0.2", "plain"), &["conditions", "ready"], json!(false));
    let objects = [
        service(&json!({ "clusterIPs": ["10.96.0.5", "fd00:96::5"] })),
        slice("a", &[endpoint("fd00::1", "one"), endpoint("fd00::2", "plain"), endpoint("fd00::3", "six")]),
        slice("b", &[endpoint("10.0.0.1", "one"), not_ready]),
        slice("c", &[endpoint("10.0.0.2", "plain")]),
        pod("prod/one", &["fd00::1", "10.0.0.1"]),
    ];
    assert_eq!(of_pods(&objects, "ip"), json!(["10.0.0.2", "fd00::1", "fd00::3"]));
    assert_eq!(of_pods(&objects, "state"), json!(["ready", "ready", "ready"]));
}

#[test]
fn an_address_in_a_slice_without_targets_has_the_identity_of_the_pod_that_owns_it() {
    let endpoints = ["10.0.0.1", "10.0.0.2", "10.0.0.3", "db.example"].map(|ip| json!({ "addresses": [ip] }));
    let objects = [
        service(&json!({ "selector": null })),
        slice("a", &endpoints),
        pod("test/one", &["10.0.0.1"]),
        with(pod("test/done", &["10.0.0.2"]), &["status", "phase"], json!("Succeeded")),
        with(pod("test/node", &["10.0.0.3"]), &["spec", "hostNetwork"], json!(true)),
    ];
    assert_eq!(of_pods(&objects, "identity"), json!(["sa.test", null, null]));
}

#[test]
fn a_service_is_meshed_while_it_selects_a_pod_with_a_sidecar() {
    let relabelled = with(pod("prod/one", &[]), &["metadata", "labels", "app"], json!("web"));
    for (selector, pods, is_meshed) in [
        (json!({ "app": "api" }), vec![pod("prod/one", &[])], true),
        (json!({ "app": "api" }), vec![pod("test/one", &[])], false),
        (json!({ "app": "api" }), vec![pod("prod/one", &[]), relabelled], false),
        (json!({ "app": "api", "v": "2" }), vec![pod("prod/one", &[])], false),
        (Value::Null, vec![pod("prod/one", &[])], false),
    ] {
        let objects = [vec![service(&json!({ "selector": selector }))], pods].concat();
        assert_eq!(entry(&mut model(&objects))["is_meshed"], is_meshed, "{objects:?}");
    }
}

#[test]
fn a_deleted_pod_keeps_its_identity_only_until_it_has_left_its_slice() {
    let listed = slice("a", &[endpoint("10.0.0.1", "one")]);
    let mut model = model(&[service(&json!({})), listed.clone(), pod("prod/one", &["10.0.0.1"])]);
    model.update(Message::Pod(Update::One(Name::new("prod", "one"), None)));
    assert_eq!(entry(&mut model)["pods"][0]["identity"], "sa.prod");
    put(&mut model, &slice("a", &[]));
    assert_eq!(entry(&mut model)["is_meshed"], false);
    put(&mut model, &listed);
    assert_eq!(entry(&mut model)["pods"][0]["identity"], Value::Null);
}

#[test]
fn nothing_changes_while_the_pods_are_not_known() {
    let mut model = model(&[service(&json!({}))]);
    model.update(Message::Pod(Update::Interrupted));
    put(&mut model, &slice("a", &[endpoint("10.0.0.1", "p0")]));
    assert_eq!(model.take_changes(), None);
    let pods = (0..100).map(|number| pod(&format!("prod/p{number}"), &[]));
    model.update(Message::Pod(Update::All(
        pods.map(|pod| (Name::of(&pod), sources::Pod::read(&pod))).collect(),
    )));
    assert_eq!(entry(&mut model)["pods"][0]["identity"], "sa.prod");
}

#[test]
fn a_service_that_is_too_large_keeps_as_many_ready_pods_as_fit() {
    let endpoints = (0..24_000_u32).map(|number| {
        json!({ "addresses": [std::net::Ipv4Addr::from(0x0a00_0000 + number)], "conditions": { "ready": number % 2 == 0 } })
    });
    let mut model = model(&[service(&json!({})), slice("a", &endpoints.collect::<Vec<_>>())]);
    assert!((MAX_VALUE - 60..=MAX_VALUE).contains(&model.values()["prod/api"].len()));
    assert!(items(&entry(&mut model)["pods"]).all(|pod| pod["state"] == "ready"));
}

#[test]
fn changes_are_batched_within_the_limits_of_the_store() {
    let sizes = |count: usize, bytes: usize| -> Vec<usize> {
        let changes = (0..count).map(|number| (format!("a/{number}"), Some(vec![0; bytes].into())));
        transactions(changes.collect()).iter().map(|transaction| transaction.then.len()).collect()
    };
    assert_eq!(sizes(300, 10), [128, 128, 44]);
    assert_eq!(sizes(5, MAX_VALUE - 100), [2, 2, 1]);
    assert_eq!(sizes(2, MAX_VALUE), [1, 1]);
}

/// A cluster with one Service, and a store with another.
async fn start(failure: Option<crate::ApiError>) -> (Arc<FakeApi>, Store) {
    let (api, store) = (Arc::new(FakeApi::default()), Store::Memory(MemoryStore::new("test")));
    write(&store, vec![("prod/old".to_owned(), Some("{}".into()))]).await.unwrap();
    api.put(slice("placeholder", &[]));
    api.put(service(&json!({})));
    api.fail(failure);
    tokio::spawn(keep(api.cluster(), store.clone(), Members::new(None, watch::Sender::default())));
    (api, store)
}

async fn names(store: &Store) -> Vec<String> {
    read_all(store, SERVICES_PREFIX, Level::Strong).await.unwrap().0.into_keys().collect()
}

#[tokio::test(start_paused = true)]
async fn the_store_is_left_alone_while_the_api_server_is_away() {
    let (api, store) = start(Some(refused(503))).await;
    tokio::time::sleep(3 * COMPARISON_INTERVAL).await;
    assert_eq!(names(&store).await, ["prod/old"]);
    api.fail(None);
    eventually(async || names(&store).await == ["prod/api"]).await;
    api.fail(Some(refused(503)));
    api.delete("Service", "prod/api");
    tokio::time::sleep(3 * COMPARISON_INTERVAL).await;
    assert_eq!(names(&store).await, ["prod/api"]);
    api.fail(None);
    eventually(async || names(&store).await.is_empty()).await;
}

#[tokio::test(start_paused = true)]
async fn a_difference_is_written_at_once_and_nothing_else_ever() {
    let (api, store) = start(None).await;
    eventually(async || names(&store).await == ["prod/api"]).await;
    let before = store.progress().revision.0;
    api.put(slice("a", &[endpoint("10.0.0.1", "one")]));
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(store.progress().revision.0, before + 1);
    api.put(slice("empty", &[]));
    tokio::time::sleep(3 * COMPARISON_INTERVAL).await;
    assert_eq!(store.progress().revision.0, before + 1);
}

#[tokio::test(start_paused = true)]
async fn what_somebody_else_has_changed_in_the_table_is_repaired() {
    let (_api, store) = start(None).await;
    eventually(async || names(&store).await == ["prod/api"]).await;
    write(&store, vec![("prod/api".to_owned(), None)]).await.unwrap();
    eventually(async || names(&store).await == ["prod/api"]).await;
}

#[test]
fn a_service_with_too_many_ports_still_fits_into_the_store() {
    let ports: Vec<Value> = (1..20_000).map(|port| json!({ "port": port })).collect();
    let mut model = model(&[service(&json!({ "ports": ports }))]);
    assert_eq!(items(&entry(&mut model)["ports"]).count(), sources::MAX_PORTS);
    assert!(model.values()["prod/api"].len() < MAX_VALUE / 4);
}

#[test]
fn an_endpoint_has_its_zone_and_hints_and_its_node_only_if_the_service_is_local() {
    let hints = json!({ "forZones": [{ "name": "a" }], "forNodes": [{ "name": "one" }] });
    let listed =
        slice("a", &[json!({ "addresses": ["10.0.0.1"], "nodeName": "one", "zone": "a", "hints": hints })]);
    let expected = json!({ "zone": "a", "for_nodes": ["one"], "for_zones": ["a"] });
    assert_eq!(of_pods(&[service(&json!({})), listed.clone()], "place"), json!([expected]));
    let local = entry(&mut model(&[service(&json!({ "internalTrafficPolicy": "Local" })), listed]));
    assert_eq!((&local["is_node_local"], &local["pods"][0]["place"]["node"]), (&json!(true), &json!("one")));
}

#[test]
fn a_node_is_an_entry_without_the_addresses_of_a_service() {
    let addresses = [("ExternalIP", "192.0.2.1"), ("Hostname", "one"), ("InternalIP", "10.1.0.1")];
    let status =
        json!({ "addresses": addresses.map(|(kind, address)| json!({ "type": kind, "address": address })) });
    let metadata = json!({ "labels": { "topology.kubernetes.io/zone": "a" } });
    let mut model = model(&[object("Node", "/one", json!({ "metadata": metadata, "status": status }))]);
    let entry: Value = serde_json::from_slice(&model.values()["_nodes/one"]).unwrap();
    assert_eq!(entry["node"], json!({ "name": "one", "zone": "a", "ips": ["10.1.0.1", "192.0.2.1"] }));
    assert_eq!((&entry["cluster_ips"], &entry["ports"]), (&json!([]), &json!([])));
    model.update(Message::Node(Update::One(Name::new("", "one"), None)));
    assert_eq!(model.take_changes(), Some(vec![("_nodes/one".to_owned(), None)]));
}

#[test]
fn a_service_with_a_selector_enters_the_table_with_its_first_slice() {
    let mut model = model(&[service(&json!({}))]);
    assert_eq!(entry(&mut model)["pods"], json!([]));
    model.update(Message::Slice(Update::All(BTreeMap::new())));
    assert_eq!(entry(&mut model), Value::Null);
    put(&mut model, &service(&json!({ "selector": null })));
    assert_eq!(entry(&mut model)["pods"], json!([]));
}

#[test]
fn the_networks_of_cluster_ips_are_an_entry_without_addresses() {
    let spec = json!({ "cidrs": ["10.96.0.0/12", "fd00::/108"] });
    let model = model(&[object("ServiceCIDR", "/kubernetes", json!({ "spec": spec }))]);
    let entry: Value = serde_json::from_slice(&model.values()["_networks/kubernetes"]).unwrap();
    assert_eq!(entry["networks"], json!([["10.96.0.0", 12], ["fd00::", 108]]));
    assert_eq!((&entry["cluster_ips"], &entry["ports"]), (&json!([]), &json!([])));
}

#[test]
fn a_service_has_the_external_addresses_that_kube_proxy_serves() {
    let spec = json!({
        "type": "LoadBalancer", "externalIPs": ["192.0.2.1", "192.0.2.1"], "loadBalancerSourceRanges": [" 10.0.0.0/8"],
        "ports": [{ "port": 53, "protocol": "UDP", "nodePort": 30053 }, { "port": 80, "nodePort": 30080 }],
    });
    let ingress = json!([{ "ip": "192.0.2.2" }, { "ip": "192.0.2.3", "ipMode": "Proxy" }, { "hostname": "lb.example" }]);
    let exposed = with(service(&spec), &["status", "loadBalancer", "ingress"], ingress);
    let expected = json!({ "ips": ["192.0.2.1"], "load_balancers": ["192.0.2.2"], "sources": [["10.0.0.0", 8]], "node_ports": [30080] });
    assert_eq!(entry(&mut model(std::slice::from_ref(&exposed)))["external"], expected);
    let ignored =
        with(exposed, &["metadata", "labels", "service.kubernetes.io/service-proxy-name"], json!("other"));
    assert_eq!(entry(&mut model(&[ignored]))["external"], Value::Null);
}

#[test]
fn a_service_is_meshed_while_it_lists_a_machine_of_the_mesh() {
    let mut model =
        model(&[service(&json!({ "selector": null })), slice("a", &[json!({ "addresses": ["10.0.0.1"] })])]);
    model.update(Message::Machines([[10, 0, 0, 1].into()].into()));
    let listed = entry(&mut model);
    assert_eq!((&listed["is_meshed"], &listed["pods"][0]["is_machine"]), (&json!(true), &json!(true)));
    model.update(Message::Machines([[10, 0, 0, 2].into()].into()));
    assert_eq!(entry(&mut model)["is_meshed"], false);
}

#[test]
fn a_pod_whose_sidecar_runs_is_reported_if_it_stays_unknown_to_the_mesh() {
    let started = |name: &str, started: bool| {
        with(
            pod(name, &[]),
            &["status", "initContainerStatuses"],
            json!([{ "name": "outrigger", "started": started }]),
        )
    };
    let ending = with(started("prod/ending", true), &["metadata", "deletionTimestamp"], json!("now"));
    let mut model = model(&[started("prod/old", true), started("prod/new", false), ending]);
    let (sender, outsiders) = watch::channel(Vec::new());
    let (mut members, view) = (Members::new(None, sender), MembershipView::default());
    members.compare_with(&view, &mut model, Mono::ZERO);
    assert!(outsiders.borrow().is_empty());
    members.compare_with(&view, &mut model, Mono::ZERO.after(members::PATIENCE));
    assert_eq!(*outsiders.borrow(), ["prod/old"]);
}
