//! Connections that are forwarded as bytes, in the status of a sidecar and in that of the mesh.

use serde::{Deserialize, Serialize};

/// The TCP connections and tunnels from one service to one port of another.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ConnectionCounts {
    /// `inbound` or `outbound`; null in the status of the mesh.
    pub direction: Option<String>,
    /// The calling service; `anonymous` for clients without an identity.
    pub from: String,
    /// The called service; `passthrough` for hosts outside the mesh, and empty if none was chosen.
    pub to: String,
    /// The name of the host outside the mesh, if the clients have sent one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The called port; null for tunnels, and if it is not known.
    pub port: Option<u16>,
    /// Connections that are open now.
    pub open: u64,
    /// Connections that were opened or refused in the last 15 seconds.
    pub total: u64,
    /// Connections that failed in that time, without the denied ones.
    pub failed: u64,
    /// Connections that were denied in that time.
    pub denied: u64,
    /// Bytes from the callers. The count starts again after a minute without a connection.
    pub bytes_in: u64,
    /// Bytes to the callers, in the same way.
    pub bytes_out: u64,
    /// Why one of the recent connections failed or was denied.
    pub reason: Option<String>,
}

impl ConnectionCounts {
    /// Says what a restart of the sidecar with these connections would cut.
    pub fn cut_by_restart(all: &[Self]) -> String {
        const MAX_NAMED: usize = 5;
        let mut open: Vec<&Self> = all.iter().filter(|one| one.open > 0).collect();
        open.sort_by_key(|one| std::cmp::Reverse(one.open));
        let name = |one: &&Self| {
            let port = one.port.map(|port| format!(":{port}")).unwrap_or_default();
            format!("{} from {} to {}{port}", one.open, one.from, one.host.as_ref().unwrap_or(&one.to))
        };
        let named = open.iter().take(MAX_NAMED).map(name).collect::<Vec<_>>().join(", ");
        match open.iter().skip(MAX_NAMED).map(|one| one.open).sum::<u64>() {
            _ if open.is_empty() => "it would cut no TCP connection or tunnel now".to_owned(),
            0 => format!("it would cut these TCP connections and tunnels: {named}"),
            more => format!("it would cut these TCP connections and tunnels: {named}, and {more} more"),
        }
    }
}
