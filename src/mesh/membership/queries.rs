//! Queries between members: a question on a topic, and its answer, on kept connections to the gossip port. This is the
//! interface; `pool.rs` has the outgoing connections and `server.rs` the incoming ones. Neither runs on the thread of
//! the gossip, which only admits new connections.

mod budget;
mod pool;
mod relay;
mod server;
mod topics;

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot, watch},
    time::timeout,
};

pub(super) use self::server::Handover;
pub use self::server::QueryServer;
use self::{pool::Pool, topics::Topics};
use super::{
    Member, MemberId, MembershipView,
    connection::{MemberConnector, MemberInfo},
    core::encryption::Keyring,
};
use outrigger_identity::TlsRefusal;

/// Maximum size of the body of a query.
pub const MAX_QUERY: usize = 256 * 1024;
/// The same for a topic of [`Queries::subscribe_large`]: what a message of the gossip port can carry.
pub const MAX_LARGE_QUERY: usize = 8 * 1024 * 1024 - ENVELOPE;
/// The reason for which a member refuses a topic without a subscriber.
pub const UNKNOWN_TOPIC: &str = "it does not answer such queries";
/// Maximum size of an answer, unless the topic is large and the member asks [`Queries::with_large_answers`].
pub const MAX_ANSWER: usize = 1024 * 1024;

/// Asks other members, and receives their queries; clones are cheap. The default reaches nobody.
#[derive(Clone, Debug, Default)]
pub struct Queries {
    pool: Option<Arc<Pool>>,
    topics: Topics,
    takes_large_answers: bool,
}

/// A query of a member. Dropping it refuses it.
#[derive(Debug)]
pub struct Query {
    /// The ID under which the member was admitted. Certificates name no members, so grant rights by `service`.
    pub from: MemberId,
    /// Its service: proved by its certificate, or without mTLS by no more than the gossip key.
    pub service: Arc<str>,
    /// The machine in its certificate, if that names one.
    pub machine: Option<outrigger_identity::ca::MachineId>,
    /// At most [`MAX_QUERY`] bytes, or [`MAX_LARGE_QUERY`] for a large topic.
    pub body: Vec<u8>,
    reply: oneshot::Sender<Result<Vec<u8>, String>>,
}

/// Reason why a query has no answer.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    /// This node rejects the certificate of the member.
    #[error("its certificate is rejected: {0}")]
    Certificate(TlsRefusal),
    /// The member rejects this node or the query. The text may come from the member.
    #[error("refused: {0}")]
    Refused(String),
    /// The time limit has passed.
    #[error("no answer in time")]
    TimedOut,
    /// There is no connection to the member.
    #[error("{0}")]
    Unreachable(String),
}

/// What connections need from the driver. The senders are dropped when this node has left.
#[derive(Clone, Debug)]
pub(super) struct DriverState {
    pub(super) view: watch::Receiver<Arc<MembershipView>>,
    pub(super) keyring: watch::Receiver<Keyring>,
    /// `None` until the driver runs.
    pub(super) own: watch::Receiver<Option<MemberInfo>>,
}

impl Queries {
    pub(super) fn new(connector: MemberConnector, driver: DriverState) -> Self {
        Self { pool: Some(Arc::new(Pool::new(connector, driver))), ..Self::default() }
    }

    /// Takes answers of up to [`MAX_LARGE_QUERY`] bytes. Not for asking many members at once: each could send that much.
    pub fn with_large_answers(self) -> Self {
        Self { takes_large_answers: true, ..self }
    }

    fn max_answer(&self) -> usize {
        if self.takes_large_answers { MAX_LARGE_QUERY } else { MAX_ANSWER }
    }

    /// Asks `member`, which may be any in the view, also this node. Takes at most `limit`. Four queries per member and
    /// topic run at a time; others wait. If a kept connection breaks, the query is sent again, so it may arrive twice.
    /// Cancel-safe: the connection is closed.
    ///
    /// # Errors
    /// See [`QueryError`]. A `body` that is too large for its topic is refused, and so is a topic without a subscriber.
    pub async fn ask(
        &self,
        member: MemberId,
        topic: &'static str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, QueryError> {
        let pool = self.pool.as_ref().ok_or_else(not_a_member)?;
        let asking = async {
            let (own, service) = pool.identity().await?;
            if member == own {
                return self
                    .topics
                    .deliver(topic, own, service, None, body)
                    .await
                    .map_err(QueryError::Refused);
            }
            let member = pool.driver.view.borrow().member(member).cloned();
            let member =
                member.ok_or_else(|| QueryError::Unreachable("it is not a known member".to_owned()))?;
            pool.ask(&member, topic, body, self.max_answer()).await
        };
        timeout(limit, asking).await.unwrap_or(Err(QueryError::TimedOut))
    }

    /// As [`Self::ask`], for another member. It gets the query only if it proves the service in the facts of `member`,
    /// whatever it has announced since.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub async fn ask_as_known(
        &self,
        member: &Member,
        topic: &'static str,
        body: Vec<u8>,
        limit: Duration,
    ) -> Result<Vec<u8>, QueryError> {
        let pool = self.pool.as_ref().ok_or_else(not_a_member)?;
        let asking = async {
            pool.identity().await?;
            pool.ask(member, topic, body, self.max_answer()).await
        };
        timeout(limit, asking).await.unwrap_or(Err(QueryError::TimedOut))
    }

    /// Returns the queries on `topic`, in place of an earlier subscriber. While the channel is full, they wait.
    pub fn subscribe(&self, topic: &'static str) -> mpsc::Receiver<Query> {
        self.topics.subscribe(topic, MAX_QUERY)
    }

    /// As [`Self::subscribe`], for queries and answers of up to [`MAX_LARGE_QUERY`] bytes.
    pub fn subscribe_large(&self, topic: &'static str) -> mpsc::Receiver<Query> {
        self.topics.subscribe(topic, MAX_LARGE_QUERY)
    }
}

impl Query {
    /// Answers the query, or refuses it with a reason. An answer that is too large for its topic becomes a refusal.
    pub fn answer(self, answer: Result<Vec<u8>, String>) {
        // The member may have given up.
        let _ = self.reply.send(answer);
    }

    /// Returns when the member no longer waits for the answer. Cancel-safe.
    pub async fn abandoned(&mut self) {
        self.reply.closed().await;
    }
}

fn not_a_member() -> QueryError {
    QueryError::Unreachable("this sidecar does not take part in the mesh".to_owned())
}

/// Time after which the asking side closes an unused connection.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Room in a message for the topic and the encryption.
const ENVELOPE: usize = 1024;

#[cfg(test)]
mod tests;
