//! Connections whose first request comes while their Kubernetes Service has no ready pod. The tunnel of a pod is served like a
//! captured connection, and an application at the ClusterIP stands in for kube-proxy.

use std::{net::SocketAddr, time::Duration};

use serde_json::{Value, json};

use crate::{
    mesh::store::node,
    sidecar::state::outrigger,
    support::{
        App, Client, SHORT_TIMEOUT, Sidecar,
        app::responder,
        eventually, get,
        http2::Http2,
        ok,
        sidecar::{Directory, free_address, with},
        wait_until,
    },
};
use outrigger::types::OperatorKey;

const TOKEN: &str = "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
/// How long a client stays silent: longer than `detect_timeout`.
const SILENCE: Duration = Duration::from_millis(400);

/// A pod that calls the Service `api.prod` at `address`.
struct Caller {
    sidecar: Sidecar,
    address: SocketAddr,
    data: Directory,
}

impl Caller {
    async fn start(address: SocketAddr) -> Self {
        let data = Directory::new();
        std::fs::write(data.0.join("token"), TOKEN).expect("a writable directory");
        let own = json!({
            "service": { "name": "web.prod" },
            "listeners": { "transparent": true, "header_timeout": SHORT_TIMEOUT },
            "mesh": { "route_by_name": true, "namespace": "prod" },
            "store": { "bootstrap_expect": 1 },
            "admin": { "operator_token": OperatorKey::from_token(TOKEN).expect("a valid token").to_string() },
        });
        let sidecar = Sidecar::start_unready(with(node("web", &[], "127.0.0.1:0", Some(&data)), own)).await;
        eventually("a store", async || (outrigger(&sidecar, &["kv", "get", "a"]).0 == Some(5)).then_some(()))
            .await;
        let mut caller = Self { sidecar, address, data };
        caller.write("put", "default/kubernetes", &["{}"]);
        caller.sidecar.until_ready().await;
        caller
    }

    fn write(&self, verb: &str, service: &str, value: &[&str]) {
        let key = format!("outrigger/kubernetes/services/{service}");
        let token = self.data.0.join("token").display().to_string();
        let (code, output) =
            outrigger(&self.sidecar, &[&["kv", verb, &key], value, &["--token-file", &token]].concat());
        assert_eq!(code, Some(0), "{output}");
    }

    /// Gives the Service these `fields`, or deletes it. The change is in force when a later one is.
    async fn set_service(&self, fields: Option<Value>) {
        let at = |address: SocketAddr| json!({ "cluster_ips": [address.ip()], "ports": [{ "number": address.port() }] });
        match fields {
            Some(fields) => self.write("put", "prod/api", &[&with(at(self.address), fields).to_string()]),
            None => self.write("rm", "prod/api", &[]),
        }
        let later = app_at("127.0.0.4", "unknown").await;
        self.write("put", "default/kubernetes", &[&at(later.address).to_string()]);
        eventually("the change is in force", async || {
            (get(self.sidecar.outbound(), &later.endpoint(), "/").await.status == 503).then_some(())
        })
        .await;
    }

    /// Answers `/routed` of the Service with 418.
    async fn add_route(&mut self) {
        let matched = json!({ "hosts": [format!("api.prod_{}", self.address.port())], "path": "/routed" });
        self.sidecar.edit(
            json!({ "routes": [{ "name": "api", "match": matched, "direct_response": { "status": 418 } }] }),
        );
        let (status, outcome) = self.sidecar.reload().await;
        assert_eq!(status, 200, "{outcome}");
    }

    async fn connect(&self) -> Client {
        let mut client = Client::connect(self.sidecar.outbound()).await;
        client.send(format!("CONNECT {0} HTTP/1.1\r\nhost: {0}\r\n\r\n", self.address)).await;
        assert_eq!(client.response_to_head().await.status, 200);
        client
    }
}

async fn app_at(ip: &str, body: &'static str) -> App {
    App::script_at(&format!("{ip}:0"), responder(move |_| ok(body))).await
}

fn listing(pod: &App, state: &str) -> Value {
    json!({ "pods": [{ "ip": pod.address.ip(), "ports": [pod.address.port()], "state": state }] })
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unused_connection_has_routes_and_a_pod_after_its_service_has_lost_its_pods() {
    let (cluster_ip, pod) = (app_at("127.0.0.2", "cluster").await, app_at("127.0.0.3", "pod").await);
    let mut caller = Caller::start(cluster_ip.address).await;
    caller.add_route().await;
    for lost in [Some(listing(&pod, "not_ready")), Some(json!({})), None] {
        caller.set_service(Some(listing(&pod, "ready"))).await;
        let before = cluster_ip.accepted();
        let (mut http1, http2) = (caller.connect().await, caller.connect().await);
        wait_until("both are connected", || cluster_ip.accepted() == before + 2).await;
        caller.set_service(lost.clone()).await;
        let http2 = Http2::from_stream(http2.into_stream()).await;
        if lost.is_some() {
            assert_eq!(http1.get("api", "/routed").await.status, 418, "{lost:?}");
            assert_eq!(http2.get("api", "/routed").await.unwrap().status, 418, "{lost:?}");
        }
        assert_eq!(http1.get("api", "/").await.text(), "pod", "{lost:?}");
        caller.set_service(Some(listing(&pod, "ready"))).await;
        assert_eq!(http1.get("api", "/routed").await.status, 418, "{lost:?}");
        assert_eq!(http2.get("api", "/routed").await.unwrap().status, 418, "{lost:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_to_a_pod_that_only_the_cluster_knows_keeps_it_and_gets_a_later_route() {
    let cluster_ip = app_at("127.0.0.2", "cluster").await;
    let mut caller = Caller::start(cluster_ip.address).await;
    caller.set_service(Some(json!({}))).await;
    let mut client = caller.connect().await;
    wait_until("it is connected", || cluster_ip.accepted() == 1).await;
    assert_eq!(client.get("api", "/routed").await.text(), "cluster");
    assert_eq!(cluster_ip.accepted(), 1);
    caller.add_route().await;
    assert_eq!(client.get("api", "/routed").await.status, 418);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_client_of_a_service_without_pods_gets_a_limited_time_for_a_request_that_has_a_route() {
    for is_meshed in [false, true] {
        let mut caller = Caller::start(free_address()).await;
        caller.set_service(Some(json!({ "is_meshed": is_meshed }))).await;
        caller.add_route().await;
        let (mut client, mut awaiting_greeting) = (caller.connect().await, caller.connect().await);
        tokio::time::sleep(SILENCE).await;
        assert_eq!(client.get("api", "/routed").await.status, 418, "{is_meshed}");
        awaiting_greeting.closed().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn another_protocol_keeps_its_connection_after_its_service_has_lost_its_pods() {
    let cluster_ip = App::script_at("127.0.0.2:0", async |mut connection| {
        let line = connection.wire.read_up_to(6).await;
        connection.send(line).await;
    })
    .await;
    let (caller, pod) = (Caller::start(cluster_ip.address).await, app_at("127.0.0.3", "pod").await);
    caller.set_service(Some(listing(&pod, "ready"))).await;
    let mut client = caller.connect().await;
    wait_until("it is connected", || cluster_ip.accepted() == 1).await;
    caller.set_service(Some(json!({}))).await;
    client.send("PING\r\n").await;
    assert_eq!((client.rest().await, cluster_ip.accepted()), (b"PING\r\n".to_vec(), 1));
}
