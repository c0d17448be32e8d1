//! Keeps a replica from breaking the promises that it has forgotten, because its disk went back in time
//! (docs/internals/adr/0089). Pure. It does not repair the log: the leader does.
//!
//! **The invariant:** a replica that starts takes no part in Raft until it has heard, for each majority that it may have
//! belonged to, another member of that majority. From then on it acts as if it had the latest vote and the longest log
//! that it has heard of: its [`Floor`].
//!
//! With three voters that means both others, but two of three must be able to start. So a replica settles for any majority
//! after a while, unless one of them knows a later *mark* of it than its disk has.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use outrigger_types::Mono;

/// A candidacy, ordered as in elections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Term {
    /// Number of the term.
    pub number: u64,
    /// The candidate or leader.
    pub node: u64,
}

/// An entry of the log, ordered as in elections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// The leader that wrote it.
    pub term: Term,
    /// Its index.
    pub index: u64,
}

impl Position {
    /// Returns whether no log can have both entries.
    pub fn contradicts(self, other: Self) -> bool {
        self.cmp(&other) != self.index.cmp(&other.index)
    }
}

/// What a replica has promised so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standing {
    /// Its last vote.
    pub vote: Term,
    /// The end of its log.
    pub last: Option<Position>,
    /// The last entry in its state.
    pub applied: Option<Position>,
    /// The voters in its log: two sets during a change, none without a log.
    pub voters: Vec<BTreeSet<u64>>,
    /// The same according to the committed entries.
    pub committed_voters: Vec<BTreeSet<u64>>,
}

impl Standing {
    fn voter_sets(&self) -> impl Iterator<Item = &BTreeSet<u64>> {
        self.voters.iter().chain(&self.committed_voters)
    }
}

/// The answer of another replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    /// The latest mark that it has seen of the replica that asks; 0 if none.
    pub mark: u64,
    /// Its own standing.
    pub standing: Standing,
}

/// The most that a replica can have promised before its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Floor {
    /// It follows and elects nobody with an earlier term.
    pub vote: Term,
    /// It elects nobody whose log ends earlier.
    pub last: Option<Position>,
}

impl Floor {
    /// Returns whether the replica may vote for a candidate whose log ends at `last`.
    pub fn may_elect(self, candidate: Term, last: Option<Position>) -> bool {
        candidate >= self.vote && last >= self.last
    }

    /// The same for its own candidacy. It may have led in the term of the floor, and must not write its entries anew.
    pub fn may_campaign(self, own: Term, last: Option<Position>) -> bool {
        own != self.vote && self.may_elect(own, last)
    }
}

/// Decides how far a replica takes part.
#[derive(Debug)]
pub struct Guard {
    id: u64,
    /// The highest mark that is accounted for: that of the disk, or one that has started an inquiry.
    mark: u64,
    is_rolled_back: bool,
    phase: Phase,
}

#[derive(Debug)]
enum Phase {
    Asking {
        /// `None` from a release that cannot tell.
        answers: BTreeMap<u64, Option<Standing>>,
        majority_since: Option<Mono>,
    },
    CatchingUp {
        floor: Floor,
        since: Mono,
    },
    Current,
}

impl Phase {
    const ASKING: Self = Self::Asking { answers: BTreeMap::new(), majority_since: None };
}

impl Guard {
    /// Returns the guard of a replica that starts from a disk with this mark.
    pub fn after_restart(id: u64, mark: u64) -> Self {
        Self { id, mark, is_rolled_back: false, phase: Phase::ASKING }
    }

    /// Returns the guard of a replica that has promised nothing yet.
    pub fn without_past(id: u64, mark: u64) -> Self {
        Self { id, mark, is_rolled_back: false, phase: Phase::Current }
    }

    /// Returns what binds the replica beyond its own log and vote; `None` while it takes no part.
    pub fn floor(&self) -> Option<Floor> {
        match self.phase {
            Phase::Asking { .. } => None,
            Phase::CatchingUp { floor, .. } => Some(floor),
            Phase::Current => Some(Floor::default()),
        }
    }

    /// Returns whether the replica is known to have gone back in time, and has not caught up yet.
    pub fn is_rolled_back(&self) -> bool {
        self.is_rolled_back
    }

    /// Returns whether its own log and vote are all that binds the replica.
    pub fn is_current(&self) -> bool {
        matches!(self.phase, Phase::Current)
    }

    /// Returns a new mark, which must be on disk before others hear of it. `None` until the replica has caught up: the old
    /// mark is the evidence for its next start.
    pub fn next_mark(&mut self) -> Option<u64> {
        self.is_current().then(|| {
            self.mark = self.mark.saturating_add(1);
            self.mark
        })
    }

