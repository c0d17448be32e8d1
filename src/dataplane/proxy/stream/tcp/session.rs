//! One TCP connection of a client, from accept to close: has it connected, copies, logs.

mod connect;
mod slots;

use std::{cell::Cell, future::poll_fn, io, rc::Rc, sync::Arc, task::Poll, time::Duration};

use tokio::{net::TcpStream, sync::Notify};

pub(crate) use self::connect::connect;
use self::connect::proxy_header;
use super::{
    detect::{DetectedProtocol, FirstSender, detect, first_sender},
    filter::{self, HttpFilter},
    opening::{Opening, Start},
    relay::{Flow, RelayError, relay},
    screen::{Forbidden, Screen},
};
use crate::{
    context::{Origin, Worker, intercepted::ServerFirstDestinations, security::Caller},
    message::lifeline::Tethered,
    stream::{observed, routed_service},
    upstream::{
        gauge::GaugeGuard,
        pool,
        sidecar_tunnel::{DENIED, ForwardResult, ForwardedConnection, HTTP_ONLY},
    },
};
use outrigger_identity::Alpn;
use outrigger_journal::{Ending, Ends};
use outrigger_net::{Stream, proxy_protocol::Addresses};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, Endpoint, SelectionId, UpstreamTls};
use outrigger_telemetry::{
    access_log::TcpRecord,
    metrics::{TcpMetrics, TcpResult},
};
use outrigger_types::{Direction, EndpointAddress, Mono};

/// The reason of a connection that was closed because of `only_healthy`.
const UNHEALTHY: &str = "unhealthy";

/// Origin of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Arrival<'a> {
    pub(crate) direction: Direction,
    /// Name of the listener.
    pub(crate) listener: &'a str,
    pub(crate) origin: Origin,
    /// The port of a pod that it goes to. That of `origin` may be a claim in a PROXY header.
    pub(crate) called_port: Option<u16>,
    /// Verified caller, if there is one.
    pub(crate) caller: Option<&'a Caller>,
    /// Server name from the client; empty if it was not read or not sent.
    pub(crate) server_name: &'a str,
    /// The endpoints of the service that it may go to.
    pub(crate) selection: SelectionId,
    /// When it was accepted.
    pub(crate) started: Mono,
    /// Data that was already read from the client to determine its service.
    pub(crate) early_data: &'a [u8],
    /// Idle timeout.
    pub(crate) idle_timeout: Duration,
    /// What the client must not send as bytes.
    pub(crate) forbidden: Option<Forbidden>,
    /// Notified when the connection must close, if its caller can lose authorization.
    pub(crate) abort: Option<&'a Notify>,
    /// Whether the client has sent nothing yet, so that it may still send HTTP.
    pub(crate) is_silent: bool,
    /// Set if another sidecar forwarded the connection and waits for the result.
    pub(crate) forwarded: Option<ForwardedConnection>,
}

/// Data for the log and the metrics, written exactly once, on drop.
struct Record<'a> {
    worker: &'a Rc<Worker>,
    arrival: Arrival<'a>,
    metrics: &'a TcpMetrics,
    service: Option<Arc<Cluster>>,
    endpoint: Option<Arc<Endpoint>>,
    attempts: u32,
    up: Flow,
    down: Flow,
    /// `None` if the connection turned out to be HTTP, so that it is not logged here.
    result: Option<TcpResult>,
    /// Why connecting to an endpoint failed.
    reason: &'static str,
    /// The start of its first request, if it has turned out to be HTTP after that was read.
    received: Vec<u8>,
    _open: GaugeGuard,
}

impl<'a> Record<'a> {
    fn new(worker: &'a Rc<Worker>, arrival: Arrival<'a>, metrics: &'a TcpMetrics, result: TcpResult) -> Self {
        Self {
            worker,
            arrival,
            metrics,
            service: None,
            endpoint: None,
            attempts: 0,
            up: Flow::new(metrics.received()),
            down: Flow::new(metrics.sent()),
            result: Some(result),
            reason: "",
            received: Vec::new(),
            _open: GaugeGuard::new(metrics.open()),
        }
    }

