//! Forwards an admitted request: chooses the service of its route, rewrites the head, sends it with retries, and turns
//! the result into the response for the client.

pub(crate) mod canary;
pub(crate) mod connect;
pub(crate) mod cors;
pub(crate) mod direct_response;
pub(crate) mod idempotency;
pub(crate) mod mirror;
pub(crate) mod probe;
pub(crate) mod session;

use std::{cell::Cell, rc::Rc, sync::Arc, time::Duration};

use http::{Extensions, HeaderValue, Response, StatusCode, Version, header, request::Parts};

use self::session::Session;
use crate::{
    context::Downstream,
    message::{
        body::{RequestBody, Upload, UploadFault},
        client_body::ClientBody,
        deadline::{Deadline, Timeouts},
        error::ProxyError,
        headers,
        hints::{self, Hints},
        http1::Settings,
        interim::InterimSink,
        spelling,
    },
    request::{
        admit::slots,
        client_request::{ClientRequest, view},
        record::{RequestRecord, attempt_outcome},
        respond::{
            reply::{self, NotRun, Reason},
            response_body::{ResponseBody, UpstreamBody},
            upgrade,
        },
        send::{RequestInProgress, RetryLoop},
    },
    stream::observed,
    upstream::{
        attempt::{UpstreamRequest, UpstreamResponse},
        pool::ConnectionOptions,
    },
};
use outrigger_policy::{
    balance::{HashOn, hash_key},
    retry::{NonIdempotent, RetryParams},
    route::{self, TargetHeaders, pick_target},
};
use outrigger_rt::{boxed, clock};
use outrigger_snapshot::{
    Cluster, Destination, Forward, RequestResult, Route, RouteAction, UpstreamTls,
    listeners::message::HeaderCase,
};
use outrigger_telemetry::metrics::LimitKind;
use outrigger_types::{Direction, idempotency_key};

/// Sends a request to the service of its route, or answers it as the route is configured.
pub(crate) async fn forward(route: &Arc<Route>, mut request: Box<ClientRequest>) -> Response<ResponseBody> {
    let RouteAction::Forward(forward) = &route.action else {
        return direct_response::respond(route, *request);
    };
    let ClientRequest { head, info, record, .. } = &mut *request;
    let downstream = Rc::clone(&record.downstream);
    let client = record.client;
    let hash = |hash_on: &HashOn| hash_key(hash_on, &view(head, info), client.ip);
    let (of_session, session_id) = session::find(forward, &head.headers, record.started).unzip();
    let chosen = of_session.unwrap_or_else(|| serving_destination(&downstream, route, forward, hash));
    let destination @ Destination { cluster, metrics, calls, .. } = &forward.destinations[chosen];
    let session = Session::read(forward, destination, &head.headers, client.is_https);
    let application = downstream.application(cluster);
    let cluster = application.as_ref().unwrap_or(cluster);
    record.set_route(route, Some(&cluster.params.name));
    record.set_metrics(metrics);
    record.service_permit = cluster.try_begin_request();
    if record.service_permit.is_none() {
        return overflow_response(cluster, request.record);
    }

    let key = endpoint_key(cluster, client.ip, hash);
    let needs_sticky = forward.failover || cluster.versions.is_some();
    let sticky = route.traffic.sticky.as_ref().filter(|_| needs_sticky).and_then(hash);
    if let Err(error) = rewrite(forward, route, head, &mut info.authority) {
        return reply::error_response(&Reason::from(&error), request.record);
    }

    let mirrors = mirror::select(&downstream, route, info.upgrade.as_deref());
    let is_downstream_retry = info.hints.attempt > 1;
    let has_key = has_key(route, &calls.retry, head);
    // The braces free the box now, for the next request.
    let (mut outgoing, mut record) = into_upstream(*{ request }, (route, &calls.retry), cluster, &mirrors);
    record.on_forward(cluster.tls.scheme(), &outgoing);
    let copies = mirror::begin(route, mirrors, &outgoing, &record);
    // After the copies were made: these fields may be secrets for this service.
    let mut side = canary::Side::enter(forward, chosen, sticky, &mut outgoing.head.headers);
    let mut deadline = build_deadline(calls.timeout, &outgoing, &record);
    if !slots::try_take(cluster, &mut record, &mut outgoing)
        && let Err(error) = boxed(|| slots::wait(cluster, &mut outgoing, &mut deadline, &mut record)).await
    {
        return failure_response(&calls.retry, &error, None, record);
    }
    cluster.live.budget().deposit(record.started);
    let selection = canary::select(destination, sticky.or(key), session_id, &mut record);
    let kind = attempt_outcome::timed_kind(&outgoing);
    let mut retries = RetryLoop {
        downstream: &downstream,
        cluster,
        selection,
        preferred: session_id.and_then(|id| cluster.find_session(selection, id, record.started)),
        has_lost_home: Cell::new(false),
        kind,
        job: kind.and_then(|kind| cluster.live.job_time(kind)),
        policy: &calls.retry,
        key,
        grpc: outgoing.grpc,
        has_key,
        runs_once: has_key && route.traffic.idempotency.is_some(),
        is_downstream_retry,
        has_fallback: forward.failover || destination.fallback.is_some() || record.canary.is_some(),
    };
    let home = retries.preferred.map(|index| &*cluster.endpoints[index]);
    let mut in_progress =
        RequestInProgress { outgoing: &mut outgoing, deadline: &mut deadline, record: &mut record };
    let mut result = retries.run_while_allowed(&mut in_progress).await;
    if retries.has_fallback && canary::may_go_elsewhere(&retries, result.as_ref(), &in_progress) {
        // Boxed, so that the future of every request does not include its size.
        let place = (route, forward, &mut side);
        result = boxed(|| canary::fall_back(&mut retries, place, &mut in_progress, result)).await;
    }
    let Some(result) = result else { return reply::error_response(&Reason::denied("intentions"), record) };
    outgoing.body.go_ahead();
    slots::note_result(cluster, &result, &downstream);
    copies.into_iter().for_each(mirror::MirrorRequest::send);
    let cookie = session.and_then(|session| session.cookie(home.map(|home| home.session), &retries, &result));
    match result {
        Ok(mut upstream) => {
            set_cookie(&mut upstream.response, cookie);
            let edits = forward.shares[side.index].headers.as_deref();
            into_response((route, edits), *upstream, &outgoing, deadline, record)
        }
        Err(error) => failure_response(retries.policy, &error, cookie, record),
    }
}

