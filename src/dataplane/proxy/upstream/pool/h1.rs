//! HTTP/1 connection pool. Each connection has one request at a time, so the pool is a stack of idle connections, a
//! count of open ones and a queue of waiting requests. A request whose connection is still being opened also accepts
//! any that is released first.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::poll_fn,
    pin::pin,
    rc::{Rc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use http::Method;
use tokio::{sync::oneshot, task::AbortHandle};

use super::{ConnectionOptions, EndpointPool, PeerExpiry};
use crate::{
    message::{
        body::RequestBody,
        error::{ProxyError, Reuse},
        framing::{ConnState, EndpointIo, SwitchedIo},
        http1::Client,
        lifeline::{Lifeline, Tethered},
    },
    upstream::gauge::{ConnectionGauge, GaugeGuard},
};
use outrigger_identity::Alpn;
use outrigger_net::AfterEnd;
use outrigger_rt::{boxed, clock};
use outrigger_snapshot::{Cluster, Limits, TlsEpoch};
use outrigger_telemetry::metrics::{ConnectionProtocol, LimitKind};
use outrigger_types::Mono;

/// The parts of a connection after an upgrade.
pub(crate) struct TunnelParts {
    pub(crate) switched: SwitchedIo<Tethered>,
    /// Counts the connection as open until this is dropped.
    _open: (Slot, Rc<ConnectionGauge>),
}

#[derive(Default)]
pub(super) struct H1Pool {
    /// Idle connections, most recently used last.
    idle: RefCell<Vec<Idle>>,
    /// Idle connections on which the endpoint has authenticated a client, with that client's connection.
    pinned: RefCell<Vec<(Weak<ConnState>, Connection)>>,
    /// Number of connections that are open or being opened.
    open: Cell<u32>,
    waiters: RefCell<VecDeque<oneshot::Sender<Grant>>>,
    /// Requests that are opening a connection and also accept a released one.
    connecting: RefCell<VecDeque<oneshot::Sender<Connection>>>,
}

struct Idle {
    connection: Connection,
    since: Mono,
}

/// What a waiting request receives.
enum Grant {
    /// A released connection.
    Reuse(Connection),
    /// Permission to open a connection.
    Open(Slot),
}

/// An open connection. Dropping it closes it, and thereby cancels a request.
struct Connection {
    http: Rc<Client<Tethered, RequestBody>>,
    line: Rc<Lifeline>,
    opened: Mono,
    /// TLS settings that it was opened with.
    epoch: TlsEpoch,
    peer_expiry: PeerExpiry,
    served: u32,
    gauge: Rc<ConnectionGauge>,
    slot: Slot,
    /// Sends the rest of a request whose response has begun.
    upload: Option<UploadTask>,
}

/// A task that sends the rest of a request. Aborted on drop.
struct UploadTask(AbortHandle);

impl Drop for UploadTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Permission for one open connection. Dropping it passes the permission to the next request in the queue.
pub(crate) struct Slot(Rc<EndpointPool>);

impl Slot {
    fn acquire(pool: &Rc<EndpointPool>) -> Self {
        pool.h1.open.set(pool.h1.open.get() + 1);
        Self(Rc::clone(pool))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.h1.open.set(self.0.h1.open.get() - 1);
        loop {
            let Some(waiter) = self.0.h1.waiters.borrow_mut().pop_front() else { return };
            if waiter.is_closed() {
                continue;
            }
            // If the request was cancelled meanwhile, dropping the grant passes the slot on.
            drop(waiter.send(Grant::Open(Slot::acquire(&self.0))));
            return;
        }
    }
}

impl H1Pool {
    pub(super) fn is_empty(&self) -> bool {
        self.open.get() == 0
    }

    /// Closes connections that the endpoint has closed, or that were idle for `idle_timeout`.
    pub(super) fn sweep(&self, now: Mono, idle_timeout: Duration, epoch: TlsEpoch) {
        self.sweep_pinned(idle_timeout.is_zero(), epoch);
        // Removed first, because dropping a connection runs code that accesses the pool again.
        let mut kept = self.idle.take();
        let mut dropped = Vec::new();
        let mut at = 0;
        while at < kept.len() {
            let connection = &kept[at].connection;
            let is_unusable = !connection.http.is_idle() || connection.epoch != epoch;
            if is_unusable || now.since(kept[at].since) >= idle_timeout {
                dropped.push(kept.remove(at));
            } else {
                at += 1;
            }
        }
        self.idle.replace(kept);
        drop(dropped);
    }

    /// Closes connections whose clients have disconnected, and all of them if the endpoint `is_retired`.
    fn sweep_pinned(&self, is_retired: bool, epoch: TlsEpoch) {
        if !self.pinned.borrow().is_empty() {
            let (kept, dropped) = self.pinned.take().into_iter().partition(|(client, connection)| {
                !is_retired
                    && client.strong_count() > 0
                    && connection.epoch == epoch
                    && connection.http.is_idle()
            });
            self.pinned.replace(kept);
            drop::<Vec<_>>(dropped);
        }
    }

    fn take_pinned(&self, client: Option<&Rc<ConnState>>, epoch: TlsEpoch) -> Option<Connection> {
        let mut pinned = self.pinned.borrow_mut();
        if pinned.is_empty() {
            return None;
        }
        let client = Rc::as_ptr(client?);
        let at = pinned.iter().position(|(owner, _)| std::ptr::eq(owner.as_ptr(), client))?;
        let (_, connection) = pinned.swap_remove(at);
        drop(pinned);
        (connection.epoch == epoch && connection.http.is_idle()).then_some(connection)
    }

    /// Closes a connection reserved for a client, so that a waiting request gets its slot.
    fn drop_pinned(&self) {
        let oldest = {
            let mut pinned = self.pinned.borrow_mut();
            (!pinned.is_empty()).then(|| pinned.remove(0))
        };
        drop(oldest);
    }

    fn drop_oldest(&self) {
        let oldest = {
            let mut idle = self.idle.borrow_mut();
            (!idle.is_empty()).then(|| idle.remove(0))
        };
        // Dropping a connection runs code that accesses the pool again.
        drop(oldest);
    }

    /// Returns the most recently used connection, unless it was idle for `max_idle` or longer.
    fn pop(&self, epoch: TlsEpoch, max_idle: Duration, now: Mono) -> Option<Idle> {
        loop {
            let idle = self.idle.borrow_mut().pop_if(|idle| now.since(idle.since) < max_idle)?;
            let is_trusted = idle.connection.epoch == epoch && !idle.connection.peer_expiry.has_passed(now);
            if is_trusted && idle.connection.http.is_idle() {
                return Some(idle);
            }
        }
    }
}

/// A connection in use by one request. Dropping it without [`H1Lease::release`] closes the connection and thereby
/// cancels the request.
pub(crate) struct H1Lease {
    pool: Rc<EndpointPool>,
    connection: Connection,
    reuse: Reuse,
    /// From when on the connection takes no further request.
    expires: Option<Mono>,
    /// Set if the endpoint authenticates the connection, so that only this client may use it. The connection is closed
    /// after the request if its client is unknown, or if other requests wait for the slot.
    owner: Option<Option<Weak<ConnState>>>,
    /// How long the rest of the request may pause after the response has ended.
    upload_pause: Duration,
}

impl H1Lease {
    fn new(pool: &Rc<EndpointPool>, connection: Connection, reuse: Reuse) -> Self {
        Self {
            pool: Rc::clone(pool),
            connection,
            reuse,
            expires: None,
            owner: None,
            upload_pause: Duration::ZERO,
        }
    }

    /// Takes an idle connection, opens a new one, or waits in the queue for either. Cancel-safe.
    pub(crate) async fn checkout(
        pool: &Rc<EndpointPool>,
        cluster: &Cluster,
        options: ConnectionOptions,
        client: Option<&Rc<ConnState>>,
        now: Mono,
    ) -> Result<Self, ProxyError> {
        pool.idle_timeout.set(cluster.params.idle_timeout);
        if let Some(connection) = pool.h1.take_pinned(client, cluster.tls.epoch()) {
            connection.gauge.set_idle(false);
            let mut lease = Self::new(pool, connection, Reuse::Reused);
            lease.pin_to(client);
            return Ok(lease);
        }
        let may_reuse = !options.max_idle.is_zero();
        if let Some(Idle { connection, since }) = pool.h1.pop(cluster.tls.epoch(), options.max_idle, now) {
            connection.gauge.set_idle(false);
            let has_paused = now.since(since) >= ConnectionOptions::SAFE_IDLE;
            return Ok(Self::new(
                pool,
                connection,
                if has_paused { Reuse::AfterPause } else { Reuse::Reused },
            ));
        }
        // The new connection replaces an idle one that cannot be used: the endpoint may have one worker per connection.
        pool.h1.drop_oldest();
        let max = pool.max_connections(cluster);
        if pool.h1.open.get() >= max {
            pool.h1.drop_pinned();
        }
        let slot = if pool.h1.open.get() < max {
            Slot::acquire(pool)
        } else {
            // Boxed, as opening is: both are rare, and the future of every request would include their size.
            match boxed(|| wait_in_queue(pool, cluster)).await? {
                Grant::Reuse(connection) if connection.epoch == cluster.tls.epoch() => {
                    return Ok(Self::new(pool, connection, Reuse::Reused));
                }
                // Its TLS settings are outdated, but its slot can be used.
                Grant::Reuse(_) => Slot::acquire(pool),
                Grant::Open(slot) => slot,
            }
        };
        let (connection, reused) = if may_reuse {
            boxed(|| open_or_take(pool, cluster, slot, options)).await?
        } else {
            (boxed(|| open(pool, cluster, slot, options)).await?, false)
        };
        Ok(Self::new(pool, connection, if reused { Reuse::Reused } else { Reuse::New }))
    }

    /// Returns the connection for a request. Closing it cancels the request from now on.
    pub(crate) fn begin_request(&self, method: &Method) -> &Rc<Client<Tethered, RequestBody>> {
        // The others are not sent again if the endpoint may have received them.
        let after_end = if method.is_safe() { AfterEnd::Send } else { AfterEnd::Withhold };
        self.connection
            .line
            .may_queue
            .set(matches!(self.reuse, Reuse::Reused | Reuse::AfterPause).then_some(after_end));
        self.connection.line.has_request.set(true);
        &self.connection.http
    }

    /// Sends the rest of the request, if there is any, while its response is read. After that, it may pause for `pause`.
    #[expect(
        clippy::disallowed_methods,
        reason = "drivers of connections on the worker's runtime, which drops them when it ends"
    )]
    pub(crate) fn continue_upload(&mut self, pause: Duration) {
        self.upload_pause = pause;
        let connection = &mut self.connection;
        if connection.http.is_sent() {
            return;
        }
        let http = Rc::downgrade(&connection.http);
        let sending = poll_fn(move |cx| http.upgrade().map_or(Poll::Ready(()), |http| http.poll_upload(cx)));
        connection.upload = Some(UploadTask(tokio::task::spawn_local(sending).abort_handle()));
    }

    /// Counts the request towards the connection's `limits`.
    pub(crate) fn count_request(&mut self, limits: &Limits) {
        let Connection { served, opened, .. } = &mut self.connection;
        *served = served.saturating_add(1);
        let is_last = limits.max_requests_per_connection.is_some_and(|max| *served >= max);
        self.expires =
            if is_last { Some(Mono::ZERO) } else { limits.max_connection_age.map(|max| opened.after(max)) };
    }

    /// Reserves the connection for `client`.
    pub(crate) fn pin_to(&mut self, client: Option<&Rc<ConnState>>) {
        self.owner = Some(client.map(Rc::downgrade));
    }

    /// Whether nothing of a failed request has reached the socket.
    pub(crate) fn has_sent_nothing(&self) -> bool {
        self.connection.http.guard().written() == 0 || self.connection.line.has_lost_message.get()
    }

    /// Returns how the connection was used before this request.
    pub(crate) fn reuse(&self) -> Reuse {
        self.reuse
    }

    /// Called after a 101. Closes the connection if the rest of the request pauses for `pause`.
    #[expect(
        clippy::disallowed_methods,
        reason = "drivers of connections on the worker's runtime, which drops them when it ends"
    )]
    pub(crate) fn begin_switch(&mut self, pause: Duration) {
        if self.connection.http.is_sent() {
            return;
        }
        let http = Rc::clone(&self.connection.http);
        let sending = tokio::task::spawn_local(async move {
            if !finish_upload(&http, pause).await {
                http.close();
            }
        });
        self.connection.upload = Some(UploadTask(sending.abort_handle()));
    }

    /// See [`Client::poll_switch`].
    pub(crate) fn poll_switch(
        &self,
        write: impl FnMut(&mut Context<'_>, &[u8]) -> usize,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        self.connection.http.poll_switch(write, cx)
    }

    /// Returns the stream when [`Self::poll_switch`] has completed; `None` if there is no tunnel.
    pub(crate) fn into_tunnel(self) -> Option<TunnelParts> {
        let Connection { http, line, gauge, slot, .. } = self.connection;
        line.has_request.set(false);
        Some(TunnelParts { switched: http.take_switched()?, _open: (slot, gauge) })
    }

    /// Returns the connection to the pool after a complete response. Closes it instead if it has reached its maximum
    /// age or number of requests, or if the endpoint has closed it.
    #[expect(
        clippy::disallowed_methods,
        reason = "drivers of connections on the worker's runtime, which drops them when it ends"
    )]
    pub(crate) fn release(mut self, now: Mono) {
        self.connection.upload = None;
        let is_unusable = self.expires.is_some_and(|expires| now >= expires)
            || self.connection.epoch != self.pool.epoch()
            || self.connection.peer_expiry.has_passed(now)
            || self.pool.is_retired();
        let Self { pool, connection, owner, upload_pause, .. } = self;
        connection.line.has_request.set(false);
        let checkin = move |pool: &Rc<EndpointPool>, connection: Connection, now| match owner {
            _ if is_unusable => {}
            None => checkin(pool, connection, now),
            Some(Some(owner)) if pool.h1.waiters.borrow().is_empty() && connection.http.is_idle() => {
                connection.gauge.set_idle(true);
                pool.h1.pinned.borrow_mut().push((owner, connection));
            }
            Some(_) => {}
        };
        if connection.http.is_sent() {
            checkin(&pool, connection, now);
        } else {
            tokio::task::spawn_local(async move {
                if finish_upload(&connection.http, upload_pause).await {
                    checkin(&pool, connection, clock::now());
                }
            });
        }
    }
}

