//! TCP connections between members, in both roles; `core/message.rs` has the messages. Each message is encrypted with a
//! key of the mesh, for its position on its connection. If the mesh has mTLS, the connection uses it, and both sides
//! authenticate.

mod detour;

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

pub(super) use self::detour::Detours;
pub(super) use super::core::message::{KeyChange, MemberInfo, SyncReply, SyncRequest};
use super::core::{
    encryption::{Direction, DropReason, Keyring, StreamPosition, open_message, seal_message},
    message,
    removal::Removals,
};
use outrigger_identity::{Alpn, AnyMemberTls, CertificateInfo, MeshTls, TlsRefusal, random_bytes};
use outrigger_net::{
    self as net, Stream,
    tls::{self, Hello, TlsError},
};
use outrigger_rt::clock;
use outrigger_trust::{ExchangeError, Trust};
use outrigger_types::{EndpointAddress, short_duration};

/// Time limit of a connection, unless it is kept for queries. It carries at most some megabytes, within one mesh.
pub(super) const SESSION_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for connecting, and for the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum size of a message: the full state of a mesh with some thousand members.
const MAX_MESSAGE: u32 = 8 * 1024 * 1024;
/// Maximum size of the first message of each side, which bounds the memory that a client without a key can occupy. The
/// full state is only exchanged after that. The longest description of a member is below 3 KiB; a rejection may contain
/// a path, and is below 5.
const MAX_FIRST_MESSAGE: u32 = 16 * 1024;
/// Maximum number of concurrent incoming connections. With [`MAX_FIRST_MESSAGE`], and twice that during decryption, clients
/// without a key can occupy 4 MiB.
const MAX_SESSIONS: usize = 128;
/// Maximum number of them from one address, so that no client can block others. Fifty sidecars that start at the same
/// time on one machine, or behind one NAT, can still all join through the same seed.
const MAX_SESSIONS_PER_ORIGIN: usize = MAX_SESSIONS / 2;
/// Maximum number of requests per connection.
pub(super) const MAX_REQUESTS: u8 = 2;
/// A server sends this byte before the TLS of a member for which it relays, so that nobody takes its address for the member's.
pub(super) const RELAYED: u8 = 0xf5;
/// The answer to it.
pub(super) const RELAY_ACCEPTED: u8 = 0xf6;

/// Reason why a request to a member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("cannot connect: {0}")]
    Unreachable(String),
    #[error("TLS: {1}")]
    Tls(TlsRefusal, String),
    #[error("timed out after {}", short_duration(*.0))]
    TimedOut(Duration),
    #[error("connection lost: {}", outrigger_identity::in_words(.0).as_ref().unwrap_or(.0))]
    Io(#[from] io::Error),
    #[error("{0}")]
    Decrypt(DropReason),
    #[error(
        "connection closed without a response: different gossip key (mesh.gossip_key) or mesh name (mesh.cluster)"
    )]
    Closed,
    #[error("unexpected response")]
    Protocol,
    #[error("rejected by the member: {0}")]
    Refused(String),
    #[error(
        "the live member at {0} has the name of this node: stop one of them, or choose another name (mesh.node)"
    )]
    NameTaken(SocketAddr),
    #[error("the gossip key was replaced when a machine was removed")]
    KeyReplaced,
}

impl From<ExchangeError> for CallError {
    fn from(error: ExchangeError) -> Self {
        match error {
            ExchangeError::Unreachable(cause) => Self::Unreachable(cause),
            other => Self::Io(io::Error::other(other.to_string())),
        }
    }
}

/// Opens a TCP connection to a gossip port.
pub(super) async fn dial(address: SocketAddr) -> Result<Stream, CallError> {
    let dialled = net::dial(&EndpointAddress::Tcp(address), CONNECT_TIMEOUT).await;
    dialled.map_err(|error| CallError::Unreachable(cause_of(&error)))
}

/// Reads and answers [`RELAYED`], if `stream` begins with it.
async fn read_relay_mark(stream: &mut Stream) -> Result<bool, CallError> {
    let (Stream::Tcp(tcp), mut first) = (stream, [0]) else { return Ok(false) };
    timeout(CONNECT_TIMEOUT, tcp.peek(&mut first))
        .await
        .map_err(|_| CallError::TimedOut(CONNECT_TIMEOUT))??;
    if first == [RELAYED] {
        tcp.read_u8().await?;
        tcp.write_u8(RELAY_ACCEPTED).await?;
    }
    Ok(first == [RELAYED])
}

