//! Accepts connections. The loop survives errors of single connections and shortages of resources.

use std::{io, net::SocketAddr};

use tokio::net::{TcpListener, TcpStream};

use super::descriptors;

/// Connections that a closing socket still accepts: the longest queue of the kernel. Clients may refill it for ever.
const MAX_BACKLOG: usize = 65_535;

/// One listening socket, or two for the two IP versions.
#[derive(Debug)]
pub struct TcpAcceptor {
    listener: TcpListener,
    secondary: Option<TcpListener>,
    is_exhausted: bool,
}

impl TcpAcceptor {
    /// Takes over a bound socket. Call it on the runtime that accepts.
    ///
    /// # Errors
    /// If the socket cannot be registered with the runtime.
    pub fn new(listener: std::net::TcpListener) -> io::Result<Self> {
        Ok(Self { listener: TcpListener::from_std(listener)?, secondary: None, is_exhausted: false })
    }

    /// Also accepts from `secondary`.
    ///
    /// # Errors
    /// If the socket cannot be registered with the runtime.
    pub fn with_secondary(mut self, secondary: Option<std::net::TcpListener>) -> io::Result<Self> {
        self.secondary = secondary.map(TcpListener::from_std).transpose()?;
        Ok(self)
    }

    /// Returns the next connection. Never fails: aborted connections are skipped; during a shortage of descriptors or
    /// memory it retries, and logs the shortage once until it is over. Cancel-safe.
    pub async fn accept(&mut self) -> (TcpStream, SocketAddr) {
        loop {
            let accepted = match &self.secondary {
                None => self.listener.accept().await,
                Some(secondary) => tokio::select! {
                    accepted = self.listener.accept() => accepted,
                    accepted = secondary.accept() => accepted,
                },
            };
            match accepted {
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

    /// Returns the sockets, with the connections that wait in their queues.
    pub fn into_sockets(self) -> impl Iterator<Item = std::net::TcpListener> {
        [Some(self.listener), self.secondary]
            .into_iter()
            .flatten()
            .filter_map(|socket| socket.into_std().ok())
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
