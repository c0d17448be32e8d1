//! `outrigger status --streams`: lists the byte streams that a restart of a sidecar would cut. It reads the metrics, which earlier
//! releases have too: the package asks the sidecar that it is about to replace.

use outrigger_console::{
    admin::{AdminArgs, printable},
    exit,
    failure::{Failure, ensure},
    output::print_text,
};

const GAUGE: &str = "outrigger_peer_open_connections{";
const MAX_METRICS: u64 = 256 << 20;

/// Prints a line for each peer and direction with open connections.
pub(super) fn status_streams(admin: &AdminArgs, is_quiet: bool) -> Result<(), Failure> {
    let metrics = admin.fetch("/metrics", MAX_METRICS)?.file;
    let open: Vec<String> = String::from_utf8_lossy(&metrics).lines().filter_map(describe).collect();
    if !is_quiet {
        let lines =
            if open.is_empty() { "no open TCP connections or tunnels".to_owned() } else { open.join("\n") };
        print_text(&format!("{lines}\n"));
    }
    ensure(open.is_empty(), exit::UNHEALTHY)
}

/// `None` for the line of another metric, and of a peer without connections.
fn describe(line: &str) -> Option<String> {
    let (labels, count) = line.strip_prefix(GAUGE)?.rsplit_once("} ")?;
    let peer = labels.split_once("peer=\"").and_then(|(_, rest)| rest.split('"').next()).unwrap_or_default();
    let way = if labels.contains("direction=\"inbound\"") { "from" } else { "to" };
    (count != "0").then(|| printable(&format!("{count} open {way} {peer}")))
}
