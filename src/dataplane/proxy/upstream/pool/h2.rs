//! HTTP/2 connection pool. Each connection has many requests at a time, so the pool is a short list of shared
//! connections, and another one is opened when all are full. At the limit, a request borrows a stream from any worker
//! that has a free one: a connection cannot move while it has streams, and these may never end.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::poll_fn,
    pin::pin,
    rc::{Rc, Weak},
    sync::Arc,
    task::Poll,
    time::Duration,
};

use futures_util::future::Either;
use tokio::{
    sync::{Notify, oneshot},
    task::JoinHandle,
};

use super::{
    ConnectionOptions, EndpointPool, PeerExpiry,
    quota::{self, Demand, Permit, Share},
};
use crate::{
    message::{
        error::ProxyError,
        lifeline::{Lifeline, Tethered},
        waker::WakerSlot,
    },
    upstream::{
        gauge::{ConnectionGauge, GaugeGuard},
        http2_client::{self, LentSender, STREAM_LIMIT_UNKNOWN, Sender},
    },
};
use outrigger_identity::Alpn;
use outrigger_rt::clock;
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
/// If requests on a connection have waited this long without any response, its network path may be lost (a failed
/// machine, an expired NAT entry). The kernel takes minutes to detect that; until then new requests use another
/// connection.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);

pub(super) struct H2Pool {
    connections: RefCell<Vec<Rc<Connection>>>,
    /// Number of requests that are opening a connection. Others wait for them instead of opening one each.
    connecting: Cell<u32>,
    /// Requests that wait for a connection which this worker is opening.
    waiters: RefCell<VecDeque<oneshot::Sender<Grant>>>,
    streams: Cell<u32>,
    /// The streams among them that are lent.
    loans: Cell<u32>,
    share: Share<Loan>,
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
    /// This worker has no free stream and may open no connection, so the request has to wait at the quota.
    AtLimit,
}

/// One stream for a request that has waited at the quota. The worker that has the connection keeps driving it.
pub(super) struct Loan {
    sender: LentSender,
    max_streams: usize,
    epoch: TlsEpoch,
    /// Dropping it returns the stream.
    receipt: oneshot::Sender<()>,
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
    origin: Origin,
}

enum Origin {
    /// This worker has opened the connection.
    Own {
        gauge: Rc<ConnectionGauge>,
        /// Given up when the connection takes no more requests, so that long streams cannot keep its successor out.
        permit: Cell<Option<Permit<Loan>>>,
    },
    /// It stands for a [`Loan`], and is in no pool.
    Borrowed { _receipt: oneshot::Sender<()> },
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.shared.is_retired.set(true);
        self.shared.driver.wake();
    }
}

impl Connection {
    fn set_idle(&self, idle: bool) {
        if let Origin::Own { gauge, .. } = &self.origin {
            gauge.set_idle(idle);
        }
    }

    /// Called when it leaves the pool. Its requests in progress keep it open.
    fn release_permit(&self) {
        if let Origin::Own { permit, .. } = &self.origin {
            permit.take();
        }
    }

    fn has_settings(&self) -> bool {
        self.shared.max_streams.get() != STREAM_LIMIT_UNKNOWN
    }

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
        !self.has_settings() && now.since(self.opened) < SETTINGS_TIMEOUT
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
    let is_dropped = |connection: &Connection| {
        let old = connection.epoch != epoch || now.since(connection.idle_since.get()) >= idle_timeout;
        connection.shared.is_closed.get() || (connection.shared.streams.get() == 0 && old)
    };
    pool.h2.remove(is_dropped);
    serve_waiters(pool);
}

impl H2Pool {
    pub(super) fn new(share: Share<Loan>) -> Self {
        Self {
            connections: RefCell::default(),
            connecting: Cell::default(),
            waiters: RefCell::default(),
            streams: Cell::default(),
            loans: Cell::default(),
            share,
            cluster: RefCell::default(),
        }
    }

    pub(super) fn has_loans(&self) -> bool {
        self.loans.get() > 0
    }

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

