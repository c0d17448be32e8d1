//! The data plane as a whole: binds the listeners, starts the workers, waits for their end. A reload can change the
//! listeners for TCP services: it opens new ones, updates those whose address stays, and closes the others. Open
//! connections continue.

use std::{io, net::SocketAddr, sync::Arc, thread::JoinHandle};

use tokio::sync::{mpsc, watch};

pub use super::worker::PlaneParams;
use super::{
    hold,
    tcp::TcpListener,
    worker::{self, ListenerKind, ListenerSocket, Shared},
};
use crate::context::security::HandshakeSlots;
use outrigger_net::{self as net, BindError, KeptSockets, SockDiag, SynGate};
use outrigger_snapshot::listeners::{ListenersParams, TcpListenerParams};
use outrigger_telemetry::metrics::{CallerLabel, ListenerMetrics, Registry, TcpMetrics};
use outrigger_types::{Direction, Live};

/// Maximum number of queued changes per worker. A responsive worker handles each immediately.
const QUEUE_CAPACITY: usize = 16;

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
        let mut sockets_by_worker: Vec<Vec<ListenerSocket>> =
            (0..params.workers).map(|_| Vec::new()).collect();
        let inbound = bind_http(&listeners, Direction::Inbound, &params.kept, &mut sockets_by_worker)?;
        let outbound = bind_http(&listeners, Direction::Outbound, &params.kept, &mut sockets_by_worker)?;
        let (mut tcp, updates) = TcpListeners::new(&params);
        let initial =
            tcp.prepare(&listeners.tcp).map_err(|source| StartError::Bind { side: "tcp", source })?;
        // Those of listeners or workers that no longer exist.
        drop(params.kept.take_all());
        let application = Arc::clone(&params.snapshot.peek().inbound.cluster.params.name);
        // Clients outside of the mesh have no identity.
        let is_edge = listeners.trusted_hops(Direction::Outbound).is_some();
        let unknown = CallerLabel::unknown(&registry);
        let caller = if is_edge { unknown.clone() } else { CallerLabel::resolve(&registry, &application) };
        log_missing_sock_diag(&listeners);
        let (senders, syns): (Vec<_>, Vec<_>) =
            (0..params.workers).map(|_| mpsc::channel(hold::MAX_HELD)).unzip();
        let outbound_sockets =
            || sockets_by_worker.iter().flatten().flat_map(ListenerSocket::outbound_sockets);
        outbound_sockets().for_each(SynGate::reset);
        let gate = (listeners.preserve_source && outbound.is_some()).then(|| {
            let sockets =
                outbound_sockets().map(std::net::TcpListener::try_clone).collect::<io::Result<_>>()?;
            hold::start(sockets, senders, params.drain.clone())
        });
        let shared = Shared {
            params,
            listener_metrics: Direction::ALL.map(|side| ListenerMetrics::resolve(&registry, side)),
            inbound_tcp: TcpMetrics::resolve(&registry, Direction::Inbound, &application),
            denial_log: Arc::default(),
            certificates: Arc::default(),
            anonymous_labels: [unknown, caller],
            server_first: Arc::default(),
            quotas: Arc::clone(crate::upstream::pool::Quotas::shared()),
            mesh_handshakes: Arc::new(HandshakeSlots::new(listeners.mtls.max_handshakes)),
            edge_handshakes: Arc::new(HandshakeSlots::new(listeners.mtls.max_handshakes)),
        };
        let starts = sockets_by_worker.into_iter().zip(updates).zip(syns).enumerate();
        let workers = starts.map(|(index, ((sockets, updates), syns))| {
            worker::start(index, shared.clone(), sockets, updates, syns)
        });
        let workers = workers.chain(gate).collect::<io::Result<_>>().map_err(StartError::Thread)?;
        tcp.commit(initial);
        Ok((Self { inbound, outbound, workers }, tcp))
    }

    /// Waits for all workers to end, which they do on the drain signal. Blocks the calling thread.
    #[expect(
        clippy::disallowed_methods,
        reason = "called by the control plane, on a thread for blocking work"
    )]
    pub fn join(self) {
        for worker in self.workers {
            if worker.join().is_err() {
                tracing::error!("worker thread panicked");
            }
        }
    }
}

