//! One attempt at one endpoint. The retry loop (proxy/request/send/mod.rs) decides whether another one follows.

mod extended_connect;
mod http1;
mod http2;

use std::{
    future::{Future, poll_fn},
    pin::{Pin, pin},
    rc::Rc,
    sync::Arc,
    task::Poll,
};

use http::{HeaderValue, Response, StatusCode, header, request::Parts};

use super::pool::{ConnectionOptions, EndpointPool, H1Lease, H2Lease, Preference};
use crate::message::{
    body::RequestBody, deadline::Deadline, error::ProxyError, framing::ConnState, hints, http2::TunnelStream,
    incoming::Incoming, interim::InterimSink, upgrade::Upgrade,
};
use outrigger_policy::{classify::Outcome, queue::Condition};
use outrigger_rt::{boxed, clock};
use outrigger_snapshot::{Admission, Cluster, Protocol, Slot, UpstreamTls};
use outrigger_telemetry::trace::NextHop;
use outrigger_types::{Mono, Priority};

/// A request to an endpoint, stored so that it can be sent again where that is safe.
#[derive(Clone)]
pub(crate) struct UpstreamRequest {
    /// The cleaned head.
    pub(crate) head: Parts,
    pub(crate) body: RequestBody,
    pub(crate) authority: HeaderValue,
    /// Replaces `authority` in the current attempt.
    pub(crate) endpoint_host: Option<Box<str>>,
    pub(crate) upgrade: Option<Box<Upgrade>>,
    pub(crate) wants_trailers: bool,
    /// Whether the client waits for a 100 before it sends the body.
    pub(crate) expects_continue: bool,
    /// Whether the client uses HTTP/2.
    pub(crate) from_http2: bool,
    /// Whether it gets HTTP/2 also from an endpoint that is known to speak HTTP/1.1, if that speaks both.
    pub(crate) keeps_http2: bool,
    /// The client's connection if only one client uses it, for applications that authenticate connections.
    pub(crate) client: Option<Rc<ConnState>>,
    /// Whether this is the first request on the client's connection. Without a sidecar, the application could not be
    /// closing that connection. So no pooled connection that may be closing is used, unless the request can be retried.
    pub(crate) is_first: bool,
    /// Whether an HTTP/1 connection must end with this request, because the endpoint may take its body for the next one.
    pub(crate) closes_connection: bool,
    /// Whether the request is a gRPC call.
    pub(crate) grpc: bool,
    /// Number of this attempt, from 1.
    pub(crate) attempt: u32,
    /// Requirements for the connection of the next attempt.
    pub(crate) connection: ConnectionOptions,
    /// Destination of interim responses.
    pub(crate) interims: InterimSink,
    /// Trace context for the endpoint; `None` forwards the client's headers unchanged.
    pub(crate) trace: Option<NextHop>,
    /// When the sidecar of the endpoint is to take the next attempt.
    pub(crate) condition: Option<Condition>,
    /// Its place in a queue.
    pub(crate) priority: Priority,
    /// Its slot, if it is for the local application and that has a limit.
    pub(crate) slot: Option<Rc<Slot>>,
}

/// The head of a response, and what is needed to read its body. Boxed on its way, which would copy it many times.
pub(crate) struct UpstreamResponse {
    pub(crate) response: Response<Incoming>,
    pub(crate) lease: Lease,
    /// Set if the request asked for an upgrade.
    pub(crate) tunnel: Option<TunnelTransport>,
    pub(crate) admission: Option<Admission>,
    /// What its head says about the endpoint; `None` if nothing, or if it was not judged yet.
    pub(crate) outcome: Option<Outcome>,
    /// Start of the attempt.
    pub(crate) started: Mono,
    /// When the request was passed to the connection.
    pub(crate) request_sent_at: Mono,
    /// When the response head was received.
    pub(crate) head_received_at: Mono,
}

/// The connection that a response is received on.
pub(crate) enum Lease {
    /// HTTP/1: used by this request alone until the response ends.
    Http1(H1Lease),
    /// HTTP/2: one of many streams.
    Http2(H2Lease),
}