    /// Takes the answer of another replica; `None` if its release cannot give one.
    pub fn hear(&mut self, from: u64, answer: Option<Answer>) {
        if let Some(later) = answer.as_ref().map(|answer| answer.mark).filter(|mark| *mark > self.mark) {
            self.mark = later;
            // Also while it runs: a witness may be late, and a snapshot may include the memory.
            if !std::mem::replace(&mut self.is_rolled_back, true) && self.floor().is_some() {
                self.phase = Phase::ASKING;
            }
        }
        if let Phase::Asking { answers, .. } = &mut self.phase {
            answers.insert(from, answer.map(|answer| answer.standing));
        }
    }

    /// Moves on as far as the answers and the replica's `own` standing allow. `gone` are the servers that are not worth
    /// waiting for, and `servers` all others that it knows of.
    pub fn advance(&mut self, own: &Standing, servers: &BTreeSet<u64>, gone: &BTreeSet<u64>, now: Mono) {
        if let Phase::Asking { answers, majority_since } = &mut self.phase {
            let inquiry = Inquiry::new(self.id, own, answers);
            *majority_since = inquiry.has_majority().then(|| majority_since.unwrap_or(now));
            let is_awaited = |node: &u64| inquiry.is_unheard(*node) && !gone.contains(node);
            let has_waited = majority_since.is_some_and(|since| {
                now.since(since) >= ANSWER_PATIENCE
                    || !inquiry.newest.voter_sets().flatten().chain(servers).any(is_awaited)
            });
            let is_enough = if inquiry.has_other_voters() {
                inquiry.is_complete() || (has_waited && !self.is_rolled_back)
            } else {
                // Nobody else can know what an only voter has promised.
                has_waited && majority_since.is_some_and(|since| now.since(since) >= TIME_TO_BE_FOUND)
            };
            if is_enough {
                self.phase = Phase::CatchingUp { floor: inquiry.floor(), since: now };
            }
        }
        if let Phase::CatchingUp { floor, since } = self.phase
            && (floor.may_elect(own.vote, own.last)
                || (!self.is_rolled_back && now.since(since) >= FLOOR_PATIENCE))
        {
            (self.phase, self.is_rolled_back) = (Phase::Current, false);
        }
    }
}

/// The answers so far.
struct Inquiry<'a> {
    id: u64,
    answers: &'a BTreeMap<u64, Option<Standing>>,
    /// The standing with the longest log. Its voters count, since those on the own disk may be outdated.
    newest: &'a Standing,
}

impl<'a> Inquiry<'a> {
    fn new(id: u64, own: &'a Standing, answers: &'a BTreeMap<u64, Option<Standing>>) -> Self {
        let newest = answers.values().flatten().chain([own]).max_by_key(|standing| standing.last);
        Self { id, answers, newest: newest.unwrap_or(own) }
    }

    fn is_unheard(&self, node: u64) -> bool {
        node != self.id && !self.answers.contains_key(&node)
    }

    fn is_voter(&self, node: u64) -> bool {
        self.newest.voter_sets().any(|voters| voters.contains(&node))
    }

    fn has_other_voters(&self) -> bool {
        self.newest.voters.iter().flatten().any(|voter| *voter != self.id)
    }

    fn has_majority(&self) -> bool {
        let is_majority = |voters: &BTreeSet<u64>| {
            2 * voters.iter().filter(|voter| !self.is_unheard(**voter)).count() > voters.len()
        };
        let knows_anything = !self.newest.voters.is_empty() || !self.answers.is_empty();
        knows_anything && self.newest.voters.iter().all(is_majority)
    }

    /// Returns whether every majority has a member that has answered. The leader must be among them: it may still count an
    /// acknowledgement of this replica for an entry that nobody else has yet.
    fn is_complete(&self) -> bool {
        let is_covered = |voters: &BTreeSet<u64>| {
            let silent = voters.iter().filter(|voter| !self.answers.contains_key(voter)).count();
            2 * silent <= voters.len() || voters.iter().eq([&self.id])
        };
        let leader = self.floor().vote.node;
        self.newest.voter_sets().all(is_covered) && !(self.is_voter(leader) && self.is_unheard(leader))
    }

    /// A standby does not count: it may have an entry that no voter has, and cannot be elected to pass it on.
    fn floor(&self) -> Floor {
        let voters = self.answers.iter().filter(|(node, _)| self.is_voter(**node));
        voters.filter_map(|(_, standing)| standing.as_ref()).fold(Floor::default(), |floor, standing| Floor {
            vote: floor.vote.max(standing.vote),
            last: floor.last.max(standing.last),
        })
    }
}

/// How long a replica waits for the other servers once a majority has answered. They may be starting too.
const ANSWER_PATIENCE: Duration = Duration::from_secs(3);
/// How long an only voter waits for servers that its disk is too old to know. They call it twice a second.
const TIME_TO_BE_FOUND: Duration = Duration::from_millis(1500);
/// How long the floor binds a replica against which there is no evidence. The only server with that log may have failed.
const FLOOR_PATIENCE: Duration = Duration::from_secs(5);

#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;
