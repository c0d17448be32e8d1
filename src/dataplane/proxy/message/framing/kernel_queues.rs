//! Limits what the kernel holds for a connection. Linux would take megabytes for each client that does not read, from a budget
//! that all connections of the machine share. On HTTP/2, a small response would also wait behind megabytes of a download.
//! Errors are ignored, because a connection also works without a limit.

use outrigger_net::Stream;
use outrigger_types::EndpointAddress;

/// What is on its way does not count, so a long link stays full.
pub(super) const MAX_UNSENT: u32 = 128 * 1024;
const MAX_UNREAD: usize = 256 * 1024;

pub(crate) fn limit_unsent(stream: &Stream) {
    if let Some(tcp) = stream.tcp() {
        let _ = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(MAX_UNSENT);
    }
}

/// Only acts if `peer` is on loopback: the limit is also that of the window, which a long link needs.
pub(crate) fn limit_unread(stream: &Stream, peer: &EndpointAddress) {
    if let (Some(tcp), EndpointAddress::Tcp(peer)) = (stream.tcp(), peer)
        && peer.ip().is_loopback()
    {
        // Linux doubles the value.
        let _ = socket2::SockRef::from(tcp).set_recv_buffer_size(MAX_UNREAD / 2);
    }
}
