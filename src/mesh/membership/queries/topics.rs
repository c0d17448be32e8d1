//! Brings queries to the subscribers of their topics.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
};

use tokio::sync::{mpsc, oneshot};

use super::{MAX_ANSWER, Query, UNKNOWN_TOPIC};
use crate::MemberId;
use outrigger_identity::ca::MachineId;

/// The subscriber of each topic.
#[derive(Clone, Debug, Default)]
pub(super) struct Topics(Arc<Mutex<BTreeMap<&'static str, Subscriber>>>);

/// Where the queries go, and their maximum size.
type Subscriber = (mpsc::Sender<Query>, usize);

impl Topics {
    pub(super) fn subscribe(&self, topic: &'static str, max_size: usize) -> mpsc::Receiver<Query> {
        let (sender, queries) = mpsc::channel(QUEUE_CAPACITY);
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(topic, (sender, max_size));
        queries
    }

    /// Waits for the subscriber's answer, without a time limit. Cancel-safe.
    pub(super) async fn deliver(
        &self,
        topic: &str,
        from: MemberId,
        service: Arc<str>,
        machine: Option<MachineId>,
        body: Vec<u8>,
    ) -> Result<Vec<u8>, String> {
        let subscriber = self.0.lock().unwrap_or_else(PoisonError::into_inner).get(topic).cloned();
        let (subscriber, max_size) = subscriber.ok_or(UNKNOWN_TOPIC)?;
        if body.len() > max_size {
            return Err(format!("the query is larger than {max_size} bytes"));
        }
        let (reply, answer) = oneshot::channel();
        // A failure drops `reply`.
        let _ = subscriber.send(Query { from, service, machine, body, reply }).await;
        let answer = answer.await.map_err(|_| "it dropped the query")?;
        let max_answer = max_size.max(MAX_ANSWER);
        if answer.as_ref().map_or_else(String::len, Vec::len) > max_answer {
            return Err(format!("the answer is larger than {max_answer} bytes"));
        }
        answer
    }
}

/// Queued queries per topic. Further ones wait in their connections, in the order of arrival.
const QUEUE_CAPACITY: usize = 16;
