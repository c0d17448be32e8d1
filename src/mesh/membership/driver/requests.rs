//! Handles requests of other members: who this node is, what it knows, and changes of the keyring. Rejects members with
//! an invalid identity, a release that is too old, or a name that is taken. `exchanges.rs` has this node's own requests.

use std::{
    net::IpAddr,
    sync::{Arc, PoisonError},
};

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::Driver;
use crate::{
    KeyringError, MemberId,
    connection::{CallError, MAX_REQUESTS, MemberConnector, SESSION_TIMEOUT, SyncReply, SyncRequest},
    core::{
        encryption::{DropReason, Keyring},
        machine::{Answer, Refusal, Word},
        names::Certified,
        packet::MAX_MEMBERS,
        twins::{Gate, Twins},
    },
    queries::Handover,
};
use outrigger_identity::CertificateInfo;
use outrigger_net::Stream;
use outrigger_rt::clock;
use outrigger_telemetry::metrics::{GossipKind, GossipSide};

/// A request from a connection, with what is known about its client, and the channel for the response.
pub(super) struct InboundRequest {
    pub(super) request: SyncRequest,
    /// The service that the client has proved, and its certificate; `None` without mTLS.
    service: Option<Arc<str>>,
    certificate: Option<Arc<CertificateInfo>>,
    pub(super) ip: IpAddr,
    /// Whether `ip` is that of a server in between.
    is_relayed: bool,
    pub(super) reply: oneshot::Sender<SyncReply>,
}

/// Metrics data of a handled connection.
#[derive(Debug, Default)]
pub(super) struct SessionOutcome {
    /// Bytes sent and received.
    bytes: (usize, usize),
    /// Reason why a message could not be decrypted.
    drop_reason: Option<DropReason>,
}

impl Driver {
    /// Responds to a request: at once, when its sender is known to displace nobody, or to a notice when it is applied.
    pub(super) fn respond(&mut self, inbound: InboundRequest) {
        self.dirty |= self.unreached.take().is_some();
        match self.twins.gate(&self.machine, &inbound.request, inbound.service.as_deref()) {
            Gate::Open => self.handle(inbound),
            // The client may have disconnected.
            Gate::Shut(reply) => drop(inbound.reply.send(*reply)),
            Gate::Ask(id, address) => self.challenge(inbound, (id, address)),
        }
    }

    /// Responds to a request whose sender may be admitted.
    pub(super) fn handle(
        &mut self,
        InboundRequest { request, service, certificate, ip, is_relayed, reply }: InboundRequest,
    ) {
        let sender = request.description().map(|info| info.seen.id);
        let notice = match &request {
            SyncRequest::Notice(info, notice) => Some((info.clone(), *notice)),
            _ => None,
        };
        let response = match self.refuse_removed(certificate.as_deref()) {
            Ok(()) => self.handle_request(request, service, certificate.as_deref(), (ip, is_relayed)),
            Err(reason) => Err(Box::new(SyncReply::Refused(reason))),
        };
        if let (Ok(_), Some(sender)) = (&response, sender) {
            self.record_certificate(sender, certificate);
        }
        match (response, notice) {
            (Ok(_), Some((info, notice))) => self.receive_notice(info, notice, reply),
            // The client may have disconnected.
            (response, _) => drop(reply.send(response.unwrap_or_else(|rejection| *rejection))),
        }
    }

    /// Handles a request. Also a rejection is a response.
    fn handle_request(
        &mut self,
        request: SyncRequest,
        proved: Option<Arc<str>>,
        certificate: Option<&CertificateInfo>,
        (ip, is_relayed): (IpAddr, bool),
    ) -> Result<SyncReply, Box<SyncReply>> {
        let service = proved.as_deref();
        let caller = |info| Answer { info, service: proved.clone(), peer: (!is_relayed).then_some(ip) };
        let sender = || service.map_or_else(|| ip.to_string(), |service| format!("{service} at {ip}"));
        let refused = |error: KeyringError| {
            tracing::warn!(sender = sender(), %error, "change of the gossip keyring rejected");
            Box::new(SyncReply::Refused(error.to_string()))
        };
        match request {
            SyncRequest::Hello(info) | SyncRequest::Notice(info, _) => {
                self.admit_member(caller(info), certificate)?;
            }
            SyncRequest::Compare { card: info, digest, .. } => {
                self.admit_member(caller(info), certificate)?;
                let is_same = digest == self.machine.digest();
                let info = self.machine.own_info();
                return Ok(if is_same { SyncReply::Same(info) } else { SyncReply::Different(info) });
            }
            SyncRequest::Everything(info, remote) => {
                let (local, id) = (self.machine.local_state(), info.seen.id);
                self.admit_member(caller(info), certificate)?;
                if !remote.is_within_limits() {
                    return Ok(SyncReply::Refused("too many members".to_owned()));
                }
                self.machine.merge(remote, id, clock::now());
                self.joining.note_synced();
                self.dirty = true;
                return Ok(SyncReply::Everything(self.machine.own_info(), local));
            }
            SyncRequest::OpenQueries | SyncRequest::Relay(_) | SyncRequest::Query { .. } => {
                return Ok(SyncReply::Refused("the connection is not open for queries".to_owned()));
            }
            SyncRequest::Vouch(id) => return Ok(reply_with(self.machine.vouch_for(id, None))),
            SyncRequest::VouchAt(id, at) => return Ok(reply_with(self.machine.vouch_for(id, Some(at)))),
            SyncRequest::Keyring(change) => self.apply_key_change(change, &sender()).map_err(refused)?,
            SyncRequest::SignedKeyring(signed) => {
                self.apply_signed_change(signed, certificate, &sender()).map_err(refused)?;
            }
            SyncRequest::Remove => {
                let reason = "it takes removals only from the record of trust";
                return Err(Box::new(SyncReply::Refused(reason.to_owned())));
            }
            SyncRequest::Twin(other) => {
                let own = self.meet((other, proved, Twins::locate(&self.machine, &other, ip)));
                return Ok(
                    own.map_or_else(|| SyncReply::Refused("it is no copy".to_owned()), SyncReply::Twin)
                );
            }
        }
        Ok(SyncReply::Hello(self.machine.own_info()))
    }

