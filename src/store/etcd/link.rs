//! Calls to the members of etcd: connections, choice of the member, timeouts and retries. One member is used until it
//! fails, then the next.

use std::{
    sync::{
        Arc, Mutex, OnceLock, PoisonError,
        atomic::{
            AtomicBool, AtomicU64, AtomicUsize,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Duration,
};

use http::HeaderValue;
use tokio::{sync::watch, task::JoinSet, time::timeout};

use super::{
    connection::{Line, MAX_ANSWER},
    layout::revision,
    proto::{Call, Header, Watch, Watched},
};
use crate::{
    peer::grpc::{Answers, CallError, Status, framed},
    rt::{Spawner, clock},
    store::{EtcdParams, Revision, StoreError},
    types::Mono,
};

/// Number of rounds over all members before they count as unreachable, and the pause between rounds.
const ROUNDS: usize = 2;
const PAUSE: Duration = Duration::from_millis(100);

/// Client for the members of etcd.
pub(super) struct Link {
    pub(super) params: Arc<EtcdParams>,
    members: Vec<Member>,
    /// Runtime for the connections, whichever task opens them.
    place: Spawner,
    /// Index of the current member.
    at: AtomicUsize,
    /// Cluster id of etcd; 0 before the first response.
    cluster: AtomicU64,
    /// The newest revision in any response.
    revision: AtomicU64,
    /// When a member last proved that there is a quorum, in nanoseconds; 0 if never.
    heard: AtomicU64,
}

#[derive(Default)]
struct Member {
    /// The connection, or the current attempt to connect.
    made: Mutex<Option<Made>>,
    /// Token of the last login. It outlives a connection, because a login is slow.
    token: Arc<Mutex<Option<HeaderValue>>>,
}

/// Result of an attempt to connect; `None` while it is in progress.
type Attempt = Option<Result<Line, CallError>>;

struct Made {
    attempt: watch::Receiver<Attempt>,
    _task: JoinSet<()>,
}

/// Purpose of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The call changes data.
    Write,
    /// The call changes nothing.
    Read,
}

/// Reason for a failed call.
#[derive(Debug)]
pub(super) enum EtcdFailure {
    /// The lease does not exist.
    NoLease,
    /// A lease with this id already exists.
    LeaseExists,
    /// The requested revision is compacted.
    Compacted,
    /// The member has not reached the requested revision yet.
    Future,
    /// The response exceeds the maximum size.
    TooLong,
    /// Any other error.
    Store(StoreError),
}

impl From<EtcdFailure> for StoreError {
    fn from(failure: EtcdFailure) -> Self {
        match failure {
            EtcdFailure::Store(error) => error,
            EtcdFailure::NoLease => Self::Failed("lease not found in etcd".to_owned()),
            EtcdFailure::LeaseExists => Self::Failed("etcd already has a lease with this id".to_owned()),
            EtcdFailure::Compacted => Self::Failed("etcd has compacted the requested revision".to_owned()),
            EtcdFailure::Future => Self::Failed("etcd has not reached the requested revision yet".to_owned()),
            EtcdFailure::TooLong => {
                Self::Failed(format!("the response of etcd is larger than {} MiB", MAX_ANSWER >> 20))
            }
        }
    }
}

impl Link {
    /// Returns a client whose connections use the runtime of the calling task.
    pub(super) fn new(params: EtcdParams) -> Self {
        let members = params.endpoints.iter().map(|_| Member::default()).collect();
        Self {
            params: Arc::new(params),
            members,
            place: Spawner::here(),
            at: AtomicUsize::new(0),
            cluster: AtomicU64::new(0),
            revision: AtomicU64::new(0),
            heard: AtomicU64::new(0),
        }
    }

    /// Returns the newest known revision.
    pub(super) fn revision(&self) -> Revision {
        Revision(self.revision.load(SeqCst))
    }

    /// Returns the time since a quorum was last proved.
    pub(super) fn since_quorum(&self) -> Option<Duration> {
        match self.heard.load(Relaxed) {
            0 => None,
            at => Some(clock::now().since(Mono::from_nanos(at))),
        }
    }

    /// Returns the id of the cluster that responded last; 0 if none has.
    pub(super) fn cluster(&self) -> u64 {
        self.cluster.load(SeqCst)
    }

    /// Records the revision in the header of a response, and returns it.
    pub(super) fn learn(&self, header: Option<&Header>) -> Revision {
        let Some(header) = header else { return Revision::default() };
        let at = revision(header.revision);
        let known = self.cluster.swap(header.cluster_id, SeqCst);
        if known == header.cluster_id || known == 0 {
            self.revision.fetch_max(at.0, SeqCst);
        } else {
            // Revisions of another cluster are unrelated to the earlier ones.
            tracing::warn!("etcd cluster id changed");
            self.revision.store(at.0, SeqCst);
        }
        at
    }

    /// Sets the newest revision to an earlier one: etcd was restored from a backup.
    pub(super) fn reset_revision(&self, to: Revision) {
        self.revision.store(to.0, SeqCst);
    }

    /// Records a response that requires a quorum.
    pub(super) fn proved(&self) {
        self.heard.store(clock::now().as_nanos().max(1), Relaxed);
    }

    /// Sends a request to one of the members. It may be sent several times, so a write must be idempotent.
    pub(super) async fn call<C: Call>(&self, purpose: Purpose, asked: &C) -> Result<C::Answer, EtcdFailure> {
        self.call_in_doubt(purpose, &AtomicBool::new(false), asked).await
    }

    /// Like [`Link::call`]. Sets `doubt` if a member received the request and the result is unknown.
    pub(super) async fn call_in_doubt<C: Call>(
        &self,
        purpose: Purpose,
        doubt: &AtomicBool,
        asked: &C,
    ) -> Result<C::Answer, EtcdFailure> {
        let asked = framed(asked);
        self.in_turn(purpose, doubt, |line: Line| {
            let asked = asked.clone();
            async move { line.call::<C>(asked).await.map_err(|error| classify_error(&error)) }
        })
        .await
    }

    /// Opens a watch on one of the members. Returns the stream of messages, and its first message.
    pub(super) async fn watch(&self, asked: &Watch) -> Result<(Answers<Watched>, Watched), EtcdFailure> {
        let asked = framed(asked);
        let is_known = self.params.login.is_some();
        self.in_turn(Purpose::Read, &AtomicBool::new(false), |line: Line| {
            let asked = asked.clone();
            async move {
                let (answers, first) = line.watch(asked).await.map_err(|error| classify_error(&error))?;
                // etcd also cancels a watch like this if the token has expired.
                if is_known && first.canceled && first.compact_revision == 0 {
                    return Err(CallFailure::Stranger(DENIED.to_owned()));
                }
                Ok((answers, first))
            }
        })
        .await
    }

    async fn in_turn<T, F, W>(&self, purpose: Purpose, doubt: &AtomicBool, ask: F) -> Result<T, EtcdFailure>
    where
        F: Fn(Line) -> W + Send + Sync,
        W: Future<Output = Result<T, CallFailure>> + Send,
        T: Send,
    {
        let end = clock::now().after(self.params.timeout);
        let mut unsettled = false;
        let mut last = CallFailure::Leaderless;
        for round in 0..ROUNDS {
            if round > 0 {
                tokio::time::sleep(PAUSE).await;
            }
            for _ in 0..self.members.len() {
                let at = self.at.load(Relaxed) % self.members.len();
                let left = end.since(clock::now());
                if left.is_zero() {
                    return Err(EtcdFailure::Store(late(purpose, unsettled)));
                }
                // A member that does not respond must leave time for another one.
                let share = if self.members.len() > 1 { (left / 2).max(PAUSE).min(left) } else { left };
                let used = OnceLock::new();
                let judged = match timeout(share, self.ask(at, &used, &ask)).await {
                    Ok(Ok(answer)) => return Ok(answer),
                    Ok(Err(CallFailure::Final(failure))) => return Err(failure),
                    Ok(Err(CallFailure::Stranger(why))) => {
                        return Err(EtcdFailure::Store(StoreError::Failed(why)));
                    }
                    Ok(Err(judged)) => judged,
                    Err(_) => CallFailure::Unknown("no response in time".to_owned()),
                };
                if matches!(judged, CallFailure::Unknown(_)) {
                    unsettled = true;
                    doubt.store(true, Relaxed);
                }
                self.leave(at, used.get().filter(|_| !matches!(judged, CallFailure::Leaderless)));
                last = judged;
            }
        }
        Err(EtcdFailure::Store(match last {
            _ if unsettled && purpose == Purpose::Write => StoreError::TimedOut,
            CallFailure::Leaderless => StoreError::NoQuorum,
            CallFailure::Away(why) | CallFailure::Unknown(why) => StoreError::Unreachable(why),
            CallFailure::Stranger(why) => StoreError::Failed(why),
            CallFailure::Final(failure) => failure.into(),
        }))
    }

    /// Sends a request to one member, and stores the connection in `used`.
    async fn ask<T, F, W>(&self, at: usize, used: &OnceLock<Line>, ask: &F) -> Result<T, CallFailure>
    where
        F: Fn(Line) -> W + Send + Sync,
        W: Future<Output = Result<T, CallFailure>> + Send,
    {
        let line = self.line(at).await?;
        let _ = used.set(line.clone());
        match ask(line.clone()).await {
            // A token expires after some minutes, and when the member restarts.
            Err(CallFailure::Stranger(_)) if line.token.is_some() => {
                let token = &self.members[at].token;
                token
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .take_if(|known| Some(&*known) == line.token.as_ref());
                self.drop_line(at, &line);
                ask(self.line(at).await?).await
            }
            answered => answered,
        }
    }

    /// Switches to the next member. Drops the connection `line`, so that this member gets a new one later, with the
    /// current certificate files.
    fn leave(&self, at: usize, line: Option<&Line>) {
        let next = (at + 1) % self.members.len();
        let _ = self.at.compare_exchange(at, next, Relaxed, Relaxed);
        if let Some(line) = line {
            self.drop_line(at, line);
        }
    }

    fn drop_line(&self, at: usize, line: &Line) {
        let mut made = self.members[at].made.lock().unwrap_or_else(PoisonError::into_inner);
        made.take_if(|made| matches!(&*made.attempt.borrow(), Some(Ok(current)) if current.is(line)));
    }

    /// Returns the connection to a member, or opens one. All waiting tasks share one attempt, which continues if they
    /// are cancelled.
    async fn line(&self, at: usize) -> Result<Line, CallFailure> {
        let mut attempt = self.attempt(at);
        match attempt.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(Ok(line))) => Ok(line.clone()),
            Ok(Some(Err(error))) => Err(classify_error(error).before_asking()),
            Ok(None) | Err(_) => Err(CallFailure::Away("the process is shutting down".to_owned())),
        }
    }

    fn attempt(&self, at: usize) -> watch::Receiver<Attempt> {
        let Member { made, token } = &self.members[at];
        let mut made = made.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(Made { attempt, .. }) = &*made {
            let is_good = match &*attempt.borrow() {
                None => attempt.has_changed().is_ok(),
                Some(opened) => opened.is_ok(),
            };
            if is_good {
                return attempt.clone();
            }
        }
        let (tell, attempt) = watch::channel(None);
        let (params, token) = (Arc::clone(&self.params), Arc::clone(token));
        let mut task = JoinSet::new();
        self.place.spawn(&mut task, async move {
            let known = token.lock().unwrap_or_else(PoisonError::into_inner).clone();
            let opened = Line::open(params, at, known).await;
            if let Ok(line) = &opened {
                *token.lock().unwrap_or_else(PoisonError::into_inner) = line.token.clone();
            }
            tell.send_replace(Some(opened));
        });
        *made = Some(Made { attempt: attempt.clone(), _task: task });
        attempt
    }
}

