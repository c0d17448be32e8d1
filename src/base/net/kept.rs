//! Listening sockets that outlive a process, so that the kernel queues connections during a restart. Does not know who
//! holds them in between.

use std::{
    net::{SocketAddr, TcpListener, UdpSocket},
    sync::{Mutex, MutexGuard, PoisonError},
};

use super::listen::{BindError, Families, bind_shared, in_other_family, probe_family};

/// At the start the sockets of the previous process, at the end those for the next.
#[derive(Debug, Default)]
pub struct KeptSockets {
    /// Whether somebody holds the sockets after this process has ended.
    pub has_keeper: bool,
    sockets: Mutex<Vec<TcpListener>>,
    dns: Mutex<Option<UdpSocket>>,
}

impl KeptSockets {
    /// Adds sockets.
    pub fn keep(&self, sockets: impl IntoIterator<Item = TcpListener>) {
        self.lock().extend(sockets);
    }

    /// Removes all sockets.
    pub fn take_all(&self) -> Vec<TcpListener> {
        std::mem::take(&mut self.lock())
    }

    /// Replaces the UDP socket of the DNS server, and returns the former one.
    pub fn replace_dns(&self, socket: Option<UdpSocket>) -> Option<UdpSocket> {
        std::mem::replace(&mut self.dns.lock().unwrap_or_else(PoisonError::into_inner), socket)
    }

    /// As [`bind`](crate::bind), but takes the kept sockets first. These may be more than `count`: closing one would reset the
    /// connections in its queue.
    ///
    /// # Errors
    /// As [`bind`](crate::bind).
    pub fn bind(&self, address: SocketAddr, count: usize) -> Result<Vec<TcpListener>, BindError> {
        self.bind_family(address, count, Families::KernelDefault)
    }

    /// As [`Self::bind`], for [the other IP version](crate::bind_other_family).
    ///
    /// # Errors
    /// As [`bind`](crate::bind).
    pub fn bind_other_family(
        &self,
        address: SocketAddr,
        count: usize,
    ) -> Result<Vec<TcpListener>, BindError> {
        in_other_family(address, |other| self.bind_family(other, count, Families::V6Only))
    }

    fn bind_family(
        &self,
        address: SocketAddr,
        count: usize,
        families: Families,
    ) -> Result<Vec<TcpListener>, BindError> {
        let mut kept = self.lock();
        let fits = |socket: &mut TcpListener| {
            // `[::]` as the twin of `0.0.0.0` accepts no IPv4, so it does not replace a listener at `[::]`.
            let is_twin = || socket2::SockRef::from(&*socket).only_v6().unwrap_or_default();
            socket.local_addr().is_ok_and(|own| own == address)
                && (!address.ip().is_unspecified() || is_twin() == (families == Families::V6Only))
        };
        let mut sockets: Vec<_> = kept.extract_if(.., fits).collect();
        if sockets.is_empty() && probe_family(address, families).is_err() {
            // The listener may have moved to an address that overlaps with its former one.
            kept.retain(|socket| socket.local_addr().is_ok_and(|own| own.port() != address.port()));
            probe_family(address, families)?;
        }
        sockets.extend(bind_shared(address, count.saturating_sub(sockets.len()), families)?);
        Ok(sockets)
    }

    fn lock(&self) -> MutexGuard<'_, Vec<TcpListener>> {
        self.sockets.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn one_kept() -> (KeptSockets, SocketAddr) {
        let kept = KeptSockets::default();
        let sockets = kept.bind("127.0.0.1:0".parse().unwrap(), 1).unwrap();
        let address = sockets[0].local_addr().unwrap();
        kept.keep(sockets);
        (kept, address)
    }

    #[test]
    fn a_queued_connection_survives_a_restart_with_more_workers() {
        let (kept, address) = one_kept();
        let client = TcpStream::connect(address).unwrap();
        let sockets = kept.bind(address, 3).unwrap();
        assert_eq!(sockets.len(), 3);
        sockets[0].set_nonblocking(false).unwrap();
        assert_eq!(sockets[0].accept().unwrap().1, client.local_addr().unwrap());
    }

    #[test]
    fn a_kept_socket_gives_way_to_an_overlapping_address() {
        let (kept, address) = one_kept();
        let wider = SocketAddr::from(([0; 4], address.port()));
        assert_eq!(kept.bind(wider, 1).unwrap()[0].local_addr().unwrap(), wider);
        assert!(kept.take_all().is_empty());
    }
}
