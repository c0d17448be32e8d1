//! The record of one request, which is written to metrics, access log, spans and journal exactly once, when the request ends.

pub(crate) mod attempt_outcome;
pub(super) mod decision_log;
mod field_copy;
pub(crate) mod forwarded;
mod journal;
pub(crate) mod permit;
mod queued;
mod spans;

use std::{borrow::Cow, rc::Rc, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, Version, header, request};
use http_body::Frame;

pub(super) use self::decision_log::Choice;
use self::{
    forwarded::ClientOrigin, journal::Trail, permit::AuthorizedRequest, queued::Queued, spans::Spans,
};
use crate::{
    context::{Downstream, pressure::Admitted},
    message::{
        body::Upload,
        framing::{ActiveRequest, RejectedHead},
    },
    upstream::attempt::UpstreamResponse,
};
use outrigger_identity::jwt::Verified;
use outrigger_policy::{
    classify::GRPC_STATUS,
    egress::is_host_name,
    route::{host_without_port, normalise_host},
};
use outrigger_rt::clock;
use outrigger_snapshot::{ActiveRequest as ActiveRequestOf, Cluster, Endpoint, Route};
use outrigger_telemetry::{
    access_log::{AccessRecord, CapturedHeaders, Failure, MessageKind},
    metrics::{HttpMetrics, InFlight, RequestOutcome, RetryReason, VersionRequests, VersionResult},
    request_id::{self, REQUEST_ID, RequestId},
    trace::{NextHop, TraceId, TraceParams},
};
use outrigger_types::{Claims, Flag, GrpcStatus, Hop, Mono};

/// One request from its head to its end. Dropping it writes the record. If the request was neither completed nor failed
/// by then, its client has disconnected.
pub(crate) struct RequestRecord {
    pub(super) downstream: Rc<Downstream>,
    /// Who has sent the request, also from behind trusted proxies.
    pub(super) client: ClientOrigin,
    /// The request's state on its connection.
    pub(super) active: ActiveRequest,
    pub(super) started: Mono,
    pub(super) method: Method,
    target: Uri,
    version: Version,
    pub(super) grpc: bool,
    pub(super) authority: Option<HeaderValue>,
    request_id: Option<RequestId>,
    trace: Option<TraceId>,
    /// Spans; `None` if they are not exported.
    spans: Option<Box<Spans>>,
    route: Option<Arc<Route>>,
    pub(super) service: Option<Arc<str>>,
    endpoint: Option<Arc<Endpoint>>,
    metrics: Option<InFlight>,
    /// The counters of a canary by tags, and the version that the request went to.
    pub(super) canary: Option<(Arc<VersionRequests>, outrigger_snapshot::Version)>,
    /// Its slot in the service's request limit, which it keeps until it ends.
    pub(super) service_permit: Option<ActiveRequestOf>,
    pub(super) admitted: Admitted,
    /// The verified token that it was sent with.
    pub(super) verified: Option<Arc<Verified>>,
    /// Its header fields before they were cleaned, until it is authorized; see `authorize::keep_sent_headers`.
    pub(super) sent_headers: Option<Box<HeaderMap>>,
    /// What it was authorized for, for another check if the rules change.
    pub(super) permit: Option<AuthorizedRequest>,
    /// Authorization rule or other reason that denied it, also in audit mode.
    pub(super) rule: Option<Arc<str>>,
    /// Whether it continues only because of audit mode.
    pub(super) is_audited: bool,
    /// Readable parts of a request that was rejected as malformed.
    rejected_head: Option<Box<RejectedHead>>,
    /// Request and response headers for the access log.
    headers: Option<Box<CapturedHeaders>>,
    /// Progress of its body, if it has one.
    pub(super) upload: Option<Rc<Upload>>,
    /// Status that the client gets.
    pub(super) status: u16,
    pub(super) grpc_status: Option<GrpcStatus>,
    flag: Flag,
    /// Failure reason, more detailed than the flag; empty if there is none.
    reason: &'static str,
    /// Failure reported by the endpoint's sidecar.
    reported: Option<Flag>,
    /// Whether that was a full quota for idempotency keys.
    is_store_full: bool,
    /// Whether the response was completed or has failed.
    pub(super) finished: bool,
    /// Whether the attempt has failed after the head of its response.
    pub(super) has_broken_off: bool,
    /// Whether this sidecar has declined it, so that nothing is written.
    is_muted: bool,
    attempts: u32,
    queued: Queued,
    pub(super) trail: Trail,
    pub(super) sent_bytes: u64,
    /// Bytes from the client in the tunnel that the request became.
    tunnelled_bytes: u64,
    /// When the request was passed to the endpoint's connection.
    request_sent_at: Option<Mono>,
    /// When the response head was received.
    head_received_at: Option<Mono>,
    /// When the response head was passed to the client's connection.
    pub(super) head_sent_at: Option<Mono>,
}

