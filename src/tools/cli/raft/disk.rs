//! `outrigger raft inspect` and `recover`: work on the disk of a stopped server.

use std::{
    io::ErrorKind,
    path::{Path, PathBuf},
};

use crate::recovery::{self, Disk, DiskError, OtherVoter, VoterProbe};
use outrigger_console::{
    columns::{format_columns, or_dash},
    exit,
    failure::{Failure, context},
    layout::Layout,
    output::{Output, note_text},
    secrets,
};
use outrigger_store::{NewEpoch, Position, StoreKey, StoreKeys};
use outrigger_types::counted;

/// Show the state of a replica on disk
#[derive(clap::Args, Debug)]
pub(crate) struct InspectArgs {
    /// Configuration file of the server
    #[arg(short, long, value_name = "FILE", default_value_os_t = Layout::find(None).file())]
    config: PathBuf,
    /// Data directory (`store.data_dir`) or a copy of it, instead of a configuration file
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    data_dir: Option<PathBuf>,
    /// File with a key that decrypts the records (`store.encryption_key`)
    #[arg(long, value_name = "FILE", requires = "data_dir")]
    key_file: Vec<PathBuf>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// Recover the store from the disk of one server after most voters are permanently lost
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Stop the sidecar first. Entries that only the other servers had are lost. Run `outrigger raft\n\
                  inspect` on all remaining disks and choose the one with the highest last term, then the highest\n\
                  last entry. Without --accept-data-loss the command only inspects and changes nothing.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid configuration, 5 no log found, 7\n\
                  refused: a quorum may be alive, another server has a newer log, or the data loss was not\n\
                  accepted.\n\n\
                  Examples:\n  \
                  outrigger raft recover -c /etc/outrigger/outrigger.yaml\n  \
                  outrigger raft recover -c /etc/outrigger/outrigger.yaml --accept-data-loss"
)]
pub(crate) struct RecoverArgs {
    /// Configuration file of the server
    #[arg(short, long, value_name = "FILE", default_value_os_t = Layout::find(None).file())]
    config: PathBuf,
    /// Accept that entries that only the other servers had are lost
    #[arg(long)]
    accept_data_loss: bool,
    /// Name or ID of a permanently lost voter. If a server now responds at the address of that voter, the command ignores it
    #[arg(long, value_name = "NODE")]
    gone: Vec<String>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// Maximum size of a key file.
const MAX_KEY: u64 = 1024;

pub(super) fn inspect(args: &InspectArgs) -> Result<(), Failure> {
    let position = match &args.data_dir {
        Some(directory) => recovery::position(directory, &read_keys(&args.key_file)?)?,
        None => Disk::from_config(&args.config)?.position()?,
    };
    args.output.print(&position, text);
    Ok(())
}

pub(super) fn recover(args: &RecoverArgs) -> Result<(), Failure> {
    let disk = Disk::from_config(&args.config)?;
    let position = disk.position()?;
    let others = disk.probe_voters(&position, &args.gone)?;
    note_text(&format!("{}\n{}", text(&position), format_voters(&disk, &position, &others)));
    check_recoverable(&position, &others)?;
    if !args.accept_data_loss {
        let error = "nothing was changed: entries that only the other servers have would be lost";
        return Err(Failure::new(exit::CONFLICT, error).with_hint(
            "inspect the remaining disks (outrigger raft inspect), then run this command with --accept-data-loss on the \
             server with the most recent log",
        ));
    }
    args.output.print(&disk.recover()?, format_recovered);
    Ok(())
}

/// Returns an error if recovery is not safe.
fn check_recoverable(position: &Position, others: &[OtherVoter]) -> Result<(), Failure> {
    let refused = |error: String, hint| Err(Failure::new(exit::CONFLICT, error).with_hint(hint));
    let may_be_alive = |other: &&OtherVoter| match &other.probe {
        VoterProbe::Found(status) => status.is_replica_of(position.store.as_deref()),
        VoterProbe::Unidentified(_) => true,
        VoterProbe::AnotherNode | VoterProbe::Unreachable(_) | VoterProbe::DeclaredLost => false,
    };
    let (alive, total) = (others.iter().filter(may_be_alive).count() + 1, position.voters.len());
    let quorum = total / 2 + 1;
    if total > 0 && alive >= quorum {
        return refused(
            format!(
                "{alive} of {} may be alive, including this one; the quorum is {quorum}: start this sidecar",
                counted(total, "voter")
            ),
            "if the servers at these addresses are not the old voters, pass the lost voters with --gone",
        );
    }
    let is_ahead = |other: &&OtherVoter| {
        matches!(&other.probe, VoterProbe::Found(status) if status.is_replica_of(position.store.as_deref())
            && status.is_ahead_of(position.last_term, position.last_index))
    };
    match others.iter().find(is_ahead) {
        Some(other) => refused(
            format!("{} is alive and has newer log entries", other.voter.node),
            "stop that server and recover from its disk; if it is unusable, pass it with --gone",
        ),
        None => Ok(()),
    }
}

fn format_voters(disk: &Disk, position: &Position, others: &[OtherVoter]) -> String {
    let own = disk.node().1;
    let rows = position.voters.iter().map(|voter| {
        let other = others.iter().find(|other| other.voter.number == voter.number);
        let found = match other.map(|other| &other.probe) {
            _ if voter.number == own => "this disk".to_owned(),
            Some(VoterProbe::Found(status)) => {
                format!("alive: last entry {}, revision {}", status.last_log, status.revision)
            }
            Some(VoterProbe::Unidentified(what)) => what.clone(),
            Some(VoterProbe::AnotherNode) => "gone: replaced by another node".to_owned(),
            Some(VoterProbe::Unreachable(reason)) => format!("no response ({reason})"),
            Some(VoterProbe::DeclaredLost) | None => "gone (--gone)".to_owned(),
        };
        [voter.node.clone(), voter.address.to_string(), voter.id.clone(), found]
    });
    format_columns(["VOTER", "ADDRESS", "ID", "FOUND"], rows)
}

fn text(position: &Position) -> String {
    let Position { last_index, last_term, committed, snapshot, vote_term, digest, .. } = position;
    let Position { revision, keys, bytes, .. } = position;
    let name = |id: &String| {
        position.voters.iter().find(|voter| voter.id == *id).map_or(id, |voter| &voter.node).clone()
    };
    let rows = [
        ("mesh", or_dash(position.cluster.as_deref())),
        ("node", or_dash(position.id.as_deref())),
        ("store", format!("{}, epoch {}", or_dash(position.store.as_deref()), or_dash(position.epoch))),
        ("last entry", format!("{last_index} of term {last_term}")),
        ("committed", format!("up to {committed}, as far as known")),
        ("snapshot", format!("up to {snapshot}")),
        ("vote", format!("term {vote_term}, for {}", or_dash(position.voted_for.as_ref().map(name)))),
        ("state", format!("revision {revision}, {}, {}", counted(keys, "key"), counted(bytes, "byte"))),
        ("digest", digest.clone()),
    ];
    rows.iter().map(|(name, value)| format!("{name:<11} {value}\n")).collect()
}

pub(super) fn format_recovered(renewed: &NewEpoch) -> String {
    let kept = renewed
        .kept
        .as_ref()
        .map(|log| format!("the old log is kept: {}\n", log.display()))
        .unwrap_or_default();
    format!(
        "store {} recovered in epoch {}, at revision {}, with {}\n\
         {kept}next: start this sidecar, for example with `systemctl start outrigger`.\n\
         On each other server: if its disk is new or empty, start it;\n\
         if it has its old data, start it, and start it again when its log asks for it\n",
        renewed.store,
        renewed.epoch,
        renewed.revision,
        counted(renewed.keys, "key")
    )
}

fn read_keys(files: &[PathBuf]) -> Result<StoreKeys, Failure> {
    let keys = files.iter().map(|file| read_key(file)).collect::<Result<Vec<_>, _>>()?;
    // Records from before encryption was enabled are readable, too; this command writes nothing.
    Ok(StoreKeys { keys, reads_plain: true })
}

fn read_key(file: &Path) -> Result<StoreKey, Failure> {
    let text = secrets::read(file, MAX_KEY).map_err(context(format!("cannot read {}", file.display())))?;
    StoreKey::parse(&text).ok_or_else(|| {
        Failure::failed(format!("{} does not contain a key of 64 hexadecimal digits", file.display()))
    })
}

impl From<DiskError> for Failure {
    fn from(error: DiskError) -> Self {
        let (code, hint) = match &error {
            DiskError::Invalid(_) => (exit::INVALID, None),
            DiskError::Log { source, .. } if source.kind() == ErrorKind::NotFound => (exit::NOT_FOUND, None),
            DiskError::Log { source, .. } if source.kind() == ErrorKind::ResourceBusy => (
                exit::CONFLICT,
                Some("stop the sidecar first, or use `outrigger raft status` while it is running"),
            ),
            DiskError::Unreadable { .. }
            | DiskError::NoServer
            | DiskError::NoNodeId(_)
            | DiskError::DataDir(_)
            | DiskError::Log { .. }
            | DiskError::Runtime(_) => (exit::FAILED, None),
        };
        Self::new(code, error.to_string().trim_end()).with_hint(hint)
    }
}
