//! Upstream connection pools of one worker: one per endpoint, last-in-first-out, with limits that all workers share.
//! Independent of routes and retries; the retry loop (proxy/request/send/mod.rs) uses them.

mod h1;
mod h2;
mod protocol;
mod quota;
mod vanished;

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    sync::{Arc, LazyLock, Mutex, PoisonError, Weak},
    time::Duration,
};

use rustc_hash::FxHashMap;
use tokio::io::AsyncWriteExt;

use super::{
    link::Link,
    prepared,
    sidecar_tunnel::{self, DENIED, ForwardError, ForwardOutcome, ForwardResult, HTTP_ONLY},
};
use crate::message::{
    error::{ProxyError, is_own_shortage},
    http1::Settings,
    lifeline::Lifeline,
    stall_watchdog::StallWatchdog,
};
use outrigger_identity::{Alpn, PeerTls, TlsRefusal};
use outrigger_net::{
    DialError, Stream, dial, dial_as_caller, dial_as_remote, dial_happy_eyeballs,
    tls::{self, TlsTarget},
};
use outrigger_rt::clock;
use outrigger_snapshot::{
    Cluster, Endpoint, EndpointId, EndpointSource, OnBehalfOf, Onward, TlsEpoch, UpstreamTls,
};
use outrigger_telemetry::metrics::{ClusterMetrics, ConnectResult, LimitKind, Registry, TlsMetrics};
use outrigger_types::{Direction, EndpointAddress, Mono};

pub(crate) use h1::{H1Lease, TunnelParts};
pub(crate) use h2::H2Lease;
pub(crate) use protocol::{KnownProtocols, Preference, may_reject_version};

/// Requirements of one attempt for its connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionOptions {
    /// Maximum idle time of a reused connection, since the endpoint may be closing it. Zero requires a new one.
    pub(crate) max_idle: Duration,
    /// Timeout for opening a new connection, including TLS.
    pub(crate) connect_timeout: Duration,
    /// Properties of a new HTTP/1 connection.
    pub(crate) http1: Settings,
    /// Whether such a connection is used only when the application has taken it from its backlog.
    pub(crate) awaits_accept: bool,
}

impl ConnectionOptions {
    /// Maximum idle time of a connection for requests that cannot be retried. Servers keep idle connections open for
    /// longer than this.
    pub(crate) const SAFE_IDLE: Duration = Duration::from_secs(1);

    /// Accepts any pooled connection, or a new one within the service's connect timeout.
    pub(crate) fn any(cluster: &Cluster, http1: Settings) -> Self {
        Self {
            max_idle: Duration::MAX,
            connect_timeout: cluster.params.connect_timeout,
            http1,
            awaits_accept: false,
        }
    }

    /// Returns the connect timeout while other endpoints are left to try: a fifth of `limit`, but long enough for the
    /// kernel to send a lost SYN again.
    pub(crate) fn shortened(limit: Duration) -> Duration {
        (limit / 5).max(Duration::from_millis(1050)).min(limit)
    }
}

/// Maximum number of endpoints that a new certificate is presented to in one sweep.
const MAX_PRESENTS_PER_SWEEP: usize = 32;
const PRESENT_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay between two attempts to present it to one endpoint.
const PRESENT_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long idle connections to the application stay after their caller has gone, with `preserve_source`.
const GONE_CALLER_TIMEOUT: Duration = Duration::from_secs(1);
/// After this many new callers, those connections are closed at once: the application may have room for only a few hundred.
const CALLERS_PER_SWEEP: u32 = 64;

/// An endpoint. For a local application also its port, of which it may have many, and its caller; otherwise 0 and `None`.
type PoolKey = (EndpointId, u16, Option<OnBehalfOf>);

/// The quotas of one endpoint. A connection serves only one version of HTTP, so each version has its own: otherwise long
/// streams of one could leave the other without any connection.
#[derive(Default)]
struct EndpointQuotas {
    h1: Arc<quota::Quota<h1::Parcel>>,
    h2: Arc<quota::Quota<h2::Loan>>,
}

