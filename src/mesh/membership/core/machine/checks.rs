//! When a member is asked who it is: one that this node follows and that has not proved it, one about which gossip says something
//! new, and one that somebody asks for. If a called member does not answer, the servers are asked where they have met it.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use super::{
    Event, Machine, Output,
    event::{CALL_TIMEOUT, Call, Purpose, Route},
};
use crate::core::{
    addresses::{Hold, Holding},
    message::MemberInfo,
    needs::Needs,
    view::MemberId,
};
use outrigger_types::{Backoff, CollectMap as _, Mono};

/// What the servers say about a member, in answer to [`Output::AskServers`].
#[derive(Clone, Debug)]
pub enum Word {
    /// One has met it, at this address and with these facts.
    Met(Box<MemberInfo>),
    /// One has met somebody with its ID at the address, and before that another elsewhere.
    Contested,
    /// None that has answered has met it, or the mesh has no servers.
    NotMet,
    /// None has answered.
    Missing,
}

impl Word {
    /// Whether it shows that the member was at `ip`, whatever other servers say.
    pub fn confirms(&self, ip: IpAddr) -> bool {
        matches!(self, Self::Met(info) if info.seen.address.ip() == ip)
    }

    /// What two servers say together about `ip`. One that has met somebody there outweighs all that have not.
    #[must_use]
    pub fn and(self, other: Self, ip: IpAddr) -> Self {
        let weight = |word: &Self| match word {
            Self::Met(_) if word.confirms(ip) => 4,
            Self::Contested => 3,
            Self::Met(_) => 2,
            Self::NotMet => 1,
            Self::Missing => 0,
        };
        if weight(&other) > weight(&self) { other } else { self }
    }
}

/// The checks that run, and when the next ones may begin.
#[derive(Debug, Default)]
pub(super) struct Checks {
    proofs: Series,
    /// The generation in which each member has failed its last check.
    failed: BTreeMap<MemberId, u64>,
    disputes: Series,
    questions: Series,
    /// Members that get one check, whether they are followed or not, and those that have just had it.
    requested: BTreeSet<MemberId>,
    last_requested: BTreeMap<MemberId, Mono>,
    /// The members whose addresses this node calls; `None` if it does not say.
    called: Option<Vec<MemberId>>,
}

/// Attempts of one kind, one at a time for each member.
#[derive(Debug, Default)]
struct Series {
    running: BTreeSet<MemberId>,
    /// When the next may begin, and how many in a row have not settled the matter.
    pauses: BTreeMap<MemberId, (Mono, u32)>,
}

impl Series {
    fn begin(&mut self, id: MemberId, limit: usize, now: Mono) -> bool {
        let is_due = self.pauses.get(&id).is_none_or(|(until, _)| *until <= now);
        is_due && self.running.len() < limit && self.running.insert(id)
    }

    fn attempts(&self, id: MemberId) -> u32 {
        self.pauses.get(&id).map_or(0, |(_, attempts)| *attempts)
    }
}

impl Machine {
    /// Follows the members of `needs`. Without them, and as a server, this node follows all.
    pub fn follow(&mut self, needs: Option<Needs>) {
        self.checks.called = needs.as_ref().map(|needs| needs.members.keys().copied().collect());
        // Nobody has repeated the checks of the others.
        self.checks.failed.retain(|id, _| self.roster.follows(*id));
        self.roster.follow(needs.filter(|_| !self.own_record.facts.is_server()).map(Arc::new));
    }

    /// Gives each of `members` one check, also through a server.
    pub fn request_checks(&mut self, members: impl IntoIterator<Item = MemberId>) {
        self.checks.requested.extend(members);
    }

    /// Whether checks of identities or addresses are under way.
    pub fn is_checking(&self) -> bool {
        !self.checks.proofs.running.is_empty() || !self.checks.questions.running.is_empty()
    }

    pub(super) fn failed_checks(&self) -> Vec<MemberId> {
        self.checks.failed.keys().copied().collect()
    }

    /// Begins the checks that are due. Call it after each change of members, and several times a second. Returns whether the view
    /// may have changed.
    pub fn check_members(&mut self, now: Mono) -> bool {
        self.hooks.now = now;
        let has_changed = self.roster.trust_gossip_about_others();
        self.begin_proofs();
        self.begin_disputes();
        self.settle_addresses() | has_changed
    }

    /// Takes the answer to [`Output::AskServers`].
    pub fn take_word(&mut self, id: MemberId, ip: IpAddr, word: &Word, now: Mono) {
        self.hooks.now = now;
        self.checks.questions.running.remove(&id);
        let otherwise = match word {
            Word::Met(info) if info.record.id == id => {
                self.roster.take_vouched(info.seen.address, &info.record, now);
                Hold::Refuted
            }
            Word::Met(_) | Word::NotMet => Hold::Refuted,
            Word::Contested => Hold::Unproved,
            Word::Missing => Hold::Undecided,
        };
        self.roster.addresses.decide(id, ip, otherwise);
        let pause = self.pause(PROOF_BACKOFF, self.checks.questions.attempts(id));
        self.checks.questions.pauses.insert(id, pause);
    }

