//! When a node exchanges its state, and with whom: with seeds until it has joined, with seeds and servers that it misses, and
//! periodically with a random member.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use super::{
    contacts::Contacts,
    machine::{Machine, Route},
    message::SyncRequest,
    view::{JoinObstacle, JoinState, MemberId, MemberState},
};
use crate::Seed;
use outrigger_types::{Backoff, Mono};

/// What the driver must do.
#[derive(Debug)]
pub enum Step {
    /// Look up this seed. [`Joining::resolved`] must get the result.
    Resolve(Seed),
    /// Exchange the state. [`Joining::exchanged`] must get the result.
    Exchange(SocketAddr, Route, Arc<Offer>),
    /// Look for members on the other side of a partition.
    AskLost,
    /// An attempt to join has succeeded, perhaps as the first of this process.
    Joined {
        /// Whether it is the first.
        is_first: bool,
    },
    /// An attempt to join has failed, with a problem if that is new.
    NotJoined(Setback, Option<Arc<str>>),
    /// Some exchanges have failed for these reasons, and nothing follows from it.
    Missed(String),
}

/// What this node says in the exchanges of a round.
#[derive(Debug)]
pub struct Offer {
    /// The first request.
    pub compare: SyncRequest,
    /// The second, if the states differ.
    pub everything: SyncRequest,
}

/// Why an exchange, or a whole round, has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setback {
    /// No seed has an address.
    Unresolved,
    /// Nobody has answered.
    Unreachable,
    /// A member has rejected this node.
    Refused,
    /// Another member has its name.
    Conflict,
}

/// A failed exchange.
#[derive(Debug)]
pub struct Failed {
    /// Its kind.
    pub setback: Setback,
    /// What it means for `status`.
    pub obstacle: JoinObstacle,
    /// The reason, for people.
    pub reason: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Join,
    /// Seeds that are not live members may belong to another part of the mesh.
    Seeds,
    Periodic,
}

/// Concurrent exchanges, so that one slow member does not delay others.
#[derive(Debug)]
struct Round {
    purpose: Purpose,
    offer: Arc<Offer>,
    /// Addresses that were contacted, or need not be.
    contacted: BTreeSet<SocketAddr>,
    exchanges: usize,
    lookups: usize,
    has_succeeded: bool,
    /// Whether a seed is, or may be, another node than this one.
    has_other_seed: bool,
    setback: Setback,
    failures: Vec<(String, JoinObstacle)>,
}

/// The state exchanges that a node begins.
#[derive(Debug)]
pub struct Joining {
    seeds: Vec<Seed>,
    rng: fastrand::Rng,
    round: Option<Round>,
    steps: Vec<Step>,
    next_join: Mono,
    failed_joins: u32,
    next_seeds: Mono,
    next_periodic: Mono,
    next_gap_check: Mono,
    /// The members whose facts were missing at the last check.
    gaps: BTreeSet<MemberId>,
    /// When it last looked for the servers.
    last_reconnect: Mono,
    problem: Option<(Arc<str>, JoinObstacle)>,
    last_setback: Option<Setback>,
    /// Whether a full state exchange with another member has taken place.
    has_synced: bool,
    has_joined: bool,
    is_own_seed: bool,
}

impl Joining {
    /// For `machine`, which has just started.
    pub fn new(seeds: Vec<Seed>, machine: &Machine, mut rng: fastrand::Rng, now: Mono) -> Self {
        let own = Some(machine.address());
        Self {
            is_own_seed: seeds.is_empty() || seeds.iter().any(|seed| seed.address() == own),
            seeds,
            round: None,
            steps: Vec::new(),
            next_join: now,
            failed_joins: 0,
            next_seeds: now.after(SEED_INTERVAL),
            next_periodic: now.after(machine.tuning().push_pull_interval.mul_f64(rng.f64())),
            next_gap_check: now.after(GAP_CHECK_INTERVAL),
            gaps: BTreeSet::new(),
            last_reconnect: Mono::ZERO,
            problem: None,
            last_setback: None,
            has_synced: false,
            has_joined: false,
            rng,
        }
    }

    /// The seeds of the configuration.
    pub fn seeds(&self) -> &[Seed] {
        &self.seeds
    }

    /// Takes the steps since the last call.
    pub fn take_steps(&mut self) -> Vec<Step> {
        std::mem::take(&mut self.steps)
    }