impl RequestRecord {
    /// Starts the record of the request with this head, and counts it as active on its connection.
    pub(crate) fn begin(downstream: Rc<Downstream>, head: &request::Parts, started: Mono) -> Box<Self> {
        let mut headers = downstream.worker.access_log.borrow().header_storage();
        if let Some(captured) = &mut headers {
            downstream.worker.access_log.borrow().capture_headers(
                captured,
                MessageKind::Request,
                &head.headers,
            );
        }
        Box::new(Self {
            client: ClientOrigin::of(&downstream, &head.headers),
            active: downstream.state.begin_request(),
            downstream,
            started,
            method: head.method.clone(),
            target: head.uri.clone(),
            version: head.version,
            // On CONNECT, the status 200 that gRPC requires for errors would open a tunnel.
            grpc: head.method != Method::CONNECT && is_grpc(&head.headers),
            authority: None,
            request_id: None,
            trace: None,
            spans: None,
            route: None,
            service: None,
            endpoint: None,
            metrics: None,
            canary: None,
            service_permit: None,
            admitted: Admitted::default(),
            verified: None,
            sent_headers: None,
            permit: None,
            rule: None,
            is_audited: false,
            rejected_head: None,
            headers,
            upload: None,
            status: 0,
            grpc_status: None,
            flag: Flag::None,
            reason: "",
            reported: None,
            is_store_full: false,
            finished: false,
            has_broken_off: false,
            is_muted: false,
            attempts: 0,
            queued: Queued::default(),
            trail: Trail::default(),
            sent_bytes: 0,
            tunnelled_bytes: 0,
            request_sent_at: None,
            head_received_at: None,
            head_sent_at: None,
        })
    }

    pub(crate) fn is_http1(&self) -> bool {
        self.version <= Version::HTTP_11
    }

    pub(crate) fn request_id(&self) -> Option<&[u8]> {
        self.request_id.as_ref().map(RequestId::as_bytes)
    }

    /// Returns the request ID for the log.
    pub(crate) fn request_id_str(&self) -> &str {
        self.request_id().and_then(|id| std::str::from_utf8(id).ok()).unwrap_or_default()
    }

    /// Whether the client is told of an error, whoever is at fault.
    fn has_error_status(&self) -> bool {
        self.status >= 400 || self.grpc_status.is_some_and(|status| status.code() != 0)
    }

    /// Gives a response with an error the ID by which `outrigger explain` finds it. An application's own ID stays, and
    /// finds it as well.
    pub(crate) fn add_id_if_failed(&mut self, headers: &mut HeaderMap) {
        if !self.has_error_status() {
            return;
        }
        let Some(id) = self.request_id() else { return };
        match headers.get(REQUEST_ID) {
            Some(own) if own.as_bytes() != id => self.trail.set_response_id(own),
            Some(_) => {}
            None => headers.extend(HeaderValue::from_bytes(id).ok().map(|id| (REQUEST_ID, id))),
        }
    }

    pub(crate) fn route_name(&self) -> &str {
        self.route.as_ref().map_or("", |route| &route.name)
    }

    /// Gives the request an ID and a trace context, and adds both to `headers`.
    pub(crate) fn identify(&mut self, headers: &mut HeaderMap, tracing: &TraceParams) {
        let worker = &self.downstream.worker;
        let rng = &mut *worker.rng.borrow_mut();
        let id = self.request_id.insert(request_id::ensure(headers, worker.wall_at(self.started), rng));
        if !tracing.sends_request_id {
            request_id::withhold(headers, id, self.downstream.side);
        }
        (self.trace, self.spans) = spans::join_trace(headers, id, tracing, rng);
    }

    /// Records a request that was rejected before it was parsed completely.
    pub(crate) fn set_rejected_head(&mut self, head: Box<RejectedHead>) {
        if let Ok(method) = Method::from_bytes(head.method.as_bytes()) {
            self.method = method;
        }
        self.rejected_head = Some(head);
        // These headers belong to the placeholder request, not to the client.
        self.headers = None;
    }