/// Says what does not work if the kernel does not tell who has a socket.
fn log_missing_sock_diag(listeners: &ListenersParams) {
    const LOST: &str =
        "the kernel has no sock_diag: a stop waits only 1 or 5 s for clients that still receive a response";
    if SockDiag::is_available() {
        return;
    }
    if listeners.transparent {
        tracing::warn!(
            "{LOST}. Routing loops, closed ports and other sidecars on this machine are not detected"
        );
    } else {
        tracing::info!("{LOST}");
    }
}

/// Binds the HTTP listener on `side` for every worker, if there is one; returns its address. If connections are
/// redirected, it also gets sockets of the other address family.
fn bind_http(
    listeners: &ListenersParams,
    side: Direction,
    kept: &KeptSockets,
    sockets_by_worker: &mut [Vec<ListenerSocket>],
) -> Result<Option<SocketAddr>, StartError> {
    let Some(listener) = listeners.listener(side) else { return Ok(None) };
    let bind_error = |source| StartError::Bind { side: side.as_str(), source };
    let sockets = kept.bind(listener.address, sockets_by_worker.len()).map_err(bind_error)?;
    let address = sockets.first().and_then(|socket| socket.local_addr().ok());
    let never_removed = watch::Sender::new(false);
    let kind = ListenerKind::Http(side);
    let mut new = ListenerSocket::for_workers(sockets, &kind, listener.balance_connections, &never_removed);
    if let Some(address) = address.filter(|_| listeners.transparent) {
        let twins = kept.bind_other_family(address, sockets_by_worker.len()).map_err(bind_error)?;
        new.iter_mut().zip(twins).for_each(|(socket, twin)| socket.other_family = Some(twin));
    }
    sockets_by_worker.iter_mut().zip(new).for_each(|(sockets, socket)| sockets.push(socket));
    Ok(address)
}

/// All open listeners for TCP services. Dropping this does not close them.
#[derive(Debug)]
pub struct TcpListeners {
    registry: Arc<Registry>,
    kept: Arc<KeptSockets>,
    /// Channels to the workers for new listeners.
    workers: Vec<mpsc::Sender<Vec<ListenerSocket>>>,
    open: Vec<Listener>,
}

/// An open listener for a TCP service.
#[derive(Debug)]
struct Listener {
    /// The actual address; the configured one may have port 0.
    address: SocketAddr,
    handler: Arc<Live<TcpListener>>,
    removed: watch::Sender<bool>,
}

/// Opened listeners that wait for [`TcpListeners::commit`]. Dropping this closes them again.
pub struct NewTcpListeners(Vec<Step>);

enum Step {
    /// The listener with this index stays open, with new parameters.
    Keep(usize, Arc<TcpListener>),
    /// A new listener, with a socket for each worker.
    Open(Listener, Vec<ListenerSocket>),
}

impl TcpListeners {
    /// Creates it without listeners. `workers` are the channels for new ones.
    fn new(params: &PlaneParams) -> (Self, Vec<mpsc::Receiver<Vec<ListenerSocket>>>) {
        let (workers, updates) = (0..params.workers).map(|_| mpsc::channel(QUEUE_CAPACITY)).unzip();
        let (registry, kept) = (Arc::clone(&params.registry), Arc::clone(&params.kept));
        (Self { registry, kept, workers, open: Vec::new() }, updates)
    }

    /// Returns the actual address of each listener by name.
    pub fn addresses(&self) -> Vec<(Arc<str>, SocketAddr)> {
        self.open.iter().map(|listener| (listener.name(), listener.address)).collect()
    }

    /// Checks whether [`Self::prepare`] would succeed. Opens nothing.
    ///
    /// # Errors
    /// The first address that is not available.
    pub fn check(&self, desired: &[TcpListenerParams]) -> Result<(), BindError> {
        let new = desired.iter().filter(|listener| self.position_of(listener).is_none());
        new.filter(|listener| !self.overlaps_removed(listener.address, desired))
            .try_for_each(|listener| net::probe(listener.address))
    }

