//! Members that pass themselves off as servers of the store, in meshes from `init` and `join`; and servers that must
//! still be believed there.

use std::fs;

use crate::support::{eventually, machine::Machine, wait_until};

const REFUSED_CLAIM: &str = "member is not taken for a server of the store";
const REFUSED_ID: &str = "uses the ID of a server of the store";

/// Starts the first server of a mesh. It keeps the places of servers that are down.
async fn found(service: &str) -> Machine {
    let mut founder = Machine::empty("founder");
    founder.set_up(&["init"], &["--service", service]).await;
    replace(
        &founder,
        "  mode: server",
        "  mode: server\n  stable_after: 1s\n  dead_after: 1h\n  election_timeout: 1s",
    );
    founder.launch().await;
    put(&founder, "red").await;
    for service in ["api", "web"] {
        founder.succeed(&["kv", "put", &format!("outrigger/grants/{service}"), "colour"]).await;
    }
    founder
}

async fn invite(founder: &Machine, node: &str, invitation: &str) -> Machine {
    founder.let_join(&[invitation], node, &["--timeout", "30s"]).await
}

async fn restart(machine: &mut Machine) {
    machine.stop("KILL").await;
    machine.launch().await;
}

fn replace(machine: &Machine, old: &str, new: &str) {
    machine.edit(|before| {
        assert!(before.contains(old), "no `{old}` in {before}");
        before.replace(old, new)
    });
}

/// Changes the file of a client, as root on its machine can.
fn call_itself_a_server(machine: &Machine) {
    let server =
        format!("  mode: server\n  bootstrap_expect: 1\n  data_dir: {}", machine.path("store").display());
    replace(machine, "  mode: client", &server);
}

async fn put(machine: &Machine, colour: &str) {
    eventually("a write succeeds", async || {
        (machine.run(&["kv", "put", "colour", colour]).await.code == 0).then_some(())
    })
    .await;
}

async fn colour(machine: &Machine) -> String {
    let read =
        async || Some(machine.run(&["kv", "get", "colour", "--raw"]).await).filter(|found| found.code == 0);
    eventually("a read succeeds", read).await.text
}

/// Role and state of `node`, as the leader sees them.
async fn role_of(machine: &Machine, node: &str) -> Option<String> {
    let members = machine.output(&["raft", "members"]).await;
    let member = members["items"].as_array()?.iter().find(|member| member["node"] == node)?;
    Some(format!("{} {}", member["role"].as_str()?, member["state"].as_str()?))
}

async fn until_role(machine: &Machine, node: &str, role: &str) {
    eventually(&format!("{node} is {role}"), async || {
        role_of(machine, node).await.filter(|found| found == role)
    })
    .await;
}

#[tokio::test]
#[ignore = "full level: restarts servers and members several times"]
async fn the_id_of_a_server_that_is_down_gives_a_member_nothing() {
    let mut founder = found("keep").await;
    let (mut second, mut web) =
        (invite(&founder, "second", "--server").await, invite(&founder, "web-1", "web").await);
    second.launch().await;
    until_role(&founder, "second", "standby alive").await;
    let members = founder.output(&["raft", "members"]).await;
    let standby = members["items"].as_array().unwrap().iter().find(|one| one["node"] == "second").unwrap();
    second.stop("KILL").await;
    // It forgets what the server has proved.
    restart(&mut founder).await;
    web.launch().await;
    colour(&web).await;
    web.stop("KILL").await;
    fs::write(web.path("mesh/node"), format!("{} 1\n", standby["id"].as_str().unwrap())).unwrap();
    web.launch().await;

    let is_recorded = async || founder.run(&["kv", "get", "outrigger/servers/web"]).await.code == 0;
    let has_met = async || (founder.log().contains(REFUSED_ID) || is_recorded().await).then_some(());
    eventually("the leader has met the member", has_met).await;
    assert!(!is_recorded().await, "the service of the member may run servers now");
    assert_ne!(web.run(&["kv", "put", "colour", "green"]).await.code, 0);
    assert_eq!(role_of(&founder, "second").await.unwrap(), "standby gone");
    assert!(!is_recorded().await);
    assert_eq!(founder.log().matches(REFUSED_ID).count(), 1);

    web.stop("KILL").await;
    second.launch().await;
    until_role(&founder, "second", "standby alive").await;
    assert_eq!(colour(&second).await, "red");
}

