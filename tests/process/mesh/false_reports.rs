//! What a member says about others moves none of their requests: forged gossip, false results for a canary, and the claim to
//! be a server.

use std::time::{Duration, Instant};

use outrigger::membership::{
    Facts, GossipKey, MemberId,
    core::{
        encryption::{Keyring, Sealer},
        packet::{self, FactRecord, Item, MAX_GENERATION},
    },
};
use serde_json::{Value, json};
use tokio::net::UdpSocket;

use super::{
    discovery::{
        api, facts, gossip_address, responders, secured, until_endpoints, until_in_state, until_routable, web,
    },
    store::{KEY, kv, node},
};
use crate::{
    dataplane::mtls::{lines, mtls_config},
    support::{
        App, Sidecar,
        authority::{Authority, CertDir},
        eventually,
        machine::Machine,
        sidecar::{Directory, with},
    },
};

/// A packet which says that `victim`, an item of `/v1/members`, has left in its last possible generation. It cannot refute that.
fn obituary(victim: &Value, facts: Facts) -> Vec<u8> {
    let id = MemberId(u64::from_str_radix(victim["id"].as_str().expect("an ID"), 16).expect("hexadecimal"));
    let facts = Facts { node: "one".into(), endpoint: None, ..facts };
    let record =
        FactRecord { id, generation: MAX_GENERATION, sequence: u32::MAX, has_left: true, said_at: 0, facts };
    let keyring = Keyring::new(GossipKey::parse(KEY).expect("a key"));
    let packet = [packet::with_swim(&[]), Item::Fact(record).encode()].concat();
    Sealer::new("default", MemberId(99), 1, 1).seal(&packet, &keyring)
}

#[tokio::test]
async fn forged_gossip_takes_no_request_from_an_instance_and_does_not_hide_its_end() {
    let (authority, app) = (Authority::new("mesh"), App::with_body("true").await);
    let folders = ["api", "web"].map(|service| CertDir::for_service(&authority, service));
    let instance = Sidecar::start(secured(api("one", &[], &app), &folders[0])).await;
    let caller = Sidecar::start(secured(web(&[&gossip_address(&instance).await]), &folders[1])).await;
    let victim = until_routable(&caller, "one").await;
    until_endpoints(&caller, 1).await;

    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("loopback");
    socket
        .send_to(&obituary(&victim, facts("api", &app)), gossip_address(&caller).await)
        .await
        .expect("send");
    eventually("the forgery has gone around", async || {
        assert_eq!(responders(&caller).await, ["true"]);
        (!lines(&instance, FORGED).is_empty()).then_some(())
    })
    .await;
    assert_eq!(responders(&caller).await, ["true"]);
    assert_eq!(until_routable(&caller, "one").await["endpoint"], victim["endpoint"]);

    drop(instance);
    until_endpoints(&caller, 0).await;
}

#[tokio::test]
#[ignore = "full level: watches a canary for several seconds"]
async fn a_canary_is_judged_only_by_the_callers_that_its_service_admits_also_when_no_instance_answers() {
    let (app, broken) = (App::with_body("good").await, App::responding(|_| FAILURE.into()).await);
    let server = Machine::init("s1", &[]).await;
    let mut shop = server.let_join(&["shop"], "shop-1", &["--app", &app.endpoint()]).await;
    shop.start().await;
    // Its own file sends its calls of `shop` to a server of its own.
    let mut liar = server.let_join(&["batch"], "batch-1", &[]).await;
    let endpoints = [("v1", &app), ("v2", &broken)]
        .map(|(version, app)| json!({ "address": app.endpoint(), "tags": { "version": version } }));
    let services = json!({ "shop": { "endpoints": endpoints, "tls": { "mode": "disabled" } } });
    liar.edit(|text| format!("{text}routes: [{{ service: shop }}]\nservices: {services}\n"));
    liar.start().await;
    server.until_members(&["batch-1", "s1", "shop-1"]).await;
    shop.succeed(&["canary", "start", "shop", "--to", "version=v2", "--steps", "50%", "--force"]).await;

    let state = async || server.json("/v1/canaries").await["items"][0]["state"].clone();
    let lie = async || {
        let (started, before) = (Instant::now(), broken.requests().len());
        // The leader collects the results every second.
        while broken.requests().len() < before + 20 || started.elapsed() < Duration::from_secs(4) {
            liar.call("shop").await;
            assert_eq!(state().await, "running");
        }
    };
    lie().await;
    shop.stop("KILL").await;
    lie().await;
    server.succeed(&["intentions", "allow", "batch", "--to", "shop"]).await;
    eventually("the reports of a caller count", async || (state().await == "rolled_back").then_some(()))
        .await;
}

#[tokio::test]
#[ignore = "full level: waits for a store that must not be found"]
async fn with_strict_servers_a_client_takes_no_other_service_for_a_server() {
    let (authority, directory) = (Authority::new("mesh"), Directory::new());
    let folders = ["batch", "web"].map(|service| CertDir::for_service(&authority, service));
    let server = with(
        node("batch-1", &[], "127.0.0.1:0", Some(&directory)),
        json!({ "store": { "bootstrap_expect": 1 } }),
    );
    let impostor = Sidecar::start(mtls_config("batch", &folders[0], "strict", server)).await;
    eventually("a write succeeds", async || {
        (kv(&impostor, &["put", "colour", "green"]).0 == Some(0)).then_some(())
    })
    .await;
    let seed = gossip_address(&impostor).await;
    let client = async |name: &str, servers: &str| {
        let store = json!({ "store": { "servers": [servers], "strict_servers": true } });
        let config = with(node(name, &[&seed], "127.0.0.1:0", None), store);
        Sidecar::start_unready(mtls_config("web", &folders[1], "strict", config)).await
    };
    let (wary, trusting) = (client("web-1", "keep").await, client("web-2", "batch").await);
    until_in_state(&wary, "batch-1", "alive").await;
    eventually("a listed service is believed", async || {
        (kv(&trusting, &["get", "colour"]).0 == Some(0)).then_some(())
    })
    .await;
    assert_ne!(kv(&wary, &["get", "colour", "--consistency", "eventual"]).0, Some(0));
}

const FORGED: &str = "newer member metadata was gossiped under the ID of this node: mesh.data_dir was copied, or the gossip key was \
                     leaked; starting a new generation";
const FAILURE: &str = "HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n";
