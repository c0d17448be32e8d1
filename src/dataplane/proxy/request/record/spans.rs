//! Spans of one request while it is in progress: its trace context, and the result of each attempt. Only used if spans
//! are exported. `telemetry::spans` defines their content.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use http::{HeaderMap, HeaderValue, Uri, uri::Scheme};

use super::RequestRecord;
use crate::{
    message::error::ProxyError,
    upstream::attempt::{UpstreamRequest, UpstreamResponse},
};
use outrigger_policy::{classify::GRPC_STATUS, route::PathPattern};
use outrigger_rt::clock;
use outrigger_snapshot::Endpoint;
use outrigger_telemetry::{
    Propagation,
    access_log::Failure,
    metrics::RetryReason,
    request_id::RequestId,
    spans::{AttemptSpan, CallKind, QueueSpan, RequestInfo, ServerSpan, SpanTimes, is_abort},
    trace::{self, NextHop, SpanContext, SpanId, TraceContext, TraceId, TraceParams},
};
use outrigger_types::{GrpcStatus, Hop, Mono, RetryDenied};

/// Reads the trace context from `headers`, or starts a trace, as configured in `params`. Returns the trace ID for the
/// access log.
#[inline]
pub(super) fn join_trace(
    headers: &mut HeaderMap,
    request_id: &RequestId,
    params: &TraceParams,
    rng: &mut fastrand::Rng,
) -> (Option<TraceId>, Option<Box<Spans>>) {
    let Some(rules) = &params.spans else {
        return (TraceContext::extract(headers, &params.propagation).map(|context| context.trace_id), None);
    };
    let mut position = SpanContext::extract_or_start(headers, &params.propagation, rules, rng);
    position.follow_request_id(request_id);
    let id = position.trace_id;
    // Without that format, the header is neither validated nor a part of this trace.
    let has_state = position.parent.is_some() && params.propagation.contains(&Propagation::TraceContext);
    let state = if has_state { trace::trace_state(headers) } else { String::new() };
    let spans = Spans {
        position,
        state,
        sent: None,
        slow_threshold: rules.slow,
        first: None,
        others: Vec::new(),
        current: 0,
    };
    (Some(id), Some(Box::new(spans)))
}

impl RequestRecord {
    /// Returns the trace context for other services that are called for this request; `None` if spans are not exported.
    pub(crate) fn next_hop(&self) -> Option<NextHop> {
        self.spans.as_ref().map(|spans| spans.position.next_hop(spans.position.span_id))
    }

    /// Records the URL with which the request is sent on.
    #[inline]
    pub(crate) fn on_forward(&mut self, scheme: Scheme, outgoing: &UpstreamRequest) {
        if let Some(spans) = &mut self.spans {
            spans.sent = Some((scheme, outgoing.authority.clone(), outgoing.head.uri.clone()));
        }
    }

    /// Records the result of an attempt.
    #[inline]
    pub(crate) fn on_attempt_result(&mut self, result: &Result<Box<UpstreamResponse>, ProxyError>) {
        if let Some(spans) = &mut self.spans {
            spans.on_attempt_result(result, if self.grpc { CallKind::Grpc } else { CallKind::Http });
        }
    }

    /// Records why a request was not retried although the route permits it.
    pub(crate) fn on_retry_denied(&mut self, denied: RetryDenied) {
        if let Some(attempt) = self.spans.as_mut().and_then(|spans| spans.current_attempt()) {
            attempt.denied = Some(denied);
        }
    }
}

/// The path of a route in two pieces, unless it is a regular expression or takes every path.
fn path_template(path: &PathPattern) -> Option<[&str; 2]> {
    match path {
        PathPattern::Exact(path) => Some([path, ""]),
        PathPattern::Prefix(prefix) if prefix != "/" => Some([prefix.trim_end_matches('/'), "/*"]),
        PathPattern::Prefix(_) | PathPattern::Any | PathPattern::Regex(_) => None,
    }
}

