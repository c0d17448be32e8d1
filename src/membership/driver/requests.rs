//! Handles requests of other members: who this node is, what it knows, and changes of the keyring. Rejects members with
//! an invalid identity or a name that is taken. `peer_sync.rs` has this node's own requests.

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{Driver, InboundRequest};
use crate::{
    connection::{
        CallError, MAX_REQUESTS, MemberConnector, MemberInfo, SESSION_TIMEOUT, SyncReply, SyncRequest,
    },
    core::encryption::{DropReason, Keyring},
    queries::Handover,
};
use outrigger_net::Stream;
use outrigger_rt::clock;
use outrigger_telemetry::metrics::{GossipKind, GossipSide};

/// Metrics data of a handled connection.
#[derive(Debug, Default)]
pub(super) struct SessionOutcome {
    /// Bytes sent and received.
    bytes: (usize, usize),
    /// Reason why a message could not be decrypted.
    drop_reason: Option<DropReason>,
}

impl Driver {
    /// Responds to a request: at once, or to a notice when it is applied.
    pub(super) fn respond(&mut self, InboundRequest { request, service, reply }: InboundRequest) {
        self.dirty |= self.unreached.take().is_some();
        let notice = match &request {
            SyncRequest::Notice(info, notice) => Some((info.clone(), *notice)),
            _ => None,
        };
        match (self.handle_request(request, service.as_deref()), notice) {
            (Ok(_), Some((info, notice))) => self.receive_notice(info, notice, reply),
            // The client may have disconnected.
            (response, _) => drop(reply.send(response.unwrap_or_else(|rejection| *rejection))),
        }
    }

    /// Handles a request. Also a rejection is a response.
    fn handle_request(
        &mut self,
        request: SyncRequest,
        service: Option<&str>,
    ) -> Result<SyncReply, Box<SyncReply>> {
        match request {
            SyncRequest::Hello(info) | SyncRequest::Notice(info, _) => self.admit_member(info, service)?,
            SyncRequest::Compare { card: info, digest, .. } => {
                self.admit_member(info, service)?;
                let is_same = digest == self.machine.digest();
                let info = self.machine.own_info();
                return Ok(if is_same { SyncReply::Same(info) } else { SyncReply::Different(info) });
            }
            SyncRequest::Everything(info, remote) => {
                let (local, id) = (self.machine.local_state(), info.seen.id);
                self.admit_member(info, service)?;
                if !remote.is_within_limits() {
                    return Ok(SyncReply::Refused("too many members".to_owned()));
                }
                self.machine.merge(remote, id, clock::now());
                self.peer_sync.has_synced = true;
                self.dirty = true;
                return Ok(SyncReply::Everything(self.machine.own_info(), local));
            }
            SyncRequest::OpenQueries | SyncRequest::Query { .. } => {
                return Ok(SyncReply::Refused("the connection is not open for queries".to_owned()));
            }
            SyncRequest::Keyring(change) => {
                self.apply_key_change(change)
                    .map_err(|error| Box::new(SyncReply::Refused(error.to_string())))?;
            }
        }
        Ok(SyncReply::Hello(self.machine.own_info()))
    }

    fn admit_member(&mut self, info: MemberInfo, service: Option<&str>) -> Result<(), Box<SyncReply>> {
        if let Err(reason) = self.verify_identity(&info, service) {
            tracing::warn!(address = %info.seen.address, node = %info.record.facts.node, reason = %reason, "member rejected: identity check failed");
            return Err(Box::new(SyncReply::Refused(reason)));
        }
        let now = clock::now();
        if let Some((other, address)) = self.machine.find_by_name(&info.record.facts.node, info.seen.id) {
            if address != info.seen.address {
                self.journal.metrics.record_conflict();
                tracing::warn!(node = %info.record.facts.node, %address, newcomer = %info.seen.address, "member rejected: its name is already in use");
                return Err(Box::new(SyncReply::NameTaken { address }));
            }
            // It has the address of the other member, which therefore no longer exists: it was restarted without its
            // data directory.
            self.machine.mark_dead(other, now);
        }
        self.machine.record_verified(&info.seen, info.record, now);
        self.dirty = true;
        Ok(())
    }

    /// Records the metrics of a handled connection.
    pub(super) fn record_session(
        &self,
        SessionOutcome { bytes: (sent, received), drop_reason }: SessionOutcome,
    ) {
        let metrics = &self.journal.metrics;
        for (side, bytes) in [(GossipSide::Sent, sent), (GossipSide::Received, received)] {
            if bytes > 0 {
                metrics.record_message(GossipKind::PushPull, side, bytes);
            }
        }
        if let Some(drop_reason) = drop_reason {
            self.journal.count_drop(drop_reason);
        }
    }
}

/// Handles the requests of one connection within its time limit, or passes it on to `queries`.
pub(super) async fn serve_session(
    connector: MemberConnector,
    stream: Stream,
    keyring: Keyring,
    requests: mpsc::Sender<InboundRequest>,
    queries: mpsc::Sender<Handover>,
) -> SessionOutcome {
    let mut outcome = SessionOutcome::default();
    let serving = async {
        let mut session = connector.accept(stream).await?;
        let mut admitted = None;
        for _ in 0..MAX_REQUESTS {
            let request = session.recv_request(&keyring).await;
            outcome.bytes = session.bytes;
            let Some(request) = request? else { break };
            if request == SyncRequest::OpenQueries
                && let Some(member) = admitted.take()
                && let Ok(handover) = queries.reserve().await
            {
                handover.send((session, member));
                break;
            }
            let member = if let SyncRequest::Hello(member) = &request { Some(member.clone()) } else { None };
            let (reply, reply_rx) = oneshot::channel();
            let inbound = InboundRequest { request, service: session.service.clone(), reply };
            if requests.send(inbound).await.is_err() {
                break;
            }
            let Ok(response) = reply_rx.await else { break };
            admitted = member.filter(|_| matches!(response, SyncReply::Hello(_)));
            session.reply(&response, &keyring).await?;
            outcome.bytes = session.bytes;
        }
        Ok::<_, CallError>(())
    };
    let result = timeout(SESSION_TIMEOUT, serving).await;
    match result {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::debug!(%error, "gossip request from a member failed");
            if let CallError::Decrypt(drop_reason) = error {
                outcome.drop_reason = Some(drop_reason);
            }
        }
        Err(_) => tracing::debug!("gossip request from a member timed out"),
    }
    outcome
}
