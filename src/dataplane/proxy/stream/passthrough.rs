//! Forwards redirected connections as bytes to their original destination, through the sidecar there if it has one
//! (proxy/upstream/sidecar_tunnel.rs). A connection that turns out to use HTTP is routed instead. proxy/stream/tcp copies the
//! bytes.

mod first_bytes;
mod forwarded;
mod hosts;

use std::{cell::Cell, io, net::SocketAddr, pin::pin, rc::Rc, sync::Arc, time::Duration};

use tokio::net::TcpStream;

use self::hosts::{Admission, Speaker};
pub(crate) use self::{
    first_bytes::{FirstBytes, sniff},
    forwarded::serve_forwarded,
};
use super::tcp::{FirstSender, Flow, HttpFilter, RelayError, first_sender, relay, report, screen::Screen};
use super::{observed, routed_service};
use crate::{
    context::{
        Worker,
        caller_address::CallerAddress,
        intercepted::{CalledPort, Intercepted},
        last_pods::{self, LastPods},
        security::Caller,
    },
    message::{error, lifeline::Tethered},
    upstream::{
        gauge::GaugeGuard,
        prepared::{self, Key},
        program,
        sidecar_tunnel::{self, ForwardError, ForwardOutcome, ForwardResult},
    },
};
use outrigger_journal::{Ending, Ends};
use outrigger_net::{DialError, Stream};
use outrigger_rt::{Phase, clock};
use outrigger_snapshot::{Onward, Passthrough, Sidecar, listeners::ListenersParams};
use outrigger_telemetry::{
    access_log::TcpRecord,
    metrics::{PassthroughMetrics, PassthroughResult, TcpResult},
};
use outrigger_types::{Direction, EndpointAddress, Mono};

/// Connect timeout: at least as long as programs usually wait. A lost SYN is sent again after 1, 3 and 7 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a silent client may take to send its server name before the views show the connection without one.
const NAMING_DELAY: Duration = Duration::from_millis(500);
/// Service name of these connections in the access log.
const SERVICE: &str = "passthrough";

/// The default port of URLs. Clients use it for service names, whatever port the service listens on.
pub(crate) const DEFAULT_HTTP_PORT: u16 = 80;

/// A connection to forward as bytes.
pub(crate) struct PassthroughPlan {
    pub(crate) intercepted: Intercepted,
    pub(crate) side: Direction,
    pub(crate) metrics: Arc<PassthroughMetrics>,
    /// Sidecars of the destination machine.
    pub(crate) sidecars: Vec<Arc<Sidecar>>,
    /// Whether the client has sent nothing yet, so that it may still send HTTP.
    pub(crate) is_silent: bool,
    /// The name that the client has asked its HTTP proxy for; empty if there is none.
    pub(crate) host: String,
}

impl PassthroughPlan {
    /// Creates the plan for a port of this machine.
    pub(crate) fn inbound(
        destination: SocketAddr,
        client: SocketAddr,
        metrics: &Arc<PassthroughMetrics>,
    ) -> Self {
        let (intercepted, metrics) =
            (Intercepted::new(destination, client, CalledPort::Other), Arc::clone(metrics));
        Self {
            intercepted,
            side: Direction::Inbound,
            metrics,
            sidecars: Vec::new(),
            is_silent: false,
            host: String::new(),
        }
    }

    /// Creates the plan for a connection of a local program.
    pub(crate) fn outbound(intercepted: Intercepted, passthrough: &Passthrough) -> Self {
        let sidecars = passthrough.sidecars.in_front_of(intercepted.destination).to_vec();
        let metrics = Arc::clone(&passthrough.outbound.metrics);
        Self {
            intercepted,
            side: Direction::Outbound,
            metrics,
            sidecars,
            is_silent: false,
            host: String::new(),
        }
    }

    fn onward(&self) -> Onward {
        let Intercepted { destination, client, source, .. } = self.intercepted;
        Onward { sidecars: self.sidecars.clone(), client, source, destination }
    }

    /// Whether the port was taken for that of another program, and the sidecar there has just said that it is its application's.
    fn has_application_moved(&self) -> bool {
        let is_application = |sidecar: &Arc<Sidecar>| {
            let ports = sidecar.live.accepted_ports(clock::now());
            ports.is_some_and(|ports| ports.is_application(self.intercepted.destination.port()))
        };
        !self.intercepted.is_routed() && self.sidecars.iter().any(is_application)
    }
}

