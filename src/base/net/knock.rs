//! Tests whether a TCP port can be reached, without a connection that its listener would have to accept.

use std::{io, net::SocketAddr, time::Duration};

use socket2::SockRef;
use tokio::net::TcpSocket;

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

/// Lets Linux delay the last packet of the handshake, and close the socket with a reset.
pub(super) fn prepare(socket: &TcpSocket) -> io::Result<()> {
    SockRef::from(socket).set_tcp_quickack(false)?;
    SockRef::from(socket).set_linger(Some(Duration::ZERO))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn an_open_port_answers_and_a_closed_one_refuses() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let address = socket.local_addr().unwrap();
        assert_eq!(knock(address).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
        let _listener = socket.listen(1).unwrap();
        knock(address).await.unwrap();
    }
}
