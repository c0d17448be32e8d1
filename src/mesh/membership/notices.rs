//! Notices: a member brings its current facts to others directly, and they confirm that their requests follow them.
//! These are the channels for both roles; `driver/notices.rs` has the connections.

use std::sync::Arc;

use tokio::sync::{mpsc, oneshot};

use super::{
    Facts, MemberId,
    core::message::{Notice, SyncReply, Usage},
};

/// What became of a notice.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Receipt {
    /// The member's new requests follow the facts.
    Confirmed(Usage),
    /// The member was not reached, rejects this one, or did not confirm.
    Failed,
}

pub(super) type NoticeRequest = (MemberId, Notice, oneshot::Sender<Receipt>);

/// Sends notices. While the driver's queue is full, senders wait.
#[derive(Clone, Debug)]
pub struct Notifier(pub(super) mpsc::Sender<NoticeRequest>);

impl Notifier {
    /// Brings the facts that this node has in the latest view to `member`. Cancel-safe: the notice may still arrive.
    pub async fn send(&self, member: MemberId, notice: Notice) -> Receipt {
        let (reply, receipt) = oneshot::channel();
        // A failure drops `reply`.
        let _ = self.0.send((member, notice, reply)).await;
        receipt.await.unwrap_or(Receipt::Failed)
    }
}

/// A notice of another member. Dropping it leaves it unconfirmed.
#[derive(Debug)]
pub struct ReceivedNotice {
    /// The facts of the sender.
    pub facts: Arc<Facts>,
    /// Revision of a view that has them.
    pub revision: u64,
    pub(super) reply: oneshot::Sender<SyncReply>,
}

impl ReceivedNotice {
    /// Confirms that requests follow that view.
    pub fn confirm(self, usage: Usage) {
        // The sender may have given up.
        let _ = self.reply.send(SyncReply::Confirmed(usage));
    }
}