/// Data for the log and the metrics, written on drop.
struct Record<'a> {
    worker: &'a Worker,
    plan: &'a PassthroughPlan,
    /// The verified caller, if there is one.
    caller: Option<&'a Caller>,
    /// The original destination, or the address of `host` that takes its place.
    address: SocketAddr,
    /// The same as text. Only `set_address` changes them.
    endpoint: String,
    /// The name that the client has sent; empty if there is none.
    host: String,
    /// Whether `host` is from a ClientHello that was only read for the log.
    has_server_name: bool,
    /// The fingerprint of the list of allowed hosts that has judged `host`.
    judged_by: Option<u64>,
    /// Whether the client has started like TLS, without a readable name.
    is_unreadable: bool,
    /// What denies the connection, and whether audit mode lets it go on.
    rule: &'static str,
    is_audited: bool,
    /// The service at the other end, and whether the connection to it has mutual TLS. Known after connecting.
    peer: Option<(&'a str, bool)>,
    started: Mono,
    up: Flow,
    down: Flow,
    /// `None` if the connection turned out to be HTTP.
    result: Option<TcpResult>,
    /// Why forwarding failed.
    reason: &'static str,
    open: Option<GaugeGuard>,
}

impl<'a> Record<'a> {
    fn new(worker: &'a Worker, plan: &'a PassthroughPlan, caller: Option<&'a Caller>) -> Self {
        // Default result if the connection is dropped.
        Self {
            worker,
            plan,
            caller,
            address: plan.intercepted.destination,
            endpoint: plan.intercepted.destination.to_string(),
            host: plan.host.clone(),
            has_server_name: false,
            judged_by: None,
            is_unreadable: false,
            rule: "",
            is_audited: false,
            peer: None,
            started: clock::now(),
            up: Flow::new(plan.metrics.received()),
            down: Flow::new(plan.metrics.sent()),
            result: Some(TcpResult::Draining),
            reason: "",
            open: None,
        }
    }

    fn ends(&mut self) -> Ends<'_> {
        let (worker, plan, caller) = (self.worker, self.plan, self.caller);
        let (direction, destination) = (plan.side, plan.intercepted.destination);
        let (peer, is_mutual) = *self.peer.get_or_insert_with(|| match direction {
            Direction::Inbound => (observed::caller_name(worker, caller), caller.is_some()),
            Direction::Outbound => observed::called_service(&plan.sidecars, destination),
        });
        let host = if peer == observed::OUTSIDE { &*self.host } else { "" };
        Ends {
            direction,
            peer,
            host,
            port: destination.port(),
            endpoint: &self.endpoint,
            is_mutual,
            tunnel: None,
        }
    }

    fn set_address(&mut self, address: SocketAddr) {
        (self.address, self.endpoint) = (address, address.to_string());
    }

    /// Counts the connection as open in the metrics.
    fn on_connected(&mut self) {
        self.plan.metrics.record_result(PassthroughResult::Ok);
        self.open = Some(GaugeGuard::new(self.plan.metrics.open()));
    }

    /// Shows the connection as open in the views, under the name that it has now. Only the first call counts.
    fn show(&mut self) {
        if !self.up.is_metered() {
            let (worker, started) = (self.worker, self.started);
            let meters = observed::open(worker, self.ends(), started);
            Flow::attach(&mut self.up, &mut self.down, meters);
        }
    }

    fn on_connect_error(&mut self, error: &DialError) {
        self.plan.metrics.record_result(match error {
            DialError::Refused(_) => PassthroughResult::Refused,
            DialError::TimedOut(_) => PassthroughResult::Timeout,
        });
        self.result = Some(TcpResult::UpstreamConnect);
        self.reason = error::connect_failure_reason(error);
        let destination = self.plan.intercepted.destination;
        tracing::debug!(%destination, %error, "cannot forward redirected connection");
    }
}

