//! `outrigger raft`: shows and manages the replicated store through the admin API of a sidecar.

mod disk;
mod membership;
mod snapshot;

use super::status::format_age;
use outrigger_api::{
    Received,
    store::{StoreMemberList, StoreReplica, StoreStatus},
};
use outrigger_console::{
    admin::{AdminError, QueryArgs},
    columns::{cell, format_columns, or_dash, wrap},
    exit,
    failure::{Failure, ensure},
};
use outrigger_types::counted;

/// Manage the servers of the store; back it up and restore it
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Exit codes: 0 success, 2 usage error, 4 cannot reach the sidecar, 5 the sidecar has no store, 6\n\
                  access denied, 9 the store has no quorum.\n\n\
                  Examples:\n  \
                  outrigger raft status\n  \
                  outrigger raft status -o json"
)]
pub(super) enum RaftCommand {
    /// Show the store from the view of this node: leader, voters, replication lag
    Status(QueryArgs),
    /// List the servers and the clients of the store, as seen by the leader
    Members(QueryArgs),
    /// Add a server to the store as a standby replica, which becomes a voter when one is needed
    Add(membership::AddArgs),
    /// Remove the replica of a server permanently
    Remove(membership::RemoveArgs),
    /// Transfer leadership to another voter
    TransferLeader(membership::TransferArgs),
    /// Save, inspect and restore snapshots of the store
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Show the state of a replica on disk; the sidecar must be stopped
    Inspect(disk::InspectArgs),
    /// Recover the store from one disk after most voters are permanently lost; the sidecar must be stopped
    Recover(disk::RecoverArgs),
}

/// Runs the command.
pub(super) fn raft(command: &RaftCommand) -> Result<(), Failure> {
    match command {
        RaftCommand::Status(args) => status(args),
        RaftCommand::Members(args) => args.show("/v1/raft/members", membership::format_table),
        RaftCommand::Add(args) => membership::send_command(&args.order, "add", Some(&args.node)),
        RaftCommand::Remove(args) => membership::remove(args),
        RaftCommand::TransferLeader(args) => {
            membership::send_command(&args.order, "transfer-leader", args.node.as_deref())
        }
        RaftCommand::Snapshot(args) => snapshot::snapshot(args),
        RaftCommand::Inspect(args) => disk::inspect(args),
        RaftCommand::Recover(args) => disk::recover(args),
    }
}

fn status(args: &QueryArgs) -> Result<(), Failure> {
    let status: Received<StoreStatus> = args.admin.get("/v1/raft")?;
    if status.role == "watcher" {
        return client_status(args, &status);
    }
    args.output.print(&status, |status| text(status));
    ensure(status.has_quorum != Some(false), exit::UNHEALTHY)
}

/// A node without a replica asks the leader, which only answers while it has a quorum.
fn client_status(args: &QueryArgs, status: &Received<StoreStatus>) -> Result<(), Failure> {
    let (has_quorum, servers) = match args.admin.get::<StoreMemberList>("/v1/raft/members") {
        Ok(mut list) => {
            list.items.retain(|member| matches!(&*member.role, "leader" | "voter" | "standby"));
            (true, membership::format_table(&list))
        }
        Err(AdminError::Rejected(500.., _)) => {
            let problem = "no leader answers this node, so its writes fail; see `outrigger status` here and on a server";
            (false, wrap("NO QUORUM  ", problem))
        }
        Err(error) => return Err(error.into()),
    };
    args.output.print(status, |status| text(status) + &servers);
    ensure(has_quorum, exit::UNHEALTHY)
}

/// Describes the loss of the quorum, if any.
fn lost_quorum(status: &StoreStatus) -> Option<String> {
    if status.has_quorum != Some(false) {
        return None;
    }
    let since = status.age_ms.map(|age| format!(" for {}", format_age(age / 1000)));
    let voters = match status.voters.len() {
        0 => "any voter".to_owned(),
        1 => "its only voter".to_owned(),
        count => format!("most of its {count} voters"),
    };
    Some(format!(
        "no contact with {voters}{}: writes through this node fail. Run this command on the other servers, which may \
         have a quorum, and restart those that are down; only if most are permanently lost, `outrigger raft recover` restores the store from one disk",
        since.unwrap_or_default()
    ))
}

