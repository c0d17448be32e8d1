//! State exchanges that a member begins: with seeds until it has joined, and periodically with a random member. The driver
//! processes the results of all its tasks one at a time. `requests.rs` handles incoming connections.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::stream::FuturesUnordered;
use tokio::{task::JoinSet, time::timeout};

use super::{Driver, requests::InboundRequest};
use crate::{
    JoinObstacle, JoinState, KeyringError, KeyringReport, Lookup, Member, MemberId, MemberState, Params,
    Seed,
    connection::{CallError, MemberConnector, MemberInfo, SESSION_TIMEOUT, Session, SyncReply, SyncRequest},
    core::{
        encryption::Keyring,
        machine::{Call, Word},
        message::Twin,
        packet::FullState,
        tuning::Tuning,
    },
};
use outrigger_identity::{CertificateInfo, TlsRefusal};
use outrigger_rt::{clock, random};
use outrigger_telemetry::metrics::{JoinResult, PushPullResult};
use outrigger_types::{Backoff, Mono};

/// Wait after a failed attempt to join.
const JOIN_BACKOFF: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(10) };
/// Interval in which seeds that are not live members are contacted, so that two parts of a split mesh find each other.
const SEED_INTERVAL: Duration = Duration::from_secs(15);
/// Interval of the check for missing facts. If the same are missing twice in a row, the packets with them were lost, and
/// this node starts a state exchange at once.
const GAP_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Interval of connections to the servers of the store while none of them responds. Starts with the first value and
/// grows to an eighth of the time since they died, up to the second.
const MIN_RECONNECT_DELAY: Duration = Duration::from_secs(1);
const MAX_RECONNECT_DELAY: Duration = Duration::from_secs(15);
/// Maximum number of addresses per seed.
const MAX_SEED_ADDRESSES: usize = 16;
/// Maximum number of connections in one round, for all seeds together.
const MAX_ROUND_CONNECTIONS: usize = 64;

/// Result of a background task.
pub(super) enum TaskResult {
    /// A call that the machine has asked for has ended.
    Called(Call, Box<Result<PeerResponse, CallError>>),
    /// The servers were asked about a member.
    Vouched(MemberId, Word),
    /// The addresses of a seed were resolved for the current round.
    Resolved(Result<Vec<SocketAddr>, String>),
    /// A state exchange of the current round has ended.
    PushPull(Box<Result<PeerResponse, CallError>>),
    /// All members were asked to change the keyring.
    Ordered(OrderOutcome),
    /// The record of trust was exchanged with this address, or not.
    Exchanged { address: SocketAddr, has_answered: bool },
    /// The old address of a newcomer was asked.
    Challenged(Box<Challenge>),
    /// This process was compared with another one, if that has its ID.
    Compared(Option<Meeting>),
    /// The members were written to the data directory.
    Remembered,
    /// This revision of their addresses was.
    AddressesStored(u64),
    /// No result.
    Nothing,
}

/// Has no response for a member that follows the record of trust instead.
pub(super) type OrderResult = Result<Option<PeerResponse>, CallError>;

/// The responses of the members to an order.
pub(super) struct OrderOutcome {
    pub(super) results: Vec<(Arc<Member>, OrderResult)>,
    pub(super) reply: tokio::sync::oneshot::Sender<Result<KeyringReport, KeyringError>>,
}

/// A request that waits until its sender is known to displace nobody, and what the old address has answered.
pub(super) struct Challenge {
    pub(super) inbound: InboundRequest,
    pub(super) holder: (MemberId, SocketAddr),
    pub(super) answer: Result<PeerResponse, CallError>,
}

/// The description of another process with this ID, the service that it has proved, and where it runs.
pub(super) type Meeting = (Twin, Option<Arc<str>>, SocketAddr);

/// Purpose of a state exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Join the mesh.
    Join,
    /// Check whether seeds that are not live members belong to another part of the mesh.
    Seeds,
    /// Periodic exchange.
    Periodic,
}

/// A round of concurrent state exchanges, so that one slow member does not delay others.
pub(super) struct Round {
    purpose: Purpose,
    request: Arc<SyncRequest>,
    full_state: Arc<SyncRequest>,
    /// Addresses that were contacted, or need not be.
    contacted: BTreeSet<SocketAddr>,
    /// Number of pending connections and look-ups.
    pending: usize,
    /// Number of pending look-ups.
    lookups: usize,
    succeeded: bool,
    /// Whether a seed is, or may be, another node than this one.
    has_other_seed: bool,
    /// Metrics result of the last failure.
    result: JoinResult,
    failures: Vec<String>,
    /// The kind of each failure.
    obstacles: Vec<JoinObstacle>,
}

