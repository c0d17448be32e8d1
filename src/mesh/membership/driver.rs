//! Runs one member: handles its sockets and timers, and publishes its view of the mesh. `core` makes the decisions, and
//! `connection.rs` has the TCP connections.

mod calls;
mod exchanges;
mod key_rotation;
mod notices;
mod own_address;
mod requests;
mod response;
mod start;
mod tasks;
mod trust_sync;
mod twins;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::{Duration, SystemTime},
};

use tokio::{
    net::UdpSocket,
    sync::{mpsc, watch},
    task::JoinSet,
    time::{Interval, sleep, sleep_until},
};

use super::{
    Facts, GossipKeyUsage, JoinObstacle, JoinState, KeyringRequest, Lookup, MemberId, MembershipView, Needs,
    UdpTest,
    connection::{MemberConnector, MemberInfo, SessionLimiter},
    core::{
        calls_tag::with_calls,
        encryption::{Keyring, MAX_SEALED, Opener, Sealer},
        joining::Joining,
        machine::{Event, Machine, Output},
        names::Certified,
        outcasts::Outcasts,
        packet,
        twins::Twins,
    },
    data_dir::{DataDir, NodeGeneration},
    event_log::EventLog,
    queries::Handover,
    remembered::Remembered,
};
use notices::Notices;
use outrigger_identity::CertificateInfo;
use outrigger_net::Stream;
use outrigger_rt::{DrainWatch, Phase, clock};
use outrigger_telemetry::metrics::{GossipDrop, GossipKind, GossipSide};
use outrigger_trust::Trust;
use outrigger_types::Mono;
use own_address::AddressWatch;
use requests::{InboundRequest, SessionOutcome, serve_session};
pub use start::{Membership, StartError};
use tasks::TaskResult;
use trust_sync::{TrustSync, is_certified, lazy_contacts};

/// Maximum number of packets that are read in a row.
const MAX_READ_BATCH: usize = 256;
/// Minimum interval between updates of the view, and what each member adds to it, because their cost grows with the members.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
const PUBLISH_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(2);
const MAX_PUBLISH_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the periodic tasks beside the protocol; they also run after each change of members. Long enough to make
/// an idle mesh cheap.
const TICK: Duration = Duration::from_millis(250);
/// Number of ticks after which the view follows the time: round trips, penalties and overdue restarts. It grows by one for
/// some members, up to the second value.
const REFRESH_TICKS: [u32; 2] = [4, 16];
const MEMBERS_PER_REFRESH_TICK: usize = 16;
/// Members and their addresses are stored at each tick, and one tick less often for this many members, because the work grows with them.
const MEMBERS_PER_STORE_TICK: usize = 32;
/// Number of ticks after which a member that announces another name is asked for its certificate, which may have that name by now.
const NAME_CHECK_TICKS: u32 = 80;
/// Number of leave messages, and the pause between them.
const LEAVE_REPEATS: u32 = 4;
const LEAVE_INTERVAL: Duration = Duration::from_millis(100);

/// The driver's part in queries.
struct QueryLink {
    keyring: watch::Sender<Keyring>,
    own: watch::Sender<Option<MemberInfo>>,
    /// While it is full, connections wait. Closed until [`Membership::query_server`] is called.
    admitted: mpsc::Sender<Handover>,
}

/// See [`crate::Handle::certificate_of`].
type Certificates = Arc<Mutex<BTreeMap<MemberId, Arc<CertificateInfo>>>>;

