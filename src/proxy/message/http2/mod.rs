//! HTTP/2 on both sides of the proxy, directly on `h2`: hyper's layer above it hides details that a proxy needs (ADR
//! 0040).

pub(crate) mod keep_alive;
pub(crate) mod pipe;
mod stream_body;
mod tunnel_stream;

use std::time::Duration;

use http::{HeaderMap, HeaderName};

use super::headers::remove_all;
use outrigger_net::BULK_IO_SIZE;

pub(crate) use stream_body::{ClientStream, StreamBody};
pub(crate) use tunnel_stream::TunnelStream;

/// Maximum number of concurrent streams per client connection.
pub(crate) const MAX_STREAMS: u32 = 100;
/// Flow-control window of a stream in bytes: the memory that the slowest reader can cost.
pub(crate) const STREAM_WINDOW: u32 = 256 * 1024;
/// Flow-control window of a connection; larger than that of a stream, so that one stalled stream cannot block the
/// others.
pub(crate) const CONNECTION_WINDOW: u32 = 1024 * 1024;
/// Maximum number of buffered bytes per stream towards a peer that does not read.
pub(crate) const SEND_BUFFER: usize = 64 * 1024;
/// A peer that does not acknowledge a PING for this long counts as dead. Long enough for a short pause of the peer.
const PING_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum size of a frame from another sidecar. Each large frame costs a write, and the usual limit is 16 KiB.
pub(crate) const MESH_MAX_FRAME_SIZE: u32 = BULK_IO_SIZE as u32;

/// Prepares fields for HTTP/2. Removes those that belong to an HTTP/1 connection (RFC 9113 §8.2.2). Keeps those that
/// differ in each request out of HPACK's table, where they would displace the useful entries.
pub(crate) fn prepare_fields(headers: &mut HeaderMap) {
    let is_connection_specific = |name: &HeaderName| {
        matches!(
            name.as_str(),
            "connection" | "transfer-encoding" | "upgrade" | "keep-alive" | "proxy-connection"
        )
    };
    let mut has_any = false;
    for (name, value) in headers.iter_mut() {
        has_any |= is_connection_specific(name);
        if matches!(name.as_str(), "x-request-id" | "traceparent" | "b3" | "x-b3-traceid" | "x-b3-spanid") {
            value.set_sensitive(true);
        }
    }
    if has_any {
        remove_all(headers, |name| is_connection_specific(name));
    }
}