/// The response of a member.
pub(super) struct PeerResponse {
    pub(super) info: MemberInfo,
    /// Where it has responded; `None` through a server.
    pub(super) address: Option<SocketAddr>,
    /// The service that the member has proved.
    pub(super) service: Option<Arc<str>>,
    /// The certificate with which it has.
    pub(super) certificate: Option<Arc<CertificateInfo>>,
    pub(super) state: Option<FullState>,
    pub(super) bytes: (usize, usize),
}

impl PeerResponse {
    pub(super) fn on(
        session: Session,
        address: SocketAddr,
        info: MemberInfo,
        state: Option<FullState>,
    ) -> Self {
        Self {
            info,
            address: (!session.is_relayed).then_some(address),
            service: session.service,
            certificate: session.certificate,
            state,
            bytes: session.bytes,
        }
    }
}

/// Time of the next attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct NextAttempt {
    pub(super) at: Mono,
    /// Failed attempts in a row.
    pub(super) failures: u32,
}

/// Periodic tasks beside the protocol.
pub(super) struct PeerSync {
    pub(super) tasks: JoinSet<TaskResult>,
    lookup: Lookup,
    seeds: Vec<Seed>,
    own: SocketAddr,
    tuning: Tuning,
    pub(super) rng: fastrand::Rng,
    join: NextAttempt,
    pub(super) round: Option<Round>,
    next_seeds: Mono,
    next_push_pull: Mono,
    pub(super) join_problem: Option<Arc<str>>,
    pub(super) join_obstacle: JoinObstacle,
    /// Whether a full state exchange with another member has taken place.
    pub(super) has_synced: bool,
    has_joined: bool,
    /// Result of the last failed attempt to join.
    last_join: Option<JoinResult>,
    is_own_seed: bool,
    next_gap_check: Mono,
    gaps: BTreeSet<MemberId>,
    /// When it last connected to the servers of the store.
    last_reconnect: Mono,
}

impl PeerSync {
    pub(super) fn new(lookup: Lookup, params: &Params, own: SocketAddr, tuning: Tuning) -> Self {
        let now = clock::now();
        let mut rng = random::seeded(u64::from(own.port()));
        let first = tuning.push_pull_interval.mul_f64(rng.f64());
        Self {
            tasks: JoinSet::new(),
            lookup,
            seeds: params.join.clone(),
            own,
            tuning,
            rng,
            join: NextAttempt { at: now, failures: 0 },
            round: None,
            next_seeds: now.after(SEED_INTERVAL),
            next_push_pull: now.after(first),
            join_problem: None,
            join_obstacle: JoinObstacle::Other,
            has_synced: false,
            has_joined: false,
            last_join: None,
            is_own_seed: params.join.is_empty() || params.join.iter().any(|seed| seed.address() == Some(own)),
            next_gap_check: now.after(GAP_CHECK_INTERVAL),
            gaps: BTreeSet::new(),
            last_reconnect: Mono::ZERO,
        }
    }

    /// Looks up the addresses of each seed. A seed that is not found has none.
    pub(super) fn seed_addresses(&self) -> FuturesUnordered<impl Future<Output = Vec<SocketAddr>> + use<>> {
        let resolve = |seed: &Seed| {
            let (seed, lookup) = (seed.clone(), Arc::clone(&self.lookup));
            async move {
                match seed {
                    Seed::Address(address) => vec![address],
                    named => lookup(named).await.into_iter().flatten().take(MAX_SEED_ADDRESSES).collect(),
                }
            }
        };
        self.seeds.iter().map(resolve).collect()
    }

    /// The seeds that are addresses.
    pub(super) fn fixed_seeds(&self) -> impl Iterator<Item = SocketAddr> {
        self.seeds.iter().filter_map(Seed::address)
    }

    /// Contacts the mesh at once, from the new address `own`.
    pub(super) fn rejoin_from(&mut self, own: SocketAddr) {
        self.own = own;
        self.join = NextAttempt { at: Mono::ZERO, failures: 0 };
        self.next_seeds = Mono::ZERO;
    }

    /// Exchanges the state with the seeds and a member as soon as possible.
    pub(super) fn exchange_soon(&mut self) {
        self.join = NextAttempt { at: Mono::ZERO, failures: 0 };
        self.next_seeds = Mono::ZERO;
        self.next_push_pull = Mono::ZERO;
    }
}