/// Returns the request as attempts need it. No part of [`forward`], whose future would keep each of these values.
#[inline]
fn into_upstream(
    request: ClientRequest,
    (route, retry): (&Route, &RetryParams),
    cluster: &Cluster,
    mirrors: &[usize],
) -> (UpstreamRequest, Box<RequestRecord>) {
    let ClientRequest { mut head, info, mut body, mut record, closes_connection, .. } = request;
    let http1 = Settings::from(&*record.downstream.limits);
    let interims =
        InterimSink::new(&record.downstream.state, http1.header_case, head.version, body.incoming());
    let expects_continue = body.forward_expectation();
    let body = wrap_body(body, (route, retry), mirrors, &mut record);
    strip_extensions(&mut head.extensions, http1.header_case);
    if let Some(form) = info.absolute_form {
        form.restore(&mut head, &info.authority);
    }
    let downstream = &record.downstream;
    let from_http2 = client_uses_http2(downstream, head.version, &info.hints);
    let outgoing = UpstreamRequest {
        client: downstream.single_client(head.version),
        is_first: info.hints.is_first || downstream.state.requests() <= 1,
        closes_connection,
        from_http2,
        keeps_http2: from_http2 && keeps_http2(cluster, &head),
        upgrade: info.upgrade,
        wants_trailers: info.wants_trailers,
        expects_continue,
        grpc: record.grpc,
        // The application learns of the retries of the caller's sidecar.
        attempt: if downstream.side == Direction::Inbound { info.hints.attempt.max(1) } else { 1 },
        connection: ConnectionOptions::any(cluster, http1),
        interims,
        trace: None,
        condition: None,
        priority: info.priority,
        slot: None,
        body,
        authority: info.authority,
        endpoint_host: None,
        head,
    };
    (outgoing, record)
}

/// Whether the request has an idempotency key that matters to its route.
fn has_key(route: &Route, retry: &RetryParams, head: &Parts) -> bool {
    (route.traffic.idempotency.is_some() || retry.retry_non_idempotent == NonIdempotent::WithKey)
        && matches!(idempotency_key(&head.headers), Ok(Some(_)))
}

/// Returns the body to send, with the size limit and the reserved fields of its route. It is buffered if retries or `mirrors`
/// need it.
fn wrap_body(
    body: ClientBody,
    (route, retry): (&Route, &RetryParams),
    mirrors: &[usize],
    record: &mut RequestRecord,
) -> RequestBody {
    // An HTTP/2 endpoint, or the sidecar of an endpoint, can say that it did not process a request that it has received. So
    // the body is kept whatever the method is.
    let has_failover = || matches!(&route.action, RouteAction::Forward(forward) if forward.failover);
    let for_retries = if retry.attempts > 0 || has_failover() { retry.max_body } else { 0 };
    let body = RequestBody::new(body, for_retries.max(if mirrors.is_empty() { 0 } else { mirror::MAX_BODY }));
    record.upload = body.upload().inspect(|upload| {
        upload.limit_bytes(route.traffic.max_request_bytes);
        upload.reserve_trailers(&route.reserved_headers);
    });
    body
}

