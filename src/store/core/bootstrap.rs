//! Bootstraps the store of a mesh, without an operator and never twice. Pure: the caller sends the messages, writes to
//! disk, starts the store, and reports the results.
//!
//! **Rounds.** Among enough eligible nodes, the one with the lowest id *proposes*: it asks all intended members and all
//! seeds for a *promise*. With promises of all members and of a majority of the configured seeds, it asks the seeds to
//! *confirm*, which is a vote. With the votes of a majority of the seeds, it bootstraps the store. Each node writes
//! promises and votes to disk before it sends them.
//!
//! **Why there are never two stores.** This is Paxos for one value, with the seeds as acceptors; other members only
//! promise. Attempts are ordered by their [`Ballot`], and a node that has promised to one never votes in an earlier
//! one. Assume that a majority of the seeds has voted for P in attempt b, and take a later attempt that reaches its
//! vote. It has promises of a majority, which shares a seed with the majority that voted. All seeds that voted for P
//! and promised to the later attempt did so in this order, otherwise they would have refused to vote, and they reported
//! the vote with their promise. So there are fewer promises without a vote than a free choice requires, and the later
//! attempt adopts the latest reported vote. That vote is of attempt b or later and, by induction, for P. So every
//! decision is for the same members and the same store. Several members may bootstrap it, which is harmless: the
//! initial state is the same.
//!
//! **Why a promise may be released.** A promise blocks others only for a limited time, and not at all if its proposer
//! is known to be dead. This is safe without synchronized clocks and without reliable failure detection: a proposer
//! that resumes after others have passed it still needs votes for its own ballot, and the nodes that promised to a
//! later one refuse. Nothing is ever decided by promises alone. Time decides only which attempt proceeds.
//!
//! **Assumptions.** All nodes have the same seeds configured ([`SeedList`] is compared), at most one node at a time
//! counts for each seed, and no seed loses its disk before the store is bootstrapped. If all members that were voted
//! for are permanently lost before any of them starts the store, it is lost like a store that lost all its voters.

mod acceptor;
mod attempt;
mod exchange;
mod message;

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use acceptor::Acceptor;
use attempt::{Attempt, Promised, REPEAT};
pub use exchange::{Config, DiskState, Expect, Input, LivePeer, Me, Output};
pub use message::{
    Accepted, Ballot, BallotRejection, Members, MembersError, Message, Promise, Proposal, SeedList, StoreId,
};

use crate::types::Mono;

/// The bootstrap state machine of one node.
#[derive(Debug)]
pub struct Bootstrap {
    me: Me,
    config: Config,
    rng: fastrand::Rng,
    /// Start time of this node. `now` is the latest time received from the caller.
    started: Mono,
    now: Mono,
    known: Vec<LivePeer>,
    /// Id of the store that this node belongs to.
    store: Option<StoreId>,
    has_conflict: bool,
    acceptor: Acceptor,
    /// The promise on disk, or being written.
    written: Promise,
    /// The response that waits for the last promise to be on disk, and its recipient.
    writing: Option<(u64, Message)>,
    /// Number of promises written so far.
    writings: u64,
    attempt: Option<Attempt>,
    /// The highest round seen.
    round: u64,
    quiet_until: Mono,
    /// Messages of this node to itself.
    inner: VecDeque<Message>,
    outputs: VecDeque<Output>,
}

impl Bootstrap {
    /// Returns the state machine of node `me`, which starts at `now` with the state from its disk. `rng` draws store
    /// ids and pauses: two nodes, and two starts of one node, must use different seeds.
    pub fn new(me: Me, config: Config, kept: DiskState, rng: fastrand::Rng, now: Mono) -> Self {
        let round = kept.promise.ballot.round;
        let mut bootstrap = Self {
            me,
            config,
            rng,
            started: now,
            now,
            known: Vec::new(),
            store: kept.store,
            has_conflict: false,
            written: kept.promise.clone(),
            acceptor: Acceptor::new(kept.promise),
            writing: None,
            writings: 0,
            attempt: None,
            round,
            quiet_until: now,
            inner: VecDeque::new(),
            outputs: VecDeque::new(),
        };
        bootstrap.advance(now);
        bootstrap
    }

    /// Returns the store that this node belongs to: restored from disk, bootstrapped or joined.
    pub fn store(&self) -> Option<StoreId> {
        self.store
    }

    /// Handles an event. Call [`Self::poll`] afterwards.
    pub fn handle(&mut self, input: Input, now: Mono) {
        self.now = self.now.max(now);
        match input {
            Input::Known(known) => self.learn(known),
            Input::Received { from, message } if from != self.me.node => self.receive(from, message),
            Input::Received { .. } => {}
            Input::Persisted(number) => {
                if let Some((to, answer)) = self.writing.take_if(|_| number == self.writings) {
                    self.send(to, answer);
                }
            }
        }
        self.advance(now);
    }

