//! One data-plane thread with its runtime, sockets and connection pools. Accepts connections, counts them, and hands
//! them to the worker with the fewest; `connection` and `tcp` serve them. Workers only share the snapshot cell and
//! counters.

use std::{
    cell::{Cell, RefCell},
    io,
    net::SocketAddr,
    pin::pin,
    rc::{Rc, Weak},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    thread,
    time::Duration,
};

use tokio::{
    net::TcpStream,
    runtime::{Builder, LocalOptions},
    sync::{mpsc, watch},
    task::JoinHandle,
};

use super::{connection, reject, tcp::TcpListener};
use crate::{
    identity::{MeshTls, edge::EdgeTls},
    net::{Owners, TcpAcceptor},
    proxy::{
        context::{
            DRAIN_TICK, Worker,
            callers::{AuthzState, Opening},
            intercepted::ServerFirstDestinations,
            log_throttle::DenialLog,
            pressure::Pressure,
            recent_requests::Recent,
            run_claims::RunClaims,
            security::{CertificateCache, Edge, MeshTlsAcceptor},
            sweeper::{self, PolicyChanges, Sweeper},
        },
        params::ListenersParams,
        upstream::pool::Pools,
    },
    rt::{DrainWatch, Phase, clock, random},
    snapshot::SnapshotCell,
    telemetry::{
        access_log::AccessLog,
        metrics::{CallerLabel, ListenerMetrics, Registry, TcpMetrics},
        spans::SpanQueue,
    },
    types::{Direction, Live},
};

/// During a drain without inbound connections: the application may pause for this long between two outbound requests,
const QUIET: Duration = Duration::from_secs(1);
/// and may start new ones for this long, so that the rest of the drain time is left for requests in progress.
const LAST_CALLS: Duration = Duration::from_secs(5);

/// Maximum accepted sockets in the queue to another worker. If it is full, the connection stays with this worker.
const HANDOVER_QUEUE: usize = 128;
/// How often a worker with suspended accepting checks whether it may continue.
const STOPPED_TICK: Duration = Duration::from_millis(50);

/// What the data plane needs from the rest of the process.
#[derive(Clone, Debug)]
pub struct PlaneParams {
    /// Number of worker threads, at least one.
    pub workers: usize,
    /// Listeners and limits. A reload can change the limits, but not the addresses; for TCP listeners see
    /// [`TcpListeners`](crate::proxy::TcpListeners).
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
    pub opening: Arc<Opening>,
    /// Recent requests of the application.
    pub recent: Arc<Recent>,
}

/// Data that all workers share; cloned for each.
#[derive(Clone)]
pub(super) struct Shared {
    pub(super) params: PlaneParams,
    pub(super) listener_metrics: [Arc<ListenerMetrics>; 2],
    pub(super) inbound_tcp: Arc<TcpMetrics>,
    pub(super) refusals: Arc<DenialLog>,
    pub(super) proofs: Arc<CertificateCache>,
    pub(super) sources: [CallerLabel; 2],
}

/// Starts the thread of worker `index`, which accepts on `doors` and on listeners that are added later.
///
/// # Errors
/// If the thread or its runtime cannot be created.
pub(super) fn start(
    index: usize,
    shared: Shared,
    doors: Vec<Door>,
    later: mpsc::Receiver<Vec<Door>>,
) -> io::Result<thread::JoinHandle<()>> {
    thread::Builder::new().name(format!("worker-{index}")).spawn(move || {
        match Builder::new_current_thread().enable_all().build_local(LocalOptions::default()) {
            Ok(runtime) => runtime.block_on(run(index, shared, doors, later)),
            Err(error) => tracing::error!(%error, worker = index, "cannot start worker"),
        }
    })
}

