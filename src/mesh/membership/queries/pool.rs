//! Outgoing connections for queries. Each carries one query at a time, of any topic, in the task that asks.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::Semaphore;

use super::{DriverState, ENVELOPE, IDLE_TIMEOUT, MAX_LARGE_QUERY, QueryError, not_a_member};
use crate::{
    Member, MemberId,
    connection::{CallError, MemberConnector, Session, SyncReply, SyncRequest},
    core::encryption::{Direction, Keyring},
};
use outrigger_identity::{TlsRefusal, certificate_refusal_by_peer};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// The connections to all members.
pub(super) struct Pool {
    pub(super) connector: MemberConnector,
    pub(super) driver: DriverState,
    /// By ID and generation.
    peers: Mutex<BTreeMap<(MemberId, u64), Peer>>,
}

#[derive(Default)]
pub(super) struct Peer {
    /// With the time of their last use, the latest last.
    pub(super) idle: Vec<(Session, Mono)>,
    turns: BTreeMap<&'static str, Arc<Semaphore>>,
}

impl Pool {
    pub(super) fn new(connector: MemberConnector, driver: DriverState) -> Self {
        Self { connector, driver, peers: Mutex::default() }
    }

    /// The keys as they are now; they may change while a connection waits.
    pub(super) fn keyring(&self) -> Keyring {
        self.driver.keyring.borrow().clone()
    }

    /// The ID and the service of this node. Waits until the driver runs.
    pub(super) async fn identity(&self) -> Result<(MemberId, Arc<str>), QueryError> {
        let mut own = self.driver.own.clone();
        own.has_changed().map_err(|_| not_a_member())?;
        let own = own.wait_for(Option::is_some).await.map_err(|_| not_a_member())?;
        own.as_ref().map(|own| (own.seen.id, Arc::clone(&own.record.facts.service))).ok_or_else(not_a_member)
    }

    /// As [`super::Queries::ask`], without a time limit.
    pub(super) async fn ask(
        &self,
        member: &Member,
        topic: &'static str,
        body: Vec<u8>,
        max_answer: usize,
    ) -> Result<Vec<u8>, QueryError> {
        if body.len() > MAX_LARGE_QUERY {
            return Err(QueryError::Refused(format!("the query is larger than {MAX_LARGE_QUERY} bytes")));
        }
        let key = (member.id, member.generation);
        let turns = {
            let mut peers = self.peers();
            let peer = peers.entry(key).or_default();
            Arc::clone(peer.turns.entry(topic).or_insert_with(|| Arc::new(Semaphore::new(MAX_PER_TOPIC))))
        };
        let _turn = turns.acquire().await;
        let max_silence = (body.len() <= SMALL_QUERY).then_some(MAX_SILENCE);
        let request = SyncRequest::Query { topic: topic.to_owned(), body: body.into() };
        let kept = self.peers().get_mut(&key).and_then(|peer| peer.idle.pop());
        if let Some((session, _)) = kept
            && self.connector.is_current(&session)
            && has_proved(&session, member)
            && session.limit_silence(max_silence).is_ok()
            && let Ok(answer) = self.exchange(session, member, &request, max_answer).await
        {
            return answer;
        }
        // Boxed, because a handshake is large and rare.
        let session = Box::pin(self.connect(member)).await?;
        self.exchange(session, member, &request, max_answer).await?
    }

    /// Closes unused connections, and forgets members that nobody asks.
    pub(super) fn sweep(&self, now: Mono) {
        self.peers().retain(|_, peer| {
            peer.idle.retain(|(_, used)| now.since(*used) < IDLE_TIMEOUT);
            peer.turns.retain(|_, turns| Arc::strong_count(turns) > 1);
            !peer.idle.is_empty() || !peer.turns.is_empty()
        });
    }

    async fn connect(&self, member: &Member) -> Result<Session, QueryError> {
        let mut session = self.connector.connect(member.address).await?;
        let own = self.driver.own.borrow().clone().ok_or_else(not_a_member)?;
        let SyncReply::Hello(info) = session.request(&SyncRequest::Hello(own), &self.keyring()).await? else {
            return Err(CallError::Protocol.into());
        };
        if info.seen.id != member.id {
            return Err(QueryError::Unreachable("another member responded at its address".to_owned()));
        }
        let claimed = info.record.facts.service;
        if self.connector.mesh.is_some()
            && (session.service != Some(claimed) || !has_proved(&session, member))
        {
            return Err(QueryError::Certificate(TlsRefusal::WrongService));
        }
        match session.request(&SyncRequest::OpenQueries, &self.keyring()).await? {
            SyncReply::Done => Ok(session),
            _ => Err(CallError::Protocol.into()),
        }
    }

    /// Sends `request`, and keeps the connection if the member responds. The outer error is that of the connection.
    async fn exchange(
        &self,
        mut session: Session,
        member: &Member,
        request: &SyncRequest,
        max_answer: usize,
    ) -> Result<Result<Vec<u8>, QueryError>, CallError> {
        session.send(request, Direction::Request, &self.keyring()).await?;
        let sealed = session.read_frame(max_answer + ENVELOPE).await?;
        let sealed = sealed.ok_or_else(|| CallError::Io(std::io::ErrorKind::UnexpectedEof.into()))?;
        let answer = match session.open(sealed, Direction::Response, &self.keyring())? {
            SyncReply::Answer(body) => Ok(body.into()),
            SyncReply::Refused(reason) => Err(QueryError::Refused(reason)),
            _ => return Err(CallError::Protocol),
        };
        self.peers().entry((member.id, member.generation)).or_default().idle.push((session, clock::now()));
        Ok(answer)
    }

    pub(super) fn peers(&self) -> MutexGuard<'_, BTreeMap<(MemberId, u64), Peer>> {
        self.peers.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").finish_non_exhaustive()
    }
}

/// Whether the certificate on `session`, if any, is for the service that the view has for `member`.
fn has_proved(session: &Session, member: &Member) -> bool {
    session.service.as_ref().zip(member.facts.as_ref()).is_none_or(|(proved, facts)| *proved == facts.service)
}

impl From<CallError> for QueryError {
    fn from(error: CallError) -> Self {
        use TlsRefusal::{
            BadCertificate, Expired, Identity, NotYetValid, Revoked, UnknownIssuer, WrongUsage,
        };
        match error {
            CallError::Tls(
                reason @ (Expired | NotYetValid | UnknownIssuer | Revoked | WrongUsage | Identity
                | BadCertificate),
                _,
            ) => Self::Certificate(reason),
            CallError::TimedOut(_) | CallError::Tls(TlsRefusal::Timeout, _) => Self::TimedOut,
            CallError::Refused(reason) => Self::Refused(reason),
            CallError::NameTaken(_) => Self::Refused(error.to_string()),
            _ => match certificate_refusal_by_peer(&error) {
                Some(reason) => {
                    Self::Refused(format!("it rejects the certificate of this sidecar ({reason})"))
                }
                None => Self::Unreachable(error.to_string()),
            },
        }
    }
}

/// Concurrent queries per member and topic, so that a slow topic leaves connections for others.
const MAX_PER_TOPIC: usize = 4;
/// A firewall may have begun to drop the packets of a kept connection. After this time without an acknowledgement, the query
/// takes a new connection, which can go through a server. A member that is only slow to answer still acknowledges.
const MAX_SILENCE: Duration = Duration::from_millis(400);
/// Fits into the receive buffer of a member that does not read.
const SMALL_QUERY: usize = 16 * 1024;