    fn admit_member(
        &mut self,
        caller: Answer,
        certificate: Option<&CertificateInfo>,
    ) -> Result<(), Box<SyncReply>> {
        let (node, at) = (Arc::clone(&caller.info.record.facts.node), caller.info.seen.address);
        let (certified, is_revoked) =
            (certificate.and_then(Certified::of), |id| self.outcasts.is_revoked(id));
        let admitted = self.machine.admit(caller, certified.as_ref(), is_revoked, clock::now());
        self.dirty |= admitted.is_ok();
        admitted.map_err(|refusal| {
            Box::new(match refusal {
                // The client then compares itself with this process.
                Refusal::OwnId(address) => SyncReply::NameTaken { address },
                Refusal::Identity(reason) => {
                    tracing::warn!(address = %at, %node, reason = %reason, "member rejected: identity check failed");
                    SyncReply::Refused(reason)
                }
                Refusal::Release(reason) => {
                    tracing::warn!(address = %at, %node, reason = %reason, "member rejected: its release is too old");
                    SyncReply::Refused(reason)
                }
                Refusal::NameTaken(address) => {
                    self.journal.metrics.record_conflict();
                    tracing::warn!(%node, %address, newcomer = %at, "member rejected: its name is already in use");
                    SyncReply::NameTaken { address }
                }
            })
        })
    }

    /// Checks the certificate of a connection again, because the removal of its machine may have arrived after the handshake.
    pub(super) fn refuse_removed(&self, certificate: Option<&CertificateInfo>) -> Result<(), String> {
        if certificate.is_some_and(|certificate| self.connector.bans(certificate)) {
            return Err("the certificate belongs to a machine that was removed from the mesh".to_owned());
        }
        Ok(())
    }

    /// Records that a member has just presented a valid certificate, if it has one. If it was removed or revoked, it has
    /// been invited again.
    pub(super) fn record_certificate(&mut self, member: MemberId, certificate: Option<Arc<CertificateInfo>>) {
        let Some(certificate) = certificate else {
            return;
        };
        let is_own = |own: &CertificateInfo| {
            own.serial == certificate.serial || (own.machine.is_some() && own.machine == certificate.machine)
        };
        let is_own = self.connector.mesh.as_ref().is_some_and(|mesh| is_own(&mesh.material().leaf.info));
        self.outcasts.note_certified(member, is_own);
        self.machine.roster.certify(member, certificate.id.service(), Certified::of(&certificate));
        let mut certificates = self.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        if certificates.len() > MAX_MEMBERS {
            certificates.retain(|id, _| self.machine.state(*id).is_some());
        }

        // Another service can copy the ID of a member, but must not hide which machine that member is.
        let facts = self.machine.roster.believed_facts(member);
        let is_of_member = |certificate: &CertificateInfo| {
            facts.as_ref().is_some_and(|facts| certificate.id.service() == Some(&*facts.service))
        };
        if is_of_member(&certificate) || !certificates.get(&member).is_some_and(|known| is_of_member(known)) {
            certificates.insert(member, certificate);
        }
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

fn reply_with(word: Word) -> SyncReply {
    match word {
        Word::Met(info) => SyncReply::Hello(*info),
        Word::Contested => SyncReply::Done,
        Word::NotMet | Word::Missing => SyncReply::Refused("it was not met".to_owned()),
    }
}

/// Handles the requests of one connection within its time limit, or passes it on to `queries`.
pub(super) async fn serve_session(
    connector: MemberConnector,
    (stream, ip): (Stream, IpAddr),
    keyring: Keyring,
    requests: mpsc::Sender<InboundRequest>,
    queries: mpsc::Sender<Handover>,
) -> SessionOutcome {
    let mut outcome = SessionOutcome::default();
    let serving = async {
        let Some(mut session) = connector.accept(stream).await? else { return Ok(()) };
        let mut admitted = None;
        for _ in 0..MAX_REQUESTS {
            let request = session.recv_request(&keyring).await;
            outcome.bytes = session.bytes;
            let Some(request) = request? else { break };
            if request == SyncRequest::OpenQueries
                && let Some(member) = admitted.take()
                && let Ok(handover) = queries.reserve().await
            {
                handover.send(Handover::Queries(session, Box::new(member)));
                break;
            }
            if let SyncRequest::Relay(address) = request
                && let Ok(handover) = queries.reserve().await
            {
                handover.send(Handover::Relay(session, address));
                break;
            }
            let member = if let SyncRequest::Hello(member) = &request { Some(member.clone()) } else { None };
            let (reply, reply_rx) = oneshot::channel();
            let service = session.service.clone();
            let certificate = session.certificate.clone();
            let inbound =
                InboundRequest { request, service, certificate, ip, is_relayed: session.is_relayed, reply };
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