fn cause_of(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), ToString::to_string)
}

/// Limits concurrent incoming connections per client address. Above the limit, a connection is closed at once, unread;
/// members retry. Existing connections are never closed for new ones, because no client is authenticated yet.
#[derive(Clone, Debug, Default)]
pub(super) struct SessionLimiter(Arc<Mutex<BTreeMap<IpAddr, usize>>>);

/// The permit of one connection, released when dropped.
#[derive(Debug)]
pub(super) struct SessionPermit {
    limiter: SessionLimiter,
    origin: IpAddr,
}

impl SessionLimiter {
    /// Returns a permit for a connection from `address`; `None` if the total limit or the limit per address is reached.
    pub(super) fn try_acquire(&self, address: IpAddr) -> Option<SessionPermit> {
        let origin = origin(address);
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let count = counts.get(&origin).copied().unwrap_or_default();
        if count >= MAX_SESSIONS_PER_ORIGIN || counts.values().sum::<usize>() >= MAX_SESSIONS {
            return None;
        }
        counts.insert(origin, count + 1);
        Some(SessionPermit { limiter: self.clone(), origin })
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(count) = counts.get_mut(&self.origin) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.origin);
            }
        }
    }
}

/// The unit of the limit per address. For IPv6 it is the /64 network, since a machine can give itself any address in
/// it.
fn origin(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V4(address) => address.into(),
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & u128::MAX << 64).into(),
    }
}

/// Maximum size of message `number` in one direction.
fn max_message_size(number: u64) -> u32 {
    if number == 0 { MAX_FIRST_MESSAGE } else { MAX_MESSAGE }
}

/// Connects to members and authenticates them.
#[derive(Clone)]
pub(super) struct MemberConnector {
    pub(super) cluster: Arc<str>,
    pub(super) mesh: Option<Arc<MeshTls>>,
    pub(super) client_tls: Option<AnyMemberTls>,
    pub(super) trust: Option<Trust>,
    pub(super) removals: Arc<Removals>,
    /// With these, it also reaches members behind a firewall.
    pub(super) detours: Option<Detours>,
}

/// One side of a connection between members.
pub(super) struct Session {
    stream: Stream,
    /// Random bytes of the caller, and of the called side.
    salt: [[u8; 16]; 2],
    cluster: Arc<str>,
    /// Numbers of messages in each direction, by [`Direction`].
    counts: [u64; 2],
    /// The version of this node's TLS material before the handshake, and the expiry of the peer's certificate.
    proof: Option<(u64, SystemTime)>,
    /// The service that the peer has proved; `None` without mTLS.
    pub(super) service: Option<Arc<str>>,
    /// The certificate with which it has.
    pub(super) certificate: Option<Arc<CertificateInfo>>,
    /// Whether it leads through a server, so that it says nothing about the address of the peer.
    pub(super) is_relayed: bool,
    /// Bytes sent and received.
    pub(super) bytes: (usize, usize),
}

impl MemberConnector {
    /// A connector without TLS.
    #[cfg(test)]
    pub(super) fn plain(cluster: &str) -> Self {
        let removals = Arc::default();
        Self { cluster: cluster.into(), mesh: None, client_tls: None, trust: None, removals, detours: None }
    }

    /// Connects to the member at `address`. Cancel-safe: dropping the future closes the connection.
    pub(super) async fn connect(&self, address: SocketAddr) -> Result<Session, CallError> {
        let (stream, is_relayed) = match &self.detours {
            Some(detours) => Box::pin(detours.dial(self, address)).await?,
            None => (dial(address).await?, false),
        };
        Ok(Session { is_relayed, ..self.begin(stream).await? })
    }

    /// Begins a session as the client.
    async fn begin(&self, plain: Stream) -> Result<Session, CallError> {
        let epoch = self.epoch();
        let (stream, peer) = match &self.client_tls {
            None => (plain, None),
            Some(client_tls) => {
                let connected =
                    tls::connect_any_member(plain, client_tls, Alpn::Bytes, CONNECT_TIMEOUT).await;
                let (stream, facts) =
                    connected.map_err(|error| CallError::Tls(error.reason, error.to_string()))?;
                (stream, Some(facts))
            }
        };
        let mut session = self.session(stream, peer.as_ref(), epoch)?;
        let own = session.send_random().await?;
        let mut peer_random = [0; 16];
        session.stream.read_exact(&mut peer_random).await?;
        session.salt = [own, peer_random];
        Ok(session)
    }

