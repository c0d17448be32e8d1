//! The sockets of the DNS server: receives queries over UDP and TCP (RFC 7766), within limits, and sends the responses.

use std::{
    io,
    net::{self, SocketAddr},
    path::Path,
    sync::Arc,
    time::Duration,
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

use super::{
    addresses::AddressBook,
    message::{MAX_QUERY_BYTES, respond},
    zone::Zone,
};
use outrigger_net::{KeptSockets, TcpAcceptor};
use outrigger_snapshot::{MissingServices, SnapshotCell};

/// A DNS server whose sockets are bound.
pub struct Server {
    udp: UdpSocket,
    tcp: TcpAcceptor,
    zone: Zone,
}

impl Server {
    /// Binds `address`, and gives the workers the addresses that are saved in `directory`. The UDP socket is taken from
    /// `kept` and stays there, so that queries wait during a restart. Call it on the runtime that runs the server.
    ///
    /// # Errors
    /// If the address is in use, the saved addresses cannot be read, or the snapshot has no names.
    pub fn open(
        address: SocketAddr,
        directory: &Path,
        cell: SnapshotCell,
        missing: Arc<MissingServices>,
        kept: &KeptSockets,
    ) -> io::Result<Self> {
        let given = cell.peek().names.as_ref().map(|names| Arc::clone(&names.addresses));
        let given = given.ok_or_else(|| io::Error::other("`mesh.route_by_name` is false"))?;
        let book = AddressBook::open(directory, given)?;
        let tcp = outrigger_net::bind(address, 1).map_err(io::Error::other)?.remove(0);
        let address = tcp.local_addr()?;
        let inherited = kept.replace_dns(None).filter(|udp| udp.local_addr().is_ok_and(|own| own == address));
        let udp = inherited.map_or_else(|| net::UdpSocket::bind(address), Ok);
        let udp = udp.map_err(|source| io::Error::other(outrigger_net::BindError { address, source }))?;
        udp.set_nonblocking(true)?;
        if kept.has_keeper {
            kept.replace_dns(Some(udp.try_clone()?));
        }
        tracing::info!(%address, "DNS server is listening");
        let zone = Zone::new(cell, book, missing, address.port());
        Ok(Self { udp: UdpSocket::from_std(udp)?, tcp: TcpAcceptor::new(tcp)?, zone })
    }

    /// Answers queries until it is dropped.
    pub async fn run(self) {
        let Self { udp, tcp, zone } = self;
        tokio::join!(serve_udp(&udp, &zone), serve_tcp(tcp, &zone));
    }
}

async fn serve_udp(socket: &UdpSocket, zone: &Zone) {
    let (mut running, mut buffer) = (FuturesUnordered::new(), vec![0; MAX_QUERY_BYTES.into()]);
    loop {
        tokio::select! {
            Some(()) = running.next() => {}
            received = socket.recv_from(&mut buffer), if running.len() < MAX_QUERIES => {
                let Ok((length, client)) = received else { continue };
                let query = buffer[..length].to_vec();
                running.push(async move {
                    if let Some(response) = respond(&query, |host| zone.find(host)).await {
                        // The client asks again.
                        let _ = timeout(TIMEOUT, socket.send_to(&response, client)).await;
                    }
                });
            }
        }
    }
}

async fn serve_tcp(mut listener: TcpAcceptor, zone: &Zone) {
    let mut running = FuturesUnordered::new();
    loop {
        tokio::select! {
            Some(()) = running.next() => {}
            (mut stream, _) = listener.accept(), if running.len() < MAX_CONNECTIONS => running.push(async move {
                for _ in 0..MAX_QUERIES {
                    if !matches!(timeout(TIMEOUT, exchange(&mut stream, zone)).await, Ok(Some(()))) {
                        break;
                    }
                }
            }),
        }
    }
}

/// Answers one query; `None` if the connection must close.
async fn exchange(stream: &mut TcpStream, zone: &Zone) -> Option<()> {
    let length = stream.read_u16().await.ok().filter(|length| *length <= MAX_QUERY_BYTES)?;
    let mut query = vec![0; length.into()];
    stream.read_exact(&mut query).await.ok()?;
    let response = respond(&query, |host| zone.find(host)).await?;
    let length = u16::try_from(response.len()).ok()?.to_be_bytes();
    stream.write_all(&[&length[..], &response].concat()).await.ok()
}

/// Most datagrams in progress, and most queries on one connection. Further datagrams wait in the kernel.
const MAX_QUERIES: usize = 256;
/// Further connections wait in the kernel. UDP is not affected, and is enough for every response.
const MAX_CONNECTIONS: usize = 64;
/// For the wait for a query on a connection, together with its response.
const TIMEOUT: Duration = Duration::from_secs(5);