    /// Copies the response headers for the access log.
    pub(crate) fn capture_response_headers(&mut self, headers: &HeaderMap) {
        if let Some(captured) = &mut self.headers {
            self.downstream.worker.access_log.borrow().capture_headers(
                captured,
                MessageKind::Response,
                headers,
            );
        }
    }

    pub(crate) fn on_retry(&mut self, reason: RetryReason) {
        if let Some(metrics) = &self.metrics {
            metrics.record_retry(reason);
        }
        if let Some(spans) = &mut self.spans {
            spans.on_retry(reason);
        }
    }

    /// Assigns the request to these metrics.
    pub(crate) fn set_metrics(&mut self, metrics: &Arc<HttpMetrics>) {
        self.metrics = Some(metrics.begin_request());
    }

    pub(crate) fn set_route(&mut self, route: &Arc<Route>, service: Option<&Arc<str>>) {
        self.route = Some(Arc::clone(route));
        self.service = service.cloned();
        decision_log::route_chosen(self, self.service.as_deref().unwrap_or_default());
    }

    /// Records that the request has waited for a slot or a first instance. That time is neither overhead nor work.
    pub(crate) fn add_wait(&mut self, began: Mono, ended: Mono) {
        self.queued.add(began, ended);
    }

    /// Records that this sidecar has declined the request (ADR 0085). Dropping the record then writes nothing, because the
    /// request is recorded where it runs.
    pub(crate) fn mute(&mut self) {
        self.is_muted = true;
    }

    /// Records that an attempt at `endpoint` starts `now`. Returns the trace context for it.
    pub(crate) fn begin_attempt(
        &mut self,
        cluster: &Cluster,
        endpoint: &Arc<Endpoint>,
        now: Mono,
    ) -> Option<NextHop> {
        self.attempts += 1;
        let previous = self.endpoint.replace(Arc::clone(endpoint));
        self.trail.begin_attempt(previous.as_deref(), now);
        self.trail.is_mutual = cluster.tls.is_mutual(&endpoint.address);
        let spans = self.spans.as_mut()?;
        Some(spans.begin(previous, now, &mut self.downstream.worker.rng.borrow_mut()))
    }

    /// Takes back the current attempt, which the sidecar of its endpoint has declined.
    pub(crate) fn forget_attempt(&mut self) {
        self.attempts = self.attempts.saturating_sub(1);
        self.endpoint = None;
        if let Some(spans) = &mut self.spans {
            spans.forget_attempt();
        }
    }

    /// Records the response to an attempt at `endpoint`.
    pub(crate) fn on_response(&mut self, endpoint: &Arc<Endpoint>, upstream: &UpstreamResponse) {
        if !self.endpoint.as_ref().is_some_and(|known| Arc::ptr_eq(known, endpoint)) {
            let later = self.endpoint.replace(Arc::clone(endpoint));
            self.trail.select_earlier_attempt(later.as_deref());
            if let Some(spans) = &mut self.spans {
                spans.select_earlier_attempt(later);
            }
        }
        self.request_sent_at = Some(upstream.request_sent_at);
        self.head_received_at = Some(upstream.head_received_at);
        self.status = upstream.response.status().as_u16();
        (self.reported, self.is_store_full) = (None, false);
        if self.grpc || !upstream.response.status().is_success() {
            self.note_reported_failure(upstream);
        }
    }

    /// Records failures that a response reports: the status of a gRPC call, and the reason from the endpoint's sidecar.
    fn note_reported_failure(&mut self, upstream: &UpstreamResponse) {
        let headers = upstream.response.headers();
        self.grpc_status =
            headers.get(GRPC_STATUS).filter(|_| self.grpc).map(|code| GrpcStatus::parse(code.as_bytes()));
        let may_be_reported = self.grpc_status.is_some() || !self.grpc;
        let value = if may_be_reported { attempt_outcome::sidecar_flag(upstream, self.grpc) } else { None };
        let flag = |value| Flag::ALL.into_iter().find(|flag| attempt_outcome::is_flag(value, *flag));
        self.reported = value.and_then(flag).filter(|flag| !matches!(flag, Flag::None | Flag::Direct));
        if self.reported == Some(Flag::RateLimited) {
            self.trail.note_limit(headers);
        }
        self.is_store_full = self.reported.is_some() && attempt_outcome::reports_full_store(upstream);
    }