impl Drop for Record<'_> {
    fn drop(&mut self) {
        let Some(result) = self.result else { return };
        let now = clock::now();
        let (was_open, bytes) = (self.up.is_metered(), [self.up.total(), self.down.total()]);
        let ending = Ending { result, reason: self.reason, was_open, bytes, started: self.started };
        observed::end(self.worker, self.ends(), ending, now);
        self.worker.access_log.borrow_mut().record_tcp(&TcpRecord {
            at: self.worker.wall_at(now),
            direction: self.plan.side,
            listener: self.plan.side.as_str(),
            server_name: &self.host,
            service: SERVICE,
            endpoint: Some(&EndpointAddress::Tcp(self.address)),
            tags: None,
            result: result.as_str(),
            reason: self.reason,
            failed: result.is_failure(),
            bytes_in: self.up.total(),
            bytes_out: self.down.total(),
            duration: now.since(self.started),
            attempts: 1,
            source: self.caller.map_or("", Caller::name),
            client: self.plan.intercepted.client.ip(),
            rule: self.rule,
            is_audited: self.is_audited,
        });
    }
}

/// Connects `client` as described by `plan`, and copies until both sides have finished or the idle timeout expires. The
/// connection continues while the process drains, and is closed at the drain deadline. A connection that cannot be made
/// or that ends early is reset on both sides, so that it does not look complete.
///
/// Returns the connection if the client was silent and then sent HTTP before the server sent anything. `last_pods` then has a pod
/// of its Kubernetes Service, which may have lost them all by that time.
pub(crate) async fn run(
    worker: &Worker,
    limits: &ListenersParams,
    client: TcpStream,
    plan: &PassthroughPlan,
    last_pods: &LastPods,
) -> Option<TcpStream> {
    if plan.is_silent {
        last_pods.update_for(&plan.intercepted, &worker.snapshot.peek(), &worker.pod_watch);
    }
    let generation = worker.policy_changes.generation.get();
    let mut record = Record::new(worker, plan, None);
    match Box::pin(connect(&mut record, limits, &client)).await {
        Ok(upstream) => {
            last_pods.keep_only_sidecars();
            let (proving, denied) = (
                sidecar_tunnel::present_certificate_loop(
                    &plan.sidecars,
                    plan.intercepted.source,
                    worker.pools.handshakes(),
                ),
                record.until_denied(generation),
            );
            let abort = async {
                tokio::select! {
                    () = proving => {}
                    () = denied => {}
                }
            };
            relay_until(limits, (Stream::Tcp(client), upstream), None, &mut record, abort).await;
        }
        Err(NotRelayed::Http) => {
            record.result = None;
            return Some(client);
        }
        // If the reset fails, the connection is already gone.
        Err(NotRelayed::Failed) => drop(Stream::Tcp(client).reset_on_close()),
        Err(NotRelayed::Idle) => record.result = Some(TcpResult::Idle),
    }
    None
}

/// Why the bytes of a connection are not copied.
enum NotRelayed {
    /// The client was silent, and has then sent HTTP.
    Http,
    /// It is denied or has failed, as its record says.
    Failed,
    /// Neither side has sent anything.
    Idle,
}

/// Returns the connection to the destination, as soon as it is certain that `client` may send bytes there.
async fn connect(
    record: &mut Record<'_>,
    limits: &ListenersParams,
    client: &TcpStream,
) -> Result<Stream, NotRelayed> {
    let (worker, plan) = (record.worker, record.plan);
    let is_early = match record.admit(limits, client).await {
        Admission::Connect => false,
        Admission::ConnectEarly => true,
        Admission::Http => return Err(NotRelayed::Http),
        Admission::Denied => return Err(NotRelayed::Failed),
    };
    let caller = (plan.side == Direction::Inbound).then(|| CallerAddress::of(limits, client)).flatten();
    let mut dialing = pin!(dial(worker, plan, record.address, caller));
    let dialed = tokio::select! {
        biased;
        dialed = &mut dialing => dialed,
        () = wait_readable(client), if is_early => {
            if is_http(worker, plan, client, limits.header_timeout).await {
                return Err(NotRelayed::Http);
            }
            dialing.await
        }
    };
    let has_moved = plan.has_application_moved();
    if has_moved {
        plan.intercepted.mark_as_service();
    }
    let is_silent = is_early || has_moved;
    let upstream = match dialed {
        Ok(upstream) => upstream,
        Err(error) => {
            let may_be_http = record.address.port() == DEFAULT_HTTP_PORT
                || matches!(error, ForwardError::Refused(ForwardResult::HttpOnly));
            // The destination may not exist if service names resolve to it: the requests are routed elsewhere.
            if is_silent
                && (may_be_http || routed_service::client_speaks(worker, client, record.address).await)
                && is_later_request(record, limits, client).await
            {
                return Err(NotRelayed::Http);
            }
            record.read_name(client).await;
            record.on_connect_error(&error.into_dial());
            return Err(NotRelayed::Failed);
        }
    };
    record.on_connected();
    if is_silent {
        return wait_for_first_bytes(record, limits, client, upstream).await;
    }
    record.read_name(client).await;
    record.show();
    Ok(upstream)
}