/// Data for the spans of a request.
pub(crate) struct Spans {
    position: SpanContext,
    /// `tracestate`.
    state: String,
    /// Scheme, authority and target of the attempts, after the rewrites of the route.
    sent: Option<(Scheme, HeaderValue, Uri)>,
    slow_threshold: Option<Duration>,
    /// The attempts. Most requests need one, which is stored without an allocation.
    first: Option<Attempt>,
    others: Vec<Attempt>,
    /// Index of the current attempt.
    current: usize,
}

/// One attempt.
struct Attempt {
    span_id: SpanId,
    began: Mono,
    /// End time; `None` while the response is in progress.
    ended: Option<Mono>,
    /// Endpoint; `None` for the last attempt, whose endpoint is in the record.
    endpoint: Option<Arc<Endpoint>>,
    status: u16,
    grpc_status: Option<GrpcStatus>,
    error: &'static str,
    retried: Option<RetryReason>,
    denied: Option<RetryDenied>,
}

impl Spans {
    /// Returns the trace ID if the trace is recorded.
    pub(super) fn sampled_trace_id(&self) -> Option<TraceId> {
        self.position.is_sampled().then_some(self.position.trace_id)
    }

    /// Starts another attempt; `previous` is the endpoint of the last one. Returns the trace context for the new one.
    pub(super) fn begin(
        &mut self,
        previous: Option<Arc<Endpoint>>,
        now: Mono,
        rng: &mut fastrand::Rng,
    ) -> NextHop {
        self.set_endpoint(previous);
        let span_id = SpanId::random(rng);
        let attempt = Attempt {
            span_id,
            began: now,
            ended: None,
            endpoint: None,
            status: 0,
            grpc_status: None,
            error: "",
            retried: None,
            denied: None,
        };
        if self.first.is_none() {
            self.first = Some(attempt);
        } else {
            self.others.push(attempt);
            self.current = self.others.len();
        }
        self.position.next_hop(span_id)
    }

    /// Selects the earlier of two concurrent attempts, because it has the response; `later` is the endpoint of the
    /// other.
    pub(super) fn select_earlier_attempt(&mut self, later: Option<Arc<Endpoint>>) {
        self.set_endpoint(later);
        self.current = self.current.saturating_sub(1);
    }

    /// Takes back the last attempt.
    pub(super) fn forget_attempt(&mut self) {
        if self.others.pop().is_none() {
            self.first = None;
        }
        self.current = self.others.len();
    }

    fn set_endpoint(&mut self, endpoint: Option<Arc<Endpoint>>) {
        if let Some(attempt) = self.current_attempt() {
            attempt.endpoint = endpoint;
        }
    }

    fn attempts(&self) -> impl Iterator<Item = &Attempt> {
        self.first.iter().chain(&self.others)
    }

    fn current_attempt(&mut self) -> Option<&mut Attempt> {
        match self.current.checked_sub(1) {
            None => self.first.as_mut(),
            Some(index) => self.others.get_mut(index),
        }
    }

    /// Records the result of the current attempt.
    fn on_attempt_result(&mut self, result: &Result<Box<UpstreamResponse>, ProxyError>, call: CallKind) {
        if !self.others.is_empty() {
            self.cancel_others();
        }
        let Some(attempt) = self.current_attempt() else { return };
        match result {
            Ok(upstream) => {
                attempt.status = upstream.response.status().as_u16();
                if call == CallKind::Grpc {
                    let status = upstream.response.headers().get(GRPC_STATUS);
                    attempt.grpc_status = status.map(|code| GrpcStatus::parse(code.as_bytes()));
                }
            }
            Err(error) => {
                attempt.ended = Some(clock::now());
                attempt.error = error.reason;
            }
        }
    }

    /// Records that another attempt follows.
    pub(super) fn on_retry(&mut self, reason: RetryReason) {
        if let Some(attempt) = self.current_attempt() {
            attempt.retried = Some(reason);
            attempt.ended.get_or_insert_with(clock::now);
        }
    }

    /// Ends the other attempts when one of several concurrent ones has a response.
    fn cancel_others(&mut self) {
        let (now, current) = (clock::now(), self.current);
        let attempts = self.first.iter_mut().chain(&mut self.others).enumerate();
        for (_, attempt) in attempts.filter(|(other, attempt)| *other != current && attempt.ended.is_none()) {
            attempt.ended = Some(now);
        }
    }

