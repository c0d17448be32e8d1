//! One data-plane thread with its runtime, sockets and connection pools. Accepts connections; `balance` chooses their
//! worker, and `connection` and `tcp` serve them. Workers only share the snapshot cell and counters.

use std::{
    cell::{Cell, RefCell},
    io,
    net::SocketAddr,
    pin::pin,
    rc::{Rc, Weak},
    sync::{Arc, atomic::Ordering::Relaxed},
    thread,
    time::Duration,
};

use tokio::{
    net::TcpStream,
    runtime::{Builder, LocalOptions},
    sync::{mpsc, watch},
    task::JoinHandle,
};

use super::{
    balance::{ConnectionGuard, Handover, Load},
    connection, hold, reject,
    tcp::TcpListener,
};
use crate::{
    context::{
        DRAIN_TICK, Worker,
        authz_state::AuthzState,
        egress::HostAddresses,
        entry_point::{ClientGroup, EntryPoint},
        intercepted::ServerFirstDestinations,
        log_throttle::DenialLog,
        pod_watch::PodWatch,
        pressure::Pressure,
        run_claims::RunClaims,
        security::{CertificateCache, Edge, HandshakeSlots, MeshTlsAcceptor},
        sweeper::{self, PolicyChanges, Sweeper},
    },
    upstream::pool::{Pools, Quotas},
};
use outrigger_identity::{MeshTls, edge::EdgeTls};
use outrigger_net::{HeldSyn, KeptSockets, SockDiag, TcpAcceptor, descriptors};
use outrigger_rt::{DrainWatch, Phase, allocator, boxed, clock, random};
use outrigger_snapshot::{
    Clients, SnapshotCell, StartupGate, listeners::ListenersParams, recent_requests::RecentRequests,
};
use outrigger_telemetry::{
    access_log::AccessLog,
    metrics::{CallerLabel, CountedTasks, ListenerMetrics, Registry, TcpMetrics},
    spans::SpanQueue,
};
use outrigger_types::{Direction, Live};

/// During a drain without inbound connections: the application may pause for this long between two outbound requests,
const DRAIN_IDLE_TIMEOUT: Duration = Duration::from_secs(1);
/// and may start new ones for this long, so that the rest of the drain time is left for requests in progress.
const OUTBOUND_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// How often a worker with suspended accepting checks whether it may continue.
const SUSPEND_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What the data plane needs from the rest of the process.
#[derive(Clone, Debug)]
pub struct PlaneParams {
    /// Number of worker threads, at least one.
    pub workers: usize,
    /// Listeners and limits. A reload can change the limits, but not the addresses; for the named listeners see
    /// [`TcpListeners`](crate::TcpListeners).
    pub listeners: Arc<Live<ListenersParams>>,
    /// The current snapshot.
    pub snapshot: SnapshotCell,
    /// Drain signal.
    pub drain: DrainWatch,
    /// Overload protection: the actions that are active.
    pub pressure: Arc<Pressure>,
    /// Access log.
    pub access_log: AccessLog,
    /// Queue of spans.
    pub spans: SpanQueue,
    /// Claims of requests with an `Idempotency-Key`.
    pub claims: RunClaims,
    /// Metric registry.
    pub registry: Arc<Registry>,
    /// Certificates of the mesh; `None` if all traffic is plaintext.
    pub mesh: Option<Arc<MeshTls>>,
    /// Certificate of the outbound listener for clients outside of the mesh; `None` for plaintext.
    pub edge: Option<Arc<EdgeTls>>,
    /// Whether callers are admitted.
    pub gate: Arc<StartupGate>,
    /// What start and shutdown need to know about clients.
    pub clients: Arc<Clients>,
    /// Listening sockets of the previous process, and for the next.
    pub kept: Arc<KeptSockets>,
    /// Recent requests of the application.
    pub recent: Arc<RecentRequests>,
    /// Failed and slow requests, and those that somebody watches.
    pub journal: Arc<outrigger_journal::Journal>,
}