/// Sends the rest of a request whose response is complete. Returns false if nothing was written for `pause`, or if the
/// endpoint takes no more.
async fn finish_upload(http: &Client<Tethered, RequestBody>, pause: Duration) -> bool {
    loop {
        let written = http.guard().written();
        let progress = poll_fn(|cx| match http.poll_upload(cx) {
            _ if http.guard().write_failed() => Poll::Ready(Some(false)),
            Poll::Ready(()) => Poll::Ready(Some(true)),
            Poll::Pending if http.guard().written() > written => Poll::Ready(None),
            Poll::Pending => Poll::Pending,
        });
        if let Some(is_sent) = tokio::time::timeout(pause, progress).await.unwrap_or(Some(false)) {
            return is_sent;
        }
    }
}

fn checkin(pool: &Rc<EndpointPool>, mut connection: Connection, now: Mono) {
    // What follows a complete response would be taken for the response to the next request.
    if !connection.http.is_idle() {
        return;
    }
    loop {
        let Some(waiter) = pool.h1.waiters.borrow_mut().pop_front() else { break };
        match waiter.send(Grant::Reuse(connection)) {
            Ok(()) => return,
            Err(Grant::Reuse(returned)) => connection = returned,
            Err(Grant::Open(_)) => return,
        }
    }
    loop {
        let Some(waiter) = pool.h1.connecting.borrow_mut().pop_front() else { break };
        match waiter.send(connection) {
            Ok(()) => return,
            Err(returned) => connection = returned,
        }
    }
    connection.gauge.set_idle(true);
    pool.h1.idle.borrow_mut().push(Idle { connection, since: now });
}

