//! Connects to a server of this machine from the address of its caller, and finds out whether this machine can do that. It
//! takes CAP_NET_RAW and the rules of tools/iptables/preserve.rs, which bring the server's replies back (ADR 0014).

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use socket2::{Domain, Socket, Type};
use tokio::net::TcpListener;

use super::{
    DialError, Stream, arrival,
    dial::{Source, connect_from_ports, with_timeout},
    local_ip::{is_local_ip, is_routable, local_addresses},
    original_destination, route, sock_diag,
};
use outrigger_rt::clock;
use outrigger_types::{EndpointAddress, Mono, preserve_source::TEST_ADDRESS_V6};

/// Source ports for each caller and server: more than the caller's own machine has by default.
const CALLER_PORTS: RangeInclusive<u16> = 32768..=65535;
/// A connection within the machine is made at once, unless the server's backlog is full or the rules are missing.
const PATIENCE: Duration = Duration::from_millis(100);
const TEST_TIMEOUT: Duration = Duration::from_millis(200);
/// Long enough for two repeated SYNs, in case the server's backlog is full.
const KNOCK_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a failure is reported if no connection follows that succeeds.
const FAILURE_MEMORY: Duration = Duration::from_secs(60);
/// The dummy address of RFC 7600, which no host has.
const TEST_ADDRESS_V4: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 8);

/// What is known about IPv4 and IPv6. The rules belong to the machine, so this is the same for all threads.
static FAMILIES: [Family; 2] = [const { Family::new() }; 2];
/// Whether the last test has found the routes, but not the firewall's rules.
static LACKS_RULES: AtomicBool = AtomicBool::new(false);

struct Family {
    /// Whether the capability and the routes were there at the last look.
    is_ready: AtomicBool,
    /// In nanoseconds, when a server last did not see its caller; 0 if one has since.
    failed_at: AtomicU64,
}

/// Why servers do not see the addresses of their callers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceProblem {
    /// The process lacks CAP_NET_RAW.
    Capability,
    /// Routes or rules of the firewall are missing, or do not work.
    Rules,
    /// The interface with this index has no filter of `tc`, and its callers lose connections.
    Interface(u32),
}

/// Connects to the server at `address` from the address `caller`, who has called this machine at `called`. If the server also
/// listens there, it sees that as its own address. `ttl` comes from [`Arrival`](crate::Arrival). Cancel-safe as [`dial`](crate::dial).
///
/// Returns `None` if the server cannot get this address, or must not: `caller` is on this machine, whose addresses servers
/// trust. A slow server is no reason for `None`, or a caller could choose to be taken for this machine.
pub async fn dial_as_caller(
    address: &EndpointAddress,
    caller: IpAddr,
    called: IpAddr,
    ttl: Option<u8>,
    timeout: Duration,
) -> Option<Result<Stream, DialError>> {
    let &EndpointAddress::Tcp(configured) = address else { return None };
    let server = server_address(configured, called).filter(|server| server.is_ipv4() == caller.is_ipv4())?;
    // With `ip_nonlocal_bind`, the quick test says yes to every address.
    if !is_routable(&caller) || (is_local_ip(caller) && local_addresses().contains(&caller)) {
        return None;
    }
    let family = &FAMILIES[usize::from(caller.is_ipv6())];
    if LACKS_RULES.load(Relaxed) {
        // The first connection after `outrigger iptables apply` must already have its address.
        Box::pin(test_rules()).await;
        if LACKS_RULES.load(Relaxed) {
            return None;
        }
    }
    if !family.is_ready.load(Relaxed) && missing_part(caller).is_some() {
        // For IPv4, `source_problem` knows better.
        if caller.is_ipv6() {
            family.record_failure();
        }
        return None;
    }
    let connect = || connect_from_ports(Source { ttl, ..Source::foreign(caller) }, CALLER_PORTS, server);
    let mut connecting = Box::pin(with_timeout(timeout, connect));
    let early = tokio::time::timeout(PATIENCE, &mut connecting).await.ok();
    if matches!(&early, Some(Ok(stream)) if has_reached(stream, server)) {
        family.failed_at.store(0, Relaxed);
    } else if test(caller, server.ip()).await == Some(Test::Failed) {
        family.is_ready.store(false, Relaxed);
        family.record_failure();
        return None;
    }
    Some(match early {
        Some(dialed) => dialed,
        None => connecting.await,
    })
}