/// Data that all workers share; cloned for each.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) params: PlaneParams,
    pub(super) listener_metrics: [Arc<ListenerMetrics>; 2],
    pub(super) inbound_tcp: Arc<TcpMetrics>,
    pub(super) denial_log: Arc<DenialLog>,
    pub(super) certificates: Arc<CertificateCache>,
    pub(super) anonymous_labels: [CallerLabel; 2],
    pub(super) server_first: Arc<ServerFirstDestinations>,
    pub(super) quotas: Arc<Quotas>,
    /// Apart from `edge_handshakes`, so that clients outside of the mesh cannot keep its members out.
    pub(super) mesh_handshakes: Arc<HandshakeSlots>,
    pub(super) edge_handshakes: Arc<HandshakeSlots>,
}

/// Starts the thread of worker `index`, which accepts on `sockets` and on listeners that are added later.
///
/// # Errors
/// If the thread or its runtime cannot be created.
#[expect(
    clippy::disallowed_methods,
    reason = "the worker threads, joined by DataPlane; a worker waits for its listeners and connections"
)]
pub(super) fn start(
    index: usize,
    shared: Shared,
    sockets: Vec<ListenerSocket>,
    updates: mpsc::Receiver<Vec<ListenerSocket>>,
    syns: mpsc::Receiver<HeldSyn>,
) -> io::Result<thread::JoinHandle<()>> {
    thread::Builder::new().name(format!("worker-{index}")).spawn(move || {
        allocator::prepare_for(allocator::Demand::Requests);
        match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
            Ok(runtime) => {
                let _counted = CountedTasks::of(runtime.handle());
                runtime.block_on(run(index, shared, sockets, updates, syns));
                // A drop would wait for lookups of names, which cannot be cancelled.
                runtime.shutdown_background();
            }
            Err(error) => tracing::error!(%error, worker = index, "cannot start worker"),
        }
    })
}

/// Creates the state of worker `index`.
fn build_worker(index: usize, shared: Shared) -> Worker {
    let Shared {
        params,
        listener_metrics,
        inbound_tcp,
        denial_log,
        certificates,
        anonymous_labels,
        server_first,
        quotas,
        mesh_handshakes,
        edge_handshakes,
    } = shared;
    let PlaneParams { listeners: limits, snapshot, registry, .. } = params;
    let sweeper = Rc::<Sweeper>::default();
    let mesh_tls = params.mesh.map(|mesh| {
        Rc::new(MeshTlsAcceptor::new(mesh, Arc::clone(&registry), mesh_handshakes, certificates))
    });
    Worker {
        index,
        pools: Rc::new(Pools::new(quotas, Rc::clone(&sweeper.flows), &registry)),
        rng: RefCell::new(random::seeded(index as u64)),
        clock: Rc::new(Cell::new(clock::now())),
        epoch: Cell::new(clock::epoch()),
        sweeper,
        timers: Rc::default(),
        access_log: RefCell::new(params.access_log.writer(random::seeded(index as u64 + 0x1000))),
        spans: RefCell::new(params.spans.writer()),
        claims: params.claims,
        drain: params.drain,
        clients: params.clients,
        kept: params.kept,
        pressure: params.pressure,
        listener_metrics,
        inbound_tcp,
        mesh_tls,
        edge: params.edge.map(|edge| Rc::new(Edge::new(edge, &registry, edge_handshakes))),
        authz: AuthzState::new(
            Arc::clone(&registry),
            denial_log,
            params.gate,
            Arc::clone(&params.recent.inbound),
        ),
        policy_changes: PolicyChanges::new(snapshot.peek().access_fingerprint()),
        journal: params.journal.writer(),
        recorder: params.recent.recorder(),
        missing: Arc::clone(&params.recent.missing),
        server_first,
        host_addresses: HostAddresses::default(),
        pod_watch: PodWatch::default(),
        is_outbound_draining: Cell::default(),
        anonymous_labels,
        registry,
        socket_owners: limits.peek().transparent.then(SockDiag::new).and_then(Result::ok),
        snapshot,
        limits,
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the worker threads, joined by DataPlane; a worker waits for its listeners and connections"
)]
async fn run(
    index: usize,
    shared: Shared,
    initial: Vec<ListenerSocket>,
    mut updates: mpsc::Receiver<Vec<ListenerSocket>>,
    syns: mpsc::Receiver<HeldSyn>,
) {
    let worker = Rc::new(build_worker(index, shared));
    let batch_task = tokio::task::spawn_local(outrigger_net::send_batches());
    let hold_task = tokio::task::spawn_local(hold::run(Rc::clone(&worker), syns));
    // Dropped when the application no longer needs to call other services.
    let (outbound_open, outbound_closed) = watch::channel(());
    let mut listeners = WorkerListeners::new(&worker, outbound_closed);
    let context = Rc::clone(&listeners.context);
    let sweeping = sweeper::run(Rc::clone(&worker), move || Rc::weak_count(&context) > 0);
    let sweeper_task = tokio::task::spawn_local(sweeping);
    initial.into_iter().for_each(|socket| listeners.open(socket));
    let mut drain = worker.drain.clone();
    loop {
        tokio::select! {
            () = drain.reached(Phase::Draining) => break,
            Some(added) = updates.recv() => added.into_iter().for_each(|socket| listeners.open(socket)),
        }
    }
    listeners.wait_closed(Direction::Inbound).await;
    worker.sweeper.drain(Direction::Inbound);
    if listeners.is_edge() {
        worker.close_outbound();
    }
    drain_outbound(&worker, &listeners.loads(Direction::Inbound), &listeners.loads(Direction::Outbound))
        .await;
    if needs_outbound(&worker) {
        listeners.wait_for_lasting_connections().await;
    }
    drop(outbound_open);
    listeners.wait_closed(Direction::Outbound).await;
    while (listeners.connections() > 0 || worker.pools.has_loans()) && drain.phase() < Phase::Stopped {
        let _ = tokio::time::timeout(DRAIN_TICK, drain.reached(Phase::Stopped)).await;
    }
    let connections = listeners.connections();
    if connections > 0 {
        tracing::warn!(worker = index, connections, "drain deadline reached; closing remaining connections");
    }
    worker.pools.close(clock::now());
    sweeper_task.abort();
    batch_task.abort();
    hold_task.abort();
}

