//! TCP connections between members, in both roles; `core/message.rs` has the messages. Each message is encrypted with a
//! key of the mesh, for its position on its connection. If the mesh has mTLS, the connection uses it, and both sides
//! authenticate.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use serde::{Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

pub(super) use super::core::message::{KeyChange, MemberInfo, Question, SyncReply};
use super::core::{
    encryption::{Keyring, Refused, StreamPosition, Way, open_message, seal_message},
    message,
};
use crate::{
    identity::{Alpn, AnyMemberTls, MeshTls, random_bytes},
    net::{self, Stream, tls},
    types::EndpointAddress,
};

/// Time limit of a connection. It carries at most some megabytes, within one mesh.
pub(super) const LIMIT: Duration = Duration::from_secs(10);
/// Time limit for connecting, and for the TLS handshake.
const STEP: Duration = Duration::from_secs(3);
/// Maximum size of a message: the full state of a mesh with some thousand members.
const LARGEST: u32 = 8 * 1024 * 1024;
/// Maximum size of the first message of each side, which bounds the memory that a client without a key can occupy. The
/// full state is only exchanged after that. The longest description of a member is below 3 KiB; a rejection may contain
/// a path, and is below 5.
const LARGEST_FIRST: u32 = 16 * 1024;
/// Maximum number of concurrent incoming connections. With [`LARGEST_FIRST`], and twice that during decryption, clients
/// without a key can occupy 4 MiB.
const MAX_SESSIONS: usize = 128;
/// Maximum number of them from one address, so that no client can block others. Fifty sidecars that start at the same
/// time on one machine, or behind one NAT, can still all join through the same seed.
const MAX_SESSIONS_OF_ONE: usize = MAX_SESSIONS / 2;
/// Maximum number of requests per connection.
pub(super) const QUESTIONS: u8 = 2;

/// Reason why a request to a member failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error("cannot connect: {0}")]
    Unreachable(String),
    #[error("TLS: {0}")]
    Tls(String),
    #[error("timed out after {LIMIT:?}")]
    Late,
    #[error("connection lost: {0}")]
    Broken(#[from] io::Error),
    #[error("{0}")]
    Sealed(Refused),
    #[error(
        "connection closed without a response: different gossip key (mesh.gossip_key) or mesh name (mesh.cluster)"
    )]
    HungUp,
    #[error("unexpected response")]
    Nonsense,
    #[error("rejected by the member: {0}")]
    Refused(String),
    #[error("the live member at {0} has the name of this node: choose another name (mesh.node)")]
    NameTaken(SocketAddr),
}

fn with_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}

/// Limits concurrent incoming connections per client address. Above the limit, a connection is closed at once, unread;
/// members retry. Existing connections are never closed for new ones, because no client is authenticated yet.
#[derive(Clone, Debug, Default)]
pub(super) struct SessionLimiter(Arc<Mutex<BTreeMap<IpAddr, usize>>>);

/// The permit of one connection, released when dropped.
#[derive(Debug)]
pub(super) struct SessionPermit {
    seats: SessionLimiter,
    origin: IpAddr,
}