/// What the pools of all workers share: the limits of each endpoint, and what is known about its protocols.
#[derive(Default)]
pub(crate) struct Quotas {
    limits: Mutex<FxHashMap<PoolKey, Weak<EndpointQuotas>>>,
    protocols: Mutex<FxHashMap<(EndpointId, u16), Arc<KnownProtocols>>>,
}

impl Quotas {
    /// Those of the process. Endpoints have IDs that are unique in it.
    pub(crate) fn shared() -> &'static Arc<Self> {
        static SHARED: LazyLock<Arc<Quotas>> = LazyLock::new(Arc::default);
        &SHARED
    }

    fn protocols(&self, (id, port, _): PoolKey) -> Arc<KnownProtocols> {
        let mut all = self.protocols.lock().unwrap_or_else(PoisonError::into_inner);
        if all.len() == all.capacity() {
            // The pool of an application's port is dropped whenever it is empty.
            all.retain(|(_, port), known| Arc::strong_count(known) > 1 || (*port != 0 && !known.is_empty()));
            let in_use = all.len();
            all.reserve(in_use);
        }
        Arc::clone(all.entry((id, port)).or_default())
    }

    fn for_endpoint(&self, key: PoolKey) -> Arc<EndpointQuotas> {
        let mut all = self.limits.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(quotas) = all.get(&key).and_then(Weak::upgrade) {
            return quotas;
        }
        // Endpoints without a pool are only removed when the table would grow.
        if all.len() == all.capacity() {
            all.retain(|_, quotas| quotas.strong_count() > 0);
            let in_use = all.len();
            all.reserve(in_use);
        }
        let quotas = Arc::default();
        all.insert(key, Arc::downgrade(&quotas));
        quotas
    }
}

fn pool_key(endpoint: &Endpoint) -> PoolKey {
    match &endpoint.address {
        EndpointAddress::Tcp(address) if endpoint.serves_external_clients => {
            (endpoint.live.id(), address.port(), endpoint.on_behalf_of.as_deref().copied())
        }
        EndpointAddress::Tcp(_) | EndpointAddress::Unix(_) => (endpoint.live.id(), 0, None),
    }
}

/// Makes room for a connection to the local application that is in no pool, by closing an idle one if necessary. It counts
/// until the result is dropped. The caller has a slot, so this takes a moment. Cancel-safe.
pub(crate) async fn make_room(application: &Arc<Cluster>) -> Option<impl Send + use<>> {
    let quotas = Quotas::shared().for_endpoint(pool_key(application.endpoints.first()?));
    let granted = tokio::time::timeout(application.params.limits.queue_timeout, quotas.h1.wait(application));
    let permit = h1::into_permit(granted.await.ok()?)?;
    Some((permit, quotas))
}

/// All upstream connections of one worker.
pub(crate) struct Pools {
    endpoints: RefCell<FxHashMap<PoolKey, Rc<EndpointPool>>>,
    new_callers: Cell<u32>,
    quotas: Arc<Quotas>,
    /// For all endpoints without limits. A redirected connection may have a pool of its own, which then shares nothing.
    unlimited: Arc<EndpointQuotas>,
    flows: Rc<StallWatchdog>,
    handshakes: Arc<TlsMetrics>,
}

impl Pools {
    /// Creates the pools without connections. All workers have the same `quotas`; `flows` watches uploads over HTTP/2.
    pub(crate) fn new(quotas: Arc<Quotas>, flows: Rc<StallWatchdog>, registry: &Arc<Registry>) -> Self {
        Self {
            endpoints: RefCell::default(),
            new_callers: Cell::default(),
            quotas,
            unlimited: Arc::default(),
            flows,
            handshakes: handshake_metrics(registry, Direction::Outbound),
        }
    }

