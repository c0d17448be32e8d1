//! Which endpoints get only mirrored requests at present. What happens there harms no caller. The routes cannot tell, because
//! one that leads to all endpoints may have no requests.

use std::time::Duration;

use rustc_hash::FxHashMap;

use outrigger_snapshot::{Endpoint, EndpointId, MeshSnapshot};
use outrigger_types::Mono;

/// The endpoints of all mirrors, as of the last check.
#[derive(Debug, Default)]
pub(super) struct Mirrored {
    endpoints: FxHashMap<EndpointId, Attempts>,
    checked: Mono,
}

#[derive(Clone, Copy, Debug, Default)]
struct Attempts {
    /// Finished ones, and the copies among them. The counters wrap.
    finished: u32,
    copies: u32,
    /// The checks that last saw a copy, and another attempt.
    copy_at: Option<Mono>,
    other_at: Option<Mono>,
}

impl Mirrored {
    pub(super) fn update(&mut self, snapshot: &MeshSnapshot, now: Mono) {
        let before = std::mem::take(&mut self.endpoints);
        self.checked = now;
        for mirror in snapshot.built_routes().flat_map(|route| &route.traffic.mirrors) {
            for endpoint in mirror.cluster.selection(mirror.selection).endpoints() {
                let live = &endpoint.live;
                let (finished, copies) = (live.finished() as u32, live.copies.finished());
                // What it got before it became a mirror does not count.
                let first = Attempts { finished: finished.wrapping_sub(copies), ..Attempts::default() };
                let last = before.get(&live.id()).copied().unwrap_or(first);
                let (new, new_copies) =
                    (finished.wrapping_sub(last.finished), copies.wrapping_sub(last.copies));
                let open_copies = live.copies.open();
                let has_copy = new_copies > 0 || open_copies > 0;
                // The counters are not read at one moment, so under load they differ by a few copies.
                let has_other = new > new_copies.saturating_add(new_copies / SLACK)
                    || live.in_flight() > open_copies.saturating_add(new_copies / SLACK);
                let copy_at = has_copy.then_some(now).or(last.copy_at);
                let other_at = has_other.then_some(now).or(last.other_at);
                self.endpoints.insert(live.id(), Attempts { finished, copies, copy_at, other_at });
            }
        }
    }

    pub(super) fn gets_only_copies(&self, endpoint: &Endpoint) -> bool {
        self.endpoints.get(&endpoint.live.id()).is_some_and(|attempts| {
            // Copies that have failed may have ejected it, and then stop.
            attempts.copy_at > attempts.other_at
                && attempts.other_at.is_none_or(|at| self.checked.since(at) >= MEMORY)
        })
    }
}

/// Other attempts count if there is more than one for so many copies.
const SLACK: u32 = 100;
/// The shorter end of what the trends call recent.
const MEMORY: Duration = Duration::from_secs(10);
