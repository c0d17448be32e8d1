//! Answers queries on the connections that the driver has admitted.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval, timeout},
};

use super::{
    ENVELOPE, IDLE_TIMEOUT, MAX_LARGE_QUERY, MAX_QUERY, Queries,
    budget::{Budget, Caller},
    pool::Pool,
    relay::{relay, target_at},
    topics::Topics,
};
use crate::{
    connection::{CallError, MemberInfo, SESSION_TIMEOUT, Session, SyncReply, SyncRequest},
    core::encryption::Direction,
};

/// A connection that waits for a response.
pub(crate) enum Handover {
    /// To [`SyncRequest::OpenQueries`], with the member that was admitted on it.
    Queries(Session, Box<MemberInfo>),
    /// To [`SyncRequest::Relay`].
    Relay(Session, SocketAddr),
}

/// The owner of the connections for queries.
pub struct QueryServer {
    pub(crate) queries: Queries,
    pub(crate) admitted: mpsc::Receiver<Handover>,
}

impl QueryServer {
    /// Answers queries and closes unused connections, until the membership ends.
    pub async fn run(mut self) {
        let Some(pool) = &self.queries.pool else { return };
        let (mut budget, mut relay_budget) = (Budget::default(), Budget::default());
        // In one task, so that a flood on many connections gets no more turns than any other task of the runtime.
        let mut connections = FuturesUnordered::new();
        let mut sweeps = interval(SWEEP_INTERVAL);
        sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                admitted = self.admitted.recv() => match admitted {
                    Some(Handover::Queries(session, info)) => {
                        let caller = budget.admit(info.seen.id, info.record.facts.service);
                        connections.push(serve(session, caller, pool, &self.queries.topics).left_future());
                    }
                    Some(Handover::Relay(session, address)) => {
                        // Counted by the member at the other end, since one that asks may ask all.
                        let target = target_at(&pool.driver.view.borrow(), address);
                        let service = session.service.clone().unwrap_or_default();
                        let caller = target.and_then(|id| relay_budget.admit(id, service));
                        connections.push(relay(session, address, caller, pool).right_future());
                    }
                    None => return,
                },
                Some(ended) = connections.next() => if let Err(error) = ended {
                    tracing::debug!(%error, "connection for queries of a member failed");
                },
                _ = sweeps.tick() => pool.sweep(outrigger_rt::clock::now()),
            }
        }
    }
}

/// Answers the queries of one connection, one at a time. `caller` is `None` above the budget.
async fn serve(
    mut session: Session,
    caller: Option<Arc<Caller>>,
    pool: &Pool,
    topics: &Topics,
) -> Result<(), CallError> {
    let Some(caller) = caller else {
        let refusal = SyncReply::Refused("too many connections for queries".to_owned());
        return reply(&mut session, refusal, pool).await;
    };
    reply(&mut session, SyncReply::Done, pool).await?;
    loop {
        // The other side closes first, so that it rarely meets a closed connection.
        let next =
            timeout(IDLE_TIMEOUT + 2 * SWEEP_INTERVAL, session.read_length(MAX_LARGE_QUERY + ENVELOPE));
        let Some(length) = next.await.unwrap_or(Ok(None))? else { return Ok(()) };
        let reading = async {
            let is_large = length as usize > MAX_QUERY + ENVELOPE;
            let turn = if is_large { caller.large_queries.acquire().await.ok() } else { None };
            session.read_sealed(length).await.map(|sealed| (sealed, turn))
        };
        let read = timeout(IDLE_TIMEOUT, reading).await;
        let (sealed, _turn) = read.map_err(|_| CallError::TimedOut(IDLE_TIMEOUT))??;
        if !pool.connector.is_current(&session) {
            // The member connects again, and the handshake judges its certificate.
            return Ok(());
        }
        let SyncRequest::Query { topic, body } = session.open(sealed, Direction::Request, &pool.keyring())?
        else {
            return Err(CallError::Protocol);
        };
        let machine = session.certificate.as_ref().and_then(|certificate| certificate.machine);
        let answer = topics.deliver(&topic, caller.id, Arc::clone(&caller.service), machine, body.into());
        let answer = tokio::select! {
            answer = timeout(ANSWER_TIMEOUT, answer) => answer,
            () = session.interrupted() => return Ok(()),
        };
        let response = match answer {
            Ok(Ok(body)) => SyncReply::Answer(body.into()),
            Ok(Err(reason)) => SyncReply::Refused(reason),
            Err(_) => SyncReply::Refused(format!("no answer after {ANSWER_TIMEOUT:?}")),
        };
        reply(&mut session, response, pool).await?;
    }
}

async fn reply(session: &mut Session, response: SyncReply, pool: &Pool) -> Result<(), CallError> {
    let keyring = pool.keyring();
    timeout(SESSION_TIMEOUT, session.reply(&response, &keyring))
        .await
        .map_err(|_| CallError::TimedOut(SESSION_TIMEOUT))?
}

/// Interval in which unused outgoing connections are closed.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3);
/// Frees the connection of a member that vanished while a subscriber hangs.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);