impl Driver {
    /// Starts the tasks that are due.
    pub(super) fn start_due_tasks(&mut self) {
        if self.twins.own.is_copy {
            return;
        }
        let now = clock::now();
        let peers = self.machine.num_peers();
        let needs_servers = peers == 0 || !self.peer_sync.has_synced || self.peer_sync.next_seeds <= now;
        let servers = if needs_servers { self.recorded_servers() } else { Vec::new() };
        let is_deaf = self.machine.hears_nobody(now);
        let sync = &mut self.peer_sync;
        let mut is_gap = false;
        if sync.next_gap_check <= now {
            sync.next_gap_check = now.after(GAP_CHECK_INTERVAL * self.machine.slowdown());
            is_gap = !std::mem::replace(&mut sync.gaps, self.machine.without_facts().collect())
                .is_disjoint(&sync.gaps);
            // Without UDP, this is its only news. And only a rejected connection can tell it another reason for the silence.
            is_gap |= is_deaf;
        }
        if sync.round.is_none() {
            // Gossip may arrive first, but it lacks facts that were published long ago.
            let needs_join = peers == 0 || !(sync.has_synced || sync.seeds.is_empty());
            // A restarted node without seeds is found by others, and needs their facts just as soon.
            let was_discovered = sync.seeds.is_empty()
                && !sync.has_synced
                && sync.join.at <= now
                && self.machine.has_missing_facts();
            let mut lost: Vec<SocketAddr> =
                if needs_join { self.machine.roster.dead_addresses().collect() } else { Vec::new() };
            if needs_join && !sync.has_synced {
                lost.extend(self.remembered.addresses());
            }
            if needs_join {
                lost.extend(&servers);
            }
            let has_contacts = !sync.seeds.is_empty() || !lost.is_empty();
            if needs_join && sync.join.at <= now && has_contacts {
                // A random selection, since some may have been gone for hours.
                sync.rng.shuffle(&mut lost);
                lost.truncate(MAX_SEED_ADDRESSES);
                let seeds = sync.seeds.iter().cloned().chain(lost.into_iter().map(Seed::Address)).collect();
                self.start_round(Purpose::Join, seeds);
            } else if peers > 0 && sync.next_seeds <= now {
                sync.next_seeds = now.after(SEED_INTERVAL);
                let seeds: Vec<Seed> =
                    sync.seeds.iter().cloned().chain(servers.into_iter().map(Seed::Address)).collect();
                self.ask_lost_member();
                if !seeds.is_empty() {
                    self.start_round(Purpose::Seeds, seeds);
                }
            } else if peers > 0 && (sync.next_push_pull <= now || is_gap || was_discovered) {
                if was_discovered {
                    sync.join.at = now.after(JOIN_BACKOFF.first);
                }
                let interval = sync.tuning.push_pull(peers + 1);
                sync.next_push_pull = now.after(interval.mul_f64(0.9 + 0.2 * sync.rng.f64()));
                if let Some((_, address)) = self.machine.random_peer() {
                    self.start_round(Purpose::Periodic, vec![Seed::Address(address)]);
                }
            }
        }
        self.requested.send_if_modified(|requested| {
            self.machine.request_checks(std::mem::take(requested));
            false
        });
        self.dirty |= self.machine.check_members(now);
        self.publish_if_awaited();
    }

    pub(super) fn join_state(&self) -> JoinState {
        let sync = &self.peer_sync;
        match sync.last_join {
            _ if self.twins.own.is_copy => JoinState::Rejected,
            _ if sync.has_synced => JoinState::Joined,
            None if !sync.seeds.is_empty() || self.remembered.addresses().next().is_some() => {
                JoinState::Trying
            }
            Some(JoinResult::Refused | JoinResult::Conflict) if sync.join_problem.is_some() => {
                JoinState::Rejected
            }
            _ if sync.is_own_seed => JoinState::First,
            _ => JoinState::Unanswered,
        }
    }

