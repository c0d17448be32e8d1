//! Two processes with one member ID, as after a machine was cloned. The one that was there keeps its place: a member asks at
//! the old address before it admits a newcomer, and if the two processes meet, the later one gives way until it is restarted.
//! A restored server that the members already follow counts as the earlier one, because they never return to the old store.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use super::{
    fact::StoreRole,
    machine::Machine,
    message::{MemberInfo, SyncReply, SyncRequest, Twin},
    view::{JoinObstacle, JoinState, MemberId, MemberState, MembershipView},
};
use outrigger_types::Mono;

/// What becomes of a request.
#[derive(Debug)]
pub enum Gate {
    /// Its sender displaces nobody.
    Open,
    /// It gets this reply instead.
    Shut(Box<SyncReply>),
    /// Its sender would take the place of this member. [`judge`] must get what answers at that address.
    Ask(MemberId, SocketAddr),
}

/// What the address of a member has answered.
#[derive(Debug)]
pub enum Found<'a> {
    /// A description.
    Member(&'a MemberInfo),
    /// Nothing in time.
    Silence,
    /// Any other failure.
    Nobody,
}

/// What a meeting of two processes has changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum News {
    /// This one has given way.
    IsCopy,
    /// The other is a copy that was not known yet.
    HasCopy,
}

/// What this process knows about others with its ID.
#[derive(Debug)]
pub struct Twins {
    /// See [`Twin::start`].
    start: (u64, u32),
    was_admitted: bool,
    /// The process to which this one has given way.
    original: Option<SocketAddr>,
    /// The copies of this process, and when each was last heard.
    copies: BTreeMap<SocketAddr, Mono>,
    is_comparing: bool,
    next_reminder: Mono,
}

impl Twins {
    /// For `machine`, which has just started. `salt` is a random number.
    pub fn new(machine: &Machine, salt: u32) -> Self {
        Self {
            start: (machine.generation(), salt),
            was_admitted: false,
            original: None,
            copies: BTreeMap::new(),
            is_comparing: false,
            next_reminder: Mono::ZERO,
        }
    }

    /// Whether this process has given way. It then sends no packet, not even its leave, which would end the original.
    pub fn is_copy(&self) -> bool {
        self.original.is_some()
    }

    /// The random number of this process.
    pub fn salt(&self) -> u32 {
        self.start.1
    }

    /// Notes that a member has answered this process.
    pub fn note_admitted(&mut self) {
        self.was_admitted = true;
    }

    /// Notes that `machine` has a new address. So has a machine that was cloned while it ran, which must be the later one.
    pub fn note_move(&mut self, machine: &Machine) {
        self.start.0 = machine.generation();
    }

    /// Decides about a `request` whose sender has proved `service`.
    pub fn gate(&self, machine: &Machine, request: &SyncRequest, service: Option<&str>) -> Gate {
        let plausible = request.description().filter(|info| machine.verify_identity(info, service).is_ok());
        let reply = match (request, plausible.and_then(|info| machine.displaced_by(info))) {
            (SyncRequest::Twin(_), _) => return Gate::Open,
            _ if self.is_copy() => SyncReply::Refused("it is a copy of another member".to_owned()),
            (_, None) => return Gate::Open,
            // The question is such a request, so two members that wait for each other would never finish.
            (SyncRequest::Hello(_), Some(_)) => SyncReply::Hello(machine.own_info()),
            (_, Some((id, address))) => return Gate::Ask(id, address),
        };
        Gate::Shut(Box::new(reply))
    }

    /// Returns the description to send to a process that may have this ID, unless a comparison is under way. Call
    /// [`Self::end_comparison`] after it.
    pub fn begin_comparison(&mut self, machine: &Machine) -> Option<Twin> {
        (!std::mem::replace(&mut self.is_comparing, true)).then(|| self.own(machine))
    }

    /// Lets the next comparison begin.
    pub fn end_comparison(&mut self) {
        self.is_comparing = false;
    }

    /// Where `other` runs, which has called from `ip`. The file of a copy may still advertise the address of the original.
    pub fn locate(machine: &Machine, other: &Twin, ip: IpAddr) -> SocketAddr {
        if other.address == machine.address() {
            SocketAddr::new(ip, other.address.port())
        } else {
            other.address
        }
    }

