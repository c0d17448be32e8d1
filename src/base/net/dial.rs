//! Opens connections with a time limit.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    pin::pin,
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use socket2::SockRef;
use tokio::net::{TcpSocket, TcpStream, UnixStream};

use super::{
    Stream, descriptors, has_peer_closed, keepalive,
    local_ip::{is_local_ip, routable_address},
    sock_diag,
};
use outrigger_types::{BYPASS_SOURCE_PORTS, EndpointAddress, short_duration};

/// Time before the second address of a name is tried as well (RFC 8305 §5, "Connection Attempt Delay").
const CONNECTION_ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of ports tried for one connection. If so many in a row are in use, nearly all are.
const MAX_PORT_ATTEMPTS: usize = 64;
/// From one port that is tried to the next: a prime, and large, because connections that stay open have adjacent ports.
const PORT_STRIDE: usize = 2741;
/// The firewall redirects no connection to loopback, whatever its source port is. Only servers that listen on all addresses
/// have this one, and none gives it the special meaning that `127.0.0.1` may have.
const OVERFLOW_ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 6));
const OVERFLOW_PORTS: RangeInclusive<u16> = 32768..=60999;
/// The next tick of the timer.
const BACKLOG_POLL_INTERVAL: Duration = Duration::from_micros(1);
const MAX_BACKLOG_WAIT: Duration = Duration::from_secs(1);

/// The connection failed. No socket stays open, and nothing was sent.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The kernel or the peer rejected the connection.
    #[error("connection failed")]
    Refused(#[source] io::Error),
    /// No response within the limit.
    #[error("connection timed out after {}", short_duration(*.0))]
    TimedOut(Duration),
}

