//! The data plane as a whole: binds the listeners, starts the workers, waits for their end. `named` has the listeners that a
//! reload can change.

use std::{io, net::SocketAddr, sync::Arc, thread::JoinHandle};

use tokio::sync::{mpsc, watch};

pub use super::worker::PlaneParams;
use super::{
    hold,
    named::{ListenError, TcpListeners},
    worker::{self, ListenerKind, ListenerSocket, Shared},
};
use crate::context::security::HandshakeSlots;
use outrigger_net::{BindError, KeptSockets, SockDiag, SynGate};
use outrigger_snapshot::listeners::ListenersParams;
use outrigger_telemetry::metrics::{CallerLabel, ListenerMetrics, TcpMetrics};
use outrigger_types::Direction;

/// Why the data plane could not start; nothing keeps running or stays bound.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A listener could not be opened.
    #[error("cannot open the {side} listener")]
    Bind {
        /// `inbound` or `outbound`.
        side: &'static str,
        /// Address and cause.
        #[source]
        source: BindError,
    },
    /// A listener of `listeners.tcp` or `listeners.http` could not be opened.
    #[error(transparent)]
    Named(#[from] ListenError),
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
    /// Binds the listeners and starts the workers, which accept connections from then on. The named ones can be changed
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
        let initial = tcp.prepare(&listeners)?;
        // Those of listeners that no longer exist.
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
    let workers = sockets_by_worker.len();
    let mut sockets = kept.bind(listener.address, workers).map_err(bind_error)?;
    let address = sockets.first().and_then(|socket| socket.local_addr().ok());
    if let Some(address) = address.filter(|_| listeners.transparent) {
        sockets.extend(kept.bind_other_family(address, workers).map_err(bind_error)?);
    }
    let (kind, never_removed) = (ListenerKind::Http(side), watch::Sender::new(false));
    let new =
        ListenerSocket::for_workers((sockets, workers), &kind, listener.balance_connections, &never_removed);
    sockets_by_worker.iter_mut().zip(new).for_each(|(sockets, socket)| sockets.push(socket));
    Ok(address)
}