    /// Does what is due at `now`. Call [`Self::poll`] afterwards.
    pub fn advance(&mut self, now: Mono) {
        self.now = self.now.max(now);
        match &mut self.attempt {
            Some(attempt) if attempt.give_up_at <= self.now => self.abandon(),
            Some(attempt) if attempt.repeat_at <= self.now => {
                attempt.repeat_at = self.now.after(REPEAT);
                self.speak();
            }
            Some(_) => {}
            None => self.begin(),
        }
        while let Some(message) = self.inner.pop_front() {
            self.receive(self.me.node, message);
        }
    }

    /// Returns when to call [`Self::advance`] next if no event arrives before.
    pub fn next_deadline(&self) -> Option<Mono> {
        if self.store.is_some() {
            return None;
        }
        if let Some(attempt) = &self.attempt {
            return Some(attempt.repeat_at.min(attempt.give_up_at));
        }
        let settled = self.known.iter().map(|known| known.since).chain([self.started]);
        let due = settled.map(|since| since.after(self.config.settle)).chain([self.quiet_until]);
        due.filter(|due| *due > self.now).min()
    }

    /// Returns the next action. Actions must be started in this order.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    fn learn(&mut self, mut known: Vec<LivePeer>) {
        known.retain(|known| known.node != self.me.node);
        self.known = known;
        let mut stores: Vec<StoreId> = self.known.iter().filter_map(|known| known.founded).collect();
        stores.extend(self.store);
        stores.sort_unstable();
        // Only the latest epoch of a store counts; nodes with an earlier one have fallen behind.
        let latest = stores.chunk_by(|one, next| one.is_same_store(*next)).filter_map(|epochs| epochs.last());
        let stores: Vec<StoreId> = latest.copied().collect();
        match stores[..] {
            [] => {}
            [store] => self.join(store),
            [..] if self.has_conflict => {}
            [..] => {
                self.has_conflict = true;
                self.abandon();
                self.outputs.push_back(Output::Conflict(stores));
            }
        }
    }

    fn receive(&mut self, from: u64, message: Message) {
        match message {
            Message::Propose { ballot, seeds, members } => {
                let is_ineligible = members.contains(self.me.node) && !self.me.eligible;
                let refusal = is_ineligible.then_some(BallotRejection::Ineligible);
                if self.may_judge(from, ballot, seeds, refusal) {
                    let bound = self.acceptor.promise.ballot.proposer;
                    let is_living = bound == self.me.node || self.known.iter().any(|node| node.node == bound);
                    let answer = self.acceptor.propose(ballot, is_living, self.now);
                    self.respond(from, answer);
                }
            }
            Message::Confirm { ballot, seeds, proposal } => {
                if self.may_judge(from, ballot, seeds, None) {
                    let answer = self.acceptor.confirm(ballot, proposal, self.now);
                    self.respond(from, answer);
                }
            }
            Message::Abandon { ballot } if ballot.proposer == from => self.acceptor.abandon(ballot),
            Message::Abandon { .. } => {}
            Message::Promised { ballot, accepted } => {
                let promised = Promised { is_seed: self.seeds().contains(&from), accepted };
                let (is_mine, now) = (from == self.me.node, self.now);
                if let Some(attempt) = self.attempt_of(ballot)
                    && (attempt.promised(from, promised, now) || is_mine)
                {
                    self.speak();
                }
            }
            Message::Confirmed { ballot } => self.count(from, ballot),
            Message::Refused { ballot, why } => self.handle_rejection(from, ballot, why),
            Message::Decided(proposal) => self.found(proposal),
        }
    }

    /// Returns whether to decide on a request now. Otherwise it is refused, or ignored while a promise is being
    /// written: the response depends on that write, and the sender repeats its request.
    fn may_judge(
        &mut self,
        from: u64,
        ballot: Ballot,
        seeds: SeedList,
        refusal: Option<BallotRejection>,
    ) -> bool {
        if ballot.proposer != from || ballot.round > LAST_ROUND || self.writing.is_some() {
            return false;
        }
        let other = (seeds != self.config.seeds).then_some(BallotRejection::OtherSeeds);
        let why = self.store.map(BallotRejection::Founded).or(other).or(refusal);
        if let Some(why) = why {
            self.send(from, Message::Refused { ballot, why });
        }
        self.round = self.round.max(ballot.round);
        why.is_none()
    }

    /// Sends a response of the acceptor, once its promise is on disk.
    fn respond(&mut self, to: u64, answer: Message) {
        let promise = &self.acceptor.promise;
        if *promise == self.written {
            return self.send(to, answer);
        }
        self.written = promise.clone();
        self.writings += 1;
        self.writing = Some((to, answer));
        self.outputs.push_back(Output::Persist { number: self.writings, promise: self.written.clone() });
    }

    fn count(&mut self, from: u64, ballot: Ballot) {
        let now = self.now;
        if !self.seeds().contains(&from) {
            return;
        }
        let decided = self.attempt_of(ballot).and_then(|attempt| attempt.confirmed(from, now).cloned());
        if let Some(proposal) = decided {
            // Only a member starts the store; another proposer tells them.
            self.found(proposal);
            self.speak();
        }
    }

    fn handle_rejection(&mut self, from: u64, ballot: Ballot, why: BallotRejection) {
        match why {
            BallotRejection::Founded(store) => return self.join(store),
            BallotRejection::Bound(bound) if bound.round <= LAST_ROUND => {
                self.round = self.round.max(bound.round);
            }
            BallotRejection::Bound(_) | BallotRejection::OtherSeeds | BallotRejection::Ineligible => {}
        }
        let seeds = self.seeds();
        if self.attempt_of(ballot).is_some_and(|attempt| attempt.refused(from, &seeds)) {
            self.abandon();
        }
    }

    fn attempt_of(&mut self, ballot: Ballot) -> Option<&mut Attempt> {
        self.attempt.as_mut().filter(|attempt| attempt.ballot == ballot)
    }

    /// Starts an attempt if this node has to propose.
    fn begin(&mut self) {
        let is_quiet = self.now < self.quiet_until || self.writing.is_some();
        if self.store.is_some() || self.has_conflict || is_quiet {
            return;
        }
        let Some(members) = self.members() else { return };
        let proposal = Proposal { members, store: StoreId::fresh(self.rng.u64(..)) };
        self.round = self.round.max(self.acceptor.promise.ballot.round) + 1;
        let ballot = Ballot { round: self.round, proposer: self.me.node };
        self.attempt = Some(Attempt::new(ballot, proposal, self.config.seeds, self.now));
        self.speak();
    }

    /// Returns the members to propose, if this node has to propose.
    fn members(&self) -> Option<Members> {
        if !self.me.eligible {
            return None;
        }
        if self.is_alone() {
            return Members::try_from(vec![self.me.node]).ok();
        }
        // With more living seeds than configured ones, majorities need not overlap.
        let seeds = self.seeds().len();
        let limits = self.config.seeds.majority()..=self.config.seeds.count as usize;
        let is_settled = |since: Mono| self.now >= since.after(self.config.settle);
        if !limits.contains(&seeds) || !is_settled(self.started) {
            return None;
        }
        let settled = self.known.iter().filter(|known| known.eligible && is_settled(known.since));
        let nodes: BTreeSet<u64> = settled.map(|known| known.node).chain([self.me.node]).collect();
        let expect = self.config.expect.count();
        if nodes.first() != Some(&self.me.node) || nodes.len() < expect {
            return None;
        }
        Members::try_from(nodes.into_iter().take(expect).collect::<Vec<_>>()).ok()
    }

    /// Returns whether this node may decide alone.
    fn is_alone(&self) -> bool {
        let seeds = self.config.seeds.count;
        self.config.expect == Expect::One && (seeds == 0 || (seeds == 1 && self.me.is_seed))
    }

    /// Returns the known seeds. Without configured seeds, this node is its own seed.
    fn seeds(&self) -> BTreeSet<u64> {
        let me = (self.me.is_seed || self.config.seeds.count == 0).then_some(self.me.node);
        self.known.iter().filter(|known| known.is_seed).map(|known| known.node).chain(me).collect()
    }

    fn speak(&mut self) {
        let Some(attempt) = &self.attempt else { return };
        let (message, to) = attempt.words(&self.seeds());
        for node in to {
            self.send(node, message.clone());
        }
    }

    /// Abandons the current attempt and releases its promises.
    fn abandon(&mut self) {
        let Some(attempt) = self.attempt.take() else { return };
        for node in attempt.audience(&self.seeds()) {
            self.send(node, Message::Abandon { ballot: attempt.ballot });
        }
        // Random, so that two competing proposers do not collide again.
        let pause = Duration::from_millis(self.rng.u64(PAUSE_MS));
        self.quiet_until = self.now.after(pause);
    }

    fn join(&mut self, store: StoreId) {
        match self.store {
            None if !self.has_conflict => {
                self.store = Some(store);
                self.abandon();
                self.outputs.push_back(Output::Join(store));
            }
            Some(own) if own.is_before(store) => {
                self.store = Some(store);
                self.outputs.push_back(Output::Superseded(store));
            }
            None | Some(_) => {}
        }
    }

    fn found(&mut self, proposal: Proposal) {
        let is_free = self.store.is_none() && !self.has_conflict;
        if is_free && proposal.members.contains(self.me.node) {
            self.store = Some(proposal.store);
            self.attempt = None;
            self.outputs.push_back(Output::Found(proposal));
        }
    }

    fn send(&mut self, to: u64, message: Message) {
        if to == self.me.node {
            self.inner.push_back(message);
        } else {
            self.outputs.push_back(Output::Send { to, message });
        }
    }
}

/// Correct nodes never reach this round. Limits the damage of a faulty node, which could otherwise exhaust the round
/// numbers.
const LAST_ROUND: u64 = 1 << 40;

/// Pause between two attempts of one node: several times the duration of an attempt.
const PAUSE_MS: std::ops::Range<u64> = 200..2_000;

#[cfg(test)]
mod tests;