/// Whether a silent `client` goes on to send HTTP.
async fn is_later_request(record: &Record<'_>, limits: &ListenersParams, client: &TcpStream) -> bool {
    wait_for_data(record.worker, limits.tcp_idle_timeout, wait_readable(client)).await.is_some()
        && is_http(record.worker, record.plan, client, limits.header_timeout).await
}

/// Continues [`connect`] for a client that was silent when `upstream` was opened.
async fn wait_for_first_bytes(
    record: &mut Record<'_>,
    limits: &ListenersParams,
    client: &TcpStream,
    mut upstream: Stream,
) -> Result<Stream, NotRelayed> {
    let (worker, plan, destination) = (record.worker, record.plan, record.address);
    let first = {
        let mut waiting =
            pin!(wait_for_data(worker, limits.tcp_idle_timeout, first_sender(client, &mut upstream)));
        let patience = if plan.sidecars.is_empty() { NAMING_DELAY } else { Duration::ZERO };
        if let Ok(first) = tokio::time::timeout(patience, &mut waiting).await {
            first
        } else {
            record.show();
            waiting.await
        }
    };
    let (speaker, mut early_data) = match first {
        Some(FirstSender::Client(settings)) if is_http(worker, plan, client, limits.header_timeout).await => {
            worker.server_first.record(destination, b"");
            // If no pod is known, only `upstream` still leads to one. It is of no use once its SETTINGS have been read.
            if settings.is_empty() && last_pods::has_lost_service(&plan.intercepted, &worker.snapshot.peek())
            {
                prepared::keep(Key::Direct { client: plan.intercepted.client, destination }, upstream);
            }
            return Err(NotRelayed::Http);
        }
        Some(FirstSender::Client(settings)) => (Speaker::Client, settings),
        Some(FirstSender::Endpoint(bytes)) => {
            worker.server_first.record(destination, &bytes);
            (Speaker::Other, bytes)
        }
        Some(FirstSender::Reset(error)) => {
            // A sidecar resets byte streams when its rules begin to allow only requests. A second connection finds that out.
            // It also resets them if the port is closed, which counts like a refusal in `connect`.
            let may_be_http = destination.port() == DEFAULT_HTTP_PORT
                || !plan.sidecars.is_empty()
                    && matches!(
                        Box::pin(dial(worker, plan, destination, None)).await,
                        Err(ForwardError::Refused(ForwardResult::HttpOnly))
                    );
            if may_be_http && is_later_request(record, limits, client).await {
                return Err(NotRelayed::Http);
            }
            tracing::debug!(%destination, %error, "redirected connection failed");
            record.show();
            record.result = Some(TcpResult::UpstreamReset);
            return Err(NotRelayed::Failed);
        }
        None => {
            record.show();
            return Err(NotRelayed::Idle);
        }
    };
    if !record.judge(limits, client, speaker).await {
        return Err(NotRelayed::Failed);
    }
    if record.address != destination {
        early_data.clear();
        upstream = Box::pin(dial(worker, plan, record.address, None)).await.map_err(|error| {
            record.on_connect_error(&error.into_dial());
            NotRelayed::Failed
        })?;
    }
    record.show();
    record.down.prepend(&early_data);
    Ok(upstream)
}

