//! Tests whether a TCP port can be reached, and where its address leads, without a connection that its listener would have to accept.

use std::{io, net::SocketAddr, os::fd::AsFd, time::Duration};

use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::TcpSocket;

use super::SockDiag;

/// Waits until `address` answers a SYN, without a time limit. The handshake is then reset instead of completed, so the
/// listener normally notices nothing. Cancel-safe.
///
/// # Errors
/// The kernel's error: the port is closed, or a firewall rejects the connection.
pub async fn knock(address: SocketAddr) -> io::Result<()> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    prepare(&socket)?;
    socket.connect(address).await.map(drop)
}

/// Returns the one of `candidates` that a socket gets as its peer when it connects to `address`. A BPF program may have replaced
/// that inside `connect()`; NAT does not count, since it leaves the socket alone. Sends a SYN, and waits for nothing.
pub fn replacement_of(address: SocketAddr, candidates: &[SocketAddr]) -> Option<SocketAddr> {
    let kernel = SockDiag::new().ok()?;
    let socket = Socket::new(Domain::for_address(address), Type::STREAM.nonblocking(), None).ok()?;
    prepare(&socket).ok()?;
    // It reports that it is in progress. After a real error, the kernel knows no such socket.
    let _ = socket.connect(&address.into());
    let source = socket.local_addr().ok()?.as_socket()?;
    // Not `peer_addr`: such programs also put the address back there.
    candidates.iter().copied().find(|peer| kernel.owner_uid(source, *peer).is_some())
}

/// Lets Linux delay the last packet of the handshake, and close the socket with a reset.
pub(super) fn prepare(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_quickack(false)?;
    SockRef::from(socket).set_linger(Some(Duration::ZERO))
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_testkit::{Need, has_if};

    #[tokio::test]
    async fn an_open_port_answers_and_a_closed_one_refuses() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        assert_eq!(knock(address).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        let _listener = socket.listen(1).unwrap();
        knock(address).await.unwrap();
    }

    #[test]
    fn the_kernel_tells_which_peer_a_socket_has_got() {
        let Some(()) = has_if(Need::SockDiag, SockDiag::is_available().then_some(())) else { return };
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let real = listener.local_addr().unwrap();
        // Linux itself replaces the unspecified address.
        let [any, other] = [[0, 0, 0, 0], [127, 0, 0, 2]].map(|ip| SocketAddr::from((ip, real.port())));
        assert_eq!(replacement_of(any, &[other, real]), Some(real));
        assert_eq!(replacement_of(real, &[other]), None);
    }
}
