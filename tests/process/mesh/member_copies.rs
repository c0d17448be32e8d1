//! A sidecar that is started with a copy of another one's files, as on a cloned machine.

use crate::support::{App, eventually, machine::Machine};

/// A server, `shop` with its application, and `web`, which may call it.
async fn mesh(app: &App) -> [Machine; 3] {
    let server = Machine::init("s1", &[]).await;
    let shop = server.admit(&["shop"], "shop-1", &["--app", &app.endpoint()]).await;
    let web = server.admit(&["web"], "web-1", &[]).await;
    server.succeed(&["intentions", "allow", "web", "--to", "shop"]).await;
    web.until_call("shop", "original").await;
    [server, shop, web]
}

fn copy_with_application(shop: &Machine, from: &App, to: &App) -> Machine {
    let copy = shop.cloned();
    copy.edit(|text| text.replace(&from.endpoint(), &to.endpoint()));
    copy
}

/// Calls `shop` until both machines name the copy. The original must get every request.
async fn until_named(web: &Machine, original: &Machine, copy: &Machine) {
    eventually("both machines name the copy", async || {
        assert_eq!(web.call("shop").await.text(), "original");
        assert!(copy.condition("member-is-copy").await?.contains(&original.address(7946).to_string()));
        original.condition("member-copied").await
    })
    .await;
    for _ in 0..40 {
        assert_eq!(web.call("shop").await.text(), "original");
    }
    assert_eq!(copy.admin("GET", "/readyz", "").await.status, 503);
}

#[tokio::test]
async fn a_copy_gets_no_request_while_the_original_runs_or_restarts_and_can_take_over_later() {
    let (app, other) = (App::with_body("original").await, App::with_body("copy").await);
    let [server, mut shop, web] = mesh(&app).await;
    let mut copy = copy_with_application(&shop, &app, &other);
    copy.launch().await;
    until_named(&web, &shop, &copy).await;
    let all = server.run(&["status", "--all"]).await;
    assert!(all.code == 9 && all.text.contains(&copy.address(7946).to_string()), "{all:?}");

    shop.stop("TERM").await;
    shop.start().await;
    until_named(&web, &shop, &copy).await;
    // Its leave must not count for the original.
    copy.stop("TERM").await;
    assert_eq!(web.call("shop").await.text(), "original");
    assert!(other.requests().is_empty());

    // Without a leave, the others still take the original for alive.
    shop.stop("KILL").await;
    copy.start().await;
    web.until_call("shop", "copy").await;
}

#[tokio::test]
#[ignore = "full level: starts four sidecars for a variant of the first test"]
async fn a_copy_that_advertises_the_address_of_the_original_does_not_displace_it() {
    let (app, other) = (App::with_body("original").await, App::with_body("copy").await);
    let [_server, shop, web] = mesh(&app).await;
    let mut copy = copy_with_application(&shop, &app, &other);
    let advertise = |machine: &Machine| format!("advertise: \"{}\"", machine.address(7946));
    copy.edit(|text| text.replace(&advertise(&copy), &advertise(&shop)));
    copy.launch().await;
    until_named(&web, &shop, &copy).await;

    // The same with a new ID, which leaves only the name.
    copy.stop("KILL").await;
    std::fs::remove_dir_all(copy.path("mesh")).expect("remove its ID");
    copy.launch().await;
    eventually("the copy is turned away", async || copy.condition("mesh-not-joined").await).await;
    let members = web.members().await;
    assert_eq!(
        members.iter().filter(|member| member["node"] == "shop-1" && member["state"] == "alive").count(),
        1
    );
    assert_eq!((members.len(), web.call("shop").await.text()), (3, "original".to_owned()));
}

#[tokio::test]
#[ignore = "full level: waits until a member is suspected"]
async fn an_original_that_was_paused_takes_its_place_back() {
    let (app, other) = (App::with_body("original").await, App::with_body("copy").await);
    let [_server, shop, web] = mesh(&app).await;
    let mut copy = copy_with_application(&shop, &app, &other);
    shop.signal("STOP");
    copy.start().await;
    web.until_call("shop", "copy").await;
    shop.signal("CONT");
    // Until the copy has heard of the original, both claim the place.
    eventually("the copy steps back", async || copy.condition("member-is-copy").await).await;
    web.until_call("shop", "original").await;
    until_named(&web, &shop, &copy).await;
}

#[tokio::test]
#[ignore = "full level: starts four sidecars for a variant of the first test"]
async fn a_copy_with_another_id_and_name_is_turned_away_by_the_name_in_its_certificate() {
    let (app, other) = (App::with_body("original").await, App::with_body("copy").await);
    let [server, shop, web] = mesh(&app).await;
    let mut copy = copy_with_application(&shop, &app, &other);
    copy.edit(|text| text.replace("shop-1", "shop-9"));
    std::fs::remove_file(copy.path("mesh/node")).expect("remove its ID");
    copy.launch().await;
    eventually("the copy is turned away", async || copy.condition("mesh-not-joined").await).await;
    server.until_members(&["s1", "shop-1", "web-1"]).await;
    assert_eq!(web.call("shop").await.text(), "original");
    assert_eq!(server.run(&["members", "remove", "shop-9"]).await.code, 5);
}

#[tokio::test]
#[ignore = "full level: starts four sidecars for a variant of the first test"]
async fn a_copy_that_announces_another_name_is_known_by_its_certificate() {
    let (app, other) = (App::with_body("original").await, App::with_body("copy").await);
    let [server, shop, _web] = mesh(&app).await;
    let mut copy = copy_with_application(&shop, &app, &other);
    copy.edit(|text| text.replace("    node: \"shop-1\"\n", "").replace("shop-1", "shop-9"));
    std::fs::remove_file(copy.path("mesh/node")).expect("remove its ID");
    copy.launch().await;
    for machine in [&shop, &copy] {
        let text = eventually("it names the other", async || machine.condition("member-copied").await).await;
        assert!(text.starts_with("shop-1"), "{text}");
        assert_eq!(machine.json("/v1/status").await["answers"]["shared"], "yes");
    }
    assert_eq!(server.condition("member-copied").await, None);
    server.until_members(&["s1", "shop-1", "shop-1", "web-1"]).await;
    copy.stop("TERM").await;
    eventually("the warning ends", async || shop.condition("member-copied").await.is_none().then_some(()))
        .await;
}

#[tokio::test]
#[ignore = "full level: starts a mesh for a variant of the first test"]
async fn a_removed_member_and_its_copy_say_why_they_cannot_use_the_store() {
    let (app, other) = (App::with_body("original").await, App::with_body("copy").await);
    let [server, shop, web] = mesh(&app).await;
    let mut copy = copy_with_application(&shop, &app, &other);
    copy.launch().await;
    until_named(&web, &shop, &copy).await;
    server.succeed(&["members", "remove", "shop-1"]).await;

    // It may miss the gossip about the revocation, so it must not wait until it has lost the members.
    let is_shut_out =
        async || shop.condition("certificate-revoked").await.filter(|text| text.contains("removed"));
    eventually("the members tell it", is_shut_out).await;
    assert!(shop.members().await.iter().any(|one| one["node"] != "shop-1" && one["state"] != "dead"));

    let (removed, copied) = tokio::join!(shop.run(&["kv", "get", "a"]), copy.run(&["kv", "get", "a"]));
    assert!(removed.text.contains("removed from the mesh"), "{removed:?}");
    assert!(copied.text.contains("is a copy of the member"), "{copied:?}");
}
