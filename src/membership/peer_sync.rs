//! Outgoing connections of a member: to seeds until it has joined, periodically to a random member for a state
//! exchange, to members that have not proved their identity, and to members that no longer know this node. The driver
//! processes the results one at a time. `requests.rs` handles incoming connections.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::Future,
    net::SocketAddr,
    pin::Pin,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use tokio::{sync::oneshot, task::JoinSet, time::timeout};

use super::{
    KeyringReport, MemberId, MemberState, Params, Seed,
    connection::{CallError, LIMIT, MemberConnector, MemberInfo, Question, SyncReply},
    core::{encryption::Keyring, packet::Knowledge, tuning::Tuning},
    driver::Driver,
};
use crate::{
    rt::{clock, random},
    telemetry::metrics::{GossipDrop, GossipKind, GossipSide, JoinResult, PushPullResult},
    types::Mono,
};

/// First wait after a failed attempt to join; doubles up to the maximum.
const JOIN_AFTER: Duration = Duration::from_millis(500);
const JOIN_AFTER_AT_MOST: Duration = Duration::from_secs(10);
/// Interval in which seeds that are not live members are contacted, so that two parts of a split mesh find each other.
const SEEDS_AFTER: Duration = Duration::from_secs(15);
/// Interval of the check for missing facts. If some are missing twice in a row, the packets with them were lost, and
/// this node starts a state exchange at once.
const GAPS_AFTER: Duration = Duration::from_secs(2);
/// First wait before a member is asked for its identity again; doubles up to the maximum.
const PROOF_AFTER: Duration = Duration::from_secs(1);
const PROOF_AFTER_AT_MOST: Duration = Duration::from_secs(30);
/// Minimum interval between connections to a member that does not know this node.
const GREETED_AFTER: Duration = Duration::from_millis(500);
/// Interval of connections to the servers of the store while all of them are dead. Starts with the first value and
/// grows to an eighth of the time since they died, up to the second.
const SOUGHT_AFTER: Duration = Duration::from_secs(1);
const SOUGHT_AFTER_AT_MOST: Duration = Duration::from_secs(15);
/// Maximum number of concurrent identity checks.
const PROOFS_AT_ONCE: usize = 8;
/// Maximum number of addresses per seed.
const ADDRESSES: usize = 16;
/// Maximum number of connections in one round, for all seeds together.
const CALLS: usize = 64;

/// Resolves the addresses of a seed; the error is the complete reason.
pub type Lookup =
    Arc<dyn Fn(Seed) -> Pin<Box<dyn Future<Output = Result<Vec<SocketAddr>, String>> + Send>> + Send + Sync>;

/// Result of a background task.
pub(super) enum TaskResult {
    /// The addresses of a seed were resolved for the current round.
    Found(Result<Vec<SocketAddr>, String>),
    /// A state exchange of the current round has ended.
    Called(Box<Result<Heard, CallError>>),
    /// An identity check has ended.
    Met { id: MemberId, outcome: Box<Result<Heard, CallError>> },
    /// All members were asked to change the keyring.
    Told {
        report: KeyringReport,
        cards: Vec<Heard>,
        answer: oneshot::Sender<Result<KeyringReport, super::KeyringError>>,
    },
    /// No result.
    Nothing,
}

/// Purpose of a state exchange.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Join the mesh.
    Join,
    /// Check whether seeds that are not live members belong to another part of the mesh.
    Seeds,
    /// Periodic exchange.
    Compare,
}

/// A round of concurrent state exchanges, so that one slow member does not delay others.
pub(super) struct Round {
    purpose: Purpose,
    question: Arc<Question>,
    everything: Arc<Question>,
    /// Addresses that were contacted, or need not be.
    called: BTreeSet<SocketAddr>,
    /// Number of pending connections and look-ups.
    left: usize,
    in_touch: bool,
    /// Metrics result of the last failure.
    result: JoinResult,
    failures: Vec<String>,
}

/// The response of a member.
pub(super) struct Heard {
    pub(super) card: MemberInfo,
    /// The service that the member has proved.
    pub(super) service: Option<Arc<str>>,
    pub(super) knowledge: Option<Knowledge>,
    pub(super) bytes: (usize, usize),
}

