//! Reads the PROXY header at the start of a connection, and nothing after it.

use std::{io, net::SocketAddr, time::Duration};

use tokio::{io::AsyncReadExt, net::TcpStream};

use crate::context::Origin;
use outrigger_net::proxy_protocol::{self, HeaderError, MAX_HEADER, Parsed};
use outrigger_telemetry::metrics::TcpResult;

/// Why there is no valid header.
#[derive(Debug, thiserror::Error)]
enum OriginError {
    #[error("refused")]
    Header(#[from] HeaderError),
    #[error("connection closed before the PROXY header")]
    Io(#[from] io::Error),
    #[error("timed out waiting for the PROXY header")]
    Timeout,
}

/// Reads the header within `limit`. `peer` is the address that connected; it remains the client address if the header
/// says so. Also returns whether the client has used TLS with the sender.
///
/// # Errors
/// How the connection ends, for metrics; the cause is logged. The connection must not be used then.
pub(crate) async fn read(
    stream: &mut TcpStream,
    peer: SocketAddr,
    limit: Duration,
) -> Result<(Origin, bool), TcpResult> {
    let read = tokio::time::timeout(limit, read_header(stream, peer)).await;
    read.unwrap_or(Err(OriginError::Timeout)).map_err(|error| {
        tracing::debug!(%error, %peer, "client sent no valid PROXY header");
        match error {
            OriginError::Timeout => TcpResult::DownstreamTimeout,
            OriginError::Header(_) | OriginError::Io(_) => TcpResult::BadRequest,
        }
    })
}

async fn read_header(stream: &mut TcpStream, peer: SocketAddr) -> Result<(Origin, bool), OriginError> {
    let mut buffer = [0; MAX_HEADER];
    let mut consumed = 0;
    loop {
        // Peeked first, because data after the header must stay in the socket.
        let peeked = stream.peek(&mut buffer[consumed..]).await?;
        if peeked == 0 {
            return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
        }
        let parsed = proxy_protocol::parse(&buffer[..consumed + peeked])?;
        let end = match parsed {
            // The data so far belongs to the header. It is consumed, so that the next read waits for the rest.
            Parsed::Incomplete => consumed + peeked,
            Parsed::Complete { length, .. } => length,
        };
        stream.read_exact(&mut buffer[consumed..end]).await?;
        consumed = end;
        if let Parsed::Complete { addresses, .. } = parsed {
            let origin = Origin {
                source: addresses.map_or(peer, |addresses| addresses.source),
                destination: addresses.map(|addresses| addresses.destination),
            };
            return Ok((origin, proxy_protocol::announces_tls(&buffer[..end])));
        }
    }
}