    /// Returns the metrics of outbound handshakes.
    pub(crate) fn handshakes(&self) -> &TlsMetrics {
        &self.handshakes
    }

    /// Returns the pool of `endpoint`; creates it on first use.
    pub(crate) fn for_endpoint(&self, endpoint: &Arc<Endpoint>, cluster: &Cluster) -> Rc<EndpointPool> {
        let id = pool_key(endpoint);
        if let Some(pool) = self.endpoints.borrow().get(&id) {
            // Updates the endpoint's configuration from this snapshot.
            if !Arc::ptr_eq(&pool.endpoint.borrow(), endpoint) {
                pool.endpoint.replace(Arc::clone(endpoint));
                pool.tls.replace(cluster.tls.clone());
                pool.lifelines.has_alternatives.set(cluster.endpoints.len() > 1);
            }
            return Rc::clone(pool);
        }
        if id.2.is_some() {
            self.count_caller();
        }
        let quotas = match cluster.params.limits.max_connections {
            // The local application may get a limit later.
            quota::UNLIMITED if !cluster.live.is_application() => Arc::clone(&self.unlimited),
            _ => self.quotas.for_endpoint(id),
        };
        let protocols = self.quotas.protocols(id);
        let pool = Rc::new(EndpointPool::new(Arc::clone(endpoint), cluster, quotas, protocols, self));
        pool.lifelines.has_alternatives.set(cluster.endpoints.len() > 1);
        self.endpoints.borrow_mut().insert(id, Rc::clone(&pool));
        pool
    }

    /// Returns the link to the sidecar of `endpoint`; opens it if necessary.
    pub(crate) fn link(&self, endpoint: &Arc<Endpoint>, cluster: &Cluster) -> Rc<Link> {
        static SIDECAR: LazyLock<u64> =
            LazyLock::new(|| outrigger_rt::random::seeded(std::process::id().into()).u64(..));
        let pool = self.for_endpoint(endpoint, cluster);
        let mut link = pool.link.borrow_mut();
        link.take_if(|link| !link.is_current(cluster, clock::now()));
        Rc::clone(link.get_or_insert_with(|| Link::open(endpoint, cluster, *SIDECAR)))
    }

    /// Makes room for the connections of a new caller.
    fn count_caller(&self) {
        self.new_callers.set((self.new_callers.get() + 1) % CALLERS_PER_SWEEP);
        if self.new_callers.get() == 0 {
            // Zero would also close the connections that are reserved for a client.
            let (now, idle_timeout) = (clock::now(), Duration::from_nanos(1));
            for pool in self.endpoints.borrow().values().filter(|pool| pool.has_lost_caller()) {
                pool.h1.sweep(now, idle_timeout, pool.epoch());
                h2::sweep(pool, now, idle_timeout);
            }
        }
    }

