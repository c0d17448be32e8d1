//! `outrigger raft snapshot restore`: puts back the store, and the files of the server that the disk lacks.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use serde::Serialize;

use super::inspect::{Backup, BackupArgs};
use crate::{
    backup::{ServerFiles, Unpacked},
    raft::disk::format_recovered,
    recovery::{Disk, DiskError},
};
use outrigger_config::{self as config, FileSource, ProcessEnvironment, is_name};
use outrigger_console::{
    admin::printable_lines,
    exit,
    failure::Failure,
    layout::{DIR_VARIABLE, Layout},
    output::{Output, note, note_text},
};
use outrigger_net::is_local_ip;
use outrigger_store::{Archive, NewEpoch};

#[derive(clap::Args, Debug)]
#[command(
    after_help = "The whole mesh returns to the store of the backup, so do not use this for one lost server of several.\n\
                  A disk that has the files of its server keeps them. Backups of earlier releases have only the store:\n\
                  unpack their tar file first.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid configuration, 7 refused: the sidecar is\n\
                  running, the disk has files of another one, or the data loss was not accepted."
)]
pub(crate) struct RestoreArgs {
    /// Configuration file of the server whose disk is restored. Default: /etc/outrigger/outrigger.yaml
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Keep all files below this directory. Default: the variable OUTRIGGER_DIR
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    dir: Option<PathBuf>,
    /// Restore the sidecar of the systemd unit outrigger@NAME
    #[arg(long, value_name = "NAME", conflicts_with_all = ["config", "dir"], value_parser = instance_name)]
    instance: Option<String>,
    /// Accept the loss of all writes since the backup; required if the disk has a log, or another server runs
    #[arg(long)]
    accept_data_loss: bool,
    #[command(flatten)]
    backup: BackupArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// The result of a restore.
#[derive(Serialize)]
struct Restored {
    #[serde(flatten)]
    store: NewEpoch,
    /// The files and directories that the disk lacked.
    files: Vec<PathBuf>,
}

pub(super) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let backup = Backup::read(&args.backup)?;
    let file = configuration_file(args, backup.server.as_ref())?;
    note_text(&printable_lines(&backup.summary().text()));
    let disk = Disk::from_config(&file);
    let is_empty = !file.exists() || matches!(disk, Err(DiskError::NoNodeId(_)));
    let restored = match backup.server.as_ref().zip(layout_of(&file)).filter(|_| is_empty) {
        Some((server, layout)) => restore_server(args, server, &layout, &backup.store)?,
        None => {
            let hint = (!file.exists())
                .then_some("the file has only the store: first put back the files of the server");
            let disk = disk
                .map_err(|error| Failure::from(error).with_hint(hint.filter(|_| backup.server.is_none())))?;
            Restored { store: restore_store(args, &disk, &backup.store)?, files: Vec::new() }
        }
    };
    args.output.print(&restored, text);
    if !backup.store.is_continued_by(&restored.store) {
        note_text(
            "warning: this disk had another store, whose ID is kept; members of the snapshot's store will not follow it\n  \
             help: for those members, move `store.data_dir` away and restore again\n",
        );
    }
    warn_of_missing_addresses(&file);
    Ok(())
}

/// Returns where the configuration is, or is to be. A backup can choose only among the usual places.
fn configuration_file(args: &RestoreArgs, server: Option<&ServerFiles>) -> Result<PathBuf, Failure> {
    if let Some(file) = &args.config {
        return Ok(std::path::absolute(file).unwrap_or_else(|_| file.clone()));
    }
    let dir =
        args.instance.as_ref().map(|name| Layout::instances_dir().join(name)).or_else(|| args.dir.clone());
    let found = Layout::find(dir.as_deref()).file();
    let is_chosen = dir.is_some() || std::env::var_os(DIR_VARIABLE).is_some_and(|dir| !dir.is_empty());
    let Some(former) = server.map(ServerFiles::layout).filter(|_| !is_chosen) else { return Ok(found) };
    let instance = former.state.strip_prefix(Layout::instances_dir()).ok().and_then(Path::to_str);
    if instance.is_some_and(|name| instance_name(name).is_ok()) {
        return Ok(Layout::below(&former.state).file());
    }
    if found.exists() {
        return Ok(found);
    }
    if [Layout::system(), Layout::container()].contains(&former) {
        return Ok(former.file());
    }
    let error =
        format!("nothing was changed: the server had its files in {:?}", former.state.to_string_lossy());
    Err(Failure::new(exit::USAGE, error)
        .with_hint("name their place with --dir DIR, --instance NAME or --config FILE"))
}