    /// Binds those of `desired` that are not open yet. Open listeners do not change before [`Self::commit`].
    ///
    /// # Errors
    /// The first address that is not available; then nothing new is bound.
    pub fn prepare(&self, desired: &[TcpListenerParams]) -> Result<NewTcpListeners, BindError> {
        desired
            .iter()
            .map(|params| self.plan_step(params, desired))
            .collect::<Result<_, _>>()
            .map(NewTcpListeners)
    }

    /// Replaces the listeners by `new`. The others stop accepting; their open connections continue.
    pub fn commit(&mut self, NewTcpListeners(steps): NewTcpListeners) {
        let mut previous: Vec<Option<Listener>> = self.open.drain(..).map(Some).collect();
        let mut sockets_by_worker: Vec<Vec<ListenerSocket>> =
            self.workers.iter().map(|_| Vec::new()).collect();
        for step in steps {
            match step {
                Step::Keep(index, handler) => {
                    let kept = previous.get_mut(index).and_then(Option::take);
                    self.open.extend(kept.inspect(|kept| drop(kept.handler.swap(handler))));
                }
                Step::Open(listener, new) => {
                    tracing::info!(listener = %listener.name(), address = %listener.address, "TCP listener opened");
                    sockets_by_worker.iter_mut().zip(new).for_each(|(sockets, socket)| sockets.push(socket));
                    self.open.push(listener);
                }
            }
        }
        for (worker, sockets) in
            self.workers.iter().zip(sockets_by_worker).filter(|(_, sockets)| !sockets.is_empty())
        {
            // This closes the worker's sockets, and the kernel gives their connections to the other workers.
            if worker.try_send(sockets).is_err() {
                tracing::error!("worker is blocked; not using it for new TCP listeners");
            }
        }
        for listener in previous.into_iter().flatten() {
            tracing::info!(listener = %listener.name(), address = %listener.address, "listener closed");
            listener.removed.send_replace(true);
        }
    }

    fn plan_step(
        &self,
        params: &TcpListenerParams,
        desired: &[TcpListenerParams],
    ) -> Result<Step, BindError> {
        let handler = Arc::new(TcpListener::new(params.clone(), &self.registry));
        if let Some(index) = self.position_of(params) {
            return Ok(Step::Keep(index, handler));
        }
        let count = self.workers.len();
        let sockets = match self.overlaps_removed(params.address, desired) {
            true => net::bind_overlapping(params.address, count)?,
            false => self.kept.bind(params.address, count)?,
        };
        let address = sockets.first().and_then(|socket| socket.local_addr().ok()).unwrap_or(params.address);
        let handler = Arc::new(Live::new(handler));
        let removed = watch::Sender::new(false);
        // These connections are few and long, so each goes to the worker with the fewest.
        let worker_sockets =
            ListenerSocket::for_workers(sockets, &ListenerKind::Tcp(Arc::clone(&handler)), true, &removed);
        Ok(Step::Open(Listener { address, handler, removed }, worker_sockets))
    }

    /// Returns the open listener with the address of `desired`. Port 0 means a separate port for each name.
    fn position_of(&self, desired: &TcpListenerParams) -> Option<usize> {
        self.open.iter().position(|listener| listener.matches(desired))
    }

    /// Whether an open listener that is not in `desired` overlaps with `address`.
    fn overlaps_removed(&self, address: SocketAddr, desired: &[TcpListenerParams]) -> bool {
        let removed =
            self.open.iter().filter(|listener| !desired.iter().any(|desired| listener.matches(desired)));
        removed.map(|listener| listener.address).any(|old| {
            let is_wildcard = old.ip().is_unspecified() || address.ip().is_unspecified();
            old.port() == address.port() && (is_wildcard || old.ip() == address.ip())
        })
    }
}

impl Listener {
    fn name(&self) -> Arc<str> {
        Arc::clone(&self.handler.peek().params.name)
    }

    fn matches(&self, desired: &TcpListenerParams) -> bool {
        let params = &self.handler.peek().params;
        params.address == desired.address && (desired.address.port() != 0 || params.name == desired.name)
    }
}
