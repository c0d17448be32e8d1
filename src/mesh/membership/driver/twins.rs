//! Makes the calls that `core/twins.rs` asks for.

use std::{net::SocketAddr, time::Duration};

use tokio::time::timeout;

use super::{
    Driver,
    requests::InboundRequest,
    response::call_member,
    tasks::{Challenge, Meeting, TaskResult},
};
use crate::{
    MemberId,
    connection::{CallError, SyncReply, SyncRequest},
    core::{
        message::Twin,
        twins::{ANSWER_TIMEOUT, Found, News, judge},
    },
};
use outrigger_rt::clock;

impl Driver {
    /// Asks who runs at the address of `holder`, whose place the sender of `inbound` would take.
    pub(super) fn challenge(&mut self, inbound: InboundRequest, holder: (MemberId, SocketAddr)) {
        let hello = SyncRequest::Hello(self.machine.own_info());
        let (connector, keyring) = (self.connector.clone(), self.keyring.clone());
        self.tasks.spawn(async move {
            let answer = call_member(&connector, holder.1, &hello, None, &keyring, ANSWER_TIMEOUT).await;
            TaskResult::Challenged(Box::new(Challenge { inbound, holder, answer }))
        });
    }

    /// Admits the newcomer, unless the holder of its place is still there.
    pub(super) fn finish_challenge(&mut self, Challenge { inbound, holder, answer }: Challenge) {
        let Some(newcomer) = inbound.request.description() else { return };
        let found = match &answer {
            Ok(response) => Found::Member(&response.info),
            Err(CallError::TimedOut(_)) => Found::Silence,
            Err(_) => Found::Nobody,
        };
        let Some(refusal) = judge(&mut self.machine, newcomer, holder, &found) else {
            return self.handle(inbound);
        };
        if let SyncReply::NameTaken { address } = refusal {
            self.journal.metrics.record_conflict();
            tracing::warn!(
                node = %newcomer.record.facts.node, %address, newcomer = %inbound.ip,
                "member rejected: it has the ID or the name of a member that still runs"
            );
        }
        // The client may have disconnected.
        drop(inbound.reply.send(refusal));
    }

    /// Compares this process with the one at `address`, which may have its ID.
    pub(super) fn compare_with(&mut self, address: SocketAddr) {
        let Some(request) = self.twins.begin_comparison(&self.machine).map(SyncRequest::Twin) else { return };
        let (connector, keyring) = (self.connector.clone(), self.keyring.clone());
        let comparing = async move {
            let mut session = connector.connect(address).await.ok()?;
            let SyncReply::Twin(other) = session.request(&request, &keyring).await.ok()? else { return None };
            Some((other, session.service, address))
        };
        self.tasks.spawn(async move {
            TaskResult::Compared(timeout(COMPARE_TIMEOUT, comparing).await.ok().flatten())
        });
    }

    pub(super) fn finish_comparison(&mut self, meeting: Option<Meeting>) {
        self.twins.end_comparison();
        meeting.into_iter().for_each(|meeting| _ = self.meet(meeting));
    }

    /// Returns the description of this process, or `None` if the other is no twin.
    pub(super) fn meet(&mut self, (other, service, address): Meeting) -> Option<Twin> {
        let (own, news) =
            self.twins.meet(&mut self.machine, (other, service.as_deref(), address), clock::now())?;
        self.dirty = true;
        match news {
            Some(News::IsCopy) => {
                tracing::error!(original = %address, "this sidecar is a copy of a member that still runs, and takes no part in the mesh");
            }
            Some(News::HasCopy) => {
                tracing::warn!(copy = %address, "a copy of this member runs on another machine; this one keeps its place");
            }
            None => return Some(own),
        }
        self.journal.metrics.record_conflict();
        Some(own)
    }

    pub(super) fn tend_twins(&mut self) {
        self.dirty |= self.twins.forget_copies(clock::now());
        if let Some(original) = self.twins.reminder(clock::now()) {
            self.compare_with(original);
        }
    }
}

const COMPARE_TIMEOUT: Duration = Duration::from_secs(3);
