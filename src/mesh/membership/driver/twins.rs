//! Two processes with one member ID, as after a machine was cloned. The one that was there keeps its place: a member asks at
//! the old address before it admits a newcomer, and if the two processes meet, the later one gives way until it is restarted.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use tokio::time::timeout;

use super::{
    Driver,
    peer_sync::{Challenge, Meeting, PeerResponse, TaskResult, call_member},
    requests::InboundRequest,
};
use crate::{
    MemberId, MemberState,
    connection::{CallError, MemberInfo, SyncReply, SyncRequest},
    core::message::Twin,
};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// What this process knows about others with its ID.
pub(super) struct Twins {
    pub(super) own: Twin,
    /// The process to which this one has given way.
    pub(super) original: Option<SocketAddr>,
    /// The copies of this process, and when each was last heard.
    copies: BTreeMap<SocketAddr, Mono>,
    /// Whether a comparison is under way.
    is_comparing: bool,
    next_reminder: Mono,
}

impl Twins {
    pub(super) fn new(own: Twin) -> Self {
        Self { own, original: None, copies: BTreeMap::new(), is_comparing: false, next_reminder: Mono::ZERO }
    }

    pub(super) fn copies(&self) -> Vec<SocketAddr> {
        self.copies.keys().copied().collect()
    }
}

impl Driver {
    /// Asks who runs at the address of `holder`, whose place the sender of `inbound` would take.
    pub(super) fn challenge(&mut self, inbound: InboundRequest, holder: (MemberId, SocketAddr)) {
        let hello = SyncRequest::Hello(self.machine.own_info());
        let (connector, keyring) = (self.connector.clone(), self.keyring.clone());
        self.peer_sync.tasks.spawn(async move {
            let answer = call_member(&connector, holder.1, &hello, None, &keyring, ANSWER_TIMEOUT).await;
            TaskResult::Challenged(Box::new(Challenge { inbound, holder, answer }))
        });
    }

    /// Admits the newcomer, unless the holder of its place is still there.
    pub(super) fn finish_challenge(
        &mut self,
        Challenge { inbound, holder: (id, address), answer }: Challenge,
    ) {
        let Some(newcomer) = inbound.request.description() else { return };
        let refusal = match answer {
            Ok(PeerResponse { info, .. }) if info.seen.id == id && is_other_process(&info, newcomer) => {
                self.journal.metrics.record_conflict();
                tracing::warn!(
                    node = %newcomer.record.facts.node, %address, newcomer = %inbound.ip,
                    "member rejected: it has the ID or the name of a member that still runs"
                );
                SyncReply::NameTaken { address }
            }
            Err(CallError::TimedOut(_)) if self.machine.state(id) == Some(MemberState::Alive) => {
                SyncReply::Refused(format!(
                    "the member at {address} has this ID, and is not yet known to have ended"
                ))
            }
            Ok(_) | Err(_) => {
                self.machine.give_up_on(id);
                return self.handle(inbound);
            }
        };
        // The client may have disconnected.
        drop(inbound.reply.send(refusal));
    }

    /// Compares this process with the one at `address`, which may have its ID.
    pub(super) fn compare_with(&mut self, address: SocketAddr) {
        if std::mem::replace(&mut self.twins.is_comparing, true) {
            return;
        }
        let request = SyncRequest::Twin(self.own_twin());
        let (connector, keyring) = (self.connector.clone(), self.keyring.clone());
        let comparing = async move {
            let mut session = connector.connect(address).await.ok()?;
            let SyncReply::Twin(other) = session.request(&request, &keyring).await.ok()? else { return None };
            Some((other, session.service, address))
        };
        self.peer_sync.tasks.spawn(async move {
            TaskResult::Compared(timeout(COMPARE_TIMEOUT, comparing).await.ok().flatten())
        });
    }

    pub(super) fn finish_comparison(&mut self, meeting: Option<Meeting>) {
        self.twins.is_comparing = false;
        meeting.into_iter().for_each(|meeting| _ = self.meet(meeting));
    }

    /// Decides which of the two processes gives way; both come to the same result. Returns the description of this one,
    /// or `None` if the other has another ID, or is this process.
    pub(super) fn meet(&mut self, (other, service, address): Meeting) -> Option<Twin> {
        let own = self.own_twin();
        if other.id != own.id || other.start == own.start {
            return None;
        }
        // Another service can copy the ID, but not the certificate.
        let is_same_service =
            service.is_none_or(|service| service == self.machine.own_record().facts.service);
        if own.is_copy {
            return Some(own);
        }
        self.dirty = true;
        if is_same_service && !other.is_copy && other.start < own.start {
            (self.twins.original, self.twins.own.is_copy) = (Some(address), true);
            self.journal.metrics.record_conflict();
            tracing::error!(original = %address, "this sidecar is a copy of a member that still runs, and takes no part in the mesh");
            return Some(own);
        }
        let has_room = self.twins.copies.len() < MAX_COPIES || self.twins.copies.contains_key(&address);
        if has_room && self.twins.copies.insert(address, clock::now()).is_none() {
            self.journal.metrics.record_conflict();
            tracing::warn!(copy = %address, "a copy of this member runs on another machine; this one keeps its place");
        }
        if is_same_service && other.was_admitted {
            self.machine.supersede(other.generation, clock::now());
        }
        Some(own)
    }

    /// A copy reminds the original that it still runs; the original forgets copies that have stopped.
    pub(super) fn tend_twins(&mut self) {
        let (now, before) = (clock::now(), self.twins.copies.len());
        self.twins.copies.retain(|_, heard| now.since(*heard) < COPY_TIMEOUT);
        self.dirty |= self.twins.copies.len() != before;
        if let Some(original) = self.twins.original.filter(|_| self.twins.next_reminder <= now) {
            self.twins.next_reminder = now.after(REMINDER_INTERVAL);
            self.compare_with(original);
        }
    }

    fn own_twin(&self) -> Twin {
        Twin { generation: self.machine.generation(), ..self.twins.own }
    }
}

/// Whether `holder`, which has just answered at its address, and `newcomer` are different processes.
fn is_other_process(holder: &MemberInfo, newcomer: &MemberInfo) -> bool {
    holder.seen.id != newcomer.seen.id
        || holder.seen.address != newcomer.seen.address
        || holder.seen.generation < newcomer.seen.generation
        || holder.record.facts.service != newcomer.record.facts.service
}

/// A member whose old address is silent waits this long, and then until the members suspect it there.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
const COMPARE_TIMEOUT: Duration = Duration::from_secs(3);
const REMINDER_INTERVAL: Duration = Duration::from_secs(2);
/// Several reminders, since one may time out.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// An image may be started any number of times; the status names this many.
const MAX_COPIES: usize = 20;
