//! State of a worker thread ([`Worker`]) and of a client connection ([`Downstream`]), shared by listeners, requests and streams.

pub(super) mod authz_state;
pub(super) mod caller_address;
pub(super) mod caller_samples;
pub(super) mod egress;
pub(super) mod entry_point;
pub(super) mod first_call;
pub(super) mod intercepted;
pub(super) mod last_pods;
pub(super) mod listener_load;
pub(super) mod log_throttle;
pub(super) mod new_service;
pub(super) mod pod_watch;
pub(super) mod pressure;
pub(super) mod resolved;
pub(super) mod run_claims;
pub(super) mod security;
pub(super) mod slots;
pub(super) mod sweeper;

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::{Duration, SystemTime},
};

use http::Version;

use self::{
    authz_state::{AuthzState, CallerState},
    caller_address::CallerAddress,
    entry_point::EntryPoint,
    intercepted::{Intercepted, ServerFirstDestinations},
    listener_load::ListenerLoad,
    pressure::Pressure,
    run_claims::RunClaims,
    security::{Caller, Edge, MeshTlsAcceptor},
    sweeper::{PolicyChanges, Sweeper},
};
use crate::{
    message::{deadline::SpareTimers, framing::ConnState},
    upstream::pool::Pools,
};
use outrigger_net::SockDiag;
use outrigger_policy::authz::Port;
use outrigger_rt::{self as rt, DrainWatch, Phase};
use outrigger_snapshot::{
    Cluster, InboundApp, MissingServices, SnapshotCell,
    listeners::{ListenersParams, MtlsMode},
    recent_requests::Recorder,
};
use outrigger_telemetry::{
    access_log::AccessLogWriter,
    metrics::{CallerLabel, ListenerMetrics, Registry, TcpMetrics},
    spans::SpanWriter,
};
use outrigger_types::{Direction, Live, Mono, SpiffeId};

/// How often a draining worker checks whether its connections are closed.
pub(crate) const DRAIN_TICK: Duration = Duration::from_millis(20);

/// What connections need from their worker.
pub(crate) struct Worker {
    /// Its position among the workers.
    pub(crate) index: usize,
    pub(crate) snapshot: SnapshotCell,
    pub(crate) limits: Arc<Live<ListenersParams>>,
    pub(crate) pools: Rc<Pools>,
    pub(crate) rng: RefCell<fastrand::Rng>,
    /// Monotonic time at the sweeper's last tick.
    pub(crate) clock: Rc<Cell<Mono>>,
    pub(crate) timers: SpareTimers,
    /// Wall-clock time at `Mono::ZERO`, as of that tick, so that one clock read is enough for both.
    pub(crate) epoch: Cell<SystemTime>,
    pub(crate) sweeper: Rc<Sweeper>,
    pub(crate) access_log: RefCell<AccessLogWriter>,
    pub(crate) spans: RefCell<SpanWriter>,
    pub(crate) journal: outrigger_journal::Writer,
    pub(crate) registry: Arc<Registry>,
    pub(crate) claims: RunClaims,
    pub(crate) drain: DrainWatch,
    pub(crate) clients: Arc<outrigger_snapshot::Clients>,
    pub(crate) kept: Arc<outrigger_net::KeptSockets>,
    pub(crate) pressure: Arc<Pressure>,
    /// Metrics of the inbound and of the outbound listener.
    pub(crate) listener_metrics: [Arc<ListenerMetrics>; 2],
    pub(crate) inbound_tcp: Arc<TcpMetrics>,
    /// `None` if all traffic of the mesh is plaintext.
    pub(crate) mesh_tls: Option<Rc<MeshTlsAcceptor>>,
    /// `None` if the outbound listener accepts plaintext.
    pub(crate) edge: Option<Rc<Edge>>,
    pub(crate) authz: AuthzState,
    pub(crate) policy_changes: PolicyChanges,
    /// Samples requests of the application.
    pub(crate) recorder: Recorder,
    /// Counts its calls to services that are not known.
    pub(crate) missing: Arc<MissingServices>,
    /// Destinations whose servers speak first.
    pub(crate) server_first: Arc<ServerFirstDestinations>,
    pub(crate) host_addresses: egress::HostAddresses,
    pub(crate) pod_watch: pod_watch::PodWatch,
    /// Whether inbound traffic has ended, and the application no longer needs to call other services.
    pub(crate) is_outbound_draining: Cell<bool>,
    /// Names of clients without a verified identity in metrics: from the network, and from the application.
    pub(crate) anonymous_labels: [CallerLabel; 2],
    /// `None` if no connections are redirected, or if the kernel does not report the owners of sockets.
    pub(crate) socket_owners: Option<SockDiag>,
}

