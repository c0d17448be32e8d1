//! Addresses for programs and settings that do not accept port 0.

use std::{
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicU8, Ordering},
};

use tokio::net::TcpSocket;

/// Returns an unused address. Uses a separate loopback address, because a free port of 127.0.0.1 may soon be the local
/// port of another connection.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    // 127.255.255.255 is the broadcast address.
    let own = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed).clamp(2, 254));
    // It must not listen: a child that another test is starting keeps a copy until its `exec`, and would take connections
    // to the port and reset them.
    let socket = TcpSocket::new_v4().expect("create a socket");
    socket.set_reuseaddr(true).expect("set SO_REUSEADDR");
    socket.bind((own, 0).into()).expect("bind a free port in 127.0.0.0/8");
    socket.local_addr().expect("get the local address of the socket")
}