/// Creates the state of worker `index`.
fn build_worker(index: usize, shared: Shared) -> Worker {
    let Shared { params, listener_metrics, inbound_tcp, refusals, proofs, sources } = shared;
    let PlaneParams { workers, listeners: limits, snapshot, registry, .. } = params;
    let sweeper = Rc::<Sweeper>::default();
    let max_handshakes = limits.peek().mtls.max_handshakes / u32::try_from(workers).unwrap_or(1);
    let security = params
        .mesh
        .map(|mesh| Rc::new(MeshTlsAcceptor::new(mesh, Arc::clone(&registry), max_handshakes, proofs)));
    Worker {
        pools: Rc::new(Pools::new(workers, Rc::clone(&sweeper.flows), &registry)),
        rng: RefCell::new(random::seeded(index as u64)),
        clock: Rc::new(Cell::new(clock::now())),
        epoch: Cell::new(clock::epoch()),
        sweeper,
        access_log: RefCell::new(params.access_log.writer(random::seeded(index as u64 + 0x1000))),
        spans: RefCell::new(params.spans.writer()),
        claims: params.claims,
        drain: params.drain,
        pressure: params.pressure,
        listener_metrics,
        inbound_tcp,
        security,
        edge: params.edge.map(|edge| Rc::new(Edge::new(edge, &registry, max_handshakes))),
        callers: AuthzState::new(registry, refusals, params.opening),
        reviews: PolicyChanges::new(snapshot.peek().inbound.callers.mark()),
        recent: params.recent.recorder(),
        greeters: ServerFirstDestinations::default(),
        is_leaving: Cell::default(),
        sources,
        owners: limits.peek().transparent.then(Owners::new).and_then(Result::ok),
        snapshot,
        limits,
    }
}

async fn run(index: usize, shared: Shared, first: Vec<Door>, mut later: mpsc::Receiver<Vec<Door>>) {
    let worker = Rc::new(build_worker(index, shared));
    let sweeping = tokio::task::spawn_local(sweeper::run(Rc::clone(&worker), index));
    // Dropped when the application no longer needs to call other services.
    let (serving, served) = watch::channel(());
    let mut doors = WorkerListeners::new(&worker, index, served);
    first.into_iter().for_each(|door| doors.open(door));
    let mut drain = worker.drain.clone();
    loop {
        tokio::select! {
            () = drain.reached(Phase::Draining) => break,
            Some(more) = later.recv() => more.into_iter().for_each(|door| doors.open(door)),
        }
    }
    doors.closed(Direction::Inbound).await;
    worker.sweeper.ask_to_leave(Direction::Inbound);
    if doors.is_edge() {
        worker.close_outbound();
    }
    drain_outbound(&worker, &doors.loads(Direction::Inbound), &doors.loads(Direction::Outbound)).await;
    drop(serving);
    doors.closed(Direction::Outbound).await;
    while doors.connections() > 0 && drain.phase() < Phase::Stopped {
        let _ = tokio::time::timeout(DRAIN_TICK, drain.reached(Phase::Stopped)).await;
    }
    let connections = doors.connections();
    if connections > 0 {
        tracing::warn!(worker = index, connections, "drain deadline reached; closing remaining connections");
    }
    sweeping.abort();
}

/// During a drain, lets the application call other services until all inbound traffic has ended. All workers use the
/// same counters, because a request received by one may cause an outbound request on another. An application with
/// redirected connections cannot call anything once this sidecar has stopped, so it gets some additional time.
async fn drain_outbound(worker: &Worker, inbound: &[Arc<Load>], outbound: &[Arc<Load>]) {
    let mut drain = worker.drain.clone();
    let open = |loads: &[Arc<Load>]| loads.iter().any(|load| load.is_in_use());
    let is_transparent = worker.limits.peek().transparent;
    let (mut received_at, mut called_at) = (clock::now(), clock::now());
    while drain.phase() < Phase::Stopped {
        let now = clock::now();
        if open(inbound) {
            received_at = now;
        } else {
            worker.close_outbound();
            let is_over = now.since(received_at) >= LAST_CALLS || now.since(called_at) >= QUIET;
            if is_over || !is_transparent {
                return;
            }
        }
        if open(inbound) || open(outbound) {
            called_at = now;
        }
        let _ = tokio::time::timeout(DRAIN_TICK, drain.reached(Phase::Stopped)).await;
    }
}

/// Connections of one listener: per worker, to hand new ones to the worker with the fewest, and in total, for the
/// limit.
struct Load {
    per_worker: Vec<AtomicU32>,
    all: AtomicU32,
    balance: bool,
    handovers: Vec<mpsc::Sender<Handover>>,
}

type Handover = (std::net::TcpStream, SocketAddr);

impl Load {
    /// Whether any connection is open.
    fn is_in_use(&self) -> bool {
        self.all.load(Relaxed) > 0
    }

    /// Counts a connection of `worker` until the guard is dropped; `None` at the limit.
    fn enter(self: &Arc<Self>, worker: usize, cap: u32) -> Option<Counted> {
        if self.all.fetch_add(1, Relaxed) >= cap {
            self.all.fetch_sub(1, Relaxed);
            return None;
        }
        self.per_worker[worker].fetch_add(1, Relaxed);
        Some(Counted { load: Arc::clone(self), worker })
    }

