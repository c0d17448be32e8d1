//! Metrics of all connections that are forwarded as bytes, by the service at their other end. `tcp` has those by listener.

use std::sync::{Arc, OnceLock};

use super::{HotCounter, HotGauge, Registry, TcpResult, family::families};
use outrigger_types::Direction;

families! {
    PEER_BYTES: Counter = "outrigger_peer_bytes_total",
        "Bytes of TCP connections and tunnels, received from clients or sent to them, counted while they flow.";
    PEER_OPEN: Gauge = "outrigger_peer_open_connections", "TCP connections and tunnels that are connected to an endpoint.";
    PEER_ENDED: Counter = "outrigger_peer_connections_total",
        "TCP connections, counted when they end or are refused.";
}

/// Metrics of the connections with one service in one direction.
#[derive(Debug)]
pub struct PeerMetrics {
    /// Bytes from clients, and to them.
    pub bytes: [Arc<HotCounter>; 2],
    /// Open connections.
    pub open: Arc<HotGauge>,
    direction: Direction,
    peer: Box<str>,
    /// A series is created with its first connection, because most peers cause only one or two results.
    results: [OnceLock<Arc<HotCounter>>; TcpResult::ALL.len()],
}

impl PeerMetrics {
    /// Returns a handle for this peer and direction; all handles share the same series.
    pub fn resolve(registry: &Registry, direction: Direction, peer: &str) -> Self {
        let labels = [("direction", direction.as_str()), ("peer", peer)];
        let bytes = |side| registry.hot_counter(&PEER_BYTES, &[labels[0], labels[1], ("side", side)]);
        Self {
            bytes: ["received", "sent"].map(bytes),
            open: registry.hot_gauge(&PEER_OPEN, &labels),
            direction,
            peer: peer.into(),
            results: std::array::from_fn(|_| OnceLock::new()),
        }
    }

    /// Counts a connection that has ended. The first with its result locks `registry`.
    pub fn record_end(&self, registry: &Registry, result: TcpResult) {
        let labels =
            [("direction", self.direction.as_str()), ("peer", &*self.peer), ("result", result.as_str())];
        self.results[result as usize].get_or_init(|| registry.hot_counter(&PEER_ENDED, &labels)).add(1);
    }
}