    /// Whether the request is denied by the current rules after a change.
    pub(crate) fn is_forbidden(&self) -> bool {
        self.permit.as_ref().is_some_and(|permit| permit.is_forbidden(&self.downstream))
    }

    /// Returns the claims of the end user; only ever from a verified token.
    pub(crate) fn claims(&self) -> Option<&Claims> {
        self.verified.as_deref().map(|verified| &*verified.claims)
    }

    /// Records a reply by the proxy itself; from now on only the client can fail.
    pub(crate) fn on_local_reply(&mut self, status: StatusCode, flag: Flag, reason: &'static str) {
        self.status = status.as_u16();
        self.flag = flag;
        self.reason = reason;
        self.finished = true;
    }

    pub(crate) fn on_frame(&mut self, frame: &Frame<Bytes>) {
        if let Some(data) = frame.data_ref() {
            self.sent_bytes += data.len() as u64;
        } else if self.grpc
            && let Some(code) = frame.trailers_ref().and_then(|trailers| trailers.get(GRPC_STATUS))
        {
            self.grpc_status = Some(GrpcStatus::parse(code.as_bytes()));
        }
    }

    /// Records the end of the tunnel.
    pub(crate) fn on_tunnel_end(&mut self, up: u64, down: u64) {
        self.sent_bytes = down;
        self.tunnelled_bytes = up;
        self.finished = true;
    }

    /// Records that the response broke off.
    pub(crate) fn fail(&mut self, flag: Flag) {
        self.fail_with_reason(flag, "");
    }

    /// Like [`Self::fail`], with a more detailed reason than `flag`.
    pub(super) fn fail_with_reason(&mut self, flag: Flag, reason: &'static str) {
        self.flag = flag;
        self.reason = reason;
        self.finished = true;
    }

    /// Returns the failure, if there was one.
    fn failure(&self) -> Option<Failure> {
        let application = |reason| Some(Failure { hop: Hop::Application, reason });
        match (self.flag, self.reported) {
            (Flag::None | Flag::Direct, Some(flag)) => {
                Some(Failure { hop: Hop::RemoteSidecar, reason: flag.as_str() })
            }
            (Flag::None | Flag::Direct, None) if self.status >= 500 => application("status"),
            (Flag::None | Flag::Direct, None) => match self.grpc_status {
                Some(status) if status.is_server_fault() => application("grpc_status"),
                _ => None,
            },
            (flag, _) => {
                let reason = if self.reason.is_empty() { flag.as_str() } else { self.reason };
                Some(Failure { hop: flag.hop(), reason })
            }
        }
    }