    /// Exports the spans of the request, which ended `now`, if it is sampled.
    pub(super) fn report(&self, record: &RequestRecord, now: Mono, failure: Option<Failure>) {
        let is_slow =
            self.slow_threshold.is_some_and(|slow_threshold| now.since(record.started) > slow_threshold);
        let should_export = self.position.is_sampled() || is_slow || !self.others.is_empty();
        // The usual exit: most requests belong to traces that are not sampled.
        let is_success = failure.is_none() && record.grpc_status.is_none_or(|status| status.code() == 0);
        if !should_export && is_success {
            return;
        }
        let worker = &record.downstream.worker;
        let epoch = worker.epoch.get().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let epoch = u64::try_from(epoch.as_nanos()).unwrap_or_default();
        // One clock for all spans, so that none begins before its parent.
        let times = |began: Mono, ended: Mono| SpanTimes {
            start: epoch + began.as_nanos(),
            end: epoch + ended.as_nanos().max(began.as_nanos()),
        };
        let rejected_head = record.rejected_head.as_deref();
        let exchange = RequestInfo {
            context: &self.position,
            trace_state: &self.state,
            method: rejected_head.map_or(record.method.as_str(), |head| &head.method),
            path: rejected_head.map_or(record.target.path(), |head| &head.path),
            scheme: record.client.scheme(),
            host: record.host(),
            call: if record.grpc { CallKind::Grpc } else { CallKind::Http },
            direction: record.downstream.side,
            service: record.service.as_deref().unwrap_or_default(),
        };
        let served = ServerSpan {
            request: exchange,
            times: times(record.started, now),
            version: record.version,
            client: record.client.ip,
            source: record.downstream.caller.as_ref().map_or("", |caller| caller.name()),
            request_id: record.request_id().unwrap_or_default(),
            route: record.route_name(),
            route_path: record.route.as_ref().and_then(|route| path_template(&route.path)),
            status: record.status,
            grpc_status: record.grpc_status,
            flag: record.flag,
            failure,
        };
        // A client may end a stream by disconnecting, so that is no error.
        let has_failed = served.has_failed() && failure.is_none_or(|failure| failure.hop != Hop::Client);
        if !should_export && !has_failed {
            return;
        }
        let writer = &mut *worker.spans.borrow_mut();
        writer.record_request(&served);
        for (began, ended) in record.queued.periods() {
            let span_id = SpanId::random(&mut worker.rng.borrow_mut());
            writer.record_wait(&QueueSpan { request: exchange, span_id, times: times(*began, *ended) });
        }
        let sent = self.sent.as_ref().map_or(exchange, |(scheme, host, target)| RequestInfo {
            scheme: scheme.as_str(),
            host: host.as_bytes(),
            path: target.path(),
            ..exchange
        });
        for (resent, attempt) in self.attempts().enumerate() {
            let is_last = resent == self.current;
            let endpoint = attempt.endpoint.as_ref().or(record.endpoint.as_ref());
            // A response may break off after its head.
            let abort_reason = failure.filter(|_| is_last && is_abort(record.flag));
            let abort_reason = abort_reason.map_or("", |failure| failure.reason);
            writer.record_attempt(&AttemptSpan {
                request: sent,
                span_id: attempt.span_id,
                times: times(attempt.began, attempt.ended.unwrap_or(now)),
                resend_count: resent,
                endpoint: endpoint.map_or("", |endpoint| &endpoint.label),
                node: endpoint.and_then(|endpoint| endpoint.node.as_deref()).unwrap_or_default(),
                version: endpoint.and_then(|endpoint| endpoint.tags.version()).unwrap_or_default(),
                status: attempt.status,
                grpc_status: if is_last {
                    record.grpc_status.or(attempt.grpc_status)
                } else {
                    attempt.grpc_status
                },
                error: if attempt.error.is_empty() { abort_reason } else { attempt.error },
                retried: attempt.retried,
                denied: attempt.denied,
            });
        }
    }
}