/// A running member.
struct Driver {
    machine: Machine,
    joining: Joining,
    twins: Twins,
    outcasts: Outcasts,
    operators: outrigger_identity::operators::Operators,
    certificates: Certificates,
    /// Whether several members were silent when the view was published. Otherwise a packet causes no search through the members.
    may_miss_several: bool,
    sealer: Sealer,
    opener: Opener,
    keyring: Keyring,
    data_dir: Arc<DataDir>,
    remembered: Remembered,
    trust_sync: TrustSync,
    /// The revision of the view that `remembered` has seen; `None` while it is being written.
    remembered_revision: Option<u64>,
    /// The same for the addresses of members.
    addresses_revision: Option<u64>,
    udp: UdpSocket,
    udp_test: UdpTest,
    journal: EventLog,
    connector: MemberConnector,
    /// The same with detours through the servers.
    far_connector: MemberConnector,
    /// `None` to follow all members.
    needs: watch::Sender<Option<Needs>>,
    lookup: Lookup,
    tasks: JoinSet<TaskResult>,
    /// Members that somebody wants checked.
    requested: watch::Sender<BTreeSet<MemberId>>,
    /// Whether somebody waits for the checks that run.
    are_checks_awaited: bool,
    sessions: JoinSet<SessionOutcome>,
    limiter: SessionLimiter,
    requests_tx: mpsc::Sender<InboundRequest>,
    local_facts: watch::Receiver<Facts>,
    notices: Notices,
    queries: QueryLink,
    /// The facts of this node will not change any more.
    facts_closed: bool,
    view: watch::Sender<Arc<MembershipView>>,
    keys: watch::Sender<Arc<Vec<GossipKeyUsage>>>,
    /// The view may have changed.
    dirty: bool,
    ticks: u32,
    persisted_generation: u64,
    published_at: Mono,
    accept_after: Mono,
    /// The advertised address, if this machine does not have it and no member has reached it yet. It may be a mistake,
    /// which exchanges that this node begins do not reveal.
    unreached: Option<SocketAddr>,
    addresses: AddressWatch,
}

impl Driver {
    async fn run(
        mut self,
        tcp: tokio::net::TcpListener,
        mut requests: mpsc::Receiver<InboundRequest>,
        mut commands: mpsc::Receiver<KeyringRequest>,
        mut ticks: Interval,
        mut drain: DrainWatch,
    ) {
        let mut buffer = vec![0; MAX_SEALED + 1];
        let (mut needs, mut requested) = (self.needs.subscribe(), self.requested.subscribe());
        self.publish_facts();
        if let Some(before) = self.remembered.own.filter(|before| *before != self.machine.address()) {
            self.compare_with(before);
        }
        loop {
            while self.flush() {
                self.start_due_tasks();
            }
            // Publishes changes soon, whatever else is due.
            let publish_at = self.dirty.then(|| self.next_publication());
            let due = self.machine.next_deadline().into_iter().chain(publish_at).min();
            tokio::select! {
                () = drain.reached(Phase::Stopped) => break,
                _ = self.udp.readable() => self.read_packets(&mut buffer),
                () = sleep_until(clock::instant(due.unwrap_or(Mono::ZERO))), if due.is_some() => {}
                accepted = tcp.accept(), if self.accept_after <= clock::now() => match accepted {
                    Ok((stream, from)) => self.admit(stream, from.ip()),
                    // Probably out of file descriptors; an immediate retry would busy-loop.
                    Err(_) => self.accept_after = clock::now().after(TICK),
                },
                Some(inbound) = requests.recv() => self.respond(inbound),
                Some(request) = self.notices.outgoing.recv() => self.send_notice(request),
                Some(joined) = self.sessions.join_next() => if let Ok(outcome) = joined {
                    self.record_session(outcome);
                },
                Some(result) = self.tasks.join_next() => if let Ok(result) = result {
                    self.on_task_done(result);
                },
                Some((order, reply)) = commands.recv() => self.run_keyring_order(order, reply),
                () = self.trust_sync.record_changed() => self.follow_record(),
                changed = self.local_facts.changed(), if !self.facts_closed => match changed {
                    Ok(()) => self.publish_facts(),
                    // The sender is gone; the last facts remain valid.
                    Err(_) => self.facts_closed = true,
                },
                Ok(()) = needs.changed() => {
                    // First, so that the members learn of their new caller during their checks.
                    self.publish_facts();
                    self.are_checks_awaited = true;
                    self.start_due_tasks();
                }
                Ok(()) = requested.changed() => {
                    self.are_checks_awaited = true;
                    self.start_due_tasks();
                }
                _ = ticks.tick() => {
                    self.tick();
                    if let slowdown @ 2.. = self.machine.slowdown() {
                        ticks.reset_after(TICK * slowdown);
                    }
                }
            }
            let now = clock::now();
            if self.machine.next_deadline().is_some_and(|due| due <= now) {
                // Process packets that arrived in time before members are declared dead.
                self.read_packets(&mut buffer);
                self.machine.advance(clock::now());
            }
        }
        // Members that connect now need not wait for the exit.
        drop((tcp, requests));
        self.leave(&mut buffer).await;
    }