    /// Notes a full state exchange that another member has begun.
    pub fn note_synced(&mut self) {
        self.has_synced = true;
    }

    /// Why the last attempt to join has failed, while that matters.
    pub fn problem(&self) -> Option<&(Arc<str>, JoinObstacle)> {
        self.problem.as_ref()
    }

    /// How far this node has come.
    pub fn state(&self, remembers_members: bool) -> JoinState {
        match self.last_setback {
            _ if self.has_synced => JoinState::Joined,
            None if !self.seeds.is_empty() || remembers_members => JoinState::Trying,
            Some(Setback::Refused | Setback::Conflict) if self.problem.is_some() => JoinState::Rejected,
            _ if self.is_own_seed => JoinState::First,
            _ => JoinState::Unanswered,
        }
    }

    /// Contacts the mesh at once, after `machine` has moved to another address.
    pub fn rejoin(&mut self, machine: &Machine) {
        (self.next_join, self.failed_joins, self.next_seeds) = (Mono::ZERO, 0, Mono::ZERO);
        // As after a start, it then calls the members that it remembers: those that are off know only the old address.
        self.has_synced &= machine.num_peers() > 0;
    }

    /// Exchanges the state with the seeds and a member as soon as possible.
    pub fn exchange_soon(&mut self) {
        (self.next_join, self.failed_joins) = (Mono::ZERO, 0);
        (self.next_seeds, self.next_periodic) = (Mono::ZERO, Mono::ZERO);
    }

    /// Begins the round that is due, if any. Call it after each change of members, and several times a second.
    pub fn begin_due(&mut self, machine: &mut Machine, contacts: impl FnOnce() -> Contacts, now: Mono) {
        let has_gap = self.check_gaps(machine, now);
        if self.round.is_some() {
            return;
        }
        let peers = machine.num_peers();
        // Gossip may arrive first, but it lacks facts that were published long ago.
        let wants_join = (peers == 0 || !(self.has_synced || self.seeds.is_empty())) && self.next_join <= now;
        let wants_seeds = peers > 0 && self.next_seeds <= now;
        let contacts = if wants_join || wants_seeds { contacts() } else { Contacts::default() };
        if wants_join && let seeds @ [_, ..] = &self.seeds_for_join(machine, &contacts)[..] {
            return self.begin(Purpose::Join, seeds, machine, now);
        }
        if wants_seeds {
            self.next_seeds = now.after(SEED_INTERVAL);
            self.steps.push(Step::AskLost);
            if let seeds @ [_, ..] = &self.seeds_and(contacts.recorded_servers)[..] {
                self.begin(Purpose::Seeds, seeds, machine, now);
            }
            return;
        }
        // A restarted node without seeds is found by others, and needs their facts just as soon.
        let was_found =
            self.seeds.is_empty() && !self.has_synced && self.next_join <= now && machine.has_missing_facts();
        if peers > 0 && (self.next_periodic <= now || has_gap || was_found) {
            if was_found {
                self.next_join = now.after(JOIN_BACKOFF.first);
            }
            let interval = machine.tuning().push_pull(peers + 1);
            self.next_periodic = now.after(interval.mul_f64(0.9 + 0.2 * self.rng.f64()));
            if let Some((_, address)) = machine.random_peer() {
                self.begin(Purpose::Periodic, &[Seed::Address(address)], machine, now);
            }
        }
    }

