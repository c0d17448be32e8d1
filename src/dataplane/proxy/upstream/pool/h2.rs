//! HTTP/2 connection pool. Each connection has many requests at a time, so the pool is a short list of shared
//! connections, and another one is opened when all are full.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::poll_fn,
    iter,
    rc::{Rc, Weak},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use tokio::{
    sync::{Notify, oneshot},
    task::JoinHandle,
};

use super::{ConnectionOptions, EndpointPool, PeerExpiry};
use crate::{
    message::{
        error::ProxyError,
        lifeline::{Lifeline, Tethered},
        waker::WakerSlot,
    },
    upstream::{
        gauge::{ConnectionGauge, GaugeGuard},
        http2_client::{self, STREAM_LIMIT_UNKNOWN, Sender},
    },
};
use outrigger_identity::Alpn;
use outrigger_rt::{boxed, clock};
use outrigger_snapshot::{Cluster, TlsEpoch, UpstreamTls};
use outrigger_telemetry::metrics::{ConnectionProtocol, LimitKind};
use outrigger_types::Mono;

/// Maximum concurrent requests on one connection, whatever the endpoint permits: with more, one slow TCP connection
/// would delay too many.
const MAX_STREAMS: usize = 100;
/// Maximum total requests on one connection: below the number of possible stream IDs, so that a new connection takes
/// over in time.
const MAX_REQUESTS: u32 = 1 << 29;
const _: () = assert!(2 * (MAX_REQUESTS as u64) < 1 << 31, "client stream IDs are the odd 31-bit numbers");
/// How long to wait for the SETTINGS of a new connection, which include the maximum number of streams. Endpoints send
/// them first; without them the connection is used as if it permitted a single stream.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(1);
/// The same for a request whose version depends on them. Longer, because a busy server of HTTP/2 must not get HTTP/1.1.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(10);
/// If requests on a connection have waited this long without any response, its network path may be lost (a failed
/// machine, an expired NAT entry). The kernel takes minutes to detect that; until then new requests use another
/// connection.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct H2Pool {
    connections: RefCell<Vec<Rc<Connection>>>,
    /// Whether a request is opening a connection. Others wait for it instead of opening one each.
    is_connecting: Cell<bool>,
    waiters: RefCell<VecDeque<oneshot::Sender<Grant>>>,
    streams: Cell<u32>,
    /// The service's configuration as of the last request that had to wait, because code that frees a stream has no
    /// snapshot.
    cluster: RefCell<Option<Arc<Cluster>>>,
}

/// What a waiting request receives.
enum Grant {
    /// A stream on an open connection.
    Lease(H2Lease),
    /// Permission to open a connection.
    Open(ConnectPermit),
    /// The connection that it waited for could not be opened, and there is no other.
    Failed,
}

/// State shared with the task that drives a connection.
#[derive(Default)]
struct SharedState {
    /// Maximum number of streams from the endpoint's SETTINGS; [`STREAM_LIMIT_UNKNOWN`] until they are received.
    max_streams: Cell<usize>,
    /// Notified when the SETTINGS were received, or the connection has closed.
    settings_received: Notify,
    /// Whether it accepts no new requests.
    is_closed: Cell<bool>,
    /// Number of requests in progress.
    streams: Cell<u32>,
    /// Whether the pool has dropped it, so that no requests will follow.
    is_retired: Cell<bool>,
    driver: WakerSlot,
    line: Rc<Lifeline>,
    /// Since when a PING has been unanswered, and nothing else was received either.
    silent_since: Cell<Option<Mono>>,
}

struct Connection {
    sender: Sender,
    shared: Rc<SharedState>,
    served: Cell<u32>,
    opened: Mono,
    /// TLS settings that it was opened with.
    epoch: TlsEpoch,
    peer_expiry: PeerExpiry,
    idle_since: Cell<Mono>,
    /// When the first request since the last response was sent. Cancelled requests count, too.
    unanswered_since: Cell<Option<Mono>>,
    gauge: Rc<ConnectionGauge>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.is_retired.set(true);
        self.shared.driver.wake();
    }
}

