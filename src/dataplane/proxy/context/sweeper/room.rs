//! Makes room for new clients: closes the connections of a worker that have been idle for the longest time.

use std::{
    cell::{Cell, RefCell},
    cmp::Reverse,
    future::poll_fn,
    pin::pin,
    rc::{Rc, Weak},
    task::Poll,
    time::Duration,
};

use super::Sweeper;
use crate::{
    context::{Worker, entry_point::ClientGroup},
    message::framing::ConnState,
};
use outrigger_net::descriptors;
use outrigger_types::Mono;

/// A client that has paused for less than this probably sends its next request right now, and would lose it.
const MIN_IDLE: Duration = Duration::from_secs(1);
/// The same for a shortage of memory. An idle connection has little of it, so only those go that are hardly used.
const MIN_IDLE_FOR_MEMORY: Duration = Duration::from_secs(10);
/// The same for connections to endpoints, which the sidecar closes without a risk.
const MIN_POOLED_IDLE: Duration = Duration::from_millis(100);
/// In each tick of a shortage, a worker closes one in this many of its connections, and at least [`MIN_PORTION`].
const PORTION_DIVISOR: usize = 16;
const MIN_PORTION: usize = 4;

/// Idle connections, each with the start of its pause. The longest pause is last.
type Candidates = Vec<(Mono, Weak<ConnState>)>;

/// What a worker needs to make room.
#[derive(Default)]
pub(super) struct Room {
    /// By group. Collected when they are needed, at most once in a tick.
    candidates: RefCell<Option<[Candidates; 3]>>,
    /// The last value of [`descriptors::shortages`].
    shortages: Cell<u64>,
    /// Connections in their PROXY header or TLS handshake. Their state serves only to close them.
    arriving: RefCell<Vec<(ClientGroup, Weak<ConnState>)>>,
}

impl Room {
    /// Forgets the connections that have arrived. Returns, by group, since when the oldest of the others counts as idle.
    pub(super) fn oldest_arriving(&self) -> [Option<Mono>; 3] {
        let mut arriving = self.arriving.borrow_mut();
        arriving.retain(|(_, state)| state.strong_count() > 0);
        ClientGroup::ALL.map(|group| {
            arriving
                .iter()
                .filter(|(its, _)| *its == group)
                .find_map(|(_, state)| state.upgrade()?.idle_since())
        })
    }
}

impl Sweeper {
    /// Runs `step`, which waits for a new client of `group`. Returns `None` if the client is slow and must make room.
    pub(crate) async fn while_arriving<T>(
        &self,
        worker: &Worker,
        group: ClientGroup,
        step: impl Future<Output = Option<T>>,
    ) -> Option<T> {
        let (mut step, mut state) = (pin!(step), None);
        poll_fn(|cx| {
            if let Poll::Ready(done) = step.as_mut().poll(cx) {
                return Poll::Ready(done);
            }
            let state = state.get_or_insert_with(|| {
                let state = ConnState::new(Rc::clone(&worker.clock));
                self.room.arriving.borrow_mut().push((group, Rc::downgrade(&state)));
                state
            });
            state.poll_expired(cx).map(|()| None)
        })
        .await
    }

    /// Closes one idle connection of `group`, whose listener is full. Returns false if there is none.
    pub(crate) fn make_room_on(&self, worker: &Worker, group: ClientGroup) -> bool {
        let has_closed = self.close_longest_idle(&[group], MIN_IDLE, worker.clock.get());
        let candidates = self.room.candidates.borrow();
        let next = candidates.as_ref().and_then(|all| all[group as usize].last()).map(|(since, _)| *since);
        worker.pressure.set_idle_since(worker.index, group as usize, next);
        has_closed
    }

    /// Closes a portion of the connections if the process is short of descriptors or memory. Called in each tick.
    pub(super) fn relieve(&self, worker: &Worker, now: Mono) {
        self.room.candidates.take();
        let open = self.connections.borrow().len() + self.room.arriving.borrow().len();
        let portion = (open / PORTION_DIVISOR).max(MIN_PORTION);
        let close = |min_idle| {
            (0..portion).take_while(|_| self.close_longest_idle(&ClientGroup::ALL, min_idle, now)).count()
        };
        let shortages = descriptors::shortages();
        if self.room.shortages.replace(shortages) != shortages {
            worker.pools.close_idle(now, MIN_POOLED_IDLE);
            let missing = portion - close(MIN_IDLE);
            let connections = self.connections.borrow();
            let states = connections.iter().filter_map(|watched| watched.state.upgrade());
            states.filter(|state| state.close_after_response()).take(missing).for_each(drop);
        } else if worker.pressure.stops_accepting() {
            close(MIN_IDLE_FOR_MEMORY);
        }
    }

    /// Returns false if no connection of `groups` has been idle for `min_idle`.
    fn close_longest_idle(&self, groups: &[ClientGroup], min_idle: Duration, now: Mono) -> bool {
        let mut candidates = self.room.candidates.borrow_mut();
        let candidates =
            candidates.get_or_insert_with(|| ClientGroup::ALL.map(|group| self.candidates(group)));
        loop {
            let last = |group: &ClientGroup| Some((candidates[*group as usize].last()?.0, *group as usize));
            let longest =
                groups.iter().filter_map(last).min().filter(|(since, _)| now.since(*since) >= min_idle);
            let Some((since, state)) = longest.and_then(|(_, group)| candidates[group].pop()) else {
                return false;
            };
            // It may have been used since it became a candidate.
            if let Some(state) = state.upgrade().filter(|state| state.idle_since() == Some(since)) {
                state.close_idle();
                return true;
            }
        }
    }

    fn candidates(&self, group: ClientGroup) -> Candidates {
        let (connections, arriving) = (self.connections.borrow(), self.room.arriving.borrow());
        let served = connections.iter().map(|watched| (watched.group, &watched.state));
        let mut idle: Candidates = served
            .chain(arriving.iter().map(|(group, state)| (*group, state)))
            .rev()
            .filter(|(its, _)| *its == group)
            .filter_map(|(_, state)| Some((state.upgrade()?.idle_since()?, Weak::clone(state))))
            .collect();
        // Stable, so that of those from the same tick the oldest connection is last.
        idle.sort_by_key(|(since, _)| Reverse(*since));
        idle
    }
}
