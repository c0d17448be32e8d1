//! Holds the SYNs of redirected connections until their destination is known to accept, so that `connect()` fails as it would
//! without the sidecar (ADR 0014). Does not decide about them.
//!
//! The firewall marks each redirected SYN, and drops it if the listener has IP_TRANSPARENT. So nothing is held unless a
//! [`SynGate`] exists. The gate reads the SYN on the loopback interface, and later sends it again or refuses it.

use std::{
    collections::HashMap,
    io::{self, Read},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU8, Ordering::Relaxed},
    },
};

use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;

use super::{
    is_local_ip,
    syn::{self, QUESTION_MAGIC, Seen, Syn},
};
use outrigger_types::preserve_source::{HELD_MARK, MARK_MASK};

/// A SYN is remembered until between one and two times this many others have followed: as many as a listener's backlog.
const GENERATION_SIZE: usize = 4096;
/// Room for several thousand SYNs, unless `net.core.rmem_max` is lower.
const RECEIVE_BUFFER: usize = 4 << 20;
/// Enough for the longest headers of an answer.
const MAX_PACKET: usize = 256;
/// IPPROTO_RAW: the socket sends whole IP packets, and receives nothing.
const RAW_IP: i32 = 255;

static IS_HOLDING: AtomicBool = AtomicBool::new(false);

/// Holds the SYNs for some listeners until it is dropped.
#[derive(Debug)]
pub struct SynGate {
    listeners: Vec<TcpListener>,
    port: Option<u16>,
    v4: Wire,
    v6: Option<Wire>,
    /// By the client's port after the redirection and by sequence number; the newer generation first.
    known: [HashMap<(u16, u32), Entry>; 2],
    answers: u64,
}

/// The sockets of one IP version.
#[derive(Debug)]
struct Wire {
    /// A packet socket, which is read like one for UDP.
    reader: UdpSocket,
    sender: Arc<Socket>,
}

#[derive(Debug)]
enum Entry {
    /// Its original destination was asked for, after this number of answers.
    Asked(Syn, u64),
    Answered(Arc<Attempt>),
}

/// One `connect()` of a client.
#[derive(Debug)]
struct Attempt {
    redirected: Syn,
    original: Syn,
    sender: Arc<Socket>,
    state: AtomicU8,
}

const PENDING: u8 = 0;
const RELEASED: u8 = 1;
const FAILED: u8 = 2;

/// A SYN that waits for a decision. Dropping it lets it through to the listener.
#[derive(Debug)]
pub struct HeldSyn {
    attempt: Arc<Attempt>,
    has_failed: bool,
}

impl SynGate {
    /// Starts to hold the SYNs for `listeners`, which all have the same port. Must be called on a runtime.
    ///
    /// # Errors
    /// If the process may not open packet sockets; nothing is held then.
    pub fn new(listeners: Vec<TcpListener>) -> io::Result<Self> {
        let has_v6 = listeners.iter().any(|listener| listener.local_addr().is_ok_and(|own| own.is_ipv6()));
        let (v4, v6) = (Wire::open(Domain::IPV4)?, has_v6.then(|| Wire::open(Domain::IPV6)).transpose()?);
        let port = listeners.first().map(TcpListener::local_addr).transpose()?.map(|own| own.port());
        let gate = Self { listeners, port, v4, v6, known: Default::default(), answers: 0 };
        gate.listeners.iter().try_for_each(|listener| set_transparent(listener, true))?;
        IS_HOLDING.store(true, Relaxed);
        Ok(gate)
    }

    /// Whether this process has a gate.
    pub fn exists() -> bool {
        IS_HOLDING.load(Relaxed)
    }

    /// Lets all SYNs through to `listener`. It may come from a process that had a gate and was killed.
    pub fn reset(listener: &TcpListener) {
        // Needs no capability, and fails only where the option does not exist.
        let _ = set_transparent(listener, false);
    }

    /// Waits for the next SYN that needs a decision. Cancel-safe.
    ///
    /// # Errors
    /// If the gate does not work on this machine. Drop it then; clients repeat their SYNs.
    pub async fn next(&mut self) -> io::Result<HeldSyn> {
        loop {
            let (seen, sender) = match &self.v6 {
                None => self.v4.read().await?,
                Some(v6) => tokio::select! {
                    read = self.v4.read() => read?,
                    read = v6.read() => read?,
                },
            };
            let attempt = match seen {
                // Another sidecar of this machine may have a gate, too.
                Some(Seen::Syn(syn)) if Some(syn.destination.port()) == self.port => {
                    self.on_syn(syn, &sender)?
                }
                Some(Seen::Answer { port, original }) => self.on_answer(port, original, sender),
                Some(Seen::Syn(_)) | None => None,
            };
            if let Some(attempt) = attempt {
                return Ok(HeldSyn { attempt, has_failed: false });
            }
        }
    }

    fn on_syn(&mut self, syn: Syn, sender: &Socket) -> io::Result<Option<Arc<Attempt>>> {
        let key = (syn.source.port(), syn.sequence);
        match self.known.iter().find_map(|generation| generation.get(&key)) {
            Some(Entry::Answered(attempt)) => {
                let state = attempt.state.compare_exchange(FAILED, PENDING, Relaxed, Relaxed);
                if state == Err(RELEASED) {
                    // The listener's backlog was full.
                    send(sender, &attempt.original.packet());
                }
                return Ok(state.is_ok().then(|| Arc::clone(attempt)));
            }
            Some(Entry::Asked(_, answers)) if *answers == self.answers && is_local_ip(syn.source.ip()) => {
                return Err(io::Error::other("the firewall drops ICMP on the loopback interface"));
            }
            Some(Entry::Asked(..)) | None => {}
        }
        if self.known[0].len() >= GENERATION_SIZE {
            self.known.swap(0, 1);
            self.known[0].clear();
        }
        send(sender, &syn.question());
        self.known[0].insert(key, Entry::Asked(syn, self.answers));
        Ok(None)
    }

