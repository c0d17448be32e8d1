//! Sends and receives notices, and remembers the members that announced a restart.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{Driver, peer_sync::TaskResult};
use crate::{
    Member, MemberId, MembershipView, Notice, Receipt, ReceivedNotice, Routable,
    connection::{MemberInfo, SESSION_TIMEOUT, SyncReply, SyncRequest},
    notices::NoticeRequest,
};
use outrigger_rt::clock;
use outrigger_types::Mono;

/// The driver's part in notices.
pub(super) struct Notices {
    pub(super) outgoing: mpsc::Receiver<NoticeRequest>,
    /// If it is full, a notice stays unconfirmed.
    received: mpsc::Sender<ReceivedNotice>,
    /// Members as they were when they announced a restart, and when that process was last seen.
    restarting: BTreeMap<MemberId, (Arc<Member>, Mono)>,
}

impl Notices {
    pub(super) fn new(
        outgoing: mpsc::Receiver<NoticeRequest>,
        received: mpsc::Sender<ReceivedNotice>,
    ) -> Self {
        Self { outgoing, received, restarting: BTreeMap::new() }
    }

    /// Forgets the members that are back in `view` or overdue, and returns the others.
    pub(super) fn update_restarting(&mut self, view: &MembershipView, now: Mono) -> Vec<Arc<Member>> {
        self.restarting.retain(|id, (before, seen)| {
            let Some(member) = view.member(*id) else { return false };
            if member.state.is_live() && member.generation == before.generation {
                *seen = now;
            }
            member.routable >= Routable::LastResort && now.since(*seen) < RESTART_TIMEOUT
        });
        self.restarting.values().map(|(member, _)| Arc::clone(member)).collect()
    }
}

impl Driver {
    pub(super) fn send_notice(&mut self, (id, notice, mut reply): NoticeRequest) {
        let known = self.machine.roster.believed_status(id).filter(|_| !self.twins.own.is_copy);
        let Some(address) = known.map(|status| status.address) else { return };
        let (connector, keyring, info) =
            (self.far_connector.clone(), self.keyring.clone(), self.machine.own_info());
        let call = async move {
            let mut session = connector.connect(address).await.ok()?;
            match session.request(&SyncRequest::Notice(info, notice), &keyring).await {
                Ok(SyncReply::Confirmed(usage)) => Some(Receipt::Confirmed(usage)),
                Ok(_) | Err(_) => None,
            }
        };
        self.peer_sync.tasks.spawn(async move {
            let called = tokio::select! {
                () = reply.closed() => None,
                called = timeout(SESSION_TIMEOUT, call) => called.ok().flatten(),
            };
            let _ = reply.send(called.unwrap_or(Receipt::Failed));
            TaskResult::Nothing
        });
    }

    /// Takes the notice of a member that was just admitted.
    pub(super) fn receive_notice(
        &mut self,
        info: MemberInfo,
        notice: Notice,
        reply: oneshot::Sender<SyncReply>,
    ) {
        self.publish();
        let view = Arc::clone(&self.view.borrow());
        if let Some(member) = view.member(info.seen.id).filter(|_| notice == Notice::Restart) {
            self.notices.restarting.insert(member.id, (Arc::clone(member), clock::now()));
        }
        let facts = Arc::new(info.record.facts);
        let _ = self.notices.received.try_send(ReceivedNotice { facts, revision: view.revision, reply });
    }
}

/// How long after its end a member is expected back. It cannot tell a restart from a stop.
const RESTART_TIMEOUT: Duration = Duration::from_secs(15);
