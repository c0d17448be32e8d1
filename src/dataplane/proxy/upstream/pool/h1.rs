//! HTTP/1 connection pool. Each connection has one request at a time, so the pool is a stack of idle connections. At the
//! limit, a connection that is released moves to the request that has waited longest, on whichever worker. A request whose
//! connection is still being opened also accepts any that is released first.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    future::poll_fn,
    ops::ControlFlow,
    pin::pin,
    rc::{Rc, Weak},
    sync::Arc,
    task::{Context, Poll},
    thread::{self, ThreadId},
    time::Duration,
};

use http::Method;
use tokio::{sync::oneshot, task::AbortHandle};

use super::{
    ConnectionOptions, EndpointPool, PeerExpiry,
    quota::{Demand, Grant, Permit, Share},
};
use crate::{
    message::{
        abandoned::Occupied,
        body::{RequestBody, Upload},
        error::{ProxyError, Reuse},
        framing::{ConnState, EndpointIo, SwitchedIo, limit_unread},
        http1::{Client, Settings},
        lifeline::{Lifeline, Tethered},
    },
    upstream::gauge::{ConnectionGauge, GaugeGuard},
};
use outrigger_identity::Alpn;
use outrigger_net::{AfterEnd, Stream};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Limits, TlsEpoch};
use outrigger_telemetry::metrics::{ConnectionProtocol, LimitKind};
use outrigger_types::Mono;

/// The parts of a connection after an upgrade.
pub(crate) struct TunnelParts {
    pub(crate) switched: SwitchedIo<Tethered>,
    /// Counts the connection as open until this is dropped.
    _open: (Slot, Arc<Permit<Parcel>>, Rc<ConnectionGauge>),
}

pub(super) struct H1Pool {
    /// Idle connections, most recently used last.
    idle: RefCell<Vec<Idle>>,
    /// Idle connections on which the endpoint has authenticated a client, with that client's connection.
    pinned: RefCell<Vec<(Weak<ConnState>, Connection)>>,
    /// Number of this worker's connections that are open or being opened.
    open: Cell<u32>,
    share: Share<Parcel>,
    /// Requests that are opening a connection and also accept a released one.
    connecting: RefCell<VecDeque<oneshot::Sender<Connection>>>,
}

struct Idle {
    connection: Connection,
    since: Mono,
}

/// An idle connection on its way to a waiting request, without the parts that belong to one thread.
pub(super) struct Parcel {
    stream: Stream,
    /// After `stream`, so that a connection is closed before another one may be opened.
    permit: Permit<Self>,
    /// The worker whose runtime watches the socket.
    worker: ThreadId,
    history: History,
    idle_since: Mono,
}

/// What decides whether a connection takes another request.
#[derive(Clone, Copy)]
struct History {
    opened: Mono,
    /// TLS settings that it was opened with.
    epoch: TlsEpoch,
    peer_expiry: PeerExpiry,
    served: u32,
}

impl History {
    fn is_trusted(&self, epoch: TlsEpoch, now: Mono) -> bool {
        self.epoch == epoch && !self.peer_expiry.has_passed(now)
    }
}

/// An open connection. Dropping it closes it, and thereby cancels a request.
struct Connection {
    http: Rc<Client<Tethered, RequestBody>>,
    line: Rc<Lifeline>,
    history: History,
    gauge: Rc<ConnectionGauge>,
    slot: Slot,
    /// After `http`, as in [`Parcel`]. Shared with [`Occupied`].
    permit: Arc<Permit<Parcel>>,
    /// Sends the rest of a request whose response has begun.
    upload: Option<UploadTask>,
}

impl Connection {
    fn new(
        slot: Slot,
        permit: Arc<Permit<Parcel>>,
        stream: Stream,
        history: History,
        http1: Settings,
    ) -> Self {
        let pool = &slot.0;
        limit_unread(&stream, &pool.endpoint.borrow().address);
        let stream = Tethered::pooled(stream, pool.lifeline());
        Self {
            line: Rc::clone(stream.line()),
            http: Client::new(EndpointIo::new(stream), http1),
            history,
            gauge: Rc::new(ConnectionGauge::new(&pool.metrics, ConnectionProtocol::Http1)),
            slot,
            permit,
            upload: None,
        }
    }
}

impl Idle {
    /// Returns the connection for a waiting request; only its permit if it cannot be used again.
    fn into_grant(self) -> Grant<Parcel> {
        let Connection { http, history, permit, .. } = self.connection;
        // Only a connection with a request shares its permit.
        let Some(permit) = Arc::into_inner(permit) else { return Grant::Failed };
        let Some(stream) = http.take_idle().and_then(Tethered::into_stream) else {
            return Grant::Open(permit);
        };
        let worker = thread::current().id();
        Grant::Offer(Parcel { stream, permit, worker, history, idle_since: self.since })
    }
}