    /// Removes connections from the pool.
    fn remove(&self, is_removed: impl Fn(&Connection) -> bool) {
        self.connections.borrow_mut().retain(|connection| {
            let is_removed = is_removed(connection);
            if is_removed {
                connection.release_permit();
            }
            !is_removed
        });
    }

    /// Returns the first connection that has a free stream and `is_fit`.
    fn find(&self, is_fit: impl Fn(&Connection) -> bool) -> Option<Rc<Connection>> {
        let connections = self.connections.borrow();
        connections.iter().find(|connection| connection.has_capacity() && is_fit(connection)).map(Rc::clone)
    }

    /// Returns a connection with a free stream that is neither silent nor congested.
    fn find_good(&self, cluster: &Cluster, now: Mono) -> Option<Rc<Connection>> {
        self.remove(|connection| connection.is_exhausted(cluster, now));
        self.find(|connection| !connection.is_unresponsive(now) && !connection.sender.is_congested(now))
    }

    /// Returns a connection that can lend a stream. It has its SETTINGS, because a borrower would not learn of them.
    fn find_lender(&self, cluster: &Cluster, now: Mono) -> Option<Rc<Connection>> {
        // Otherwise an endpoint that never sends them would keep the permit.
        self.remove(|connection| !connection.has_settings() && connection.shared.streams.get() == 0);
        let good = self.find_good(cluster, now).filter(|connection| connection.has_settings());
        good.or_else(|| self.find(Connection::has_settings))
    }

    /// Whether a connection is being opened or awaits its SETTINGS, so that waiting is better than opening another one.
    fn is_opening(&self, now: Mono) -> bool {
        self.connecting.get() > 0
            || self.connections.borrow().iter().any(|connection| connection.awaits_settings(now))
    }
}

/// Returns what the next request of this worker gets; `None` if it has to wait for a connection that is being opened.
fn next_grant(pool: &Rc<EndpointPool>, cluster: &Cluster, now: Mono) -> Option<Grant> {
    let lease = |connection| Grant::Lease(H2Lease::new(pool, connection, true, now));
    if let Some(connection) = pool.h2.find_good(cluster, now) {
        return Some(lease(connection));
    }
    if pool.h2.is_opening(now) {
        return None;
    }
    if let Some(permit) = pool.h2.share.quota.try_acquire(cluster) {
        return Some(Grant::Open(ConnectPermit::new(pool, permit)));
    }
    // A silent or congested connection is used only if no other may be opened.
    Some(pool.h2.find(|_| true).map_or(Grant::AtLimit, lease))
}

/// Serves waiting requests in order. Called whenever something may have become available.
fn serve_waiters(pool: &Rc<EndpointPool>) {
    if pool.h2.share.is_alerted() {
        serve_quota(pool);
    }
    if pool.h2.waiters.borrow().is_empty() {
        return;
    }
    let Some(cluster) = pool.h2.cluster.borrow().clone() else { return };
    let now = clock::now();
    loop {
        let Some(waiter) = pool.h2.waiters.borrow_mut().pop_front() else { return };
        if waiter.is_closed() {
            continue;
        }
        let Some(grant) = next_grant(pool, &cluster, now) else {
            return pool.h2.waiters.borrow_mut().push_front(waiter);
        };
        // If the request is cancelled, dropping the grant passes it on.
        drop(waiter.send(grant));
    }
}

fn on_alert(pool: &Rc<EndpointPool>) {
    pool.h2.share.on_alert();
    serve_waiters(pool);
}

/// Lends free streams, or gives up connections, for as long as the quota asks for them.
fn serve_quota(pool: &Rc<EndpointPool>) {
    while !pool.h2.connections.borrow().is_empty() {
        match pool.h2.share.demand(pool, on_alert) {
            None => return,
            Some(Demand::Close) => {
                if let Some(newest) = pool.h2.connections.borrow_mut().pop() {
                    newest.release_permit();
                }
            }
            Some(Demand::Offer(cluster)) => {
                let now = clock::now();
                let Some(connection) = pool.h2.find_lender(&cluster, now) else { return };
                // Another worker may have been faster.
                if let Some(waiter) = pool.h2.share.quota.next_waiter() {
                    waiter.give(quota::Grant::Offer(lend(pool, connection, now)));
                }
            }
        }
    }
}