    /// Closes connections that were idle for too long, and removes endpoints that left the configuration. Connections
    /// in use are not affected: they close when their requests end.
    #[expect(
        clippy::disallowed_methods,
        reason = "handshakes with a new certificate on the worker's runtime, bounded in number and time"
    )]
    pub(crate) fn sweep(&self, now: Mono) {
        prepared::sweep(now);
        let mut presents = 0;
        self.endpoints.borrow_mut().retain(|(_, port, _), pool| {
            let is_retired = pool.is_retired();
            // Clients choose the port, so its pool does not stay for ever.
            let is_unused = *port != 0 && Rc::strong_count(pool) == 1;
            if presents < MAX_PRESENTS_PER_SWEEP && pool.must_present_certificate(now) {
                presents += 1;
                tokio::task::spawn_local(Rc::clone(pool).present_certificate(now));
            }
            let idle_timeout = match pool.idle_timeout.get() {
                _ if is_retired => Duration::ZERO,
                configured if pool.has_lost_caller() => configured.min(GONE_CALLER_TIMEOUT),
                configured => configured,
            };
            pool.h1.sweep(now, idle_timeout, pool.epoch());
            h2::sweep(pool, now, idle_timeout);
            let is_empty = pool.h1.is_empty() && pool.h2.is_empty() && !pool.has_mtls_in_flight();
            !((is_retired || is_unused) && is_empty && pool.lifelines.is_empty())
        });
    }

    /// Closes the connections that have been idle for `idle_timeout`, whatever their services permit. It is not zero.
    pub(crate) fn close_idle(&self, now: Mono, idle_timeout: Duration) {
        for pool in self.endpoints.borrow().values() {
            pool.h1.sweep(now, idle_timeout, pool.epoch());
            h2::sweep(pool, now, idle_timeout);
        }
    }

    /// Whether requests of other workers use connections of this one, which must then keep running.
    pub(crate) fn has_loans(&self) -> bool {
        self.endpoints.borrow().values().any(|pool| pool.h2.has_loans())
    }

    /// Closes all idle connections of a worker that ends, so that the others can open theirs.
    pub(crate) fn close(&self, now: Mono) {
        for pool in self.endpoints.borrow().values() {
            pool.h1.sweep(now, Duration::ZERO, pool.epoch());
            h2::sweep(pool, now, Duration::ZERO);
        }
    }

    /// Closes the connections to endpoints that are cut off, and looks for endpoints whose machine has vanished. Returns
    /// whether waiting requests must be woken for one.
    pub(crate) fn check_members(&self, now: Mono) -> bool {
        for pool in self.endpoints.borrow().values().filter(|pool| pool.endpoint.borrow().live.is_cut_off()) {
            // Idle ones first: they would fail their next request if the endpoint returned.
            pool.h1.sweep(now, Duration::ZERO, pool.epoch());
            h2::sweep(pool, now, Duration::ZERO);
            vanished::cut_all(pool, "the service has `only_healthy`, and the endpoint is not healthy");
        }
        self.endpoints.borrow().values().filter(|pool| vanished::check(pool, now)).count() > 0
    }
}

/// Returns the handshake metrics of one direction.
pub(crate) fn handshake_metrics(registry: &Arc<Registry>, direction: Direction) -> Arc<TlsMetrics> {
    TlsMetrics::resolve(registry, direction, &TlsRefusal::ALL.map(TlsRefusal::as_str))
}

/// Connections of one worker to one endpoint.
pub(crate) struct EndpointPool {
    pub(super) endpoint: RefCell<Arc<Endpoint>>,
    metrics: Arc<ClusterMetrics>,
    /// Keeps the entry in [`Quotas`].
    _quotas: Arc<EndpointQuotas>,
    /// Idle timeout as of the last request, because the sweeper has no snapshot.
    idle_timeout: Cell<Duration>,
    flows: Rc<StallWatchdog>,
    tls: RefCell<UpstreamTls>,
    /// The TLS of the service, and its copy with the sessions of byte streams to this endpoint.
    stream_tls: RefCell<Option<(Arc<PeerTls>, Arc<PeerTls>)>>,
    handshakes: Arc<TlsMetrics>,
    /// The certificate that was last presented to the endpoint.
    presented_epoch: Cell<TlsEpoch>,
    /// Time before which it is not presented again.
    next_present_at: Cell<Mono>,
    /// Why the last handshake failed; `None` if it succeeded.
    tls_failure: Cell<Option<TlsRefusal>>,
    pub(crate) protocols: Arc<KnownProtocols>,
    is_member: bool,
    lifelines: vanished::Lifelines,
    h1: h1::H1Pool,
    h2: h2::H2Pool,
    link: RefCell<Option<Rc<Link>>>,
}