/// Whether the machine's own firewall would have kept `caller` from `called`, had the connection not been redirected. False if this
/// machine cannot tell. The server normally notices nothing. Cancel-safe.
pub async fn is_closed_for(caller: IpAddr, called: SocketAddr) -> bool {
    let is_ready =
        FAMILIES[usize::from(caller.is_ipv6())].is_ready.load(Relaxed) || missing_part(caller).is_none();
    if !is_ready || !is_routable(&caller) {
        return false;
    }
    let Some(arrival) = arrival::Arrival::of(caller, called.ip()) else { return false };
    let source = Source { ttl: Some(arrival.ttl), only_knocks: true, ..Source::foreign(caller) };
    let knocked = with_timeout(KNOCK_TIMEOUT, || connect_from_ports(source, CALLER_PORTS, called)).await;
    arrival.record(!matches!(knocked, Err(DialError::TimedOut(_))));
    match knocked {
        Ok(_) => false,
        // The application may listen only on loopback.
        Err(DialError::Refused(error)) if error.kind() == io::ErrorKind::ConnectionRefused => {
            sock_diag::SockDiag::new().is_ok_and(|kernel| kernel.has_listener(called) == Some(true))
        }
        Err(_) => true,
    }
}

/// Whether the server at `configured` answers the connection that the sidecar would open for a member who has called this machine
/// at `called`. `interface` is where that member arrives, for a port that is not the application's. `None` if it cannot be
/// tried. The server normally notices nothing. Cancel-safe.
///
/// The server can answer only an address to which this machine has a route. Without a default route, one of `members` stands in for
/// the address of tests.
pub async fn answers_member(
    members: &[IpAddr],
    configured: SocketAddr,
    called: IpAddr,
    interface: Option<u32>,
) -> Option<bool> {
    let is_remote = |ip: &IpAddr| {
        ip.is_ipv4() == called.is_ipv4()
            && route::interface_towards(called, *ip).is_some_and(|index| index != route::LOOPBACK_INDEX)
    };
    let caller =
        [TEST_ADDRESS_V4.into(), TEST_ADDRESS_V6.into()].iter().chain(members).copied().find(is_remote)?;
    let server = server_address(configured, called).filter(|server| server.is_ipv4() == called.is_ipv4())?;
    if missing_part(caller).is_some() || test(caller, server.ip()).await != Some(Test::Passed) {
        return None;
    }
    let source = Source { ttl: interface.map(arrival::ttl_of), only_knocks: true, ..Source::foreign(caller) };
    match with_timeout(KNOCK_TIMEOUT, || connect_from_ports(source, CALLER_PORTS, server)).await {
        Ok(_) => Some(true),
        Err(DialError::TimedOut(_)) => Some(false),
        Err(DialError::Refused(_)) => None,
    }
}

/// Tests what [`dial_as_caller`] and [`Arrival`](crate::Arrival) need, and lets them know the result. No packet leaves the
/// machine. Not for the thread of a worker.
pub async fn source_problem() -> Option<SourceProblem> {
    let unfiltered = arrival::check_filters();
    let problem = test_rules().await;
    unfiltered.map(SourceProblem::Interface).or(problem)
}

/// Takes at most 200 ms.
async fn test_rules() -> Option<SourceProblem> {
    let _ = missing_part(TEST_ADDRESS_V6.into());
    let missing = missing_part(TEST_ADDRESS_V4.into());
    let tested = match missing {
        None => test(TEST_ADDRESS_V4.into(), Ipv4Addr::LOCALHOST.into()).await,
        Some(_) => None,
    };
    // Not after a timeout, which may be the fault of a busy machine.
    let lacks_rules = tested == Some(Test::WithoutFirewall);
    LACKS_RULES.store(lacks_rules, Relaxed);
    let has_failed = FAMILIES
        .iter()
        .map(|family| family.failed_at.load(Relaxed))
        .any(|at| at != 0 && clock::now().since(Mono::from_nanos(at)) < FAILURE_MEMORY);
    missing.or((lacks_rules || has_failed).then_some(SourceProblem::Rules))
}

impl Family {
    const fn new() -> Self {
        Self { is_ready: AtomicBool::new(false), failed_at: AtomicU64::new(0) }
    }

    fn record_failure(&self) {
        self.failed_at.store(clock::now().as_nanos().max(1), Relaxed);
    }
}

/// Whether `server` has the other end of `stream`. With incomplete rules, the firewall redirects it to the inbound listener.
fn has_reached(stream: &Stream, server: SocketAddr) -> bool {
    let find = || sock_diag::SockDiag::new().ok()?.owner_uid(server, stream.tcp()?.local_addr().ok()?);
    find().is_some()
}