#[tokio::test]
#[ignore = "full level: restarts servers and members several times"]
async fn a_later_epoch_of_a_member_stops_no_server_and_gets_no_client() {
    let mut founder = found("keep").await;
    let (mut api, mut web) = (invite(&founder, "api-1", "api").await, invite(&founder, "web-1", "web").await);
    for member in [&mut api, &mut web] {
        member.launch().await;
        colour(member).await;
    }
    // Any content would do; the ID of the store is no secret.
    let (snapshot, file) =
        (web.path("snapshot").display().to_string(), web.path("outrigger.yaml").display().to_string());
    founder.save_backup(&snapshot).await;
    put(&founder, "blue").await;
    web.stop("KILL").await;
    call_itself_a_server(&web);
    web.succeed_restoring(&snapshot, &["-c", &file, "--accept-data-loss"]).await;
    web.launch().await;
    wait_until("the member has announced its epoch", || founder.log().contains("in a later epoch")).await;

    for member in [&founder, &api] {
        let has_followed = || member.log().contains("store was recovered");
        wait_until("it has met the member", || member.log().contains(REFUSED_CLAIM) || has_followed()).await;
        assert!(!has_followed());
        assert_eq!(colour(member).await, "blue");
    }
    assert_eq!(role_of(&founder, "web-1").await.unwrap(), "client alive");
    assert_eq!(founder.log().matches("in a later epoch of the store than its servers").count(), 1);

    // Without a server to ask, neither a restarted member nor a new one turns to it.
    let mut new = invite(&founder, "api-2", "api").await;
    assert!(!new.read("outrigger.yaml").contains(&web.address(7946).to_string()));
    assert_eq!(founder.log().matches(REFUSED_CLAIM).count(), 1);
    replace(&new, "  join: [", &format!("  join: [\"{}\", ", web.address(7946)));
    founder.stop("KILL").await;
    restart(&mut api).await;
    new.launch().await;
    for member in [&api, &new] {
        wait_until("it has met the member", || member.log().contains(REFUSED_CLAIM)).await;
        assert_ne!(member.run(&["kv", "get", "colour", "--consistency", "eventual"]).await.code, 0);
    }
    founder.launch().await;
    assert_eq!((colour(&api).await, colour(&new).await), ("blue".into(), "blue".into()));
}

#[tokio::test]
#[ignore = "full level: waits for several attempts to join the store"]
async fn a_member_that_calls_itself_a_server_is_told_to_be_a_client() {
    let founder = found("keep").await;
    let mut web = invite(&founder, "web-1", "web").await;
    web.launch().await;
    colour(&web).await;
    call_itself_a_server(&web);
    restart(&mut web).await;
    let advice = async || {
        web.condition("store-not-started").await.filter(|text| text.contains("`store.mode: client`"))
    };
    eventually("it says why", advice).await;
    assert_eq!(web.condition("store-log-lost").await, None);
}

#[tokio::test]
async fn another_machine_of_the_service_of_a_server_gets_no_replica() {
    let founder = found("shop").await;
    let mut plain = invite(&founder, "shop-2", "shop").await;
    call_itself_a_server(&plain);
    plain.launch().await;
    let mut invited = founder.let_join(&["shop", "--server"], "shop-3", &[]).await;
    invited.launch().await;

    until_role(&founder, "shop-3", "standby alive").await;
    wait_until("the leader has met the machine", || founder.log().contains(REFUSED_CLAIM)).await;
    assert_eq!(role_of(&founder, "shop-2").await.unwrap(), "client alive");
    assert_ne!(founder.run(&["raft", "add", "shop-2"]).await.code, 0);
    assert_ne!(plain.run(&["kv", "get", "colour", "--consistency", "eventual"]).await.code, 0);
    let advice =
        async || plain.condition("store-not-started").await.filter(|text| text.contains("invite --server"));
    eventually("it says why", advice).await;

    // It never had the key of the authority, so its removal needs no `--yes`, and no new root.
    let removed = founder.succeed(&["members", "remove", "shop-2"]).await;
    assert!(!removed.contains("ca rotate"), "{removed}");
}