async fn wait_in_queue(pool: &Rc<EndpointPool>, cluster: &Cluster) -> Result<Grant, ProxyError> {
    let limits = &cluster.params.limits;
    let grant = {
        let mut waiters = pool.h1.waiters.borrow_mut();
        waiters.retain(|waiter| !waiter.is_closed());
        if waiters.len() >= limits.max_pending_requests as usize {
            pool.metrics.record_rejection(LimitKind::PendingRequests);
            return Err(ProxyError::overflow());
        }
        let (sender, receiver) = oneshot::channel();
        waiters.push_back(sender);
        receiver
    };
    let _pending = GaugeGuard::new(pool.metrics.pending());
    match tokio::time::timeout(limits.queue_timeout, grant).await {
        Ok(Ok(grant)) => Ok(grant),
        Ok(Err(_)) | Err(_) => {
            pool.metrics.record_rejection(LimitKind::QueueTimeout);
            Err(ProxyError::overflow())
        }
    }
}

/// Opens a connection, or takes one that another request releases first; the flag says which. If the endpoint's accept
/// queue is full, connecting takes a second or more, while open connections are released within milliseconds.
async fn open_or_take(
    pool: &Rc<EndpointPool>,
    cluster: &Cluster,
    slot: Slot,
    options: ConnectionOptions,
) -> Result<(Connection, bool), ProxyError> {
    let (sender, mut freed) = oneshot::channel();
    {
        let mut others = pool.h1.connecting.borrow_mut();
        // Finished entries are only removed when the buffer would grow.
        if others.len() == others.capacity() {
            others.retain(|other| !other.is_closed());
        }
        others.push_back(sender);
    }
    let mut connecting = pin!(open(pool, cluster, slot, options));
    let opened = tokio::select! {
        biased;
        opened = &mut connecting => opened,
        Ok(connection) = &mut freed => return Ok((connection, true)),
    };
    freed.close();
    if let Ok(connection) = freed.try_recv() {
        checkin(pool, connection, clock::now());
    }
    opened.map(|connection| (connection, false))
}

async fn open(
    pool: &Rc<EndpointPool>,
    cluster: &Cluster,
    slot: Slot,
    options: ConnectionOptions,
) -> Result<Connection, ProxyError> {
    let epoch = cluster.tls.epoch();
    let stream = pool.dial(cluster, Alpn::Http1, options.connect_timeout).await?;
    let peer_expiry = PeerExpiry::of(&stream, cluster);
    let stream = Tethered::new(stream.batched(), pool.lifeline());
    Ok(Connection {
        line: Rc::clone(stream.line()),
        http: Client::new(EndpointIo::new(stream), options.http1),
        opened: clock::now(),
        epoch,
        peer_expiry,
        served: 0,
        gauge: Rc::new(ConnectionGauge::new(&pool.metrics, ConnectionProtocol::Http1)),
        slot,
        upload: None,
    })
}
