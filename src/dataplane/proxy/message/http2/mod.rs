//! HTTP/2 on both sides of the proxy, directly on `h2`: hyper's layer above it hides details that a proxy needs (ADR
//! 0040).

mod backlog;
pub mod field_block;
mod gather;
pub(crate) mod head_limit;
mod link;
mod link_io;
mod monitor;
mod peer_window;
pub(crate) mod pipe;
mod stream_body;
mod tunnel_stream;
mod window;

use std::time::Duration;

use http::{HeaderMap, HeaderName};

use super::headers::remove_all;
use outrigger_net::BULK_IO_SIZE;

pub(crate) use gather::Gathering;
pub(crate) use link::{Inflow, Link, Peer};
pub(crate) use link_io::LinkIo;
pub(crate) use monitor::Monitor;
pub(crate) use stream_body::{BlockError, ClientStream, StreamBody};
pub(crate) use tunnel_stream::TunnelStream;

/// Flow-control window that each stream starts with, in bytes.
pub(crate) const STREAM_WINDOW: u32 = window::BASE;
/// Flow-control window of a connection. It has room for the windows of all streams, so that stalled ones cannot block
/// the others.
pub(crate) const CONNECTION_WINDOW: u32 = 2_000_000_000;
/// h2 ends a connection when its streams hold too many small frames, and also counts frames of reset streams for good.
/// [`Link`] joins such frames instead.
pub(crate) const SMALL_FRAME_BUDGET: usize = usize::MAX;
/// How many reset streams are remembered, and for how long. Each frame that was still on its way to a forgotten one
/// causes another reset, which the peer may take for a flood.
pub(crate) const REMEMBERED_RESETS: (usize, Duration) = (8192, Duration::from_secs(10));
/// Maximum number of buffered bytes per stream towards a peer that does not read.
pub(crate) const SEND_BUFFER: usize = 64 * 1024;
/// Maximum size of a frame from another sidecar. Each large frame costs a write, and the usual limit is 16 KiB.
pub(crate) const MESH_MAX_FRAME_SIZE: u32 = BULK_IO_SIZE as u32;

/// Prepares fields for HTTP/2. Removes those that belong to an HTTP/1 connection (RFC 9113 §8.2.2). Keeps those that
/// differ in each request out of HPACK's table, where they would displace the useful entries; except in the first
/// head, so that later ones can refer to their names. Returns the size of the fields before any were removed.
pub(crate) fn prepare_fields(headers: &mut HeaderMap, link: &Link) -> usize {
    let is_first = !link.has_sent_head.replace(true);
    let (mut has_any, mut size) = (false, 0);
    for (name, value) in headers.iter_mut() {
        has_any |= is_connection_specific(name);
        size += head_limit::field_size(name, value);
        if !is_first
            && matches!(name.as_str(), "x-request-id" | "traceparent" | "b3" | "x-b3-traceid" | "x-b3-spanid")
        {
            value.set_sensitive(true);
        }
    }
    if has_any {
        remove_all(headers, |name| is_connection_specific(name));
    }
    size
}

fn is_connection_specific(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection" | "transfer-encoding" | "upgrade" | "keep-alive" | "proxy-connection"
    )
}

/// Whether `greeting` is the preface of an HTTP/2 server: a short SETTINGS frame without flags, on stream 0 (RFC 9113 §3.4).
pub(crate) fn starts_with_settings(greeting: &[u8]) -> bool {
    matches!(greeting, [0, 0, length, 4, 0, 0, 0, 0, 0, ..] if length.is_multiple_of(6))
}