fn text(status: &StoreStatus) -> String {
    let row = |replica: &StoreReplica, role: &str| {
        // Without a quorum, the last leader is not a leader any more.
        let is_leader = status.leader.as_ref() == Some(&replica.id) && status.has_quorum != Some(false);
        let role = if is_leader { "leader" } else { role }.to_owned();
        let zone = cell(replica.zone.as_deref().unwrap_or_default());
        [cell(&replica.node), role, cell(&replica.address), zone, or_dash(replica.lag), cell(&replica.id)]
    };
    let voters = status.voters.iter().map(|voter| row(voter, "voter"));
    let rows: Vec<_> = voters.chain(status.standbys.iter().map(|standby| row(standby, "standby"))).collect();
    let (role, store) = (cell(&status.role), cell(status.store.as_deref().unwrap_or_default()));
    let epoch = status.epoch.unwrap_or_default();
    let mut output = if role == "watcher" {
        format!("this node is a client of store {store}, epoch {epoch}, and has no replica\n")
    } else {
        let is = if role == "leader" && status.has_quorum == Some(false) { "was" } else { "is" };
        let StoreStatus { term, revision, keys, .. } = status;
        format!(
            "this node {is} {role} in store {store}, epoch {epoch}, term {term}, revision {revision}, {}\n",
            counted(keys, "key")
        )
    };
    if let Some(problem) = lost_quorum(status) {
        output.push_str(&wrap("NO QUORUM  ", &problem));
    }
    if let Some(away) = &status.away {
        output.push_str(&wrap("NO DISK  ", &format!("requests go to the other servers: {}", away.why)));
    }
    if let Some(failure) = &status.failure {
        output.push_str(&wrap("FAILED  ", failure));
    }
    if !rows.is_empty() {
        output.push_str(&format_columns(["NODE", "ROLE", "ADDRESS", "ZONE", "LAG", "ID"], rows));
    }
    output
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    fn text(status: &Value) -> String {
        super::text(&serde_json::from_value(status.clone()).unwrap())
    }

    #[test]
    fn a_store_without_a_quorum_is_shown_without_a_leader() {
        let voter = json!({ "id": "02", "node": "b", "address": "10.0.0.1:7947", "zone": null, "lag": null });
        let status = json!({
            "role": "follower", "store": "00ff", "epoch": 0, "leader": "02", "term": 3, "revision": 7, "keys": 2,
            "has_quorum": false, "age_ms": 75_000, "voters": [voter], "standbys": [],
        });
        let output = text(&status);
        assert!(output.contains("\nNO QUORUM  no contact with its only voter for 1m: "), "{output}");
        assert!(output.contains("b     voter  10.0.0.1:7947"), "{output}");
    }

    #[test]
    fn a_server_without_its_disk_says_why() {
        let away = json!({ "trouble": "full", "why": "raft.redb: no room" });
        let output = text(&json!({ "role": "searching", "store": "00ff", "away": away }));
        assert!(
            output.contains("\nNO DISK  requests go to the other servers: raft.redb: no room\n"),
            "{output}"
        );
    }

    #[test]
    fn a_node_without_a_replica_says_so() {
        let output =
            text(&json!({ "role": "watcher", "store": "00ff", "epoch": 0, "revision": 0, "keys": 0 }));
        assert!(output.contains("has no replica") && !output.contains("0 keys"), "{output}");
    }

    #[test]
    fn the_leader_is_shown_among_the_voters() {
        let replica = |id: &str, node: &str, lag: Option<u64>| json!({ "id": id, "node": node, "address": "10.0.0.1:7947", "zone": null, "lag": lag });
        let status = json!({
            "role": "leader", "store": "00ff", "epoch": 0, "leader": "02", "term": 3, "revision": 7, "keys": 2, "failure": null,
            "voters": [replica("01", "a", Some(0)), replica("02", "b", Some(0))],
            "standbys": [replica("03", "c", None)],
        });
        let expected = "\
this node is leader in store 00ff, epoch 0, term 3, revision 7, 2 keys
NODE  ROLE     ADDRESS        ZONE  LAG  ID
a     voter    10.0.0.1:7947  -     0    01
b     leader   10.0.0.1:7947  -     0    02
c     standby  10.0.0.1:7947  -     -    03
";
        assert_eq!(text(&status), expected);
    }
}
