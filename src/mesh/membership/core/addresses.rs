//! Which member holds which IP address, and so whether a call there may leave in plaintext (ADR 0091). Gossip can close an address.
//! Only the member itself, the operator, or the end of a disposable member opens that of a strict one.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{fact::Facts, member_id::MemberId, packet::MAX_MEMBERS, tuning::FORGET_AFTER};
use outrigger_types::{CollectMap as _, Mono, PORTS_TAG, kubernetes::INBOUND_PORT};

/// What shows that a member has an address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Hold {
    /// Only gossip. A call waits for a check.
    Announced,
    /// Its packets have come from there, too. A call waits for a check.
    Heard,
    /// This node or a server has met it there. Closed.
    Proved,
    /// It was heard, but does not answer. Closed.
    Unproved,
    /// It does not answer, and neither do the servers. Closed until one does.
    Undecided,
    /// Nothing: it does not answer, was not heard, and no server has met it there. Open.
    Refuted,
}

impl Hold {
    /// Whether a call must wait until it is closed or open.
    pub const fn is_pending(self) -> bool {
        matches!(self, Self::Announced | Self::Heard)
    }

    /// Whether a call uses mutual TLS, or fails.
    pub const fn is_closed(self) -> bool {
        matches!(self, Self::Proved | Self::Unproved | Self::Undecided)
    }
}

/// Whether a member is at an address now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Whereabouts {
    /// It is live, and announces the address.
    Here,
    /// It is silent, has stopped, or announces another address, since this time or the start of this node.
    Away(Reverse<Mono>),
    /// It is disposable, and has said that it ends.
    Ended,
}

impl Default for Whereabouts {
    fn default() -> Self {
        Self::Away(Reverse(Mono::ZERO))
    }
}

/// A member with mutual TLS at the IP address of its gossip port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// The member.
    pub member: MemberId,
    /// The generation in which this node first knew it. That of a later service with the same ID is higher.
    pub generation: u64,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its facts. Only its names, ports, addresses and kind are kept current.
    pub facts: Arc<Facts>,
    /// The last endpoint that it has announced. It has none while it starts.
    pub endpoint: Option<SocketAddr>,
    /// What shows that it has the address.
    pub hold: Hold,
    /// Whether it is there now.
    #[serde(skip)]
    pub whereabouts: Whereabouts,
}

impl Holding {
    /// Whether all ports at this address need mutual TLS. Earlier releases also say so without an inbound listener.
    pub fn is_strict(&self) -> bool {
        let is_earlier = || ["0.4.", "0.5."].iter().any(|release| self.facts.version.starts_with(release));
        self.facts.is_strict() && (self.endpoint.is_some() || !is_earlier())
    }

    /// Whether it also counts while its member takes no requests.
    pub fn is_kept(&self) -> bool {
        self.is_strict() && self.whereabouts != Whereabouts::Ended
    }

    /// The port of its inbound listener.
    pub fn port(&self) -> u16 {
        self.endpoint.map_or(INBOUND_PORT, |endpoint| endpoint.port())
    }

    /// Its inbound listener, if that is at this address.
    pub fn listener(&self) -> Option<SocketAddr> {
        let ip = self.address.ip();
        (self.is_strict() || self.endpoint?.ip() == ip).then(|| SocketAddr::new(ip, self.port()))
    }

    /// The other addresses that it announces. The proxy tests them when they are called.
    pub fn further_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let all = self.facts.further_addresses().chain(self.endpoint.map(|endpoint| endpoint.ip()));
        all.filter(|ip| *ip != self.address.ip())
    }

    /// All its addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.further_addresses().chain([self.address.ip()])
    }
}

/// What this node believes about a member.
#[derive(Debug)]
pub(super) struct Sighting {
    pub(super) generation: u64,
    pub(super) address: SocketAddr,
    pub(super) facts: Arc<Facts>,
    /// Since when it is dead or has left; `None` while it is live.
    pub(super) gone_since: Option<Mono>,
    pub(super) has_left: bool,
    /// Whether the member itself has said this, and still answers.
    pub(super) is_first_hand: bool,
    /// Whether it was met at `address` as an instance of that service.
    pub(super) is_met: bool,
}

