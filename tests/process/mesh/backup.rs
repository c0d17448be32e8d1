//! `outrigger raft snapshot save` and `restore` with the servers of a mesh from `init` and `join`.

use std::{fs, os::unix::fs::PermissionsExt as _};

use crate::support::{backups::key_for, eventually, machine::Machine, sidecar::Directory};

/// Repeats a command until the store serves it.
async fn insist(machine: &Machine, command: &[&str]) -> String {
    let attempt = async || Some(machine.run(command).await).filter(|outcome| outcome.code == 0);
    eventually(&format!("{}: {command:?}", machine.node), attempt).await.text
}

/// A restored server finds a member only by the address that its backup has.
async fn wait_until_remembered(server: &Machine, member: &Machine) {
    eventually("the server remembers the member", async || {
        server.read("mesh/members").contains(&member.address(7946).to_string()).then_some(())
    })
    .await;
}

async fn save(server: &Machine, safe: &Directory, name: &str) -> String {
    let file = safe.0.join(name).display().to_string();
    let printed = server.save_backup(&file).await;
    assert!(printed.contains("encrypted for 1 recovery key") && !printed.contains("warning"), "{printed}");
    file
}

/// Kills the server, empties its disk, and starts it from `backup`.
async fn restore_on_empty_disk(server: &mut Machine, backup: &str) {
    server.stop("KILL").await;
    fs::remove_dir_all(server.path("")).unwrap();
    let printed = server.succeed_restoring(backup, &[]).await;
    assert!(printed.contains("entries of the backup"), "{printed}");
    server.launch().await;
}

/// Writes a rule on the server, and waits until `member` has exactly the rules `expected`.
async fn deny(server: &Machine, caller: &str, member: &Machine, expected: &[&str]) {
    insist(server, &["intentions", "deny", caller, "--to", "api", "--wait", "0s"]).await;
    eventually(&format!("{} denies {expected:?}", member.node), async || {
        let listed = member.json("/v1/intentions").await["items"].to_string();
        let callers = ["saved", "first", "second", "third", "fourth"];
        callers.iter().filter(|caller| listed.contains(*caller)).eq(expected).then_some(())
    })
    .await;
}

async fn epoch(machine: &Machine) -> u64 {
    machine.json("/v1/raft").await["epoch"].as_u64().unwrap()
}

/// Restores `backup` of `original` on another machine, and starts that.
async fn restored_beside(original: &Machine, backup: &str) -> Machine {
    let mut server = Machine::empty("server");
    server.succeed_restoring(backup, &[]).await;
    server.edit(|text| text.replace(&format!("{}:", original.ip), &format!("{}:", server.ip)));
    server.launch().await;
    server
}

#[tokio::test]
#[ignore = "full level: waits until a member is suspected"]
async fn a_restored_server_takes_the_place_of_a_silent_one_for_good_but_not_of_one_that_answers() {
    let safe = Directory::new();
    let old = Machine::init("server", &[]).await;
    let member = old.admit(&["api"], "api-1", &[]).await;
    deny(&old, "saved", &member, &["saved"]).await;
    wait_until_remembered(&old, &member).await;
    let backup = save(&old, &safe, "backup").await;

    let mut rehearsal = restored_beside(&old, &backup).await;
    eventually("the rehearsal steps back", async || rehearsal.condition("member-is-copy").await).await;
    deny(&old, "first", &member, &["saved", "first"]).await;
    rehearsal.stop("KILL").await;

    old.signal("STOP");
    let restored = restored_beside(&old, &backup).await;
    // The member keeps the rule that is newer than the backup.
    deny(&restored, "second", &member, &["saved", "first", "second"]).await;
    insist(&restored, &["intentions", "deny", "second", "--to", "api"]).await;
    old.signal("CONT");
    eventually("the old server steps back", async || old.condition("member-is-copy").await).await;
    assert_ne!(old.run(&["intentions", "deny", "third", "--to", "api"]).await.code, 0);
    deny(&restored, "fourth", &member, &["saved", "first", "second", "fourth"]).await;
    assert_eq!(restored.condition("member-is-copy").await, None);
}

#[tokio::test]
async fn one_file_brings_back_a_server_in_another_directory_and_at_another_address() {
    let safe = Directory::new();
    let mut lost = Machine::init("server", &[]).await;
    let member = lost.admit(&["api"], "api-1", &[]).await;
    deny(&lost, "saved", &member, &["saved"]).await;
    wait_until_remembered(&lost, &member).await;
    fs::write(lost.path("identity/added-later"), "kept").unwrap();
    let backup = save(&lost, &safe, "backup").await;
    assert_eq!(fs::metadata(&backup).unwrap().permissions().mode() & 0o777, 0o600);
    assert_eq!(lost.run(&["raft", "snapshot", "save", &backup]).await.code, 1);
    assert_eq!(lost.restore_backup(&backup, &["--accept-data-loss"]).await.code, 7);
    let key = key_for(&backup);
    let extract =
        ["raft", "snapshot", "inspect", &backup, "--recovery-key", &key, "--extract", "operator.token"];
    let token = lost.succeed(&extract).await;
    assert_eq!(token, lost.read("operator.token").trim());
    lost.stop("KILL").await;

    let mut server = Machine::empty("server");
    server.succeed_restoring(&backup, &[]).await;
    assert_eq!(server.read("identity/added-later"), "kept");
    server.edit(|text| text.replace(&format!("{}:", lost.ip), &format!("{}:", server.ip)));
    drop(lost);
    server.start().await;
    deny(&server, "first", &member, &["saved", "first"]).await;
    insist(&member, &["cert", "renew"]).await;
    let second = server.admit(&["--server"], "second", &[]).await;
    deny(&server, "second", &second, &["saved", "first", "second"]).await;
}

