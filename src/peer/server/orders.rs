//! What the service of the authority asks of the rest of its sidecar, which has the store and knows the mesh.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use crate::joining::{Explanation, Welcome};
use outrigger_identity::ca::{CaError, Candidate, Signed};

/// The receiving ends. Members and candidates have a queue each, so that candidates cannot crowd out renewals. While one
/// is full, its clients are told to try again.
pub struct Orders {
    /// Exchange changes with the store.
    pub syncs: mpsc::Receiver<oneshot::Sender<Result<(), String>>>,
    /// Decide about a candidate.
    pub candidates: mpsc::Receiver<(Candidate, oneshot::Sender<Decision>)>,
}

/// The certificate of a candidate, and the rest if it is a new member.
pub type Decision = Result<(Signed, Option<Welcome>), NotAdmitted>;

/// Why a candidate gets nothing.
#[derive(Debug)]
pub enum NotAdmitted {
    /// The authority said no, or failed.
    Authority(CaError),
    /// The configuration of this sidecar does not allow it.
    Unsupported(Explanation),
    /// It may try again.
    Later(String),
}

/// The sending ends.
pub(super) struct OrderSender {
    syncs: mpsc::Sender<oneshot::Sender<Result<(), String>>>,
    candidates: mpsc::Sender<(Candidate, oneshot::Sender<Decision>)>,
}

impl OrderSender {
    pub(super) fn new(capacity: usize) -> (Self, Orders) {
        let (syncs, candidates) = (mpsc::channel(capacity), mpsc::channel(capacity));
        (
            Self { syncs: syncs.0, candidates: candidates.0 },
            Orders { syncs: syncs.1, candidates: candidates.1 },
        )
    }

    pub(super) async fn sync(&self) -> Result<(), String> {
        let (reply, answer) = oneshot::channel();
        // If the queue is full, `reply` is dropped.
        drop(self.syncs.try_send(reply));
        wait(answer).await?
    }

    pub(super) async fn decide(&self, candidate: Candidate) -> Decision {
        let (reply, answer) = oneshot::channel();
        drop(self.candidates.try_send((candidate, reply)));
        wait(answer).await.map_err(NotAdmitted::Later)?
    }
}

async fn wait<T>(answer: oneshot::Receiver<T>) -> Result<T, String> {
    let answer = tokio::time::timeout(TIMEOUT, answer).await;
    answer.ok().and_then(Result::ok).ok_or_else(|| "the server is busy, or waits for the store".to_owned())
}

/// Leaves time for a response within the limit of a request.
const TIMEOUT: Duration = Duration::from_secs(7);
