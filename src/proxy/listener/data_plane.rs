//! The data plane as a whole: binds the listeners, starts the workers, waits for their end. A reload can change the
//! listeners for TCP services: it opens new ones, updates those whose address stays, and closes the others. Open
//! connections continue.

use std::{io, net::SocketAddr, sync::Arc, thread::JoinHandle};

use tokio::sync::{mpsc, watch};

pub use super::worker::PlaneParams;
use super::{
    tcp::TcpListener,
    worker::{self, Door, ListenerKind, Shared},
};
use crate::{
    net::{self, BindError},
    proxy::params::{ListenersParams, TcpListenerParams},
    telemetry::metrics::{CallerLabel, ListenerMetrics, Registry, TcpMetrics},
    types::{Direction, Live},
};

/// Maximum number of queued changes per worker. A responsive worker handles each immediately.
const QUEUE: usize = 16;

/// Why the data plane could not start; nothing keeps running or stays bound.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener could not be opened.
    #[error("cannot open the {side} listener")]
    Bind {
        /// `inbound`, `outbound` or `tcp`.
        side: &'static str,
        /// Address and cause.
        #[source]
        source: BindError,
    },
    /// A thread could not be started.
    #[error("cannot start a worker thread")]
    Thread(#[source] io::Error),
}

/// A running data plane.
#[derive(Debug)]
pub struct DataPlane {
    /// Address of the inbound listener.
    pub inbound: Option<SocketAddr>,
    /// Address of the outbound listener.
    pub outbound: Option<SocketAddr>,
    workers: Vec<JoinHandle<()>>,
}

impl DataPlane {
    /// Binds the listeners and starts the workers, which accept connections from then on. TCP listeners can be changed
    /// while it runs.
    ///
    /// # Errors
    /// If a listener cannot be bound or a thread cannot be started.
    pub fn start(mut params: PlaneParams) -> Result<(Self, TcpListeners), StartError> {
        params.workers = params.workers.max(1);
        let (listeners, registry) = (params.listeners.load(), Arc::clone(&params.registry));
        let mut doors: Vec<Vec<Door>> = (0..params.workers).map(|_| Vec::new()).collect();
        let inbound = open(&listeners, Direction::Inbound, &mut doors)?;
        let outbound = open(&listeners, Direction::Outbound, &mut doors)?;
        let (mut tcp, later) = TcpListeners::new(params.workers, &registry);
        let first = tcp.prepare(&listeners.tcp).map_err(|source| StartError::Bind { side: "tcp", source })?;
        let application = Arc::clone(&params.snapshot.peek().inbound.cluster.params.name);
        // Clients outside of the mesh have no identity.
        let is_edge = listeners.trusted_hops(Direction::Outbound).is_some();
        let unknown = CallerLabel::unknown(&registry);
        let caller = if is_edge { unknown.clone() } else { CallerLabel::resolve(&registry, &application) };
        let shared = Shared {
            params,
            listener_metrics: Direction::ALL.map(|side| ListenerMetrics::resolve(&registry, side)),
            inbound_tcp: TcpMetrics::resolve(&registry, Direction::Inbound, &application),
            refusals: Arc::default(),
            proofs: Arc::default(),
            sources: [unknown, caller],
        };
        let starts = doors.into_iter().zip(later).enumerate();
        let workers =
            starts.map(|(index, (doors, later))| worker::start(index, shared.clone(), doors, later));
        let workers = workers.collect::<io::Result<_>>().map_err(StartError::Thread)?;
        tcp.commit(first);
        Ok((Self { inbound, outbound, workers }, tcp))
    }

    /// Waits for all workers to end, which they do on the drain signal. Blocks the calling thread.
    pub fn join(self) {
        for worker in self.workers {
            if worker.join().is_err() {
                tracing::error!("worker thread panicked");
            }
        }
    }
}

/// Binds the HTTP listener on `side` for every worker, if there is one; returns its address. If connections are
/// redirected, it also gets sockets of the other address family.
fn open(
    listeners: &ListenersParams,
    side: Direction,
    doors: &mut [Vec<Door>],
) -> Result<Option<SocketAddr>, StartError> {
    let Some(listener) = listeners.listener(side) else { return Ok(None) };
    let failed = |source| StartError::Bind { side: side.as_str(), source };
    let sockets = net::bind(listener.address, doors.len()).map_err(failed)?;
    let address = sockets.first().and_then(|socket| socket.local_addr().ok());
    let is_permanent = watch::Sender::new(false);
    let behind = ListenerKind::Http(side);
    let mut new = Door::for_workers(sockets, &behind, listener.balance_connections, &is_permanent);
    if let Some(address) = address.filter(|_| listeners.transparent) {
        let twins = net::bind_twin(address, doors.len()).map_err(failed)?;
        new.iter_mut().zip(twins).for_each(|(door, twin)| door.twin = Some(twin));
    }
    doors.iter_mut().zip(new).for_each(|(doors, door)| doors.push(door));
    Ok(address)
}

/// All open listeners for TCP services. Dropping this does not close them.
#[derive(Debug)]
pub struct TcpListeners {
    registry: Arc<Registry>,
    /// Channels to the workers for new listeners.
    workers: Vec<mpsc::Sender<Vec<Door>>>,
    open: Vec<Listener>,
}

/// An open listener for a TCP service.
#[derive(Debug)]
struct Listener {
    /// The actual address; the configured one may have port 0.
    address: SocketAddr,
    behind: Arc<Live<TcpListener>>,
    removed: watch::Sender<bool>,
}