/// Returns the permit in `grant`, and closes a connection that came with it.
pub(super) fn into_permit(grant: Grant<Parcel>) -> Option<Permit<Parcel>> {
    match grant {
        Grant::Open(permit) | Grant::Offer(Parcel { permit, .. }) => Some(permit),
        Grant::QueueFull | Grant::Failed => None,
    }
}

/// A task that sends the rest of a request. Aborted on drop.
struct UploadTask(AbortHandle);

impl Drop for UploadTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Counts a connection in the pool of its worker, which stays until it has none.
struct Slot(Rc<EndpointPool>);

impl Slot {
    fn new(pool: &Rc<EndpointPool>) -> Self {
        pool.h1.open.set(pool.h1.open.get() + 1);
        Self(Rc::clone(pool))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.0.h1.open.set(self.0.h1.open.get() - 1);
    }
}

impl H1Pool {
    pub(super) fn new(share: Share<Parcel>) -> Self {
        Self {
            idle: RefCell::default(),
            pinned: RefCell::default(),
            open: Cell::default(),
            share,
            connecting: RefCell::default(),
        }
    }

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
            let is_unusable = !connection.http.is_idle() || connection.history.epoch != epoch;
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
                    && connection.history.epoch == epoch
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
        (connection.history.epoch == epoch && connection.http.is_idle()).then_some(connection)
    }

    /// Closes a connection reserved for a client, so that a waiting request gets its permit.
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
            if idle.connection.history.is_trusted(epoch, now) && idle.connection.http.is_idle() {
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
    /// after the request if its client is unknown, or if other requests wait for one.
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

    /// Takes an idle connection, if there is one.
    #[inline]
    pub(crate) fn take(
        pool: &Rc<EndpointPool>,
        cluster: &Cluster,
        options: ConnectionOptions,
        client: Option<&Rc<ConnState>>,
        now: Mono,
    ) -> Option<Self> {
        pool.idle_timeout.set(cluster.params.idle_timeout);
        pool.h1.share.follow(cluster);
        if let Some(connection) = pool.h1.take_pinned(client, cluster.tls.epoch()) {
            connection.gauge.set_idle(false);
            let mut lease = Self::new(pool, connection, Reuse::Reused);
            lease.pin_to(client);
            return Some(lease);
        }
        let Idle { connection, since } = pool.h1.pop(cluster.tls.epoch(), options.max_idle, now)?;
        connection.gauge.set_idle(false);
        Some(Self::new(pool, connection, reuse_after(now.since(since))))
    }

    /// Takes an idle connection, opens a new one, or waits in the queue for either. Cancel-safe.
    pub(crate) async fn checkout(
        pool: &Rc<EndpointPool>,
        cluster: &Arc<Cluster>,
        options: ConnectionOptions,
        client: Option<&Rc<ConnState>>,
        now: Mono,
    ) -> Result<Self, ProxyError> {
        if let Some(lease) = Self::take(pool, cluster, options, client, now) {
            return Ok(lease);
        }
        // The new connection replaces an idle one that cannot be used: the endpoint may have one worker per connection.
        pool.h1.drop_oldest();
        let permit = match pool.h1.share.quota.try_acquire(cluster) {
            Some(permit) => permit,
            None => match wait_in_queue(pool, cluster, options).await? {
                ControlFlow::Break(lease) => return Ok(lease),
                ControlFlow::Continue(permit) => permit,
            },
        };
        let (connection, reused) = if options.max_idle.is_zero() {
            (open(pool, cluster, permit, options).await?, false)
        } else {
            open_or_take(pool, cluster, permit, options).await?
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

    /// Keeps `slot` taken for as long as the application may be working on the request, or is silent for at most `patience`.
    pub(crate) fn occupy(
        &mut self,
        slot: Rc<outrigger_snapshot::Slot>,
        (patience, job): (Duration, Duration),
        upload: Option<Rc<Upload>>,
    ) {
        let _permit = Arc::clone(&self.connection.permit);
        self.connection.line.occupied.set(Some(Occupied { slot, _permit, patience, job, upload }));
        // The limit of connections counts for each caller then, so only those with a slot may be open.
        if self.pool.endpoint.borrow().on_behalf_of.is_some() {
            self.expires = Some(Mono::ZERO);
        }
    }

    pub(crate) fn client(&self) -> &Rc<Client<Tethered, RequestBody>> {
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
        let History { served, opened, .. } = &mut self.connection.history;
        *served = served.saturating_add(1);
        let is_last = limits.max_requests_per_connection.is_some_and(|max| *served >= max);
        let expires =
            if is_last { Some(Mono::ZERO) } else { limits.max_connection_age.map(|max| opened.after(max)) };
        self.expires = self.expires.or(expires);
    }

    /// Keeps the connection from taking another request.
    pub(crate) fn close_after_request(&mut self) {
        self.expires = Some(Mono::ZERO);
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
        let Connection { http, line, gauge, slot, permit, .. } = self.connection;
        line.has_request.set(false);
        Some(TunnelParts { switched: http.take_switched()?, _open: (slot, permit, gauge) })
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
            || !self.connection.history.is_trusted(self.pool.epoch(), now)
            || self.pool.is_retired();
        let Self { pool, connection, owner, upload_pause, .. } = self;
        connection.line.has_request.set(false);
        let checkin = move |pool: &Rc<EndpointPool>, connection: Connection, now| {
            // The next request that gets the slot should find the connection.
            let _slot = connection.line.occupied.take().map(|occupied| occupied.slot);
            match owner {
                None if !is_unusable => checkin(pool, connection, now),
                Some(Some(owner)) if !is_unusable && connection.http.is_idle() && demand(pool).is_none() => {
                    connection.gauge.set_idle(true);
                    pool.h1.pinned.borrow_mut().push((owner, connection));
                }
                None | Some(_) => drop(connection),
            }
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
    if pool.h1.share.is_alerted() {
        let Some(kept) = pass_on(pool, Idle { connection, since: now }) else { return };
        connection = kept.connection;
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

fn reuse_after(idle_time: Duration) -> Reuse {
    if idle_time >= ConnectionOptions::SAFE_IDLE { Reuse::AfterPause } else { Reuse::Reused }
}

fn demand(pool: &Rc<EndpointPool>) -> Option<Demand> {
    pool.h1.share.demand(pool, on_alert)
}

/// Gives up idle connections for as long as the quota asks for them.
fn on_alert(pool: &Rc<EndpointPool>) {
    pool.h1.share.on_alert();
    let now = clock::now();
    while let Some(idle) = pool.h1.pop(pool.epoch(), Duration::MAX, now) {
        if let Some(kept) = pass_on(pool, idle) {
            return pool.h1.idle.borrow_mut().push(kept);
        }
    }
    while !pool.h1.pinned.borrow().is_empty() && demand(pool).is_some() {
        pool.h1.drop_pinned();
    }
}

/// Gives a connection to the next waiting request, or closes it if there are too many. Otherwise returns it.
fn pass_on(pool: &Rc<EndpointPool>, idle: Idle) -> Option<Idle> {
    loop {
        match demand(pool) {
            None => return Some(idle),
            Some(Demand::Close) => return None,
            Some(Demand::Offer(_)) => {}
        }
        // Another worker may have been faster.
        if let Some(waiter) = pool.h1.share.quota.next_waiter() {
            waiter.give(idle.into_grant());
            return None;
        }
    }
}

/// Waits for a connection that a worker releases, or for the permission to open one.
async fn wait_in_queue(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    options: ConnectionOptions,
) -> Result<ControlFlow<H1Lease, Permit<Parcel>>, ProxyError> {
    let _pending = GaugeGuard::new(pool.metrics.pending());
    let waiting = pool.h1.share.quota.wait(cluster);
    let parcel = match tokio::time::timeout(cluster.params.limits.queue_timeout, waiting).await {
        Ok(Grant::Offer(parcel)) => parcel,
        Ok(Grant::Open(permit)) => return Ok(ControlFlow::Continue(permit)),
        Ok(Grant::QueueFull) => return Err(pool.overflow(LimitKind::PendingRequests)),
        Ok(Grant::Failed) => return Err(ProxyError::shared_dial()),
        Err(_) => return Err(pool.overflow(LimitKind::QueueTimeout)),
    };
    let Parcel { mut stream, permit, worker, history, idle_since } = parcel;
    let now = clock::now();
    let is_usable = history.is_trusted(cluster.tls.epoch(), now)
        && now.since(idle_since) < options.max_idle
        && (worker == thread::current().id() || stream.move_to_this_runtime().is_ok());
    if !is_usable {
        return Ok(ControlFlow::Continue(permit));
    }
    let connection = Connection::new(Slot::new(pool), Arc::new(permit), stream, history, options.http1);
    Ok(ControlFlow::Break(H1Lease::new(pool, connection, reuse_after(now.since(idle_since)))))
}

/// Opens a connection, or takes one that another request releases first; the flag says which. If the endpoint's accept
/// queue is full, connecting takes a second or more, while open connections are released within milliseconds.
async fn open_or_take(
    pool: &Rc<EndpointPool>,
    cluster: &Cluster,
    permit: Permit<Parcel>,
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
    let mut connecting = pin!(open(pool, cluster, permit, options));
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
    permit: Permit<Parcel>,
    options: ConnectionOptions,
) -> Result<Connection, ProxyError> {
    let slot = Slot::new(pool);
    let epoch = cluster.tls.epoch();
    let stream = pool.dial(cluster, Alpn::Http1, options.connect_timeout).await?;
    if let Some(socket) = stream.tcp().filter(|_| options.awaits_accept) {
        outrigger_net::until_accepted(socket).await.map_err(ProxyError::dial)?;
    }
    let peer_expiry = PeerExpiry::of(&stream, cluster);
    let history = History { opened: clock::now(), epoch, peer_expiry, served: 0 };
    Ok(Connection::new(slot, Arc::new(permit), stream.batched(), history, options.http1))
}