/// The addresses of all members that use mutual TLS, also of strict ones that gossip has forgotten.
#[derive(Debug, Default)]
pub struct Addresses {
    holdings: BTreeMap<Key, Arc<Holding>>,
    /// Increases with each change of [`Self::stored`].
    revision: u64,
}

type Key = (MemberId, IpAddr);

impl Addresses {
    /// Continues with the result of [`Self::stored`]. Its members count as away since `now`.
    pub fn restore(stored: Vec<Arc<Holding>>, now: Mono) -> Self {
        let with_key = |mut holding: Arc<Holding>| {
            Arc::make_mut(&mut holding).whereabouts = Whereabouts::Away(Reverse(now));
            ((holding.member, holding.address.ip()), holding)
        };
        Self { holdings: stored.into_iter().take(MAX_HOLDINGS).map(with_key).collect(), revision: 0 }
    }

    /// What must outlast this process.
    pub fn stored(&self) -> Vec<Arc<Holding>> {
        let kept = self.all().filter(|holding| is_stored(holding));
        kept.map(|one| Arc::new(Holding { whereabouts: Whereabouts::default(), ..Holding::clone(one) }))
            .collect()
    }

    /// Increases with each change of [`Self::stored`].
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// Sorted by member.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Holding>> {
        self.holdings.values()
    }

    pub(super) fn of(&self, id: MemberId) -> impl Iterator<Item = &Arc<Holding>> {
        self.holdings.range(keys_of(id)).map(|(_, holding)| holding)
    }

    /// Where `id` was met. Another service can copy an ID, so the one that had it first counts.
    pub(super) fn proved(&self, id: MemberId) -> Option<&Arc<Holding>> {
        self.of(id).filter(|one| one.hold == Hold::Proved).min_by_key(|one| (one.generation, one.whereabouts))
    }

    /// Takes what is now believed about `id`. Returns whether only the member's own word is missing to open something.
    pub(super) fn observe(&mut self, id: MemberId, seen: &Sighting, now: Mono) -> bool {
        let key = (id, seen.address.ip());
        let is_new = !self.holdings.contains_key(&key) && seen.gone_since.is_none() && seen.facts.secured;
        if is_new {
            self.make_room(id);
            let (same, others): (Vec<_>, Vec<_>) =
                self.of(id).partition(|one| one.facts.service == seen.facts.service);
            let after_others = others.iter().map(|one| one.generation + 1).fold(seen.generation, u64::max);
            let (generation, address) =
                (same.first().map_or(after_others, |one| one.generation), seen.address);
            let (facts, endpoint) = (Arc::clone(&seen.facts), seen.facts.endpoint);
            let (hold, whereabouts) = (Hold::Announced, Whereabouts::Here);
            self.put(
                key,
                Some(Holding { member: id, generation, address, facts, endpoint, hold, whereabouts }),
            );
        }
        // It may replace a machine that has gone.
        let is_namesake = |one: &Arc<Holding>| {
            one.facts.node == seen.facts.node && one.facts.service == seen.facts.service && one.member != id
        };
        let mut needs_word =
            is_new && seen.facts.is_strict() && self.all().any(|one| is_namesake(one) && one.is_kept());
        for before in self.of(id).cloned().collect::<Vec<_>>() {
            let (ip, mut next) = (before.address.ip(), Holding::clone(&before));
            let is_same_service = before.facts.service == seen.facts.service;
            if ip != key.1 {
                // Another service can copy the ID, but not the certificate.
                let has_moved = seen.is_met && is_same_service;
                needs_word |= is_new && before.is_kept() && !has_moved;
                next.leave(now);
                self.put((id, ip), (!has_moved).then_some(next));
                continue;
            }
            let would_open = opens_more(&seen.facts, &before.facts);
            if seen.is_first_hand || !(would_open || (before.hold == Hold::Proved && !is_same_service)) {
                next.describe(seen.address, &seen.facts);
            } else {
                needs_word |= seen.gone_since.is_none();
            }
            match seen.gone_since {
                None => next.whereabouts = Whereabouts::Here,
                Some(_) if seen.has_left && next.facts.is_disposable() => {
                    next.whereabouts = Whereabouts::Ended;
                }
                Some(since) => next.leave(since),
            }
            if seen.is_met && next.facts.service == seen.facts.service {
                next.hold = Hold::Proved;
            }
            let has_arrived = (next.hold, next.whereabouts) == (Hold::Proved, Whereabouts::Here);
            if has_arrived && seen.is_first_hand && (is_new || next != *before) {
                self.release(|one| one.address == seen.address && one.whereabouts != Whereabouts::Here);
            }
            self.put(key, next.facts.secured.then_some(next));
        }
        needs_word
    }

    /// Notes that a packet of `id` has come from `source`.
    pub(super) fn hear(&mut self, id: MemberId, source: IpAddr) {
        let next = match self.holdings.get(&(id, source)).map(|holding| holding.hold) {
            Some(Hold::Announced) => Hold::Heard,
            Some(Hold::Undecided | Hold::Refuted) => Hold::Unproved,
            Some(Hold::Heard | Hold::Proved | Hold::Unproved) | None => return,
        };
        self.change(id, |holding| {
            if holding.address.ip() == source {
                holding.hold = next;
            }
        });
    }

    /// Decides what can be decided about a called member without its answer. `has_failed` is whether its last check has. Returns
    /// the address for which the word of the servers is needed most, if any, with its state.
    pub(super) fn settle(&mut self, id: MemberId, has_failed: bool) -> Option<(Hold, IpAddr)> {
        let is_silent = |holding: &Holding| has_failed || holding.whereabouts != Whereabouts::Here;
        if self.of(id).any(|holding| holding.hold == Hold::Heard && is_silent(holding)) {
            self.change(id, |holding| {
                if holding.hold == Hold::Heard && is_silent(holding) {
                    holding.hold = Hold::Unproved;
                }
            });
        }
        let is_open_question = |holding: &&Arc<Holding>| match holding.hold {
            Hold::Announced | Hold::Undecided => {
                is_silent(holding) && holding.whereabouts != Whereabouts::Ended
            }
            Hold::Refuted | Hold::Unproved => has_failed && holding.whereabouts == Whereabouts::Here,
            Hold::Heard | Hold::Proved => false,
        };
        self.of(id)
            .filter(is_open_question)
            .map(|holding| (holding.hold, holding.address.ip()))
            .max_by_key(|(hold, _)| (hold.is_pending(), *hold == Hold::Undecided))
    }

    /// Takes the word of a server that has met `id` at `address` with these `facts`.
    pub(super) fn take_vouched(&mut self, id: MemberId, address: SocketAddr, facts: &Facts) {
        self.change(id, |holding| {
            if holding.hold != Hold::Proved && holding.address.ip() == address.ip() {
                holding.describe(address, &Arc::new(facts.clone()));
                holding.hold = Hold::Proved;
            }
        });
    }

    /// Ends a question to the servers about `id` at `ip` with `verdict`, unless something better is known by now.
    pub(super) fn decide(&mut self, id: MemberId, ip: IpAddr, verdict: Hold) {
        self.change(id, |holding| {
            holding.hold = match (holding.hold, verdict) {
                (hold, _) if holding.address.ip() != ip => hold,
                (Hold::Announced, Hold::Undecided) if !holding.is_kept() => Hold::Refuted,
                (Hold::Announced | Hold::Undecided, _) | (Hold::Refuted, Hold::Unproved) => verdict,
                (hold, _) => hold,
            };
        });
    }

    /// Drops the addresses of replaced machines, and what need not be kept of members that gossip has forgotten. `lasting_for` is how long a lasting member keeps its
    /// address; `None` until it is removed.
    pub(super) fn expire(
        &mut self,
        is_known: impl Fn(MemberId) -> bool,
        lasting_for: Option<Duration>,
        now: Mono,
    ) {
        if self.all().all(|one| one.whereabouts == Whereabouts::Here && is_known(one.member)) {
            return;
        }
        let is_present =
            |one: &&Arc<Holding>| (one.hold, one.whereabouts) == (Hold::Proved, Whereabouts::Here);
        let present = self.all().filter(is_present).filter(|one| one.is_strict());
        let present: BTreeMap<_, _> = present.map(|one| (names(&one.facts), one.member)).collect_map();
        self.release(|holding| {
            let is_replaced =
                || present.get(&names(&holding.facts)).is_some_and(|other| *other != holding.member);
            if holding.whereabouts != Whereabouts::Here && is_replaced() {
                return true;
            }
            let limit = if holding.facts.is_disposable() { Some(FORGET_AFTER) } else { lasting_for };
            let is_over = match holding.whereabouts {
                Whereabouts::Here => false,
                Whereabouts::Away(Reverse(since)) => limit.is_some_and(|limit| now.since(since) >= limit),
                Whereabouts::Ended => true,
            };
            (is_over || !is_stored(holding)) && !is_known(holding.member)
        });
    }

    /// Opens the addresses that `is_released` selects.
    pub fn release(&mut self, is_released: impl Fn(&Holding) -> bool) {
        let revision = &mut self.revision;
        self.holdings.retain(|_, holding| {
            let goes = is_released(holding);
            *revision += u64::from(goes && is_stored(holding));
            !goes
        });
    }

    fn change(&mut self, id: MemberId, edit: impl Fn(&mut Holding)) {
        for mut holding in self.of(id).map(|holding| Holding::clone(holding)).collect::<Vec<_>>() {
            edit(&mut holding);
            self.put((id, holding.address.ip()), Some(holding));
        }
    }

    fn put(&mut self, key: Key, next: Option<Holding>) {
        let before = self.holdings.get(&key).map(|holding| &**holding);
        if before == next.as_ref() {
            return;
        }
        let on_disk = |holding: Option<&Holding>| {
            let stored = holding.filter(|holding| is_stored(holding))?;
            Some(Holding { whereabouts: Whereabouts::Here, ..stored.clone() })
        };
        self.revision += u64::from(on_disk(before) != on_disk(next.as_ref()));
        self.holdings.remove(&key);
        self.holdings.extend(next.map(|holding| (key, Arc::new(holding))));
    }

    /// Gossip can announce any number of members and addresses. Those with the least evidence go, and of them the latest.
    fn make_room(&mut self, id: MemberId) {
        let rank = |one: &&Arc<Holding>| {
            (one.whereabouts == Whereabouts::Here, one.is_kept() && one.hold.is_closed(), one.whereabouts)
        };
        let weakest = if self.of(id).count() >= MAX_PER_MEMBER {
            self.of(id).min_by_key(rank)
        } else if self.holdings.len() >= MAX_HOLDINGS {
            self.all().min_by_key(rank)
        } else {
            None
        };
        if let Some(key) = weakest.map(|holding| (holding.member, holding.address.ip())) {
            self.put(key, None);
        }
    }
}

