//! The TCP connections between the sidecars of a [`World`]. Both sides act at once, when the called one runs.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use outrigger::membership::{
    JoinObstacle, MemberId,
    core::{
        joining::{Failed, Offer, Setback},
        machine::{Answer, Call, Failure, Refusal, Route, Word},
        message::{MemberInfo, SyncReply, SyncRequest, Twin},
        twins::{Found, Gate, Twins, judge},
    },
};

use super::world::{Planted, Process, SERVERS, Sidecar, World};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// What a sidecar wants from another.
pub(super) enum Task {
    Call(Call),
    AskServers(MemberId, IpAddr),
    State(SocketAddr, Route, Arc<Offer>),
    Record(SocketAddr),
    Compare(SocketAddr, Twin),
}

/// What a connection finds.
enum Reached {
    Sidecar(usize),
    Stalled,
    Nobody,
}

/// The sidecar that has answered, and whether without a server in between.
type Link = (usize, bool);

impl World {
    /// Returns false if `task` has no result yet, after it has `waited`.
    pub(super) fn finish(&mut self, at: usize, task: &Task, waited: Duration) -> bool {
        let (address, route, limit) = match task {
            Task::AskServers(id, ip) => return self.ask_servers(at, (*id, *ip), waited),
            Task::Call(call) => (call.address, call.route, call.limit),
            Task::State(address, route, _) => (*address, *route, CONNECT_TIMEOUT),
            Task::Record(address) | Task::Compare(address, _) => (*address, Route::Direct, CONNECT_TIMEOUT),
        };
        let Some(link) = self.dial(at, address.ip(), route, (waited, limit)) else { return false };
        let now = self.now;
        match task {
            Task::Call(call) => {
                let result = link.and_then(|link| self.hello(at, link));
                self.machine(at).finish_call(call, result, now);
            }
            Task::State(_, _, offer) => {
                let result =
                    link.map_err(|_| Setback::Unreachable).and_then(|link| self.exchange(at, link, offer));
                let failed =
                    |setback| Failed { setback, obstacle: JoinObstacle::Other, reason: "failed".to_owned() };
                let Process { machine, joining, .. } = self.process(at);
                joining.exchanged(result.map_err(failed), machine, now);
            }
            Task::Record(_) => {
                link.iter().for_each(|(other, _)| self.exchange_records(at, *other));
                let Process { machine, couriers, .. } = self.process(at);
                couriers.exchanged(machine, address, link.is_ok(), now);
            }
            Task::Compare(_, own) => {
                self.process(at).twins.end_comparison();
                link.into_iter().for_each(|(other, _)| self.meet(at, other, (*own, address)));
            }
            Task::AskServers(..) => {}
        }
        true
    }

    fn connect(&self, from: usize, to: IpAddr) -> Reached {
        let link = (self.sidecars[from].host, to);
        match self.at(to).filter(|_| !self.cuts.contains(&link) && !self.tcp_cuts.contains(&link)) {
            Some(other) if self.runs(other) => Reached::Sidecar(other),
            Some(_) => Reached::Stalled,
            None => Reached::Nobody,
        }
    }

    fn servers_of(&self, at: usize) -> impl Iterator<Item = usize> {
        let answers = move |server: &usize| {
            matches!(self.connect(at, self.sidecars[*server].host), Reached::Sidecar(_))
        };
        (0..SERVERS).filter(move |server| *server != at).filter(answers)
    }

    fn dial(
        &mut self,
        at: usize,
        to: IpAddr,
        route: Route,
        (waited, limit): (Duration, Duration),
    ) -> Option<Result<Link, Failure>> {
        let relay = self.servers_of(at).next().filter(|_| route == Route::Any && at >= SERVERS);
        let failure = match (self.connect(at, to), relay.map(|server| self.connect(server, to))) {
            (Reached::Sidecar(other), _) => return Some(Ok((other, true))),
            (Reached::Nobody, Some(Reached::Sidecar(other))) => return Some(Ok((other, false))),
            (Reached::Nobody, _) if waited >= CONNECT_TIMEOUT || self.rng.bool() => Failure::Unreachable,
            _ if waited >= limit.min(CONNECT_TIMEOUT) => Failure::Other,
            _ => return None,
        };
        Some(Err(failure("no answer".to_owned())))
    }

    fn ask_servers(&mut self, at: usize, (id, ip): (MemberId, IpAddr), waited: Duration) -> bool {
        let (servers, now): (Vec<usize>, _) = (self.servers_of(at).collect(), self.now);
        let own = if at < SERVERS { Word::NotMet } else { Word::Missing };
        let word =
            servers.iter().fold(own, |word, one| word.and(self.machine(*one).vouch_for(id, Some(ip)), ip));
        if matches!(word, Word::Missing) && waited < CONNECT_TIMEOUT {
            return false;
        }
        self.machine(at).take_word(id, ip, &word, now);
        true
    }