/// Opened listeners that wait for [`TcpListeners::commit`]. Dropping this closes them again.
pub struct NewTcpListeners(Vec<Step>);

enum Step {
    /// The listener with this index stays open, with new parameters.
    Keep(usize, Arc<TcpListener>),
    /// A new listener, with a socket for each worker.
    Open(Listener, Vec<Door>),
}

impl TcpListeners {
    /// Creates it without listeners. `workers` are the channels for new ones.
    fn new(workers: usize, registry: &Arc<Registry>) -> (Self, Vec<mpsc::Receiver<Vec<Door>>>) {
        let (workers, later) = (0..workers).map(|_| mpsc::channel(QUEUE)).unzip();
        (Self { registry: Arc::clone(registry), workers, open: Vec::new() }, later)
    }

    /// Returns the actual address of each listener by name.
    pub fn addresses(&self) -> Vec<(Arc<str>, SocketAddr)> {
        self.open.iter().map(|one| (one.name(), one.address)).collect()
    }

    /// Checks whether [`Self::prepare`] would succeed. Opens nothing.
    ///
    /// # Errors
    /// The first address that is not available.
    pub fn check(&self, wanted: &[TcpListenerParams]) -> Result<(), BindError> {
        let new = wanted.iter().filter(|listener| self.place(listener).is_none());
        new.filter(|listener| !self.makes_room(listener.address, wanted))
            .try_for_each(|listener| net::probe(listener.address))
    }

    /// Binds those of `wanted` that are not open yet. Open listeners do not change before [`Self::commit`].
    ///
    /// # Errors
    /// The first address that is not available; then nothing new is bound.
    pub fn prepare(&self, wanted: &[TcpListenerParams]) -> Result<NewTcpListeners, BindError> {
        wanted.iter().map(|params| self.step(params, wanted)).collect::<Result<_, _>>().map(NewTcpListeners)
    }

    /// Replaces the listeners by `new`. The others stop accepting; their open connections continue.
    pub fn commit(&mut self, NewTcpListeners(steps): NewTcpListeners) {
        let mut before: Vec<Option<Listener>> = self.open.drain(..).map(Some).collect();
        let mut doors: Vec<Vec<Door>> = self.workers.iter().map(|_| Vec::new()).collect();
        for step in steps {
            match step {
                Step::Keep(place, behind) => {
                    let kept = before.get_mut(place).and_then(Option::take);
                    self.open.extend(kept.inspect(|kept| drop(kept.behind.swap(behind))));
                }
                Step::Open(listener, new) => {
                    tracing::info!(listener = %listener.name(), address = %listener.address, "TCP listener opened");
                    doors.iter_mut().zip(new).for_each(|(doors, door)| doors.push(door));
                    self.open.push(listener);
                }
            }
        }
        for (worker, doors) in self.workers.iter().zip(doors).filter(|(_, doors)| !doors.is_empty()) {
            // This closes the worker's sockets, and the kernel gives their connections to the other workers.
            if worker.try_send(doors).is_err() {
                tracing::error!("worker is blocked; not using it for new TCP listeners");
            }
        }
        for gone in before.into_iter().flatten() {
            tracing::info!(listener = %gone.name(), address = %gone.address, "listener closed");
            gone.removed.send_replace(true);
        }
    }

    fn step(&self, params: &TcpListenerParams, wanted: &[TcpListenerParams]) -> Result<Step, BindError> {
        let behind = Arc::new(TcpListener::new(params.clone(), &self.registry));
        if let Some(place) = self.place(params) {
            return Ok(Step::Keep(place, behind));
        }
        let count = self.workers.len();
        let sockets = match self.makes_room(params.address, wanted) {
            true => net::bind_in_turn(params.address, count)?,
            false => net::bind(params.address, count)?,
        };
        let address = sockets.first().and_then(|socket| socket.local_addr().ok()).unwrap_or(params.address);
        let behind = Arc::new(Live::new(behind));
        let removed = watch::Sender::new(false);
        // These connections are few and long, so each goes to the worker with the fewest.
        let doors = Door::for_workers(sockets, &ListenerKind::Tcp(Arc::clone(&behind)), true, &removed);
        Ok(Step::Open(Listener { address, behind, removed }, doors))
    }

    /// Returns the open listener with the address of `wanted`. Port 0 means a separate port for each name.
    fn place(&self, wanted: &TcpListenerParams) -> Option<usize> {
        self.open.iter().position(|one| one.is_for(wanted))
    }

    /// Whether an open listener that is not in `wanted` overlaps with `address`.
    fn makes_room(&self, address: SocketAddr, wanted: &[TcpListenerParams]) -> bool {
        let going = self.open.iter().filter(|one| !wanted.iter().any(|wanted| one.is_for(wanted)));
        going.map(|one| one.address).any(|old| {
            let is_all = old.ip().is_unspecified() || address.ip().is_unspecified();
            old.port() == address.port() && (is_all || old.ip() == address.ip())
        })
    }
}

impl Listener {
    fn name(&self) -> Arc<str> {
        Arc::clone(&self.behind.peek().params.name)
    }

    fn is_for(&self, wanted: &TcpListenerParams) -> bool {
        let params = &self.behind.peek().params;
        params.address == wanted.address && (wanted.address.port() != 0 || params.name == wanted.name)
    }
}