impl SessionLimiter {
    /// Returns a permit for a connection from `address`; `None` if the total limit or the limit per address is reached.
    pub(super) fn take(&self, address: IpAddr) -> Option<SessionPermit> {
        let origin = origin(address);
        let mut taken = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let of_one = taken.get(&origin).copied().unwrap_or_default();
        if of_one >= MAX_SESSIONS_OF_ONE || taken.values().sum::<usize>() >= MAX_SESSIONS {
            return None;
        }
        taken.insert(origin, of_one + 1);
        Some(SessionPermit { seats: self.clone(), origin })
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let mut taken = self.seats.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(of_one) = taken.get_mut(&self.origin) {
            *of_one -= 1;
            if *of_one == 0 {
                taken.remove(&self.origin);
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
fn largest(number: u8) -> u32 {
    if number == 0 { LARGEST_FIRST } else { LARGEST }
}

/// Connects to members and authenticates them.
#[derive(Clone)]
pub(super) struct MemberConnector {
    pub(super) cluster: Arc<str>,
    pub(super) mesh: Option<Arc<MeshTls>>,
    pub(super) anyone: Option<AnyMemberTls>,
}

/// One side of a connection between members.
pub(super) struct Session {
    stream: Stream,
    /// Random bytes of the caller, and of the called side.
    chance: [[u8; 16]; 2],
    cluster: Arc<str>,
    /// Numbers of messages in each direction, by [`Way`].
    counts: [u8; 2],
    /// The service that the peer has proved; `None` without mTLS.
    pub(super) service: Option<Arc<str>>,
    /// Bytes sent and received.
    pub(super) bytes: (usize, usize),
}

impl MemberConnector {
    /// Connects to the member at `address`. Cancel-safe: dropping the future closes the connection.
    pub(super) async fn call(&self, address: SocketAddr) -> Result<Session, CallError> {
        let plain = net::dial(&EndpointAddress::Tcp(address), STEP)
            .await
            .map_err(|error| CallError::Unreachable(with_cause(&error)))?;
        let (stream, service) = match &self.anyone {
            None => (plain, None),
            Some(anyone) => {
                let connected = tls::connect_to_anyone(plain, anyone, Alpn::Bytes, STEP).await;
                let (stream, facts) = connected.map_err(|error| CallError::Tls(error.to_string()))?;
                (stream, facts.id.service().map(Arc::from))
            }
        };
        let mut session = Session::new(stream, Arc::clone(&self.cluster), service);
        let own = session.send_random().await?;
        let mut other = [0; 16];
        session.stream.read_exact(&mut other).await?;
        session.chance = [own, other];
        Ok(session)
    }

    /// Accepts a connection. Cancel-safe as [`MemberConnector::call`].
    pub(super) async fn accept(&self, stream: Stream) -> Result<Session, CallError> {
        let (stream, service) = match &self.mesh {
            None => (stream, None),
            Some(mesh) => {
                let accepted = tls::accept(stream, mesh.members(), STEP).await;
                let accepted = accepted.map_err(|error| CallError::Tls(error.to_string()))?;
                if accepted.alpn != Some(Alpn::Bytes) {
                    return Err(CallError::Nonsense);
                }
                (accepted.stream, accepted.caller.id.service().map(Arc::from))
            }
        };
        let mut session = Session::new(stream, Arc::clone(&self.cluster), service);
        let mut other = [0; 16];
        timeout(STEP, session.stream.read_exact(&mut other)).await.map_err(|_| CallError::Late)??;
        let own = session.send_random().await?;
        session.chance = [other, own];
        Ok(session)
    }
}

impl Session {
    fn new(stream: Stream, cluster: Arc<str>, service: Option<Arc<str>>) -> Self {
        Self { stream, chance: [[0; 16]; 2], cluster, counts: [0; 2], service, bytes: (0, 0) }
    }

    /// Sends the random bytes of this side, and returns them.
    async fn send_random(&mut self) -> Result<[u8; 16], CallError> {
        let own = random_bytes().map_err(|error| CallError::Broken(io::Error::other(error)))?;
        self.stream.write_all(&own).await?;
        self.stream.flush().await?;
        Ok(own)
    }

    /// Sends a request and waits for the response.
    pub(super) async fn ask(
        &mut self,
        question: &Question,
        keyring: &Keyring,
    ) -> Result<SyncReply, CallError> {
        self.send(question, Way::Question, keyring).await?;
        match self.receive(Way::Answer, keyring).await?.ok_or(CallError::HungUp)? {
            SyncReply::NameTaken { address } => Err(CallError::NameTaken(address)),
            SyncReply::Refused(why) => Err(CallError::Refused(why)),
            answer => Ok(answer),
        }
    }

    /// Waits for a request; `None` after the last one.
    pub(super) async fn asked(&mut self, keyring: &Keyring) -> Result<Option<Question>, CallError> {
        self.receive(Way::Question, keyring).await
    }

    /// Sends a response.
    pub(super) async fn answer(&mut self, answer: &SyncReply, keyring: &Keyring) -> Result<(), CallError> {
        self.send(answer, Way::Answer, keyring).await
    }

    async fn send<T: Serialize>(
        &mut self,
        message: &T,
        way: Way,
        keyring: &Keyring,
    ) -> Result<(), CallError> {
        let number = self.counts[way as usize];
        let message = message::write(message);
        let place =
            StreamPosition { chance: self.chance.as_flattened(), way, number, cluster: &self.cluster };
        let sealed = seal_message(&message, place, keyring).ok_or(CallError::Nonsense)?;
        let length = u32::try_from(sealed.len()).ok().filter(|length| *length <= largest(number));
        let length = length.ok_or(CallError::Nonsense)?;
        let framed = [&length.to_be_bytes()[..], &sealed].concat();
        self.bytes.0 += framed.len();
        self.stream.write_all(&framed).await?;
        self.stream.flush().await?;
        self.counts[way as usize] += 1;
        Ok(())
    }

    async fn receive<T: DeserializeOwned>(
        &mut self,
        way: Way,
        keyring: &Keyring,
    ) -> Result<Option<T>, CallError> {
        let number = self.counts[way as usize];
        let mut length = [0; 4];
        match self.stream.read_exact(&mut length).await {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
            read => read?,
        };
        let length = u32::from_be_bytes(length);
        if length > largest(number) {
            return Err(CallError::Sealed(Refused::Size));
        }
        // Reads without allocating the announced length in advance.
        let mut sealed = Vec::new();
        let read = (&mut self.stream).take(length.into()).read_to_end(&mut sealed).await?;
        if read != length as usize {
            return Err(CallError::Broken(io::ErrorKind::UnexpectedEof.into()));
        }
        self.bytes.1 += read + 4;
        let place =
            StreamPosition { chance: self.chance.as_flattened(), way, number, cluster: &self.cluster };
        let message = open_message(&sealed, place, keyring).map_err(CallError::Sealed)?;
        self.counts[way as usize] += 1;
        // Both buffers are large, and decoding may need as much memory again.
        drop(sealed);
        message::read(&message).map(Some).map_err(|_| CallError::Nonsense)
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::membership::GossipKey;

    fn line() -> MemberConnector {
        MemberConnector { cluster: "mesh".into(), mesh: None, anyone: None }
    }

    fn ring() -> Keyring {
        Keyring::new(GossipKey::parse(&"a".repeat(64)).unwrap())
    }

    /// A request that is a little longer than `length` bytes.
    fn long(length: usize) -> Question {
        Question::Keyring(KeyChange::Install("x".repeat(length)))
    }

    #[tokio::test]
    async fn whoever_has_not_shown_the_key_sends_little() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut stranger = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        stranger.write_all(&[0; 16]).await.unwrap();
        let mut session = line().accept(Stream::Tcp(stream)).await.unwrap();
        // No data follows, so the announced length must not be allocated.
        stranger.write_all(&(LARGEST_FIRST + 1).to_be_bytes()).await.unwrap();
        let asked = timeout(LIMIT, session.asked(&ring())).await.unwrap();
        assert!(matches!(asked, Err(CallError::Sealed(Refused::Size))), "{asked:?}");
    }

    #[tokio::test]
    async fn after_a_small_question_a_large_one_is_heard() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (line, address) = (line(), listener.local_addr().unwrap());
        let called = async {
            let (stream, _) = listener.accept().await.unwrap();
            line.accept(Stream::Tcp(stream)).await.unwrap()
        };
        let (caller, mut called) = tokio::join!(line.call(address), called);
        let (mut caller, ring) = (caller.unwrap(), ring());
        let large = long(LARGEST as usize / 2);
        assert!(matches!(caller.ask(&large, &ring).await, Err(CallError::Nonsense)));
        for question in [long(LARGEST_FIRST as usize / 2), large] {
            let replied = async {
                let asked = called.asked(&ring).await.unwrap();
                called.answer(&SyncReply::Done, &ring).await.unwrap();
                asked
            };
            let (answer, asked) = tokio::join!(caller.ask(&question, &ring), replied);
            assert_eq!((answer.unwrap(), asked), (SyncReply::Done, Some(question)));
        }
    }

    #[test]
    fn one_address_leaves_seats_for_others() {
        let seats = SessionLimiter::default();
        let (one, other) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let mut taken: Vec<SessionPermit> = (0..MAX_SESSIONS_OF_ONE).map_while(|_| seats.take(one)).collect();
        assert_eq!(taken.len(), MAX_SESSIONS_OF_ONE);
        assert!(seats.take(one).is_none() && seats.take(other).is_some());
        taken.pop();
        assert!(seats.take(one).is_some());
    }

    #[test]
    fn no_more_are_answered_at_a_time_than_there_are_seats() {
        let seats = SessionLimiter::default();
        let from = |number: usize| IpAddr::from([10, 0, 0, number as u8]);
        let taken: Vec<SessionPermit> =
            (0..MAX_SESSIONS).map_while(|number| seats.take(from(number))).collect();
        assert_eq!(taken.len(), MAX_SESSIONS);
        assert!(seats.take(from(MAX_SESSIONS)).is_none());
        drop(taken);
        assert!(seats.0.lock().unwrap().is_empty());
    }

    #[test]
    fn addresses_that_one_machine_can_give_itself_count_as_one() {
        let of = |text: &str| origin(text.parse().unwrap());
        assert_eq!(of("2001:db8:0:1::1"), of("2001:db8:0:1:ffff::2"));
        assert_ne!(of("2001:db8:0:1::1"), of("2001:db8:0:2::1"));
        assert_eq!(of("::ffff:10.0.0.1"), of("10.0.0.1"));
        assert_ne!(of("10.0.0.1"), of("10.0.0.2"));
    }
}