impl EndpointPool {
    fn new(
        endpoint: Arc<Endpoint>,
        cluster: &Cluster,
        quotas: Arc<EndpointQuotas>,
        protocols: Arc<KnownProtocols>,
        pools: &Pools,
    ) -> Self {
        let may_be_limited = !Arc::ptr_eq(&quotas, &pools.unlimited);
        Self {
            endpoint: RefCell::new(endpoint),
            idle_timeout: Cell::default(),
            is_member: cluster.params.source == EndpointSource::Mesh,
            lifelines: vanished::Lifelines::default(),
            h1: h1::H1Pool::new(quota::Share::new(Arc::clone(&quotas.h1), may_be_limited)),
            h2: h2::H2Pool::new(quota::Share::new(Arc::clone(&quotas.h2), may_be_limited)),
            _quotas: quotas,
            link: RefCell::default(),
            flows: Rc::clone(&pools.flows),
            tls: RefCell::new(cluster.tls.clone()),
            stream_tls: RefCell::default(),
            handshakes: Arc::clone(&pools.handshakes),
            presented_epoch: Cell::new(cluster.tls.epoch()),
            next_present_at: Cell::new(Mono::ZERO),
            tls_failure: Cell::default(),
            protocols,
            metrics: Arc::clone(&cluster.metrics),
        }
    }

    /// Whether there are requests in progress that started with an earlier certificate. The endpoint would abort them
    /// when that one expires, unless the new one is presented.
    fn must_present_certificate(&self, now: Mono) -> bool {
        self.presented_epoch.get() != self.epoch()
            && now >= self.next_present_at.get()
            && self.has_mtls_in_flight()
    }

    /// Whether there are requests in progress at an endpoint that verifies our certificate.
    fn has_mtls_in_flight(&self) -> bool {
        matches!(self.epoch(), TlsEpoch::Mesh(_)) && self.endpoint.borrow().live.in_flight() > 0
    }

    /// Presents the current certificate at each address of the endpoint, which stores it together with the address that
    /// the connection comes from.
    async fn present_certificate(self: Rc<Self>, now: Mono) {
        self.next_present_at.set(now.after(PRESENT_RETRY_DELAY));
        let (epoch, tls) = (self.epoch(), self.tls.borrow().clone());
        let endpoint = Arc::clone(&self.endpoint.borrow());
        let Some(peer) = tls.peer(&endpoint.address) else {
            if let Some(onward) = tls.onward(&endpoint.address)
                && !sidecar_tunnel::present_certificate(&onward.sidecars, onward.source, &self.handshakes)
                    .await
            {
                return;
            }
            return self.presented_epoch.set(epoch);
        };
        let mut proven = false;
        for address in std::iter::once(&endpoint.address).chain(&endpoint.alternate) {
            if let Ok(stream) = dial(address, PRESENT_TIMEOUT).await {
                let secured = tls::connect(stream, TlsTarget::Peer(peer), Alpn::Http2, PRESENT_TIMEOUT).await;
                proven |= secured.is_ok();
            }
        }
        if proven {
            self.presented_epoch.set(epoch);
        }
        tracing::debug!(endpoint = %endpoint.address, proven, "tested the renewed certificate in a handshake with an endpoint");
    }

    /// Returns the lifeline for a new connection.
    pub(crate) fn lifeline(&self) -> Rc<Lifeline> {
        let line = Rc::default();
        self.lifelines.add(&line);
        line
    }

    /// Whether the machine of the endpoint has given no sign of life to a probe that began after `time`.
    #[inline]
    pub(crate) fn was_lost_after(&self, time: Mono) -> bool {
        self.lifelines.was_lost_after(time)
    }

    /// Whether the endpoint is itself the inbound listener of a sidecar.
    pub(crate) fn leads_to_sidecar(&self, cluster: &Cluster) -> bool {
        cluster.tls.peer(&self.endpoint.borrow().address).is_some()
    }

    /// Whether the endpoint has lately shown that its sidecar is too old for conditions.
    #[inline]
    pub(crate) fn ignores_conditions(&self, now: Mono) -> bool {
        self.link.borrow().as_ref().is_some_and(|link| link.is_unsupported(now))
    }