/// Copies until the connection closes, the drain deadline is reached, or `abort` is notified.
async fn relay_until(
    limits: &ListenersParams,
    (client, upstream): (Stream, Stream),
    screen: Option<Screen>,
    record: &mut Record<'_>,
    abort: impl Future<Output = ()>,
) {
    let mut client = Tethered::accepted(client);
    let mut upstream = Tethered::new(upstream, Rc::default());
    let mut drain = record.worker.drain.clone();
    let clock = &record.worker.clock;
    let _stream = record.worker.clients.enter_stream(record.ends().direction);
    let flows = (&mut record.up, &mut record.down);
    let is_used = Cell::default();
    let mut filtered = HttpFilter::new(&mut client, screen, &is_used);
    let copied = tokio::select! {
        copied = relay(&mut filtered, &mut upstream, flows, limits.tcp_idle_timeout, clock) => Some(copied),
        () = drain.reached(Phase::Stopped) => None,
        () = abort => {
            record.result = Some(TcpResult::Denied);
            None
        }
    };
    match &copied {
        Some(Ok(())) => record.result = Some(TcpResult::Closed),
        Some(Err(RelayError::Idle)) => record.result = Some(TcpResult::Idle),
        Some(Err(RelayError::Client(_))) if filtered.found.is_some() => {
            (record.result, record.reason) = (Some(TcpResult::Http), filtered.found.map_or("", report));
        }
        Some(Err(RelayError::Client(_))) => record.result = Some(TcpResult::DownstreamReset),
        Some(Err(RelayError::Endpoint(_))) => record.result = Some(TcpResult::UpstreamReset),
        None => {}
    }
    if !matches!(copied, Some(Ok(()) | Err(RelayError::Idle))) {
        let destination = record.plan.intercepted.destination;
        let outcome = match &copied {
            Some(Err(RelayError::Client(error))) => format!("client: {error}"),
            Some(Err(RelayError::Endpoint(error))) => format!("destination: {error}"),
            Some(Ok(()) | Err(RelayError::Idle)) | None => "ended by the sidecar".to_owned(),
        };
        tracing::debug!(%destination, outcome, "redirected connection failed");
        let _ = (client.stream().reset_on_close(), upstream.stream().reset_on_close());
    }
}

/// Finds out whether the destination of `plan` accepts connections, and keeps what it opens for that. Cancel-safe.
///
/// # Errors
/// Why the client could not have connected by itself.
pub(crate) async fn prepare(worker: &Worker, plan: &PassthroughPlan) -> Result<(), DialError> {
    let Intercepted { destination, client, source, .. } = plan.intercepted;
    if !sidecar_tunnel::check(&plan.onward(), worker.pools.handshakes(), CONNECT_TIMEOUT).await? {
        let stream = prepared::take_or_dial((client, source), destination, CONNECT_TIMEOUT).await?;
        prepared::keep(Key::Direct { client, destination }, stream);
    }
    Ok(())
}

/// Counts and logs a connection that has failed in [`prepare`].
pub(crate) fn record_unreached(worker: &Worker, plan: &PassthroughPlan, error: &DialError) {
    Record::new(worker, plan, None).on_connect_error(error);
}

/// `caller` is set if a server of this machine gets the connection from that address.
async fn dial(
    worker: &Worker,
    plan: &PassthroughPlan,
    destination: SocketAddr,
    caller: Option<CallerAddress>,
) -> Result<Stream, ForwardError> {
    let Intercepted { client, source, .. } = plan.intercepted;
    if plan.side == Direction::Inbound {
        let addresses = caller.map(|caller| (caller.address, caller.called));
        return Ok(program::dial(destination, addresses, CONNECT_TIMEOUT).await?);
    }
    if !plan.sidecars.is_empty() {
        let reached =
            sidecar_tunnel::connect(&plan.onward(), false, worker.pools.handshakes(), CONNECT_TIMEOUT)
                .await?;
        if let ForwardOutcome::Connected(stream) = reached {
            return Ok(stream);
        }
    }
    Ok(prepared::take_or_dial((client, source), destination, CONNECT_TIMEOUT).await?)
}

/// Result of waiting for the first data; `None` if there is none within the idle timeout, or before clients are asked
/// to close.
async fn wait_for_data<T>(
    worker: &Worker,
    idle_timeout: Duration,
    waiting: impl Future<Output = T>,
) -> Option<T> {
    tokio::select! {
        waited = tokio::time::timeout(idle_timeout, waiting) => waited.ok(),
        () = worker.wait_to_close_unused(Direction::Outbound) => None,
    }
}

/// Waits until the client has sent data or closed the connection.
async fn wait_readable(client: &TcpStream) {
    let _: io::Result<usize> = client.peek(&mut [0]).await;
}

/// Waits for data from `client`; returns whether it is HTTP that a route may match.
async fn is_http(
    worker: &Worker,
    plan: &PassthroughPlan,
    client: &TcpStream,
    header_timeout: Duration,
) -> bool {
    let first_bytes = sniff(client, &worker.snapshot.load(), None, header_timeout).await;
    if first_bytes == FirstBytes::RoutedProxy {
        plan.intercepted.mark_as_proxy();
    }
    matches!(first_bytes, FirstBytes::Http | FirstBytes::RoutedProxy)
}
