//! One child process of the demo: this binary with another subcommand. Its output goes into a log file, and dropping it
//! kills the process.

use std::{
    ffi::OsStr, fs, io, os::unix::process::ExitStatusExt as _, path::PathBuf, process::Stdio, time::Duration,
};

use tokio::{
    process::{Child, Command},
    time::sleep,
};

use super::DemoError;
use outrigger_rt::clock;

/// Timeout for the start of a child process. A sidecar is ready only when the store is, which takes many seconds on a
/// busy machine.
pub(super) const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval at which a starting child process is checked.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Lines of a log that are shown when its process exited unexpectedly.
const TAIL_LINES: usize = 12;

/// The signal of `kill -9`.
const SIGKILL: i32 = 9;

/// Removes the environment variables that configure a sidecar or a command. They are meant for the user's own mesh, not
/// for the child processes of the demo and the tests.
pub fn isolate(command: &mut std::process::Command) -> &mut std::process::Command {
    let named = [
        "OUTRIGGER_WORKERS",
        "OUTRIGGER_ADMIN",
        "OUTRIGGER_TOKEN_FILE",
        "OUTRIGGER_SEND_TOKEN",
        "OUTRIGGER_SETTINGS",
        "NOTIFY_SOCKET",
    ];
    let otel = std::env::vars_os()
        .map(|(name, _)| name)
        .filter(|name| name.as_encoded_bytes().starts_with(b"OTEL_"));
    otel.chain(named.map(Into::into)).fold(command, |command, name| command.env_remove(name))
}

/// Returns an isolated command that runs this binary, and kills it when it is dropped.
pub(super) fn own_command() -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    isolate(command.kill_on_drop(true).as_std_mut());
    Ok(command)
}

/// A running child process. Dropping it kills it.
#[derive(Debug)]
pub(super) struct Process {
    label: String,
    child: Child,
    pub(super) pid: u32,
    pub(super) log: PathBuf,
}

impl Process {
    /// Starts this binary with `arguments`. `label` is the name of the child in messages.
    pub(super) fn start(
        label: String,
        arguments: &[&OsStr],
        (log, output): (PathBuf, fs::File),
    ) -> Result<Self, DemoError> {
        let failed = |source| DemoError::Start { what: label.clone(), source };
        let child = own_command()
            .map_err(failed)?
            .args(arguments)
            // Never written to. The pipe closes when this process ends, however that happens, which the child detects.
            .stdin(Stdio::piped())
            .stdout(output.try_clone().map_err(failed)?)
            .stderr(output)
            // In its own process group, so that Ctrl-C only reaches the demo, which then stops its children in order.
            .process_group(0)
            .spawn()
            .map_err(failed)?;
        // The ID is available until the child was waited for.
        let pid = child.id().unwrap_or_default();
        Ok(Self { label, child, pid, log })
    }

    /// Waits until `ready` returns something, as long as the process is running.
    pub(super) async fn wait_until_ready<T>(
        &mut self,
        mut ready: impl AsyncFnMut() -> Result<Option<T>, DemoError>,
    ) -> Result<T, DemoError> {
        let started = clock::now();
        loop {
            if let Some(found) = ready().await? {
                return Ok(found);
            }
            if let Some(error) = self.exit_error() {
                return Err(error);
            }
            if clock::now().since(started) > START_TIMEOUT {
                let (label, log) = (self.label.clone(), self.log.clone());
                return Err(DemoError::NotReady { what: label, after: START_TIMEOUT, log });
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Its exit status, if it has exited unexpectedly.
    pub(super) fn exit_error(&mut self) -> Option<DemoError> {
        match self.child.try_wait() {
            Ok(None) => None,
            Ok(Some(status)) => {
                let tail = tail(&fs::read_to_string(&self.log).unwrap_or_default());
                Some(DemoError::Died { what: self.label.clone(), status, log: self.log.clone(), tail })
            }
            Err(source) => Some(DemoError::Start { what: self.label.clone(), source }),
        }
    }

    /// Kills it like a machine failure would, and waits until all its sockets are closed.
    pub(super) async fn kill(mut self) -> io::Result<()> {
        self.child.kill().await
    }

    /// Whether it was stopped from outside.
    pub(super) fn was_stopped(&mut self) -> bool {
        let status = self.child.try_wait().ok().flatten();
        // After SIGTERM it exits without an error.
        status.is_some_and(|status| status.success() || status.signal() == Some(SIGKILL))
    }
}

/// The last lines of `log`.
fn tail(log: &str) -> String {
    let lines: Vec<_> = log.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tail_is_the_end_of_the_log() {
        let log: String = (1..=20).map(|line| format!("{line}\n")).collect();
        assert!(tail(&log).starts_with("9\n10\n") && tail(&log).ends_with("\n20"));
        assert_eq!(tail("one\n"), "one");
        assert_eq!(tail(""), "");
    }
}
