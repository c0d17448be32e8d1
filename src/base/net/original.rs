//! The original destination of a connection that the firewall redirected, and whether it redirects at all.

use std::{io, net::SocketAddr, time::Duration};

use socket2::SockRef;
use tokio::{net::TcpStream, time::timeout};

use outrigger_types::virtual_network;

/// The kernel answers at once, unless a rule drops the packet.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether the firewall redirects virtual addresses; `None` if that stays unknown. Connects to the one that stands for no
/// service. Nothing may listen there at `port`, so that only a redirection can accept. Cancel-safe.
pub async fn redirects_virtual_addresses(port: u16) -> Option<bool> {
    let Err(error) = timeout(PROBE_TIMEOUT, TcpStream::connect((virtual_network::FIRST, port))).await.ok()?
    else {
        return Some(true);
    };
    match error.kind() {
        // The outbound listener resets the connection, and may be quicker than this task.
        io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe => Some(true),
        io::ErrorKind::ConnectionRefused => Some(false),
        _ => None,
    }
}

/// Returns the destination that the client of an accepted connection dialed, from the kernel's connection tracking
/// (SO_ORIGINAL_DST; needs no capability). IPv4 addresses are returned as such, also on a dual-stack socket. For a
/// connection that was not redirected, returns the local address, or `None` if the kernel does not track it.
pub fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let local = canonical(stream.local_addr().ok()?);
    let socket = SockRef::from(stream);
    let found = if local.is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    found.ok()?.as_socket().map(canonical)
}

/// Returns the local address of the connection, in the same form.
///
/// # Errors
/// If the connection is closed.
pub fn local_address(stream: &TcpStream) -> io::Result<SocketAddr> {
    stream.local_addr().map(canonical)
}

/// Converts an IPv4-mapped IPv6 address of a dual-stack socket to the IPv4 address.
pub fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn ipv4_mapped_addresses_become_ipv4() {
        assert_eq!(canonical("[::ffff:10.0.0.1]:80".parse().unwrap()), "10.0.0.1:80".parse().unwrap());
        assert_eq!(canonical("[fd00::1]:80".parse().unwrap()), "[fd00::1]:80".parse().unwrap());
    }

    #[tokio::test]
    async fn a_connection_that_is_not_redirected_has_no_other_original_destination() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (_client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let found = original_destination(&accepted.unwrap().0);
        assert!(found.is_none_or(|found| found == address), "{found:?}");
    }
}
