//! Addresses for programs and settings that do not accept port 0.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    sync::atomic::{AtomicU8, Ordering},
};

/// Returns an unused address. Uses a separate loopback address, because a free port of 127.0.0.1 may soon be the local
/// port of another connection.
pub fn free_address() -> SocketAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let [.., high, low] = std::process::id().to_be_bytes();
    // 127.255.255.255 is the broadcast address.
    let own = Ipv4Addr::new(127, high, low, NEXT.fetch_add(1, Ordering::Relaxed).clamp(2, 254));
    let listener = TcpListener::bind((own, 0)).expect("bind a free port in 127.0.0.0/8");
    listener.local_addr().expect("get the local address of the listener")
}