    /// Accepts a connection; `None` after it has served as an exchange of the record of trust. Cancel-safe as
    /// [`MemberConnector::connect`].
    pub(super) async fn accept(&self, mut stream: Stream) -> Result<Option<Session>, CallError> {
        let is_relayed = self.mesh.is_some() && read_relay_mark(&mut stream).await?;
        let epoch = self.epoch();
        let (stream, peer) = match &self.mesh {
            None => (stream, None),
            Some(mesh) => {
                let failed = |error: TlsError| CallError::Tls(error.reason, error.to_string());
                let hello = Hello::read(stream, CONNECT_TIMEOUT).await.map_err(failed)?;
                if let Some(trust) = &self.trust
                    && hello.is_exchange()
                {
                    return trust.answer(hello).await.map(|()| None).map_err(CallError::from);
                }
                let accepted = hello.accept(mesh.members()).await.map_err(failed)?;
                if accepted.alpn != Some(Alpn::Bytes) {
                    return Err(CallError::Protocol);
                }
                (accepted.stream, Some(accepted.caller))
            }
        };
        let mut session = self.session(stream, peer.as_ref(), epoch)?;
        let mut peer_random = [0; 16];
        timeout(CONNECT_TIMEOUT, session.stream.read_exact(&mut peer_random))
            .await
            .map_err(|_| CallError::TimedOut(CONNECT_TIMEOUT))??;
        let own = session.send_random().await?;
        session.salt = [peer_random, own];
        Ok(Some(Session { is_relayed, ..session }))
    }

    /// Whether `certificate` belongs to a removed machine, or is revoked.
    pub(super) fn bans(&self, certificate: &CertificateInfo) -> bool {
        self.trust.as_ref().is_some_and(|trust| trust.held().bans(certificate))
            || self.removals.bans(&certificate.serial)
    }

    /// Starts a session, unless the peer's certificate belongs to a removed machine.
    fn session(
        &self,
        stream: Stream,
        peer: Option<&CertificateInfo>,
        epoch: u64,
    ) -> Result<Session, CallError> {
        if peer.is_some_and(|peer| self.bans(peer)) {
            return Err(CallError::Tls(
                TlsRefusal::Revoked,
                "the member was removed from the mesh".to_owned(),
            ));
        }
        Ok(Session::new(stream, Arc::clone(&self.cluster), peer, epoch))
    }

    /// Whether the handshake of `session` still holds: the peer's certificate has not expired, and this node has the same
    /// certificate, roots and revocation lists.
    pub(super) fn is_current(&self, session: &Session) -> bool {
        session.proof.is_none_or(|(epoch, expiry)| epoch == self.epoch() && clock::wall() <= expiry)
    }

    fn epoch(&self) -> u64 {
        self.client_tls.as_ref().map_or(0, AnyMemberTls::epoch)
    }
}

impl Session {
    fn new(stream: Stream, cluster: Arc<str>, peer: Option<&CertificateInfo>, epoch: u64) -> Self {
        let service = peer.and_then(|peer| peer.id.service()).map(Arc::from);
        let proof = peer.map(|peer| (epoch, peer.not_after));
        let certificate = peer.cloned().map(Arc::new);
        Self {
            stream,
            salt: [[0; 16]; 2],
            cluster,
            counts: [0; 2],
            proof,
            service,
            certificate,
            is_relayed: false,
            bytes: (0, 0),
        }
    }

    /// See [`Stream::limit_silence`].
    pub(super) fn limit_silence(&self, limit: Option<Duration>) -> io::Result<()> {
        self.stream.limit_silence(limit)
    }

    /// The connection, after its last message.
    pub(super) fn into_stream(self) -> Stream {
        self.stream
    }

    /// Sends the random bytes of this side, and returns them.
    async fn send_random(&mut self) -> Result<[u8; 16], CallError> {
        let own = random_bytes().map_err(|error| CallError::Io(io::Error::other(error)))?;
        self.stream.write_all(&own).await?;
        self.stream.flush().await?;
        Ok(own)
    }

