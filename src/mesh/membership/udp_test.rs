//! Tests whether UDP arrives: one member sends empty packets, and the other tells when it last heard from it. All releases
//! accept such a packet, and do not answer it.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use crate::MemberId;
use outrigger_types::Mono;

/// The part of the driver in such tests; clones share it.
#[derive(Clone, Debug, Default)]
pub struct UdpTest(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    heard: BTreeMap<MemberId, Mono>,
    /// The number of ticks in which each member still gets packets.
    sending: BTreeMap<MemberId, u8>,
}

impl UdpTest {
    /// Sends a few packets to `member` during the next second.
    pub fn send(&self, member: MemberId) {
        self.lock().sending.insert(member, TICKS);
    }

    /// When the last packet of `member` arrived.
    pub fn last_heard(&self, member: MemberId) -> Option<Mono> {
        self.lock().heard.get(&member).copied()
    }

    pub(super) fn record_packet(&self, sender: MemberId, now: Mono) {
        self.lock().heard.insert(sender, now);
    }

    /// Returns the receiver of each packet of this tick.
    pub(super) fn tick(&self) -> Vec<MemberId> {
        let mut due = Vec::new();
        self.lock().sending.retain(|member, ticks| {
            due.extend([*member; PACKETS_PER_TICK]);
            *ticks -= 1;
            *ticks > 0
        });
        due
    }

    pub(super) fn retain(&self, is_member: impl Fn(MemberId) -> bool) {
        self.lock().heard.retain(|member, _| is_member(*member));
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Each change is one step, so a panic elsewhere leaves a valid state.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Together so many packets that a network which loses every second one fails one test in 4000.
const TICKS: u8 = 4;
const PACKETS_PER_TICK: usize = 3;