    fn ends(&self) -> Ends<'_> {
        let Arrival { direction, caller, origin, .. } = self.arrival;
        let reached = self.service.as_ref().zip(self.endpoint.as_ref());
        let called = origin.destination.map(|called| called.port());
        let (peer, port) = match direction {
            Direction::Inbound => {
                (observed::caller_name(self.worker, caller), observed::application_port(self.worker, called))
            }
            Direction::Outbound => {
                // Other endpoints may be sidecars, and the client may have used any port for the name of the service.
                let port = match reached.map(|(cluster, endpoint)| (&cluster.tls, &endpoint.address)) {
                    Some((
                        UpstreamTls::Pods(_) | UpstreamTls::External(_),
                        EndpointAddress::Tcp(address),
                    )) => address.port(),
                    _ => 0,
                };
                (self.service.as_ref().map_or("", |cluster| &*cluster.params.name), port)
            }
        };
        let is_mutual = caller.is_some()
            || reached.is_some_and(|(cluster, endpoint)| cluster.tls.is_mutual(&endpoint.address));
        let endpoint = self.endpoint.as_ref().map_or("", |endpoint| &endpoint.label);
        Ends { direction, peer, host: "", port, endpoint, is_mutual, tunnel: None }
    }

    fn on_connected(&mut self) {
        let meters = observed::open(self.worker, self.ends(), self.arrival.started);
        Flow::attach(&mut self.up, &mut self.down, meters);
    }
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let Some(result) = self.result else { return };
        self.metrics.record_close(result);
        if let Some(version) = self.endpoint.as_ref().and_then(|endpoint| endpoint.version_metrics.as_ref()) {
            version.record_connection(result);
        }
        let now = clock::now();
        let (was_open, bytes) = (self.up.is_metered(), [self.up.total(), self.down.total()]);
        let ending = Ending { result, reason: self.reason, was_open, bytes, started: self.arrival.started };
        observed::end(self.worker, self.ends(), ending, now);
        self.worker.access_log.borrow_mut().record_tcp(&TcpRecord {
            rule: "",
            is_audited: false,
            at: self.worker.wall_at(now),
            direction: self.arrival.direction,
            listener: self.arrival.listener,
            server_name: self.arrival.server_name,
            service: self.service.as_ref().map_or("", |cluster| &cluster.params.name),
            endpoint: self.endpoint.as_ref().map(|endpoint| &endpoint.address),
            tags: self.endpoint.as_ref().map(|endpoint| &endpoint.tags),
            result: result.as_str(),
            reason: self.reason,
            failed: result.is_failure(),
            bytes_in: self.up.total(),
            bytes_out: self.down.total(),
            duration: now.since(self.arrival.started),
            attempts: self.attempts,
            source: self.arrival.caller.map_or("", Caller::name),
            client: self.arrival.origin.source.ip(),
        });
    }
}

/// Logs a connection that ended with `result` before its service was known.
pub(crate) fn refuse(worker: &Rc<Worker>, arrival: Arrival<'_>, metrics: &TcpMetrics, result: TcpResult) {
    drop(Record::new(worker, arrival, metrics, result));
}

/// Serves one accepted connection until it closes. `cluster` is `None` if there is no matching service. If the future
/// is dropped, the connection is reset, so that neither side takes its data for complete. Returns the connection, and what
/// was read from it, if the client has sent HTTP before the server sent anything.
pub(crate) async fn serve(
    worker: &Rc<Worker>,
    arrival: Arrival<'_>,
    mut stream: Stream,
    cluster: Option<Arc<Cluster>>,
    metrics: &TcpMetrics,
) -> Option<(Stream, Vec<u8>)> {
    // Default result if the connection is dropped.
    let mut record = Record::new(worker, arrival, metrics, TcpResult::Draining);
    record.service = cluster;
    let mut client = ResetGuard::new(&mut stream);
    record.result = forward(&mut record, client.stream).await;
    client.is_orderly = record.result.is_none_or(is_orderly);
    drop(client);
    let (is_http, received) = (record.result.is_none(), std::mem::take(&mut record.received));
    // Logged before the client sees the end.
    drop(record);
    is_http.then_some((stream, received))
}

/// Whether the client may take what it has received for complete.
fn is_orderly(result: TcpResult) -> bool {
    matches!(
        result,
        TcpResult::Closed
            | TcpResult::Idle
            | TcpResult::NoRoute
            | TcpResult::NoHealthyEndpoint
            | TcpResult::UpstreamOverflow
            | TcpResult::UpstreamConnect
    )
}