    /// Sends a request and waits for the response.
    pub(super) async fn request(
        &mut self,
        request: &SyncRequest,
        keyring: &Keyring,
    ) -> Result<SyncReply, CallError> {
        self.send(request, Direction::Request, keyring).await?;
        match self.receive(Direction::Response, keyring).await?.ok_or(CallError::Closed)? {
            SyncReply::NameTaken { address } => Err(CallError::NameTaken(address)),
            SyncReply::Refused(reason) => Err(CallError::Refused(reason)),
            SyncReply::KeyReplaced => Err(CallError::KeyReplaced),
            response => Ok(response),
        }
    }

    /// Waits for a request; `None` after the last one.
    pub(super) async fn recv_request(&mut self, keyring: &Keyring) -> Result<Option<SyncRequest>, CallError> {
        self.receive(Direction::Request, keyring).await
    }

    /// Sends a response.
    pub(super) async fn reply(&mut self, reply: &SyncReply, keyring: &Keyring) -> Result<(), CallError> {
        self.send(reply, Direction::Response, keyring).await
    }

    /// Waits until the peer closes the connection or sends out of turn; it is useless then. Cancel-safe.
    pub(super) async fn interrupted(&mut self) {
        let _ = self.stream.read(&mut [0]).await;
    }

    pub(super) async fn send<T: Serialize>(
        &mut self,
        message: &T,
        direction: Direction,
        keyring: &Keyring,
    ) -> Result<(), CallError> {
        let number = self.counts[direction as usize];
        let message = message::encode(message);
        let position =
            StreamPosition { salt: self.salt.as_flattened(), direction, number, cluster: &self.cluster };
        let sealed = seal_message(&message, position, keyring).ok_or(CallError::Protocol)?;
        let length = u32::try_from(sealed.len()).ok().filter(|length| *length <= max_message_size(number));
        let length = length.ok_or(CallError::Protocol)?;
        let framed = [&length.to_be_bytes()[..], &sealed].concat();
        self.bytes.0 += framed.len();
        self.stream.write_all(&framed).await?;
        self.stream.flush().await?;
        self.counts[direction as usize] += 1;
        Ok(())
    }

    async fn receive<T: DeserializeOwned>(
        &mut self,
        direction: Direction,
        keyring: &Keyring,
    ) -> Result<Option<T>, CallError> {
        let sealed = self.read_frame(max_message_size(self.counts[direction as usize]) as usize).await?;
        sealed.map(|sealed| self.open(sealed, direction, keyring)).transpose()
    }

    /// Reads an encrypted message of at most `max_size` bytes; `None` after the last one.
    pub(super) async fn read_frame(&mut self, max_size: usize) -> Result<Option<Vec<u8>>, CallError> {
        let Some(length) = self.read_length(max_size).await? else { return Ok(None) };
        self.read_sealed(length).await.map(Some)
    }

