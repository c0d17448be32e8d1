//! What `check --strict` accepts, `run` can use, and what is listed shows no substituted value.

use std::fs;

use serde_json::json;

use crate::support::{
    Sidecar,
    sidecar::{Directory, run, with},
};

#[test]
fn the_strict_check_fails_on_each_file_and_directory_that_cannot_be_used() {
    let folder = Directory::new();
    let file = folder.0.join("outrigger.yaml").display().to_string();
    let check = |more| {
        let service = json!({ "name": "web", "address": "127.0.0.1:9" });
        let listeners = json!({ "inbound": { "address": "127.0.0.1:0" } });
        let config = with(
            json!({ "version": 1, "service": service, "listeners": listeners, "mtls": { "mode": "disabled" } }),
            more,
        );
        fs::write(&file, config.to_string()).expect("the directory is writable");
        assert!(run(&["check", "--strict", "--skip-files", &file]).status.success(), "{config}");
        let output = run(&["check", "--strict", &file]);
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    let (missing, below_file) = (folder.0.join("missing/x").display().to_string(), format!("{file}/x"));
    let tls = json!({ "mode": "simple", "server_name": "x.test", "ca_file": missing });
    let issuer = json!({ "issuer": "a", "audiences": "any", "required": true, "jwks_url": "https://x.test/keys", "ca_file": missing });
    let export = json!({ "endpoint": "https://x.test:4317", "ca_file": missing });
    let mesh = |data_dir: &str| json!({ "mesh": { "node": "a", "gossip_key": "0123456789abcdef".repeat(4), "data_dir": data_dir } });
    let log = |path: &str| json!({ "telemetry": { "access_log": { "path": path } } });
    for (key, more) in [
        ("services.x.tls", json!({ "services": { "x": { "endpoints": ["127.0.0.1:9"], "tls": tls } } })),
        ("intentions.jwt", json!({ "intentions": { "jwt": [issuer] } })),
        ("telemetry.tracing.export", json!({ "telemetry": { "tracing": { "export": export } } })),
        ("telemetry.access_log.path", log(&missing)),
        ("telemetry.access_log.path", log(&folder.0.display().to_string())),
        ("admin.address", json!({ "admin": { "address": format!("unix:{missing}") } })),
        ("admin.address", json!({ "admin": { "address": format!("unix:{file}") } })),
        ("mesh.data_dir", mesh(&below_file)),
    ] {
        let (code, errors) = check(more);
        assert!(code == Some(1) && errors.contains(&format!("{key}: ")), "{key}: {code:?} {errors}");
    }
    let new_log = folder.0.join("access.log").display().to_string();
    assert_eq!(check(with(log(&new_log), mesh(&missing))), (Some(0), String::new()));
    assert_eq!(fs::read_dir(&folder.0).expect("a directory").count(), 1, "the check must create nothing");
}

#[tokio::test]
async fn the_list_of_routes_masks_substituted_targets() {
    let split = json!([
        { "service": "api", "weight": 1, "subset": { "version": "v1" } },
        { "service": "${env:SERVICE}", "weight": 1, "subset": { "a/b": "${env:TAG}" } },
    ]);
    let endpoints = json!({ "endpoints": ["127.0.0.1:9"] });
    let config = json!({
        "routes": [
            { "name": "one", "match": { "path": "/1" }, "service": "api", "subset": { "version": "${env:TAG}" } },
            { "name": "two", "split": split },
        ],
        "services": { "api": endpoints, "hush-api": endpoints },
    });
    let sidecar = Sidecar::start_with_environment(config, &[("SERVICE", "hush-api"), ("TAG", "hush")]).await;
    let routes = sidecar.admin_json("/v1/routes").await.to_string();
    assert!(!routes.contains("hush") && routes.contains(r#""version":"v1""#), "{routes}");
}