    /// Restarted servers may only know each other, and have new addresses. So while no server responds, a node contacts
    /// them and the seeds itself.
    pub(super) fn reconnect_servers(&mut self, now: Mono) {
        if self.machine.servers().any(|server| server.state == MemberState::Alive) {
            return;
        }
        // Before the first exchange, the attempts to join contact the same addresses.
        let since_start =
            (self.peer_sync.has_synced && !self.remembered.servers.is_empty()).then_some(Mono::ZERO);
        let lost_at = self.machine.servers().map(|server| server.since).max().or(since_start);
        let Some(lost_at) = lost_at else { return };
        let delay = (now.since(lost_at) / 8).clamp(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY);
        if now.since(self.peer_sync.last_reconnect) < delay {
            return;
        }
        let mut seeds = self.peer_sync.seeds.clone();
        let dead = self
            .machine
            .servers()
            .filter(|server| server.state == MemberState::Dead)
            .map(|server| server.address);
        seeds.extend(
            self.remembered.servers.iter().map(|server| server.address).chain(dead).map(Seed::Address),
        );
        seeds.extend(self.recorded_servers().into_iter().map(Seed::Address));
        match &self.peer_sync.round {
            None => self.start_round(Purpose::Seeds, seeds),
            // A round waits for seconds for addresses that are gone; new ones must not wait with it.
            Some(round) if round.lookups == 0 => self.contact(seeds),
            Some(_) => return,
        }
        self.peer_sync.last_reconnect = now;
    }

    fn start_round(&mut self, purpose: Purpose, seeds: Vec<Seed>) {
        let (info, digest, state) =
            (self.machine.own_info(), self.machine.digest(), self.machine.local_state());
        // The digest leaves out suspicions, which a node without UDP must learn of to refute them.
        let digest = if self.machine.hears_nobody(clock::now()) { 0 } else { digest };
        let is_joining = purpose == Purpose::Join;
        let mut contacted = BTreeSet::from([self.peer_sync.own]);
        if purpose == Purpose::Seeds {
            // Seeds that are known to be live need no connection.
            contacted.extend(self.machine.live_addresses());
        }
        self.peer_sync.round = Some(Round {
            purpose,
            request: Arc::new(SyncRequest::Compare { card: info.clone(), digest, is_joining }),
            full_state: Arc::new(SyncRequest::Everything(info, state)),
            contacted,
            pending: 0,
            lookups: 0,
            succeeded: false,
            has_other_seed: self
                .peer_sync
                .seeds
                .iter()
                .filter_map(Seed::address)
                .any(|seed| seed != self.peer_sync.own),
            result: JoinResult::Unresolved,
            failures: Vec::new(),
            obstacles: Vec::new(),
        });
        self.contact(seeds);
    }

    /// Adds `seeds` to the current round.
    fn contact(&mut self, seeds: Vec<Seed>) {
        for seed in seeds {
            match seed {
                Seed::Address(address) => self.start_push_pull(address),
                named => {
                    let found = (self.peer_sync.lookup)(named);
                    self.peer_sync.tasks.spawn(async move { TaskResult::Resolved(found.await) });
                    if let Some(round) = &mut self.peer_sync.round {
                        round.pending += 1;
                        round.lookups += 1;
                    }
                }
            }
        }
        self.finish_round_if_done();
    }

    fn start_push_pull(&mut self, address: SocketAddr) {
        let sync = &mut self.peer_sync;
        let Some(round) = &mut sync.round else { return };
        if round.pending >= MAX_ROUND_CONNECTIONS || !round.contacted.insert(address) {
            return;
        }
        round.pending += 1;
        let connector =
            if round.purpose == Purpose::Periodic { &self.far_connector } else { &self.connector };
        let (connector, keyring) = (connector.clone(), self.keyring.clone());
        let (request, full_state) = (Arc::clone(&round.request), Arc::clone(&round.full_state));
        sync.tasks.spawn(async move {
            let outcome =
                call_member(&connector, address, &request, Some(&full_state), &keyring, SESSION_TIMEOUT)
                    .await;
            TaskResult::PushPull(Box::new(outcome))
        });
    }

    /// Processes the result of a task.
    pub(super) fn on_task_done(&mut self, result: TaskResult) {
        match result {
            TaskResult::Nothing => {}
            TaskResult::Called(call, outcome) => self.finish_call(&call, *outcome),
            TaskResult::Vouched(id, word) => self.finish_question(id, word),
            TaskResult::Remembered => self.remembered_revision = Some(0),
            TaskResult::AddressesStored(revision) => self.addresses_revision = Some(revision),
            TaskResult::Resolved(found) => self.resolved(found),
            TaskResult::PushPull(outcome) => self.on_push_pull(*outcome),
            TaskResult::Ordered(outcome) => self.finish_keyring_order(outcome),
            TaskResult::Exchanged { address, has_answered } => self.on_exchanged(address, has_answered),
            TaskResult::Challenged(challenge) => self.finish_challenge(*challenge),
            TaskResult::Compared(meeting) => self.finish_comparison(meeting),
        }
    }