/// How an endpoint accepted the tunnel.
pub(crate) enum TunnelTransport {
    /// With a 101 on the connection of the lease.
    Connection,
    /// With a 200 to an extended CONNECT.
    Stream(Box<TunnelStream>),
}

impl UpstreamResponse {
    /// Called when the head was received.
    #[inline]
    fn new(
        response: Response<Incoming>,
        lease: Lease,
        tunnel: Option<TunnelTransport>,
        started: Mono,
        request_sent_at: Mono,
    ) -> Box<Self> {
        let head_received_at = clock::now();
        Box::write(
            Box::new_uninit(),
            Self {
                response,
                lease,
                tunnel,
                admission: None,
                outcome: None,
                started,
                request_sent_at,
                head_received_at,
            },
        )
    }
}

impl UpstreamRequest {
    /// Returns a request without a body, which no client has sent.
    pub(crate) fn new(head: Parts, authority: HeaderValue, connection: ConnectionOptions) -> Self {
        Self {
            head,
            body: RequestBody::Empty,
            authority,
            endpoint_host: None,
            upgrade: None,
            wants_trailers: false,
            expects_continue: false,
            from_http2: false,
            keeps_http2: false,
            client: None,
            is_first: false,
            closes_connection: false,
            grpc: false,
            attempt: 1,
            connection,
            interims: InterimSink::Discard,
            trace: None,
            condition: None,
            priority: Priority::Default,
            slot: None,
        }
    }

    /// Copies the request for a second, concurrent attempt, without its body.
    pub(crate) fn fork(&self) -> Self {
        // Otherwise the interim responses of two endpoints would mix.
        let interims = InterimSink::Discard;
        let attempt = self.attempt.saturating_add(1);
        let condition = self.condition.map(|_| Condition::Any);
        Self {
            body: RequestBody::Empty,
            expects_continue: false,
            attempt,
            interims,
            condition,
            ..self.clone()
        }
    }

    /// Takes an interim response of the endpoint.
    pub(super) fn on_interim(&self, head: Response<()>) {
        if head.status() == StatusCode::CONTINUE {
            self.body.go_ahead();
        }
        self.interims.forward(head);
    }

    /// A WebSocket asks only when it has to use HTTP/2.
    fn preference(&self) -> Preference {
        if self.keeps_http2 || self.upgrade.is_some() { Preference::Http2 } else { Preference::Http1 }
    }

    /// Returns its authority. A client of HTTP/1.0 may have sent none; then it is the name of the service, because HTTP/2 needs
    /// one, and many servers reject an empty `Host`.
    fn host<'a>(&'a self, cluster: &'a Cluster) -> &'a [u8] {
        match &self.endpoint_host {
            Some(host) => host.as_bytes(),
            None if self.authority.is_empty() => cluster.params.name.as_bytes(),
            None => self.authority.as_bytes(),
        }
    }

    /// Adds headers for the next hop: remaining time, number of the attempt, trace context.
    fn add_hop_headers(&mut self, deadline: &Deadline, now: Mono) {
        let fields = &mut self.head.headers;
        if let Some(remaining) = deadline.remaining_for_upstream(now) {
            hints::set_deadline(fields, remaining, self.grpc);
        }
        if self.attempt > 1 {
            hints::set_attempt(fields, self.attempt);
        }
        if self.expects_continue {
            fields.insert(header::EXPECT, HeaderValue::from_static("100-continue"));
        }
        if let Some(trace) = &self.trace {
            trace.write(fields);
        }
    }
}

