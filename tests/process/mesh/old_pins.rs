//! Machines that join with a token from before rotations of the root.

use std::fs;

use serde_json::json;

use crate::support::{Sidecar, eventually, machine::Machine};

/// Takes the three steps, none of them by force.
pub(super) async fn rotate(server: &Machine) {
    for step in ["is trusted; root", "signs; root", "was removed"] {
        let taken = eventually(step, async || {
            Some(server.run(&["ca", "rotate", "--yes"]).await).filter(|outcome| outcome.code != 7)
        })
        .await;
        assert!(taken.code == 0 && taken.text.contains(step), "{taken:?}");
    }
}

#[tokio::test]
#[ignore = "full level: takes seconds with a store, and those tests take turns"]
async fn a_token_from_before_two_rotations_admits_a_machine_and_goes_to_no_other_mesh() {
    let (server, stranger) = (Machine::init("s1", &[]).await, Machine::init("other", &[]).await);
    let invitation = server.invite(&["web"]).await;
    let token = server.succeed(&["ca", "token", "create", "cart"]).await;
    let token = token.split(' ').find(|word| word.starts_with("ort1.")).unwrap();
    for machine in [&server, &server, &stranger] {
        rotate(machine).await;
    }

    let mut web = Machine::empty("web-1");
    let refused =
        web.try_set_up(&["join", &stranger.address(15012).to_string()], &["--token", &invitation]).await;
    assert!(refused.code == 6 && refused.text.contains("it was not sent"), "{refused:?}");
    assert!(!stranger.log().contains("rejected a request"));

    web.set_up(&["join", &server.address(15012).to_string()], &["--token", &invitation]).await;
    web.start().await;
    server.until_members(&["s1", "web-1"]).await;

    fs::write(web.path("cart.token"), token).unwrap();
    let ca = json!({
        "mode": "builtin", "dir": web.path("cart"), "servers": [server.address(15012)], "token_file": web.path("cart.token"),
    });
    let _cart =
        Sidecar::start(json!({ "service": { "name": "cart" }, "mtls": { "mode": "strict", "ca": ca } }))
            .await;
    assert!(
        web.path("cart/machine.key").exists() && server.succeed(&["ca", "status"]).await.contains("cart")
    );
    assert!(!server.log().contains("TLS handshake with a client"));
}
