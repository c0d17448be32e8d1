//! Measures the free space in the directories that the sidecar writes to.

use std::{
    collections::BTreeSet,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use tokio::task::JoinHandle;

use crate::diagnosis::observations::Disk;
use outrigger_config::Config;
use outrigger_identity::IdentitySource;
use outrigger_telemetry::AccessLogSink;

/// The disks are measured once per this many checks.
const CHECKS_PER_MEASUREMENT: u32 = 5;

/// Measures periodically, one measurement at a time: a disk that does not respond must not block more than one thread.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    checks: u32,
    measuring: Option<JoinHandle<Vec<Disk>>>,
}

impl DiskMonitor {
    /// Returns the result of the last measurement, once it has finished.
    pub(super) async fn poll_measurement(&mut self, bundle: &Config) -> Option<Vec<Disk>> {
        if let Some(measuring) = self.measuring.take_if(|measuring| measuring.is_finished()) {
            return measuring.await.ok();
        }
        if self.measuring.is_none() && self.checks.is_multiple_of(CHECKS_PER_MEASUREMENT) {
            let (directories, logs) = (directories(bundle), logs(bundle));
            let measure = move || measure_all(&directories, &logs);
            self.measuring = Some(outrigger_rt::spawn_blocking(measure));
        }
        self.checks = self.checks.wrapping_add(1);
        None
    }
}

/// Measures the disks of `directories`, and of those `logs` that are regular files. The first directory stands for its disk.
fn measure_all(directories: &[PathBuf], logs: &[PathBuf]) -> Vec<Disk> {
    let files = logs.iter().filter_map(|log| log.canonicalize().ok()).filter(|file| file.is_file());
    let all = directories.iter().cloned().chain(files.filter_map(|file| Some(file.parent()?.to_owned())));
    let mut devices = BTreeSet::new();
    let first = all.filter(|directory| directory.metadata().is_ok_and(|found| devices.insert(found.dev())));
    first
        .filter_map(|directory| {
            Some(Disk { has_only_logs: !directories.contains(&directory), ..measure(&directory)? })
        })
        .collect()
}

fn measure(directory: &Path) -> Option<Disk> {
    let stats = rustix::fs::statvfs(directory).ok()?;
    Some(Disk {
        directory: directory.display().to_string(),
        free: stats.f_bavail * stats.f_frsize,
        size: stats.f_blocks * stats.f_frsize,
        has_only_logs: false,
    })
}

/// The paths that lead to the logs. A standard stream may be a file, too.
fn logs(bundle: &Config) -> Vec<PathBuf> {
    let access_log =
        Some(&bundle.telemetry.access_log).filter(|log| log.enabled).map(|log| match &log.sink {
            AccessLogSink::File(path) => path.clone(),
            AccessLogSink::Stdout => "/proc/self/fd/1".into(),
        });
    access_log.into_iter().chain(["/proc/self/fd/2".into()]).collect()
}

/// The directories in which the sidecar keeps its data.
fn directories(bundle: &Config) -> Vec<PathBuf> {
    let store = bundle.store.as_ref().and_then(|store| store.data_dir.clone());
    let mesh = bundle.mesh.as_ref().and_then(|mesh| mesh.data_dir.clone());
    let identity = bundle.identity.as_ref().and_then(|identity| match &identity.source {
        IdentitySource::Builtin(builtin) => Some(builtin.dir.clone()),
        IdentitySource::Files(_) | IdentitySource::Agent(_) => None,
    });
    [store, mesh, identity].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_of_logs_is_measured_once_and_a_device_is_not() {
        let file = std::env::current_exe().unwrap().canonicalize().unwrap();
        let directory = file.parent().unwrap().to_owned();
        let logs = [file.clone(), file, "/dev/null".into()];
        let measured = |directories: &[PathBuf]| -> Vec<_> {
            measure_all(directories, &logs)
                .into_iter()
                .map(|one| (PathBuf::from(one.directory), one.has_only_logs))
                .collect()
        };
        assert_eq!(measured(&[]), [(directory.clone(), true)]);
        assert_eq!(measured(&[directory.clone(), directory.join("..")]), [(directory.clone(), false)]);
    }
}