    /// Those of followed members first, since requests may wait for them.
    fn begin_proofs(&mut self) {
        let (roster, checks, now) = (&mut self.roster, &mut self.checks, self.hooks.now);
        checks.requested.append(&mut roster.unheard);
        checks.failed.retain(|id, failed| roster.status_of(*id).is_some_and(|one| one.generation == *failed));
        checks.proofs.pauses.retain(|id, _| checks.failed.contains_key(id));
        checks.last_requested.retain(|_, at| now.since(*at) < REQUEST_INTERVAL);
        let mut call = |member, address, route| {
            let call = Call { member, address, purpose: Purpose::Proof, route, limit: CALL_TIMEOUT };
            self.hooks.out.push(Output::Call(call));
        };
        for (id, address) in roster.unconfirmed() {
            if checks.proofs.begin(id, MAX_PROOFS, now) {
                call(id, address, Route::Direct);
            }
        }
        while checks.proofs.running.len() < MAX_PROOFS / 2
            && let Some(id) = checks.requested.pop_first()
        {
            if let Some(status) = roster.status_of(id).filter(|_| !checks.last_requested.contains_key(&id))
                && checks.proofs.running.insert(id)
            {
                checks.last_requested.insert(id, now);
                call(id, status.address, Route::Any);
            }
        }
    }

    pub(super) fn finish_proof(&mut self, id: MemberId, outcome: Result<(), String>) {
        self.checks.proofs.running.remove(&id);
        match (outcome, self.roster.status_of(id)) {
            (Err(reason), Some(status)) => {
                self.checks.failed.insert(id, status.generation);
                // A check that somebody has only asked for is not repeated, and must not use up the warning.
                let is_needed = self.roster.unconfirmed().any(|(other, _)| other == id);
                let before = self.checks.proofs.attempts(id);
                if before == 0 && is_needed {
                    self.hooks.out.push(Output::Event(Event::CheckFailed { id, reason }));
                }
                let (until, attempts) = self.pause(PROOF_BACKOFF, before);
                self.checks.proofs.pauses.insert(id, (until, if is_needed { attempts } else { before }));
            }
            (Ok(()), _) | (_, None) => drop(self.checks.failed.remove(&id)),
        }
        self.begin_proofs();
        self.settle_addresses();
    }

    /// Asks the members themselves before gossip about them is believed.
    fn begin_disputes(&mut self) {
        let (now, slowdown) = (self.hooks.now, self.slowdown());
        let ask_after = self.hooks.tuning.ask_suspect_after(self.num_peers() + 1) * slowdown;
        let doubted: BTreeMap<MemberId, SocketAddr> = self.roster.doubted(now, ask_after).collect_map();
        self.checks.disputes.pauses.retain(|id, _| doubted.contains_key(id));
        let limit = self.hooks.tuning.ask_timeout() * slowdown;
        for (member, address) in doubted {
            if self.checks.disputes.begin(member, MAX_DISPUTES / slowdown as usize, now) {
                let call = Call { member, address, purpose: Purpose::Dispute, route: Route::Direct, limit };
                self.hooks.out.push(Output::Call(call));
            }
        }
    }

    pub(super) fn finish_dispute(&mut self, id: MemberId, outcome: Result<(), String>) {
        self.checks.disputes.running.remove(&id);
        outcome.unwrap_or_else(|_| self.roster.mark_silent(id));
        let pause = self.pause(DISPUTE_BACKOFF, self.checks.disputes.attempts(id));
        self.checks.disputes.pauses.insert(id, pause);
        // Also forgets that pause, if no doubt remains.
        self.begin_disputes();
    }

    /// Returns whether that has decided about an address.
    fn settle_addresses(&mut self) -> bool {
        let (addresses, checks) = (&mut self.roster.addresses, &mut self.checks);
        let mut has_decided = false;
        let is_unproved = |holding: &Arc<Holding>| holding.hold != Hold::Proved;
        let unproved: BTreeSet<MemberId> = match &checks.called {
            Some(called) => called.iter().copied().filter(|id| addresses.of(*id).any(is_unproved)).collect(),
            None => addresses.all().filter(|one| is_unproved(one)).map(|one| one.member).collect(),
        };
        checks.questions.pauses.retain(|id, _| unproved.contains(id));
        for id in unproved {
            let was_pending = addresses.of(id).filter(|holding| holding.hold.is_pending()).count();
            let question = addresses.settle(id, checks.failed.contains_key(&id));
            has_decided |=
                addresses.of(id).filter(|holding| holding.hold.is_pending()).count() != was_pending;
            if question.is_none_or(|(hold, _)| hold.is_pending()) {
                checks.questions.pauses.remove(&id);
            }
            if let Some((_, ip)) = question
                && checks.questions.begin(id, MAX_PROOFS, self.hooks.now)
            {
                self.hooks.out.push(Output::AskServers(id, ip));
            }
        }
        has_decided
    }

    /// The end of the pause after `attempts` earlier ones, and their number with this one.
    fn pause(&mut self, backoff: Backoff, attempts: u32) -> (Mono, u32) {
        let pause = backoff.jittered(attempts, 0.75..1.25, self.rng.f64()) * self.slowdown();
        (self.hooks.now.after(pause), attempts.saturating_add(1))
    }
}

const PROOF_BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(30) };
/// Minimum interval between requested checks of one member.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);
const MAX_PROOFS: usize = 64;
/// While gossip goes on contradicting a member.
const DISPUTE_BACKOFF: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(5) };
/// A split of the network silences many together.
const MAX_DISPUTES: usize = 256;