    /// Returns the worker that should get the next connection, if it is not `own`.
    fn better(&self, own: usize) -> Option<usize> {
        if !self.balance {
            return None;
        }
        let mine = self.per_worker[own].load(Relaxed);
        let counts = self.per_worker.iter().map(|count| count.load(Relaxed)).enumerate();
        let (other, fewest) = counts.min_by_key(|(_, count)| *count)?;
        (fewest < mine).then_some(other)
    }
}

/// One open connection; dropping it ends the count.
struct Counted {
    load: Arc<Load>,
    worker: usize,
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.load.all.fetch_sub(1, Relaxed);
        self.load.per_worker[self.worker].fetch_sub(1, Relaxed);
    }
}

/// Kind of a listener.
#[derive(Clone)]
pub(super) enum ListenerKind {
    /// HTTP, unless the application behind the inbound listener uses another protocol.
    Http(Direction),
    /// A TCP service. A reload can change the parameters for new connections.
    Tcp(Arc<Live<TcpListener>>),
}

/// Sockets of one worker for one listener.
pub(super) struct Door {
    behind: ListenerKind,
    load: Arc<Load>,
    listener: std::net::TcpListener,
    /// The same port in the other address family.
    pub(super) twin: Option<std::net::TcpListener>,
    handed: mpsc::Receiver<Handover>,
    removed: watch::Receiver<bool>,
}

impl Door {
    /// Creates the doors of one listener, whose sockets are for one worker each. `removed` is set to true when a reload
    /// removes the listener. If it is dropped, the listener is permanent.
    pub(super) fn for_workers(
        sockets: Vec<std::net::TcpListener>,
        behind: &ListenerKind,
        balance: bool,
        removed: &watch::Sender<bool>,
    ) -> Vec<Self> {
        let workers = sockets.len();
        let (handovers, handed): (_, Vec<_>) = (0..workers).map(|_| mpsc::channel(HANDOVER_QUEUE)).unzip();
        let per_worker = (0..workers).map(|_| AtomicU32::new(0)).collect();
        let balance = balance && workers > 1;
        let load = Arc::new(Load { per_worker, all: AtomicU32::new(0), balance, handovers });
        let door = |(listener, handed)| Self {
            behind: behind.clone(),
            load: Arc::clone(&load),
            listener,
            twin: None,
            handed,
            removed: removed.subscribe(),
        };
        sockets.into_iter().zip(handed).map(door).collect()
    }
}

/// All listeners of one worker: opened at its start and by reloads; closed by reloads, or when the worker drains, one
/// direction after the other.
struct WorkerListeners {
    /// Each open connection has a weak reference to it.
    place: Rc<ListenerContext>,
    /// The sender is dropped when the application no longer needs to call other services.
    served: watch::Receiver<()>,
    opened: Vec<Opened>,
}

/// What the listeners of a worker share.
struct ListenerContext {
    worker: Rc<Worker>,
    index: usize,
}

struct Opened {
    side: Direction,
    load: Arc<Load>,
    accepting: JoinHandle<()>,
}

impl WorkerListeners {
    fn new(worker: &Rc<Worker>, index: usize, served: watch::Receiver<()>) -> Self {
        let place = Rc::new(ListenerContext { worker: Rc::clone(worker), index });
        Self { place, served, opened: Vec::new() }
    }

    /// Whether the outbound listener is for clients outside of the mesh. Then the application does not use it.
    fn is_edge(&self) -> bool {
        self.place.worker.limits.peek().trusted_hops(Direction::Outbound).is_some()
    }

    /// Starts accepting connections on `door`.
    fn open(&mut self, door: Door) {
        // Finished tasks of closed listeners are removed here.
        self.opened.retain(|one| !one.accepting.is_finished() || one.load.is_in_use());
        let side = match door.behind {
            _ if self.is_edge() => Direction::Inbound,
            ListenerKind::Http(side) => side,
            ListenerKind::Tcp(_) => Direction::Outbound,
        };
        let load = Arc::clone(&door.load);
        let (mut drain, mut served) = (self.place.worker.drain.clone(), self.served.clone());
        let mut removed = door.removed.clone();
        let end = async move {
            tokio::select! {
                // If the sender is gone, the listener stays until the worker ends.
                Ok(_) = removed.wait_for(|removed| *removed) => {}
                () = drain.reached(Phase::Draining), if side == Direction::Inbound => {}
                // Fails when the sender is dropped, which is the only signal.
                _ = served.changed(), if side == Direction::Outbound => {}
            }
        };
        let place = Rc::clone(&self.place);
        let entrance = Entrance { place, behind: door.behind.clone(), load: Arc::clone(&load) };
        let accepting = tokio::task::spawn_local(entrance.accept(door, end));
        self.opened.push(Opened { side, load, accepting });
    }

