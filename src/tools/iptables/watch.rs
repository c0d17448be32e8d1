//! `outrigger iptables watch`: keeps the filters of arrival.rs up to date while interfaces come and go. The sidecar cannot,
//! because it lacks CAP_NET_ADMIN.

use std::{
    io::{BufRead as _, BufReader, ErrorKind},
    process::{Command, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use super::{preserve, tools::ToolError};
use outrigger_console::output::note;

/// After an error, and after the start, when `ip` may have missed a change.
const SOON: Duration = Duration::from_secs(1);
/// Another program may have removed the filters.
const ROUTINE: Duration = Duration::from_secs(60);

/// Runs until the process is stopped, or a tool cannot be used at all. Returns that error.
pub(super) fn watch() -> ToolError {
    let mut command = Command::new("ip");
    let mut monitor = match command.args(["-oneline", "monitor", "address"]).stdout(Stdio::piped()).spawn() {
        Ok(monitor) => monitor,
        Err(error) if error.kind() == ErrorKind::NotFound => return ToolError::Missing("ip"),
        Err(source) => return ToolError::Unusable { tool: "ip", source },
    };
    let ((changed, changes), output) = (mpsc::sync_channel(1), monitor.stdout.take());
    thread::scope(|scope| {
        scope.spawn(move || {
            let lines =
                output.into_iter().flat_map(|output| BufReader::new(output).lines().map_while(Result::ok));
            // The interfaces of containers have only link-local addresses.
            for _ in lines.filter(|line| line.contains("scope global")) {
                let _ = changed.try_send(());
            }
        });
        let error = follow(&changes);
        let _ = monitor.kill().and_then(|()| monitor.wait());
        error
    })
}

fn follow(changes: &mpsc::Receiver<()>) -> ToolError {
    let (mut pause, mut has_failed) = (SOON, false);
    loop {
        match preserve::update_filters() {
            Ok(()) => has_failed = false,
            Err(error @ (ToolError::Missing(_) | ToolError::Denied { .. })) => return error,
            Err(error) => {
                if !std::mem::replace(&mut has_failed, true) {
                    note(format!("warning: cannot update the filters; trying again: {error}"));
                }
                pause = SOON;
            }
        }
        if changes.recv_timeout(std::mem::replace(&mut pause, ROUTINE)) == Err(RecvTimeoutError::Disconnected)
        {
            return ToolError::Failed { tool: "ip", stderr: "it has stopped reporting changes".to_owned() };
        }
    }
}
