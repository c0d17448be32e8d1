//! Members that start while only one of three servers runs.

use serde_json::json;

use super::store::{Trio, node};
use crate::{
    sidecar::state::outrigger,
    support::{
        App, Sidecar, eventually, get,
        machine::Machine,
        sidecar::{Directory, free_address, with},
    },
};

#[tokio::test]
#[ignore = "full level: starts four servers, and waits for a quorum in vain"]
async fn a_returning_server_takes_newer_rules_than_its_replica_has() {
    let (app, mut trio, directory) = (App::with_body("shop").await, Trio::start().await, Directory::new());
    let seeds = trio.gossip.each_ref().map(String::as_str);
    let own = json!({ "service": { "name": "shop", "address": app.endpoint() } });
    let config = with(node("shop", &seeds, &free_address().to_string(), Some(&directory)), own);
    let write = |through: &Sidecar, action| {
        let (code, output) = outrigger(
            through,
            &["intentions", action, "anonymous", "--to", "shop", "--force", "--wait", "0s"],
        );
        assert_eq!(code, Some(0), "{output}");
    };
    write(trio.node(0), "allow");
    let shop = Sidecar::start(config.clone()).await;
    eventually("it has a replica and a saved copy", async || {
        let is_saved = directory.0.join("mesh/shared.json").exists();
        (shop.admin_json("/v1/raft").await["role"] == "standby" && is_saved).then_some(())
    })
    .await;
    assert_eq!(get(shop.inbound(), "shop", "/").await.status, 200);
    drop(shop);

    let leader = trio.leader().await;
    write(trio.node(leader), "deny");
    let revision = async |index| trio.node(index).admin_json("/v1/raft").await["revision"].clone();
    eventually("a follower has the rule", async || {
        (revision((leader + 1) % 3).await == revision(leader).await).then_some(())
    })
    .await;
    trio.kill(leader);
    trio.kill((leader + 2) % 3);
    let shop = Sidecar::start(config).await;
    eventually("the newer rule applies", async || {
        let status = get(shop.inbound(), "shop", "/").await.status;
        assert_ne!(status, 200, "the saved rule has let the caller in");
        (status == 403).then_some(())
    })
    .await;
}

#[tokio::test]
#[ignore = "full level: starts three servers, and waits for a quorum in vain"]
async fn a_returning_member_takes_rules_and_revocations_and_knows_that_it_still_renews() {
    let app = App::with_body("shop").await;
    let mut last = Machine::init("s1", &[]).await;
    let mut others = [last.admit(&["--server"], "s2", &[]).await, last.admit(&["--server"], "s3", &[]).await];
    super::member_removal::until_voters(&last, 3).await;
    let mut shop = last.admit(&["shop"], "shop-1", &["--app", &app.endpoint()]).await;
    let web = last.admit(&["web"], "web-1", &[]).await;
    last.succeed(&["intentions", "allow", "web", "--to", "shop"]).await;
    web.until_call("shop", "shop").await;

    let stolen = last.admit(&["batch"], "batch-1", &[]).await;
    let thief = super::member_removal::thief(&stolen);

    shop.stop("TERM").await;
    last.succeed(&["members", "remove", "batch-1"]).await;
    last.succeed(&["intentions", "deny", "web", "--to", "shop"]).await;
    for server in &mut others {
        server.stop("KILL").await;
    }
    eventually("the quorum is lost", async || last.condition("store-no-quorum").await).await;
    shop.launch().await;
    eventually("the newer rule applies", async || {
        let status = web.call("shop").await.status;
        assert_ne!(status, 200, "the saved rule has let the caller in");
        (status == 403).then_some(())
    })
    .await;
    assert_eq!(thief.expect_alert(shop.address(15006)).await, rustls::AlertDescription::CertificateRevoked);

    shop.succeed(&["cert", "renew"]).await;
    assert_eq!(shop.condition("certificate-not-renewed").await, None);
    last.stop("KILL").await;
    eventually("the countdown begins", async || shop.condition("certificate-not-renewed").await).await;
    let status = eventually("the store counts as lost", async || {
        Some(shop.run(&["status", "--all"]).await.text).filter(|text| text.contains("(store-unreachable)"))
    })
    .await;
    // The denied call of `web` may still have an entry, too.
    let entry = status.split("\n\n").find(|entry| entry.contains("(member-silent)")).unwrap_or_default();
    assert!(entry.contains("(store-unreachable)") && entry.contains("(certificate-not-renewed)"), "{status}");
}
