//! Resource usage of a sidecar: memory and file descriptors.

use std::fs;

use super::{Sidecar, eventually, get};

/// Permitted growth of the memory: the allocator returns pages late, and a debug build needs more.
const SLACK_KIB: u64 = 32 * 1024;
/// Permitted number of additional descriptors, for connections that the test and the sidecar use at the time.
const SLACK_DESCRIPTORS: usize = 8;

/// Memory and number of descriptors at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Footprint {
    pub(crate) resident_kib: u64,
    pub(crate) descriptors: usize,
}

impl Footprint {
    /// Measures `sidecar`.
    pub(crate) fn of(sidecar: &Sidecar) -> Self {
        let process = format!("/proc/{}", sidecar.pid());
        let status =
            fs::read_to_string(format!("{process}/status")).expect("read /proc/PID/status of the sidecar");
        let resident = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))
            .expect("/proc/PID/status must have a VmRSS line");
        let digits: String = resident.chars().filter(char::is_ascii_digit).collect();
        let descriptors =
            fs::read_dir(format!("{process}/fd")).expect("list /proc/PID/fd of the sidecar").count();
        Self { resident_kib: digits.parse().expect("a number"), descriptors }
    }

    /// Waits until the usage of `sidecar` is close to this one, and sends it requests meanwhile.
    pub(crate) async fn wait_for_baseline(&self, sidecar: &Sidecar) {
        eventually(&format!("memory and descriptors are near {self:?}"), async || {
            // The allocator only returns memory during new work.
            assert_eq!(get(sidecar.outbound(), "h", "/small").await.status, 200);
            let now = Self::of(sidecar);
            let near = now.resident_kib <= self.resident_kib + SLACK_KIB
                && now.descriptors <= self.descriptors + SLACK_DESCRIPTORS;
            near.then_some(())
        })
        .await;
    }
}