impl Connection {
    fn has_capacity(&self) -> bool {
        let max_streams = match self.shared.max_streams.get() {
            // The request that opened the connection need not wait for the SETTINGS. All others do: if the endpoint
            // permits fewer streams than expected, a burst of requests would queue inside h2, where no other connection
            // can be used.
            STREAM_LIMIT_UNKNOWN => 1,
            // One stream is always allowed: with a temporary limit of 0, the request waits instead of failing.
            advertised => advertised.clamp(1, MAX_STREAMS),
        };
        (self.shared.streams.get() as usize) < max_streams
    }

    /// Whether there has been no response for a while although there were requests.
    fn is_unresponsive(&self, now: Mono) -> bool {
        self.unanswered_since.get().is_some_and(|since| now.since(since) >= UNRESPONSIVE_AFTER)
    }

    /// Whether its SETTINGS are still expected.
    fn awaits_settings(&self, now: Mono) -> bool {
        self.shared.max_streams.get() == STREAM_LIMIT_UNKNOWN && now.since(self.opened) < SETTINGS_TIMEOUT
    }

    /// Whether it accepts no more requests. Stream IDs have 31 bits, and a client uses every second one.
    fn is_exhausted(&self, cluster: &Cluster, now: Mono) -> bool {
        let limits = &cluster.params.limits;
        self.shared.is_closed.get()
            || self.epoch != cluster.tls.epoch()
            || self.peer_expiry.has_passed(now)
            || self.served.get()
                >= limits.max_requests_per_connection.unwrap_or(MAX_REQUESTS).min(MAX_REQUESTS)
            || limits.max_connection_age.is_some_and(|max| now.since(self.opened) >= max)
    }
}

/// Closes connections that the endpoint has closed, or that had no request for `idle_timeout`. A connection with open
/// streams stays open until they end.
pub(super) fn sweep(pool: &Rc<EndpointPool>, now: Mono, idle_timeout: Duration) {
    let epoch = pool.epoch();
    let is_dropped = |connection: &mut Rc<Connection>| {
        let old = connection.epoch != epoch || now.since(connection.idle_since.get()) >= idle_timeout;
        connection.shared.is_closed.get() || (connection.shared.streams.get() == 0 && old)
    };
    let dropped: Vec<_> = pool.h2.connections.borrow_mut().extract_if(.., is_dropped).collect();
    drop(dropped);
    serve_waiters(pool);
}

impl H2Pool {
    pub(super) fn is_empty(&self) -> bool {
        self.streams.get() == 0 && self.connections.borrow().is_empty()
    }

    /// Returns the connections that have ignored a PING for `time`.
    pub(super) fn silent(&self, time: Duration, now: Mono) -> Vec<Rc<Lifeline>> {
        let is_silent = |shared: &&SharedState| {
            !shared.is_closed.get() && shared.silent_since.get().is_some_and(|since| now.since(since) >= time)
        };
        let connections = self.connections.borrow();
        connections
            .iter()
            .map(|one| &*one.shared)
            .filter(is_silent)
            .map(|shared| Rc::clone(&shared.line))
            .collect()
    }

    /// Returns a connection with a free stream. A silent or congested one is used only if no other may be opened.
    fn find_available(&self, cluster: &Cluster, max: u32, now: Mono) -> Option<Rc<Connection>> {
        let mut connections = self.connections.borrow_mut();
        // Connections that accept no more requests are removed; their requests in progress keep them open.
        connections.retain(|connection| !connection.is_exhausted(cluster, now));
        let available = || connections.iter().filter(|connection| connection.has_capacity());
        let last_resort = || available().next().filter(|_| connections.len() >= max as usize);
        let is_good = |connection: &&Rc<Connection>| {
            !connection.is_unresponsive(now) && !connection.sender.is_congested(now)
        };
        available().find(is_good).or_else(last_resort).map(Rc::clone)
    }

    /// Whether another connection may be opened, and waiting for a new one to receive its SETTINGS would not be better.
    fn may_open(&self, max: u32, now: Mono) -> bool {
        let connections = self.connections.borrow();
        !self.is_connecting.get()
            && connections.len() < max as usize
            && !connections.iter().any(|connection| connection.awaits_settings(now))
    }
}