/// Time of the next attempt.
#[derive(Clone, Copy, Debug)]
struct Again {
    at: Mono,
    wait: Duration,
}

/// Periodic tasks beside the protocol.
pub(super) struct PeerSync {
    pub(super) tasks: JoinSet<TaskResult>,
    lookup: Lookup,
    seeds: Vec<Seed>,
    own: SocketAddr,
    tuning: Tuning,
    rng: fastrand::Rng,
    join: Again,
    pub(super) round: Option<Round>,
    next_seeds: Mono,
    next_compare: Mono,
    proofs: BTreeMap<MemberId, Again>,
    asking: BTreeSet<MemberId>,
    pub(super) join_problem: Option<Arc<str>>,
    /// A full state exchange with another member has taken place.
    pub(super) has_compared: bool,
    has_joined: bool,
    next_gaps: Mono,
    had_gaps: bool,
    /// Members that do not know this node.
    strangers: Arc<Mutex<BTreeSet<MemberId>>>,
    /// Those of them to which it has connected recently.
    greeted: BTreeMap<MemberId, Mono>,
    /// When it last connected to the servers of the store.
    sought: Mono,
}

impl PeerSync {
    pub(super) fn new(
        lookup: Lookup,
        params: &Params,
        own: SocketAddr,
        tuning: Tuning,
        strangers: Arc<Mutex<BTreeSet<MemberId>>>,
    ) -> Self {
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
            join: Again { at: now, wait: JOIN_AFTER },
            round: None,
            next_seeds: now.after(SEEDS_AFTER),
            next_compare: now.after(first),
            proofs: BTreeMap::new(),
            asking: BTreeSet::new(),
            join_problem: None,
            has_compared: false,
            has_joined: false,
            next_gaps: now.after(GAPS_AFTER),
            had_gaps: false,
            strangers,
            greeted: BTreeMap::new(),
            sought: Mono::ZERO,
        }
    }
}

impl Driver {
    /// Starts the tasks that are due.
    pub(super) fn start_due_tasks(&mut self) {
        let now = clock::now();
        let others = self.machine.others();
        let errands = &mut self.errands;
        let mut is_gap = false;
        if errands.next_gaps <= now {
            errands.next_gaps = now.after(GAPS_AFTER);
            is_gap = std::mem::replace(&mut errands.had_gaps, self.machine.has_gaps()) && errands.had_gaps;
        }
        if errands.round.is_none() {
            // Gossip may arrive first, but it lacks facts that were published long ago.
            let is_out = others == 0 || !(errands.has_compared || errands.seeds.is_empty());
            // A restarted node without seeds is found by others, and needs their facts just as soon.
            let is_found = errands.seeds.is_empty()
                && !errands.has_compared
                && errands.join.at <= now
                && self.machine.has_gaps();
            let mut lost: Vec<SocketAddr> =
                if is_out { self.machine.roster.lost().collect() } else { Vec::new() };
            if is_out && errands.join.at <= now && !(errands.seeds.is_empty() && lost.is_empty()) {
                // A random selection, since some may have been gone for hours.
                errands.rng.shuffle(&mut lost);
                lost.truncate(ADDRESSES);
                let seeds =
                    errands.seeds.iter().cloned().chain(lost.into_iter().map(Seed::Address)).collect();
                self.compare(Purpose::Join, seeds);
            } else if others > 0 && errands.next_seeds <= now {
                errands.next_seeds = now.after(SEEDS_AFTER);
                let seeds = errands.seeds.clone();
                if !seeds.is_empty() {
                    self.compare(Purpose::Seeds, seeds);
                }
            } else if others > 0 && (errands.next_compare <= now || is_gap || is_found) {
                if is_found {
                    errands.join.at = now.after(JOIN_AFTER);
                }
                let interval = errands.tuning.push_pull(others + 1);
                errands.next_compare = now.after(interval.mul_f64(0.9 + 0.2 * errands.rng.f64()));
                if let Some((_, address)) = self.machine.companion() {
                    self.compare(Purpose::Compare, vec![Seed::Address(address)]);
                }
            }
        }
        self.ask_for_proof(now);
    }

