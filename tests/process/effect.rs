//! Predicted effect of a route change on recent requests, shown before the change is made.

use serde_json::{Value, json};

use crate::{
    store::Trio,
    support::{
        App, Client, Sidecar, eventually,
        sidecar::{Directory, run},
    },
};

/// Runs `outrigger apply --dry-run` with a document; returns its output.
fn tried(sidecar: &Sidecar, document: &Value, more: &[&str]) -> String {
    let (folder, admin) = (Directory::new(), sidecar.admin().to_string());
    let file = folder.0.join("shared.yaml").display().to_string();
    std::fs::write(&file, document.to_string()).expect("the file is writable");
    let done = run(&[&["apply", "-f", &file, "--dry-run", "--admin", &admin], more].concat());
    assert!(done.status.success(), "{done:?}");
    String::from_utf8_lossy(&done.stdout).into_owned()
}

#[tokio::test]
async fn a_route_change_previews_its_effect_on_recent_requests() {
    let app = App::saying("hello").await;
    let trio = Trio::start_with(json!({
        "services": { "shop": { "endpoints": [app.endpoint()] }, "shop-v2": { "endpoints": [app.endpoint()] } },
        "routes": [{ "name": "shop", "match": { "hosts": ["shop"] }, "service": "shop" }],
    }))
    .await;
    for (at, target) in [(0, "/a"), (1, "/b")] {
        let mut client = Client::connect(trio.node(at).outbound()).await;
        for _ in 0..10 {
            assert_eq!(client.get("shop", target).await.text(), "hello");
        }
        assert_eq!(client.get("nobody", target).await.status, 404);
    }
    let split = json!([{ "service": "shop", "weight": 88 }, { "service": "shop-v2", "weight": 12 }]);
    let canary = json!({ "routes": { "shop": { "match": { "hosts": ["shop"] }, "split": split } } });
    let said = eventually("both other sidecars agree to the dry run", async || {
        let said = tried(trio.node(2), &canary, &[]);
        said.contains("2 of 2 other sidecars agree").then_some(said)
    })
    .await;
    let line = "12 % of recent requests to shop would go to shop-v2; 0 would match no route";
    assert!(said.lines().any(|one| one == line), "{said}");
    let told: Value = serde_json::from_str(&tried(trio.node(0), &canary, &["-o", "json"])).expect("JSON");
    let effect = &told["effect"];
    assert_eq!((&effect["sidecars"], &effect["requests"]), (&json!(3), &json!(22.0)), "{effect}");
    assert_eq!(effect["items"][0]["to"], json!({ "shop": 17.6, "shop-v2": 2.4 }), "{effect}");

    let matching = json!({ "hosts": ["shop"], "path_prefix": "/a" });
    let narrow = json!({ "routes": { "shop": { "match": matching, "service": "shop" } } });
    let said = tried(trio.node(2), &narrow, &[]);
    assert!(said.contains("50 % of recent requests to shop would match no route\n"), "{said}");

    let matching = json!({ "headers": [{ "name": "x-canary", "present": true }] });
    let unseen = json!({ "routes": { "canary": { "match": matching, "service": "shop-v2" } } });
    let said = tried(trio.node(2), &unseen, &[]);
    assert!(
        said.contains("matched on `x-canary` so far") && said.contains("would be routed differently"),
        "{said}"
    );

    let limit = json!({ "ratelimits": { "all": { "rate": "5/s" } } });
    assert!(
        !tried(trio.node(2), &limit, &[]).contains("recent"),
        "a rate limit change must not show a routing preview"
    );
}