/// Serves waiting requests in order. Called whenever something may have become available.
fn serve_waiters(pool: &Rc<EndpointPool>) {
    if pool.h2.waiters.borrow().is_empty() {
        return;
    }
    let Some(cluster) = pool.h2.cluster.borrow().clone() else { return };
    let now = clock::now();
    loop {
        let max = pool.max_connections(&cluster);
        let connection = pool.h2.find_available(&cluster, max, now);
        if connection.is_none() && !pool.h2.may_open(max, now) {
            return;
        }
        let mut waiters = iter::from_fn(|| pool.h2.waiters.borrow_mut().pop_front());
        let Some(waiter) = waiters.find(|waiter| !waiter.is_closed()) else { return };
        let grant = match connection {
            Some(connection) => Grant::Lease(H2Lease::new(pool, connection, true, now)),
            None => Grant::Open(ConnectPermit::acquire(pool)),
        };
        // If the request was cancelled, dropping the grant passes it on.
        drop(waiter.send(grant));
    }
}

/// A slot for one request on a shared connection. Dropping it frees the slot; the stream itself ends with the request
/// and its response.
pub(crate) struct H2Lease {
    pool: Rc<EndpointPool>,
    connection: Rc<Connection>,
    reused: bool,
    /// Sends the rest of the request; the stream stays open until then.
    upload: Option<JoinHandle<()>>,
}

impl H2Lease {
    /// Takes a slot on an open connection, opens another connection, or waits in the queue for either. Cancel-safe.
    pub(crate) async fn checkout(
        pool: &Rc<EndpointPool>,
        cluster: &Arc<Cluster>,
        options: ConnectionOptions,
        now: Mono,
    ) -> Result<Self, ProxyError> {
        pool.idle_timeout.set(cluster.params.idle_timeout);
        if pool.h2.waiters.borrow().is_empty() {
            let max = pool.max_connections(cluster);
            if let Some(connection) = pool.h2.find_available(cluster, max, now) {
                return Ok(Self::new(pool, connection, true, now));
            }
            if pool.h2.may_open(max, now) {
                return boxed(|| open(pool, cluster, ConnectPermit::acquire(pool), options.connect_timeout))
                    .await;
            }
        }
        // Boxed, as opening is: both are rare, and the future of every request would include their size.
        match boxed(|| wait_in_queue(pool, cluster, options.connect_timeout)).await? {
            Grant::Lease(lease) => Ok(lease),
            Grant::Open(permit) => boxed(|| open(pool, cluster, permit, options.connect_timeout)).await,
            // Not retried for each waiting request: they would all queue for the same failure.
            Grant::Failed => Err(ProxyError::shared_dial()),
        }
    }

    fn new(pool: &Rc<EndpointPool>, connection: Rc<Connection>, reused: bool, now: Mono) -> Self {
        connection.unanswered_since.set(connection.unanswered_since.get().or(Some(now)));
        connection.shared.streams.set(connection.shared.streams.get() + 1);
        connection.gauge.set_idle(false);
        connection.served.set(connection.served.get() + 1);
        pool.h2.streams.set(pool.h2.streams.get() + 1);
        Self { pool: Rc::clone(pool), connection, reused, upload: None }
    }

    /// Keeps the slot until `upload` has ended, also after the response.
    pub(crate) fn hold_until(&mut self, upload: Option<JoinHandle<()>>) {
        self.upload = upload;
    }

    /// Returns a handle for sending one request.
    pub(crate) fn sender(&self) -> Sender {
        self.connection.sender.clone()
    }

    /// Whether the endpoint supports extended CONNECT. Waits a short time for its SETTINGS; an endpoint that sends none
    /// does not support it. Cancel-safe.
    pub(crate) async fn supports_extended_connect(&self) -> bool {
        self.wait_for_settings().await;
        self.connection.sender.supports_extended_connect()
    }

    /// Whether the SETTINGS of the endpoint were received.
    pub(crate) fn has_settings(&self) -> bool {
        self.connection.shared.max_streams.get() != STREAM_LIMIT_UNKNOWN
    }