/// Waits until a program of this machine has accepted the new connection `socket`, for a second at most. Returns at once if the
/// kernel cannot tell. Cancel-safe.
///
/// # Errors
/// If the listener has closed instead, which resets the connections in its backlog.
pub async fn until_accepted(socket: &TcpStream) -> Result<(), DialError> {
    if let (Ok(kernel), Ok(far), Ok(near)) =
        (sock_diag::SockDiag::new(), socket.peer_addr(), socket.local_addr())
    {
        let accepted = async {
            while kernel.is_in_backlog(far, near) {
                tokio::time::sleep(BACKLOG_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(MAX_BACKLOG_WAIT, accepted).await;
    }
    if has_peer_closed(socket) {
        return Err(DialError::Refused(io::ErrorKind::ConnectionRefused.into()));
    }
    Ok(())
}

/// Connects to `address`. TCP connections get TCP_NODELAY (heads are small and latency counts) and keep-alive probes.
/// Waits for a descriptor if the process has none left. Cancel-safe: dropping the future closes the socket.
///
/// # Errors
/// [`DialError::Refused`] with the kernel's error, or [`DialError::TimedOut`] after `timeout`.
pub async fn dial(address: &EndpointAddress, timeout: Duration) -> Result<Stream, DialError> {
    with_timeout(timeout, || connect(address)).await
}

/// Connects to `first` or `second`, addresses of the same name with different IP versions (Happy Eyeballs, RFC 8305
/// §5). The second is tried when the first has failed or has not connected within 250 ms; the first successful
/// connection is used. Cancel-safe as [`dial`].
///
/// # Errors
/// A prompt refusal of `first` or else the failure of the last attempt, or [`DialError::TimedOut`] after `timeout` for both together.
pub async fn dial_happy_eyeballs(
    first: &EndpointAddress,
    second: &EndpointAddress,
    timeout: Duration,
) -> Result<Stream, DialError> {
    with_timeout(timeout, || race(first, second)).await
}

/// Connects to `destination`, an address of this machine, from the same address and one of `ports`. The receiving
/// program thus does not see a loopback client, and the firewall recognises the connection by its port. Cancel-safe as
/// [`dial`].
///
/// # Errors
/// As [`dial`]; also if `destination` is not an address of this machine, or too many of `ports` are in use.
pub async fn dial_from_ports(
    destination: SocketAddr,
    ports: RangeInclusive<u16>,
    timeout: Duration,
) -> Result<Stream, DialError> {
    let source = Source::own(destination.ip());
    with_timeout(timeout, || connect_from_ports(source, ports.clone(), destination)).await
}

/// Connects to `destination`, an address of this machine, so that the firewall does not redirect the connection and the server
/// does not see a loopback client. `ttl` comes from [`Arrival`](crate::Arrival). Cancel-safe as [`dial`].
///
/// # Errors
/// As [`dial`]; `AddrInUse` if the server has no more room for such connections.
pub async fn dial_own_address(
    destination: SocketAddr,
    ttl: Option<u8>,
    timeout: Duration,
) -> Result<Stream, DialError> {
    let overflow = SocketAddr::new(OVERFLOW_ADDRESS, destination.port());
    let source = Source { ttl, ..Source::own(destination.ip()) };
    match with_timeout(timeout, || connect_from_ports(source, BYPASS_SOURCE_PORTS, destination)).await {
        Err(DialError::Refused(error))
            if error.kind() == io::ErrorKind::AddrInUse
                && destination.is_ipv4()
                && sock_diag::has_same_listener(destination, overflow) =>
        {
            with_timeout(timeout, || connect_from_ports(source, OVERFLOW_PORTS, overflow)).await
        }
        dialed => dialed,
    }
}

/// Connects to `address` as if from another machine. For a loopback address, the source is an address under which other
/// machines reach this one, since the program may trust loopback clients; without such an address of that IP version,
/// the kernel chooses the source. For another address of this machine, see [`dial_own_address`]. Cancel-safe as [`dial`].
///
/// # Errors
/// As [`dial`].
pub async fn dial_as_remote(address: &EndpointAddress, timeout: Duration) -> Result<Stream, DialError> {
    match *address {
        EndpointAddress::Tcp(to) if to.ip().is_loopback() => {
            dial_from(routable_address(to), to, timeout).await
        }
        EndpointAddress::Tcp(to) if is_local_ip(to.ip()) => match dial_own_address(to, None, timeout).await {
            // All ports are in use. Most firewall rules also match the address.
            Err(DialError::Refused(error)) if error.kind() == io::ErrorKind::AddrInUse => {
                dial(address, timeout).await
            }
            dialed => dialed,
        },
        EndpointAddress::Tcp(_) | EndpointAddress::Unix(_) => dial(address, timeout).await,
    }
}

/// Connects from `source`, an address of this machine. The kernel chooses the source if that is `None`, or of another IP
/// version. Cancel-safe as [`dial`].
///
/// # Errors
/// As [`dial`].
pub async fn dial_from(
    source: Option<IpAddr>,
    to: SocketAddr,
    timeout: Duration,
) -> Result<Stream, DialError> {
    match source.filter(|source| source.is_ipv4() == to.is_ipv4()) {
        // The kernel may choose a port that already has a connection to this destination, and then chooses again.
        Some(source) => with_timeout(timeout, || connect_from_ports(Source::own(source), 0..=0, to)).await,
        None => dial(&EndpointAddress::Tcp(to), timeout).await,
    }
}

/// Where a connection comes from.
#[derive(Clone, Copy, Debug)]
pub(super) struct Source {
    pub(super) ip: IpAddr,
    /// Whether the address is that of another machine, which needs CAP_NET_RAW.
    pub(super) is_foreign: bool,
    pub(super) ttl: Option<u8>,
    /// Whether the handshake is reset instead of completed, as by [`knock`](crate::knock).
    pub(super) only_knocks: bool,
}

impl Source {
    const fn own(ip: IpAddr) -> Self {
        Self { ip, is_foreign: false, ttl: None, only_knocks: false }
    }

    pub(super) const fn foreign(ip: IpAddr) -> Self {
        Self { ip, is_foreign: true, ttl: None, only_knocks: false }
    }
}

/// Connects from one of `ports`. Fails with `AddrInUse` if nearly all of them have a connection to `destination`.
pub(super) async fn connect_from_ports(
    source: Source,
    ports: RangeInclusive<u16>,
    destination: SocketAddr,
) -> io::Result<Stream> {
    /// Offset of the next port to try. It advances with each call, because recently used ports are probably still in
    /// use.
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    let first = NEXT.fetch_add(1, Ordering::Relaxed);
    for attempt in 0..MAX_PORT_ATTEMPTS {
        let offset = first.wrapping_add(attempt * PORT_STRIDE) % ports.len();
        match connect_from(source, ports.start() + offset as u16, destination).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {}
            connected => return configure_stream(connected?),
        }
    }
    Err(io::ErrorKind::AddrInUse.into())
}

/// Fails with `AddrInUse` if the port is in use, even if only for this destination.
async fn connect_from(source: Source, port: u16, destination: SocketAddr) -> io::Result<TcpStream> {
    let socket = if destination.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Allows connections to different destinations to share a port, and reuse after a connection has ended.
    socket.set_reuseaddr(true)?;
    let options = SockRef::from(&socket);
    match source.ip {
        _ if !source.is_foreign => {}
        IpAddr::V4(_) => options.set_ip_transparent_v4(true)?,
        IpAddr::V6(_) => options.set_ip_transparent_v6(true)?,
    }
    match source.ttl.map(u32::from) {
        None => {}
        Some(ttl) if source.ip.is_ipv4() => options.set_ttl_v4(ttl)?,
        Some(ttl) => options.set_unicast_hops_v6(ttl)?,
    }
    if source.only_knocks {
        super::knock::prepare(&socket)?;
    }
    socket.bind(SocketAddr::new(source.ip, port))?;
    socket.connect(destination).await.map_err(|error| match error.kind() {
        io::ErrorKind::AddrNotAvailable => io::ErrorKind::AddrInUse.into(),
        _ => error,
    })
}

pub(super) async fn with_timeout<F: Future<Output = io::Result<Stream>>>(
    timeout: Duration,
    connect: impl Fn() -> F,
) -> Result<Stream, DialError> {
    let mut shortage = None;
    let connecting = async {
        loop {
            match connect().await {
                Err(error) if descriptors::check_error(&error) => shortage = Some(error),
                connected => return connected,
            }
            descriptors::wait_for_one().await;
            shortage = None;
        }
    };
    match tokio::time::timeout(timeout, connecting).await {
        Ok(connected) => connected.map_err(DialError::Refused),
        Err(_) => Err(shortage.map_or(DialError::TimedOut(timeout), DialError::Refused)),
    }
}

async fn race(first: &EndpointAddress, second: &EndpointAddress) -> io::Result<Stream> {
    let mut one = pin!(connect(first));
    match tokio::time::timeout(CONNECTION_ATTEMPT_DELAY, &mut one).await {
        Ok(Ok(stream)) => return Ok(stream),
        // A refusal says more than that this machine lacks the other IP version.
        Ok(Err(refusal)) if refusal.kind() == io::ErrorKind::ConnectionRefused => {
            return connect(second).await.map_err(|_| refusal);
        }
        Ok(Err(_)) => return connect(second).await,
        Err(_) => {}
    }
    let mut two = pin!(connect(second));
    tokio::select! {
        connected = &mut one => match connected {
            Ok(stream) => Ok(stream),
            Err(_) => two.await,
        },
        connected = &mut two => match connected {
            Ok(stream) => Ok(stream),
            Err(_) => one.await,
        },
    }
}

async fn connect(address: &EndpointAddress) -> io::Result<Stream> {
    match address {
        EndpointAddress::Tcp(socket) => configure_stream(TcpStream::connect(socket).await?),
        EndpointAddress::Unix(path) => Ok(Stream::Unix(UnixStream::connect(path).await?)),
    }
}

fn configure_stream(stream: TcpStream) -> io::Result<Stream> {
    stream.set_nodelay(true)?;
    keepalive::enable_keepalive(&SockRef::from(&stream))?;
    // If nothing listens on a port of the ephemeral range, the kernel may choose it as the source port. TCP then
    // connects the socket to itself and would echo every request.
    if stream.local_addr()? == stream.peer_addr()? {
        return Err(io::ErrorKind::ConnectionRefused.into());
    }
    Ok(Stream::Tcp(stream))
}

#[cfg(test)]
mod tests {
    use outrigger_testkit::{LIMIT, Need, free_address, has, has_if};
    use tokio::net::TcpListener;

    use super::*;

    async fn listener(address: &str) -> (TcpListener, EndpointAddress) {
        let listener = TcpListener::bind(address).await.unwrap();
        let address = EndpointAddress::Tcp(listener.local_addr().unwrap());
        (listener, address)
    }

    #[tokio::test]
    async fn a_connection_counts_as_refused_if_its_listener_closes_without_accepting_it() {
        if has_if(Need::SockDiag, sock_diag::SockDiag::is_available().then_some(())).is_none() {
            return;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connect = || TcpStream::connect(listener.local_addr().unwrap());
        let served = connect().await.unwrap();
        let (waited, _accepted) = tokio::join!(biased; until_accepted(&served), listener.accept());
        let left = connect().await.unwrap();
        let (refused, ()) = tokio::join!(biased; until_accepted(&left), async move { drop(listener) });
        assert!(waited.is_ok() && matches!(refused, Err(DialError::Refused(_))), "{waited:?} {refused:?}");
    }

    #[tokio::test]
    async fn the_first_address_is_used_if_it_answers() {
        let (one, first) = listener("127.0.0.1:0").await;
        let (_two, second) = listener("127.0.0.2:0").await;
        let (dialed, accepted) = tokio::join!(dial_happy_eyeballs(&first, &second, LIMIT), one.accept());
        assert!(dialed.is_ok() && accepted.is_ok());
    }

    #[tokio::test]
    async fn the_second_address_is_used_if_the_first_refuses() {
        let first = EndpointAddress::Tcp(free_address());
        let (two, second) = listener("127.0.0.2:0").await;
        let (dialed, accepted) = tokio::join!(dial_happy_eyeballs(&first, &second, LIMIT), two.accept());
        assert!(dialed.is_ok() && accepted.is_ok());
    }

    #[tokio::test]
    async fn connections_from_a_range_of_ports_share_it_and_keep_to_it() {
        let ports = 61000..=61999;
        for ip in ["127.0.0.1:0", "[::1]:0"] {
            if ip.starts_with('[') && !has(Need::Ipv6) {
                continue;
            }
            let listener = TcpListener::bind(ip).await.unwrap();
            let address = listener.local_addr().unwrap();
            let mut open = Vec::new();
            for _ in 0..100 {
                let dialed = dial_from_ports(address, ports.clone(), LIMIT);
                let (dialed, accepted) = tokio::join!(dialed, listener.accept());
                let (accepted, peer) = accepted.unwrap();
                assert!(peer.ip() == address.ip() && ports.contains(&peer.port()), "{peer}");
                open.push((dialed.unwrap(), accepted));
            }
        }
    }

    #[tokio::test]
    async fn a_long_run_of_used_ports_does_not_hide_the_free_ones() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut open = Vec::new();
        for port in 62000..=62199 {
            if let Ok(dialed) = dial_from_ports(address, port..=port, LIMIT).await {
                open.push((dialed, listener.accept().await.unwrap()));
            }
        }
        // Each of the 400 ports is the first to be tried at least once.
        for _ in 0..400 {
            let dialed = dial_from_ports(address, 62000..=62399, LIMIT).await.unwrap();
            dialed.reset_on_close().unwrap();
            let _accepted = listener.accept().await.unwrap();
        }
    }

    #[tokio::test]
    async fn dialing_loopback_as_remote_uses_a_non_loopback_source_if_one_exists() {
        for ip in ["127.0.0.1:0", "[::1]:0"] {
            if ip.starts_with('[') && !has(Need::Ipv6) {
                continue;
            }
            let listener = TcpListener::bind(ip).await.unwrap();
            let address = listener.local_addr().unwrap();
            let to = EndpointAddress::Tcp(address);
            let (dialed, accepted) = tokio::join!(dial_as_remote(&to, LIMIT), listener.accept());
            assert!(dialed.is_ok());
            let peer = accepted.unwrap().1.ip();
            assert_eq!(peer.is_loopback(), routable_address(address).is_none(), "{peer}");
        }
    }

    #[tokio::test]
    async fn a_refused_connection_reports_its_cause() {
        let first = EndpointAddress::Tcp(free_address());
        let Err(DialError::Refused(error)) = dial(&first, LIMIT).await else {
            panic!("the connection must be refused")
        };
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
