//! Measures the resources of the process, lets `policy/overload` decide, and informs the workers. Also sweeps the
//! buckets of rate limits, which is too slow for a worker.

use std::{fs, path::Path, sync::Arc, time::Duration};

use outrigger_net::descriptors;
use outrigger_policy::overload::{Action, Overload, OverloadParams, Resource};
use outrigger_process::state::{Process, ProcessState};
use outrigger_proxy::Pressure;
use outrigger_rt::{Phase, clock};
use outrigger_snapshot::SnapshotCell;
use outrigger_telemetry::metrics::OverloadMetrics;

/// Interval of the measurements.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
/// Measurements between two sweeps of rate limits: every 30 s.
const SWEEP_EVERY: u32 = 60;
/// Measurements between two readings of the cgroup's limit: every 5 s. It rarely changes, and is in several files.
const CGROUP_EVERY: u32 = 10;
/// Measurements for which the status still shows a shortage: 10 s. It comes and goes while connections make room.
const SHORTAGE_SHOWN: u32 = 20;

/// Starts the measuring task. Returns the state that it updates for the workers.
pub(super) fn start(cell: &SnapshotCell, workers: usize, process: &mut Process) -> Arc<Pressure> {
    set_reserve(&process.state.running().bundle.overload);
    let metrics = OverloadMetrics::resolve(&process.registry);
    let pressure = Pressure::new(workers, metrics.clone());
    let (state, cell) = (Arc::clone(&process.state), Arc::clone(cell));
    let sampling = sample(state, Arc::clone(&pressure), cell, metrics);
    // No new connections arrive after that phase.
    process.spawn_until(Phase::Draining, "overload", sampling);
    pressure
}

/// Measures the resources, forever.
async fn sample(
    state: Arc<ProcessState>,
    pressure: Arc<Pressure>,
    cell: SnapshotCell,
    metrics: OverloadMetrics,
) {
    let mut overload = Overload::default();
    let mut before = overload.update(&state.running().bundle.overload, &[None; 3]);
    let (mut last_lag, mut count) = (Duration::ZERO, 0_u32);
    let mut cgroup = None;
    let (mut shortages, mut overflows) = (Recent::default(), Recent::default());
    loop {
        clock::next_tick(SAMPLE_INTERVAL).await;
        let params = state.running().bundle.overload;
        if count.is_multiple_of(CGROUP_EVERY) {
            let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
            cgroup = cgroup_limit(&membership, |file| fs::read_to_string(file).ok());
        }
        let lag = pressure.lag(clock::now());
        // The lower of two measurements: a single long task or a suspended machine is over when it is noticed.
        let used = measure(&params, cgroup, lag.min(last_lag));
        last_lag = lag;
        set_reserve(&params);
        let (lacks, is_full) =
            (shortages.update(descriptors::shortages()), overflows.update(pressure.overflows()));
        state.update(|running| (running.lacks_descriptors, running.has_full_listener) = (lacks, is_full));
        let actions = overload.update(&params, &used);
        pressure.set(actions);
        for resource in Resource::ALL {
            metrics.set_pressure(resource as usize, used[resource as usize].unwrap_or_default());
        }
        for action in Action::ALL {
            metrics.set_active(action as usize, actions.contains(action));
        }
        if actions != before {
            let overloaded = actions.contains(Action::RefuseRequests);
            state.update(|running| running.overloaded = overloaded);
            let [memory, descriptors, lag] =
                used.map(|share| share.map(|share| format!("{:.0} %", share * 100.0)));
            let [was, now] = [before, actions].map(|set| {
                let active = Action::ALL.into_iter().filter(|action| set.contains(*action));
                active.map(Action::as_str).collect::<Vec<_>>()
            });
            tracing::warn!(
                memory,
                descriptors,
                lag,
                ?was,
                ?now,
                "overload protection changed its active actions"
            );
            before = actions;
        }
        count = count.wrapping_add(1);
        if count.is_multiple_of(SWEEP_EVERY) {
            sweep(&cell);
        }
    }
}

/// Follows a counter.
#[derive(Default)]
struct Recent {
    count: u64,
    /// Measurements until its last increase is not recent any more.
    left: u32,
}

