//! The record of the last `apply`. `watch` keeps it in force, the sidecar reads in it what is captured, and `remove` deletes it.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Write as _},
    net::IpAddr,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::Path,
    time::SystemTime,
};

use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use super::{RuleArgs, missed_rules, rules::RedirectRules};
use outrigger_console::layout::Layout;
use outrigger_net::capture::{
    self, APPLIED_DIRECTORY, Applied, MissedRule, OutputFilter, Scope,
    report::{OutboundFate, Report},
};
use outrigger_rt::files::remove_if_exists;

/// A copy for a boot with an invalid configuration. Not in a directory of the sidecar, because root acts on it.
const BOOT_COPY: &str = "/var/lib/outrigger-capture.json";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) args: RuleArgs,
    pub(super) rules: RedirectRules,
    /// The time of the configuration file from which the rules are.
    pub(super) modified: Option<SystemTime>,
    /// The remaining fields are written as a part of [`Applied`].
    #[serde(default, skip_serializing)]
    pub(super) output_filter: OutputFilter,
    #[serde(default, skip_serializing)]
    pub(super) container_stopped_at: Option<u64>,
    #[serde(default, skip_serializing)]
    pub(super) stopped_addresses: Vec<IpAddr>,
    #[serde(default, skip_serializing)]
    pub(super) missed_rule: Option<MissedRule>,
}

#[derive(Serialize)]
struct RecordFile<'a> {
    #[serde(flatten)]
    applied: Applied,
    #[serde(flatten)]
    record: &'a Record,
}

impl Record {
    pub(super) fn read() -> Option<Self> {
        capture::read(&capture::applied_file()).ok()?
    }

    /// The record from before the boot, if it was for the file of `args`, and nothing has been applied since.
    pub(super) fn of_last_boot(args: &RuleArgs) -> Option<Self> {
        let record: Self = capture::read(Path::new(BOOT_COPY)).ok()??;
        (record.args.config == args.config && Self::read().is_none()).then_some(record)
    }

    /// The present record, or else [`Self::of_last_boot`].
    pub(super) fn last(args: &RuleArgs) -> Option<Self> {
        Self::read().or_else(|| Self::of_last_boot(args))
    }

    /// Notes whether the firewall blocks captured calls. Once all destinations are captured, they stay so: a list of hosts must not
    /// end because a test has failed.
    pub(super) fn follow(&mut self, report: &Report) {
        match report.calls() {
            _ if self.output_filter == OutputFilter::Blind => {}
            Some(OutboundFate::Blocked) if self.rules.members.is_some() => {
                self.output_filter = OutputFilter::Blocking;
            }
            Some(OutboundFate::Redirected | OutboundFate::Connected) => {
                self.output_filter = OutputFilter::Compatible;
            }
            Some(_) | None => {}
        }
    }

    /// Looks for rules that the calls to other hosts miss, if a list of hosts captures those. While a list is held back, its cause
    /// stays noted: the rule may be gone only for a reload of the firewall.
    pub(super) fn follow_firewall(&mut self) {
        self.rules.stopped_users.clear();
        if self.rules.members_beside_hosts.is_some() {
            self.missed_rule = missed_rules::read();
            self.rules.stopped_users.extend(self.missed_rule.iter().flat_map(|missed| &missed.stopped_users));
        } else if self.output_filter != OutputFilter::Blind {
            self.missed_rule = None;
        }
    }

    /// Must be called with the [`lock`].
    pub(super) fn save(&self) -> io::Result<()> {
        let scope = self
            .rules
            .members
            .clone()
            .map_or(Scope::EVERYTHING, |members| Scope { everything: false, members });
        let applied = Applied {
            scope,
            output_filter: self.output_filter,
            open_ports: self.rules.open_ports(),
            container_stopped_at: self.container_stopped_at,
            stopped_addresses: self.stopped_addresses.clone(),
            missed_rule: self.missed_rule.clone(),
        };
        let content = serde_json::to_vec(&RecordFile { applied, record: self })?;
        publish(&capture::applied_file(), &content)?;
        if self.is_of_system() { publish(Path::new(BOOT_COPY), &content) } else { Ok(()) }
    }

    pub(super) fn delete() -> io::Result<()> {
        let Some(record) = Self::read() else { return Ok(()) };
        remove_if_exists(&capture::applied_file())?;
        if record.is_of_system() { remove_if_exists(Path::new(BOOT_COPY)) } else { Ok(()) }
    }

    fn is_of_system(&self) -> bool {
        self.args.config == Some(Layout::system().file())
    }
}

/// When the configuration file of `args` was last changed.
pub(super) fn modified(args: &RuleArgs) -> Option<SystemTime> {
    fs::metadata(args.config.as_ref()?).ok()?.modified().ok()
}

/// Keeps other commands from changing the rules until the file is closed. `None` where /run cannot be written, as in a pod.
pub(super) fn lock() -> Option<File> {
    lock_file("lock")
}

/// The same for tests of the rules. Who needs both takes [`lock`] first.
pub(super) fn test_lock() -> Option<File> {
    lock_file("testing")
}

fn lock_file(extension: &str) -> Option<File> {
    if fs::create_dir(APPLIED_DIRECTORY).is_ok() {
        fs::set_permissions(APPLIED_DIRECTORY, Permissions::from_mode(0o755)).ok()?;
    }
    // Any user who could open it could hold the lock.
    let file = OpenOptions::new()
        .append(true)
        .create(true)
        .mode(0o600)
        .open(capture::applied_file().with_extension(extension))
        .ok()?;
    flock(&file, FlockOperation::LockExclusive).ok().map(|()| file)
}

/// Deletes the files that only a later `apply` would use.
pub(super) fn purge() -> io::Result<()> {
    remove_if_exists(Path::new(BOOT_COPY))?;
    for extension in ["lock", "testing"] {
        remove_if_exists(&capture::applied_file().with_extension(extension))?;
    }
    // Fails if another network namespace uses it.
    let _ = fs::remove_dir(APPLIED_DIRECTORY);
    Ok(())
}

/// Replaces a file with one that the sidecar can read from its first moment, whatever the umask is.
pub(super) fn publish(path: &Path, content: &[u8]) -> io::Result<()> {
    // The record and the result of its test differ only in their extensions, and are written under different locks.
    let draft = path.with_added_extension("draft");
    let mut file = File::create(&draft)?;
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(draft, path)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_record_and_the_result_of_its_test_can_be_written_at_once() {
        let stem = std::env::temp_dir().join(format!("outrigger-record-{}", std::process::id()));
        let write = |extension: &str| {
            let file = stem.with_extension(extension);
            for _ in 0..100 {
                publish(&file, extension.as_bytes()).unwrap();
                assert_eq!(fs::read_to_string(&file).unwrap(), extension);
            }
            fs::remove_file(file).unwrap();
        };
        thread::scope(|scope| {
            scope.spawn(|| write("json"));
            write("tested");
        });
    }
}