/// Makes one attempt, which `started` just now. Dropping the future cancels the request at the endpoint.
pub(crate) async fn run(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Box<UpstreamResponse>, ProxyError> {
    // The previous attempt may have gone to another service.
    if cluster.params.sends_endpoint_host || outgoing.endpoint_host.is_some() {
        outgoing.endpoint_host = cluster.host_of(&pool.endpoint.borrow());
    }
    // What has to wait is boxed, so that the future of every request does not include its size.
    let version = choose_version(pool, cluster, outgoing);
    let lease = match take_connection(version, pool, cluster, outgoing, started) {
        Some(lease) => lease,
        None if version == HttpVersion::WebSocket => {
            return boxed(|| extended_connect::run(pool, cluster, outgoing, deadline, started)).await;
        }
        None => boxed(|| wait_for_connection(version, pool, cluster, outgoing, deadline, started)).await?,
    };
    match lease {
        Lease::Http1(lease) => {
            let mut exchange = http1::Exchange::begin(lease, cluster, outgoing, deadline);
            let response =
                with_deadline(deadline, poll_fn(|cx| exchange.poll_response(outgoing, cx))).await?;
            exchange.finish(response, pool, cluster, outgoing, deadline, started)
        }
        Lease::Http2(lease) if outgoing.slot.is_some() => {
            boxed(|| http2::run_in_slot(lease, cluster, outgoing, deadline, started)).await
        }
        Lease::Http2(lease) => {
            let mut exchange = http2::Exchange::begin(lease, cluster, outgoing, deadline)?;
            let response =
                with_deadline(deadline, poll_fn(|cx| exchange.poll_response(outgoing, cx))).await?;
            exchange.finish(response, outgoing, started)
        }
    }
}

/// Returns a connection that takes the request at once, if there is one.
#[inline]
fn take_connection(
    version: HttpVersion,
    pool: &Rc<EndpointPool>,
    cluster: &Cluster,
    outgoing: &UpstreamRequest,
    now: Mono,
) -> Option<Lease> {
    match version {
        HttpVersion::Http1 => {
            H1Lease::take(pool, cluster, outgoing.connection, outgoing.client.as_ref(), now).map(Lease::Http1)
        }
        HttpVersion::Http2 | HttpVersion::Http2IfAccepted => {
            H2Lease::take_accepted(pool, cluster, now).map(Lease::Http2)
        }
        HttpVersion::Unknown | HttpVersion::WebSocket => None,
    }
}

/// Opens a connection, or waits for one.
async fn wait_for_connection(
    version: HttpVersion,
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Lease, ProxyError> {
    let http2 = match version {
        HttpVersion::Http1 | HttpVersion::WebSocket => None,
        HttpVersion::Http2IfAccepted | HttpVersion::Unknown => {
            accepted_http2(pool, cluster, outgoing, deadline, started).await?
        }
        HttpVersion::Http2 => Some(checkout_http2(pool, cluster, outgoing, deadline, started).await?),
    };
    match http2 {
        Some(lease) => Ok(Lease::Http2(lease)),
        None => checkout_http1(pool, cluster, outgoing, deadline).await.map(Lease::Http1),
    }
}

/// How an attempt is sent.
#[derive(Clone, Copy, PartialEq, Eq)]
enum HttpVersion {
    Http1,
    Http2,
    /// Unless the endpoint rejects the preface of a new connection.
    Http2IfAccepted,
    /// The endpoint has to be asked.
    Unknown,
    /// In the form of HTTP/1.1, or with extended CONNECT.
    WebSocket,
}

/// With `protocol: auto`, a client of HTTP/1 gets that version, and gRPC gets HTTP/2. Only other requests over HTTP/2 depend on
/// the endpoint (ADR 0081). Sidecars use HTTP/2 between themselves, so that many requests share one TLS connection (ADR 0022).
#[inline]
fn choose_version(pool: &EndpointPool, cluster: &Cluster, outgoing: &UpstreamRequest) -> HttpVersion {
    match cluster.params.protocol {
        Protocol::Http1 => HttpVersion::Http1,
        // Only the local application. It gets the version of the client, as it would in a byte stream.
        Protocol::Tcp if outgoing.from_http2 && outgoing.upgrade.is_none() => HttpVersion::Http2,
        Protocol::Tcp => HttpVersion::Http1,
        _ if extended_connect::is_possible(outgoing) => HttpVersion::WebSocket,
        // Other upgrades exist only in HTTP/1.1.
        _ if outgoing.upgrade.is_some() => HttpVersion::Http1,
        Protocol::Http2 => HttpVersion::Http2,
        Protocol::Auto if outgoing.grpc || sends_http1_over_http2(cluster) => HttpVersion::Http2,
        Protocol::Auto if !outgoing.from_http2 => HttpVersion::Http1,
        Protocol::Auto if pool.leads_to_sidecar(cluster) => HttpVersion::Http2,
        Protocol::Auto => match pool.protocols.gets_http2(outgoing.preference()) {
            Some(false) => HttpVersion::Http1,
            Some(true) => HttpVersion::Http2IfAccepted,
            None => HttpVersion::Unknown,
        },
    }
}

/// Returns a stream on a connection whose preface the endpoint has accepted; `None` if the request gets HTTP/1.1.
async fn accepted_http2(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<Option<H2Lease>, ProxyError> {
    let asking = pool.gets_http2(cluster, outgoing.connection, outgoing.preference(), outgoing.host(cluster));
    let gets_http2 = match pool.protocols.gets_http2(outgoing.preference()) {
        Some(answer) => answer,
        None => before_sending(deadline, asking).await??,
    };
    if !gets_http2 {
        return Ok(None);
    }
    // Another program may have taken the port. The preface of each new connection shows that.
    let lease = checkout_http2(pool, cluster, outgoing, deadline, started).await;
    let lease = lease.inspect_err(|_| pool.protocols.set_http2(None))?;
    if lease.has_settings() {
        return Ok(Some(lease));
    }
    pool.protocols.set_http2(Some(false));
    Ok(None)
}

/// Waits for the endpoint as long as for a response. Those timeouts do not start by themselves while the body is unread.
pub(crate) async fn before_sending<T>(
    deadline: &mut Deadline,
    work: impl Future<Output = T>,
) -> Result<T, ProxyError> {
    let (patience, expired) = deadline.response_timeout();
    let waited = with_deadline(deadline, pin!(tokio::time::timeout(patience, work))).await?;
    waited.map_err(|_| ProxyError::timeout(expired))
}

/// Whether HTTP/1.1 requests to this service are sent over HTTP/2.
fn sends_http1_over_http2(cluster: &Cluster) -> bool {
    cluster.params.protocol == Protocol::Auto && matches!(cluster.tls, UpstreamTls::Mesh(_))
}

async fn checkout_http1(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &UpstreamRequest,
    deadline: &mut Deadline,
) -> Result<H1Lease, ProxyError> {
    let checkout =
        H1Lease::checkout(pool, cluster, outgoing.connection, outgoing.client.as_ref(), clock::now());
    with_deadline(deadline, pin!(checkout)).await?.inspect_err(|error| http1::doubt_version(error, pool))
}

/// Returns a stream on a connection that has its SETTINGS, or has ended without them. They have the limits for a head. And a
/// listener that closes resets the connections which it has not accepted; a request that has waited can then go elsewhere.
async fn checkout_http2(
    pool: &Rc<EndpointPool>,
    cluster: &Arc<Cluster>,
    outgoing: &UpstreamRequest,
    deadline: &mut Deadline,
    started: Mono,
) -> Result<H2Lease, ProxyError> {
    let lease = with_deadline(deadline, pin!(H2Lease::checkout(pool, cluster, outgoing.connection, started)))
        .await??;
    before_sending(deadline, lease.is_accepted()).await?;
    Ok(lease)
}

/// Runs `work` until the request's deadline.
pub(crate) fn with_deadline<T>(
    deadline: &mut Deadline,
    mut work: impl Future<Output = T> + Unpin,
) -> impl Future<Output = Result<T, ProxyError>> {
    poll_fn(move |cx| {
        if let Poll::Ready(done) = Pin::new(&mut work).poll(cx) {
            return Poll::Ready(Ok(done));
        }
        deadline.poll(cx).map(|expired| Err(ProxyError::timeout(expired)))
    })
}

#[cfg(test)]
mod tests;
