//! Runs one member: handles its sockets and timers, and publishes its view of the mesh. `core` makes the decisions,
//! `connection.rs` has the TCP connections, and `peer_sync.rs` decides when to connect to which member.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use tokio::{
    net::UdpSocket,
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::{Interval, MissedTickBehavior, interval, sleep, sleep_until},
};

use super::{
    DataDirError, Facts, GossipKeyId, GossipKeyUsage, Handle, KeyringRequest, MemberId, MembershipView,
    Params,
    connection::{MemberConnector, Question, SessionLimiter},
    core::{
        encryption::{Keyring, MAX_SEALED, Opener, Sealer},
        machine::{Event, Machine, Output, Setup},
        tuning::Tuning,
    },
    data_dir::{DataDir, NodeIncarnation},
    journal::Journal,
    peer_sync::{Lookup, PeerSync, TaskResult},
    requests::{Answered, answer},
    sockets::{Sockets, advertised},
};
use crate::{
    identity::{MeshTls, RandomError, random_bytes},
    net::{BindError, Stream},
    rt::{DrainWatch, Phase, clock, random},
    telemetry::metrics::{GossipDrop, GossipKind, GossipMetrics, GossipSide, Registry},
    types::Mono,
};

/// Maximum number of packets that are read in a row.
const READ_AT_ONCE: usize = 256;
/// Maximum number of queued requests and commands; further senders wait.
const QUEUE: usize = 64;
/// Minimum interval between updates of the view, whose cost grows with the number of members.
const PUBLISH_EVERY: Duration = Duration::from_millis(20);
/// Interval of the periodic tasks beside the protocol; they also run after each change of members. Long enough to make
/// an idle mesh cheap.
const TICK: Duration = Duration::from_millis(250);
/// Number of ticks after which displayed round-trip times are updated.
const REFRESH: u32 = 4;
/// Number of leave messages, and the pause between them.
const GOODBYES: u32 = 4;
const GOODBYE_PAUSE: Duration = Duration::from_millis(100);

