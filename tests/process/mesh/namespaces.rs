//! Namespaces of Kubernetes are tenants: how far the patterns of rules reach, and what a pod may write and learn. A member
//! with a certificate for `web.prod` stands in for a pod; tests/trials/tools/kubernetes/__main__.py has real ones.

use serde_json::{Value, json};

use crate::{
    dataplane::mtls::mtls_config,
    mesh::store::node,
    sidecar::state::{outrigger, until_current},
    support::{
        App, Sidecar,
        authority::{Authority, CertDir},
        eventually,
        sidecar::{Directory, free_address, with},
        tls::Dialer,
    },
};
use outrigger::types::{OperatorKey, kubernetes::account_name};

const TOKEN: &str = "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
const SERVERS: &str = "outrigger.mesh";
const DENIED: Option<i32> = Some(6);

/// A mesh with one server.
struct Cluster {
    authority: Authority,
    gossip: String,
    certificates: Vec<CertDir>,
    server: Sidecar,
    app: App,
    data: Directory,
    token: String,
}

impl Cluster {
    /// With what the servers of a real cluster write.
    async fn start() -> Self {
        let cluster = Self::without_kubernetes().await;
        cluster.operate(&["kv", "put", &format!("outrigger/servers/{SERVERS}"), "1"]);
        cluster.operate(&["kv", "put", "outrigger/kubernetes/services/default/kubernetes", "{}"]);
        cluster
    }

    async fn without_kubernetes() -> Self {
        let (authority, gossip, data) =
            (Authority::new("mesh"), free_address().to_string(), Directory::new());
        let certificate = CertDir::for_service(&authority, SERVERS);
        let config =
            with(node("server", &[], &gossip, Some(&data)), json!({ "store": { "bootstrap_expect": 1 } }));
        let server =
            Sidecar::start(mtls_config(SERVERS, &certificate, "strict", with(config, common()))).await;
        eventually("a store", async || (outrigger(&server, &["kv", "get", "a"]).0 == Some(5)).then_some(()))
            .await;
        let token = data.0.join("token").display().to_string();
        std::fs::write(&token, TOKEN).expect("a writable directory");
        let app = App::with_body("hello").await;
        Self { authority, gossip, certificates: vec![certificate], server, app, data, token }
    }

    async fn machine(&mut self, service: &str, overrides: Value) -> Sidecar {
        let name = format!("member-{}", self.certificates.len());
        let certificate = CertDir::for_service(&self.authority, service);
        let own = json!({ "service": { "address": self.app.endpoint() }, "intentions": { "rules": [] } });
        let config = [common(), own, overrides]
            .into_iter()
            .fold(node(&name, &[&self.gossip], "127.0.0.1:0", None), with);
        let sidecar = Sidecar::start(mtls_config(service, &certificate, "strict", config)).await;
        self.certificates.push(certificate);
        sidecar
    }

    async fn pod(&mut self, account: &str, namespace: &str, overrides: Value) -> Sidecar {
        let own = json!({ "mesh": { "route_by_name": true, "namespace": namespace } });
        self.machine(&account_name(account, namespace), with(own, overrides)).await
    }

    /// Runs a command on the server, with the operator token.
    fn operate(&self, arguments: &[&str]) -> String {
        let (code, output) = outrigger(&self.server, &[arguments, &["--token-file", &self.token]].concat());
        assert_eq!(code, Some(0), "{arguments:?}: {output}");
        output
    }

    fn apply(&self, shared: &Value, arguments: &[&str]) -> String {
        let file = self.data.0.join("shared.yaml").display().to_string();
        std::fs::write(&file, shared.to_string()).expect("a writable directory");
        self.operate(&[&["apply", "-f", &file], arguments].concat())
    }

