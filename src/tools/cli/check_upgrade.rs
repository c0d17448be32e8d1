//! `outrigger check` before an upgrade: finds out whether the sidecar of a file still runs release 0.6, and collects the steps that
//! concern it.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use outrigger_changes::shared::saved_records;
use outrigger_config::{Base, Config};
use outrigger_console::admin::{AdminAddress, AdminArgs};
use outrigger_net::is_local_ip;
use outrigger_types::EndpointAddress;

/// Returns the steps for the file and for the shared entries that its sidecar has saved on this machine.
pub(super) fn steps(base: &Base) -> Vec<String> {
    base.upgrade_steps(&saved_records(base.bundle()))
}

/// Whether a sidecar of release 0.6 answers at the addresses of `config`, on this machine.
pub(super) fn is_last_release_running(config: &Config) -> bool {
    let Some(address) = metrics_address(config) else { return false };
    let Ok(metrics) = AdminArgs::at(address, TIMEOUT).fetch("/metrics", MAX_METRICS) else { return false };
    String::from_utf8_lossy(&metrics.file).contains(SERIES_OF_LAST_RELEASE)
}

/// Returns where the sidecar serves its metrics; `None` if the file is for another machine.
fn metrics_address(config: &Config) -> Option<AdminAddress> {
    // The metrics listener comes first, because it needs no token.
    let address = match (config.admin.metrics_address, &config.admin.address) {
        (Some(address), _) => address,
        (None, EndpointAddress::Tcp(address)) => *address,
        (None, EndpointAddress::Unix(path)) => return Some(AdminAddress::Unix(path.clone())),
    };
    let ip = match address.ip() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    let is_here = ip.is_loopback() || is_local_ip(ip);
    is_here.then(|| AdminAddress::Http(SocketAddr::new(ip, address.port()).to_string()))
}

/// Every sidecar of release 0.6 has this series, and no later one. The version would not tell development builds apart.
const SERIES_OF_LAST_RELEASE: &str = "outrigger_condition{condition=\"admin-unrestricted\"";
const MAX_METRICS: u64 = 256 << 20;
/// Short, because systemd runs `check` at each reload.
const TIMEOUT: Duration = Duration::from_secs(1);