impl Worker {
    /// Returns the wall-clock time at `at`, which must be recent.
    pub(crate) fn wall_at(&self, at: Mono) -> SystemTime {
        self.epoch.get() + at.since(Mono::ZERO)
    }

    /// Whether this sidecar itself opened the connection from `source`, an address of this machine, to `destination`.
    pub(crate) fn is_own_connection(&self, source: SocketAddr, destination: SocketAddr) -> bool {
        let user = self
            .socket_owners
            .as_ref()
            .and_then(|socket_owners| socket_owners.owner_uid(source, destination));
        user.is_some() && user == rt::uid()
    }

    /// Whether another sidecar of this machine listens at `destination`. It identifies its clients itself.
    pub(crate) fn is_neighbour(&self, destination: SocketAddr) -> bool {
        let user = || self.socket_owners.as_ref()?.listener_uid(destination);
        self.snapshot.peek().inbound.neighbours.listeners.contains(&destination.port())
            && user().is_some_and(|user| Some(user) == rt::uid())
    }

    /// Whether clients on `side` are asked to close their connections. The application may continue to call other
    /// services until inbound traffic has ended.
    pub(crate) fn is_draining(&self, side: Direction) -> bool {
        match side {
            Direction::Inbound => self.drain.phase() >= Phase::Draining,
            Direction::Outbound => self.is_outbound_draining.get(),
        }
    }

    /// Waits until idle clients on `side` should close their connections.
    pub(crate) async fn wait_for_drain(&self, side: Direction) {
        self.drain.clone().reached(Phase::Draining).await;
        while !self.is_draining(side) {
            tokio::time::sleep(DRAIN_TICK).await;
        }
    }

    /// Asks clients of the outbound listener to close their connections, once.
    pub(crate) fn close_outbound(&self) {
        if !self.is_outbound_draining.replace(true) {
            self.sweeper.drain(Direction::Outbound);
        }
    }

    /// Like [`Self::wait_for_drain`], for a connection that has carried nothing. One that the application opens during the drain
    /// gets the time for its first bytes.
    pub(crate) async fn wait_to_close_unused(&self, side: Direction) {
        if side == Direction::Outbound && self.is_outbound_draining.get() {
            Box::pin(tokio::time::sleep(std::time::Duration::from_secs(1))).await;
        }
        self.wait_for_drain(side).await;
    }

    /// Returns the metrics name of clients on `side` without a verified identity: on the outbound side, the
    /// application.
    pub(crate) fn anonymous_label(&self, side: Direction) -> &CallerLabel {
        &self.anonymous_labels[side as usize]
    }

    /// Returns the counts for the limits of the listener on `side`, or of an `entry` point.
    #[inline]
    pub(crate) fn load<'a>(
        &'a self,
        side: Direction,
        entry: Option<&'a EntryPoint>,
    ) -> &'a Arc<ListenerLoad> {
        entry.map_or_else(|| self.pressure.listener(side), |entry| &entry.load)
    }

    pub(crate) fn listener_metrics(&self, side: Direction) -> &Arc<ListenerMetrics> {
        &self.listener_metrics[side as usize]
    }

    /// Returns the worker's TLS state if connections on this listener need it.
    pub(crate) fn mesh_tls_for(
        &self,
        limits: &ListenersParams,
        side: Direction,
    ) -> Option<&Rc<MeshTlsAcceptor>> {
        let is_enabled = side == Direction::Inbound && limits.mtls.mode != MtlsMode::Disabled;
        self.mesh_tls.as_ref().filter(|_| is_enabled)
    }
}

