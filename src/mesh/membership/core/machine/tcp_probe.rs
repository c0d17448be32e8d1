//! The machine's part in a probe that is repeated over TCP, so that a member stays alive where UDP is blocked.

use foca::{Header, Message};

use super::{Machine, event::Purpose, hooks::ScheduledAction, identity::Identity};
use crate::core::view::MemberId;
use outrigger_types::Mono;

impl Machine {
    /// Called when the time for a direct answer is over. Other members get a head start, because a connection costs more.
    pub(super) fn schedule_tcp_probe(&mut self) {
        if self.hooks.open_probe().is_some() {
            let rest = self.hooks.tuning.probe_period.saturating_sub(self.hooks.tuning.probe_timeout);
            self.hooks.schedule(ScheduledAction::TcpProbe, self.hooks.scale(rest / 3));
        }
    }

    pub(super) fn probe_over_tcp(&mut self) {
        if let Some(id) = self.hooks.open_probe() {
            self.call_silent(id, Purpose::Probe, self.hooks.tuning.ask_timeout() * self.slowdown());
        }
    }

    /// Records that `id` has answered on a connection. If the probe has failed by now, the member is suspected until it refutes
    /// that, but this node does not declare it dead.
    pub(super) fn record_tcp_answer(&mut self, id: MemberId, now: Mono) {
        self.hooks.now = now;
        self.hooks.suspicions.remove(&id);
        let Some(status) = self.roster.status_of(id).copied() else { return };
        let Some(number) = self.hooks.close_probe(id) else { return };
        let answer = Header {
            src: Identity { id, generation: status.generation, address: status.address },
            src_incarnation: status.incarnation,
            dst: self.swim.identity().clone(),
            message: Message::Ack(number),
        };
        if let Ok(swim) = postcard::to_vec(&answer) {
            let _ = self.swim.handle_data(&swim, &mut self.hooks);
        }
        self.hooks.unanswered.insert(id);
    }
}