    fn ask_for_proof(&mut self, now: Mono) {
        let unconfirmed = self.machine.roster.unconfirmed();
        let wanted: Vec<(MemberId, SocketAddr)> = unconfirmed
            .filter(|(id, _)| !self.errands.asking.contains(id))
            .filter(|(id, _)| self.errands.proofs.get(id).is_none_or(|again| again.at <= now))
            .take(PROOFS_AT_ONCE.saturating_sub(self.errands.asking.len()))
            .collect();
        for (id, address) in wanted {
            let greeting = self.greet(address);
            self.errands.asking.insert(id);
            self.errands
                .tasks
                .spawn(async move { TaskResult::Met { id, outcome: Box::new(greeting.await) } });
        }
    }

    /// Exchanges descriptions with the member at `address`.
    fn greet(&self, address: SocketAddr) -> impl Future<Output = Result<Heard, CallError>> + Send + use<> {
        let question = Question::Hello(self.machine.own_info());
        let (line, keyring) = (self.line.clone(), self.keyring.clone());
        async move { ask(&line, address, &question, None, &keyring, LIMIT).await }
    }

    /// Connects to members that do not know this node, which happens when all members that had verified it were
    /// restarted at once; and to the servers of the store if all of them are dead.
    pub(super) fn introduce(&mut self) {
        let now = clock::now();
        self.errands.greeted.retain(|_, at| now.since(*at) < GREETED_AFTER);
        let strangers =
            std::mem::take(&mut *self.errands.strangers.lock().unwrap_or_else(PoisonError::into_inner));
        for id in strangers {
            let is_recent = self.errands.greeted.contains_key(&id);
            let Some(member) = self.machine.roster.status_of(id).filter(|_| !is_recent) else { continue };
            self.errands.greeted.insert(id, now);
            let greeting = self.greet(member.address);
            self.errands.tasks.spawn(async move {
                match greeting.await {
                    Ok(heard) => TaskResult::Met { id, outcome: Box::new(Ok(heard)) },
                    // The next rejected call adds the member again.
                    Err(_) => TaskResult::Nothing,
                }
            });
        }
        self.seek_servers(now);
    }

    /// Restarted servers only know each other. A node without another source of information has to contact them itself.
    fn seek_servers(&mut self, now: Mono) {
        let is_lost = self.machine.servers().all(|server| server.state == MemberState::Dead);
        let lost_at = self.machine.servers().map(|server| server.since).max();
        let Some(lost_at) = lost_at.filter(|_| is_lost) else { return };
        let pause = (now.since(lost_at) / 8).clamp(SOUGHT_AFTER, SOUGHT_AFTER_AT_MOST);
        if self.errands.round.is_none() && now.since(self.errands.sought) >= pause {
            self.errands.sought = now;
            let servers = self.machine.servers().map(|server| Seed::Address(server.address)).collect();
            self.compare(Purpose::Seeds, servers);
        }
    }

    fn compare(&mut self, purpose: Purpose, seeds: Vec<Seed>) {
        let (card, digest, knowledge) =
            (self.machine.own_info(), self.machine.digest(), self.machine.knowledge());
        let is_joining = purpose == Purpose::Join;
        let mut called = BTreeSet::from([self.errands.own]);
        if purpose == Purpose::Seeds {
            // Seeds that are known to be live need no connection.
            called.extend(self.machine.live_addresses());
        }
        self.errands.round = Some(Round {
            purpose,
            question: Arc::new(Question::Compare { card: card.clone(), digest, is_joining }),
            everything: Arc::new(Question::Everything(card, knowledge)),
            called,
            left: 0,
            in_touch: false,
            result: JoinResult::Unresolved,
            failures: Vec::new(),
        });
        for seed in seeds {
            match seed {
                Seed::Address(address) => self.call(address),
                named => {
                    let found = (self.errands.lookup)(named);
                    self.errands.tasks.spawn(async move { TaskResult::Found(found.await) });
                    self.errands.round.iter_mut().for_each(|round| round.left += 1);
                }
            }
        }
        self.conclude();
    }

    fn call(&mut self, address: SocketAddr) {
        let errands = &mut self.errands;
        let Some(round) = &mut errands.round else { return };
        if round.left >= CALLS || !round.called.insert(address) {
            return;
        }
        round.left += 1;
        let (line, keyring) = (self.line.clone(), self.keyring.clone());
        let (question, everything) = (Arc::clone(&round.question), Arc::clone(&round.everything));
        errands.tasks.spawn(async move {
            let called = ask(&line, address, &question, Some(&everything), &keyring, LIMIT).await;
            TaskResult::Called(Box::new(called))
        });
    }

