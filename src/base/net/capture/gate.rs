//! The gate of a captured pod: it keeps the kubelet from starting the application in a sandbox without firewall rules (ADR 0100).
//!
//! After a power loss, some kubelets skip init containers and startup probes (kubernetes#137710). But none starts a container whose
//! mounts it cannot prepare. So each container of the application mounts the *gate*, a `subPath` of the sidecar's volume. The gate is
//! *open* if that path is missing or a directory, and *shut* if it is a link to itself. The kubelet then reports an error, tries
//! again, and can still delete the pod.
//!
//! A *sandbox* is one network namespace of the pod; the volume outlasts it. The invariant: once the sidecar's hook has returned in a
//! later sandbox, the gate is shut until that sandbox has its rules and a ready sidecar. In its first sandbox, a pod needs no gate,
//! because the fault needs a container of the application from an earlier one. All functions block.

use std::{
    fs::{self, File},
    io::{self, ErrorKind},
    os::unix::fs::{MetadataExt as _, symlink},
    path::PathBuf,
};

use outrigger_rt::files::{self, Mode};

/// Where sidecar.yaml of the chart mounts the volume.
const VOLUME: &str = "/var/lib/outrigger";
/// The `subPath` in that file.
const GATE: &str = "waits-for-capture";
/// Names the last sandbox that has got its rules.
const CAPTURED: &str = "sandbox-captured";
/// Names the last sandbox in which the gate was opened.
const OPENED: &str = "sandbox-opened";

/// The gate, as one sandbox sees it.
pub struct Gate {
    volume: PathBuf,
    sandbox: String,
}

impl Gate {
    /// Returns the gate of the pod in which this process runs.
    pub fn of_pod() -> Self {
        Self { volume: VOLUME.into(), sandbox: own_sandbox() }
    }

    /// Shuts the gate if it was last opened in another sandbox.
    ///
    /// # Errors
    /// If the volume cannot be changed. The gate may then be open.
    pub fn shut_in_new_sandbox(&self) -> io::Result<()> {
        let _lock = self.lock()?;
        let is_later_sandbox = self.read(OPENED)?.is_some_and(|opened_in| opened_in != self.sandbox);
        if !is_later_sandbox || self.is_shut() {
            return Ok(());
        }

        let gate = self.volume.join(GATE);
        match fs::remove_dir(&gate) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            Ok(()) | Err(_) => symlink(GATE, gate),
        }
    }

    /// Notes that all rules are written in this sandbox.
    ///
    /// # Errors
    /// If the volume cannot be changed.
    pub fn note_rules(&self) -> io::Result<()> {
        self.write(CAPTURED)
    }

    /// Opens the gate if this sandbox has its rules. Returns whether it has.
    ///
    /// # Errors
    /// If the volume cannot be changed.
    pub fn open_if_captured(&self) -> io::Result<bool> {
        let _lock = self.lock()?;
        if self.read(CAPTURED)?.as_ref() != Some(&self.sandbox) {
            return Ok(false);
        }

        // First, because the application may start at once, and a later sandbox must know of that.
        self.write(OPENED)?;
        if self.is_shut() {
            fs::remove_file(self.volume.join(GATE))?;
        }
        Ok(true)
    }

    /// Whether the kubelet cannot start the application.
    pub fn is_shut(&self) -> bool {
        self.volume.join(GATE).is_symlink()
    }

    /// The hook and the sidecar run at the same time. Without the lock, the hook could shut the gate after it was opened.
    fn lock(&self) -> io::Result<File> {
        let directory = File::open(&self.volume)?;
        directory.lock()?;
        Ok(directory)
    }

    fn read(&self, name: &str) -> io::Result<Option<String>> {
        match fs::read_to_string(self.volume.join(name)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => read.map(Some),
        }
    }

    /// The init container and the sidecar have different users.
    fn write(&self, name: &str) -> io::Result<()> {
        files::replace(&self.volume.join(name), self.sandbox.as_bytes(), Mode::Public)
    }
}

/// Returns a text that is the same in all containers of this sandbox, and in no other sandbox.
fn own_sandbox() -> String {
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let inode = |path: &str| fs::metadata(path).map_or(0, |metadata| metadata.ino());

    // The kernel gives the number of a deleted namespace to the next one, but sysfs counts on for each new loopback interface.
    format!("{} {} {}", boot.trim(), inode("/proc/self/ns/net"), inode("/sys/class/net/lo"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The gate of one pod, as its first and its second sandbox see it.
    fn sandboxes(test: &str) -> [Gate; 2] {
        let volume = std::env::temp_dir().join(format!("outrigger-gate-{test}-{}", std::process::id()));
        fs::create_dir_all(&volume).unwrap();
        ["first", "second"].map(|sandbox| Gate { volume: volume.clone(), sandbox: sandbox.to_owned() })
    }

    /// Does what the kubelet does for a `subPath`.
    fn can_be_mounted(gate: &Gate) -> bool {
        let path = gate.volume.join(GATE);
        fs::create_dir_all(&path).and_then(|()| path.canonicalize()).is_ok()
    }

    #[test]
    fn a_new_pod_and_a_restarted_sidecar_leave_the_gate_open() {
        let [first, _] = sandboxes("open");
        first.shut_in_new_sandbox().unwrap();
        assert!(can_be_mounted(&first));

        first.note_rules().unwrap();
        assert!(first.open_if_captured().unwrap());
        first.shut_in_new_sandbox().unwrap();
        assert!(can_be_mounted(&first));
        fs::remove_dir_all(first.volume).unwrap();
    }

    #[test]
    fn a_later_sandbox_keeps_the_gate_shut_until_it_has_its_own_rules() {
        let [first, second] = sandboxes("shut");
        first.note_rules().unwrap();
        assert!(first.open_if_captured().unwrap() && can_be_mounted(&first));

        for _ in 0..2 {
            second.shut_in_new_sandbox().unwrap();
            assert!(!second.open_if_captured().unwrap() && !can_be_mounted(&second));
        }

        second.note_rules().unwrap();
        assert!(!can_be_mounted(&second));
        assert!(second.open_if_captured().unwrap() && can_be_mounted(&second));
        fs::remove_dir_all(first.volume).unwrap();
    }
}