    /// Waits a short time for the SETTINGS of the endpoint. Cancel-safe.
    pub(crate) async fn wait_for_settings(&self) {
        let shared = &self.connection.shared;
        if shared.max_streams.get() == STREAM_LIMIT_UNKNOWN && !self.pool.lacks_http2() {
            let settings_received = shared.settings_received.notified();
            if !shared.is_closed.get() {
                let _ = tokio::time::timeout(SETTINGS_TIMEOUT, settings_received).await;
            }
            self.pool.lacks_http2.set(shared.max_streams.get() == STREAM_LIMIT_UNKNOWN);
        }
    }

    /// Waits until the endpoint has sent its SETTINGS, or the connection has ended without them. A server of HTTP/1 answers the
    /// preface, which ends it; one that stays silent is given up after [`PREFACE_TIMEOUT`]. Cancel-safe.
    pub(crate) async fn is_accepted(&self) -> bool {
        let shared = &self.connection.shared;
        let answered = async {
            while !self.has_settings() && !shared.is_closed.get() {
                shared.settings_received.notified().await;
            }
        };
        let _ = tokio::time::timeout(PREFACE_TIMEOUT, answered).await;
        self.pool.lacks_http2.set(!self.has_settings());
        if !self.has_settings() {
            self.pool.only_http2.forget();
        }
        self.has_settings()
    }

    /// Whether a request failed with `error` because the endpoint uses another protocol.
    pub(crate) fn is_protocol_mismatch(&self, error: &h2::Error) -> bool {
        self.connection.shared.max_streams.get() == STREAM_LIMIT_UNKNOWN && error.is_library()
    }

    /// Called when a response began, which shows that the network path works.
    pub(crate) fn on_response(&self) {
        self.connection.unanswered_since.set(None);
    }

    /// Whether the connection was open before this request.
    pub(crate) fn is_reused(&self) -> bool {
        self.reused
    }
}

impl Drop for H2Lease {
    #[expect(clippy::disallowed_methods, reason = "ends with the upload, which the stall watchdog limits")]
    fn drop(&mut self) {
        if let Some(upload) = self.upload.take().filter(|upload| !upload.is_finished()) {
            let (pool, connection) = (Rc::clone(&self.pool), Rc::clone(&self.connection));
            let successor = Self { pool, connection, reused: self.reused, upload: None };
            tokio::task::spawn_local(async move {
                // However it ends, the stream is closed.
                let _ = upload.await;
                drop(successor);
            });
            return;
        }
        self.connection.shared.streams.set(self.connection.shared.streams.get() - 1);
        self.pool.h2.streams.set(self.pool.h2.streams.get() - 1);
        if self.connection.shared.streams.get() == 0 {
            self.connection.idle_since.set(clock::now());
            self.connection.gauge.set_idle(true);
        }
        serve_waiters(&self.pool);
    }
}

/// Permission to open a connection. When it is dropped, waiting requests are served again.
struct ConnectPermit {
    pool: Rc<EndpointPool>,
    failed: bool,
}

impl ConnectPermit {
    fn acquire(pool: &Rc<EndpointPool>) -> Self {
        pool.h2.is_connecting.set(true);
        Self { pool: Rc::clone(pool), failed: false }
    }
}

impl Drop for ConnectPermit {
    fn drop(&mut self) {
        self.pool.h2.is_connecting.set(false);
        // A cancelled request says nothing about the endpoint: then one of the others opens a connection.
        if self.failed && self.pool.h2.connections.borrow().is_empty() {
            for waiter in self.pool.h2.waiters.take() {
                // Cancelled requests are ignored.
                drop(waiter.send(Grant::Failed));
            }
        }
        serve_waiters(&self.pool);
    }
}

async fn wait_in_queue(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    connect_timeout: Duration,
) -> Result<Grant, ProxyError> {
    let limits = &cluster.params.limits;
    pool.h2.cluster.replace(Some(Arc::clone(cluster)));
    let grant = {
        let mut waiters = pool.h2.waiters.borrow_mut();
        waiters.retain(|waiter| !waiter.is_closed());
        if waiters.len() >= limits.max_pending_requests as usize {
            pool.metrics.record_rejection(LimitKind::PendingRequests);
            return Err(ProxyError::overflow());
        }
        let (sender, receiver) = oneshot::channel();
        waiters.push_back(sender);
        receiver
    };
    // If all earlier requests in the queue were cancelled, nothing else would serve this one.
    serve_waiters(pool);
    let _pending = GaugeGuard::new(pool.metrics.pending());
    // Most requests here wait for a connection that another one is opening.
    if let Ok(Ok(grant)) = tokio::time::timeout(limits.queue_timeout.max(connect_timeout), grant).await {
        return Ok(grant);
    }
    pool.metrics.record_rejection(LimitKind::QueueTimeout);
    Err(ProxyError::overflow())
}