impl Holding {
    fn leave(&mut self, since: Mono) {
        if self.whereabouts == Whereabouts::Here {
            self.whereabouts = Whereabouts::Away(Reverse(since));
        }
    }

    fn describe(&mut self, address: SocketAddr, facts: &Arc<Facts>) {
        let old = &*self.facts;
        let is_same = (&old.node, &old.service, old.secured) == (&facts.node, &facts.service, facts.secured)
            && (old.tags.get(PORTS_TAG), old.is_disposable())
                == (facts.tags.get(PORTS_TAG), facts.is_disposable())
            && old.further_addresses().eq(facts.further_addresses());
        if !is_same {
            self.facts = Arc::clone(facts);
        }
        (self.address, self.endpoint) = (address, facts.endpoint.or(self.endpoint));
    }
}

fn names(facts: &Facts) -> (Arc<str>, Arc<str>) {
    (Arc::clone(&facts.service), Arc::clone(&facts.node))
}

fn is_stored(holding: &Holding) -> bool {
    holding.is_kept() && holding.hold != Hold::Refuted
}

/// Whether the facts `next` let plaintext through where `before` do not.
fn opens_more(next: &Facts, before: &Facts) -> bool {
    before.is_strict()
        && (!next.is_strict()
            // It may be the name of a removed machine.
            || next.node != before.node
            || (next.is_disposable() && !before.is_disposable())
            || next.open_ports().any(|port| !before.open_ports().any(|open| open == port)))
}

fn keys_of(id: MemberId) -> RangeInclusive<Key> {
    (id, IpAddr::from([0; 4]))..=(id, IpAddr::from([u8::MAX; 16]))
}

const MAX_PER_MEMBER: usize = 4;
const MAX_HOLDINGS: usize = 2 * MAX_MEMBERS;