impl Recent {
    /// Returns whether it has increased recently.
    fn update(&mut self, count: u64) -> bool {
        let has_increased = std::mem::replace(&mut self.count, count) != count;
        self.left = if has_increased { SHORTAGE_SHOWN } else { self.left.saturating_sub(1) };
        self.left > 0
    }
}

/// Repeated, because another process can change the limit.
fn set_reserve(params: &OverloadParams) {
    descriptors::set_limit(max_descriptors().filter(|_| params.enabled));
}

fn sweep(cell: &SnapshotCell) {
    let snapshot = cell.load();
    for limit in snapshot.outbound_limits().chain(&snapshot.inbound.route.traffic.limits) {
        limit.sweep(clock::now());
    }
}

/// Used share of each resource; `None` if the usage or the limit is unknown. Also reports a shortage of descriptors.
fn measure(
    params: &OverloadParams,
    cgroup: Option<u64>,
    lag: Duration,
) -> [Option<f64>; Resource::ALL.len()] {
    if !params.enabled {
        return [None; 3];
    }
    let limit = params.max_memory.or(cgroup);
    let memory = limit.and_then(|limit| Some(resident_memory()? as f64 / limit as f64));
    let open = open_descriptors();
    descriptors::check_count(open.unwrap_or_default());
    let descriptors = max_descriptors().and_then(|max| Some(open? as f64 / max as f64));
    [memory, descriptors, Some(lag.as_secs_f64() / params.max_lag.as_secs_f64())]
}

/// Resident memory of this process. The application may share the cgroup, but its memory cannot be freed here.
fn resident_memory() -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kilobytes: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kilobytes * 1024)
}

/// The lowest memory limit of the cgroups in `membership` and their ancestors, version 2 or 1. The limit of a pod or of a
/// systemd slice is that of an ancestor.
fn cgroup_limit(membership: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let mut files = Vec::new();
    for (controller, mount, name) in
        [("", "/sys/fs/cgroup", "memory.max"), ("memory", "/sys/fs/cgroup/memory", "memory.limit_in_bytes")]
    {
        let own = membership.lines().find_map(|line| {
            let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
            controllers.split(',').any(|one| one == controller).then_some(path)
        });
        // Up to the top: in a container the path is often that of the host, while its own cgroup is mounted there.
        let groups = Path::new(own.unwrap_or_default().trim_start_matches('/')).ancestors();
        files.extend(groups.map(|group| Path::new(mount).join(group).join(name)));
    }
    let limits = files.iter().filter_map(|file| read(file)?.trim().parse::<u64>().ok());
    // Version 1 represents "no limit" by a number near the maximum.
    limits.filter(|limit| (1..1 << 60).contains(limit)).min()
}

fn open_descriptors() -> Option<u64> {
    // Since Linux 6.2 the size of the directory is the number of descriptors; before that, count the entries.
    match fs::metadata("/proc/self/fd").ok()?.len() {
        0 => Some(fs::read_dir("/proc/self/fd").ok()?.count() as u64),
        open => Some(open),
    }
}

fn max_descriptors() -> Option<u64> {
    rustix::process::getrlimit(rustix::process::Resource::Nofile).current
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_of_a_cgroup_and_its_ancestors_applies() {
        let files = [
            ("/sys/fs/cgroup/pods/memory.max", "900\n"),
            ("/sys/fs/cgroup/pods/web/memory.max", "500\n"),
            ("/sys/fs/cgroup/pods/web/sidecar/memory.max", "max\n"),
            ("/sys/fs/cgroup/memory/old/memory.limit_in_bytes", "700\n"),
            ("/sys/fs/cgroup/memory/old/sidecar/memory.limit_in_bytes", "9223372036854771712\n"),
        ];
        let read =
            |file: &Path| files.iter().find(|(name, _)| file == *name).map(|(_, text)| (*text).to_owned());
        assert_eq!(cgroup_limit("0::/pods/web/sidecar\n", read), Some(500));
        assert_eq!(cgroup_limit("5:cpu:/pods\n4:blkio,memory:/old/sidecar\n0::/\n", read), Some(700));
        assert_eq!(cgroup_limit("0::/other\n", read), None);
    }

    #[test]
    fn resident_memory_and_descriptor_counts_are_read_from_the_kernel() {
        assert!(resident_memory().is_some_and(|bytes| bytes > 100_000));
        assert!(open_descriptors().zip(max_descriptors()).is_some_and(|(open, max)| 0 < open && open <= max));
    }
}
