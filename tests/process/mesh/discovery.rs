//! Service discovery by gossip, without lists of endpoints; processes that do not belong to the mesh get no requests.
//! tests/trials/mesh/membership.py has tests with network faults; tests/sim and unit tests cover the protocol.

use std::{fs, os::unix::fs::PermissionsExt as _, sync::Arc, time::SystemTime};

use outrigger::{
    identity::{Material, MeshTls, PemFiles, TlsVersion},
    membership::{AppProtocol, Facts, GossipKey, Health, Lookup, Membership, Params, Profile, Seed},
    rt::{Drain, Phase},
    telemetry::metrics::Registry,
    types::{Tags, TrustDomain},
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::{
    dataplane::mtls::{lines, mtls_config},
    support::{
        App, Client, Sidecar,
        authority::{Authority, CertDir, Credentials},
        eventually,
        sidecar::{Directory, run, with},
        wait_until, within,
    },
};

const KEY: &str = "00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff";
const JOINS: &str = "outrigger_gossip_joins_total";
const DROPPED: &str = "outrigger_gossip_dropped_total";

/// The section `mesh` of a node that joins through the members at `join`.
fn mesh(node: &str, join: &[&str]) -> Value {
    json!({
        "mesh": {
            "node": node,
            "bind": "127.0.0.1:0",
            "join": join,
            "gossip_key": KEY,
            "profile": "local",
            "data_dir": "none",
        },
    })
}

/// Configuration of an instance of `api` with the application `app`.
pub(crate) fn api(node: &str, join: &[&str], app: &App) -> Value {
    let service = json!({ "name": "api", "address": app.endpoint(), "protocol": "http1" });
    with(mesh(node, join), json!({ "service": service }))
}

/// Configuration of a client of `api`, which only knows the service name.
pub(crate) fn web(join: &[&str]) -> Value {
    let routes = json!([{ "name": "all", "service": "api" }]);
    with(mesh("web-1", join), json!({ "service": { "name": "web" }, "routes": routes }))
}

/// Adds mutual TLS with the certificates in `folder` to `config`.
pub(crate) fn secured(config: Value, folder: &CertDir) -> Value {
    let service = config["service"]["name"].as_str().expect("the config has service.name").to_owned();
    mtls_config(&service, folder, "strict", config)
}

/// Returns its gossip address.
pub(crate) async fn gossip_address(sidecar: &Sidecar) -> String {
    // The thread of the mesh may publish its first list after the sidecar is ready.
    eventually("the member list has the sidecar's own address", async || {
        let members = sidecar.admin_json("/v1/members").await;
        let own = members["items"].as_array()?.iter().find(|one| one["id"] == members["own"])?;
        own["address"].as_str().map(str::to_owned)
    })
    .await
}

/// Returns all members with the name `node` that `sidecar` knows.
async fn members_named(sidecar: &Sidecar, node: &str) -> Vec<Value> {
    let members = sidecar.admin_json("/v1/members").await;
    let items = members["items"].as_array().cloned().unwrap_or_default();
    items.into_iter().filter(|one| one["node"] == node).collect()
}

/// Waits until `sidecar` knows exactly one `node` for which `predicate` is true; returns its data.
async fn until(sidecar: &Sidecar, node: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    eventually(&format!("{node} is seen as it should be"), async || {
        members_named(sidecar, node).await.into_iter().find(&predicate)
    })
    .await
}

/// Waits until `node` can get requests.
pub(crate) async fn until_routable(sidecar: &Sidecar, node: &str) -> Value {
    until(sidecar, node, |one| one["routable"] == "yes").await
}

pub(crate) async fn until_in_state(sidecar: &Sidecar, node: &str, state: &str) -> Value {
    until(sidecar, node, |one| one["state"] == state).await
}

/// Waits until the service `api` has this many endpoints.
pub(crate) async fn until_endpoints(sidecar: &Sidecar, count: usize) {
    eventually(&format!("api has {count} endpoints"), async || {
        let services = sidecar.admin_json("/v1/services").await;
        let api = services["items"].as_array()?.iter().find(|one| one["name"] == "api")?.clone();
        (api["endpoints"].as_array()?.len() == count).then_some(())
    })
    .await;
}

/// Returns the instances that respond to some requests through `sidecar`, which must all succeed.
pub(crate) async fn responders(sidecar: &Sidecar) -> Vec<String> {
    let mut client = Client::connect(sidecar.outbound()).await;
    let mut names = Vec::new();
    for _ in 0..20 {
        let response = client.get("api", "/").await;
        assert_eq!(response.status, 200, "{}", response.text());
        names.push(response.text());
    }
    names.sort_unstable();
    names.dedup();
    names
}

/// Runs `outrigger keyring` against `sidecar`; returns the exit code and the output.
fn keyring(sidecar: &Sidecar, arguments: &[&str]) -> (Option<i32>, String) {
    let admin = sidecar.admin().to_string();
    let result = run(&[&["keyring"], arguments, &["--admin", &admin]].concat());
    let output = [result.stdout, result.stderr].concat();
    (result.status.code(), String::from_utf8_lossy(&output).into_owned())
}

/// Returns the marks of the gossip keys of `sidecar`; the primary key is the first.
async fn marks(sidecar: &Sidecar) -> Vec<String> {
    let keys = sidecar.admin_json("/v1/keyring").await;
    let mut items = keys["items"].as_array().cloned().unwrap_or_default();
    items.sort_by_key(|key| key["primary"] != true);
    items.iter().filter_map(|key| key["mark"].as_str().map(str::to_owned)).collect()
}

/// Two instances of `api` with the names `one` and `two`, and `web-1`, which calls them.
struct Trio {
    one: Sidecar,
    two: Sidecar,
    web: Sidecar,
    apps: [App; 2],
}

impl Trio {
    async fn start(overrides: Value) -> Self {
        let apps = [App::with_body("one").await, App::with_body("two").await];
        let one = Sidecar::start(with(api("one", &[], &apps[0]), overrides.clone())).await;
        let seed = gossip_address(&one).await;
        let two = Sidecar::start(with(api("two", &[&seed], &apps[1]), overrides)).await;
        let web = Sidecar::start(web(&[&seed])).await;
        until_endpoints(&web, 2).await;
        Self { one, two, web, apps }
    }
}

#[tokio::test]
async fn sidecars_find_each_other_and_serve_without_a_list_of_endpoints() {
    let trio = Trio::start(json!({})).await;
    assert_eq!(responders(&trio.web).await, ["one", "two"]);
    for (sidecar, others) in
        [(&trio.one, ["two", "web-1"]), (&trio.two, ["one", "web-1"]), (&trio.web, ["one", "two"])]
    {
        for other in others {
            until_in_state(sidecar, other, "alive").await;
        }
    }
    let output = run(&["members", "--admin", &trio.web.admin().to_string()]);
    let output = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(["one", "two", "web-1"].iter().all(|node| output.contains(node)), "{output}");
}

#[tokio::test]
async fn with_mtls_members_confirm_their_identities_and_serve() {
    let authority = Authority::new("mesh");
    let folders = ["api", "web"].map(|service| CertDir::for_service(&authority, service));
    let app = App::with_body("hello").await;
    let instance = Sidecar::start(secured(api("one", &[], &app), &folders[0])).await;
    let seed = gossip_address(&instance).await;
    let caller = Sidecar::start(secured(web(&[&seed]), &folders[1])).await;
    let member = until_routable(&caller, "one").await;
    assert_eq!((&member["state"], &member["confirmed"]), (&json!("alive"), &json!(true)));
    until_endpoints(&caller, 1).await;
    assert_eq!(responders(&caller).await, ["hello"]);
    assert_eq!(app.requests()[0].field("x-outrigger-source"), Some("web"));
}

/// Facts of an instance of `service`; only the address of `app` is real.
pub(crate) fn facts(service: &str, app: &App) -> Facts {
    Facts {
        node: "liar".into(),
        service: service.into(),
        endpoint: Some(app.address),
        speaks: AppProtocol::Http1,
        secured: true,
        weight: 1,
        tags: Tags::default(),
        health: Health::Unchecked,
        store: None,
        is_draining: false,
        load: 0,
        version: "1".into(),
        keys: Vec::new(),
    }
}

/// A member of `batch` that can publish any facts; a sidecar only publishes what its certificate permits.
async fn member_of_batch(join: &str, authority: &Authority) -> Membership {
    let material = material("batch", &authority.service("batch"), authority, &[]);
    bind_member("liar", &[join], Some(Arc::new(MeshTls::new(material, TlsVersion::V13).expect("TLS")))).await
}

pub(crate) fn material(
    service: &str,
    credentials: &Credentials,
    authority: &Authority,
    revoked: &[u64],
) -> Material {
    let files = PemFiles {
        chain: credentials.chain.clone().into_bytes(),
        key: credentials.key.clone().into_bytes(),
        roots: authority.root().into_bytes(),
        crls: authority.revoke(revoked).into_bytes(),
        federated: Vec::new(),
    };
    let domain = TrustDomain::default();
    let own = domain.service(service).expect("a name");
    Material::read(&files, &domain, &own, SystemTime::now()).expect("valid certificate files")
}

/// A member in this process.
pub(crate) async fn bind_member(node: &str, join: &[&str], mesh: Option<Arc<MeshTls>>) -> Membership {
    let params = Params {
        node: node.into(),
        cluster: "default".into(),
        bind: ([127, 0, 0, 1], 0).into(),
        advertise: None,
        advertise_endpoint: None,
        join: join.iter().map(|seed| Seed::Address(seed.parse().expect("an address"))).collect(),
        key: GossipKey::parse(KEY).expect("a key"),
        profile: Profile::Local,
        data_dir: None,
        weight: 1,
    };
    let lookup: Lookup = Arc::new(|_| Box::pin(async { Err("there are no names".to_owned()) }));
    let bound = Membership::bind(params, mesh, None, &Registry::new(100, 1), lookup).await;
    bound.expect("loopback")
}

/// Runs the member `old-1`, which announces `version`.
async fn old_member(version: &str, join: &[&str], app: &App, drain: &Drain) -> outrigger::membership::Handle {
    let member = bind_member("old-1", join, None).await;
    let handle = member.handle();
    let facts = Facts { node: "old-1".into(), version: version.into(), ..facts("batch", app) };
    tokio::spawn(member.run(watch::channel(facts).1, drain.watch()));
    handle
}

const TOO_OLD: &str =
    "`old-1` runs release 0.4, which cannot share a mesh with release 0.6: install release 0.5 on it first";

#[tokio::test]
async fn a_sidecar_that_is_too_old_to_join_is_told_which_release_to_install() {
    let app = App::with_body("").await;
    let drain = Drain::default();
    let seed = Sidecar::start(api("one", &[], &app)).await;
    let old = old_member("0.4.0", &[&gossip_address(&seed).await], &app, &drain).await;
    let problem = eventually("it is rejected", async || old.view().join_problem.clone()).await;
    assert!(problem.contains(TOO_OLD), "{problem}");
    eventually("the seed logs why", async || seed.log().contains(TOO_OLD).then_some(())).await;
    assert!(!seed.admin_get("/v1/members").await.text().contains("old-1"));
}

#[tokio::test]
async fn a_sidecar_whose_seed_is_too_old_says_which_release_to_install() {
    let app = App::with_body("").await;
    let drain = Drain::default();
    let old = old_member("0.2.0", &[], &app, &drain).await;
    let seed = eventually("the seed runs", async || Some(old.view().members.first()?.address)).await;
    let member = bind_member("new-1", &[&seed.to_string()], None).await;
    let new = member.handle();
    let facts = Facts { node: "new-1".into(), ..facts("api", &app) };
    tokio::spawn(member.run(watch::channel(facts).1, drain.watch()));
    let problem = eventually("it does not join", async || new.view().join_problem.clone()).await;
    assert!(problem.contains("`old-1` runs release 0.3 or earlier"), "{problem}");
    assert!(problem.contains("install release 0.4 on it first, and then 0.5"), "{problem}");
}

#[tokio::test]
async fn a_member_whose_certificate_is_for_another_service_gets_no_request() {
    let authority = Authority::new("mesh");
    let folders = ["api", "web"].map(|service| CertDir::for_service(&authority, service));
    let (real_app, impostor_app) = (App::with_body("true").await, App::with_body("false").await);
    let instance = Sidecar::start(secured(api("one", &[], &real_app), &folders[0])).await;
    let seed = gossip_address(&instance).await;
    let caller = Sidecar::start(secured(web(&[&seed]), &folders[1])).await;
    until_endpoints(&caller, 1).await;
    // It joins with its real identity, and then claims to be an instance of `api`.
    let impostor = member_of_batch(&seed, &authority).await;
    let (facts_tx, facts_rx) = watch::channel(facts("batch", &impostor_app));
    let drain = Drain::default();
    let running = tokio::spawn(impostor.run(facts_rx, drain.watch()));
    until_routable(&caller, "liar").await;
    facts_tx.send_replace(facts("api", &impostor_app));
    let member = until(&caller, "liar", |one| one["service"] == "api").await;
    assert_eq!((&member["routable"], &member["confirmed"]), (&json!("no"), &json!(false)));
    let message = "member has not proved its identity; not sending requests to it";
    wait_until("the caller logs the member's unproved identity", || !lines(&caller, message).is_empty())
        .await;
    let logged = &lines(&caller, message)[0];
    let reason = "the certificate is for the service `batch`, but the member claims `api`";
    assert_eq!((&logged["node"], &logged["reason"]), (&json!("liar"), &json!(reason)));
    assert_eq!(responders(&caller).await, ["true"]);
    assert_eq!(impostor_app.accepted(), 0);
    drain.advance(Phase::Stopped);
    within("the impostor shuts down", running).await.expect("the impostor's task must not panic");
    until_in_state(&caller, "liar", "left").await;
}

#[tokio::test]
async fn a_node_with_another_gossip_key_or_cluster_name_cannot_join() {
    let app = App::with_body("hello").await;
    let instance = Sidecar::start(api("one", &[], &app)).await;
    let seed = gossip_address(&instance).await;
    let others = [
        ("key", "wrong-key", json!({ "mesh": { "gossip_key": "f".repeat(64) } })),
        ("seal", "wrong-mesh", json!({ "mesh": { "cluster": "elsewhere" } })),
    ];
    for (reason, node, overrides) in others {
        let stranger = Sidecar::start_unready(with(mesh(node, &[&seed]), overrides)).await;
        stranger.until_metric(JOINS, &["result=\"refused\""], 1.0).await;
        instance.until_metric(DROPPED, &[&format!("reason=\"{reason}\"")], 1.0).await;
        let logged = eventually("the stranger logs that it cannot join", async || {
            lines(&stranger, "cannot join the mesh; retrying").into_iter().next()
        })
        .await;
        let message = logged["reason"].as_str().expect("a reason").to_owned();
        assert!(message.contains("mesh.gossip_key") && message.contains("mesh.cluster"), "{message}");
        assert!(
            members_named(&stranger, "one").await.is_empty()
                && members_named(&instance, node).await.is_empty()
        );
    }
}

#[tokio::test]
async fn a_name_that_is_taken_is_refused_and_both_say_so() {
    let (first_app, second_app) = (App::with_body("first").await, App::with_body("second").await);
    let first = Sidecar::start(api("one", &[], &first_app)).await;
    let seed = gossip_address(&first).await;
    let caller = Sidecar::start(web(&[&seed])).await;
    until_endpoints(&caller, 1).await;
    let second = Sidecar::start_unready(api("one", &[&seed], &second_app)).await;
    second.until_metric(JOINS, &["result=\"conflict\""], 1.0).await;
    let logged = lines(&second, "node name is already in use in the mesh (mesh.node)");
    let error = logged[0]["error"].as_str().expect("a reason");
    assert!(error.contains(&seed) && error.contains("mesh.node"), "{error}");
    let logged = lines(&first, "member rejected: its name is already in use");
    assert_eq!((&logged[0]["node"], &logged[0]["level"]), (&json!("one"), &json!("WARN")));
    assert_eq!(members_named(&caller, "one").await.len(), 1);
    assert_eq!(responders(&caller).await, ["first"]);
    assert_eq!(second_app.accepted(), 0);
}

#[tokio::test]
async fn a_draining_member_gets_no_new_requests_and_then_leaves() {
    let mut trio = Trio::start(json!({ "shutdown": { "grace": "60s" } })).await;
    // A caller that cannot confirm keeps it in its grace period.
    assert_eq!(crate::support::get(trio.one.inbound(), "api", "/").await.text(), "one");
    trio.one.signal("TERM");
    let member = until(&trio.web, "one", |one| one["draining"] == true).await;
    assert_eq!((&member["state"], &member["routable"]), (&json!("alive"), &json!("last_resort")));
    until_endpoints(&trio.web, 1).await;
    let before = trio.apps[0].requests().len();
    assert_eq!(responders(&trio.web).await, ["two"]);
    assert_eq!(trio.apps[0].requests().len(), before);
    // The second signal ends the grace period.
    trio.one.signal("TERM");
    assert_eq!(trio.one.wait_for_exit().await.code(), Some(0));
    assert_eq!(lines(&trio.one, "background tasks did not end in time; aborting them").len(), 0);
    until_in_state(&trio.web, "one", "left").await;
    until_in_state(&trio.two, "one", "left").await;
    assert_eq!(responders(&trio.web).await, ["two"]);
}

#[tokio::test]
async fn a_member_that_is_killed_costs_no_request_and_is_dead_soon() {
    let trio = Trio::start(json!({})).await;
    assert_eq!(responders(&trio.web).await, ["one", "two"]);
    trio.one.signal("KILL");
    eventually("the killed member is marked dead", async || {
        assert_eq!(responders(&trio.web).await.last().map(String::as_str), Some("two"));
        let members = members_named(&trio.web, "one").await;
        members.iter().any(|one| one["state"] == "dead").then_some(())
    })
    .await;
    until_endpoints(&trio.web, 1).await;
    let detected = lines(&trio.web, "member dead: suspicion not refuted in time");
    let reported = lines(&trio.web, "member reported dead by a peer");
    assert!(detected.iter().chain(&reported).any(|line| line["node"] == "one"));
}

#[tokio::test]
async fn a_seed_that_hangs_does_not_keep_a_newcomer_waiting() {
    let silent = App::script(|mut connection| async move { connection.until_closed().await }).await;
    let app = App::with_body("hello").await;
    let instance = Sidecar::start(api("one", &[], &app)).await;
    let seed = gossip_address(&instance).await;
    let caller = Sidecar::start(web(&[&silent.endpoint(), &seed])).await;
    until_endpoints(&caller, 1).await;
    assert_eq!(responders(&caller).await, ["hello"]);
    assert_eq!(silent.open(), 1, "the connection to the hanging seed must still be open");
}

#[tokio::test]
async fn a_node_with_a_data_directory_keeps_its_id_after_a_restart() {
    let directory = Directory::new();
    let data = json!({ "mesh": { "data_dir": directory.0.join("data") } });
    let app = App::with_body("hello").await;
    let caller = Sidecar::start(web(&[])).await;
    let seed = gossip_address(&caller).await;
    let mut instance = Sidecar::start(with(api("one", &[&seed], &app), data.clone())).await;
    let before = until_routable(&caller, "one").await;
    instance.signal("KILL");
    instance.wait_for_exit().await;
    let again = Sidecar::start(with(api("one", &[&seed], &app), data)).await;
    let later = |one: &Value| one["generation"].as_u64() > before["generation"].as_u64();
    let after = until(&caller, "one", |one| later(one) && one["routable"] == "yes").await;
    assert_eq!(after["id"], before["id"]);
    assert_eq!(members_named(&caller, "one").await.len(), 1);
    let inbound = again.inbound().to_string();
    eventually("the restarted instance is an endpoint of the caller", async || {
        caller.endpoint_state(&inbound).await
    })
    .await;
    until_endpoints(&caller, 1).await;
    assert_eq!(responders(&caller).await, ["hello"]);
}

#[tokio::test]
async fn the_key_of_a_live_mesh_is_changed_by_the_command_line() {
    let trio = Trio::start(json!({})).await;
    let old = marks(&trio.web).await;
    assert_eq!(old.len(), 1);
    let generated = run(&["keyring", "generate"]);
    let key = trio.web.directory().join("new.key");
    fs::write(&key, &generated.stdout).expect("the key file can be written");
    let installed = keyring(&trio.web, &["install", "--file", key.to_str().expect("UTF-8")]);
    assert_eq!(installed.0, Some(0), "{}", installed.1);
    let new = marks(&trio.web).await[1].clone();
    assert!(installed.1.starts_with(&format!("installed {new} on 3 of 3 members\n")), "{}", installed.1);
    // Neither an unknown key nor the primary one.
    assert_eq!(keyring(&trio.web, &["use", "00000000"]).0, Some(5));
    let (code, output) = keyring(&trio.web, &["rm", &old[0]]);
    assert_eq!(code, Some(7));
    assert!(output.contains("is in use"), "{output}");
    for step in ["use", "rm"] {
        let mark = if step == "use" { &new } else { &old[0] };
        eventually(step, async || (keyring(&trio.two, &[step, mark]).0 == Some(0)).then_some(())).await;
    }
    assert_eq!(marks(&trio.two).await, std::slice::from_ref(&new));
    for sidecar in [&trio.one, &trio.two, &trio.web] {
        eventually("the keyring has only the new key", async || {
            (marks(sidecar).await == [new.clone()]).then_some(())
        })
        .await;
        assert_eq!(sidecar.metric("outrigger_gossip_members", &["state=\"alive\""]).await, 3.0);
    }
    assert_eq!(responders(&trio.web).await, ["one", "two"]);
    eventually("`keyring ls` shows only the new key, in use on all 3 members", async || {
        let (code, output) = keyring(&trio.web, &["ls"]);
        (code == Some(0) && output.matches("3 of 3").count() == 2 && !output.contains(&old[0])).then_some(())
    })
    .await;
}

#[tokio::test]
async fn without_a_mesh_the_keyring_and_members_commands_fail() {
    let sidecar = Sidecar::start(json!({})).await;
    assert_eq!(keyring(&sidecar, &["ls"]).0, Some(5));
    assert_eq!(run(&["members", "--admin", &sidecar.admin().to_string()]).status.code(), Some(5));
}

#[tokio::test]
async fn a_data_directory_that_cannot_be_used_keeps_it_from_starting_and_it_says_why() {
    let directory = Directory::new();
    let data_dir = directory.0.join("data");
    let config = with(mesh("one", &[]), json!({ "mesh": { "data_dir": data_dir } }));
    let holder = Sidecar::start(config.clone()).await;
    let assert_start_fails = async |words: &[&str]| {
        let mut sidecar = Sidecar::launch(config.clone());
        assert_eq!(sidecar.wait_for_exit().await.code(), Some(1));
        let log = sidecar.log();
        assert!(words.iter().all(|word| log.contains(word)), "{log}");
        assert!(log.contains("mesh.data_dir"), "{log}");
    };
    assert_start_fails(&["in use by another process", &data_dir.to_string_lossy()]).await;
    drop(holder);

    let (node, keys) = (data_dir.join("node"), data_dir.join("keyring"));
    let original = fs::read_to_string(&node).expect("the node file is readable");
    fs::write(&node, "who knows").expect("the node file can be written");
    assert_start_fails(&["is damaged", &node.to_string_lossy()]).await;
    fs::write(&node, original).expect("the node file can be written");

    fs::write(&keys, format!("{KEY}\n")).expect("the keyring file can be written");
    fs::set_permissions(&keys, fs::Permissions::from_mode(0o644))
        .expect("the keyring file's mode can be set");
    assert_start_fails(&["holds a secret that other users can read or change", &keys.to_string_lossy()])
        .await;
    fs::set_permissions(&keys, fs::Permissions::from_mode(0o600))
        .expect("the keyring file's mode can be set");
    let _again = Sidecar::start(config.clone()).await;
}

#[tokio::test]
async fn members_are_listed_in_json_with_all_their_fields() {
    let overrides =
        json!({ "mesh": { "weight": 3 }, "service": { "tags": { "zone": "a", "version": "v2" } } });
    let app = App::with_body("hello").await;
    let instance = Sidecar::start(with(api("one", &[], &app), overrides)).await;
    let caller = Sidecar::start(web(&[&gossip_address(&instance).await])).await;
    let member = until(&caller, "one", |one| one["round_trip_seconds"].is_number()).await;
    let expected = json!({
        "node": "one",
        "service": "api",
        "address": gossip_address(&instance).await,
        "endpoint": instance.inbound().to_string(),
        "state": "alive",
        "incarnation": 0,
        "confirmed": true,
        "routable": "yes",
        "accusers": [],
        "zone": "a",
        "version": env!("CARGO_PKG_VERSION"),
        "tags": { "outrigger.features": "hash-by-node r6 r7", "outrigger.metrics": "none", "version": "v2", "zone": "a" },
        "weight": 3,
        "health": "unchecked",
        "draining": false,
        "load": 0,
    });
    for (key, value) in expected.as_object().expect("an object") {
        assert_eq!(&member[key], value, "{key}");
    }
    assert!(member["since_seconds"].is_number() && member["generation"].is_u64());
    let list = caller.admin_json("/v1/members").await;
    let head = ["apiVersion", "kind", "health_score", "isolated"].map(|key| &list[key]);
    assert_eq!(json!(head), json!(["v1", "MemberList", 0, false]));
    let nodes: Vec<_> = list["items"].as_array().expect("a list").iter().map(|one| &one["node"]).collect();
    assert_eq!(nodes, ["one", "web-1"]);
    let counts = caller.status().await["members"].clone();
    assert_eq!((&counts["alive"], &counts["dead"]), (&json!(2), &json!(0)));
}

#[tokio::test]
#[ignore = "full level: waits until members are declared dead"]
async fn status_blames_a_failed_machine_that_had_most_of_the_sidecars() {
    let (app, web) = (App::with_body("api").await, Sidecar::start(web(&[])).await);
    let seed = gossip_address(&web).await;
    let mut instances = Vec::new();
    for (node, bind) in [("b", "127.0.0.2:0"), ("c1", "127.0.0.3:0"), ("c2", "127.0.0.3:0")] {
        instances
            .push(Sidecar::start(with(api(node, &[&seed], &app), json!({ "mesh": { "bind": bind } }))).await);
        until_routable(&web, node).await;
    }
    let until_cut_off = async |concerns: Value| {
        eventually("the loss is reported", async || {
            let status = web.admin_json("/v1/status").await;
            let found = status["conditions"].as_array()?.iter().find(|one| one["name"] == "mesh-cut-off")?;
            (found["concerns"] == concerns).then_some(())
        })
        .await;
        web.admin_json("/v1/mesh/status").await["causes"].to_string()
    };
    for instance in &instances[1..] {
        instance.signal("STOP");
    }
    let causes = until_cut_off(json!([])).await;
    assert!(!causes.contains("mesh-cut-off") && causes.contains("\"c1\""), "{causes}");

    instances[0].signal("STOP");
    let causes = until_cut_off(json!(["inbound", "outbound"])).await;
    assert!(causes.contains("mesh-cut-off"), "{causes}");
}

#[tokio::test]
#[ignore = "full level: waits until members are declared dead"]
async fn a_pod_that_reaches_only_another_pod_is_cut_off_and_has_no_store() {
    let trio = super::store::Trio::start().await;
    let pod = |name, bind| {
        with(trio.client(name), json!({ "service": { "name": "web.prod" }, "mesh": { "bind": bind } }))
    };
    let web = Sidecar::start(pod("web-1", "127.0.0.2:0")).await;
    let _neighbour = Sidecar::start(pod("web-2", "127.0.0.3:0")).await;
    until_routable(&web, "web-2").await;
    (0..3).for_each(|index| trio.node(index).signal("STOP"));
    super::store_quotas::condition(&web, "mesh-cut-off").await;
    assert_eq!(web.status().await["answers"]["shared"], "no");
    eventually("it does not blame the lost members", async || {
        (super::store_quotas::condition(&web, "mesh-cut-off").await["concerns"] == json!(["outbound"]))
            .then_some(())
    })
    .await;
}