    /// Decides which process gives way; both come to the same result. `other` runs at `address`, and has proved `service`.
    /// Returns the description of this one, or `None` if the other has another ID, or is this process.
    pub fn meet(
        &mut self,
        machine: &mut Machine,
        (other, service, address): (Twin, Option<&str>, SocketAddr),
        now: Mono,
    ) -> Option<(Twin, Option<News>)> {
        let own = self.own(machine);
        if other.id != own.id || other.start == own.start {
            return None;
        }
        if own.is_copy {
            return Some((own, None));
        }
        // Another service can copy the ID, but not the certificate.
        let is_same_service = service.is_none_or(|service| *service == *machine.own_record().facts.service);
        if is_same_service && !other.is_copy && other.start < own.start {
            self.original = Some(address);
            return Some((own, Some(News::IsCopy)));
        }
        let has_room = self.copies.len() < MAX_COPIES || self.copies.contains_key(&address);
        let is_new = has_room && self.copies.insert(address, now).is_none();
        if is_same_service && other.was_admitted {
            machine.supersede(other.generation, now);
        }
        Some((own, is_new.then_some(News::HasCopy)))
    }

    /// Forgets copies that have stopped. Returns whether there were any.
    pub fn forget_copies(&mut self, now: Mono) -> bool {
        let before = self.copies.len();
        self.copies.retain(|_, heard| now.since(*heard) < COPY_TIMEOUT);
        self.copies.len() != before
    }

    /// The original, if it is time to tell it that this copy still runs.
    pub fn reminder(&mut self, now: Mono) -> Option<SocketAddr> {
        let original = self.original.filter(|_| self.next_reminder <= now)?;
        self.next_reminder = now.after(REMINDER_INTERVAL);
        Some(original)
    }

    /// Adds what this knows to `view`. A copy sees only itself.
    pub fn mark(&self, view: &mut MembershipView) {
        (view.copies, view.original) = (self.copies.keys().copied().collect(), self.original);
        if let Some(original) = self.original {
            view.members.retain(|member| view.own == Some(member.id));
            view.is_isolated = false;
            view.join_problem = Some(format!("it is a copy of the member at {original}").into());
            (view.join_state, view.join_obstacle) = (JoinState::Rejected, JoinObstacle::Other);
        }
    }

    fn own(&self, machine: &Machine) -> Twin {
        Twin {
            id: machine.own_record().id,
            generation: machine.generation(),
            address: machine.address(),
            start: (self.start.0 / (followed_epoch(machine) + 1), self.start.1),
            is_copy: self.is_copy(),
            was_admitted: self.was_admitted,
        }
    }
}

/// How often the store of a server was restored, if another member has followed it there. Otherwise 0, so that a backup that is
/// only tried out beside the running server does not displace it.
fn followed_epoch(machine: &Machine) -> u64 {
    let own = machine.own_record();
    let Some(role @ StoreRole { is_server: true, founded: Some(store), .. }) = own.facts.store else {
        return 0;
    };
    let mut others = machine.roster.records().filter(|other| other.id != own.id);
    let is_followed = others.any(|other| other.facts.store.is_some_and(|role| role.founded == Some(store)));
    if is_followed { role.epoch() } else { 0 }
}

/// Decides about `newcomer` after a [`Gate::Ask`]. Returns its refusal, or `None` if it may take the place of `id`.
pub fn judge(
    machine: &mut Machine,
    newcomer: &MemberInfo,
    (id, address): (MemberId, SocketAddr),
    found: &Found<'_>,
) -> Option<SyncReply> {
    match found {
        Found::Member(info) if info.seen.id == id && is_other_process(info, newcomer) => {
            Some(SyncReply::NameTaken { address })
        }
        Found::Silence if machine.state(id) == Some(MemberState::Alive) => Some(SyncReply::Refused(format!(
            "the member at {address} has this ID, and is not yet known to have ended"
        ))),
        Found::Member(_) | Found::Silence | Found::Nobody => {
            machine.roster.mark_silent(id);
            None
        }
    }
}

/// Whether `holder`, which has just answered at its address, and `newcomer` are different processes.
fn is_other_process(holder: &MemberInfo, newcomer: &MemberInfo) -> bool {
    holder.seen.id != newcomer.seen.id
        || holder.seen.address != newcomer.seen.address
        || holder.seen.generation < newcomer.seen.generation
        || holder.record.facts.service != newcomer.record.facts.service
}

/// A member whose old address is silent waits this long, and then until the members suspect it there.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);
const REMINDER_INTERVAL: Duration = Duration::from_secs(2);
/// Several reminders, since one may time out.
const COPY_TIMEOUT: Duration = Duration::from_secs(10);
/// An image may be started any number of times; the status names this many.
const MAX_COPIES: usize = 20;