    /// Reads the received packets.
    fn read_packets(&mut self, buffer: &mut [u8]) {
        for _ in 0..MAX_READ_BATCH {
            // May also report errors of earlier packets, such as an unreachable port; they do not concern this one.
            let (length, source) = match self.udp.try_recv_from(buffer) {
                Ok(received) => received,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
                Err(_) => continue,
            };
            self.journal.metrics.record_message(GossipKind::Udp, GossipSide::Received, length);
            match self.opener.open(&buffer[..length], &self.keyring) {
                Ok(_) if self.twins.is_copy() => {}
                Ok((sender, packet)) => {
                    self.dirty |= self.unreached.take().is_some() || self.view.borrow().hears_nobody;
                    let now = clock::now();
                    let misses_several = self.may_miss_several && self.view.borrow().misses_several(now);
                    self.udp_test.record_packet(sender, now);
                    self.note_packet(sender, packet::trust_digest(&packet));
                    if self.machine.receive(sender, &packet, clock::now()).is_err() {
                        self.journal.metrics.record_drop(GossipDrop::Decode);
                    }
                    self.machine.hear(sender, source.ip(), misses_several, now);
                }
                Err(reason) => self.journal.count_drop(reason),
            }
        }
    }

    /// Sends the outputs of the state machine, logs its events and publishes changes. Returns whether members have
    /// changed.
    fn flush(&mut self) -> bool {
        let mut has_changed = false;
        self.record_generation();
        for output in self.machine.take_outputs() {
            match output {
                // Not even its leave, which would end the original for the others.
                _ if self.twins.is_copy() => {}
                Output::Send { to, packet } => self.send_packet(&packet, to),
                Output::Call(call) => self.start_call(call),
                Output::AskServers(id, ip) => self.ask_servers(id, ip),
                Output::Event(event) => {
                    has_changed |= matches!(event, Event::Member { .. } | Event::Fact { .. });
                    self.dirty |= !matches!(event, Event::ProbeAcked(_)) || self.shows_failed_probes();
                    self.journal.record(&event, &self.machine, clock::wall());
                    if let Event::DuplicateId(address) = event {
                        self.compare_with(address);
                    }
                }
            }
        }
        let now = clock::now();
        if self.dirty && now >= self.next_publication() {
            (self.dirty, self.published_at) = (false, now);
            self.publish();
        }
        has_changed
    }

    /// Otherwise an answered probe changes only a round trip, for which the view is not built again.
    fn shows_failed_probes(&self) -> bool {
        let view = self.view.borrow();
        view.health_score > 0 || !view.unanswered.is_empty()
    }

    fn next_publication(&self) -> Mono {
        let interval = PUBLISH_INTERVAL + PUBLISH_INTERVAL_PER_MEMBER * self.machine.num_peers() as u32;
        self.published_at.after(interval.min(MAX_PUBLISH_INTERVAL) * self.machine.slowdown())
    }

    fn send_packet(&mut self, packet: &[u8], to: SocketAddr) {
        let sealed = self.sealer.seal(packet, &self.keyring);
        // A packet that the kernel rejects counts as lost.
        if self.udp.try_send_to(&sealed, to).is_ok() {
            self.journal.metrics.record_message(GossipKind::Udp, GossipSide::Sent, sealed.len());
        }
    }

    /// Stores a new generation, and starts the packets anew: members drop those of a start that is earlier than a copy's.
    fn record_generation(&mut self) {
        let generation = self.machine.generation();
        if generation == std::mem::replace(&mut self.persisted_generation, generation) {
            return;
        }
        if !self.machine.has_next_generation() {
            tracing::error!(
                "last generation of this node was forged with a gossip key; it cannot rejoin if it is declared dead: change \
                 the gossip key, then restart this node"
            );
        }
        let (id, salt) = (self.machine.own_record().id, self.twins.salt());
        self.sealer = Sealer::new(&self.connector.cluster, id, generation, salt);
        let data_dir = Arc::clone(&self.data_dir);
        // Without it, the next start uses the current time, which is later.
        self.tasks.spawn_blocking(move || {
            if let Err(error) = data_dir.persist_node(NodeGeneration { id, generation }) {
                tracing::warn!(%error, "cannot write node state to mesh.data_dir");
            }
            TaskResult::Nothing
        });
    }