    /// Whether it is for one caller, and the last connection of that caller to use it has closed.
    fn has_lost_caller(&self) -> bool {
        let endpoint = self.endpoint.borrow();
        matches!(endpoint.on_behalf_of.as_deref(), Some(OnBehalfOf::Caller { .. }))
            && Arc::strong_count(&endpoint) == 1
    }

    /// Whether the endpoint left the configuration.
    fn is_retired(&self) -> bool {
        self.endpoint.borrow().live.is_retired()
    }

    /// Counts a request that `limit` has refused, and returns its error.
    fn overflow(&self, limit: LimitKind) -> ProxyError {
        self.metrics.record_rejection(limit);
        ProxyError::overflow()
    }

    /// Returns the current trust settings: connections opened with other ones accept no new requests.
    fn epoch(&self) -> TlsEpoch {
        self.tls.borrow().epoch()
    }

    /// Connects and, if configured, verifies the endpoint by TLS, all within `limit`.
    pub(crate) async fn dial(
        &self,
        cluster: &Cluster,
        alpn: Alpn,
        limit: Duration,
    ) -> Result<Stream, ProxyError> {
        self.dial_with(cluster, alpn, limit, b"").await
    }

    /// Like [`EndpointPool::dial`], but sends `header` with the client's addresses. Outside of the mesh it precedes
    /// TLS, as the PROXY protocol requires; for a sidecar of the mesh it is sent within TLS, for its application. With
    /// [`Alpn::Bytes`], it also waits until such a sidecar has connected to its application.
    pub(crate) async fn dial_with(
        &self,
        cluster: &Cluster,
        alpn: Alpn,
        limit: Duration,
        header: &[u8],
    ) -> Result<Stream, ProxyError> {
        let endpoint = Arc::clone(&self.endpoint.borrow());
        if let Some(onward) = cluster.tls.onward(&endpoint.address)
            && let Some(stream) = Box::pin(self.dial_onward(&onward, &endpoint, alpn, limit)).await?
        {
            return send_header(header, stream, limit).await.map_err(ProxyError::dial);
        }
        let (stream_tls, host_tls);
        let peer = cluster.tls.peer(&endpoint.address);
        let target = match (peer, &cluster.tls) {
            (Some(peer), _) if alpn == Alpn::Bytes => {
                stream_tls = self.stream_tls(peer);
                Some(TlsTarget::Peer(&stream_tls))
            }
            (Some(peer), _) | (None, UpstreamTls::Mesh(peer)) => Some(TlsTarget::Peer(peer)),
            (None, UpstreamTls::None | UpstreamTls::Onward(_) | UpstreamTls::Pods(_)) => None,
            (None, UpstreamTls::External(external)) => {
                host_tls = external.to_endpoint(endpoint.host.as_deref(), &endpoint.address);
                Some(TlsTarget::External(&host_tls))
            }
            (None, UpstreamTls::Unusable) => return Err(ProxyError::no_identity()),
        };
        let started = clock::now();
        let is_inside_tls = peer.is_some();
        let (before_tls, inside_tls): (&[u8], &[u8]) =
            if is_inside_tls { (b"", header) } else { (header, b"") };
        let dialed = match connect(&endpoint, limit).await {
            Ok(stream) => send_header(before_tls, stream, limit).await,
            Err(error) => Err(error),
        };
        let elapsed = clock::now().since(started);
        let is_own_shortage = dialed.as_ref().is_err_and(is_own_shortage);
        let record = |result: ConnectResult, elapsed| {
            self.metrics.record_connect(result, elapsed);
            match result {
                ConnectResult::Ok => endpoint.live.on_connected(),
                _ if is_own_shortage => {}
                _ => endpoint.live.on_connect_failure(),
            }
        };
        let result = match &dialed {
            Ok(_) => ConnectResult::Ok,
            Err(DialError::Refused(_)) => ConnectResult::Refused,
            Err(DialError::TimedOut(_)) => ConnectResult::Timeout,
        };
        let (stream, target) = match (dialed, target) {
            (Ok(stream), Some(target)) => (stream, target),
            (dialed, _) => {
                record(result, elapsed);
                return dialed.map_err(ProxyError::dial);
            }
        };
        let alpn = if is_inside_tls && alpn == Alpn::Bytes { Alpn::Stream } else { alpn };
        let secured = self.secure(stream, (target, alpn), cluster, limit.saturating_sub(elapsed)).await;
        let elapsed = clock::now().since(started);
        let mut stream = secured.inspect_err(|_| record(ConnectResult::Tls, elapsed))?;
        if alpn == Alpn::Stream {
            let confirmed = sidecar_tunnel::confirmation(&mut stream, limit.saturating_sub(elapsed)).await;
            confirmed.map_err(|error| self.not_forwarded(error, &endpoint, started))?;
        }
        record(ConnectResult::Ok, clock::now().since(started));
        send_header(inside_tls, stream, limit).await.map_err(ProxyError::dial)
    }

