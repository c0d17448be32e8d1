//! Shared entries that only apply to some sidecars.

use serde_json::{Value, json};

use crate::{
    mesh::store::Trio,
    sidecar::state::{WAIT, outrigger, until_current},
    support::{
        App, Sidecar, eventually, get,
        sidecar::{Directory, with},
    },
};

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn one_request_goes_to_another_service_in_each_zone() {
    let apps = [App::with_body("of eu").await, App::with_body("of us").await];
    let [eu, us] = apps.each_ref().map(App::endpoint);
    let services = json!({ "services": { "eu": { "endpoints": [eu] }, "us": { "endpoints": [us] } } });
    let trio = Trio::start_with(services.clone()).await;
    let in_zone = |zone: &str| {
        let service = json!({ "service": { "name": "web", "tags": { "zone": zone } } });
        with(with(trio.client(&format!("web-{zone}")), services.clone()), service)
    };
    let (web_eu, web_us) = (Sidecar::start(in_zone("eu")).await, Sidecar::start(in_zone("us")).await);
    let route = |zone: &str| json!({ "service": zone, "only": { "services": ["web"], "zones": [zone] } });
    let document = json!({ "routes": { "shop-eu": route("eu"), "shop-us": route("us") } });
    let folder = Directory::new();
    let file = folder.0.join("shared.yaml").display().to_string();
    std::fs::write(&file, document.to_string()).expect("the file is writable");
    until_current(trio.node(0), 5).await;
    let (code, output) = outrigger(trio.node(0), &[&["apply", "-f", &file][..], &WAIT].concat());
    assert!(code == Some(0) && output.contains("2 of 2 other sidecars agreed"), "{output}");
    assert!(output.contains("applied by 2 of 2"), "{output}");
    for (sidecar, answer) in [(&web_eu, "of eu"), (&web_us, "of us")] {
        eventually("the sidecar uses the route of its zone", async || {
            (get(sidecar.outbound(), "shop", "/").await.text() == answer).then_some(())
        })
        .await;
    }
    assert_eq!(get(trio.node(0).outbound(), "shop", "/").await.status, 404);

    let (_, output) = outrigger(&web_eu, &["routes", "ls"]);
    let has_row =
        |start: &str, end: &str| output.lines().any(|line| line.starts_with(start) && line.ends_with(end));
    assert!(has_row("shop-eu  applied  ", "services: web; zones: eu"), "{output}");
    // On a busy machine the other sidecar may not answer in time.
    let states = ["shop-us  applied at ", "shop-us  for other sidecars"];
    assert!(states.iter().any(|start| has_row(start, "services: web; zones: us")), "{output}");
    let (_, output) = outrigger(trio.node(1), &["state", "sidecars", "routes/shop-eu", "-o", "json"]);
    let output: Value = serde_json::from_str(&output).expect("JSON");
    let states: Vec<&str> =
        output["items"].as_array().into_iter().flatten().filter_map(|item| item["state"].as_str()).collect();
    assert_eq!(states, ["elsewhere", "elsewhere", "elsewhere", "applied", "elsewhere"], "{output}");

    std::fs::write(&file, "name: shop-eu\nservice: eu\nonly: { zone: [eu] }\n")
        .expect("the file is writable");
    let (code, output) = outrigger(&web_eu, &["routes", "put", "-f", &file]);
    assert!(
        code == Some(3) && output.contains(":3:9") && output.contains("did you mean `zones`?"),
        "{output}"
    );
}
