//! Handles requests of other members: who this node is, what it knows, and changes of the keyring. Rejects members with
//! an invalid identity or a name that is taken. `peer_sync.rs` has this node's own requests.

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{
    connection::{CallError, LIMIT, MemberConnector, MemberInfo, QUESTIONS, Question, SyncReply},
    core::encryption::{Keyring, Refused},
    driver::{Driver, InboundRequest},
};
use crate::{
    net::Stream,
    rt::clock,
    telemetry::metrics::{GossipKind, GossipSide},
};

/// Metrics data of a handled connection.
#[derive(Debug, Default)]
pub(super) struct Answered {
    /// Bytes sent and received.
    bytes: (usize, usize),
    /// Reason why a message could not be decrypted.
    refused: Option<Refused>,
}

impl Driver {
    /// Handles a request. Also a rejection is a response.
    pub(super) fn reply(
        &mut self,
        question: Question,
        service: Option<&str>,
    ) -> Result<SyncReply, Box<SyncReply>> {
        match question {
            Question::Hello(card) => self.welcome(card, service)?,
            Question::Compare { card, digest, .. } => {
                self.welcome(card, service)?;
                let is_same = digest == self.machine.digest();
                let card = self.machine.own_info();
                return Ok(if is_same { SyncReply::Same(card) } else { SyncReply::Different(card) });
            }
            Question::Everything(card, knowledge) => {
                let (own, id) = (self.machine.knowledge(), card.seen.id);
                self.welcome(card, service)?;
                if !knowledge.is_plausible() {
                    return Ok(SyncReply::Refused("too many members".to_owned()));
                }
                self.machine.merge(knowledge, id, clock::now());
                self.errands.has_compared = true;
                self.dirty = true;
                return Ok(SyncReply::Everything(self.machine.own_info(), own));
            }
            Question::Keyring(change) => {
                self.change_keys(change).map_err(|error| Box::new(SyncReply::Refused(error.to_string())))?;
            }
        }
        Ok(SyncReply::Hello(self.machine.own_info()))
    }

    fn welcome(&mut self, card: MemberInfo, service: Option<&str>) -> Result<(), Box<SyncReply>> {
        if let Err(why) = self.prove(&card, service) {
            tracing::warn!(address = %card.seen.address, node = %card.record.facts.node, reason = %why, "member rejected: identity check failed");
            return Err(Box::new(SyncReply::Refused(why)));
        }
        let now = clock::now();
        if let Some((other, address)) = self.machine.named(&card.record.facts.node, card.seen.id) {
            if address != card.seen.address {
                self.journal.metrics.conflicted();
                tracing::warn!(node = %card.record.facts.node, %address, newcomer = %card.seen.address, "member rejected: its name is already in use");
                return Err(Box::new(SyncReply::NameTaken { address }));
            }
            // It has the address of the other member, which therefore no longer exists: it was restarted without its
            // data directory.
            self.machine.mark_dead(other, now);
        }
        self.machine.record_verified(&card.seen, card.record, now);
        self.dirty = true;
        Ok(())
    }

    /// Records the metrics of a handled connection.
    pub(super) fn answered(&self, Answered { bytes: (sent, received), refused }: Answered) {
        let metrics = &self.journal.metrics;
        for (side, bytes) in [(GossipSide::Sent, sent), (GossipSide::Received, received)] {
            if bytes > 0 {
                metrics.message(GossipKind::PushPull, side, bytes);
            }
        }
        if let Some(refused) = refused {
            self.journal.dropped(refused);
        }
    }
}

/// Handles the requests of one connection within its time limit.
pub(super) async fn answer(
    line: MemberConnector,
    stream: Stream,
    keyring: Keyring,
    questions: mpsc::Sender<InboundRequest>,
) -> Answered {
    let mut answered = Answered::default();
    let answering = async {
        let mut session = line.accept(stream).await?;
        for _ in 0..QUESTIONS {
            let question = session.asked(&keyring).await;
            answered.bytes = session.bytes;
            let Some(question) = question? else { break };
            let (answer, made) = oneshot::channel();
            let asked = InboundRequest { question, service: session.service.clone(), answer };
            if questions.send(asked).await.is_err() {
                break;
            }
            let Ok(answer) = made.await else { break };
            session.answer(&answer, &keyring).await?;
            answered.bytes = session.bytes;
        }
        Ok::<_, CallError>(())
    };
    let ended = timeout(LIMIT, answering).await;
    match ended {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::debug!(%error, "gossip request from a member failed");
            if let CallError::Sealed(refused) = error {
                answered.refused = Some(refused);
            }
        }
        Err(_) => tracing::debug!("gossip request from a member timed out"),
    }
    answered
}