    fn resolved(&mut self, resolved: Result<Vec<SocketAddr>, String>) {
        self.peer_sync.is_own_seed |=
            resolved.as_ref().is_ok_and(|found| found.contains(&self.peer_sync.own));
        if let Some(round) = &mut self.peer_sync.round {
            round.lookups = round.lookups.saturating_sub(1);
            round.has_other_seed |= resolved.as_deref() != Ok(&[self.peer_sync.own]);
        }
        match resolved {
            Ok(addresses) => addresses
                .into_iter()
                .take(MAX_SEED_ADDRESSES)
                .for_each(|address| self.start_push_pull(address)),
            Err(reason) => {
                if let Some(round) = &mut self.peer_sync.round {
                    round.failures.push(reason);
                    round.obstacles.push(JoinObstacle::Other);
                }
            }
        }
        self.finish_pending();
    }

    fn on_push_pull(&mut self, outcome: Result<PeerResponse, CallError>) {
        match outcome.and_then(|response| self.process_response(response).map_err(CallError::Refused)) {
            Ok(()) => {
                self.journal.metrics.record_push_pull(PushPullResult::Ok);
                self.record_success();
            }
            Err(error) => self.record_failure(&error),
        }
        self.finish_pending();
    }

    /// Records a successful state exchange.
    fn record_success(&mut self) {
        if !std::mem::replace(&mut self.peer_sync.has_synced, true) {
            self.introduce();
        }
        let Some(round) = &mut self.peer_sync.round else { return };
        if std::mem::replace(&mut round.succeeded, true) || round.purpose != Purpose::Join {
            return;
        }
        self.journal.metrics.record_join(JoinResult::Ok);
        self.dirty |= self.peer_sync.join_problem.take().is_some();
        self.peer_sync.join_obstacle = JoinObstacle::Other;
        self.peer_sync.join.failures = 0;
        if !std::mem::replace(&mut self.peer_sync.has_joined, true) {
            tracing::info!(members = self.machine.num_peers() + 1, "joined the mesh");
        }
    }

    fn record_failure(&mut self, error: &CallError) {
        self.journal.metrics.record_push_pull(push_pull_result(error));
        self.learn_from_refusal(error);
        if let CallError::NameTaken(address) = error {
            self.compare_with(*address);
            self.journal.metrics.record_conflict();
            tracing::error!(node = %self.machine.own_record().facts.node, %error, "node name is already in use in the mesh (mesh.node)");
        }
        let Some(round) = &mut self.peer_sync.round else { return };
        round.result = match error {
            CallError::NameTaken(_) => JoinResult::Conflict,
            CallError::Refused(_)
            | CallError::Decrypt(_)
            | CallError::Tls(..)
            | CallError::Closed
            | CallError::KeyReplaced(_)
            | CallError::KeyWithheld(..) => JoinResult::Refused,
            _ if round.result == JoinResult::Unresolved => JoinResult::Unreachable,
            _ => round.result,
        };
        round.obstacles.push(obstacle_of(error));
        round.failures.push(match error {
            CallError::Tls(TlsRefusal::Revoked, _) => {
                "a member that it has contacted was removed or revoked".to_owned()
            }
            _ => error.to_string(),
        });
    }

    /// Counts a finished connection or look-up of the round.
    fn finish_pending(&mut self) {
        self.peer_sync.round.iter_mut().for_each(|round| round.pending = round.pending.saturating_sub(1));
        self.finish_round_if_done();
    }

    /// Ends the round when nothing is pending.
    fn finish_round_if_done(&mut self) {
        let Some(Round { purpose, succeeded, has_other_seed, result, mut failures, obstacles, .. }) =
            self.peer_sync.round.take_if(|round| round.pending == 0)
        else {
            return;
        };
        failures.sort_unstable();
        failures.dedup();
        if purpose != Purpose::Join || succeeded {
            if !failures.is_empty() {
                tracing::debug!(reason = %failures.join("; "), "gossip state exchange with a member failed");
            }
            return;
        }
        self.journal.metrics.record_join(result);
        let sync = &mut self.peer_sync;
        self.dirty |= sync.last_join.replace(result) != Some(result);
        let delay = JOIN_BACKOFF.jittered(sync.join.failures, 0.75..1.25, sync.rng.f64());
        sync.join.at = clock::now().after(delay);
        sync.join.failures = sync.join.failures.saturating_add(1);
        // The first member of a mesh has no problem if those that it remembers are gone.
        if !has_other_seed && !sync.has_synced && result != JoinResult::Conflict {
            failures.clear();
        }
        // No failure: the only seed is this node itself, which therefore is the first member.
        let problem = failures.join("; ");
        if !problem.is_empty() && sync.join_problem.as_deref() != Some(&problem) {
            tracing::warn!(reason = %problem, "cannot join the mesh; retrying");
            sync.join_problem = Some(problem.into());
            sync.join_obstacle = main_obstacle(&obstacles);
            self.dirty = true;
        }
    }
}