/// Returns the directories that belong to a configuration with the usual name.
fn layout_of(file: &Path) -> Option<Layout> {
    [Layout::system(), Layout::below(file.parent()?)].into_iter().find(|layout| layout.file() == file)
}

fn restore_server(
    args: &RestoreArgs,
    server: &ServerFiles,
    layout: &Layout,
    store: &Archive,
) -> Result<Restored, Failure> {
    let has_configuration = layout.file().exists();
    let mut unpacked = Unpacked::begin(server, layout)?;
    let disk = Disk::from_config(&unpacked.configuration())?;
    let (node, id) = disk.node();
    // A configuration from the backup may take its name from the host, which is a new one.
    if id != server.id || (has_configuration && node != server.node) {
        let error = format!(
            "nothing was changed: this disk has files of another sidecar than `{}`",
            server.node.escape_debug()
        );
        return Err(Failure::new(exit::CONFLICT, error).with_hint("move them away, and repeat the command"));
    }
    unpacked.add_store(disk.directory())?;
    let store = restore_store(args, &disk, store)?;
    Ok(Restored { store, files: unpacked.commit()? })
}

fn restore_store(args: &RestoreArgs, disk: &Disk, store: &Archive) -> Result<NewEpoch, Failure> {
    if disk.has_log()? && !args.accept_data_loss {
        let error = "nothing was changed: the disk has a log, and writes since the snapshot would be lost";
        return Err(Failure::new(exit::CONFLICT, error)
            .with_hint("stop all clients that write, then repeat the command with --accept-data-loss"));
    }
    let running = if args.accept_data_loss { Vec::new() } else { disk.running_servers()? };
    if !running.is_empty() {
        let error = format!(
            "nothing was changed: other servers still run ({}), and would lose all writes since the backup",
            running.join(", ")
        );
        return Err(Failure::new(exit::CONFLICT, error).with_hint(
            "replace one lost server with `outrigger invite --server`; to take the whole mesh back, stop them, or add \
             --accept-data-loss",
        ));
    }
    Ok(disk.restore(store)?)
}

fn text(restored: &Restored) -> String {
    let mut lines: Vec<String> =
        restored.files.iter().map(|path| format!("restored {}\n", path.display())).collect();
    if lines.is_empty() {
        lines.push("the files of this server were kept; only the store was restored\n".to_owned());
    }
    lines.push(
        "the store has the rules, routes and `kv` entries of the backup\n\
         the members keep their newer rules: after the start, `outrigger state revert before-restore` takes them over, \
         and `outrigger state revert restored` makes them follow the backup\n"
            .to_owned(),
    );
    lines.concat() + &format_recovered(&restored.store)
}

/// Names the addresses in the configuration `file` that this machine does not have.
fn warn_of_missing_addresses(file: &Path) {
    // Such a sidecar writes its configuration anew at each start.
    if file.with_file_name("member.json").exists() {
        return;
    }
    let Ok(text) = FileSource::new(file).read() else { return };
    let Ok((config, _)) = config::load(&text, &ProcessEnvironment) else { return };
    let mesh = config.mesh.as_ref();
    let store = config.store.as_ref();
    let addresses: [(&str, Option<SocketAddr>); 7] = [
        ("mesh.advertise", mesh.and_then(|mesh| mesh.advertise)),
        ("mesh.advertise_endpoint", mesh.and_then(|mesh| mesh.advertise_endpoint)),
        ("mesh.bind", mesh.map(|mesh| mesh.bind)),
        ("store.advertise", store.and_then(|store| store.advertise)),
        ("store.bind", store.map(|store| store.bind)),
        ("listeners.inbound.address", config.listeners.inbound.as_ref().map(|inbound| inbound.address)),
        ("mtls.ca.authority.address", config.authority_address()),
    ];
    for (key, address) in addresses {
        let Some(ip) = address.map(|address| address.ip()) else { continue };
        if !ip.is_unspecified() && !ip.is_loopback() && !is_local_ip(ip) {
            note(format!(
                "warning: `{key}` is {ip}, which this machine does not have\n  \
                 help: unless NAT forwards that address, correct or remove the key in {} before the start",
                file.display()
            ));
        }
    }
}

/// Parses the name of an instance, which is part of a path.
fn instance_name(text: &str) -> Result<String, &'static str> {
    let is_valid = is_name(text, "") && text.starts_with(|first: char| first.is_ascii_alphanumeric());
    is_valid
        .then(|| text.to_owned())
        .ok_or("a name has letters, digits, `.`, `-` and `_`, and begins with a letter or a digit")
}