    /// Returns the name of the requested host in lower case; empty if the client has used an address.
    pub(crate) fn host_name(&self) -> Cow<'_, str> {
        let host = normalise_host(host_without_port(str::from_utf8(self.host()).unwrap_or_default()));
        if is_host_name(&host) { host } else { Cow::Borrowed("") }
    }

    /// Returns the host or authority as received, if it is known. That of an invalid request loses its user and password.
    fn host(&self) -> &[u8] {
        let unchecked = match (&self.authority, &self.rejected_head) {
            (_, Some(head)) => head.host.as_str(),
            (Some(authority), None) => return authority.as_bytes(),
            (None, None) => self.target.authority().map_or("", |authority| authority.as_str()),
        };
        unchecked.rsplit('@').next().unwrap_or_default().as_bytes()
    }

    #[inline]
    fn count(&self, metrics: &InFlight, outcome: &RequestOutcome<'_>, failure: Option<Failure>) {
        metrics.observe(outcome);
        self.count_for_canary(outcome);
        if let Some(version) = self.endpoint.as_ref().and_then(|endpoint| endpoint.version_metrics.as_ref()) {
            version.observe(self.version_result(failure), outcome);
        }
        if let Some(watched) = metrics.watched().filter(|_| self.has_hidden_failure()) {
            watched.record_server_fault();
        }
        if self.grpc {
            metrics.record_grpc_call(self.grpc_status);
        }
        if let Some(Failure { hop, reason }) = failure {
            metrics.record_failure(hop, reason);
        }
    }

    fn version_result(&self, failure: Option<Failure>) -> VersionResult {
        if self.status >= 500 || self.has_broken_off || self.has_grpc_fault() {
            VersionResult::Failed
        } else if self.has_error_status() {
            VersionResult::Rejected
        } else if failure.is_some_and(|failure| failure.hop != Hop::Client) {
            VersionResult::Failed
        } else if self.head_sent_at.is_none() && failure.is_some() {
            VersionResult::Cancelled
        } else {
            VersionResult::Served
        }
    }

    fn count_for_canary(&self, outcome: &RequestOutcome<'_>) {
        let Some(counters) = self.canary.as_ref().and_then(|(requests, version)| version.counters(requests))
        else {
            return;
        };
        counters.observe(outcome);
        if self.has_grpc_fault() || self.has_broken_off {
            counters.record_server_fault();
        }
    }

    fn has_grpc_fault(&self) -> bool {
        self.grpc && self.grpc_status.is_some_and(GrpcStatus::is_server_fault)
    }

    /// Whether the outcome of the attempt is a failure that its status does not tell of.
    fn has_hidden_failure(&self) -> bool {
        self.has_broken_off && !self.has_grpc_fault()
    }

    fn upstream_time(&self) -> Option<Duration> {
        Some(self.head_received_at?.since(self.request_sent_at?))
    }

    fn overhead(&self) -> Option<Duration> {
        let (request_sent, head_received, head_sent) =
            (self.request_sent_at?, self.head_received_at?, self.head_sent_at?);
        Some(self.queued.subtract_from(request_sent.since(self.started) + head_sent.since(head_received)))
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        if self.is_muted {
            return;
        }
        if !self.finished {
            self.flag = Flag::DownstreamClosed;
        }
        let now = clock::now();
        let duration = now.since(self.started);
        let received_bytes = self.upload.as_ref().map_or(0, |upload| upload.bytes()) + self.tunnelled_bytes;
        if let (Some(slot), Some(head_received)) = (&self.admitted.slot, self.head_received_at) {
            slot.observe(self.queued.subtract_from(head_received.since(self.started)), now);
        }
        let worker = &self.downstream.worker;
        let failure = self.failure();
        decision_log::request_ended(self, failure.as_ref(), duration);
        let ttfb = self.head_sent_at.map(|at| at.since(self.started));
        if let Some(metrics) = &self.metrics {
            let outcome = RequestOutcome {
                source: &self.downstream.source,
                method: &self.method,
                status: self.status,
                flag: self.flag,
                duration,
                time_to_first_byte: ttfb,
                overhead: self.overhead(),
                request_bytes: received_bytes,
                response_bytes: self.sent_bytes,
                is_judged: !self.is_store_full && self.reason != attempt_outcome::STORE_FULL,
                trace: self
                    .spans
                    .as_ref()
                    .and_then(|spans| Some((spans.sampled_trace_id()?, worker.wall_at(now)))),
            };
            self.count(metrics, &outcome, failure);
        }
        if let Some(spans) = &self.spans {
            spans.report(self, now, failure);
        }
        self.write_journal(failure, now);
        let rejected_head = self.rejected_head.as_deref();
        worker.access_log.borrow_mut().record(&AccessRecord {
            at: worker.wall_at(now),
            direction: self.downstream.side,
            client: Some(self.client.ip),
            method: rejected_head.map_or(self.method.as_str(), |head| &head.method),
            host: self.host(),
            path: rejected_head.map_or(self.target.path(), |head| &head.path),
            request_line: rejected_head.map_or("", |head| &head.line),
            route: self.route_name(),
            service: self.service.as_deref().unwrap_or(""),
            endpoint: self.endpoint.as_ref().map(|endpoint| &endpoint.address),
            tags: self.endpoint.as_ref().map(|endpoint| &endpoint.tags),
            status: self.status,
            grpc_status: self.grpc_status,
            flag: self.flag,
            failure,
            bytes_in: received_bytes,
            bytes_out: self.sent_bytes,
            duration,
            time_to_first_byte: ttfb,
            queued: self.queued.total(),
            upstream: self.upstream_time(),
            overhead: self.overhead(),
            attempts: self.attempts,
            protocol: self.version,
            request_id: self.request_id().unwrap_or_default(),
            source: self.downstream.caller.as_ref().map_or("", |caller| caller.name()),
            rule: self.rule.as_deref().unwrap_or(""),
            is_audited: self.is_audited,
            headers: self.headers.as_deref(),
            trace_id: self.trace,
        });
    }
}

pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    headers.get(header::CONTENT_TYPE).is_some_and(|value| {
        let value = value.as_bytes();
        value.starts_with(b"application/grpc")
            && matches!(value.get(b"application/grpc".len()), None | Some(b'+' | b';'))
    })
}
