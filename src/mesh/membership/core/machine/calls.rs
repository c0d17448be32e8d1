//! The connections that the machine asks for, on which two members describe themselves, and what follows from their results.
//! `checks.rs`, `tcp_probe.rs` and `roll_call.rs` decide when one is needed.

use std::{sync::Arc, time::Duration};

use super::{Answer, Call, Failure, Machine, Output, Purpose, Route, roll_call::Presence};
use crate::core::view::MemberId;
use outrigger_types::Mono;

/// How often this node may ask a server to find a member that does not answer. Each detour costs that server a handshake, and is
/// wasted if the member is dead. So only those that succeed are free, and the mesh as a whole wastes a fixed number in a period.
#[derive(Debug)]
pub(super) struct DetourBudget {
    left: u8,
    refilled_at: Mono,
}

impl Default for DetourBudget {
    fn default() -> Self {
        Self { left: MAX_DETOURS, refilled_at: Mono::ZERO }
    }
}

impl Machine {
    /// Takes the result of an [`Output::Call`]. Returns whether the answer is of that member, and was believed.
    pub fn finish_call(&mut self, call: &Call, result: Result<Answer, Failure>, now: Mono) -> bool {
        self.hooks.now = now;
        let id = call.member;
        let presence = match &result {
            Err(Failure::Unreachable(_)) => Presence::Nobody,
            Ok(answer) if answer.info.seen.id != id => Presence::Nobody,
            Ok(_) | Err(Failure::Other(_)) => Presence::Somebody,
        };
        if let (Purpose::Probe | Purpose::RollCall, Route::Any, Ok(answer)) =
            (call.purpose, call.route, &result)
        {
            // One that was needed pays for one that is wasted.
            let earned = 1 + u8::from(answer.peer.is_none());
            self.detours.left = (self.detours.left + earned).min(MAX_DETOURS);
        }
        let known = self.roster.believed_facts(id).map(|facts| Arc::clone(&facts.service));
        let outcome = match result {
            Ok(answer) if answer.info.seen.id != id => {
                Err("another member responded at its address".to_owned())
            }
            Ok(answer) if call.purpose == Purpose::Dispute && answer.service != known => {
                Err("another service responded at its address".to_owned())
            }
            Ok(answer) => self.take_answer(answer, None, now),
            Err(Failure::Unreachable(reason) | Failure::Other(reason)) => Err(reason),
        };
        let is_believed = outcome.is_ok();
        if is_believed && matches!(call.purpose, Purpose::Probe | Purpose::RollCall) {
            self.record_tcp_answer(id, now);
        }
        match call.purpose {
            Purpose::Proof => self.finish_proof(id, outcome),
            Purpose::Dispute => self.finish_dispute(id, outcome),
            Purpose::Probe => {}
            Purpose::RollCall => self.record_presence(id, presence),
        }
        is_believed
    }

    /// Calls a member that may be dead, or behind a firewall that this node knows nothing of.
    pub(super) fn call_silent(&mut self, member: MemberId, purpose: Purpose, limit: Duration) {
        let Some(address) = self.roster.status_of(member).map(|status| status.address) else { return };
        let periods = self.hooks.members.div_ceil(WASTED_PER_PERIOD) as u32;
        let (budget, now) = (&mut self.detours, self.hooks.now);
        if now.since(budget.refilled_at) >= self.hooks.tuning.probe_period * periods {
            (budget.left, budget.refilled_at) = ((budget.left + 1).min(MAX_DETOURS), now);
        }
        let route = if budget.left > 0 { Route::Any } else { Route::Direct };
        budget.left = budget.left.saturating_sub(1);
        self.hooks.out.push(Output::Call(Call { member, address, purpose, route, limit }));
    }
}

/// As many as a node has under way while a member is dead, and another needs a detour.
const MAX_DETOURS: u8 = 4;
const WASTED_PER_PERIOD: usize = 16;
