//! Sidecars that hang or die during the vote on a change of several entries: the change must be applied completely or
//! not at all, and returning sidecars must get the latest version. In bundles.rs, the sidecar that executes the change
//! dies; tests/scripts/votes.py has network faults.

use serde_json::{Value, json};

use crate::{
    bundles::{apply, change, served},
    store::Trio,
    support::{App, Client, Sidecar, eventually, sidecar::with, within},
};

/// Three servers of the store, and one client, with the additional configuration `over`.
async fn trio_and_one(name: &str, over: Value) -> (Trio, Sidecar) {
    let over = with(json!({ "services": { "api": { "endpoints": ["127.0.0.1:9"] } } }), over);
    let trio = Trio::start_with(over.clone()).await;
    let one = Sidecar::start(with(trio.client(name), over)).await;
    until_seen(trio.node(0), name, "alive").await;
    (trio, one)
}

async fn state(node: &Sidecar, name: &str) -> Option<String> {
    let members = node.document("/v1/members").await;
    let items = members["items"].as_array().expect("a list");
    let member = items.iter().find(|item| item["node"] == name)?;
    member["state"].as_str().map(str::to_owned)
}

async fn until_seen(node: &Sidecar, name: &str, as_what: &str) {
    let what = format!("{name} is {as_what}");
    eventually(&what, async || (state(node, name).await? == as_what).then_some(())).await;
}

async fn until_served(nodes: &[&Sidecar], version: &str) {
    for node in nodes {
        let what = format!("{version} is served");
        eventually(&what, async || (served(node).await? == version).then_some(())).await;
    }
}

/// Proposes a change once; returns status and document of the response.
async fn ask(node: &Sidecar, change: &str) -> (u16, Value) {
    let answer = within("the apply request completes", node.ask("POST", "/v1/state/apply", change))
        .await
        .expect("a response");
    (answer.status, serde_json::from_slice(&answer.body.data).expect("JSON"))
}

/// Returns the vote of `name`.
fn vote<'t>(told: &'t Value, name: &str) -> Option<&'t str> {
    let votes = told["votes"].as_array()?;
    votes.iter().find(|vote| vote["node"] == name)?["vote"].as_str()
}

#[tokio::test]
async fn a_hung_sidecar_blocks_a_change_until_it_is_dead_or_the_change_is_forced() {
    // It is suspected for longer than the timeout of a vote, so one vote is made meanwhile.
    let (trio, hung) = trio_and_one("hung", json!({ "mesh": { "profile": "lan" } })).await;
    let nodes = [trio.node(0), trio.node(1), trio.node(2)];
    apply(nodes[0], 1).await;
    until_served(&[&nodes[..], &[&hung]].concat(), "v1").await;

    hung.signal("STOP");
    let mut refusals = 0;
    let told = loop {
        let (status, told) = ask(nodes[0], &change(2)).await;
        if status == 200 {
            break told;
        }
        let detail = told["detail"].as_str().unwrap_or_default();
        assert!(status == 409 && detail.contains("hung: "), "{told}");
        assert_eq!(vote(&told, "hung"), Some("silent"), "{told}");
        for node in nodes {
            assert_eq!(served(node).await.as_deref(), Some("v1"));
        }
        refusals += 1;
    };
    assert!(refusals > 0, "the hung sidecar must block the change at least once: {told}");
    // A member that is only suspected may be slow, and could have voted no.
    assert_eq!(state(nodes[0], "hung").await.as_deref(), Some("dead"), "{told}");
    assert_eq!(vote(&told, "hung"), None, "{told}");
    until_served(&nodes, "v2").await;
    hung.signal("CONT");
    until_served(&[&hung], "v2").await;

    until_seen(nodes[0], "hung", "alive").await;
    hung.signal("STOP");
    let mut forced: Value = serde_json::from_str(&change(3)).expect("JSON");
    forced["force"] = true.into();
    let (status, told) = ask(nodes[0], &forced.to_string()).await;
    assert_eq!((status, vote(&told, "hung")), (200, Some("silent")), "{told}");
    until_served(&nodes, "v3").await;
    hung.signal("CONT");
    until_served(&[&hung], "v3").await;
}

#[tokio::test]
async fn a_sidecar_that_votes_yes_and_dies_has_the_change_after_a_restart() {
    let app = App::saying("well").await;
    let (mut trio, late) = trio_and_one("late", json!({ "service": { "address": app.endpoint() } })).await;
    let victim = (trio.leader().await + 1) % 3;
    let asked = (victim + 1) % 3;
    apply(trio.node(asked), 1).await;
    until_served(&[trio.node(0), trio.node(1), trio.node(2), &late], "v1").await;

    // The vote ends with the last response, which leaves time to kill the server.
    late.signal("STOP");
    let name = format!("node-{victim}");
    let votes = || {
        let log = trio.node(asked).log();
        log.lines()
            .filter(|line| {
                line.contains("sidecar voted on a shared configuration change") && line.contains(&name)
            })
            .count()
    };
    let (change, before) = (change(2), votes());
    let dies = async {
        eventually("the server to be killed has voted", async || (votes() > before).then_some(())).await;
        trio.node(victim).signal("KILL");
        late.signal("CONT");
    };
    let ((status, told), ()) = tokio::join!(ask(trio.node(asked), &change), dies);
    let said = (vote(&told, &name), vote(&told, "late"));
    assert_eq!((status, said), (200, (Some("yes"), Some("yes"))), "{told}");
    until_served(&[trio.node(asked), trio.node((asked + 1) % 3), &late], "v2").await;

    // Without seeds it would wait to be found, and after five seconds serve what it has.
    trio.over["mesh"] = json!({ "join": [trio.gossip[asked]] });
    trio.restart(victim).await;
    eventually("the restarted server serves inbound requests", async || {
        let status = Client::connect(trio.node(victim).inbound()).await.get("tested", "/").await.status;
        (status == 200).then_some(())
    })
    .await;
    assert_eq!(served(trio.node(victim)).await.as_deref(), Some("v2"));
}