/// During a drain, lets the application call other services until all inbound traffic has ended. All workers use the
/// same counters, because a request received by one may cause an outbound request on another. An application with
/// redirected connections cannot call anything once this sidecar has stopped, so it gets some additional time.
async fn drain_outbound(worker: &Worker, inbound: &[Arc<Load>], outbound: &[Arc<Load>]) {
    let mut drain = worker.drain.clone();
    let in_use = |loads: &[Arc<Load>]| loads.iter().any(|load| load.is_in_use());
    let (mut last_inbound, mut last_activity) = (clock::now(), clock::now());
    while drain.phase() < Phase::Stopped {
        let now = clock::now();
        if in_use(inbound) || worker.clients.has_child.load(Relaxed) {
            last_inbound = now;
        } else {
            worker.close_outbound();
            let is_over = now.since(last_inbound) >= OUTBOUND_GRACE_PERIOD
                || now.since(last_activity) >= DRAIN_IDLE_TIMEOUT;
            if is_over || !needs_outbound(worker) {
                return;
            }
        }
        if in_use(inbound) || in_use(outbound) {
            last_activity = now;
        }
        let _ = tokio::time::timeout(DRAIN_TICK, drain.reached(Phase::Stopped)).await;
    }
}

/// Whether the application's connections fail once the outbound listener has closed. With kept sockets, they wait for the next
/// process.
fn needs_outbound(worker: &Worker) -> bool {
    worker.limits.peek().transparent && !worker.kept.has_keeper
}

/// Kind of a listener.
#[derive(Clone, Debug)]
pub(super) enum ListenerKind {
    /// HTTP, unless the application behind the inbound listener uses another protocol.
    Http(Direction),
    /// A TCP service. A reload can change the parameters for new connections.
    Tcp(Arc<Live<TcpListener>>),
    /// HTTP with routes of its own, or to one service. The same holds for its parameters.
    Entry(Arc<Live<EntryPoint>>),
}

/// Sockets of one worker for one listener.
pub(super) struct ListenerSocket {
    kind: ListenerKind,
    load: Arc<Load>,
    listeners: Vec<std::net::TcpListener>,
    handover_rx: mpsc::Receiver<Handover>,
    removed: watch::Receiver<bool>,
}