/// Returns where to reach the server at `configured`; `None` if it is on another machine. Any user can listen at a free address,
/// so `called` counts only if its listener belongs to the same user.
fn server_address(configured: SocketAddr, called: IpAddr) -> Option<SocketAddr> {
    let at_called = SocketAddr::new(called, configured.port());
    if at_called == configured {
        return Some(configured);
    }
    let is_here = configured.ip().is_loopback() || is_local_ip(configured.ip());
    is_here.then(|| if sock_diag::has_same_listener(configured, at_called) { at_called } else { configured })
}

/// Looks for the capability, and for the routes of the IP version of `family_of`. Sends nothing.
fn missing_part(family_of: IpAddr) -> Option<SourceProblem> {
    let is_capable =
        Socket::new(Domain::IPV4, Type::DGRAM, None).and_then(|any| any.set_ip_transparent_v4(true));
    let missing = match is_capable {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Some(SourceProblem::Capability),
        _ => find_test_route(family_of).err().map(|_| SourceProblem::Rules),
    };
    FAMILIES[usize::from(family_of.is_ipv6())].is_ready.store(missing.is_none(), Relaxed);
    missing
}

/// Asks for a route from loopback to the test address, which only the routing rules of Outrigger provide.
fn find_test_route(family_of: IpAddr) -> io::Result<()> {
    let (from, to): (SocketAddr, SocketAddr) = match family_of {
        IpAddr::V4(_) => ((Ipv4Addr::LOCALHOST, 0).into(), (TEST_ADDRESS_V4, 9).into()),
        IpAddr::V6(_) => ((Ipv6Addr::LOCALHOST, 0).into(), (TEST_ADDRESS_V6, 9).into()),
    };
    let socket = Socket::new(Domain::for_address(from), Type::DGRAM, None)?;
    if from.is_ipv6() {
        // Unlike IPv4, IPv6 would take the default route.
        socket.bind_device(Some(b"lo"))?;
    }
    socket.bind(&from.into())?;
    socket.connect(&to.into())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Test {
    Passed,
    /// Connected, but the firewall has not put the connection into its conntrack zone.
    WithoutFirewall,
    Failed,
}

/// Connects from `caller` to a listener of its own at `server`, whose backlog is empty. `None` if it cannot be tried.
async fn test(caller: IpAddr, server: IpAddr) -> Option<Test> {
    let listener = TcpListener::bind((server, 0)).await.ok()?;
    let address = listener.local_addr().ok()?;
    let connecting = async {
        let client = connect_from_ports(Source::foreign(caller), CALLER_PORTS, address).await?;
        // Leaves no TIME_WAIT behind.
        client.reset_on_close()?;
        io::Result::Ok((listener.accept().await?.0, client))
    };
    match tokio::time::timeout(TEST_TIMEOUT, connecting).await {
        Ok(Ok((accepted, client))) => {
            // The lookup uses the default zone, in which only the direction of the replies is.
            let is_zoned =
                original_destination(&accepted).is_some() && original_destination(client.tcp()?).is_none();
            Some(if is_zoned { Test::Passed } else { Test::WithoutFirewall })
        }
        Ok(Err(error)) if super::descriptors::check_error(&error) => None,
        Ok(Err(_)) | Err(_) => Some(Test::Failed),
    }
}

#[cfg(test)]
mod tests {
    use outrigger_testkit::{LIMIT, Need, has_if};

    use super::*;

    #[tokio::test]
    async fn no_caller_gets_an_address_that_servers_take_for_their_own_machine() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = EndpointAddress::Tcp(listener.local_addr().unwrap());
        let special = ["127.0.0.1", "127.0.0.9", "169.254.0.9"].map(|ip| ip.parse().unwrap());
        for caller in special.into_iter().chain(local_addresses()) {
            let dialed = dial_as_caller(&server, caller, Ipv4Addr::LOCALHOST.into(), None, LIMIT).await;
            assert!(dialed.is_none(), "{caller}");
        }
    }

    #[test]
    fn a_server_is_reached_at_the_called_address_only_if_it_listens_there() {
        let Some(()) = has_if(Need::SockDiag, sock_diag::SockDiag::is_available().then_some(())) else {
            return;
        };
        let called: IpAddr = "127.0.0.2".parse().unwrap();
        for (bound, expected) in [("0.0.0.0:0", called), ("127.0.0.1:0", Ipv4Addr::LOCALHOST.into())] {
            let listener = std::net::TcpListener::bind(bound).unwrap();
            let configured = (Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port()).into();
            assert_eq!(server_address(configured, called).map(|at| at.ip()), Some(expected), "{bound}");
        }
        assert_eq!(server_address("192.0.2.1:80".parse().unwrap(), called), None);
    }
}