    /// Processes the result of a task.
    pub(super) fn finished(&mut self, done: TaskResult) {
        match done {
            TaskResult::Nothing => {}
            TaskResult::Met { id, outcome } => self.met(id, *outcome),
            TaskResult::Found(found) => self.found(found),
            TaskResult::Called(outcome) => self.called(*outcome),
            TaskResult::Told { report, cards, answer } => {
                for heard in cards {
                    let _ = self.process_response(heard);
                }
                // Publish first, so that a later query of the keys includes this change.
                self.publish();
                // The client may have disconnected; the change stays in effect.
                let _ = answer.send(Ok(report));
            }
        }
    }

    fn met(&mut self, id: MemberId, outcome: Result<Heard, CallError>) {
        self.errands.asking.remove(&id);
        let why = match outcome {
            Ok(heard) if heard.card.seen.id == id => self.process_response(heard).err(),
            Ok(_) => Some("another member responded at its address".to_owned()),
            Err(error) => Some(error.to_string()),
        };
        let Some(why) = why else {
            self.errands.proofs.remove(&id);
            return;
        };
        let now = clock::now();
        let before = self.errands.proofs.get(&id).map(|again| again.wait);
        let wait = before.map_or(PROOF_AFTER, |wait| (wait * 2).min(PROOF_AFTER_AT_MOST));
        if before.is_none() {
            let node = super::journal::name(id, &self.machine);
            tracing::warn!(%node, reason = %why, "member has not proved its identity; not sending requests to it");
        }
        self.errands.proofs.retain(|id, _| self.machine.state(*id).is_some());
        self.errands.proofs.insert(id, Again { at: now.after(wait), wait });
    }

    fn found(&mut self, found: Result<Vec<SocketAddr>, String>) {
        match found {
            Ok(addresses) => addresses.into_iter().take(ADDRESSES).for_each(|address| self.call(address)),
            Err(reason) => {
                self.errands.round.iter_mut().for_each(|round| round.failures.push(reason.clone()));
            }
        }
        self.returned();
    }

    fn called(&mut self, outcome: Result<Heard, CallError>) {
        match outcome.and_then(|heard| self.process_response(heard).map_err(CallError::Refused)) {
            Ok(()) => {
                self.journal.metrics.push_pulled(PushPullResult::Ok);
                self.in_touch();
            }
            Err(error) => self.failed(&error),
        }
        self.returned();
    }

    /// Records a successful state exchange.
    fn in_touch(&mut self) {
        self.errands.has_compared = true;
        let Some(round) = &mut self.errands.round else { return };
        if std::mem::replace(&mut round.in_touch, true) || round.purpose != Purpose::Join {
            return;
        }
        self.journal.metrics.joined(JoinResult::Ok);
        self.dirty |= self.errands.join_problem.take().is_some();
        self.errands.join.wait = JOIN_AFTER;
        if !std::mem::replace(&mut self.errands.has_joined, true) {
            tracing::info!(members = self.machine.others() + 1, "joined the mesh");
        }
    }

    fn failed(&mut self, error: &CallError) {
        self.journal.metrics.push_pulled(pushed(error));
        if matches!(error, CallError::NameTaken(_)) {
            self.journal.metrics.conflicted();
            tracing::error!(node = %self.machine.own().facts.node, %error, "node name is already in use in the mesh (mesh.node)");
        }
        let Some(round) = &mut self.errands.round else { return };
        round.result = match error {
            CallError::NameTaken(_) => JoinResult::Conflict,
            CallError::Refused(_) | CallError::Sealed(_) | CallError::Tls(_) | CallError::HungUp => {
                JoinResult::Refused
            }
            _ if round.result == JoinResult::Unresolved => JoinResult::Unreachable,
            _ => round.result,
        };
        round.failures.push(error.to_string());
    }

    /// Counts a finished connection or look-up of the round.
    fn returned(&mut self) {
        self.errands.round.iter_mut().for_each(|round| round.left = round.left.saturating_sub(1));
        self.conclude();
    }

