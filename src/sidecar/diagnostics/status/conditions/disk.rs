//! Measures the free space in the directories that the sidecar writes to.

use std::path::{Path, PathBuf};

use tokio::task::JoinHandle;

use outrigger_config::Config;
use outrigger_identity::IdentitySource;
use outrigger_telemetry::AccessLogSink;

/// The disks are measured once per this many checks.
const CHECKS_PER_MEASUREMENT: u32 = 5;
/// Free space is low below this fraction of the disk (one in 20), or below this many bytes if that is less.
const LOW_DIVISOR: u64 = 20;
const LOW_BYTES: u64 = 1 << 30;
/// The disk counts as full below this fraction (one in 100), or below this many bytes if that is less.
const FULL_DIVISOR: u64 = 100;
const FULL_BYTES: u64 = 16 << 20;

/// Free space of a directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DiskSpace {
    pub(super) directory: PathBuf,
    pub(super) free: u64,
    pub(super) size: u64,
    /// Whether the sidecar writes only logs to the directory.
    pub(super) has_only_logs: bool,
}

impl DiskSpace {
    /// Whether the next write may fail.
    pub(super) fn is_full(&self) -> bool {
        self.free < (self.size / FULL_DIVISOR).min(FULL_BYTES)
    }

    /// Whether the disk will be full soon.
    pub(super) fn is_low(&self) -> bool {
        !self.is_full() && self.free < (self.size / LOW_DIVISOR).min(LOW_BYTES)
    }

    fn measure(directory: &Path) -> Option<Self> {
        let stats = rustix::fs::statvfs(directory).ok()?;
        let (free, size) = (stats.f_bavail * stats.f_frsize, stats.f_blocks * stats.f_frsize);
        (size > 0).then(|| Self { directory: directory.to_owned(), free, size, has_only_logs: false })
    }
}

/// Measures periodically, one measurement at a time: a disk that does not respond must not block more than one thread.
#[derive(Debug, Default)]
pub(super) struct DiskMonitor {
    checks: u32,
    measuring: Option<JoinHandle<Vec<DiskSpace>>>,
}

impl DiskMonitor {
    /// Returns the result of the last measurement, once it has finished.
    pub(super) async fn poll_measurement(&mut self, bundle: &Config) -> Option<Vec<DiskSpace>> {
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

/// Measures `directories`, and the directories of those `logs` that are regular files.
fn measure_all(directories: &[PathBuf], logs: &[PathBuf]) -> Vec<DiskSpace> {
    let mut spaces: Vec<_> = directories.iter().filter_map(|one| DiskSpace::measure(one)).collect();
    for file in logs.iter().filter_map(|log| log.canonicalize().ok()).filter(|file| file.is_file()) {
        let directory = file.parent().filter(|parent| spaces.iter().all(|known| known.directory != *parent));
        let space = directory.and_then(DiskSpace::measure);
        spaces.extend(space.map(|space| DiskSpace { has_only_logs: true, ..space }));
    }
    spaces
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
                .map(|one| (one.directory, one.has_only_logs))
                .collect()
        };
        assert_eq!(measured(&[]), [(directory.clone(), true)]);
        assert_eq!(measured(std::slice::from_ref(&directory)), [(directory.clone(), false)]);
    }

    #[test]
    fn the_low_space_threshold_scales_with_the_disk_size_up_to_a_cap() {
        let space = |free, size| DiskSpace { directory: PathBuf::new(), free, size, has_only_logs: false };
        let low_and_full = |free: u64, size: u64| (space(free, size).is_low(), space(free, size).is_full());
        assert_eq!(low_and_full(10 << 20, 64 << 20), (false, false));
        assert_eq!(low_and_full(2 << 20, 64 << 20), (true, false));
        assert_eq!(low_and_full(100, 64 << 20), (false, true));
        assert_eq!(
            low_and_full(20 << 30, 10 << 40),
            (false, false),
            "20 GiB free on a 10 TiB disk must not count as low"
        );
        assert_eq!(low_and_full(500 << 20, 10 << 40), (true, false));
        assert_eq!(low_and_full(1 << 20, 10 << 40), (false, true));
    }
}