/// Keeps a slot on `connection` until the loan is dropped.
#[expect(clippy::disallowed_methods, reason = "ends with the borrower's request; the worker waits for it")]
fn lend(pool: &Rc<EndpointPool>, connection: Rc<Connection>, now: Mono) -> Loan {
    let (receipt, returned) = oneshot::channel();
    let loan = Loan {
        sender: connection.sender.lend(),
        max_streams: connection.shared.max_streams.get(),
        epoch: connection.epoch,
        receipt,
    };
    // This worker will not see the response, so it must not miss it.
    let unanswered_since = connection.unanswered_since.get();
    let lease = H2Lease::new(pool, connection, true, now);
    lease.connection.unanswered_since.set(unanswered_since);
    pool.h2.loans.set(pool.h2.loans.get() + 1);
    tokio::task::spawn_local(async move {
        // Nothing is ever sent.
        let _ = returned.await;
        let loans = &lease.pool.h2.loans;
        loans.set(loans.get() - 1);
        drop(lease);
    });
    loan
}

/// Returns the lease for a request that got `loan`.
fn borrow(pool: &Rc<EndpointPool>, loan: Loan) -> H2Lease {
    let Loan { sender, max_streams, epoch, receipt } = loan;
    let now = clock::now();
    let connection = Connection {
        sender: sender.into_sender(Rc::clone(&pool.flows)),
        shared: Rc::new(SharedState { max_streams: Cell::new(max_streams), ..SharedState::default() }),
        served: Cell::new(0),
        opened: now,
        epoch,
        peer_expiry: PeerExpiry(None),
        idle_since: Cell::new(now),
        unanswered_since: Cell::default(),
        origin: Origin::Borrowed { _receipt: receipt },
    };
    H2Lease::new(pool, Rc::new(connection), true, now)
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
        pool.h2.share.follow(cluster);
        open_or_wait(pool, cluster, options.connect_timeout, now).await
    }

    /// Takes a slot on a connection whose SETTINGS were received, if there is one and no request is waiting.
    #[inline]
    pub(crate) fn take_accepted(pool: &Rc<EndpointPool>, cluster: &Cluster, now: Mono) -> Option<Self> {
        pool.idle_timeout.set(cluster.params.idle_timeout);
        pool.h2.share.follow(cluster);
        let connection = pool.h2.find_good(cluster, now)?;
        (connection.has_settings() && pool.h2.waiters.borrow().is_empty())
            .then(|| Self::new(pool, connection, true, now))
    }

    fn new(pool: &Rc<EndpointPool>, connection: Rc<Connection>, reused: bool, now: Mono) -> Self {
        connection.unanswered_since.set(connection.unanswered_since.get().or(Some(now)));
        connection.shared.streams.set(connection.shared.streams.get() + 1);
        connection.set_idle(false);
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

    /// Whether the SETTINGS of the endpoint permit extended CONNECT.
    pub(crate) fn supports_extended_connect(&self) -> bool {
        self.connection.sender.supports_extended_connect()
    }

    /// Whether the SETTINGS of the endpoint were received.
    pub(crate) fn has_settings(&self) -> bool {
        self.connection.has_settings()
    }

    /// Waits until the endpoint has sent its SETTINGS, or the connection has ended without them. A server of HTTP/1 answers the
    /// preface, which ends it. The caller limits the time. Cancel-safe.
    pub(crate) async fn is_accepted(&self) -> bool {
        let shared = &self.connection.shared;
        while !self.has_settings() && !shared.is_closed.get() {
            shared.settings_received.notified().await;
        }
        self.has_settings()
    }

    /// Closes the connection, also for other requests.
    pub(super) fn close(self) {
        self.connection.shared.is_closed.set(true);
        self.connection.shared.line.cut();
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
            self.connection.set_idle(true);
        }
        serve_waiters(&self.pool);
    }
}

/// Permission to open a connection. When it is dropped, waiting requests are served again.
struct ConnectPermit {
    pool: Rc<EndpointPool>,
    /// `None` once the connection has it.
    permit: Option<Permit<Loan>>,
    failed: bool,
}