/// Rejects a request to a service that has too many.
fn overflow_response(cluster: &Cluster, record: Box<RequestRecord>) -> Response<ResponseBody> {
    cluster.metrics.record_rejection(LimitKind::Requests);
    cluster.live.count(RequestResult::Failed);
    mark_not_run(reply::error_response(&Reason::from(&ProxyError::overflow()), record))
}

/// Marks a reply of the proxy: the application did not receive the request.
fn mark_not_run(mut response: Response<ResponseBody>) -> Response<ResponseBody> {
    response.extensions_mut().insert(NotRun);
    response
}

/// Whether a request over HTTP/2 keeps that version for a server that has both. It does if its client has chosen it for this very
/// server, and if it is a stream of the Connect protocol, which may flow in both directions at once.
fn keeps_http2(cluster: &Cluster, head: &Parts) -> bool {
    let content_type = head.headers.get(header::CONTENT_TYPE).map_or(&[][..], HeaderValue::as_bytes);
    matches!(cluster.tls, UpstreamTls::Pods(_) | UpstreamTls::Onward(_))
        || &*cluster.params.name == observed::OUTSIDE
        || content_type.starts_with(b"application/connect+")
}

/// Whether the client uses HTTP/2. An HTTP/1.1 request that another sidecar sent over HTTP/2 still counts as HTTP/1.1.
fn client_uses_http2(downstream: &Downstream, version: Version, hints: &Hints) -> bool {
    version == Version::HTTP_2 && !(hints.is_http1 && downstream.caller.is_some())
}

/// Removes what the codec of the client's connection added to a request.
fn strip_extensions(extensions: &mut Extensions, header_case: HeaderCase) {
    if header_case == HeaderCase::Preserve {
        // What remains is the original spelling of the field names.
        extensions.remove::<h2::ext::Protocol>();
    } else {
        extensions.clear();
    }
}