    fn on_answer(&mut self, port: u16, original: Syn, sender: Arc<Socket>) -> Option<Arc<Attempt>> {
        let key = (port, original.sequence);
        self.answers += 1;
        let entry = self.known.iter_mut().find_map(|generation| generation.get_mut(&key))?;
        let Entry::Asked(redirected, _) = &*entry else { return None };
        let attempt =
            Arc::new(Attempt { redirected: redirected.clone(), original, sender, state: PENDING.into() });
        *entry = Entry::Answered(Arc::clone(&attempt));
        Some(attempt)
    }
}

impl Drop for SynGate {
    fn drop(&mut self) {
        self.listeners.iter().for_each(Self::reset);
        IS_HOLDING.store(false, Relaxed);
    }
}

impl HeldSyn {
    /// The client, as the listener will see it.
    pub fn client(&self) -> SocketAddr {
        self.attempt.redirected.source
    }

    /// The original destination.
    pub fn destination(&self) -> SocketAddr {
        self.attempt.original.destination
    }

    /// Lets the client's `connect()` fail as the sidecar's own has. After a timeout the client gets no reply, and its next SYN
    /// needs a decision again.
    pub fn fail(mut self, cause: io::ErrorKind) {
        self.has_failed = true;
        let attempt = &self.attempt;
        attempt.state.store(FAILED, Relaxed);
        match cause {
            io::ErrorKind::TimedOut => {}
            io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable => {
                send(&attempt.sender, &attempt.redirected.unreachable());
            }
            _ => send(&attempt.sender, &attempt.redirected.reset()),
        }
    }
}

impl Drop for HeldSyn {
    fn drop(&mut self) {
        if !self.has_failed {
            let attempt = &self.attempt;
            attempt.state.store(RELEASED, Relaxed);
            // The firewall does not mark the packets of the sidecar's user.
            send(&attempt.sender, &attempt.original.packet());
        }
    }
}

impl Wire {
    fn open(domain: Domain) -> io::Result<Self> {
        let (ether_type, header_len) = if domain == Domain::IPV4 { (0x0800_u16, 20) } else { (0x86dd, 40) };
        let reader = Socket::new(Domain::PACKET, Type::DGRAM, Some(i32::from(ether_type.to_be()).into()))?;
        reader.attach_filter(&filter(header_len))?;
        reader.set_nonblocking(true)?;
        // Packets of any interface that have arrived before the filter.
        while (&reader).read(&mut [0]).is_ok() {}
        reader.set_recv_buffer_size(RECEIVE_BUFFER)?;
        let sender = Socket::new(domain, Type::RAW, Some(Protocol::from(RAW_IP)))?;
        sender.set_nonblocking(true)?;
        Ok(Self { reader: UdpSocket::from_std(reader.into())?, sender: Arc::new(sender) })
    }

    async fn read(&self) -> io::Result<(Option<Seen>, Arc<Socket>)> {
        let mut packet = [0; MAX_PACKET];
        let length = self.reader.recv(&mut packet).await?;
        Ok((syn::parse(&packet[..length]), Arc::clone(&self.sender)))
    }
}

/// Returns the classic BPF program that accepts marked SYNs and answers, on the loopback interface only.
fn filter(header_len: u32) -> [SockFilter; 11] {
    const LOAD_WORD: u16 = 0x20;
    const LOAD_HALF: u16 = 0x28;
    const LOAD_BYTE: u16 = 0x30;
    const AND: u16 = 0x54;
    const IF_EQUAL: u16 = 0x15;
    const RETURN: u16 = 0x06;
    /// SKF_AD_IFINDEX and SKF_AD_MARK.
    const INTERFACE: u32 = 0xffff_f008;
    const MARK: u32 = 0xffff_f014;
    const LOOPBACK: u32 = 1;
    let (protocol_at, icmp) = if header_len == 20 { (9, 1) } else { (6, 58) };
    // Code, instructions to skip if true and if false, operand.
    [
        (LOAD_WORD, 0, 0, INTERFACE),
        (IF_EQUAL, 0, 8, LOOPBACK),
        (LOAD_WORD, 0, 0, MARK),
        (AND, 0, 0, MARK_MASK),
        (IF_EQUAL, 4, 0, HELD_MARK),
        (LOAD_BYTE, 0, 0, protocol_at),
        (IF_EQUAL, 0, 3, icmp),
        (LOAD_HALF, 0, 0, header_len + 4),
        (IF_EQUAL, 0, 1, u16::from_be_bytes(QUESTION_MAGIC).into()),
        (RETURN, 0, 0, MAX_PACKET as u32),
        (RETURN, 0, 0, 0),
    ]
    .map(|(code, if_true, if_false, operand)| SockFilter::new(code, if_true, if_false, operand))
}

/// Sends an IP packet within this machine. A lost one is no error: the client repeats its SYN.
fn send(sender: &Socket, packet: &[u8]) {
    // This address only selects the route. The client's destination may have none that the sidecar can use.
    let loopback: IpAddr =
        if packet[0] >> 4 == 4 { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    if let Err(error) = sender.send_to(packet, &SocketAddr::new(loopback, 0).into()) {
        tracing::debug!(%error, "cannot send a packet for a held connection");
    }
}

fn set_transparent(listener: &TcpListener, is_on: bool) -> io::Result<()> {
    let socket = SockRef::from(listener);
    if listener.local_addr()?.is_ipv4() {
        socket.set_ip_transparent_v4(is_on)
    } else {
        socket.set_ip_transparent_v6(is_on)
    }
}