    /// Returns the connection counters of all listeners on `side`.
    fn loads(&self, side: Direction) -> Vec<Arc<Load>> {
        self.opened.iter().filter(|one| one.side == side).map(|one| Arc::clone(&one.load)).collect()
    }

    /// Returns the number of open connections.
    fn connections(&self) -> usize {
        Rc::weak_count(&self.place)
    }

    /// Waits until no more connections are accepted on `side`.
    async fn closed(&mut self, side: Direction) {
        for one in self.opened.iter_mut().filter(|one| one.side == side) {
            // The tasks end by the same signal; the runtime has already reported a panic.
            let _ = (&mut one.accepting).await;
        }
    }
}

/// One listener in one worker.
struct Entrance {
    place: Rc<ListenerContext>,
    behind: ListenerKind,
    load: Arc<Load>,
}

impl Entrance {
    /// Accepts connections until `end` completes.
    async fn accept(self, mut door: Door, end: impl Future<Output = ()>) {
        let accepting = TcpAcceptor::new(door.listener).and_then(|accepting| accepting.beside(door.twin));
        let mut accepting = match accepting {
            Ok(accepting) => accepting,
            Err(error) => return tracing::error!(%error, "worker cannot accept on a listener"),
        };
        let mut end = pin!(end);
        loop {
            let stopped = self.place.worker.pressure.stops_accepting();
            tokio::select! {
                () = &mut end => break,
                () = tokio::time::sleep(STOPPED_TICK), if stopped => {}
                (stream, peer) = accepting.accept(), if !stopped => self.assign(stream, peer),
                Some((stream, peer)) = door.handed.recv() => self.keep_handed(stream, peer),
            }
        }
        // Connections that the kernel has already completed would be reset when the socket closes.
        for (stream, peer) in accepting.into_waiting() {
            self.keep(stream, peer);
        }
        door.handed.close();
        while let Ok((stream, peer)) = door.handed.try_recv() {
            self.keep_handed(stream, peer);
        }
    }

    fn keep_handed(&self, stream: std::net::TcpStream, peer: SocketAddr) {
        match TcpStream::from_std(stream) {
            Ok(stream) => self.keep(stream, peer),
            Err(error) => tracing::debug!(%error, "cannot take over a connection from another worker"),
        }
    }

    /// Keeps the connection, or hands it to the worker with the fewest.
    fn assign(&self, stream: TcpStream, peer: SocketAddr) {
        if let ListenerKind::Http(side) = self.behind
            && !self.place.worker.pressure.takes_connection(
                side,
                &self.place.worker.limits.peek(),
                clock::now(),
            )
        {
            return reject::refuse(&self.place.worker, stream, side);
        }
        let Some(other) = self.load.better(self.place.index) else { return self.keep(stream, peer) };
        let Ok(permit) = self.load.handovers[other].try_reserve() else { return self.keep(stream, peer) };
        match stream.into_std() {
            Ok(stream) => permit.send((stream, peer)),
            Err(error) => tracing::debug!(%error, "cannot hand over a connection to another worker"),
        }
    }

    fn keep(&self, stream: TcpStream, peer: SocketAddr) {
        let worker = Rc::clone(&self.place.worker);
        match &self.behind {
            &ListenerKind::Http(side) => {
                let Some(guards) = self.enter(worker.limits.peek().max_connections) else {
                    return reject::refuse(&worker, stream, side);
                };
                tokio::task::spawn_local(async move {
                    let _guards = guards;
                    connection::serve(worker, stream, peer, side).await;
                });
            }
            ListenerKind::Tcp(listener) => {
                let listener = listener.load();
                let Some(guards) = self.enter(listener.params.max_connections) else {
                    return listener.refuse(stream);
                };
                tokio::task::spawn_local(async move {
                    let _guards = guards;
                    listener.serve(worker, stream, peer).await;
                });
            }
        }
    }

    /// Counts a connection until the guards are dropped; `None` if the listener already has `cap`.
    fn enter(&self, cap: u32) -> Option<(Counted, Weak<ListenerContext>)> {
        Some((self.load.enter(self.place.index, cap)?, Rc::downgrade(&self.place)))
    }
}