#[expect(
    clippy::disallowed_methods,
    reason = "drivers of connections on the worker's runtime, which drops them when it ends"
)]
async fn open(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    mut permit: ConnectPermit,
    connect_timeout: Duration,
) -> Result<H2Lease, ProxyError> {
    let epoch = cluster.tls.epoch();
    let to_sidecar = matches!(cluster.tls, UpstreamTls::Mesh(_));
    let line = pool.lifeline();
    let opened = match pool.dial(cluster, Alpn::Http2, connect_timeout).await {
        Ok(stream) => {
            let peer_expiry = PeerExpiry::of(&stream, cluster);
            let stream = Tethered::new(stream, Rc::clone(&line));
            let started = http2_client::connect(stream, Rc::clone(&pool.flows), to_sidecar).await;
            started.map(|started| (started, peer_expiry)).map_err(ProxyError::handshake)
        }
        Err(error) => Err(error),
    };
    permit.failed = opened.is_err();
    let ((sender, driver), peer_expiry) = opened?;
    let gauge = Rc::new(ConnectionGauge::new(&pool.metrics, ConnectionProtocol::Http2));
    let shared =
        Rc::new(SharedState { max_streams: Cell::new(STREAM_LIMIT_UNKNOWN), line, ..SharedState::default() });
    tokio::task::spawn_local(drive(driver, Rc::clone(&shared), Rc::downgrade(pool), Rc::clone(&gauge)));
    let now = clock::now();
    let connection = Rc::new(Connection {
        sender,
        shared,
        served: Cell::new(0),
        opened: now,
        epoch,
        peer_expiry,
        idle_since: Cell::new(now),
        unanswered_since: Cell::default(),
        gauge,
    });
    pool.h2.connections.borrow_mut().push(Rc::clone(&connection));
    // Before the others are served, because the first stream belongs to the request that opened the connection.
    let lease = H2Lease::new(pool, connection, false, now);
    drop(permit);
    Ok(lease)
}

/// Drives a connection until it closes, and serves waiting requests whenever its state changes.
async fn drive(
    mut driver: http2_client::Driver,
    shared: Rc<SharedState>,
    pool: Weak<EndpointPool>,
    _gauge: Rc<ConnectionGauge>,
) {
    let driven = poll_fn(|cx| {
        shared.driver.register(cx);
        if shared.is_retired.get() {
            // The connection closes after the requests in progress.
            driver.requests = None;
        }
        let reads = shared.line.reads.get();
        let polled = driver.poll(cx, || shared.streams.get() > 0);
        let since = shared.silent_since.get().filter(|_| shared.line.reads.get() == reads);
        shared.silent_since.set(driver.awaits_pong().then(|| since.unwrap_or_else(clock::now)));
        let Some(requests) = &mut driver.requests else { return polled };
        let is_closing = polled.is_ready() || matches!(requests.poll_ready(cx), Poll::Ready(Err(_)));
        let just_closed = is_closing && !shared.is_closed.replace(true);
        let max_streams = requests.current_max_send_streams();
        if (shared.max_streams.replace(max_streams) != max_streams || just_closed)
            && let Some(pool) = pool.upgrade()
        {
            if shared.max_streams.get() != STREAM_LIMIT_UNKNOWN {
                pool.lacks_http2.set(false);
            }
            shared.settings_received.notify_waiters();
            serve_waiters(&pool);
        }
        polled
    });
    if let Err(error) = driven.await {
        tracing::debug!(%error, "upstream connection closed");
    }
    shared.is_closed.set(true);
    shared.settings_received.notify_waiters();
    if let Some(pool) = pool.upgrade() {
        serve_waiters(&pool);
    }
}