    /// The first half of [`Self::read_frame`]: returns the size of the next message.
    pub(super) async fn read_length(&mut self, max_size: usize) -> Result<Option<u32>, CallError> {
        let mut length = [0; 4];
        match self.stream.read_exact(&mut length).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        };
        let length = u32::from_be_bytes(length);
        if length as usize > max_size {
            return Err(CallError::Decrypt(DropReason::Size));
        }
        Ok(Some(length))
    }

    /// The second half of [`Self::read_frame`].
    pub(super) async fn read_sealed(&mut self, length: u32) -> Result<Vec<u8>, CallError> {
        // Reads without allocating the announced length in advance.
        let mut sealed = Vec::new();
        let read = (&mut self.stream).take(length.into()).read_to_end(&mut sealed).await?;
        if read != length as usize {
            return Err(CallError::Io(io::ErrorKind::UnexpectedEof.into()));
        }
        self.bytes.1 += read + 4;
        Ok(sealed)
    }

    /// Decrypts and decodes the message that was read last.
    pub(super) fn open<T: DeserializeOwned>(
        &mut self,
        sealed: Vec<u8>,
        direction: Direction,
        keyring: &Keyring,
    ) -> Result<T, CallError> {
        let number = self.counts[direction as usize];
        let position =
            StreamPosition { salt: self.salt.as_flattened(), direction, number, cluster: &self.cluster };
        let message = open_message(&sealed, position, keyring).map_err(CallError::Decrypt)?;
        self.counts[direction as usize] += 1;
        // Both buffers are large, and decoding may need as much memory again.
        drop(sealed);
        message::decode(&message).map_err(|_| CallError::Protocol)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::GossipKey;

    impl Session {
        pub(crate) fn local_address(&self) -> SocketAddr {
            let Stream::Tcp(stream) = &self.stream else { panic!("not plain TCP") };
            stream.local_addr().unwrap()
        }
    }

    #[test]
    fn no_two_messages_of_a_long_connection_have_the_same_key() {
        let sealed = [0, 1, 255, 256, 257, 1 << 32].map(|number| {
            let position =
                StreamPosition { salt: &[0; 32], direction: Direction::Request, number, cluster: "a" };
            seal_message(b"same", position, &ring())
        });
        assert_eq!(std::collections::BTreeSet::from(sealed).len(), 6);
    }

    fn line() -> MemberConnector {
        MemberConnector::plain("mesh")
    }

    fn ring() -> Keyring {
        Keyring::new(GossipKey::parse(&"a".repeat(64)).unwrap())
    }

    /// A request that is a little longer than `length` bytes.
    fn long(length: usize) -> SyncRequest {
        SyncRequest::Keyring(KeyChange::Install("x".repeat(length)))
    }

    #[tokio::test]
    async fn an_unauthenticated_peer_cannot_send_a_large_message() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        client.write_all(&[0; 16]).await.unwrap();
        let mut session = line().accept(Stream::Tcp(stream)).await.unwrap().unwrap();
        // No data follows, so the announced length must not be allocated.
        client.write_all(&(MAX_FIRST_MESSAGE + 1).to_be_bytes()).await.unwrap();
        let received = timeout(SESSION_TIMEOUT, session.recv_request(&ring())).await.unwrap();
        assert!(matches!(received, Err(CallError::Decrypt(DropReason::Size))), "{received:?}");
    }

    #[tokio::test]
    async fn a_large_request_is_accepted_only_after_a_small_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (line, address) = (line(), listener.local_addr().unwrap());
        let called = async {
            let (stream, _) = listener.accept().await.unwrap();
            line.accept(Stream::Tcp(stream)).await.unwrap().unwrap()
        };
        let (caller, mut called) = tokio::join!(line.connect(address), called);
        let (mut caller, ring) = (caller.unwrap(), ring());
        let large = long(MAX_MESSAGE as usize / 2);
        assert!(matches!(caller.request(&large, &ring).await, Err(CallError::Protocol)));
        for request in [long(MAX_FIRST_MESSAGE as usize / 2), large] {
            let replied = async {
                let received = called.recv_request(&ring).await.unwrap();
                called.reply(&SyncReply::Done, &ring).await.unwrap();
                received
            };
            let (answer, received) = tokio::join!(caller.request(&request, &ring), replied);
            assert_eq!((answer.unwrap(), received), (SyncReply::Done, Some(request)));
        }
    }

    #[test]
    fn sessions_are_limited_per_source_address() {
        let limiter = SessionLimiter::default();
        let (one, peer_random) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut counts: Vec<SessionPermit> =
            (0..MAX_SESSIONS_PER_ORIGIN).map_while(|_| limiter.try_acquire(one)).collect();
        assert_eq!(counts.len(), MAX_SESSIONS_PER_ORIGIN);
        assert!(limiter.try_acquire(one).is_none() && limiter.try_acquire(peer_random).is_some());
        counts.pop();
        assert!(limiter.try_acquire(one).is_some());
    }

    #[test]
    fn concurrent_sessions_are_limited_in_total() {
        let limiter = SessionLimiter::default();
        let from = |number: usize| IpAddr::from([10, 0, 0, number as u8]);
        let counts: Vec<SessionPermit> =
            (0..MAX_SESSIONS).map_while(|number| limiter.try_acquire(from(number))).collect();
        assert_eq!(counts.len(), MAX_SESSIONS);
        assert!(limiter.try_acquire(from(MAX_SESSIONS)).is_none());
        drop(counts);
        assert!(limiter.0.lock().unwrap().is_empty());
    }

    #[test]
    fn an_ipv6_64_prefix_or_a_mapped_ipv4_address_counts_as_one_origin() {
        let of = |text: &str| origin(text.parse().unwrap());
        assert_eq!(of("2001:db8:0:1::1"), of("2001:db8:0:1:ffff::2"));
        assert_ne!(of("2001:db8:0:1::1"), of("2001:db8:0:2::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
    }
}