/// The member cannot start; no socket stays open.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The sockets cannot be opened.
    #[error("cannot gossip (mesh.bind)")]
    Bind(#[from] BindError),
    /// The data directory cannot be used.
    #[error("cannot use the data directory (mesh.data_dir)")]
    DataDir(#[from] DataDirError),
    /// There is no address that other members could reach.
    #[error("no address of this machine is reachable by other members: set `mesh.advertise`")]
    NoAddress,
    /// The operating system provides no random numbers.
    #[error(transparent)]
    Chance(#[from] RandomError),
    /// A bug in this program.
    #[error("the TLS library rejected its configuration")]
    Tls,
    /// The runtime is shutting down.
    #[error("the process is shutting down")]
    Leaving,
}

/// A request from a connection, with the service that the client has proved, and the channel for the response.
pub(super) struct InboundRequest {
    pub(super) question: Question,
    pub(super) service: Option<Arc<str>>,
    pub(super) answer: oneshot::Sender<super::connection::SyncReply>,
}

/// A member with open sockets that is not running yet.
pub struct Membership {
    params: Params,
    home: Arc<DataDir>,
    node: NodeIncarnation,
    keyring: Keyring,
    sockets: Sockets,
    address: SocketAddr,
    line: MemberConnector,
    metrics: GossipMetrics,
    lookup: Lookup,
    chance: u32,
    view: watch::Sender<Arc<MembershipView>>,
    keys: watch::Sender<Arc<Vec<GossipKeyUsage>>>,
    orders: mpsc::Receiver<KeyringRequest>,
    handle: Handle,
}

impl Membership {
    /// Opens the sockets and the data directory. With `mesh`, members must prove their identity. `lookup` resolves the
    /// names of seeds.
    ///
    /// # Errors
    /// See [`StartError`].
    pub async fn bind(
        params: Params,
        mesh: Option<Arc<MeshTls>>,
        registry: &Arc<Registry>,
        lookup: Lookup,
    ) -> Result<Self, StartError> {
        let (directory, key) = (params.data_dir.clone(), params.key.clone());
        let fresh = MemberId(u64::from_be_bytes(random_bytes()?));
        let started = micros(clock::wall());
        let opened = tokio::task::spawn_blocking(move || {
            let home = DataDir::open(directory.as_deref())?;
            let node = home.node(fresh, started)?;
            let keyring = home.keyring(&key)?;
            Ok::<_, DataDirError>((home, node, keyring))
        });
        let (home, node, keyring) = opened.await.map_err(|_| StartError::Leaving)??;
        if keyring.find(GossipKeyId::of(&params.key)).is_none() {
            tracing::warn!(
                configured = %GossipKeyId::of(&params.key),
                primary = %keyring.primary(),
                "mesh.gossip_key is not in the keyring of mesh.data_dir; using the keyring"
            );
        }
        let sockets = Sockets::bind(params.bind)?;
        let towards = params.join.iter().find_map(|seed| match seed {
            super::Seed::Address(address) => Some(*address),
            super::Seed::Name { .. } | super::Seed::Service { .. } => None,
        });
        let address = params.advertise.or_else(|| advertised(sockets.local, towards));
        let address = address.ok_or(StartError::NoAddress)?;
        let anyone = mesh.as_ref().map(|mesh| mesh.anyone()).transpose().map_err(|_| StartError::Tls)?;
        let line = MemberConnector { cluster: Arc::clone(&params.cluster), mesh, anyone };
        let (view, seen) = watch::channel(Arc::new(MembershipView::default()));
        let (keys, known) = watch::channel(Arc::new(Vec::new()));
        let (asking, orders) = mpsc::channel(QUEUE);
        Ok(Self {
            params,
            home: Arc::new(home),
            node,
            keyring,
            sockets,
            address,
            line,
            metrics: GossipMetrics::resolve(registry),
            lookup,
            chance: u32::from_be_bytes(random_bytes()?),
            view,
            keys,
            orders,
            handle: Handle::new(seen, known, asking),
        })
    }

    /// Returns the handle for other parts of the process.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Returns the view of the mesh, with later changes.
    pub fn view(&self) -> watch::Receiver<Arc<MembershipView>> {
        self.view.subscribe()
    }

    /// The ID of this node, for the lifetime of its data directory.
    pub fn id(&self) -> MemberId {
        self.node.id
    }

    /// The gossip address of this node for other members.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Runs until the process stops, then leaves the mesh. Publishes the facts in `own`, except for the key IDs.
    pub async fn run(self, own: watch::Receiver<Facts>, drain: DrainWatch) {
        let now = clock::now();
        let rng = random::seeded(self.node.id.0);
        let tuning = Tuning::of(self.params.profile);
        let facts = Facts { keys: marks(&self.keyring), ..own.borrow().clone() };
        let setup = Setup {
            id: self.node.id,
            generation: self.node.generation,
            address: self.address,
            tuning: tuning.clone(),
            facts,
            said_at: micros(clock::wall()),
            needs_proof: self.line.mesh.is_some(),
            rng,
        };
        let (questions, asked) = mpsc::channel(QUEUE);
        let errands = PeerSync::new(self.lookup, &self.params, self.address, tuning, self.handle.strangers);
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        tracing::info!(
            node = %self.params.node,
            member = %self.node.id,
            address = %self.address,
            seeds = self.params.join.len(),
            "gossip started"
        );
        let driver = Driver {
            machine: Machine::new(setup, now),
            sealer: Sealer::new(&self.params.cluster, self.node.id, self.node.generation, self.chance),
            opener: Opener::new(&self.params.cluster),
            keyring: self.keyring,
            home: self.home,
            udp: self.sockets.udp,
            journal: Journal::new(self.metrics, self.node.id),
            line: self.line,
            errands,
            sessions: JoinSet::new(),
            seats: SessionLimiter::default(),
            questions,
            own,
            draining: false,
            is_final: false,
            view: self.view,
            keys: self.keys,
            dirty: true,
            ticks: 0,
            remembered: self.node.generation,
            published: Mono::ZERO,
            accepts_from: Mono::ZERO,
        };
        driver.run(self.sockets.tcp, asked, self.orders, ticks, drain).await;
    }
}

/// A running member.
pub(super) struct Driver {
    pub(super) machine: Machine,
    sealer: Sealer,
    opener: Opener,
    pub(super) keyring: Keyring,
    pub(super) home: Arc<DataDir>,
    udp: UdpSocket,
    pub(super) journal: Journal,
    pub(super) line: MemberConnector,
    pub(super) errands: PeerSync,
    sessions: JoinSet<Answered>,
    seats: SessionLimiter,
    questions: mpsc::Sender<InboundRequest>,
    own: watch::Receiver<Facts>,
    draining: bool,
    /// The facts of this node will not change any more.
    is_final: bool,
    view: watch::Sender<Arc<MembershipView>>,
    keys: watch::Sender<Arc<Vec<GossipKeyUsage>>>,
    /// The view may have changed.
    pub(super) dirty: bool,
    ticks: u32,
    remembered: u64,
    published: Mono,
    accepts_from: Mono,
}

impl Driver {
    async fn run(
        mut self,
        tcp: tokio::net::TcpListener,
        mut asked: mpsc::Receiver<InboundRequest>,
        mut orders: mpsc::Receiver<KeyringRequest>,
        mut ticks: Interval,
        mut drain: DrainWatch,
    ) {
        let mut buffer = vec![0; MAX_SEALED + 1];
        let mut grace = drain.clone();
        loop {
            if self.flush() {
                self.start_due_tasks();
            }
            // Publishes changes soon, whatever else is due.
            let shown = self.dirty.then(|| self.published.after(PUBLISH_EVERY));
            let due = self.machine.next_deadline().into_iter().chain(shown).min();
            tokio::select! {
                () = drain.reached(Phase::Stopped) => break,
                () = grace.reached(Phase::Grace), if !self.draining => {
                    self.draining = true;
                    self.publish_facts();
                }
                _ = self.udp.readable() => self.read(&mut buffer),
                () = sleep_until(clock::instant(due.unwrap_or(Mono::ZERO))), if due.is_some() => {}
                accepted = tcp.accept(), if self.accepts_from <= clock::now() => match accepted {
                    Ok((stream, from)) => self.admit(stream, from.ip()),
                    // Probably out of file descriptors; an immediate retry would busy-loop.
                    Err(_) => self.accepts_from = clock::now().after(TICK),
                },
                Some(asked) = asked.recv() => {
                    let answer = self.reply(asked.question, asked.service.as_deref());
                    // The client may have disconnected.
                    let _ = asked.answer.send(answer.unwrap_or_else(|rejection| *rejection));
                }
                Some(ended) = self.sessions.join_next() => if let Ok(answered) = ended {
                    self.answered(answered);
                },
                Some(done) = self.errands.tasks.join_next() => if let Ok(done) = done {
                    self.finished(done);
                },
                Some((order, answer)) = orders.recv() => self.order(&order, answer),
                changed = self.own.changed(), if !self.is_final => match changed {
                    Ok(()) => self.publish_facts(),
                    // The sender is gone; the last facts remain valid.
                    Err(_) => self.is_final = true,
                },
                _ = ticks.tick() => self.tick(),
            }
            let now = clock::now();
            if self.machine.next_deadline().is_some_and(|due| due <= now) {
                // Process packets that arrived in time before members are declared dead.
                self.read(&mut buffer);
                self.machine.advance(clock::now());
            }
        }
        self.leave(&mut buffer).await;
    }

    /// Reads the received packets.
    fn read(&mut self, buffer: &mut [u8]) {
        for _ in 0..READ_AT_ONCE {
            // May also report errors of earlier packets, such as an unreachable port; they do not concern this one.
            let length = match self.udp.try_recv_from(buffer) {
                Ok((length, _)) => length,
                Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => return,
                Err(_) => continue,
            };
            self.journal.metrics.message(GossipKind::Udp, GossipSide::Received, length);
            match self.opener.open(&buffer[..length], &self.keyring) {
                Ok((sender, packet)) => {
                    if self.machine.receive(sender, &packet, clock::now()).is_err() {
                        self.journal.metrics.dropped(GossipDrop::Decode);
                    }
                }
                Err(refused) => self.journal.dropped(refused),
            }
        }
    }

    /// Sends the outputs of the state machine, logs its events and publishes changes. Returns whether members have
    /// changed.
    fn flush(&mut self) -> bool {
        let mut is_news = false;
        for output in self.machine.outputs() {
            match output {
                Output::Send { to, packet } => {
                    let sealed = self.sealer.seal(&packet, &self.keyring);
                    // A packet that the kernel rejects counts as lost.
                    if self.udp.try_send_to(&sealed, to).is_ok() {
                        self.journal.metrics.message(GossipKind::Udp, GossipSide::Sent, sealed.len());
                    }
                }
                Output::Event(event) => {
                    is_news |= matches!(event, Event::Member { .. } | Event::Fact { .. });
                    self.dirty = true;
                    self.journal.note(&event, &self.machine, clock::wall());
                }
            }
        }
        let now = clock::now();
        if self.dirty && now.since(self.published) >= PUBLISH_EVERY {
            (self.dirty, self.published) = (false, now);
            self.publish();
        }
        let generation = self.machine.generation();
        if generation != self.remembered {
            self.remembered = generation;
            if !self.machine.has_next_generation() {
                tracing::error!(
                    "last generation of this node was forged with a gossip key; it cannot rejoin if it is declared dead: change \
                     the gossip key, then restart this node"
                );
            }
            let node = NodeIncarnation { id: self.machine.own().id, generation };
            let home = Arc::clone(&self.home);
            // Without it, the next start uses the current time, which is later.
            self.errands.tasks.spawn_blocking(move || {
                if let Err(error) = home.remember(node) {
                    tracing::warn!(%error, "cannot write node state to mesh.data_dir");
                }
                TaskResult::Nothing
            });
        }
        is_news
    }

    pub(super) fn publish(&mut self) {
        let mut view = self.machine.view(clock::now());
        view.join_problem = self.errands.join_problem.clone();
        let holders = super::rotation::holders(&self.keyring, &view);
        if **self.keys.borrow() != holders {
            self.keys.send_replace(Arc::new(holders));
        }
        view.revision = self.view.borrow().revision;
        if **self.view.borrow() != view {
            view.revision += 1;
            self.view.send_replace(Arc::new(view));
        }
        self.journal.seen(&self.view.borrow());
    }

    /// Publishes the current facts of this node.
    pub(super) fn publish_facts(&mut self) {
        let facts = self.own.borrow_and_update().clone();
        let is_draining = facts.is_draining || self.draining;
        let facts = Facts { keys: marks(&self.keyring), is_draining, ..facts };
        self.machine.set_facts(facts, micros(clock::wall()));
        self.dirty = true;
    }

    /// Handles a connection if the limits allow it; otherwise closes and counts it.
    fn admit(&mut self, stream: tokio::net::TcpStream, from: IpAddr) {
        let Some(seat) = self.seats.take(from) else {
            self.journal.metrics.dropped(GossipDrop::Limit);
            return;
        };
        // A failure only costs latency.
        let _ = stream.set_nodelay(true);
        let (line, keyring, questions) = (self.line.clone(), self.keyring.clone(), self.questions.clone());
        self.sessions.spawn(async move {
            let _seat = seat;
            answer(line, Stream::Tcp(stream), keyring, questions).await
        });
    }

    fn tick(&mut self) {
        self.ticks = self.ticks.wrapping_add(1);
        self.dirty |= self.ticks.is_multiple_of(REFRESH);
        self.introduce();
        self.start_due_tasks();
    }

    /// Leaves the mesh. Sends several leave messages to different members.
    async fn leave(&mut self, buffer: &mut [u8]) {
        self.machine.leave(clock::now(), micros(clock::wall()));
        self.flush();
        for _ in 0..GOODBYES {
            sleep(GOODBYE_PAUSE).await;
            self.read(buffer);
            self.machine.leave_again(clock::now());
            self.flush();
        }
    }
}

/// IDs of the keys; the first one encrypts.
pub(super) fn marks(keyring: &Keyring) -> Vec<u32> {
    keyring.keys().map(|(mark, _)| mark.0).collect()
}

/// Converts to microseconds since 1970.
pub(super) fn micros(at: SystemTime) -> u64 {
    let since = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_micros()).unwrap_or(u64::MAX)
}