fn obstacle_of(error: &CallError) -> JoinObstacle {
    match error {
        CallError::Unreachable(_) | CallError::Tls(TlsRefusal::Revoked, _) => JoinObstacle::SeedsAbsent,
        CallError::KeyReplaced(_) | CallError::KeyWithheld(_) => JoinObstacle::KeyReplaced,
        CallError::Tls(..)
        | CallError::TimedOut(_)
        | CallError::Io(_)
        | CallError::Decrypt(_)
        | CallError::Closed
        | CallError::Protocol
        | CallError::Refused(_)
        | CallError::NameTaken(_) => JoinObstacle::Other,
    }
}

/// What the failures of one round amount to.
fn main_obstacle(obstacles: &[JoinObstacle]) -> JoinObstacle {
    let by_weight = [JoinObstacle::KeyReplaced, JoinObstacle::Other, JoinObstacle::SeedsAbsent];
    by_weight.into_iter().find(|one| obstacles.contains(one)).unwrap_or_default()
}

fn push_pull_result(error: &CallError) -> PushPullResult {
    match error {
        CallError::Unreachable(_) | CallError::Io(_) => PushPullResult::Unreachable,
        CallError::TimedOut(_) => PushPullResult::Timeout,
        CallError::Refused(_)
        | CallError::NameTaken(_)
        | CallError::Tls(..)
        | CallError::Closed
        | CallError::KeyReplaced(_)
        | CallError::KeyWithheld(..) => PushPullResult::Refused,
        CallError::Decrypt(_) | CallError::Protocol => PushPullResult::Malformed,
    }
}

/// Sends a request to which the member responds with its description. If it responds that the states differ, they are
/// exchanged with the request `full_state`.
pub(super) async fn call_member(
    connector: &MemberConnector,
    address: SocketAddr,
    request: &SyncRequest,
    full_state: Option<&SyncRequest>,
    keyring: &Keyring,
    time_limit: Duration,
) -> Result<PeerResponse, CallError> {
    let call = async {
        let mut session = connector.connect(address).await?;
        let (info, state) = match (session.request(request, keyring).await?, full_state) {
            (SyncReply::Hello(info), None) | (SyncReply::Same(info), Some(_)) => (info, None),
            (SyncReply::Different(_), Some(full_state)) => {
                match session.request(full_state, keyring).await? {
                    SyncReply::Everything(info, state) => (info, Some(state)),
                    _ => return Err(CallError::Protocol),
                }
            }
            _ => return Err(CallError::Protocol),
        };
        Ok(PeerResponse::on(session, address, info, state))
    };
    timeout(time_limit, call).await.unwrap_or(Err(CallError::TimedOut(time_limit)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seeds_are_absent_only_if_all_are_and_one_word_of_a_replaced_key_is_enough() {
        let [down, revoked, closed] = [
            CallError::Unreachable(String::new()),
            CallError::Tls(TlsRefusal::Revoked, String::new()),
            CallError::Closed,
        ]
        .map(|error| obstacle_of(&error));
        assert_eq!(main_obstacle(&[down, revoked]), JoinObstacle::SeedsAbsent);
        assert_eq!(main_obstacle(&[down, closed]), JoinObstacle::Other);
        assert_eq!(main_obstacle(&[down, closed, JoinObstacle::KeyReplaced]), JoinObstacle::KeyReplaced);
    }

    #[tokio::test]
    async fn a_timeout_names_the_limit_that_has_passed() {
        let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let connector = MemberConnector::plain("shop");
        let keyring = Keyring::new(crate::GossipKey::parse(&"ab".repeat(32)).unwrap());
        let request = SyncRequest::Keyring(crate::connection::KeyChange::Use(1));
        let (address, limit) = (silent.local_addr().unwrap(), Duration::from_millis(25));
        let result = call_member(&connector, address, &request, None, &keyring, limit).await;
        assert_eq!(result.err().unwrap().to_string(), "timed out after 25ms");
    }
}
