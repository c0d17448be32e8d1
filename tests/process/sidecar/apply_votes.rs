//! Who decides about `outrigger apply`: the permissions of the store, also in a dry run, and not the sidecars that are
//! dead or revoked. change_votes.rs has sidecars that hang.

use serde_json::json;

use crate::{
    dataplane::mtls::mtls_config,
    mesh::store::KEY,
    sidecar::state::{Pair, until_current},
    support::{
        Sidecar,
        authority::{Authority, CertDir},
        eventually,
        sidecar::{Directory, free_address, run, with},
    },
    tools::apply_files::{api, apply, keys, route, write},
};

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_dry_run_needs_the_permissions_of_the_real_run() {
    let secrets = Directory::new();
    let token = secrets.0.join("token").display().to_string();
    let created = String::from_utf8(run(&["token", "new", "--token-file", &token]).stdout).expect("UTF-8");
    let digest = created.split('"').nth(1).expect("a digest");
    let Pair { server, client, folder } = Pair::start(json!({ "admin": { "operator_token": digest } })).await;
    let rule = "intentions:\n  all: { source: anonymous, action: deny }\n";
    for document in [rule.to_owned(), format!("{rule}rollout: {{ name: first }}\n")] {
        let mesh = write(&folder, "a.yaml", document);
        for sidecar in [&server, &client] {
            for flags in [&["--dry-run"][..], &["--dry-run", "--force"], &[]] {
                let (code, output) = apply(sidecar, &mesh, flags);
                assert!(code == Some(6) && output.contains("operator token"), "{flags:?}: {output}");
            }
            let (code, output) = apply(sidecar, &mesh, &["--dry-run", "--token-file", &token]);
            assert_eq!(code, Some(0), "{output}");
        }
    }
    assert_eq!(keys(&server).await, "");
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_change_waits_until_a_killed_sidecar_is_known_to_be_dead() {
    let Pair { server, client, folder } = Pair::start(api()).await;
    until_current(&server, 2).await;
    client.signal("KILL");
    let (code, output) = apply(&server, &write(&folder, "a.yaml", route("a")), &[]);
    assert_eq!((code, &*keys(&server).await), (Some(0), "routes/a"), "{output}");
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_revoked_sidecar_has_no_vote() {
    let (authority, folder, gossip) = (Authority::new("mesh"), Directory::new(), free_address().to_string());
    let stolen = authority.service("shop");
    let certificates = [CertDir::for_service(&authority, "web"), CertDir::new(&stolen, &authority.root())];
    certificates[0].revoke(&authority.revoke(&[]));
    let mesh = |node: &str, bind: &str, join: &[&str]| json!({ "node": node, "bind": bind, "join": join, "gossip_key": KEY, "profile": "local", "data_dir": folder.0.join(node) });
    let store = json!({ "mode": "server", "bind": "127.0.0.1:0", "bootstrap_expect": 1, "data_dir": folder.0.join("store") });
    let server = with(api(), json!({ "mesh": mesh("server", &gossip, &[]), "store": store }));
    let server = Sidecar::start(mtls_config("web", &certificates[0], "strict", server)).await;
    let shop = json!({ "mesh": mesh("shop", "127.0.0.1:0", &[&gossip]), "store": { "bind": "127.0.0.1:0" } });
    let _shop = Sidecar::start(mtls_config("shop", &certificates[1], "strict", shop)).await;
    until_current(&server, 2).await;
    let files = write(&folder, "a.yaml", route("a"));
    assert!(apply(&server, &files, &["--dry-run"]).1.contains("1 of 1 other sidecar agrees"));

    certificates[0].revoke(&authority.revoke(&[stolen.serial]));
    eventually("the server has the revocation list", async || {
        let (code, output) = apply(&server, &files, &["--dry-run"]);
        assert_eq!(code, Some(0), "{output}");
        (!output.contains("other sidecars")).then_some(())
    })
    .await;
    assert_eq!(apply(&server, &files, &[]).0, Some(0));
    let members = server.admin_json("/v1/members").await;
    let states: Vec<_> =
        members["items"].as_array().expect("a list").iter().map(|item| &item["state"]).collect();
    assert_eq!(states, ["alive", "alive"]);
}