    /// Ends the round when nothing is pending.
    fn conclude(&mut self) {
        let Some(Round { purpose, in_touch, result, mut failures, .. }) =
            self.errands.round.take_if(|round| round.left == 0)
        else {
            return;
        };
        failures.sort_unstable();
        failures.dedup();
        if purpose != Purpose::Join || in_touch {
            if !failures.is_empty() {
                tracing::debug!(reason = %failures.join("; "), "gossip state exchange with a member failed");
            }
            return;
        }
        self.journal.metrics.joined(result);
        let errands = &mut self.errands;
        let wait = errands.join.wait.mul_f64(0.75 + 0.5 * errands.rng.f64());
        errands.join.at = clock::now().after(wait);
        errands.join.wait = (errands.join.wait * 2).min(JOIN_AFTER_AT_MOST);
        // No failure: the only seed is this node itself, which therefore is the first member.
        let problem = failures.join("; ");
        if !problem.is_empty() && errands.join_problem.as_deref() != Some(&problem) {
            tracing::warn!(reason = %problem, "cannot join the mesh; retrying");
            errands.join_problem = Some(problem.into());
            self.dirty = true;
        }
    }

    /// Verifies the identity of a member and processes its response.
    fn process_response(&mut self, heard: Heard) -> Result<(), String> {
        let Heard { card, service, knowledge, bytes } = heard;
        self.journal.metrics.message(GossipKind::PushPull, GossipSide::Sent, bytes.0);
        self.journal.metrics.message(GossipKind::PushPull, GossipSide::Received, bytes.1);
        self.prove(&card, service.as_deref())?;
        let (now, id) = (clock::now(), card.seen.id);
        if let Some(knowledge) = knowledge {
            if !knowledge.is_plausible() {
                self.journal.metrics.dropped(GossipDrop::Size);
                return Err("too many members in the response".to_owned());
            }
            self.machine.merge(knowledge, id, now);
        }
        self.machine.record_verified(&card.seen, card.record, now);
        self.dirty = true;
        Ok(())
    }

    /// Checks whether the description of a member matches the service that it has proved.
    pub(super) fn prove(&self, card: &MemberInfo, service: Option<&str>) -> Result<(), String> {
        let facts = &card.record.facts;
        if card.seen.id != card.record.id || card.seen.generation != card.record.generation {
            return Err("inconsistent description".to_owned());
        }
        if card.seen.id == self.machine.own().id {
            return Err("duplicate node ID: mesh.data_dir was copied between two nodes".to_owned());
        }
        if self.line.mesh.is_some() && service != Some(&*facts.service) {
            let proved = service.unwrap_or("-");
            return Err(format!(
                "the certificate is for the service `{proved}`, but the member claims `{}`",
                facts.service
            ));
        }
        Ok(())
    }
}

fn pushed(error: &CallError) -> PushPullResult {
    match error {
        CallError::Unreachable(_) | CallError::Broken(_) => PushPullResult::Unreachable,
        CallError::Late => PushPullResult::Timeout,
        CallError::Refused(_) | CallError::NameTaken(_) | CallError::Tls(_) | CallError::HungUp => {
            PushPullResult::Refused
        }
        CallError::Sealed(_) | CallError::Nonsense => PushPullResult::Malformed,
    }
}

/// Sends a request to which the member responds with its description. If it responds that the states differ, they are
/// exchanged with the request `everything`.
pub(super) async fn ask(
    line: &MemberConnector,
    address: SocketAddr,
    question: &Question,
    everything: Option<&Question>,
    keyring: &Keyring,
    limit: Duration,
) -> Result<Heard, CallError> {
    let call = async {
        let mut session = line.call(address).await?;
        let (card, knowledge) = match (session.ask(question, keyring).await?, everything) {
            (SyncReply::Hello(card), None) | (SyncReply::Same(card), Some(_)) => (card, None),
            (SyncReply::Different(_), Some(everything)) => match session.ask(everything, keyring).await? {
                SyncReply::Everything(card, knowledge) => (card, Some(knowledge)),
                _ => return Err(CallError::Nonsense),
            },
            _ => return Err(CallError::Nonsense),
        };
        Ok(Heard { card, service: session.service.clone(), knowledge, bytes: session.bytes })
    };
    timeout(limit, call).await.unwrap_or(Err(CallError::Late))
}