impl ConnectPermit {
    fn new(pool: &Rc<EndpointPool>, permit: Permit<Loan>) -> Self {
        pool.h2.connecting.set(pool.h2.connecting.get() + 1);
        Self { pool: Rc::clone(pool), permit: Some(permit), failed: false }
    }
}

impl Drop for ConnectPermit {
    fn drop(&mut self) {
        let h2 = &self.pool.h2;
        h2.connecting.set(h2.connecting.get() - 1);
        // A cancelled request says nothing about the endpoint: then one of the others opens a connection.
        if self.failed && h2.connections.borrow().is_empty() {
            for waiter in h2.waiters.take() {
                // Cancelled requests are ignored.
                drop(waiter.send(Grant::Failed));
            }
            h2.share.quota.on_connect_failure();
        }
        self.permit = None;
        serve_waiters(&self.pool);
    }
}

async fn open_or_wait(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    connect_timeout: Duration,
    now: Mono,
) -> Result<H2Lease, ProxyError> {
    let is_first = pool.h2.waiters.borrow().is_empty();
    let mut grant = if is_first { next_grant(pool, cluster, now) } else { None };
    // Most requests that wait do so for a connection that another one is opening.
    let limit = cluster.params.limits.queue_timeout.max(connect_timeout);
    let mut expiry = pin!(tokio::time::sleep(limit));
    loop {
        let waiting = match grant {
            Some(Grant::Lease(lease)) => return Ok(lease),
            Some(Grant::Open(permit)) => return open(pool, cluster, permit, connect_timeout).await,
            // Not retried for each waiting request: they would all queue for the same failure.
            Some(Grant::Failed) => return Err(ProxyError::shared_dial()),
            Some(Grant::AtLimit) => Either::Left(wait_at_quota(pool, cluster)),
            None => Either::Right(wait_for_opening(pool, cluster)),
        };
        let _pending = GaugeGuard::new(pool.metrics.pending());
        grant = tokio::select! {
            biased;
            granted = waiting => Some(granted?),
            () = &mut expiry => return Err(pool.overflow(LimitKind::QueueTimeout)),
        };
    }
}

/// Waits until the connection that this worker is opening has a stream, or has failed. Cancel-safe.
async fn wait_for_opening(pool: &Rc<EndpointPool>, cluster: &Arc<Cluster>) -> Result<Grant, ProxyError> {
    let Some(_place) = pool.h2.share.quota.try_take_place(&cluster.params.limits) else {
        return Err(pool.overflow(LimitKind::PendingRequests));
    };
    pool.h2.cluster.replace(Some(Arc::clone(cluster)));
    let (waiter, granted) = oneshot::channel();
    {
        let mut waiters = pool.h2.waiters.borrow_mut();
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push_back(waiter);
    }
    // If all earlier requests in the queue were cancelled, nothing else would serve this one.
    serve_waiters(pool);
    Ok(granted.await.unwrap_or(Grant::Failed))
}

/// Waits for a stream of any worker, or for the permission to open a connection. Cancel-safe.
async fn wait_at_quota(pool: &Rc<EndpointPool>, cluster: &Arc<Cluster>) -> Result<Grant, ProxyError> {
    match pool.h2.share.quota.wait(cluster).await {
        quota::Grant::Offer(loan) => Ok(Grant::Lease(borrow(pool, loan))),
        quota::Grant::Open(permit) => Ok(Grant::Open(ConnectPermit::new(pool, permit))),
        quota::Grant::QueueFull => Err(pool.overflow(LimitKind::PendingRequests)),
        quota::Grant::Failed => Ok(Grant::Failed),
    }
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
    let alpn = if pool.leads_to_sidecar(cluster) { Alpn::Blocks } else { Alpn::Http2 };
    let opened = match pool.dial(cluster, alpn, connect_timeout).await {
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
        origin: Origin::Own { gauge, permit: Cell::new(permit.permit.take().map(Permit::establish)) },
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
            if !is_closing && shared.max_streams.get() != STREAM_LIMIT_UNKNOWN {
                pool.protocols.set_http2(Some(true));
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