/// Connects to the service and copies. Returns how the connection ended; `None` if it was not served, because the
/// client uses HTTP.
async fn forward(record: &mut Record<'_>, client: &mut Stream) -> Option<TcpResult> {
    let Record { worker, mut arrival, .. } = *record;
    let generation = worker.policy_changes.generation.get();
    // Without TCP_NODELAY the last small segment waits for the other side's delayed ACK.
    if client.tcp().is_some_and(|stream| stream.set_nodelay(true).is_err()) {
        return Some(TcpResult::DownstreamReset);
    }
    let Some(cluster) = record.service.clone() else { return Some(TcpResult::NoRoute) };
    let _room = match Box::pin(take_slot(worker, &mut arrival, &cluster, client, generation)).await {
        Ok(room) => room,
        Err(ConnectFailure { result, reason }) => {
            record.reason = reason;
            return Some(result);
        }
    };
    let on_attempt = &mut |endpoint: &_| {
        record.attempts += 1;
        record.endpoint = Some(Arc::clone(endpoint));
    };
    let connected =
        connect(worker, &cluster, arrival.selection, (addresses(&arrival, client), client.tcp()), on_attempt)
            .await;
    let (mut connected, admission) = match connected {
        Ok(connected) => connected,
        Err(ConnectFailure { result, reason }) => {
            (record.result, record.reason) = (Some(result), reason);
            if is_later_request(worker, &arrival, client, reason).await {
                return None;
            }
            if let Some(forwarded) = &arrival.forwarded {
                let _ = forwarded.reply(client, ForwardResult::Refused).await;
            }
            return Some(result);
        }
    };
    let mut endpoint = ResetGuard::new(&mut connected);
    if let Some(forwarded) = &arrival.forwarded
        && forwarded.reply(client, ForwardResult::Accepted).await.is_err()
    {
        return Some(TcpResult::DownstreamReset);
    }
    record.on_connected();
    if let (true, Stream::Tcp(silent)) = (arrival.is_silent, &*client) {
        match wait_for_first_bytes(worker, &arrival, silent, endpoint.stream).await {
            Ok(greeting) => {
                let called = arrival.origin.destination.unwrap_or(ServerFirstDestinations::APPLICATION);
                worker.server_first.record(called, greeting.as_deref().unwrap_or_default());
                record.down.prepend(&greeting?);
            }
            Err(error) => {
                tracing::debug!(%error, service = %cluster.params.name, "upstream connection failed");
                drop(admission);
                let is_request = Box::pin(is_request_after_reset(record, &cluster, client)).await;
                return (!is_request).then_some(TcpResult::UpstreamReset);
            }
        }
    }
    // A silent client may have waited for hours.
    if admission.endpoint().live.is_cut_off() {
        record.reason = UNHEALTHY;
        return Some(TcpResult::UpstreamReset);
    }
    record.up.prepend(arrival.early_data);
    let line = worker.pools.for_endpoint(admission.endpoint(), &cluster).lifeline();
    let result = copy(record, client, Tethered::new(&mut *endpoint.stream, line), generation).await;
    endpoint.is_orderly = result.is_none_or(is_orderly);
    result
}

/// Continues [`forward`] when both sides are connected.
async fn copy(
    record: &mut Record<'_>,
    client: &mut Stream,
    mut endpoint: Tethered<&mut Stream>,
    generation: u32,
) -> Option<TcpResult> {
    let Record { worker, arrival, .. } = *record;
    let (mut client, mut screen) = (Tethered::accepted(client), arrival.forbidden.map(Screen::new));
    let is_used = Cell::new(false);
    if let Some(screen) =
        screen.as_mut().filter(|one| one.forbidden() == Forbidden::Requests && !arrival.is_silent)
    {
        let limits = worker.limits.load();
        let reading = Box::pin(Opening::read(&mut client, Some(&mut endpoint), &limits));
        let mut opening = tokio::select! {
            biased;
            read = tokio::time::timeout(arrival.idle_timeout, reading) => match read.unwrap_or(Err(RelayError::Idle)) {
                Ok(opening) => opening,
                Err(error) => return Some(result_of(Err(error), None, record)),
            },
            () = worker.wait_to_close_unused(arrival.direction) => return Some(TcpResult::Closed),
            () = wait_until_denied(worker, generation, &arrival) => return Some(TcpResult::Denied),
        };
        // The fields of a CONNECT reach the application as they are, and must not pass for those of a token or an authorizer.
        let has_own_fields = || !worker.snapshot.peek().inbound.route.reserved_headers.is_empty();
        if opening.start() == Start::Request || (opening.start() == Start::Tunnel && has_own_fields()) {
            record.received = opening.client;
            return None;
        }
        if !opening.pass(screen, arrival.caller) {
            record.reason = filter::report(screen.forbidden());
            return Some(TcpResult::Http);
        }
        record.up.prepend(&opening.client);
        record.down.prepend(&opening.server);
        is_used.set(true);
    }
    let flows = (&mut record.up, &mut record.down);
    let mut filtered = HttpFilter::new(&mut client, screen, &is_used);
    let copied = tokio::select! {
        biased;
        copied = relay(&mut filtered, &mut endpoint, flows, arrival.idle_timeout, &worker.clock) => copied,
        () = count_once_used(worker, arrival.direction, &is_used) => Ok(()),
        () = drained_unused(worker, arrival.direction, &is_used) => Ok(()),
        () = wait_until_denied(worker, generation, &arrival) => return Some(TcpResult::Denied),
    };
    drop(endpoint);
    Some(result_of(copied, filtered.found, record))
}