    /// Performs the TLS handshake with the endpoint, counts it, and logs a failure.
    async fn secure(
        &self,
        stream: Stream,
        (target, alpn): (TlsTarget<'_>, Alpn),
        cluster: &Cluster,
        limit: Duration,
    ) -> Result<Stream, ProxyError> {
        let started = clock::now();
        let secured = tls::connect(stream, target, alpn, limit).await;
        let outcome = secured.as_ref().map_or_else(|error| error.reason.as_str(), |_| "ok");
        self.handshakes.record_handshake(outcome, clock::now().since(started));
        let tls_failure = secured.as_ref().err().map(|error| error.reason);
        let previous = self.tls_failure.replace(tls_failure);
        if secured.is_ok() {
            self.presented_epoch.set(cluster.tls.epoch());
        }
        secured.map_err(|error| {
            // Logged at the first failure, not for every attempt.
            if previous != tls_failure {
                tracing::warn!(
                    service = %cluster.params.name, endpoint = %self.endpoint.borrow().label, reason = error.reason.as_str(),
                    error = %error.source, "upstream TLS handshake failed"
                );
            }
            ProxyError::tls(error)
        })
    }

    /// Returns the TLS for byte streams. Each of them has a handshake, which resumes a session only if that is from the
    /// same endpoint.
    fn stream_tls(&self, of_service: &Arc<PeerTls>) -> Arc<PeerTls> {
        let mut known = self.stream_tls.borrow_mut();
        known.take_if(|(origin, _)| !Arc::ptr_eq(origin, of_service));
        let new = || (Arc::clone(of_service), Arc::new(of_service.with_own_sessions()));
        Arc::clone(&known.get_or_insert_with(new).1)
    }

    /// Connects through the sidecar in front of `endpoint`; `None` if that says to connect directly.
    async fn dial_onward(
        &self,
        onward: &Onward,
        endpoint: &Endpoint,
        alpn: Alpn,
        limit: Duration,
    ) -> Result<Option<Stream>, ProxyError> {
        let started = clock::now();
        match sidecar_tunnel::connect(onward, alpn != Alpn::Bytes, &self.handshakes, limit).await {
            Ok(ForwardOutcome::Bypass) => Ok(None),
            Ok(ForwardOutcome::Connected(stream)) => {
                self.metrics.record_connect(ConnectResult::Ok, clock::now().since(started));
                endpoint.live.on_connected();
                Ok(Some(stream))
            }
            // A denied request stays a failed connection, which has no other way to be reported.
            Err(ForwardError::Refused(ForwardResult::Denied)) if alpn != Alpn::Bytes => {
                let denied = ForwardError::Refused(ForwardResult::Denied).into_dial();
                Err(self.not_forwarded(denied.into(), endpoint, started))
            }
            Err(error) => Err(self.not_forwarded(error, endpoint, started)),
        }
    }

    /// Records that the sidecar in front of `endpoint` has not connected to its application, and returns the error.
    fn not_forwarded(&self, error: ForwardError, endpoint: &Endpoint, started: Mono) -> ProxyError {
        let (result, error) = match error {
            // No fault of the endpoint.
            ForwardError::Refused(refusal @ (ForwardResult::HttpOnly | ForwardResult::Denied)) => {
                let mut error = ProxyError::dial(error.into_dial());
                error.reason = if refusal == ForwardResult::Denied { DENIED } else { HTTP_ONLY };
                return error;
            }
            ForwardError::Tls(error) => (ConnectResult::Tls, ProxyError::tls(error)),
            error => match error.into_dial() {
                error @ DialError::Refused(_) => (ConnectResult::Refused, ProxyError::dial(error)),
                error @ DialError::TimedOut(_) => (ConnectResult::Timeout, ProxyError::dial(error)),
            },
        };
        self.metrics.record_connect(result, clock::now().since(started));
        endpoint.live.on_connect_failure();
        error
    }
}

/// When the certificate expires with which a sidecar has proved its service on a connection. From then on, the connection
/// takes no requests: a new handshake shows whether the sidecar has another one.
#[derive(Clone, Copy)]
struct PeerExpiry(Option<Mono>);

impl PeerExpiry {
    fn of(stream: &Stream, cluster: &Cluster) -> Self {
        let is_sidecar = matches!(cluster.tls.epoch(), TlsEpoch::Mesh(_));
        let not_after = is_sidecar.then(|| tls::peer_expiry(stream)).flatten();
        Self(not_after.map(|at| clock::now().after(at.duration_since(clock::wall()).unwrap_or_default())))
    }