impl ListenerSocket {
    /// Returns the sockets, if it belongs to the outbound listener.
    pub(super) fn outbound_sockets(&self) -> impl Iterator<Item = &std::net::TcpListener> {
        let is_outbound = matches!(self.kind, ListenerKind::Http(Direction::Outbound));
        self.listeners.iter().filter(move |_| is_outbound)
    }

    /// Deals the sockets of one listener out to the workers. `removed` is set to true when a reload removes the listener. If it
    /// is dropped, the listener is permanent.
    pub(super) fn for_workers(
        (sockets, workers): (Vec<std::net::TcpListener>, usize),
        kind: &ListenerKind,
        balance: bool,
        removed: &watch::Sender<bool>,
    ) -> Vec<Self> {
        // The kernel gives each socket of an address the same share, so a worker with one more would get too many connections.
        let is_even = sockets
            .chunk_by(|one, next| one.local_addr().ok() == next.local_addr().ok())
            .all(|of_address| of_address.len().is_multiple_of(workers));
        let (load, handover_rx) = Load::new(workers, balance || !is_even);
        let without_sockets = |handover_rx| Self {
            kind: kind.clone(),
            load: Arc::clone(&load),
            listeners: Vec::new(),
            handover_rx,
            removed: removed.subscribe(),
        };
        let mut dealt: Vec<_> = handover_rx.into_iter().map(without_sockets).collect();
        for (at, socket) in sockets.into_iter().enumerate() {
            dealt[at % workers].listeners.push(socket);
        }
        dealt
    }
}

/// All listeners of one worker: opened at its start and by reloads; closed by reloads, or when the worker drains, one
/// direction after the other.
struct WorkerListeners {
    /// Each open connection has a weak reference to it.
    context: Rc<ListenerContext>,
    /// The sender is dropped when the application no longer needs to call other services.
    outbound_closed: watch::Receiver<()>,
    running: Vec<RunningListener>,
}

/// What the listeners of a worker share.
struct ListenerContext {
    worker: Rc<Worker>,
    /// Each connection has a weak reference to the value that was here when it was accepted.
    cohort: RefCell<Rc<()>>,
}

struct RunningListener {
    side: Direction,
    load: Arc<Load>,
    task: JoinHandle<()>,
}

impl WorkerListeners {
    fn new(worker: &Rc<Worker>, outbound_closed: watch::Receiver<()>) -> Self {
        let context = Rc::new(ListenerContext { worker: Rc::clone(worker), cohort: RefCell::default() });
        Self { context, outbound_closed, running: Vec::new() }
    }

    /// Whether the outbound listener is for clients outside of the mesh. Then the application does not use it.
    fn is_edge(&self) -> bool {
        self.context.worker.limits.peek().trusted_hops(Direction::Outbound).is_some()
    }

