//! The listeners that have a name: those for TCP services, and the entry points. A reload opens new ones, updates those whose
//! address stays, and closes the others. Open connections to TCP services continue; those of a changed entry point close after
//! their requests.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use tokio::sync::{mpsc, watch};

use super::{
    tcp::TcpListener,
    worker::{ListenerKind, ListenerSocket, PlaneParams},
};
use crate::context::{
    entry_point::EntryPoint,
    security::{Edge, HandshakeSlots},
};
use outrigger_identity::edge::{EdgeError, EdgeTls};
use outrigger_net::{self as net, BindError, KeptSockets};
use outrigger_snapshot::listeners::{EntryPointParams, ListenersParams, TcpListenerParams};
use outrigger_telemetry::metrics::{CallerLabel, Registry};
use outrigger_types::Live;

/// Why a listener cannot be opened.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// Its address is not available. With the key of its list.
    #[error("`{0}`")]
    Bind(&'static str, #[source] BindError),
    /// Its certificates cannot be used. With its name.
    #[error("invalid certificate for the listener `{0}`")]
    Tls(Arc<str>, #[source] EdgeError),
}

/// All open listeners of `listeners.tcp` and `listeners.http`. Dropping this does not close them.
#[derive(Debug)]
pub struct TcpListeners {
    registry: Arc<Registry>,
    kept: Arc<KeptSockets>,
    /// The name of this sidecar's service.
    service: Arc<str>,
    max_handshakes: u32,
    /// Channels to the workers for new listeners.
    workers: Vec<mpsc::Sender<Vec<ListenerSocket>>>,
    open: Vec<Listener>,
}

/// Opened listeners that wait for [`TcpListeners::commit`]. Dropping this closes them again.
pub struct NewTcpListeners(Vec<Step>);

#[derive(Debug)]
struct Listener {
    /// The actual address; the configured one may have port 0.
    address: SocketAddr,
    handler: Handler,
    /// Where the workers find `handler`.
    kind: ListenerKind,
    removed: watch::Sender<bool>,
}

/// What serves the new connections of a listener.
#[derive(Debug)]
enum Handler {
    Tcp(Arc<TcpListener>),
    Entry(Arc<EntryPoint>),
}

/// A listener of the configuration.
#[derive(Clone, Copy)]
enum Desired<'a> {
    Tcp(&'a TcpListenerParams),
    Entry(&'a EntryPointParams),
}

enum Step {
    /// The listener with this index stays open, perhaps with new parameters.
    Keep(usize, Handler),
    /// A new listener, with a socket for each worker.
    Open(Listener, Vec<ListenerSocket>),
}

impl TcpListeners {
    /// Creates it without listeners. Also returns the channels on which the workers get new ones.
    pub(super) fn new(params: &PlaneParams) -> (Self, Vec<mpsc::Receiver<Vec<ListenerSocket>>>) {
        let (workers, updates) = (0..params.workers).map(|_| mpsc::channel(QUEUE_CAPACITY)).unzip();
        let (registry, kept) = (Arc::clone(&params.registry), Arc::clone(&params.kept));
        let service = Arc::clone(&params.snapshot.peek().inbound.cluster.params.name);
        let max_handshakes = params.listeners.peek().mtls.max_handshakes;
        (Self { registry, kept, service, max_handshakes, workers, open: Vec::new() }, updates)
    }

    /// Returns the actual address of each listener for a TCP service by name.
    pub fn addresses(&self) -> Vec<(Arc<str>, SocketAddr)> {
        let tcp = self.open.iter().filter(|listener| matches!(listener.handler, Handler::Tcp(_)));
        tcp.map(|listener| (Arc::clone(listener.params().name()), listener.address)).collect()
    }

    /// Returns the name, the actual address and the TLS of each entry point.
    pub fn entry_points(&self) -> impl Iterator<Item = (Arc<str>, SocketAddr, Option<Arc<EdgeTls>>)> {
        self.open.iter().filter_map(|listener| {
            let Handler::Entry(entry) = &listener.handler else { return None };
            let tls = entry.edge.as_ref().map(|edge| Arc::clone(&edge.tls));
            Some((Arc::clone(&entry.params.name), listener.address, tls))
        })
    }

    /// Checks whether [`Self::prepare`] would succeed. Opens nothing. Blocks.
    ///
    /// # Errors
    /// The first listener that cannot be opened.
    pub fn check(&self, listeners: &ListenersParams) -> Result<(), ListenError> {
        Desired::all(listeners).try_for_each(|desired| {
            let position = self.position_of(desired);
            self.handler(desired, position)?;
            if position.is_some() || self.overlaps_removed(desired.address(), listeners) {
                return Ok(());
            }
            net::probe(desired.address()).map_err(|error| desired.cannot_bind(error))
        })
    }

    /// Binds the named `listeners` that are not open yet, and reads new certificates. Open listeners do not change before
    /// [`Self::commit`]. Blocks.
    ///
    /// # Errors
    /// The first listener that cannot be opened; then nothing new is bound.
    pub fn prepare(&self, listeners: &ListenersParams) -> Result<NewTcpListeners, ListenError> {
        let steps = Desired::all(listeners).map(|desired| self.plan_step(desired, listeners));
        steps.collect::<Result<_, _>>().map(NewTcpListeners)
    }

    /// Replaces the listeners by `new`. The others stop accepting.
    pub fn commit(&mut self, NewTcpListeners(steps): NewTcpListeners) {
        let mut previous: Vec<Option<Listener>> = self.open.drain(..).map(Some).collect();
        let mut sockets_by_worker: Vec<Vec<ListenerSocket>> =
            self.workers.iter().map(|_| Vec::new()).collect();
        for step in steps {
            match step {
                Step::Keep(index, handler) => {
                    let kept = previous.get_mut(index).and_then(Option::take);
                    self.open.extend(kept.map(|kept| kept.served_by(handler)));
                }
                Step::Open(listener, new) => {
                    let (name, address) = (listener.params().name(), listener.address);
                    match listener.handler {
                        Handler::Tcp(_) => tracing::info!(listener = %name, %address, "TCP listener opened"),
                        Handler::Entry(_) => {
                            tracing::info!(listener = %name, %address, "HTTP listener opened");
                        }
                    }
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
                tracing::error!("worker is blocked; not using it for new listeners");
            }
        }
        for listener in previous.into_iter().flatten() {
            tracing::info!(listener = %listener.params().name(), address = %listener.address, "listener closed");
            listener.removed.send_replace(true);
            if let Handler::Entry(entry) = &listener.handler {
                entry.is_replaced.store(true, Relaxed);
            }
        }
    }

    fn plan_step(&self, desired: Desired<'_>, all: &ListenersParams) -> Result<Step, ListenError> {
        let position = self.position_of(desired);
        let handler = self.handler(desired, position)?;
        if let Some(index) = position {
            return Ok(Step::Keep(index, handler));
        }
        let (address, count) = (desired.address(), self.workers.len());
        let sockets = match self.overlaps_removed(address, all) {
            true => net::bind_overlapping(address, count),
            false => self.kept.bind(address, count),
        };
        let sockets = sockets.map_err(|error| desired.cannot_bind(error))?;
        let address = sockets.first().and_then(|socket| socket.local_addr().ok()).unwrap_or(address);
        // Connections to TCP services are few and long, so each goes to the worker with the fewest.
        let (kind, balance) = match &handler {
            Handler::Tcp(tcp) => (ListenerKind::Tcp(Arc::new(Live::new(Arc::clone(tcp)))), true),
            Handler::Entry(entry) => (ListenerKind::Entry(Arc::new(Live::new(Arc::clone(entry)))), false),
        };
        let removed = watch::Sender::new(false);
        let worker_sockets = ListenerSocket::for_workers((sockets, count), &kind, balance, &removed);
        Ok(Step::Open(Listener { address, handler, kind, removed }, worker_sockets))
    }

    /// Returns what serves `desired`. `position` is that of the open listener that it continues.
    fn handler(&self, desired: Desired<'_>, position: Option<usize>) -> Result<Handler, ListenError> {
        let params = match desired {
            Desired::Tcp(params) => {
                return Ok(Handler::Tcp(Arc::new(TcpListener::new(params.clone(), &self.registry))));
            }
            Desired::Entry(params) => params,
        };
        let load = match position.and_then(|index| self.open.get(index)).map(|open| &open.handler) {
            Some(Handler::Entry(same)) if same.params == *params => {
                return Ok(Handler::Entry(Arc::clone(same)));
            }
            Some(Handler::Entry(earlier)) => Arc::clone(&earlier.load),
            Some(Handler::Tcp(_)) | None => Arc::default(),
        };
        let tls = params.tls.as_ref().map(EdgeTls::new).transpose();
        let tls = tls.map_err(|error| ListenError::Tls(Arc::clone(&params.name), error))?;
        let slots = || Arc::new(HandshakeSlots::new(self.max_handshakes));
        Ok(Handler::Entry(Arc::new(EntryPoint {
            params: params.clone(),
            edge: tls.map(|tls| Edge::new(Arc::new(tls), &self.registry, slots())),
            load,
            source: CallerLabel::resolve(&self.registry, &self.service),
            is_replaced: AtomicBool::new(false),
        })))
    }

    fn position_of(&self, desired: Desired<'_>) -> Option<usize> {
        self.open.iter().position(|listener| listener.params().has_socket_of(desired))
    }

    /// Whether an open listener that is not among `all` overlaps with `address`.
    fn overlaps_removed(&self, address: SocketAddr, all: &ListenersParams) -> bool {
        let stays = |open: &Listener| Desired::all(all).any(|desired| open.params().has_socket_of(desired));
        self.open.iter().filter(|open| !stays(open)).map(|open| open.address).any(|old| {
            let is_wildcard = old.ip().is_unspecified() || address.ip().is_unspecified();
            old.port() == address.port() && (is_wildcard || old.ip() == address.ip())
        })
    }
}

impl Listener {
    fn params(&self) -> Desired<'_> {
        match &self.handler {
            Handler::Tcp(tcp) => Desired::Tcp(&tcp.params),
            Handler::Entry(entry) => Desired::Entry(&entry.params),
        }
    }

    /// Gives new connections to `handler`, which is of its kind.
    fn served_by(self, handler: Handler) -> Self {
        if let (ListenerKind::Tcp(cell), Handler::Tcp(new)) = (&self.kind, &handler) {
            drop(cell.swap(Arc::clone(new)));
        }
        if let (ListenerKind::Entry(cell), Handler::Entry(new)) = (&self.kind, &handler) {
            let old = cell.swap(Arc::clone(new));
            old.is_replaced.store(!Arc::ptr_eq(&old, new), Relaxed);
        }
        Self { handler, ..self }
    }
}

impl<'a> Desired<'a> {
    fn all(listeners: &'a ListenersParams) -> impl Iterator<Item = Self> {
        listeners.tcp.iter().map(Self::Tcp).chain(listeners.http.iter().map(Self::Entry))
    }

    fn name(self) -> &'a Arc<str> {
        match self {
            Self::Tcp(params) => &params.name,
            Self::Entry(params) => &params.name,
        }
    }

    fn address(self) -> SocketAddr {
        match self {
            Self::Tcp(params) => params.address,
            Self::Entry(params) => params.address,
        }
    }

    /// Whether its sockets can serve `other`. Port 0 means a separate port for each name.
    fn has_socket_of(self, other: Desired<'_>) -> bool {
        let is_same_kind = match (self, other) {
            (Self::Tcp(_), Desired::Tcp(_)) => true,
            // The two sorts close at different times of a drain.
            (Self::Entry(one), Desired::Entry(other)) => one.has_own_routes() == other.has_own_routes(),
            (Self::Tcp(_), Desired::Entry(_)) | (Self::Entry(_), Desired::Tcp(_)) => false,
        };
        is_same_kind
            && self.address() == other.address()
            && (other.address().port() != 0 || self.name() == other.name())
    }

    fn cannot_bind(self, error: BindError) -> ListenError {
        let key = match self {
            Self::Tcp(_) => "listeners.tcp",
            Self::Entry(_) => "listeners.http",
        };
        ListenError::Bind(key, error)
    }
}

/// Maximum number of queued changes per worker. A responsive worker handles each immediately.
const QUEUE_CAPACITY: usize = 16;