    fn has_passed(self, now: Mono) -> bool {
        self.0.is_some_and(|at| now > at)
    }
}

/// Opens a TCP or Unix connection to `endpoint`, from the address that it has to see.
async fn connect(endpoint: &Endpoint, limit: Duration) -> Result<Stream, DialError> {
    match (endpoint.on_behalf_of.as_deref(), &endpoint.address) {
        (Some(&OnBehalfOf::Caller { address, called }), server) => {
            if let Some(dialed) = Box::pin(dial_as_caller(server, address, called, None, limit)).await {
                return dialed;
            }
        }
        (Some(&OnBehalfOf::Program { client, source }), &EndpointAddress::Tcp(destination)) => {
            return prepared::take_or_dial((client, source), destination, limit).await;
        }
        (Some(&OnBehalfOf::Member { peer, called }), &EndpointAddress::Tcp(destination)) => {
            if let Some(stream) = prepared::take(&prepared::Key::Direct { client: peer, destination }) {
                return Ok(stream);
            }
            let caller = called.map(|called| (peer.ip().to_canonical(), called));
            return Box::pin(super::program::dial(destination, caller, limit)).await;
        }
        (Some(OnBehalfOf::Program { .. } | OnBehalfOf::Member { .. }) | None, _) => {}
    }
    match &endpoint.alternate {
        None if endpoint.serves_external_clients => dial_as_remote(&endpoint.address, limit).await,
        None => dial(&endpoint.address, limit).await,
        Some(alternate) => dial_happy_eyeballs(&endpoint.address, alternate, limit).await,
    }
}

/// Sends `header` as the first bytes of a connection.
async fn send_header(header: &[u8], mut stream: Stream, limit: Duration) -> Result<Stream, DialError> {
    if header.is_empty() {
        return Ok(stream);
    }
    let sending = async {
        stream.write_all(header).await?;
        stream.flush().await
    };
    let sent = tokio::time::timeout(limit, sending).await;
    sent.map_err(|_| DialError::TimedOut(limit))?.map_err(DialError::Refused)?;
    Ok(stream)
}
