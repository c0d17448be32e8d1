//! Sends and receives notices.

use std::sync::Arc;

use tokio::{
    sync::{mpsc, oneshot},
    time::timeout,
};

use super::{Driver, tasks::TaskResult};
use crate::{
    Notice, Receipt, ReceivedNotice,
    connection::{MemberInfo, SESSION_TIMEOUT, SyncReply, SyncRequest},
    notices::NoticeRequest,
};
use outrigger_rt::clock;

/// The driver's part in notices.
pub(super) struct Notices {
    pub(super) outgoing: mpsc::Receiver<NoticeRequest>,
    /// If it is full, a notice stays unconfirmed.
    received: mpsc::Sender<ReceivedNotice>,
}

impl Notices {
    pub(super) fn new(
        outgoing: mpsc::Receiver<NoticeRequest>,
        received: mpsc::Sender<ReceivedNotice>,
    ) -> Self {
        Self { outgoing, received }
    }
}

impl Driver {
    pub(super) fn send_notice(&mut self, (id, notice, mut reply): NoticeRequest) {
        let known = self.machine.roster.believed_status(id).filter(|_| !self.twins.is_copy());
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
        self.tasks.spawn(async move {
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
            self.machine.expect_back(Arc::clone(member), clock::now());
        }
        let facts = Arc::new(info.record.facts);
        let _ = self.notices.received.try_send(ReceivedNotice { facts, revision: view.revision, reply });
    }
}