#[inline]
fn set_cookie<B>(response: &mut Response<B>, cookie: Option<HeaderValue>) {
    if let Some(cookie) = cookie {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// The key of a request for a balancer that hashes.
pub(crate) fn endpoint_key(
    cluster: &Cluster,
    client: std::net::IpAddr,
    hash: impl FnOnce(&HashOn) -> Option<u64>,
) -> Option<u64> {
    match (&cluster.params.balance.hashing()?.hash_on, &cluster.tls) {
        (HashOn::SourceAddress, UpstreamTls::Pods(pods)) if client.is_loopback() => Some(pods.own_key),
        (hash_on, _) => hash(hash_on),
    }
}

/// Returns the destination of a request without a session.
#[inline]
fn serving_destination(
    downstream: &Downstream,
    route: &Route,
    forward: &Forward,
    hash: impl Fn(&HashOn) -> Option<u64>,
) -> usize {
    let roll = || {
        let key = route.traffic.sticky.as_ref().and_then(&hash);
        key.unwrap_or_else(|| downstream.worker.rng.borrow_mut().u64(..))
    };
    canary::available_or_substitute(forward, pick_destination(downstream, route, forward, &hash), roll)
}

/// Returns the target of a weighted split: at random, or by the sticky key, which `hash` turns into a number.
fn pick_destination(
    downstream: &Downstream,
    route: &Route,
    forward: &Forward,
    hash: impl FnOnce(&HashOn) -> Option<u64>,
) -> usize {
    if forward.shares.len() == 1 {
        return 0;
    }
    let roll = || downstream.worker.rng.borrow_mut().u32(0..forward.total_weight.max(1));
    keyed_destination(route, forward, hash).unwrap_or_else(|| pick_target(&forward.shares, roll()))
}

/// Returns the target of a split for a request with a sticky key.
pub(crate) fn keyed_destination(
    route: &Route,
    forward: &Forward,
    hash: impl FnOnce(&HashOn) -> Option<u64>,
) -> Option<usize> {
    // The keys of a hashing balancer stay at one version of a canary.
    let balancer_key = || {
        let (first, others) = forward.destinations.split_first()?;
        let hashing = first.cluster.params.balance.hashing()?;
        others.iter().all(|other| other.fallback.is_some()).then_some(&hashing.hash_on)
    };
    let key = route.traffic.sticky.as_ref().or_else(balancer_key).and_then(hash)?;
    let roll = u32::try_from(key % u64::from(forward.total_weight.max(1))).unwrap_or_default();
    Some(pick_target(&forward.shares, roll))
}

/// Returns the failure as a reply: the fault of an endpoint, of the proxy, or of the client if its body broke off or was
/// malformed before the endpoint responded.
fn failure_response(
    retry: &RetryParams,
    error: &ProxyError,
    cookie: Option<HeaderValue>,
    record: Box<RequestRecord>,
) -> Response<ResponseBody> {
    let service = record.service.as_deref().unwrap_or_default();
    tracing::debug!(request_id = record.request_id_str(), service, %error, "request failed");
    let stalled =
        |upload: &Upload| (error.is_timeout() && upload.is_starved()).then_some(UploadFault::TimedOut);
    let fault = record.upload.as_ref().and_then(|upload| upload.fault().or_else(|| stalled(upload)));
    let reason = match (fault, fault.and_then(|_| record.active.reject())) {
        (None, _) => Reason::from(error),
        (Some(fault), None) => Reason::bad_body(fault),
        (Some(_), Some(reject)) => {
            let Downstream { worker, side, .. } = &*record.downstream;
            worker.listener_metrics(*side).record_rejection(reject.reason.as_str());
            Reason::rejected(reject.status, reject.reason.as_str())
        }
    };
    let mut response = reply::error_response(&reason, record);
    set_cookie(&mut response, cookie);
    // Earlier attempts were only retried if the request had not been processed, unless `retry` permits more.
    let is_unprocessed = error.is_unprocessed() && retry.retry_non_idempotent == NonIdempotent::Never;
    if fault.is_none() && is_unprocessed { mark_not_run(response) } else { response }
}

/// Changes target, host and fields as the route says.
pub(crate) fn rewrite(
    forward: &Forward,
    route: &Route,
    head: &mut Parts,
    authority: &mut HeaderValue,
) -> Result<(), ProxyError> {
    if let Some(host) = &forward.rewrite.host {
        *authority = host.clone();
    }
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    let rewritten =
        route::rewrite_target(&forward.rewrite, &route.path, target).map_err(ProxyError::bad_rewrite)?;
    if let Some(target) = rewritten {
        head.uri = target.into();
    }
    route.request_headers.apply(&mut head.headers);
    Ok(())
}

fn build_deadline(timeout: Option<Duration>, outgoing: &UpstreamRequest, record: &RequestRecord) -> Deadline {
    let (downstream, started) = (&record.downstream, record.started);
    let caller = hints::caller_timeout(&outgoing.head.headers, outgoing.grpc)
        .map(|remaining| started.after(remaining));
    let timeouts = Timeouts {
        request: timeout,
        caller,
        idle: downstream.limits.silence_timeout,
        upload: downstream.limits.request_timeout,
    };
    let clock = Rc::clone(&downstream.worker.clock);
    Deadline::new(timeouts, started, record.upload.clone(), clock, Rc::clone(&downstream.worker.timers))
}

/// Converts the endpoint's response into the one for the client.
fn into_response(
    (route, edits): (&Route, Option<&TargetHeaders>),
    upstream: UpstreamResponse,
    outgoing: &UpstreamRequest,
    deadline: Deadline,
    mut record: Box<RequestRecord>,
) -> Response<ResponseBody> {
    let UpstreamResponse { response, lease, tunnel, admission, .. } = upstream;
    let (mut head, incoming) = response.into_parts();
    let switching = head.status == StatusCode::SWITCHING_PROTOCOLS;
    headers::clean_response(&mut head, switching);
    record.add_id_if_failed(&mut head.headers);
    route.response_headers.apply(&mut head.headers);
    edits.inspect(|edits| edits.response.apply(&mut head.headers));
    spelling::answer(&outgoing.head.extensions, &mut head);
    if !outgoing.interims.admits_response(&head.headers) {
        return reply::error_response(&Reason::from(&ProxyError::response_too_large()), record);
    }
    record.capture_response_headers(&head.headers);
    record.head_sent_at = Some(clock::now());
    let upgrade = outgoing.upgrade.as_deref();
    if switching {
        return upgrade::grant(upgrade, head, (tunnel, lease), admission, record);
    }
    if let Some(upgrade) = upgrade {
        if upgrade.looks_like_tunnel(head.status) {
            return reply::error_response(&upgrade::failure_reason("status"), record);
        }
        record.active.refuse_upgrade();
    }
    let body = UpstreamBody::new(incoming, lease, record, deadline, admission);
    Response::from_parts(head, ResponseBody::Upstream(Box::new(body)))
}
