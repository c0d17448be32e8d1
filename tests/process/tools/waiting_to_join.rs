//! `outrigger status` beside a sidecar that starts from variables, and still waits for the servers.

use std::{fs::File, process::Stdio};

use tokio::process::{Child, Command};

use crate::support::{eventually, machine::Machine, sidecar::binary};

fn run(machine: &Machine, variables: &[(&str, &str)]) -> Child {
    let mut command = Command::from(binary());
    command.arg("run").env_clear().envs(variables.iter().copied());
    command.env("OUTRIGGER_DIR", machine.path("state")).env("OUTRIGGER_ADDRESS", machine.ip.to_string());
    command.env("OUTRIGGER_PORT_OFFSET", machine.address(0).port().to_string());
    command.stdout(Stdio::null()).stderr(File::create(machine.path("log")).expect("create the log"));
    command.kill_on_drop(true).spawn().expect("start the sidecar")
}

/// Waits until `status` gives a reason that is also in the log.
async fn logged_reason(machine: &Machine) -> String {
    eventually("status has the reason of the log", async || {
        let reason = machine.output(&["status"]).await["reason"].as_str()?.to_owned();
        machine.log().contains(&reason).then_some(reason)
    })
    .await
}

#[tokio::test]
async fn a_container_names_the_server_that_it_waits_for_and_starts_when_that_is_back() {
    let mut server = Machine::init("s1", &[]).await;
    let (token, address) = (server.invite(&["web"]).await, server.address(15012).to_string());
    server.stop("TERM").await;
    let web = Machine::empty("web-1");
    let settings = serde_json::json!({
        "admin": { "address": web.address(15000) },
        "listeners": { "outbound": { "address": web.address(15001) } },
    });
    let settings = settings.to_string();
    let _sidecar = run(
        &web,
        &[("OUTRIGGER_JOIN", &address), ("OUTRIGGER_JOIN_TOKEN", &token), ("OUTRIGGER_SETTINGS", &settings)],
    );
    assert!(logged_reason(&web).await.contains(&address));
    assert_eq!(web.run(&["status", "--fail", "--quiet"]).await.code, 9);

    server.start().await;
    eventually("it is ready", async || (web.run(&["status", "--fail"]).await.code == 0).then_some(())).await;
}

#[tokio::test]
async fn a_pod_says_what_it_waits_for() {
    for kind in ["pod", "server"] {
        let pod = Machine::empty(kind);
        let variables = [
            ("OUTRIGGER_KUBERNETES", kind),
            ("OUTRIGGER_NAMESPACE", "shop"),
            ("OUTRIGGER_POD", "web-1"),
            ("OUTRIGGER_ACCOUNT", "web"),
            ("OUTRIGGER_JOIN", &pod.address(15012).to_string()),
            ("OUTRIGGER_ADMIN", &pod.address(15000).to_string()),
        ];
        let _sidecar = run(&pod, &variables);
        assert!(logged_reason(&pod).await.starts_with("waiting to join the mesh: "));
    }
}