fn late(purpose: Purpose, unsettled: bool) -> StoreError {
    if unsettled || purpose == Purpose::Write {
        StoreError::TimedOut
    } else {
        StoreError::Unreachable("no response from any etcd member in time".to_owned())
    }
}

/// Error text for a user without the required permission.
const DENIED: &str = "permission denied by etcd: the user needs read and write access to store.etcd.prefix";

/// Whether another member should be asked.
#[derive(Debug)]
enum CallFailure {
    /// The result is final.
    Final(EtcdFailure),
    /// The member is unreachable; the request was not executed.
    Away(String),
    /// The result is unknown.
    Unknown(String),
    /// The member has no leader; the request was not executed.
    Leaderless,
    /// The login is not valid; the request was not executed.
    Stranger(String),
}

impl CallFailure {
    /// Converts an error that occurred before the request was sent: it was not executed.
    fn before_asking(self) -> Self {
        match self {
            Self::Unknown(why) => Self::Away(why),
            judged => judged,
        }
    }
}

/// Status codes of gRPC.
mod code {
    pub(super) const INVALID_ARGUMENT: u32 = 3;
    pub(super) const NOT_FOUND: u32 = 5;
    pub(super) const PERMISSION_DENIED: u32 = 7;
    pub(super) const RESOURCE_EXHAUSTED: u32 = 8;
    pub(super) const FAILED_PRECONDITION: u32 = 9;
    pub(super) const OUT_OF_RANGE: u32 = 11;
    pub(super) const UNAVAILABLE: u32 = 14;
    pub(super) const UNAUTHENTICATED: u32 = 16;
}