    /// Restarted servers may only know each other, and have new addresses. So while no server responds, a node contacts
    /// them and the seeds itself.
    pub fn reconnect_servers(&mut self, machine: &Machine, contacts: impl FnOnce() -> Contacts, now: Mono) {
        if machine.servers().any(|server| server.state == MemberState::Alive) {
            return;
        }
        let Contacts { remembered_servers, recorded_servers, .. } = contacts();
        // Before the first exchange, the attempts to join contact the same addresses.
        let since_start = (self.has_synced && !remembered_servers.is_empty()).then_some(Mono::ZERO);
        let Some(lost_at) = machine.servers().map(|server| server.since).max().or(since_start) else {
            return;
        };
        let delay = (now.since(lost_at) / 8).clamp(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        if now.since(self.last_reconnect) < delay {
            return;
        }
        let dead = machine.servers().filter(|one| one.state == MemberState::Dead).map(|one| one.address);
        let seeds = self.seeds_and(remembered_servers.into_iter().chain(dead).chain(recorded_servers));
        match &self.round {
            None => self.begin(Purpose::Seeds, &seeds, machine, now),
            // A round waits for seconds for addresses that are gone; new ones must not wait with it.
            Some(round) if round.lookups == 0 => self.contact(&seeds, now),
            Some(_) => return,
        }
        self.last_reconnect = now;
    }

    /// Takes the result of a [`Step::Resolve`].
    pub fn resolved(&mut self, found: Result<Vec<SocketAddr>, String>, machine: &Machine, now: Mono) {
        let own = machine.address();
        self.is_own_seed |= found.as_ref().is_ok_and(|found| found.contains(&own));
        let Some(round) = &mut self.round else { return };
        round.lookups = round.lookups.saturating_sub(1);
        round.has_other_seed |= found.as_deref() != Ok(&[own]);
        let addresses = found.unwrap_or_else(|reason| {
            round.failures.push((reason, JoinObstacle::Other));
            Vec::new()
        });
        let seeds: Vec<Seed> = addresses.into_iter().take(MAX_SEED_ADDRESSES).map(Seed::Address).collect();
        self.contact(&seeds, now);
    }

    /// Takes the result of a [`Step::Exchange`], whose answer `machine` already has.
    pub fn exchanged(&mut self, result: Result<(), Failed>, machine: &mut Machine, now: Mono) {
        if result.is_ok() && !std::mem::replace(&mut self.has_synced, true) {
            self.introduce(machine);
        }
        let Some(round) = &mut self.round else { return };
        round.exchanges = round.exchanges.saturating_sub(1);
        match result {
            Ok(()) if std::mem::replace(&mut round.has_succeeded, true) => {}
            Ok(()) if round.purpose == Purpose::Join => {
                (self.problem, self.failed_joins) = (None, 0);
                self.steps.push(Step::Joined { is_first: !std::mem::replace(&mut self.has_joined, true) });
            }
            Ok(()) => {}
            Err(Failed { setback, obstacle, reason }) => {
                if setback != Setback::Unreachable || round.setback == Setback::Unresolved {
                    round.setback = setback;
                }
                round.failures.push((reason, obstacle));
            }
        }
        self.finish_if_done(now);
    }

    /// Tells some members at once whether this node takes requests.
    pub fn introduce(&self, machine: &mut Machine) {
        if self.has_synced && machine.own_record().facts.endpoint.is_some() {
            machine.introduce();
        }
    }

    /// Whether the same facts are missing twice in a row, so that the packets with them were lost.
    fn check_gaps(&mut self, machine: &Machine, now: Mono) -> bool {
        if now < self.next_gap_check {
            return false;
        }
        self.next_gap_check = now.after(GAP_CHECK_INTERVAL * machine.slowdown());
        let before = std::mem::replace(&mut self.gaps, machine.without_facts().collect());
        // Without UDP, this is its only news. And only a rejected connection can tell it another reason for the silence.
        !before.is_disjoint(&self.gaps) || machine.hears_nobody(now)
    }

    fn seeds_for_join(&mut self, machine: &Machine, contacts: &Contacts) -> Vec<Seed> {
        let mut lost: Vec<SocketAddr> = machine.roster.dead_addresses().collect();
        lost.extend(contacts.remembered.iter().filter(|_| !self.has_synced));
        lost.extend(&contacts.recorded_servers);
        // A random selection, since some may have been gone for hours.
        self.rng.shuffle(&mut lost);
        lost.truncate(MAX_SEED_ADDRESSES);
        self.seeds_and(lost)
    }

    fn seeds_and(&self, addresses: impl IntoIterator<Item = SocketAddr>) -> Vec<Seed> {
        self.seeds.iter().cloned().chain(addresses.into_iter().map(Seed::Address)).collect()
    }

    fn begin(&mut self, purpose: Purpose, seeds: &[Seed], machine: &Machine, now: Mono) {
        let (card, own) = (machine.own_info(), machine.address());
        // The digest leaves out suspicions, which a node without UDP must learn of to refute them.
        let digest = if machine.hears_nobody(now) { 0 } else { machine.digest() };
        let everything = SyncRequest::Everything(card.clone(), machine.local_state());
        let compare = SyncRequest::Compare { card, digest, is_joining: purpose == Purpose::Join };
        // Seeds that are known to be live need no connection.
        let known = machine.live_addresses().filter(|_| purpose == Purpose::Seeds);
        self.round = Some(Round {
            purpose,
            offer: Arc::new(Offer { compare, everything }),
            contacted: known.chain([own]).collect(),
            exchanges: 0,
            lookups: 0,
            has_succeeded: false,
            has_other_seed: self.seeds.iter().filter_map(Seed::address).any(|seed| seed != own),
            setback: Setback::Unresolved,
            failures: Vec::new(),
        });
        self.contact(seeds, now);
    }

    /// Adds `seeds` to the current round.
    fn contact(&mut self, seeds: &[Seed], now: Mono) {
        let Some(round) = &mut self.round else { return };
        let route = if round.purpose == Purpose::Periodic { Route::Any } else { Route::Direct };
        for seed in seeds {
            let has_room = round.exchanges + round.lookups < MAX_ROUND_CONNECTIONS;
            match seed.address() {
                Some(address) if has_room && round.contacted.insert(address) => {
                    round.exchanges += 1;
                    self.steps.push(Step::Exchange(address, route, Arc::clone(&round.offer)));
                }
                Some(_) => {}
                None => {
                    round.lookups += 1;
                    self.steps.push(Step::Resolve(seed.clone()));
                }
            }
        }
        self.finish_if_done(now);
    }

    fn finish_if_done(&mut self, now: Mono) {
        let Some(round) = self.round.take_if(|round| round.exchanges + round.lookups == 0) else { return };
        let reasons: BTreeSet<&str> = round.failures.iter().map(|(reason, _)| reason.as_str()).collect();
        let reasons = Vec::from_iter(reasons).join("; ");
        if round.purpose != Purpose::Join || round.has_succeeded {
            return self.steps.extend((!reasons.is_empty()).then_some(Step::Missed(reasons)));
        }
        self.last_setback = Some(round.setback);
        self.next_join = now.after(JOIN_BACKOFF.jittered(self.failed_joins, 0.75..1.25, self.rng.f64()));
        self.failed_joins = self.failed_joins.saturating_add(1);
        // The first member of a mesh has no problem if it is its only seed, and those that it remembers are gone.
        let matters = round.has_other_seed || self.has_synced || round.setback == Setback::Conflict;
        let is_new = !reasons.is_empty() && self.problem.as_ref().is_none_or(|(old, _)| **old != reasons);
        let problem = (matters && is_new).then(|| Arc::<str>::from(reasons));
        if let Some(problem) = &problem {
            let obstacle = main_obstacle(round.failures.iter().map(|(_, obstacle)| *obstacle));
            self.problem = Some((Arc::clone(problem), obstacle));
        }
        self.steps.push(Step::NotJoined(round.setback, problem));
    }
}

/// What the failures of one round amount to.
fn main_obstacle(obstacles: impl Iterator<Item = JoinObstacle>) -> JoinObstacle {
    let weight = |obstacle: &JoinObstacle| match obstacle {
        JoinObstacle::SeedsAbsent => 0,
        JoinObstacle::Other => 1,
        JoinObstacle::KeyReplaced => 2,
    };
    obstacles.max_by_key(weight).unwrap_or_default()
}

/// Wait after a failed attempt to join.
const JOIN_BACKOFF: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(10) };
/// Interval in which seeds that are not live members are contacted, so that two parts of a split mesh find each other.
const SEED_INTERVAL: Duration = Duration::from_secs(15);
const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval of connections to the servers of the store while none of them responds. Starts with the first value and
/// grows to an eighth of the time since they died, up to the second.
const MIN_RECONNECT_DELAY: Duration = Duration::from_secs(1);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(15);
/// Maximum number of addresses per seed.
pub(crate) const MAX_SEED_ADDRESSES: usize = 16;
/// Maximum number of connections in one round, for all seeds together.
const MAX_ROUND_CONNECTIONS: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_are_absent_only_if_all_are_and_one_word_of_a_replaced_key_is_enough() {
        use JoinObstacle::{KeyReplaced, Other, SeedsAbsent};
        assert_eq!(main_obstacle([SeedsAbsent, SeedsAbsent].into_iter()), SeedsAbsent);
        assert_eq!(main_obstacle([SeedsAbsent, Other].into_iter()), Other);
        assert_eq!(main_obstacle([SeedsAbsent, KeyReplaced, Other].into_iter()), KeyReplaced);
    }
}