    /// Starts accepting connections on `socket`.
    #[expect(
        clippy::disallowed_methods,
        reason = "the worker threads, joined by DataPlane; a worker waits for its listeners and connections"
    )]
    fn open(&mut self, socket: ListenerSocket) {
        // Finished tasks of closed listeners are removed here.
        self.running.retain(|listener| !listener.task.is_finished() || listener.load.is_in_use());
        let side = match &socket.kind {
            _ if self.is_edge() => Direction::Inbound,
            ListenerKind::Http(side) => *side,
            ListenerKind::Tcp(_) => Direction::Outbound,
            ListenerKind::Entry(entry) => {
                ClientGroup::of(Direction::Outbound, Some(&entry.peek())).closes_with()
            }
        };
        let load = Arc::clone(&socket.load);
        let (mut drain, mut outbound_closed) =
            (self.context.worker.drain.clone(), self.outbound_closed.clone());
        let mut removed = socket.removed.clone();
        let shutdown = async move {
            tokio::select! {
                // If the sender is gone, the listener stays until the worker ends.
                Ok(_) = removed.wait_for(|removed| *removed) => {}
                () = drain.reached(Phase::Draining), if side == Direction::Inbound => {}
                // Fails when the sender is dropped, which is the only signal.
                _ = outbound_closed.changed(), if side == Direction::Outbound => {}
            }
        };
        let context = Rc::clone(&self.context);
        let accept_loop = AcceptLoop { context, side, kind: socket.kind.clone(), load: Arc::clone(&load) };
        let task = tokio::task::spawn_local(accept_loop.run(socket, shutdown));
        self.running.push(RunningListener { side, load, task });
    }

    /// Returns the connection counters of all listeners on `side`.
    fn loads(&self, side: Direction) -> Vec<Arc<Load>> {
        self.running
            .iter()
            .filter(|listener| listener.side == side)
            .map(|listener| Arc::clone(&listener.load))
            .collect()
    }

    /// Returns the number of open connections.
    fn connections(&self) -> usize {
        Rc::weak_count(&self.context)
    }

    /// Waits while a lasting connection keeps the process alive anyway. A steady flow of short ones does not count.
    async fn wait_for_lasting_connections(&self) {
        let mut drain = self.context.worker.drain.clone();
        loop {
            let (cohort, started) = (self.context.cohort.take(), clock::now());
            while Rc::weak_count(&cohort) > 0 && drain.phase() < Phase::Stopped {
                let _ = tokio::time::timeout(DRAIN_TICK, drain.reached(Phase::Stopped)).await;
            }
            if clock::now().since(started) < OUTBOUND_GRACE_PERIOD {
                return;
            }
        }
    }

    /// Waits until no more connections are accepted on `side`.
    async fn wait_closed(&mut self, side: Direction) {
        for listener in self.running.iter_mut().filter(|listener| listener.side == side) {
            // The tasks end by the same signal; the runtime has already reported a panic.
            let _ = (&mut listener.task).await;
        }
    }
}

/// One listener in one worker.
struct AcceptLoop {
    /// The side with which it closes.
    side: Direction,
    context: Rc<ListenerContext>,
    kind: ListenerKind,
    load: Arc<Load>,
}

impl AcceptLoop {
    /// Accepts connections until `shutdown` completes.
    async fn run(self, mut socket: ListenerSocket, shutdown: impl Future<Output = ()>) {
        let mut acceptor = match TcpAcceptor::of_all(socket.listeners) {
            Ok(acceptor) => acceptor,
            Err(error) => return tracing::error!(%error, "worker cannot accept on a listener"),
        };
        let mut shutdown = pin!(shutdown);
        let worker = &self.context.worker;
        let direction = match self.kind {
            ListenerKind::Http(side) => side,
            ListenerKind::Tcp(_) | ListenerKind::Entry(_) => Direction::Outbound,
        };
        // A client that got a descriptor of the reserve is followed by a pause, in which the workers make room.
        let mut is_pausing = false;
        loop {
            let is_suspended = std::mem::take(&mut is_pausing)
                || worker.pressure.stops_accepting()
                || worker.clients.is_held(direction)
                || descriptors::is_awaited();
            tokio::select! {
                () = &mut shutdown => break,
                () = tokio::time::sleep(SUSPEND_POLL_INTERVAL), if is_suspended => {}
                (stream, peer) = acceptor.accept(), if !is_suspended => {
                    is_pausing = descriptors::check_new(&stream);
                    self.dispatch(stream, peer);
                }
                Some((stream, peer)) = socket.handover_rx.recv() => self.serve_handover(stream, peer),
            }
        }
        if worker.kept.has_keeper && !*socket.removed.borrow() {
            worker.kept.keep(acceptor.into_sockets());
        } else {
            // Connections that the kernel has already completed would be reset when the socket closes.
            for (stream, peer) in acceptor.drain_backlog() {
                self.serve(stream, peer);
            }
        }
        socket.handover_rx.close();
        while let Ok((stream, peer)) = socket.handover_rx.try_recv() {
            self.serve_handover(stream, peer);
        }
    }

    fn serve_handover(&self, stream: std::net::TcpStream, peer: SocketAddr) {
        match TcpStream::from_std(stream) {
            Ok(stream) => self.serve(stream, peer),
            Err(error) => tracing::debug!(%error, "cannot take over a connection from another worker"),
        }
    }

