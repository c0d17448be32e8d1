//! Limits what the kernel holds for a peer and has not sent. Linux would take 4 MiB for each client that does not read, from a
//! budget that all connections of the machine share. On HTTP/2, a small response would also wait behind megabytes of a download.

use outrigger_net::Stream;

/// What is on its way does not count, so a long link stays full.
pub(super) const MAX_UNSENT: u32 = 128 * 1024;

pub(crate) fn limit_unsent(stream: &Stream) {
    if let Some(tcp) = stream.tcp() {
        // Without it, the connection works as well.
        let _ = socket2::SockRef::from(tcp).set_tcp_notsent_lowat(MAX_UNSENT);
    }
}