/// The data that all requests of one client connection share.
pub(crate) struct Downstream {
    pub(crate) worker: Rc<Worker>,
    pub(crate) side: Direction,
    /// Its listener, unless that is the inbound or the outbound one.
    pub(crate) entry: Option<Arc<EntryPoint>>,
    pub(crate) peer: SocketAddr,
    /// Whether the PROXY header says that the client has used TLS.
    pub(crate) has_tls_before: bool,
    /// Verified identity of the client; `None` if there is none.
    pub(crate) caller: Option<Rc<Caller>>,
    /// Name of the client in metrics.
    pub(crate) source: CallerLabel,
    /// Whether the client has no certificate although one is required, so that only platform probes are allowed.
    pub(crate) only_probes: bool,
    /// With `only_probes`, the port that the client has called.
    pub(crate) probed_port: u16,
    /// How its requests have come.
    pub(crate) carriage: Carriage,
    /// What access decisions need of the caller.
    pub(crate) decisions: CallerState,
    pub(crate) state: Rc<ConnState>,
    /// Limits, as they were when the connection was accepted.
    pub(crate) limits: Arc<ListenersParams>,
    /// Original destination of a redirected connection.
    pub(crate) intercepted: Option<Box<Intercepted>>,
    /// Set if the application gets the requests of this inbound connection from the caller's address.
    pub(crate) caller_address: Option<Box<CallerAddress>>,
    pub(crate) resolved: resolved::ResolvedHosts,
    pub(crate) last_pods: last_pods::LastPods,
}

/// How the requests of a connection have reached the sidecar, and whom they are for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Carriage {
    /// The client has meant this listener.
    Listener,
    /// The client has meant the port of the application, and no other sidecar has read its requests.
    AsSent,
    /// The same, for another program on this machine. Of the checks for the application, only the rules apply.
    ToProgram,
    /// A sidecar sends them in blocks, but the application is configured to take bytes. The caller needs the right to send any.
    ToBytes,
}

impl Carriage {
    /// Whether the requests are those of one client, as it has written them.
    pub(crate) fn is_as_sent(self) -> bool {
        matches!(self, Self::AsSent | Self::ToProgram)
    }
}

impl Downstream {
    /// Where the requests of this inbound connection end.
    #[inline]
    pub(crate) fn port(&self, application: &InboundApp) -> Port {
        match self.intercepted.as_ref().map(|called| called.destination.port()) {
            Some(port) if self.carriage == Carriage::ToProgram => Port::Program(port),
            called => application.port_for(called),
        }
    }

    /// Returns the local application as this inbound connection reaches it, if that differs from `cluster`.
    #[inline]
    pub(crate) fn application(&self, cluster: &Arc<Cluster>) -> Option<Arc<Cluster>> {
        if self.carriage == Carriage::ToProgram {
            return None;
        }
        let called = self.intercepted.as_ref().filter(|_| self.side == Direction::Inbound);
        let at_port = called.map(|called| called.application(cluster));
        match &self.caller_address {
            Some(caller) => Some(caller.application(at_port.as_ref().unwrap_or(cluster))),
            None => at_port,
        }
    }

    /// Whether the client has used TLS with this edge, or with the sender of its PROXY header.
    pub(crate) fn is_https(&self) -> bool {
        self.has_tls_before
            || match &self.entry {
                Some(entry) => entry.edge.is_some(),
                None => self.side == Direction::Outbound && self.worker.edge.is_some(),
            }
    }

    /// Whether only the routes that name its listener are served to the client.
    #[inline]
    pub(crate) fn has_own_routes(&self) -> bool {
        self.entry.as_ref().is_some_and(|entry| entry.params.has_own_routes())
    }

    /// The number of trusted proxies before the listener; `None` if the client needs no `X-Forwarded-*` fields.
    #[inline]
    pub(crate) fn trusted_hops(&self) -> Option<usize> {
        match &self.entry {
            Some(entry) => entry.params.trusted_hops(),
            None => self.limits.trusted_hops(self.side),
        }
    }

    /// Returns the verified identity of the client.
    pub(crate) fn caller_id(&self) -> Option<&SpiffeId> {
        self.caller.as_deref().map(|caller| &caller.id)
    }

    /// Returns the connection if it carries the requests of only one client. Connections from sidecars are shared by
    /// many.
    pub(crate) fn single_client(&self, version: Version) -> Option<Rc<ConnState>> {
        ((self.caller.is_none() || self.carriage.is_as_sent()) && version != Version::HTTP_2)
            .then(|| Rc::clone(&self.state))
    }

    /// Completes when all remaining work of the connection must be dropped.
    pub(crate) async fn stopped(&self) {
        self.worker.drain.clone().reached(Phase::Stopped).await;
    }
}

/// The original connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Address of the client.
    pub(crate) source: SocketAddr,
    /// Original destination, if it differs from the listener.
    pub(crate) destination: Option<SocketAddr>,
}
