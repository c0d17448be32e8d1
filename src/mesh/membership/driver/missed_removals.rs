//! Asks for the removals that a member has missed while it was down or cut off. Until it knows of them, it has the same
//! key as the removed machines, and would accept their certificates.

use std::{
    collections::BTreeSet,
    future::ready,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use tokio::time::{timeout, timeout_at};

use super::{
    Driver,
    peer_sync::{MAX_ROUND_CONNECTIONS, TaskResult, call_member},
};
use crate::{
    Member, MemberId, MemberState, MembershipView, Routable,
    connection::{CallError, REMOVALS_QUESTION},
    core::{
        packet::{FullState, MAX_MEMBERS, MemberDigest, SwimState},
        removal::{MAX_KEPT, Removal, RemovalStep},
    },
    remembered::ONLY_REMEMBERED,
};
use outrigger_rt::clock;

/// Callers wait while a sidecar restarts.
const MAX_WAIT: Duration = Duration::from_secs(2);
/// Shortest wait for the other members once most servers have answered. Those may all have been removed.
const MIN_GRACE: Duration = Duration::from_millis(100);
/// More than the largest store has.
const MAX_LOST_SERVERS: usize = 8;
/// The sender of an order, for the log.
const ASKED: &str = "a member that was asked";

impl Driver {
    /// Takes the missed orders one by one. Waits at most `patience` for each, since the other members may be down too.
    pub(super) async fn take_missed_removals(&mut self, patience: Duration) {
        if !self.has_removals {
            return;
        }
        self.publish();
        for _ in 0..MAX_KEPT {
            if timeout(patience.min(MAX_WAIT), self.take_next_removal()).await != Ok(true) {
                return;
            }
        }
    }

    /// Returns whether the key has changed. A removed machine accepts the old key, and so does a server that was away too. So it
    /// waits for most of the servers, or of the seeds if it remembers none. Cancel-safe.
    async fn take_next_removal(&mut self) -> bool {
        let (connector, keyring) = (&self.connector.clone(), &self.keyring.clone());
        let mut asked = BTreeSet::from([self.twins.own.address]);
        let (request, started) = (&REMOVALS_QUESTION, clock::now());
        let servers: Vec<_> = self.remembered.servers.iter().map(|server| server.address).collect();
        // The only server of a mesh has given all orders itself.
        let remembered: Vec<_> = self.remembered.addresses().filter(|_| !servers.is_empty()).collect();
        let (seeds, calls) = (self.peer_sync.seed_addresses(), &AtomicUsize::new(0));
        let seed_count = seeds.len();
        let mut answers = stream::iter(remembered)
            .chain(seeds.flat_map(stream::iter))
            .filter(move |address| ready(asked.insert(*address)))
            .map(|address| async move {
                calls.fetch_add(1, Relaxed);
                (address, call_member(connector, address, request, None, keyring, MAX_WAIT).await)
            })
            .buffer_unordered(MAX_ROUND_CONNECTIONS)
            .boxed();
        let (mut agreeing, mut end) = (0, started.after(MAX_WAIT));
        while let Ok(Some((address, answer))) = timeout_at(clock::instant(end), answers.next()).await {
            let Err(error) = answer else { continue };
            self.learn_of_removal(&error);
            if self.keyring.primary() != keyring.primary() {
                return true;
            }
            let counts = servers.is_empty() || servers.contains(&address);
            agreeing += usize::from(counts && matches!(error, CallError::Refused(_)));
            let all = if servers.is_empty() { calls.load(Relaxed).max(seed_count) } else { servers.len() };
            if 2 * agreeing > all {
                let now = clock::now();
                end = end.min(now.after(now.since(started).max(MIN_GRACE)));
            }
        }
        false
    }

    /// Asks a lost server and a lost member if this node may be on the smaller side of a partition. If a removed server is there
    /// too, nothing else makes it connect to the others, and they can no longer read its packets.
    pub(super) fn ask_lost_member(&mut self) {
        if !self.has_removals {
            return;
        }
        let mut live: BTreeSet<_> = self.machine.live_addresses().collect();
        live.insert(self.twins.own.address);
        // After a restart, gossip does not tell of members that were dead before.
        let known = self.machine.servers().filter(|server| server.state != MemberState::Left);
        let remembered = self.remembered_servers().map(|(_, address)| address);
        let servers: BTreeSet<_> = known
            .map(|server| server.address)
            .chain(remembered)
            .chain(self.peer_sync.lost_by_seed.clone())
            .collect();
        let others: BTreeSet<_> =
            self.machine.roster.dead_addresses().chain(self.remembered.addresses()).collect();
        let (lost_servers, lost) = (&servers - &live, &others - &live);
        let is_minority = lost.len() >= live.len() || 2 * lost_servers.len() >= servers.len();
        let rng = &mut self.peer_sync.rng;
        let chosen = [rng.choice(lost_servers), rng.choice(lost)];
        if is_minority {
            chosen.into_iter().flatten().for_each(|address| self.ask_for_removals(address));
        }
    }

    /// The remembered servers that the operator has not removed.
    fn remembered_servers(&self) -> impl Iterator<Item = (MemberId, SocketAddr)> {
        let removals = self.connector.removals.load();
        let servers = self.remembered.servers.iter().map(|server| (MemberId(server.id), server.address));
        servers.filter(move |(id, _)| !removals.names(*id))
    }

    /// The state for a member that has sent `remote`. If that member is new, it includes the servers that this node has lost
    /// and only remembers, for [`Self::doubt_first_state`].
    pub(super) fn state_for(&self, remote: &FullState) -> FullState {
        let mut state = self.machine.local_state();
        if self.has_removals
            && remote.members.len() == 1
            && state.members.len() + MAX_LOST_SERVERS <= MAX_MEMBERS
        {
            for (id, address) in self.remembered_servers() {
                if state.members.iter().chain(&remote.members).all(|one| one.id != id) {
                    let (generation, standing) = (ONLY_REMEMBERED, SwimState::Down);
                    state.members.push(MemberDigest { id, generation, address, incarnation: 0, standing });
                }
            }
        }
        state
    }

    /// Asks the servers that are dead according to the first `state` that this node gets, unless most are alive. A removed server
    /// says that of all others, and may be the only seed.
    pub(super) fn doubt_first_state(&mut self, state: &FullState) {
        if !self.has_removals || self.peer_sync.has_synced() {
            return;
        }
        let remembered =
            state.members.iter().filter(|one| one.generation == ONLY_REMEMBERED).map(|one| one.id);
        let servers = state
            .facts
            .iter()
            .filter(|one| !one.has_left && one.facts.store.is_some_and(|role| role.is_server));
        let servers: BTreeSet<_> =
            servers.map(|one| one.id).chain(remembered).filter(|id| *id != self.twins.own.id).collect();
        let lost =
            state.members.iter().filter(|one| one.standing == SwimState::Down && servers.contains(&one.id));
        let lost: Vec<_> = lost.map(|one| one.address).take(MAX_LOST_SERVERS).collect();
        if 2 * lost.len() >= servers.len() {
            for address in &lost {
                self.ask_for_removals(*address);
            }
            self.peer_sync.lost_by_seed = lost;
        }
    }

    fn ask_for_removals(&mut self, address: SocketAddr) {
        let (connector, keyring) = (self.connector.clone(), self.keyring.clone());
        self.peer_sync.tasks.spawn(async move {
            let answer = call_member(&connector, address, &REMOVALS_QUESTION, None, &keyring, MAX_WAIT).await;
            answer.err().map_or(TaskResult::Nothing, |error| TaskResult::TurnedAway(Box::new(error)))
        });
    }

    /// Takes the order or the notices in `error`, and notes if this node itself is turned away as revoked.
    pub(super) fn learn_of_removal(&mut self, error: &CallError) {
        if outrigger_identity::refusal_by_peer(error) == Some("tls_own_certificate_revoked") {
            self.dirty |= !std::mem::replace(&mut self.is_refused_as_revoked, true);
        }
        match error {
            CallError::KeyReplaced(order) => self.take_order(order),
            CallError::KeyWithheld(notice, later) => self.take_notices(notice, later),
            _ => {}
        }
    }

    fn take_order(&mut self, order: &Removal) {
        match self.apply_removal(order, RemovalStep::Retire, ASKED) {
            Ok(()) => self.peer_sync.exchange_soon(),
            Err(error) => tracing::warn!(%error, "cannot take the gossip key that has replaced this node's"),
        }
    }

    /// The first notice must name this node's key, so that nobody can replay old ones to a member that is up to date.
    fn take_notices(&mut self, first: &Removal, later: &[Removal]) {
        let (known, operator) = (self.connector.removals.load(), self.operator);
        let is_signed = |notice: &Removal| operator.is_none_or(|operator| notice.is_signed_by(&operator));
        if !first.strands(self.keyring.primary()) {
            return;
        }
        match known.find(first) {
            // It has missed only the later steps.
            Some(order) if !order.is_notice() => return self.take_order(order),
            None if !is_signed(first) => return,
            _ => {}
        }
        for notice in std::iter::once(first).chain(later) {
            if notice.is_notice() && known.find(notice).is_none() && is_signed(notice) {
                self.exclude(notice, RemovalStep::Retire, ASKED);
                self.dirty = true;
            }
        }
    }

    /// The removed members with which this node still shares its gossip key. A server among them can renew its certificate.
    pub(super) fn removed_with_same_key(&self) -> BTreeSet<MemberId> {
        let removals = self.connector.removals.load();
        let missed = removals.missed_with(self.keyring.primary()).iter();
        missed
            .flat_map(|notice| &notice.machine.members)
            .copied()
            .filter(|id| *id != self.twins.own.id)
            .collect()
    }

    /// Notes in `view` if this node needs the gossip key by hand. The others then seem dead, but still take its requests.
    pub(super) fn show_stranding(&self, view: &mut MembershipView) {
        let removals = self.connector.removals.load();
        let notice = removals.missed_with(self.keyring.primary()).first();
        // The removed server itself must not get that advice.
        let Some(notice) = notice.filter(|notice| !notice.machine.members.contains(&self.twins.own.id))
        else {
            return;
        };
        view.stranding =
            Some(CallError::KeyWithheld(Box::new(notice.clone()), Vec::new()).to_string().into());
        for member in view.members.iter_mut().filter(|one| one.state == MemberState::Dead && one.is_confirmed)
        {
            if member.facts.as_ref().is_some_and(|facts| facts.endpoint.is_some() && !facts.is_draining) {
                *member = Arc::new(Member { routable: Routable::LastResort, ..Member::clone(member) });
            }
        }
    }
}