    fn describe(&mut self, at: usize, is_direct: bool) -> Answer {
        let info = self.machine(at).own_info();
        let Sidecar { host, certified, named, .. } = &self.sidecars[at];
        let service = if self.planted == Some(Planted::TrustsTheName) { named } else { certified };
        Answer { info, service: Some(Arc::clone(service)), peer: is_direct.then_some(*host) }
    }

    /// Lets `other` decide about the `request` of `caller`. Returns the reply, unless the caller is admitted.
    fn admit(&mut self, other: usize, caller: Answer, request: &SyncRequest) -> Option<SyncReply> {
        let (Process { machine, twins, .. }, info) = (self.process(other), &caller.info);
        let refusal = match twins.gate(machine, request, caller.service.as_deref()) {
            Gate::Open => None,
            Gate::Shut(reply) => Some(*reply),
            Gate::Ask(id, address) => self.challenge(other, info, (id, address)),
        };
        let now = self.now;
        refusal.or_else(|| {
            Some(match self.machine(other).admit(caller, None, |_| false, now).err()? {
                Refusal::OwnId(address) | Refusal::NameTaken(address) => SyncReply::NameTaken { address },
                Refusal::Identity(reason) | Refusal::Release(reason) => SyncReply::Refused(reason),
            })
        })
    }

    fn challenge(
        &mut self,
        at: usize,
        newcomer: &MemberInfo,
        holder: (MemberId, SocketAddr),
    ) -> Option<SyncReply> {
        let reached = self.connect(at, holder.1.ip());
        let answer =
            if let Reached::Sidecar(other) = reached { self.hello(at, (other, true)).ok() } else { None };
        let found = match (&answer, reached) {
            (Some(answer), _) => Found::Member(&answer.info),
            (None, Reached::Stalled) => Found::Silence,
            (None, _) => Found::Nobody,
        };
        judge(self.machine(at), newcomer, holder, &found)
    }

    fn hello(&mut self, at: usize, (other, is_direct): Link) -> Result<Answer, Failure> {
        let caller = self.describe(at, is_direct);
        match self.admit(other, caller.clone(), &SyncRequest::Hello(caller.info)) {
            None | Some(SyncReply::Hello(_)) => Ok(self.describe(other, is_direct)),
            Some(refusal) => Err(Failure::Other(format!("{refusal:?}"))),
        }
    }

    fn exchange(&mut self, at: usize, (other, is_direct): Link, offer: &Offer) -> Result<(), Setback> {
        let (SyncRequest::Compare { card, digest, .. }, SyncRequest::Everything(_, state)) =
            (&offer.compare, &offer.everything)
        else {
            return Err(Setback::Refused);
        };
        let (caller, now) = (Answer { info: card.clone(), ..self.describe(at, is_direct) }, self.now);
        match self.admit(other, caller, &offer.compare) {
            None => {}
            Some(SyncReply::NameTaken { address }) => {
                self.compare(at, address);
                return Err(Setback::Conflict);
            }
            Some(_) => return Err(Setback::Refused),
        }
        let Process { machine, joining, .. } = self.process(other);
        let theirs = (*digest != machine.digest()).then(|| machine.local_state());
        if theirs.is_some() {
            machine.merge(state.clone(), card.seen.id, now);
            joining.note_synced();
        }
        let answer = self.describe(other, is_direct);
        self.process(at).twins.note_admitted();
        self.machine(at).take_answer(answer, theirs, now).map_err(|_| Setback::Refused)
    }

    fn exchange_records(&mut self, one: usize, other: usize) {
        let all = &self.sidecars[one].removals | &self.sidecars[other].removals;
        for at in [one, other] {
            if std::mem::replace(&mut self.sidecars[at].removals, all.clone()) != all {
                self.follow_record(at);
            }
        }
    }

    /// `at` describes itself as `own` to `other`, which runs at `address`.
    fn meet(&mut self, at: usize, other: usize, (own, address): (Twin, SocketAddr)) {
        let [caller, called] = [at, other].map(|one| self.describe(one, true).service);
        let (now, ip) = (self.now, self.sidecars[at].host);
        let Process { machine, twins, .. } = self.process(other);
        let from = Twins::locate(machine, &own, ip);
        if let Some((theirs, _)) = twins.meet(machine, (own, caller.as_deref(), from), now) {
            let Process { machine, twins, .. } = self.process(at);
            twins.meet(machine, (theirs, called.as_deref(), address), now);
        }
    }
}