    /// Keeps the connection, or hands it to the worker with the fewest. If the listener is full, it goes to the worker that
    /// can make room for it.
    fn dispatch(&self, stream: TcpStream, peer: SocketAddr) {
        let worker = &self.context.worker;
        sweeper::on_client(worker);
        let mut chosen = None;
        if let Some((side, entry)) = self.http() {
            let (limits, entry) = (worker.limits.peek(), entry.as_deref());
            if !worker.load(side, entry).allows_connection(&limits, clock::now()) {
                return reject::refuse(worker, stream, side, entry);
            }
            if self.load.is_full(limits.max_connections) {
                chosen = worker.pressure.longest_idle_worker(ClientGroup::of(side, entry) as usize);
            } else if side == Direction::Outbound
                && entry.is_none()
                && limits.preserve_source
                && !peer.ip().to_canonical().is_loopback()
            {
                chosen = Some(hold::worker_of(peer, self.load.workers()));
            }
        }
        let Some(permit) = self.load.reserve_handover(worker.index, chosen) else {
            return self.serve(stream, peer);
        };
        match stream.into_std() {
            Ok(stream) => permit.send((stream, peer)),
            Err(error) => tracing::debug!(%error, "cannot hand over a connection to another worker"),
        }
    }

    #[expect(
        clippy::disallowed_methods,
        reason = "the worker threads, joined by DataPlane; a worker waits for its listeners and connections"
    )]
    fn serve(&self, stream: TcpStream, peer: SocketAddr) {
        sweeper::on_client(&self.context.worker);
        let worker = Rc::clone(&self.context.worker);
        let open = worker.clients.enter(self.side);
        let cohort = Rc::downgrade(&self.context.cohort.borrow());
        let is_application = self.side == Direction::Outbound
            && (peer.ip().to_canonical().is_loopback() || worker.limits.peek().transparent);
        // Clients of the inbound listener are recorded after their handshake.
        if !is_application && !matches!(self.kind, ListenerKind::Http(Direction::Inbound)) {
            worker.clients.record_anonymous();
        }
        if let ListenerKind::Tcp(listener) = &self.kind {
            let listener = listener.load();
            let Some(guards) = self.try_acquire(listener.params.max_connections) else {
                worker.pressure.record_overflow();
                return listener.refuse(stream);
            };
            tokio::task::spawn_local(async move {
                let _guards = (guards, open, cohort);
                listener.serve(worker, stream, peer).await;
            });
            return;
        }
        let Some((side, entry)) = self.http() else { return };
        let (max, group) = (worker.limits.peek().max_connections, ClientGroup::of(side, entry.as_deref()));
        let Some(guards) = self.try_acquire(max).or_else(|| self.replace_idle(group, max)) else {
            return reject::refuse(&worker, stream, side, entry.as_deref());
        };
        let (round, guards) = (open.round, (guards, open, cohort));
        let arriving: connection::Arriving = match entry {
            Some(entry) => boxed(|| connection::arrive_at_entry_point(worker, entry, (stream, peer), round)),
            None => boxed(|| connection::arrive(worker, stream, peer, side, round)),
        };
        tokio::task::spawn_local(async move {
            let _guards = guards;
            connection::serve(arriving, round).await;
        });
    }

    /// The side of its requests, and its entry point if it is one; `None` for a TCP service.
    fn http(&self) -> Option<(Direction, Option<Arc<EntryPoint>>)> {
        match &self.kind {
            ListenerKind::Http(side) => Some((*side, None)),
            ListenerKind::Entry(entry) => Some((Direction::Outbound, Some(entry.load()))),
            ListenerKind::Tcp(_) => None,
        }
    }

    /// Like [`Self::try_acquire`] on a full listener, if an idle connection can close instead.
    fn replace_idle(&self, group: ClientGroup, max: u32) -> Option<(ConnectionGuard, Weak<ListenerContext>)> {
        let worker = &self.context.worker;
        worker.pressure.record_overflow();
        // Both count until the idle one has closed, which a client with HTTP/2 can delay.
        self.try_acquire(max.saturating_mul(2)).filter(|_| worker.sweeper.make_room_on(worker, group))
    }

    /// Counts a connection until the guards are dropped; `None` if the listener already has `max`.
    fn try_acquire(&self, max: u32) -> Option<(ConnectionGuard, Weak<ListenerContext>)> {
        Some((self.load.try_acquire(self.context.worker.index, max)?, Rc::downgrade(&self.context)))
    }
}