    /// The members that count now.
    fn current_view(&self) -> MembershipView {
        let now = clock::now();
        let mut view = self.machine.view(now);
        self.outcasts.mark(&mut view, &self.machine, &is_certified(&self.certificates, &self.connector), now);
        view.is_shut_out |= self.is_banned();
        view.stranding = self.missing_key(now);
        view.join_state = self.joining.state(self.remembered.addresses().next().is_some());
        if let Some((problem, obstacle)) = self.joining.problem() {
            (view.join_problem, view.join_obstacle) = (Some(Arc::clone(problem)), *obstacle);
        }
        self.twins.mark(&mut view);
        view
    }

    fn publish(&mut self) {
        self.outcasts.review(&mut self.machine, &is_certified(&self.certificates, &self.connector));
        let mut view = self.current_view();
        view.gone_addresses.clone_from(&self.addresses.gone);
        self.may_miss_several = view.misses_several(clock::now());
        if let Some(own) = self.unreached.filter(|_| view.join_state == JoinState::Joined) {
            let problem = format!(
                "no member has reached it at {own}, which is no address of this machine (mesh.advertise)"
            );
            (view.join_state, view.join_problem) = (JoinState::Trying, Some(problem.into()));
            view.join_obstacle = JoinObstacle::Other;
        }
        self.machine.complete_view(&mut view, clock::now());
        let usage = key_rotation::key_usage(&self.keyring, &view);
        if **self.keys.borrow() != usage {
            self.keys.send_replace(Arc::new(usage));
        }
        view.revision = self.view.borrow().revision;
        self.view.send_if_modified(|last| {
            let has_changed = !view.differs_only_in_round_trips(last);
            view.revision += u64::from(has_changed);
            *last = Arc::new(view);
            has_changed
        });
        self.queries.own.send_replace((!self.twins.is_copy()).then(|| self.machine.own_info()));
        self.journal.update_metrics(&self.view.borrow());
    }

    /// Publishes the current facts of this node with the services that it calls, and follows those. A server follows all.
    fn publish_facts(&mut self) {
        let facts = self.local_facts.borrow_and_update().clone();
        let needs = self.needs.borrow().clone();
        let tags = match needs.as_ref().filter(|_| !facts.is_server()) {
            Some(needs) => with_calls(&facts.tags, &needs.called_services()),
            None => facts.tags.clone(),
        };
        let before = &self.machine.own_record().facts;
        let is_urgent = (before.endpoint, before.is_draining) != (facts.endpoint, facts.is_draining);
        self.machine
            .set_facts(Facts { keys: key_ids(&self.keyring), tags, ..facts }, unix_micros(clock::wall()));
        self.follow(needs);
        self.dirty = true;
        if is_urgent {
            self.published_at = Mono::ZERO;
            self.joining.introduce(&mut self.machine);
        }
    }

    fn follow(&mut self, mut needs: Option<Needs>) {
        let certified =
            self.connector.mesh.as_ref().and_then(|mesh| Certified::of(&mesh.material().leaf.info));
        self.machine.roster.certify(self.machine.own_record().id, None, certified.clone());
        let own = &self.machine.own_record().facts;
        // With the certificate of another node, this may be a copy of it. The two only notice that when they meet.
        if let Some(needs) = needs.as_mut().filter(|_| certified.is_some_and(|given| given.node != own.node))
        {
            needs.partners.insert(Arc::clone(&own.service));
        }
        self.machine.follow(needs);
    }

    /// Skips the pause before the next view when the checks have ended that somebody waits for.
    fn publish_if_awaited(&mut self) {
        if !self.machine.is_checking() && std::mem::take(&mut self.are_checks_awaited) {
            self.published_at = Mono::ZERO;
        }
    }

