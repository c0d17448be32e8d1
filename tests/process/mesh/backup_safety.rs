//! A backup is encrypted and whole, or it is a failure of which the servers know. `backup.rs` restores backups.

use std::{fs, path::Path};

use crate::support::{
    backups::RECIPIENT,
    eventually,
    machine::{Machine, request},
    sidecar::Directory,
};

const VALUE: &str = "a-value-of-the-store";
const LAST_SUCCESS: &str = "outrigger_backup_last_success_timestamp_seconds";

async fn server_with_value() -> Machine {
    let server = Machine::init("server", &[]).await;
    eventually("the store takes a write", async || {
        (server.run(&["kv", "put", "colour", VALUE]).await.code == 0).then_some(())
    })
    .await;
    server
}

fn path_in(directory: &Directory, name: &str) -> String {
    directory.0.join(name).display().to_string()
}

async fn download(server: &Machine) -> (u16, Vec<u8>) {
    let token = format!("authorization: Bearer {}\r\n", server.read("operator.token").trim());
    let response = request(server.address(15000), None, "GET /v1/raft/snapshot", &token, "").await;
    (response.status, response.body.data.to_vec())
}

async fn last_success(server: &Machine) -> Option<f64> {
    let metrics = server.admin("GET", "/metrics", "").await.text();
    metrics.lines().find_map(|line| line.strip_prefix(LAST_SUCCESS)?.trim().parse().ok())
}

async fn until_gone(server: &Machine, condition: &str) {
    eventually(&format!("{condition} ends"), async || {
        server.condition(condition).await.is_none().then_some(())
    })
    .await;
}

#[tokio::test]
async fn no_backup_is_saved_before_the_named_command_has_made_a_recovery_key() {
    let safe = Directory::new();
    let server = server_with_value().await;
    let backup = path_in(&safe, "backup");
    let key = path_in(&safe, "recovery.key");

    for options in [&[][..], &["--store-only"], &["--stale"]] {
        let refused = server.run(&[&["raft", "snapshot", "save", &backup], options].concat()).await;
        assert!(refused.code == 7 && refused.text.contains("raft snapshot new-key"), "{refused:?}");
    }
    assert_eq!(download(&server).await.0, 409);
    assert_eq!(fs::read_dir(&safe.0).unwrap().count(), 0);
    let warning = eventually("the server warns", async || server.condition("backup-failed").await).await;
    assert!(warning.contains("recovery key"), "{warning}");

    server.succeed(&["raft", "snapshot", "new-key", &key]).await;
    server.succeed(&["raft", "snapshot", "save", &backup]).await;

    let downloaded = path_in(&safe, "downloaded");
    fs::write(&downloaded, download(&server).await.1).unwrap();
    for file in [&backup, &downloaded] {
        assert!(!String::from_utf8_lossy(&fs::read(file).unwrap()).contains(VALUE), "{file}");
        assert_eq!(server.run(&["raft", "snapshot", "inspect", file]).await.code, 2);
        server.succeed(&["raft", "snapshot", "inspect", file, "--recovery-key", &key]).await;
    }
    until_gone(&server, "backup-failed").await;
    assert!(last_success(&server).await > Some(0.0));
}

#[tokio::test]
async fn only_a_server_without_a_key_gets_one_and_never_among_its_own_files() {
    let safe = Directory::new();
    let server = Machine::init("server", &[]).await;
    let member = server.let_join(&["api"], "api-1", &[]).await;
    let new_key = async |machine: &Machine, file: &str| {
        let before = machine.read("outrigger.yaml");
        let code = machine.run(&["raft", "snapshot", "new-key", file]).await.code;
        assert_eq!(code == 0, Path::new(file).exists());
        assert_eq!(code == 0, machine.read("outrigger.yaml") != before);
        code
    };

    assert_eq!(new_key(&member, &path_in(&safe, "of-member")).await, 7);
    assert_eq!(new_key(&server, &server.path("recovery.key").display().to_string()).await, 2);
    assert_eq!(new_key(&server, &path_in(&safe, "first")).await, 0);
    assert_eq!(new_key(&server, &path_in(&safe, "second")).await, 7);
}

#[tokio::test]
async fn a_mistyped_recipient_makes_the_file_invalid_and_no_backup_then_lacks_the_server() {
    let safe = Directory::new();
    let server = server_with_value().await;
    let backup = path_in(&safe, "backup");
    server.use_recovery_key().await;

    let other = if RECIPIENT.ends_with('q') { "p" } else { "q" };
    let mistyped = format!("{}{other}", &RECIPIENT[..RECIPIENT.len() - 1]);
    server.edit(|text| text.replace(RECIPIENT, &mistyped));

    let checked = server.run(&["check"]).await;
    assert!(checked.code == 3 && checked.text.contains("mistyped"), "{checked:?}");
    assert_eq!(server.run(&["raft", "snapshot", "save", &backup]).await.code, 1);
    assert!(!Path::new(&backup).exists());
    eventually("the server warns", async || server.condition("backup-failed").await).await;
}

#[tokio::test]
async fn a_backup_that_would_lack_a_key_of_the_server_fails_unless_that_is_accepted() {
    let safe = Directory::new();
    let server = server_with_value().await;
    server.use_recovery_key().await;
    let outside = path_in(&safe, "gossip.key");
    fs::copy(server.path("gossip.key"), &outside).unwrap();
    server.edit(|text| text.replace(&server.path("gossip.key").display().to_string(), &outside));
    let with_host = "\nservice:\n  tags: { host: \"${file:/proc/sys/kernel/hostname}\" }\n";
    server.edit(|text| text.replace("\nservice:\n", with_host));
    let backup = path_in(&safe, "backup");

    let refused = server.run(&["raft", "snapshot", "save", &backup]).await;
    // Only the key: the machine of a restore has a name of its own.
    let only_the_key = format!("the backup would lack {outside} hint:");
    assert!(refused.code == 1 && refused.text.contains(&only_the_key), "{refused:?}");
    assert!(!Path::new(&backup).exists());

    server.succeed(&["raft", "snapshot", "save", &backup, "--allow-incomplete"]).await;
}

#[tokio::test]
async fn a_job_that_stops_is_reported_also_after_a_restart() {
    let safe = Directory::new();
    let mut server = server_with_value().await;
    server.save_backup(&path_in(&safe, "first")).await;
    let saved =
        eventually("the metric has the backup", async || last_success(&server).await.filter(|at| *at > 0.0))
            .await;
    assert_eq!(server.condition("backup-overdue").await, None);

    server.stop("TERM").await;
    server.edit(|text| text.replace("  mode: server\n", "  mode: server\n  backup_interval: 1s\n"));
    server.start().await;

    eventually("the backup is overdue", async || server.condition("backup-overdue").await).await;
    assert_eq!(last_success(&server).await, Some(saved));
}