/// Takes a slot if `cluster` is the local application and has a limit. A sidecar that waits for the result of the connection is
/// told that it was accepted before it waits here, because it would give up.
async fn take_slot(
    worker: &Worker,
    arrival: &mut Arrival<'_>,
    cluster: &Arc<Cluster>,
    client: &mut Stream,
    generation: u32,
) -> Result<Option<impl Sized + use<>>, ConnectFailure> {
    let Some(slots) = cluster.live.slots() else { return Ok(None) };
    let (caller, address) = (arrival.caller, arrival.origin.source.ip());
    let failure = |result| ConnectFailure { result, reason: "" };
    let slot = match slots::try_take(slots, caller, address).await {
        Some(slot) => slot,
        None => {
            if let Some(forwarded) = arrival.forwarded.take() {
                let replied = forwarded.reply(client, ForwardResult::Accepted).await;
                replied.map_err(|_| failure(TcpResult::DownstreamReset))?;
            }
            tokio::select! {
                biased;
                () = wait_until_denied(worker, generation, arrival) => return Err(failure(TcpResult::Denied)),
                slot = slots::wait_for_slot(worker, (cluster, slots), (caller, address), client.tcp()) => slot?,
            }
        }
    };
    let room = pool::make_room(cluster).await;
    if generation != worker.policy_changes.generation.get() && !may_connect(worker, arrival) {
        return Err(failure(TcpResult::Denied));
    }
    Ok(Some((room, slot)))
}

/// Returns how a connection has ended whose relay has returned `copied`.
fn result_of(copied: Result<(), RelayError>, found: Option<Forbidden>, record: &mut Record<'_>) -> TcpResult {
    let peer = record.arrival.origin.source;
    match copied {
        Ok(()) => TcpResult::Closed,
        Err(RelayError::Idle) => TcpResult::Idle,
        Err(error) if error.is_reset_after_close(&record.up, &record.down) => TcpResult::ResetAfterEnd,
        Err(RelayError::Client(_)) if found.is_some() => {
            record.reason = found.map_or("", filter::report);
            tracing::debug!(%peer, "connection rejected: HTTP must not be forwarded to this application as TCP bytes");
            TcpResult::Http
        }
        Err(RelayError::Client(error)) => {
            tracing::debug!(%error, %peer, "client connection failed");
            TcpResult::DownstreamReset
        }
        Err(RelayError::Endpoint(error)) => {
            let endpoint = record.endpoint.as_ref();
            tracing::debug!(%error, service = endpoint.map(|one| &*one.service), "upstream connection failed");
            if endpoint.is_some_and(|one| one.live.is_cut_off()) {
                record.reason = UNHEALTHY;
            }
            TcpResult::UpstreamReset
        }
    }
}

/// Whether a silent application, whose connection has failed for `reason`, goes on to send HTTP. Some clients open
/// connections for later, and their requests may be allowed or have routes.
async fn is_later_request(worker: &Worker, arrival: &Arrival<'_>, client: &Stream, reason: &str) -> bool {
    let (Stream::Tcp(client), Direction::Outbound, true) = (client, arrival.direction, arrival.is_silent)
    else {
        return false;
    };
    if reason != HTTP_ONLY {
        let Some(called) = arrival.origin.destination else { return false };
        if called.port() != 80
            && (reason == DENIED || !routed_service::client_speaks(worker, client, called).await)
        {
            return false;
        }
    }
    let limits = worker.limits.load();
    tokio::select! {
        detected = detect(client, Some(limits.idle_timeout), limits.header_timeout) => {
            detected == DetectedProtocol::Http
        }
        () = worker.wait_for_drain(Direction::Outbound) => false,
    }
}

