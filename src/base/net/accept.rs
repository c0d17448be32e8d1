//! Accepts connections. The loop survives errors of single connections and shortages of resources.

use std::{
    future::poll_fn,
    io,
    net::SocketAddr,
    task::{Context, Poll},
};

use tokio::net::{TcpListener, TcpStream};

use super::descriptors;

/// Connections that a closing socket still accepts: the longest queue of the kernel. Clients may refill it for ever.
const MAX_BACKLOG: usize = 65_535;

/// The listening sockets of one port, such as those of the two IP versions.
#[derive(Debug)]
pub struct TcpAcceptor {
    listeners: Vec<TcpListener>,
    is_exhausted: bool,
}

impl TcpAcceptor {
    /// Takes over a bound socket. Call it on the runtime that accepts.
    ///
    /// # Errors
    /// If the socket cannot be registered with the runtime.
    pub fn new(listener: std::net::TcpListener) -> io::Result<Self> {
        Self::of_all(vec![listener])
    }

    /// As [`Self::new`], for several sockets.
    ///
    /// # Errors
    /// If a socket cannot be registered with the runtime.
    pub fn of_all(listeners: Vec<std::net::TcpListener>) -> io::Result<Self> {
        let listeners = listeners.into_iter().map(TcpListener::from_std).collect::<io::Result<_>>()?;
        Ok(Self { listeners, is_exhausted: false })
    }

    /// Returns the next connection. Never fails: aborted connections are skipped; during a shortage of descriptors or
    /// memory it retries, and logs the shortage once until it is over. Cancel-safe.
    pub async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            match poll_fn(|context| self.poll_accept(context)).await {
                Ok(accepted) => {
                    if std::mem::take(&mut self.is_exhausted) {
                        tracing::info!("listener accepts connections again");
                    }
                    return accepted;
                }
                Err(error) if is_connection_error(&error) => {}
                Err(error) => {
                    if !std::mem::replace(&mut self.is_exhausted, true) {
                        tracing::error!(%error, "listener cannot accept connections; retrying");
                    }
                    descriptors::check_error(&error);
                    tokio::time::sleep(descriptors::BACKOFF).await;
                }
            }
        }
    }

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<io::Result<(TcpStream, SocketAddr)>> {
        for at in 0..self.listeners.len() {
            if let Poll::Ready(accepted) = self.listeners[at].poll_accept(context) {
                // It goes last, so that a busy socket cannot starve the others.
                self.listeners.rotate_left(at + 1);
                return Poll::Ready(accepted);
            }
        }
        Poll::Pending
    }

    /// Returns the sockets, with the connections that wait in their queues.
    pub fn into_sockets(self) -> impl Iterator<Item = std::net::TcpListener> {
        self.listeners.into_iter().filter_map(|socket| socket.into_std().ok())
    }

    /// Returns the connections that the kernel has already completed; then the socket closes. Asks the kernel itself,
    /// because the runtime may not know all of them yet.
    pub fn drain_backlog(self) -> Vec<(TcpStream, SocketAddr)> {
        let mut pending = Vec::new();
        for listener in self.into_sockets() {
            accept_pending(&listener, &mut pending);
        }
        pending
    }
}

fn accept_pending(listener: &std::net::TcpListener, pending: &mut Vec<(TcpStream, SocketAddr)>) {
    for _ in 0..MAX_BACKLOG {
        match listener.accept() {
            Ok((stream, peer)) => {
                let stream = stream.set_nonblocking(true).and_then(|()| TcpStream::from_std(stream));
                pending.extend(stream.ok().map(|stream| (stream, peer)));
            }
            Err(error) if is_connection_error(&error) => {}
            Err(_) => return,
        }
    }
}

/// Whether the error concerns only one connection, which was aborted before it was accepted.
fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted | io::ErrorKind::ConnectionReset | io::ErrorKind::Interrupted
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_busy_socket_does_not_starve_the_others() {
        let sockets: Vec<_> =
            (0..3).flat_map(|_| crate::bind("127.0.0.1:0".parse().unwrap(), 1).unwrap()).collect();
        let addresses: Vec<_> = sockets.iter().map(|socket| socket.local_addr().unwrap()).collect();
        let _clients = [0, 0, 0, 1, 2].map(|at| std::net::TcpStream::connect(addresses[at]).unwrap());
        let mut acceptor = TcpAcceptor::of_all(sockets).unwrap();
        for address in addresses {
            assert_eq!(acceptor.accept().await.0.local_addr().unwrap(), address);
        }
    }
}