    /// Handles a connection if the limits allow it; otherwise closes and counts it.
    fn admit(&mut self, stream: tokio::net::TcpStream, from: IpAddr) {
        let Some(permit) = self.limiter.try_acquire(from) else {
            self.journal.metrics.record_drop(GossipDrop::Limit);
            return;
        };
        // A failure only costs latency.
        let _ = stream.set_nodelay(true);
        let (connector, keyring, requests_tx) =
            (self.connector.clone(), self.keyring.clone(), self.requests_tx.clone());
        let queries = self.queries.admitted.clone();
        self.sessions.spawn(async move {
            let _permit = permit;
            serve_session(
                connector,
                (Stream::Tcp(stream), from.to_canonical()),
                keyring,
                requests_tx,
                queries,
            )
            .await
        });
    }

    fn tick(&mut self) {
        self.ticks = self.ticks.wrapping_add(1);
        let refresh = (self.machine.num_peers() / MEMBERS_PER_REFRESH_TICK) as u32;
        if self.ticks.is_multiple_of(refresh.clamp(REFRESH_TICKS[0], REFRESH_TICKS[1])) {
            self.udp_test.retain(|id| self.machine.state(id).is_some());
            let can_remove = self.connector.trust.as_ref().is_some_and(Trust::is_expected);
            self.machine.expire_addresses(can_remove, clock::now());
            self.dirty = true;
        }
        if self.ticks.is_multiple_of(NAME_CHECK_TICKS) {
            self.machine.request_checks(self.machine.roster.misnamed().collect::<Vec<_>>());
        }
        self.tend_twins();
        if self.twins.is_copy() {
            return;
        }
        for member in self.udp_test.tick() {
            if let Some(address) = self.machine.roster.believed_status(member).map(|status| status.address) {
                self.send_packet(&packet::with_swim(&[]), address);
            }
        }
        self.follow_address();
        if self.ticks.is_multiple_of(1 + (self.machine.num_peers() / MEMBERS_PER_STORE_TICK) as u32) {
            self.remember_members();
            self.store_addresses();
        }
        self.tend_record();
        let contacts = lazy_contacts(&self.remembered, &self.connector, &self.machine);
        self.joining.reconnect_servers(&self.machine, contacts, clock::now());
        self.start_due_tasks();
    }

    /// Stores the members for the next start, if they have changed.
    fn remember_members(&mut self) {
        let view = Arc::clone(&self.view.borrow());
        let Some(revision) = &mut self.remembered_revision else { return };
        let address = self.machine.address();
        let is_unsaved = std::mem::take(&mut self.addresses.is_unsaved);
        let has_moved = self.remembered.own.replace(address) != Some(address) || is_unsaved;
        let is_new = std::mem::replace(revision, view.revision) != view.revision;
        if !((is_new && self.remembered.update(&view)) | has_moved) {
            return;
        }
        self.remembered_revision = None;
        let (data_dir, members) = (Arc::clone(&self.data_dir), self.remembered.clone());
        self.tasks.spawn_blocking(move || {
            if let Err(error) = data_dir.persist_members(&members) {
                tracing::warn!(%error, "cannot write the members to mesh.data_dir; retrying");
            }
            TaskResult::Remembered
        });
    }

    /// Stores the addresses of strict members, if they have changed.
    fn store_addresses(&mut self) {
        let addresses = self.machine.addresses();
        let revision = addresses.revision();
        if self.addresses_revision.take_if(|stored| *stored != revision).is_none() {
            return;
        }
        let (data_dir, holdings) = (Arc::clone(&self.data_dir), addresses.stored());
        self.tasks.spawn_blocking(move || {
            if let Err(error) = data_dir.persist_addresses(&holdings) {
                tracing::error!(%error, "cannot write the addresses of members to mesh.data_dir; retrying");
            }
            TaskResult::AddressesStored(revision)
        });
    }

    /// Leaves the mesh. Sends several leave messages to different members.
    async fn leave(&mut self, buffer: &mut [u8]) {
        self.store_addresses();
        self.machine.leave(clock::now(), unix_micros(clock::wall()));
        self.flush();
        for _ in 0..LEAVE_REPEATS {
            sleep(LEAVE_INTERVAL).await;
            self.read_packets(buffer);
            self.machine.repeat_leave(clock::now());
            self.flush();
        }
    }
}

/// IDs of the keys; the first one encrypts.
fn key_ids(keyring: &Keyring) -> Vec<u32> {
    keyring.keys().map(|(id, _)| id.0).collect()
}

/// Converts to microseconds since 1970.
fn unix_micros(at: SystemTime) -> u64 {
    let since = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