/// Like [`is_later_request`], when an unused connection was reset. A sidecar does that when its rules begin to allow only
/// requests, which a second connection finds out. It goes to the same endpoint, because others may not have the rules yet.
async fn is_request_after_reset(record: &Record<'_>, cluster: &Arc<Cluster>, client: &Stream) -> bool {
    let Record { worker, arrival, .. } = *record;
    if arrival.direction == Direction::Inbound || !record.ends().is_mutual {
        return false;
    }
    let Some(endpoint) = &record.endpoint else { return false };
    let header = proxy_header(cluster, addresses(&arrival, client));
    let pool = worker.pools.for_endpoint(endpoint, cluster);
    let failure = pool.dial_with(cluster, Alpn::Bytes, cluster.params.connect_timeout, &header).await.err();
    drop(pool);
    failure.is_some_and(|failure| failure.reason == HTTP_ONLY)
        && is_later_request(worker, &arrival, client, HTTP_ONLY).await
}

/// Waits for the first data. Returns what the endpoint has sent, or `None` if the client uses HTTP.
async fn wait_for_first_bytes(
    worker: &Worker,
    arrival: &Arrival<'_>,
    client: &TcpStream,
    endpoint: &mut Stream,
) -> io::Result<Option<Vec<u8>>> {
    let first = first_sender(client, endpoint);
    match tokio::time::timeout(arrival.idle_timeout, first).await {
        Ok(FirstSender::Endpoint(greeting)) => Ok(Some(greeting)),
        Ok(FirstSender::Reset(error)) => Err(error),
        Ok(FirstSender::Client(settings)) => {
            let header_timeout = worker.limits.peek().header_timeout;
            Ok((detect(client, None, header_timeout).await != DetectedProtocol::Http).then_some(settings))
        }
        Err(_) => Ok(Some(Vec::new())),
    }
}

/// Completes when clients are asked to close, if the connection was not used until then: some clients open connections
/// for later.
async fn drained_unused(worker: &Worker, side: Direction, is_used: &Cell<bool>) {
    worker.wait_to_close_unused(side).await;
    if is_used.get() {
        std::future::pending::<()>().await;
    }
}

/// Counts the connection as a byte stream once it has carried something. Never completes. Poll it after the relay, which sets
/// `is_used` and wakes nobody.
async fn count_once_used(worker: &Worker, side: Direction, is_used: &Cell<bool>) {
    poll_fn(|_| if is_used.get() { Poll::Ready(()) } else { Poll::Pending }).await;
    let _stream = worker.clients.enter_stream(side);
    std::future::pending::<()>().await;
}

/// Completes when the caller of an inbound connection is no longer authorized.
async fn wait_until_denied(worker: &Worker, generation: u32, arrival: &Arrival<'_>) {
    let Some(abort) = arrival.abort else { return std::future::pending().await };
    worker.policy_changes.wait_until_denied(generation, || may_connect(worker, arrival), abort).await;
}

/// Whether the current rules allow an inbound connection to the application. Counts and logs the decision.
pub(crate) fn may_connect(worker: &Worker, arrival: &Arrival<'_>) -> bool {
    let application = &worker.snapshot.load().inbound;
    let port = application.port_for(arrival.called_port);
    worker.authz.may_connect(&application.authz, arrival.caller.map(|caller| &caller.id), port)
}

/// Returns both addresses of the client's connection.
fn addresses(arrival: &Arrival<'_>, client: &Stream) -> Addresses {
    let Origin { source, destination } = arrival.origin;
    // The address that the client connected to, unless a PROXY header has another one. If the socket has no address, it
    // is already closed, and the value does not matter.
    let local = || client.tcp().and_then(|client| client.local_addr().ok());
    Addresses { source, destination: destination.or_else(local).unwrap_or(source) }
}

/// Resets a stream on drop, unless it was closed properly: data that ends early must not look complete.
struct ResetGuard<'a> {
    stream: &'a mut Stream,
    is_orderly: bool,
}

impl<'a> ResetGuard<'a> {
    fn new(stream: &'a mut Stream) -> Self {
        Self { stream, is_orderly: false }
    }
}

impl Drop for ResetGuard<'_> {
    fn drop(&mut self) {
        if !self.is_orderly {
            // Only fails if the socket is already closed.
            let _ = self.stream.reset_on_close();
        }
    }
}

/// Connecting to the service failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectFailure {
    pub(crate) result: TcpResult,
    /// Error of the last endpoint; empty if none was tried.
    pub(crate) reason: &'static str,
}