#[tokio::test]
#[ignore = "full level: founds two stores"]
async fn a_store_that_a_member_has_founded_keeps_nobody_from_that_of_the_mesh() {
    let founder = found("keep").await;
    let mut web = invite(&founder, "web-1", "web").await;
    call_itself_a_server(&web);
    replace(&web, "  join: [", "  # join: [");
    // The record of trust would lead it to the server.
    fs::remove_file(web.path("identity/trust.json")).unwrap();
    replace(&web, &founder.address(15012).to_string(), &web.address(15012).to_string());
    web.launch().await;
    put(&web, "green").await;
    replace(&web, "  # join: [", "  join: [");
    restart(&mut web).await;
    assert_eq!(
        eventually("the leader has met the member", async || role_of(&founder, "web-1").await).await,
        "client alive"
    );

    let (mut api, mut second) =
        (invite(&founder, "api-1", "api").await, invite(&founder, "second", "--server").await);
    api.launch().await;
    second.launch().await;
    until_role(&founder, "second", "standby alive").await;
    for member in [&api, &second] {
        wait_until("it has met the member", || member.log().contains(REFUSED_CLAIM)).await;
        assert!(!member.log().contains("belong to different stores"));
        assert_eq!(member.condition("store-split").await, None);
        assert_eq!(colour(member).await, "red");
    }
}

#[tokio::test]
#[ignore = "full level: waits until three servers have a vote"]
async fn a_member_follows_the_store_to_servers_of_a_service_that_is_new_to_it() {
    let mut founder = found("shop").await;
    let (mut running, mut stopped) =
        (invite(&founder, "web-1", "web").await, invite(&founder, "web-2", "web").await);
    running.launch().await;
    colour(&running).await;
    let mut servers =
        [invite(&founder, "second", "--server").await, invite(&founder, "third", "--server").await];
    for server in &mut servers {
        server.launch().await;
    }
    // The list of members shows a voter before the change is committed; the log line comes after that.
    wait_until("both have a vote", || founder.log().matches("promoted to voter").count() == 2).await;
    founder.stop("KILL").await;
    put(&running, "blue").await;
    // It has only ever heard of `shop`.
    replace(&stopped, "  join: [", &format!("  join: [\"{}\", ", running.address(7946)));
    stopped.launch().await;
    assert_eq!(colour(&stopped).await, "blue");
    // So has a server that is restored from an old backup.
    fs::write(founder.path("identity/servers.json"), r#"["shop"]"#).unwrap();
    fs::remove_dir_all(founder.path("store")).unwrap();
    founder.launch().await;
    eventually("it has a replica again", async || {
        (founder.output(&["raft", "status"]).await["role"] == "follower").then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_store_that_only_clients_remember_is_not_replaced_by_an_empty_one() {
    let mut founder = found("keep").await;
    let mut web = invite(&founder, "web-1", "web").await;
    web.launch().await;
    wait_until("it belongs to the store", || web.log().contains("joined the store of the mesh")).await;
    founder.stop("KILL").await;
    fs::remove_dir_all(founder.path("store")).unwrap();
    founder.launch().await;
    let names_it =
        async || founder.run(&["status"]).await.text.contains("members belong to a store").then_some(());
    eventually("the server names the remedy", names_it).await;
    assert!(!founder.log().contains("bootstrapped the store"));
}

#[tokio::test]
async fn only_the_operator_reads_the_records_of_the_authority() {
    let founder = found("keep").await;
    let mut web = invite(&founder, "web-1", "web").await;
    // Its own file names another operator, so its sidecar lets all requests with that token pass.
    let other = Machine::empty("other");
    other.set_up(&["init"], &[]).await;
    let key_of = |machine: &Machine| {
        let file = machine.read("outrigger.yaml");
        file.lines().find(|line| line.contains("operator_token")).unwrap().to_owned()
    };
    replace(&web, &key_of(&web), &key_of(&other));
    web.launch().await;
    colour(&web).await;
    let (get, list) = (["kv", "get", "outrigger/ca/roots"], ["kv", "ls"]);
    let token = other.path("operator.token").display().to_string();
    for option in [&[][..], &["--token-file", &token]] {
        assert_eq!(web.run(&[&get, option].concat()).await.code, 6);
        let listed = web.succeed(&[&list, option].concat()).await;
        assert!(listed.contains("colour") && !listed.contains("outrigger/ca/"));
    }
    assert_eq!(founder.admin("GET", "/v1/kv?key=outrigger/ca/roots", "").await.status, 403);
    let listed = founder.admin("GET", "/v1/kv", "").await.text();
    assert!(listed.contains("colour") && !listed.contains("outrigger/ca/"));
    assert!(founder.succeed(&get).await.contains("outrigger-ca-record"));
}
