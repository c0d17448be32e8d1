//! Gives a silent client time for its first request when no pod of its Kubernetes Service accepts a connection. The routes of the
//! Service may not need one.

use std::net::SocketAddr;

use tokio::{net::TcpStream, time::timeout};

use crate::context::Worker;
use outrigger_types::Direction;

/// Whether routes name the port of a Service at `called`, and `client` sends data or closes within the header timeout. Consumes no
/// data. Cancel-safe.
pub(super) async fn client_speaks(worker: &Worker, client: &TcpStream, called: SocketAddr) -> bool {
    let has_routes = {
        let snapshot = worker.snapshot.peek();
        snapshot.service_at(called).is_some_and(|port| snapshot.table.has_host(port.name))
    };
    if !has_routes || worker.server_first.contains(called) {
        return false;
    }
    // Not the idle timeout: an HTTPRoute without a port names all of them, also one whose clients wait for a greeting.
    let (limit, mut byte) = (worker.limits.peek().header_timeout, [0]);
    tokio::select! {
        peeked = timeout(limit, client.peek(&mut byte)) => peeked.is_ok(),
        () = worker.wait_to_close_unused(Direction::Outbound) => false,
    }
}
