//! Who is next among the requests of one priority: the oldest, but callers take turns. In each round, a calling service has a
//! few turns while others wait, and so has each of its sidecars within them.

use std::collections::{BTreeMap, BTreeSet};

use super::{CallerId, Ticket};

/// When a request began to wait, in nanoseconds. That may be before the start of this process.
pub(super) type Since = i64;
type Place = (Since, Ticket);

/// The waiting requests of one priority.
#[derive(Debug, Default)]
pub(super) struct Order(Round<Round<BTreeSet<Place>>>);

/// Lanes that take turns. An empty lane stays until the round ends, so that leaving and coming back earns no turn.
#[derive(Debug, Default)]
struct Round<L>(BTreeMap<u64, (u32, L)>);

trait Lane: Default {
    /// The request that it would send next.
    fn next(&self) -> Option<Place>;
}

impl Lane for BTreeSet<Place> {
    fn next(&self) -> Option<Place> {
        self.first().copied()
    }
}

impl<L: Lane> Lane for Round<L> {
    fn next(&self) -> Option<Place> {
        let heads = self.0.values().filter_map(|(turns, lane)| Some((*turns >= TURNS, lane.next()?)));
        heads.min().map(|(_, place)| place)
    }
}

impl<L: Lane> Round<L> {
    fn lane(&mut self, key: u64) -> &mut L {
        &mut self.0.entry(key).or_default().1
    }

    /// Counts a turn of the lane `key`, which was next. If it had none left, nobody has, and a new round begins.
    fn count_turn(&mut self, key: u64) {
        if self.0.get(&key).is_some_and(|(turns, _)| *turns >= TURNS) {
            self.0.retain(|_, (turns, lane)| {
                *turns = 0;
                lane.next().is_some()
            });
        }
        self.0.entry(key).or_default().0 += 1;
    }

    /// Forgets the lane `key` if it is empty and has had no turn, and all lanes if nobody waits.
    fn tidy(&mut self, key: u64) {
        let Some((turns, _)) = self.0.get(&key).filter(|(_, lane)| lane.next().is_none()) else { return };
        if *turns == 0 {
            self.0.remove(&key);
        }
        if self.0.len() > MAX_LANES || self.next().is_none() {
            self.0.retain(|_, (_, lane)| lane.next().is_some());
        }
    }
}

impl Order {
    pub(super) fn insert(&mut self, caller: CallerId, place: Place) {
        self.0.lane(caller.service).lane(caller.instance).insert(place);
    }

    pub(super) fn remove(&mut self, caller: CallerId, place: Place) {
        let service = self.0.lane(caller.service);
        service.lane(caller.instance).remove(&place);
        service.tidy(caller.instance);
        self.0.tidy(caller.service);
    }

    /// The request that gets the next slot.
    pub(super) fn next(&self) -> Option<Ticket> {
        self.0.next().map(|(_, ticket)| ticket)
    }

    /// Counts the turn of the next request, which `caller` has sent. Call it before [`Self::remove`].
    pub(super) fn count_turn(&mut self, caller: CallerId) {
        self.0.count_turn(caller.service);
        self.0.lane(caller.service).count_turn(caller.instance);
    }

    /// The oldest request of `service`.
    pub(super) fn oldest(&self, service: u64) -> Option<Place> {
        self.lanes(service).filter_map(Lane::next).min()
    }

    /// The newest request in the longest lane of `service`.
    pub(super) fn most_dispensable(&self, service: u64) -> Option<Ticket> {
        self.lanes(service).max_by_key(|lane| lane.len())?.last().map(|(_, ticket)| *ticket)
    }

    fn lanes(&self, service: u64) -> impl Iterator<Item = &BTreeSet<Place>> {
        self.0.0.get(&service).into_iter().flat_map(|(_, sidecars)| sidecars.0.values().map(|(_, lane)| lane))
    }
}

/// With one, requests would often pass older ones, which lengthens the longest waits.
const TURNS: u32 = 2;
/// Above this many, empty lanes are forgotten at once.
const MAX_LANES: usize = 1024;
