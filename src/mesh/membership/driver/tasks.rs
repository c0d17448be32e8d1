//! The results of the driver's background tasks, which it processes one at a time.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use super::{Driver, requests::InboundRequest, response::PeerResponse};
use crate::{
    KeyringError, KeyringReport, Member, MemberId,
    connection::CallError,
    core::{
        machine::{Call, Word},
        message::Twin,
    },
};

/// Result of a background task.
pub(super) enum TaskResult {
    /// A call that the machine has asked for has ended.
    Called(Call, Box<Result<PeerResponse, CallError>>),
    /// The servers were asked about a member.
    Vouched(MemberId, IpAddr, Word),
    /// The addresses of a seed were resolved for the current round.
    Resolved(Result<Vec<SocketAddr>, String>),
    /// A state exchange of the current round has ended.
    PushPull(Box<Result<PeerResponse, CallError>>),
    /// All members were asked to change the keyring.
    Ordered(OrderOutcome),
    /// The record of trust was exchanged with this address, or not.
    Exchanged { address: SocketAddr, has_answered: bool },
    /// The old address of a newcomer was asked.
    Challenged(Box<Challenge>),
    /// This process was compared with another one, if that has its ID.
    Compared(Option<Meeting>),
    /// The members were written to the data directory.
    Remembered,
    /// This revision of their addresses was.
    AddressesStored(u64),
    /// No result.
    Nothing,
}

/// Has no response for a member that follows the record of trust instead.
pub(super) type OrderResult = Result<Option<PeerResponse>, CallError>;

/// The responses of the members to an order.
pub(super) struct OrderOutcome {
    pub(super) results: Vec<(Arc<Member>, OrderResult)>,
    pub(super) reply: tokio::sync::oneshot::Sender<Result<KeyringReport, KeyringError>>,
}

/// A request that waits until its sender is known to displace nobody, and what the old address has answered.
pub(super) struct Challenge {
    pub(super) inbound: InboundRequest,
    pub(super) holder: (MemberId, SocketAddr),
    pub(super) answer: Result<PeerResponse, CallError>,
}

/// The description of another process with this ID, the service that it has proved, and where it runs.
pub(super) type Meeting = (Twin, Option<Arc<str>>, SocketAddr);

impl Driver {
    /// Processes the result of a task.
    pub(super) fn on_task_done(&mut self, result: TaskResult) {
        match result {
            TaskResult::Nothing => {}
            TaskResult::Called(call, outcome) => self.finish_call(&call, *outcome),
            TaskResult::Vouched(id, ip, word) => self.finish_question(id, ip, &word),
            TaskResult::Remembered => self.remembered_revision = Some(0),
            TaskResult::AddressesStored(revision) => self.addresses_revision = Some(revision),
            TaskResult::Resolved(found) => self.resolved(found),
            TaskResult::PushPull(outcome) => self.on_push_pull(*outcome),
            TaskResult::Ordered(outcome) => self.finish_keyring_order(outcome),
            TaskResult::Exchanged { address, has_answered } => self.on_exchanged(address, has_answered),
            TaskResult::Challenged(challenge) => self.finish_challenge(*challenge),
            TaskResult::Compared(meeting) => self.finish_comparison(meeting),
        }
    }
}