    /// Waits until each caller gets its status from `callee`.
    async fn expect(&self, callee: &Sidecar, expected: &[(&str, u16)]) {
        for (caller, status) in expected {
            let dialer = Dialer::with_cert(&self.authority.service(caller));
            eventually(&format!("{caller} gets {status}"), async || {
                (dialer.http1(callee.inbound()).await.get("api", "/").await.status == *status).then_some(())
            })
            .await;
        }
    }
}

fn common() -> Value {
    let key = OperatorKey::from_token(TOKEN).expect("a valid token").to_string();
    json!({ "admin": { "operator_token": key }, "store": { "keyspaces": { "fast": { "level": "eventual" } } } })
}

fn rule(source: &str, action: &str, destination: &str) -> Value {
    json!({ "source": source, "action": action, "destination": destination })
}

/// The text of a document of the admin API, whatever its status.
async fn text(sidecar: &Sidecar, target: &str) -> String {
    sidecar.admin_request("GET", target, "").await.expect("a response").text()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pattern_without_a_namespace_allows_no_pod_of_another_one() {
    let mut cluster = Cluster::start().await;
    let file = json!({ "intentions": { "rules": [{ "source": "job-*", "action": "allow" }] } });
    let (api, vm) = (cluster.pod("api", "w", file.clone()).await, cluster.machine("billing", file).await);
    cluster.operate(&["intentions", "allow", "batch-*", "--to", "api.w"]);
    let own = [("batch-1.w", 200), ("job-1.w", 200), ("batch-vm", 200)];
    cluster.expect(&api, &own).await;
    cluster.expect(&api, &[("batch-x.a", 403), ("batch-x.w.a", 403), ("job-x.a", 403)]).await;
    cluster.expect(&vm, &[("job-vm", 200), ("job-x.a", 403)]).await;
    let test = ["intentions", "test", "--from", "job-x.a", "--to", "billing", "--expect", "denied"];
    cluster.operate(&test);

    // As the servers store the rule of a ConfigMap.
    cluster.apply(&json!({ "intentions": { "w/callers/all": rule("*", "allow", "api.w") } }), &[]);
    cluster.expect(&api, &[("web.w", 200), ("web.a", 403), ("vm", 403)]).await;
    cluster.operate(&["intentions", "allow", "*.*", "--to", "api.w"]);
    cluster.expect(&api, &[("web.a", 200), ("vm", 200)]).await;
    cluster.operate(&["intentions", "deny", "batch-*", "--to", "api.w"]);
    cluster.expect(&api, &[("batch-x.a", 403), ("web.a", 200)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_kubernetes_a_dot_in_a_name_means_nothing() {
    let mut cluster = Cluster::without_kubernetes().await;
    let shop = cluster.machine("shop.eu", json!({})).await;
    assert_eq!(outrigger(&shop, &["intentions", "allow", "batch-*"]).0, Some(0));
    cluster.expect(&shop, &[("batch-1.4", 200)]).await;
    assert_eq!(outrigger(&shop, &["kv", "put", "shop.eu/a", "1"]).0, Some(0));
    assert!(text(&shop, "/v1/mesh/status").await.contains(SERVERS));
}

#[tokio::test(flavor = "multi_thread")]
async fn one_rule_lets_a_namespace_call_itself() {
    let mut cluster = Cluster::start().await;
    let (api, other) = (cluster.pod("api", "w", json!({})).await, cluster.pod("api.w", "a", json!({})).await);
    cluster.operate(&["intentions", "allow", "*.w", "--to", "*.w"]);
    cluster.expect(&api, &[("web.w", 200), ("a.b.w", 200), ("web.w.a", 403), ("w", 403)]).await;
    until_current(&cluster.server, 3).await;
    cluster.expect(&other, &[("web.w", 403)]).await;

    let long = account_name(&"batch-".repeat(12), "w");
    let rules =
        json!({ "all": rule("*.*", "allow", "api.w"), "no-batch": rule("batch-*.w", "deny", "a*.w") });
    cluster.apply(&json!({ "intentions": rules }), &[]);
    cluster.expect(&api, &[("batch-1.a", 200), ("batch-1.w", 403), (&long, 403), ("web.w", 200)]).await;
    cluster.apply(&json!({ "ratelimits": { "w": { "rate": "1/h", "destination": "*.w" } } }), &[]);
    cluster.expect(&api, &[("web.w", 429)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn at_a_pod_the_marker_of_another_service_counts_only_after_a_canary_between_them() {
    let mut cluster = Cluster::start().await;
    let pod = cluster.pod("pay", "team1", json!({ "service": { "idempotency": {} } })).await;
    cluster.operate(&["intentions", "allow", "cart.a", "--to", "pay.team1", "--force"]);
    cluster.expect(&pod, &[("cart.a", 200)]).await;
    let send = async |key: &str| {
        let mut client = Dialer::with_cert(&cluster.authority.service("cart.a")).http1(pod.inbound()).await;
        client
            .send(&format!(
                "POST / HTTP/1.1\r\nhost: x\r\nidempotency-key: {key}\r\ncontent-length: 0\r\n\r\n"
            ))
            .await;
        client.response().await.status
    };
    let flat = |key| outrigger::idempotency::names::flat("pay.team1", None, key);
    assert_eq!(send("first").await, 200);
    let marker = cluster.operate(&["kv", "get", &flat("first")]);
    cluster.operate(&["kv", "put", "canaries/billing.team1", r#"{"to":"pay.team1","percent":5}"#]);
    cluster.operate(&["kv", "rm", "canaries/billing.team1"]);
    for (service, status) in [("pay.team2", 200), ("billing.team1", 409)] {
        cluster.operate(&[
            "kv",
            "put",
            &flat(service),
            &marker.trim().replace("pay.team1", service),
            "--ttl",
            "1m",
        ]);
        assert_eq!(send(service).await, status, "{service}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_writes_only_its_idempotency_records_until_the_operator_names_its_account() {
    let mut cluster = Cluster::start().await;
    let pod = cluster.pod("web", "a", json!({ "service": { "idempotency": {} } })).await;
    let vm = cluster.machine("billing", json!({})).await;
    assert_eq!(outrigger(&vm, &["kv", "put", "billing/theirs", "1"]).0, Some(0));
    let of_applications: [&[&str]; 5] = [
        &["kv", "put", "a", "1"],
        &["kv", "get", "billing/theirs"],
        &["kv", "rm", "billing/theirs"],
        &["kv", "lease", "grant", "1m"],
        &["kv", "put", "fast/a", "1"],
    ];
    let of_the_mesh: [&[&str]; 6] = [
        &["kv", "put", "outrigger/bundle", "{}"],
        &["kv", "put", "outrigger/idempotency/web.a/a", "1", "--ttl", "1m"],
        &["kv", "put", "outrigger/kubernetes/writers/web.a", "1"],
        &["kv", "put", "rollouts/a", "{}"],
        &["intentions", "allow", "*"],
        &["raft", "transfer-leader"],
    ];
    for arguments in of_applications.iter().chain(&of_the_mesh) {
        let (code, output) = outrigger(&pod, arguments);
        assert_eq!(code, DENIED, "{arguments:?}: {output}");
    }
    assert_eq!(outrigger(&pod, &["kv", "put", "a", "1", "--token-file", &cluster.token]).0, Some(0));

    cluster.operate(&["intentions", "allow", "cart.a", "--to", "web.a", "--force"]);
    cluster.expect(&pod, &[("cart.a", 200)]).await;
    let before = cluster.app.requests().len();
    for _ in 0..2 {
        let mut client = Dialer::with_cert(&cluster.authority.service("cart.a")).http1(pod.inbound()).await;
        client.send("POST / HTTP/1.1\r\nhost: web\r\nidempotency-key: k\r\ncontent-length: 0\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
    assert_eq!(cluster.app.requests().len(), before + 1);

    cluster.operate(&["kv", "put", "outrigger/kubernetes/writers/web.a", "1"]);
    for arguments in of_applications {
        eventually(&format!("{arguments:?}"), async || {
            (outrigger(&pod, arguments).0 == Some(0)).then_some(())
        })
        .await;
    }
    for arguments in of_the_mesh {
        assert_eq!(outrigger(&pod, arguments).0, DENIED, "{arguments:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_servers_give_a_pod_nothing_that_is_only_about_another_namespace() {
    let mut cluster = Cluster::start().await;
    let shared = |name: &str| {
        json!({
            "intentions": { name: rule("hidden.w", "allow", "api.w"), "own": rule("known.w", "allow", "db.a") },
            "ratelimits": { name: { "rate": "5/s", "destination": "api.w" } },
        })
    };
    cluster.apply(&shared("hidden-before"), &[]);
    cluster.operate(&["kv", "put", "hidden", "hidden"]);
    cluster.operate(&["kv", "put", "outrigger/applied/hidden", "[]"]);
    let (pod, api) = (cluster.pod("web", "a", json!({})).await, cluster.pod("api", "w", json!({})).await);
    until_current(&cluster.server, 3).await;
    let output = cluster.apply(&shared("hidden-after"), &["-o", "json"]);
    let change: Value =
        serde_json::Deserializer::from_str(&output).into_iter().next().expect("JSON").expect("JSON");
    let votes = change["votes"].to_string();
    assert!(votes.contains("api.w") && !votes.contains("web.a"), "only those who get an entry vote: {votes}");
    // The pod knows of the revision, though not of its content.
    until_current(&cluster.server, 3).await;
    let rollout = json!({
        "intentions": { "hidden-ring": rule("hidden-ring.w", "allow", "api.w") },
        "rollout": { "rings": [1], "every": "1h" },
    });
    cluster.apply(&rollout, &["--owner", "team", "-m", "hidden"]);
    cluster.expect(&api, &[("hidden-ring.w", 200)]).await;

    assert!(text(&pod, "/v1/intentions").await.contains("known.w"));
    for target in [
        "/v1/intentions",
        "/v1/ratelimits",
        "/v1/rollouts",
        "/v1/state",
        "/v1/state/log",
        "/v1/state/diff",
        "/v1/kv?prefix=",
        "/v1/kv?key=intentions/hidden-after",
    ] {
        let asked = |text: String| text.replace("intentions/hidden-after", "");
        assert!(!asked(text(&pod, target).await).contains("hidden"), "{target}");
        assert!(asked(text(&cluster.server, target).await).contains("hidden"), "{target}");
    }
    assert!(!outrigger(&pod, &["kv", "get", "rollouts/team"]).1.contains("hidden"));
    assert_eq!(outrigger(&pod, &["state", "log"]).0, DENIED);
    assert!(outrigger(&pod, &["state", "log", "--token-file", &cluster.token]).1.contains("hidden"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_follows_an_entry_that_moves_and_the_denials_that_a_canary_brings() {
    let mut cluster = Cluster::start().await;
    let api = cluster.pod("api", "w", json!({})).await;
    for (destination, status) in [("api.a", 403), ("api.w", 200), ("api.a", 403), ("api.w", 200)] {
        cluster
            .apply(&json!({ "intentions": { "moving": rule("web.w", "allow", destination) } }), &["--force"]);
        cluster.expect(&api, &[("web.w", status)]).await;
    }
    let _old = cluster.machine("old", json!({})).await;
    cluster.operate(&["intentions", "deny", "web.w", "--to", "old", "--force"]);
    until_current(&cluster.server, 3).await;
    cluster.expect(&api, &[("web.w", 200)]).await;
    cluster.operate(&["canary", "start", "old", "--to", "api.w", "--force"]);
    cluster.expect(&api, &[("web.w", 403)]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_has_the_routes_of_another_namespace_only_while_it_may_be_able_to_call_there() {
    let mut cluster = Cluster::start().await;
    let set_meshed = |cluster: &Cluster, is_meshed: bool| {
        let service = json!({ "ports": [{ "number": 80 }], "is_meshed": is_meshed }).to_string();
        cluster.operate(&["kv", "put", "outrigger/kubernetes/services/w/api", &service]);
    };
    set_meshed(&cluster, true);
    let route = json!({ "match": { "hosts": ["api.w_80"], "path": "/hidden" }, "service": "api.w_80" });
    cluster.apply(&json!({ "routes": { "api": route } }), &[]);
    let (pod, own) = (cluster.pod("web", "a", json!({})).await, cluster.pod("web", "w", json!({})).await);
    let until_known = async |pod: &Sidecar, is_known: bool| {
        eventually(&format!("that the route is known is {is_known}"), async || {
            let stored = outrigger(pod, &["kv", "get", "routes/api"]).1;
            let found = [text(pod, "/v1/routes").await, stored].map(|text| text.contains("/hidden"));
            (found == [is_known; 2]).then_some(())
        })
        .await;
    };
    until_known(&own, true).await;
    until_known(&pod, false).await;
    cluster.operate(&["intentions", "allow", "*.a", "--to", "api.w", "--name", "guests", "--force"]);
    until_known(&pod, true).await;
    cluster.operate(&["intentions", "rm", "guests"]);
    until_known(&pod, false).await;
    // Without sidecars, no rule keeps a caller out.
    for is_meshed in [false, true] {
        set_meshed(&cluster, is_meshed);
        until_known(&pod, !is_meshed).await;
    }
    until_current(&cluster.server, 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_tell_a_pod_only_about_its_own_namespace() {
    let mut cluster = Cluster::start().await;
    let (pod, _neighbour) =
        (cluster.pod("web", "a", json!({})).await, cluster.pod("db", "a", json!({})).await);
    // Its file does not say that it is a pod, which changes nothing for the others.
    let (liar, api) = (cluster.machine("liar.a", json!({})).await, cluster.pod("api", "w", json!({})).await);
    cluster.operate(&["intentions", "allow", "hidden.w", "--to", "api.w", "--force"]);
    let services = |status: &Value| -> Vec<Value> {
        status["members"].as_array().into_iter().flatten().map(|member| member["service"].clone()).collect()
    };
    eventually("the server sees all", async || {
        Box::pin(cluster.expect(&api, &[("hidden.w", 200)])).await;
        let is_counted = text(&cluster.server, "/v1/mesh/traffic?by=route").await.contains("hidden.w");
        (is_counted && services(&cluster.server.admin_json("/v1/mesh/status").await).len() == 5).then_some(())
    })
    .await;
    for asker in [&pod, &liar] {
        eventually("the pod has asked for the rules of the other namespace", async || {
            let access = text(asker, "/v1/mesh/access").await;
            assert!(!access.contains("hidden"), "{access}");
            access.contains("only about its own namespace").then_some(())
        })
        .await;
        assert!(!text(asker, "/v1/mesh/traffic?by=route").await.contains("hidden"));
        assert!(!services(&asker.admin_json("/v1/mesh/status").await).contains(&json!("api.w")));
    }
    eventually("the pod sees its namespace, and misses nobody", async || {
        let status = pod.admin_json("/v1/mesh/status").await;
        (services(&status) == ["web.a", "db.a", "liar.a"] && status["unanswered"] == json!([])).then_some(())
    })
    .await;
    let test = ["intentions", "test", "--from", "hidden.w", "--to", "api.w"];
    eventually("a dry run is refused", async || {
        outrigger(&pod, &test).1.contains("its own namespace").then_some(())
    })
    .await;
    for (arguments, shown) in [(&test[..], "allowed by"), (&["status", "--all", "-o", "json"], "api.w")] {
        let arguments = [arguments, &["--token-file", &cluster.token]].concat();
        eventually("the operator sees all", async || {
            outrigger(&pod, &arguments).1.contains(shown).then_some(())
        })
        .await;
    }
}
