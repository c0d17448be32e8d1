//! Handles requests of other members: who this node is, what it knows, and changes of the keyring. Rejects members with
//! an invalid identity, a release that is too old, or a name that is taken. `peer_sync.rs` has this node's own requests.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, PoisonError},
};

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::Driver;
use crate::{
    KeyringError, MemberId,
    connection::{
        CallError, MAX_REQUESTS, MemberConnector, MemberInfo, SESSION_TIMEOUT, SyncReply, SyncRequest,
    },
    core::{
        encryption::{DropReason, Keyring},
        names::{Certified, Title},
        packet::MAX_MEMBERS,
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
        let is_plausible =
            |info: &&MemberInfo| self.verify_identity(info, inbound.service.as_deref()).is_ok();
        let displaced = inbound
            .request
            .description()
            .filter(is_plausible)
            .and_then(|info| self.machine.displaced_by(info));
        let response = match (&inbound.request, displaced) {
            (SyncRequest::Twin(_), _) => return self.handle(inbound),
            _ if self.twins.own.is_copy => SyncReply::Refused("it is a copy of another member".to_owned()),
            (_, None) => return self.handle(inbound),
            // A challenge is such a request, so two members that wait for each other would never finish.
            (SyncRequest::Hello(_), Some(_)) => SyncReply::Hello(self.machine.own_info()),
            (_, Some(holder)) => return self.challenge(inbound, holder),
        };
        // The client may have disconnected.
        drop(inbound.reply.send(response));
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
            Ok(()) => self.handle_request(request, service, certificate.as_deref(), ip),
            Err(reason) => Err(Box::new(SyncReply::Refused(reason))),
        };
        if let (Ok(_), Some(sender)) = (&response, sender) {
            if !is_relayed {
                self.machine.roster.locate(sender, ip);
            }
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
        ip: IpAddr,
    ) -> Result<SyncReply, Box<SyncReply>> {
        let service = proved.as_deref();
        let sender = || service.map_or_else(|| ip.to_string(), |service| format!("{service} at {ip}"));
        let refused = |error: KeyringError| {
            tracing::warn!(sender = sender(), %error, "change of the gossip keyring rejected");
            Box::new(SyncReply::Refused(error.to_string()))
        };
        match request {
            SyncRequest::Hello(info) | SyncRequest::Notice(info, _) => {
                self.admit_member(info, service, certificate)?;
            }
            SyncRequest::Compare { card: info, digest, .. } => {
                self.admit_member(info, service, certificate)?;
                let is_same = digest == self.machine.digest();
                let info = self.machine.own_info();
                return Ok(if is_same { SyncReply::Same(info) } else { SyncReply::Different(info) });
            }
            SyncRequest::Everything(info, remote) => {
                let (local, id) = (self.machine.local_state(), info.seen.id);
                self.admit_member(info, service, certificate)?;
                if !remote.is_within_limits() {
                    return Ok(SyncReply::Refused("too many members".to_owned()));
                }
                self.machine.merge(remote, id, clock::now());
                self.peer_sync.has_synced = true;
                self.dirty = true;
                return Ok(SyncReply::Everything(self.machine.own_info(), local));
            }
            SyncRequest::OpenQueries | SyncRequest::Relay(_) | SyncRequest::Query { .. } => {
                return Ok(SyncReply::Refused("the connection is not open for queries".to_owned()));
            }
            SyncRequest::Vouch(id) => {
                return Ok(self
                    .vouch_for(id)
                    .map_or_else(|| SyncReply::Refused("it was not met".to_owned()), SyncReply::Hello));
            }
            SyncRequest::Keyring(change) => self.apply_key_change(change, &sender()).map_err(refused)?,
            SyncRequest::SignedKeyring(signed) => {
                self.apply_signed_change(signed, &sender()).map_err(refused)?;
            }
            SyncRequest::Remove(removal, step) => {
                self.apply_removal(&removal, step, &sender()).map_err(refused)?;
            }
            SyncRequest::Twin(other) => {
                // The file of a copy may still advertise the address of the original.
                let is_copied = other.address == self.twins.own.address;
                let address =
                    if is_copied { SocketAddr::new(ip, other.address.port()) } else { other.address };
                let own = self.meet((other, proved, address));
                return Ok(
                    own.map_or_else(|| SyncReply::Refused("it is no copy".to_owned()), SyncReply::Twin)
                );
            }
        }
        Ok(SyncReply::Hello(self.machine.own_info()))
    }

    fn admit_member(
        &mut self,
        info: MemberInfo,
        service: Option<&str>,
        certificate: Option<&CertificateInfo>,
    ) -> Result<(), Box<SyncReply>> {
        let own = self.machine.own_info().seen;
        if info.seen.id == own.id && info.seen.generation != own.generation {
            // The client then compares itself with this process.
            return Err(Box::new(SyncReply::NameTaken { address: own.address }));
        }
        if let Err(reason) = self.verify_identity(&info, service) {
            tracing::warn!(address = %info.seen.address, node = %info.record.facts.node, reason = %reason, "member rejected: identity check failed");
            return Err(Box::new(SyncReply::Refused(reason)));
        }
        if let Err(reason) = info.record.facts.check_release() {
            tracing::warn!(address = %info.seen.address, node = %info.record.facts.node, reason = %reason, "member rejected: its release is too old");
            return Err(Box::new(SyncReply::Refused(reason)));
        }
        let now = clock::now();
        if let Some((other, address)) = self.rival_of(&info, certificate) {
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

    /// The live member that has the name of `newcomer`, and either its address or the better right to that name.
    fn rival_of(
        &self,
        MemberInfo { seen, record }: &MemberInfo,
        certificate: Option<&CertificateInfo>,
    ) -> Option<(MemberId, SocketAddr)> {
        let (roster, node) = (&self.machine.roster, &record.facts.node);
        let holder = self.machine.find_by_name(node, seen.id)?;
        if holder.0 == self.twins.own.id || holder.1 == seen.address {
            return Some(holder);
        }
        let title = Title::of(&record.facts, certificate.and_then(Certified::of).as_ref());
        roster
            .namesakes(node, title, seen.id)
            .find(|(other, _)| !self.revoked.contains(other) && !roster.had_name_first(seen.id, node, *other))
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
        if self.connector.mesh.as_ref().is_some_and(|mesh| is_own(&mesh.material().leaf.info)) {
            self.same_certificate.insert(member);
        }
        self.machine.roster.certify(member, certificate.id.service(), Certified::of(&certificate));
        self.removed.remove(&member);
        self.revoked.remove(&member);
        let mut certificates = self.certificates.lock().unwrap_or_else(PoisonError::into_inner);
        if certificates.len() > MAX_MEMBERS {
            certificates.retain(|id, _| self.machine.state(*id).is_some());
        }
        certificates.insert(member, certificate);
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
            let request = connector.recv_request(&mut session, &keyring).await;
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