#[tokio::test]
async fn a_disk_with_its_files_gets_only_the_store_and_another_machine_saves_only_the_store() {
    let safe = Directory::new();
    let mut server = Machine::init("server", &[]).await;
    insist(&server, &["kv", "put", "colour", "red"]).await;
    let backup = save(&server, &safe, "backup").await;
    let store_only = safe.0.join("store").display().to_string();
    let admin = server.address(15000).to_string();
    let token = server.path("operator.token").display().to_string();
    let elsewhere = Machine::empty("desk");
    let from_afar = ["raft", "snapshot", "save", &store_only, "-a", &admin, "--token-file", &token];
    assert_eq!(elsewhere.run(&from_afar).await.code, 1);
    elsewhere.succeed(&[&from_afar[..], &["--store-only"]].concat()).await;
    let inspect = ["raft", "snapshot", "inspect", &store_only, "--recovery-key", &key_for(&store_only)];
    let printed = elsewhere.succeed(&inspect).await;
    assert!(printed.contains("has only the store"), "{printed}");
    server.succeed(&["kv", "put", "colour", "blue"]).await;
    server.succeed(&["cert", "renew"]).await;
    server.stop("KILL").await;

    fs::remove_file(server.path("operator.token")).unwrap();
    server.edit(|text| text.replace(&format!("advertise: \"{}:", server.ip), "advertise: \"192.0.2.1:"));
    let files =
        || ["identity/current/tls.crt", "ca/ca.state", "operator.token"].map(|name| server.read(name));
    let before = files();
    assert_eq!(server.restore_backup(&backup, &[]).await.code, 7);
    let printed = server.succeed_restoring(&backup, &["--accept-data-loss"]).await;
    assert!(printed.contains("`mesh.advertise` is 192.0.2.1, which this machine does not have"), "{printed}");
    assert_eq!(files(), before);
    server.edit(|text| text.replace("192.0.2.1", &server.ip.to_string()));
    server.launch().await;
    assert_eq!(insist(&server, &["kv", "get", "colour"]).await, "red");
}

#[tokio::test]
async fn members_follow_each_restore_of_the_same_backup_and_keep_their_rules() {
    let safe = Directory::new();
    let mut server = Machine::init("server", &[]).await;
    let mut member = server.admit(&["api"], "api-1", &[]).await;
    deny(&server, "saved", &member, &["saved"]).await;
    wait_until_remembered(&server, &member).await;
    let backup = save(&server, &safe, "backup").await;
    let mut denied = vec!["saved"];
    for (caller, expected_epoch) in [("first", 1), ("second", 2), ("third", 3)] {
        restore_on_empty_disk(&mut server, &backup).await;
        denied.push(caller);
        deny(&server, caller, &member, &denied).await;
        // The member uses an epoch at once, but reports it only when that is on its disk.
        let has_epoch = async || (epoch(&member).await == expected_epoch).then_some(());
        eventually(&format!("the member reports epoch {expected_epoch}"), has_epoch).await;
    }

    // The server cannot learn of the epoch of a member that is off.
    member.stop("TERM").await;
    restore_on_empty_disk(&mut server, &backup).await;
    insist(&server, &["kv", "put", "colour", "red"]).await;
    assert_eq!(epoch(&server).await, 1);
    member.launch().await;
    denied.push("fourth");
    deny(&server, "fourth", &member, &denied).await;
}

#[tokio::test]
async fn a_restore_on_an_empty_disk_is_refused_while_another_server_runs() {
    let safe = Directory::new();
    let mut lost = Machine::init("s1", &[]).await;
    let mut other = lost.admit(&["--server"], "s2", &[]).await;
    let address = other.address(7946).to_string();
    crate::support::wait_until("the record has both", || lost.read("identity/trust.json").contains(&address))
        .await;
    let backup = save(&lost, &safe, "backup").await;
    lost.stop("KILL").await;
    let empty = Machine::empty("s1");
    let refused = empty.restore_backup(&backup, &[]).await;
    assert!(refused.code == 7 && refused.text.contains("`s2`"), "{refused:?}");
    other.stop("KILL").await;
    empty.succeed_restoring(&backup, &[]).await;
}