/// Classifies errors of etcd, which distinguishes most of them only by their texts (api/v3rpc/rpctypes/error.go).
fn classify_error(error: &CallError) -> CallFailure {
    let Status { code, message, .. } = match error {
        CallError::Refused(status) => status,
        CallError::Unsent(why) => return CallFailure::Away(why.clone()),
        CallError::TooLong(_) => return CallFailure::Final(EtcdFailure::TooLong),
        CallError::Lost(_) | CallError::Malformed(_) => return CallFailure::Unknown(error.to_string()),
    };
    let has = |part: &str| message.contains(part);
    match *code {
        code::NOT_FOUND if has("lease") => CallFailure::Final(EtcdFailure::NoLease),
        code::FAILED_PRECONDITION if has("lease already exists") => {
            CallFailure::Final(EtcdFailure::LeaseExists)
        }
        code::OUT_OF_RANGE if has("compacted") => CallFailure::Final(EtcdFailure::Compacted),
        code::OUT_OF_RANGE if has("future revision") => CallFailure::Final(EtcdFailure::Future),
        code::RESOURCE_EXHAUSTED if has("space exceeded") => final_(StoreError::Full),
        code::RESOURCE_EXHAUSTED if has("too many requests") => CallFailure::Away(message.clone()),
        code::INVALID_ARGUMENT if has("too many operations") => failed(
            "the transaction has more operations than etcd allows: start etcd with a larger --max-txn-ops",
        ),
        code::INVALID_ARGUMENT if has("authentication failed") => {
            failed("etcd rejected store.etcd.username and password")
        }
        code::PERMISSION_DENIED => failed(DENIED),
        code::UNAUTHENTICATED => CallFailure::Stranger(format!("etcd requires a valid login: {message}")),
        // The permissions changed after the token was issued, or there is no token.
        code::INVALID_ARGUMENT if has("auth store is old") || has("user name is empty") => {
            CallFailure::Stranger(format!("etcd requires a valid login: {message}"))
        }
        code::UNAVAILABLE | code::FAILED_PRECONDITION
            if has("no leader") || has("not leader") || has("leader changed") =>
        {
            CallFailure::Leaderless
        }
        code::UNAVAILABLE => CallFailure::Unknown(message.clone()),
        _ => failed(&format!("etcd: {message}")),
    }
}

fn failed(why: &str) -> CallFailure {
    final_(StoreError::Failed(why.to_owned()))
}

fn final_(error: StoreError) -> CallFailure {
    CallFailure::Final(EtcdFailure::Store(error))
}
