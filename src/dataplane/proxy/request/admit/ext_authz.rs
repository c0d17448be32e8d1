//! External authorization: asks another service whether an inbound request is allowed. It gets the request's head only,
//! before anything is sent to the application. If the service fails, the request is rejected, unless configured
//! otherwise.
//!
//! Each field of a check has the value that the application gets, so the two never act on different requests.

use std::{
    future::poll_fn,
    pin::Pin,
    rc::Rc,
    sync::{Arc, Once},
    task::Poll,
};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, StatusCode, header, request, response};
use http_body::Body;

use crate::{
    context::{Downstream, Worker},
    message::{
        deadline::{Deadline, SpareTimers, Timeouts},
        error::ProxyError,
        headers,
        hints::{FORWARDED_CLIENT_CERT, SOURCE},
        http1::Settings,
        incoming::Incoming,
    },
    request::{
        admit::authorize,
        client_request::{Client, ClientRequest},
        record::{
            attempt_outcome,
            forwarded::{self, ClientOrigin},
        },
        respond::{rejection::Rejection, reply::Reason},
    },
    upstream::{
        attempt::{self, Lease, UpstreamRequest, UpstreamResponse},
        health,
        pool::ConnectionOptions,
    },
};
use outrigger_policy::authz::is_header_alias;
use outrigger_policy::classify::Outcome;
use outrigger_policy::retry::{Cause, Failure, Resendable, RetryParams};
use outrigger_rt::clock;
use outrigger_snapshot::{Admission, ExtAuthz, MeshSnapshot, Route, listeners::message::HeaderCase};
use outrigger_telemetry::{
    metrics::{AuthzReason, ExtAuthzResult},
    request_id::REQUEST_ID,
    trace::NextHop,
};
use outrigger_types::{Direction, Flag};

/// Maximum size of a denial's body that is forwarded to the client.
const MAX_BODY: usize = 64 * 1024;
const FORWARDED_METHOD: HeaderName = HeaderName::from_static("x-forwarded-method");
const FORWARDED_URI: HeaderName = HeaderName::from_static("x-forwarded-uri");

/// What the service is asked about.
#[derive(Clone, Copy)]
pub(super) struct Question<'a> {
    pub(super) downstream: &'a Downstream,
    pub(super) client: ClientOrigin,
    /// That of `head`, or one that the request names.
    pub(super) method: &'a Method,
    pub(super) head: &'a request::Parts,
    pub(super) authority: &'a HeaderValue,
    pub(super) trace: Option<NextHop>,
}

/// Decision of the service.
enum ExtAuthzDecision {
    Allow(HeaderMap),
    Deny(response::Parts, Bytes),
}

/// Changes the `fields` of a request for `host`, so that the service and the application can get the same.
pub(super) fn prepare_head(
    authz: &ExtAuthz,
    client: &Client<'_>,
    fields: &mut HeaderMap,
    host: &HeaderValue,
) {
    // A member of the mesh may pass on who its visitor is. An anonymous client cannot say who it is itself.
    if client.id.is_none() && client.trusted_hops().is_none() {
        let peer = ClientOrigin { ip: client.ip.to_canonical(), is_https: client.is_https };
        forwarded::set_headers(fields, peer, host, 0, client.trusted_headers());
    }

    headers::join_cookies(fields);

    // The application may take `X_Tenant` for the `X-Tenant` that the service has judged.
    let listed = &authz.params.request_headers;
    headers::remove_all(fields, |name| {
        listed.iter().any(|known| is_header_alias(name.as_str(), known.as_str())) && !listed.contains(name)
    });
}

/// Checks a request; an allowed one may get additional headers from the service. Dropping the future, because the client
/// disconnected, cancels the check.
pub(crate) async fn check(
    snapshot: &MeshSnapshot,
    route: &Arc<Route>,
    request: &mut ClientRequest,
) -> Result<(), Box<Rejection>> {
    let is_inbound = request.record.downstream.side == Direction::Inbound;
    let Some(authz) = snapshot.inbound.ext_authz.as_ref().filter(|_| is_inbound) else { return Ok(()) };
    let ClientRequest { head, info, record, .. } = &*request;
    let caller = (record.downstream.caller_id(), record.downstream.port(&snapshot.inbound));
    let result = match snapshot.inbound.authz.is_exempt(&authorize::rule_view(caller, head, info, None)) {
        true => None,
        false => {
            let question = Question {
                downstream: &record.downstream,
                client: record.client,
                method: &head.method,
                head,
                authority: &info.authority,
                trace: record.next_hop(),
            };
            Some(ask(authz, question).await)
        }
    };
    // Also if the service sends none of them, or is not asked: values from the client must not pass for its own.
    headers::remove_lookalikes(&mut request.head.headers, &authz.params.upstream_headers);
    let Some(result) = result else { return Ok(()) };
    let denial = match result {
        Ok(ExtAuthzDecision::Allow(authz_headers)) => {
            copy_fields(&authz_headers, &authz.params.upstream_headers, &mut request.head.headers);
            // The other `client_headers` describe a denial, and would spoil the response of the application.
            if authz.params.client_headers.contains(&header::SET_COOKIE) {
                request.authorizer_cookies.extend(authz_headers.get_all(header::SET_COOKIE).iter().cloned());
            }
            return Ok(());
        }
        Ok(ExtAuthzDecision::Deny(response, body)) => Some((response, body)),
        Err(_) if authz.params.fail_open => return Ok(()),
        Err(_) => None,
    };
    if authorize::audit_only(snapshot, AuthzReason::ExtAuthz, request) {
        return Ok(());
    }
    Err(match denial {
        Some((response, body)) => build_rejection(authz, route, &response, body, request.record.grpc),
        None => Rejection::for_route(route, denied(StatusCode::FORBIDDEN)),
    })
}

/// Whether the service allows a request. Nothing of its response is used.
pub(super) async fn allows(authz: &ExtAuthz, question: Question<'_>) -> bool {
    match ask(authz, question).await {
        Ok(ExtAuthzDecision::Allow(_)) => true,
        Ok(ExtAuthzDecision::Deny(..)) => false,
        Err(_) => authz.params.fail_open,
    }
}

/// Adds the `cookies` of the service to the `fields` of a response. Those of the application come last, so that it can
/// end a session that the service has just renewed.
#[cold]
pub(crate) fn set_cookies(mut cookies: Vec<HeaderValue>, fields: &mut HeaderMap) {
    cookies.extend(fields.get_all(header::SET_COOKIE).iter().cloned());
    fields.remove(header::SET_COOKIE);
    for cookie in cookies {
        fields.append(header::SET_COOKIE, cookie);
    }
}

/// Calls the service, and counts the result.
async fn ask(authz: &ExtAuthz, question: Question<'_>) -> Result<ExtAuthzDecision, ProxyError> {
    let result = call_service(authz, question).await;

    authz.metrics.record_check(match &result {
        Ok(ExtAuthzDecision::Allow(_)) => ExtAuthzResult::Allow,
        Ok(ExtAuthzDecision::Deny(..)) => ExtAuthzResult::Deny,
        Err(_) if authz.params.fail_open => ExtAuthzResult::FailedOpen,
        Err(error) if error.is_timeout() => ExtAuthzResult::Timeout,
        Err(_) => ExtAuthzResult::Error,
    });
    if let Err(error) = &result {
        let outcome = if authz.params.fail_open { "allowed" } else { "rejected" };
        tracing::debug!(service = %authz.params.service, %error, "external authorization failed; request {outcome}");
    }
    result
}

fn denied(status: StatusCode) -> Reason {
    Reason::undisclosed(status, Flag::Denied, "http_request_denied", "ext_authz")
}

/// Adds the fields of these names in `from` to those in `to`.
fn copy_fields(from: &HeaderMap, names: &[HeaderName], to: &mut HeaderMap) {
    for name in names {
        for value in from.get_all(name) {
            to.append(name, value.clone());
        }
    }
}

/// Like [`copy_fields`], but a field of `from` replaces that of `to`.
fn replace_fields(from: &HeaderMap, names: &[HeaderName], to: &mut HeaderMap) {
    for name in names.iter().filter(|name| from.contains_key(*name)) {
        to.remove(name);
    }
    copy_fields(from, names, to);
}

async fn call_service(authz: &ExtAuthz, question: Question<'_>) -> Result<ExtAuthzDecision, ProxyError> {
    let cluster = &authz.cluster;
    let worker = &question.downstream.worker;
    if cluster.awaits_checks() && !cluster.has_available(authz.selection, clock::now()) {
        health::until_checked(cluster, authz.selection).await;
    }
    let started = clock::now();
    let Some(_active) = cluster.try_begin_request() else { return Err(ProxyError::overflow()) };
    let timeout = authz.params.timeout;
    let timeouts = Timeouts { request: Some(timeout), caller: None, idle: timeout, upload: None };
    let mut deadline =
        Deadline::new(timeouts, started, None, Rc::clone(&worker.clock), SpareTimers::default());
    let mut outgoing = build_request(authz, question)?;
    let (mut tried, mut last_error) = (Vec::new(), ProxyError::no_endpoint());
    while tried.len() <= RetryParams::MAX_UNSENT {
        let Some((index, admission)) = choose(authz, &tried, &mut worker.rng.borrow_mut()) else { break };
        match call_endpoint(authz, worker, admission, &mut outgoing, &mut deadline).await {
            Err(error) if may_go_elsewhere(authz, &error, &outgoing) => last_error = error,
            result => return result,
        }
        tried.push(index);
    }
    Err(last_error)
}

/// Chooses an endpoint outside of `tried`.
fn choose(authz: &ExtAuthz, tried: &[usize], rng: &mut fastrand::Rng) -> Option<(usize, Admission)> {
    let (cluster, now) = (&authz.cluster, clock::now());
    let versions = cluster.versions_for_unjudged(authz.selection, now);
    let selections = versions.map(|order| order.map(|version| cluster.select_version(version)));
    let selections = selections.as_ref().map_or(std::slice::from_ref(&authz.selection), |all| all);
    let admitted = selections.iter().find_map(|one| cluster.admit(*one, tried, None, now, rng));
    // Only a request can show whether the service has recovered.
    admitted.or_else(|| selections.iter().find_map(|one| cluster.admit_any(*one, tried, now, rng)))
}

/// Whether no application has processed the call, or its instance is lost and the method allows a repeat.
fn may_go_elsewhere(authz: &ExtAuthz, error: &ProxyError, outgoing: &UpstreamRequest) -> bool {
    let cause = match error.failure {
        Failure::NoResponseByte => Cause::LostEndpoint,
        failure => Cause::VersionFailed(failure),
    };
    !error.is_timeout() && may_resend(authz, cause, outgoing)
}

fn may_resend(authz: &ExtAuthz, cause: Cause, outgoing: &UpstreamRequest) -> bool {
    let request =
        Resendable { method: &outgoing.head.method, has_key: false, runs_once: false, is_whole: true };
    authz.cluster.params.calls.retry.may_resend(cause, request).is_ok()
}

async fn call_endpoint(
    authz: &ExtAuthz,
    worker: &Worker,
    mut admission: Admission,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
) -> Result<ExtAuthzDecision, ProxyError> {
    let cluster = &authz.cluster;
    let pool = worker.pools.for_endpoint(admission.endpoint(), cluster);
    admission.send(attempt_outcome::timed_kind(outgoing));
    let mut result = attempt::run(&pool, cluster, outgoing, deadline, clock::now()).await;
    if let Err(ProxyError { was_stale: true, failure, .. }) = result
        && may_resend(authz, Cause::StaleConnection(failure), outgoing)
    {
        result = attempt::run(&pool, cluster, outgoing, deadline, clock::now()).await;
    }
    match result {
        Ok(mut upstream) => {
            attempt_outcome::screen_flag(&mut upstream, Direction::Outbound, false);
            attempt_outcome::record_head(&mut admission, &upstream);
            let decision = read_decision(authz, *upstream, deadline).await;
            if decision.is_ok() {
                admission.on_end(Outcome::Success, clock::now());
            } else {
                admission.on_broken_off(clock::now());
            }
            decision
        }
        Err(error) => {
            attempt_outcome::record_error(admission, &error, clock::now());
            Err(error)
        }
    }
}

/// Builds the authorization request: the same method, path and host, the configured headers, no body, and what is known
/// about the caller.
fn build_request(authz: &ExtAuthz, question: Question<'_>) -> Result<UpstreamRequest, ProxyError> {
    let Question { downstream, client, method, head, authority, trace } = question;
    let target = head.uri.path_and_query().map_or("/", |target| target.as_str());
    let target = if target == "*" { "/" } else { target };
    // An upgrade request is checked as if it asked for no upgrade.
    let mut request = Request::builder()
        .method(method.clone())
        .uri(format!("{}{target}", authz.params.path))
        .body(())
        .map_err(ProxyError::bad_rewrite)?;

    let fields = request.headers_mut();
    copy_fields(&head.headers, &authz.params.request_headers, fields);
    // Some servers reject these methods without a length (RFC 9110 §8.6).
    if matches!(*method, Method::POST | Method::PUT | Method::PATCH) {
        fields.insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
    }

    // Reserved for the sidecar, even if `request_headers` lists them.
    let text = |text: &str| HeaderValue::from_str(text).map_err(ProxyError::bad_rewrite);
    fields.insert(forwarded::FOR, text(&client.ip.to_string())?);
    fields.insert(forwarded::HOST, forwarded::client_host(downstream, &head.headers, authority));
    fields.insert(forwarded::PROTO, HeaderValue::from_static(client.scheme()));
    fields.insert(FORWARDED_METHOD, text(method.as_str())?);
    fields.insert(FORWARDED_URI, text(target)?);

    // Identity headers from the client were already removed.
    replace_fields(&head.headers, &[FORWARDED_CLIENT_CERT, SOURCE, REQUEST_ID], fields);
    if downstream.caller.is_some() {
        // The connection is that of a sidecar. If its client is a visitor, its entry point has described that.
        replace_fields(&head.headers, &[forwarded::FOR, forwarded::HOST, forwarded::PROTO], fields);
    }

    let (head, ()) = request.into_parts();
    let http1 = Settings { header_case: HeaderCase::default(), ..(&*downstream.limits).into() };
    // A POST that may have arrived is not repeated, so it must not use a connection that the endpoint may be closing.
    let connection = ConnectionOptions {
        max_idle: ConnectionOptions::SAFE_IDLE,
        ..ConnectionOptions::any(&authz.cluster, http1)
    };
    // Independent of the client's protocol: HTTP/1.1, unless the service is configured for HTTP/2.
    Ok(UpstreamRequest { trace, ..UpstreamRequest::new(head, authority.clone(), connection) })
}

/// An expected status allows the request, 5xx means that the service failed, any other status denies it.
async fn read_decision(
    authz: &ExtAuthz,
    upstream: UpstreamResponse,
    deadline: &mut Deadline,
) -> Result<ExtAuthzDecision, ProxyError> {
    // The endpoint's sidecar tells whether its application got the call.
    let failure = attempt_outcome::classify(&upstream, false).unwrap_or(Failure::Final);
    let UpstreamResponse { response, lease, .. } = upstream;
    let (mut head, mut incoming) = response.into_parts();
    headers::clean_response(&mut head, false);
    let (body, is_complete) = collect(&mut incoming, deadline).await?;
    if let (true, Lease::Http1(lease)) = (is_complete, lease) {
        lease.release(clock::now());
    }
    match head.status {
        status if authz.params.expected.iter().any(|range| range.contains(status.as_u16())) => {
            Ok(ExtAuthzDecision::Allow(head.headers))
        }
        status if status.is_success() => {
            static LOGGED: Once = Once::new();
            LOGGED.call_once(|| {
                let status = status.as_u16();
                tracing::warn!(
                    status,
                    "request denied: the status of the `ext_authz` service is not in `expected_statuses`"
                );
            });
            // Forwarded unchanged, a 2xx status would look like a success to the client.
            head.status = StatusCode::FORBIDDEN;
            head.headers.clear();
            Ok(ExtAuthzDecision::Deny(head, Bytes::new()))
        }
        status if status.is_server_error() || status.is_informational() => {
            let mut error = ProxyError::no_endpoint();
            error.failure = failure;
            Err(error)
        }
        _ => Ok(ExtAuthzDecision::Deny(head, body)),
    }
}

/// Reads at most [`MAX_BODY`] of a body; also returns whether that is all of it.
async fn collect(incoming: &mut Incoming, deadline: &mut Deadline) -> Result<(Bytes, bool), ProxyError> {
    let mut body = BytesMut::new();
    loop {
        let polled = poll_fn(|cx| match Pin::new(&mut *incoming).poll_frame(cx) {
            Poll::Pending => deadline.poll(cx).map(|expired| Some(Err(ProxyError::timeout(expired)))),
            ready => ready.map_err(ProxyError::broken_response),
        });
        let Some(frame) = polled.await.transpose()? else { return Ok((body.freeze(), true)) };
        deadline.record_progress();
        if let Ok(data) = frame.into_data() {
            let remaining = MAX_BODY - body.len();
            body.extend_from_slice(&data[..data.len().min(remaining)]);
            if data.len() > remaining {
                return Ok((body.freeze(), false));
            }
        }
    }
}

/// Returns the denial as sent by the service. gRPC clients only get its status.
fn build_rejection(
    authz: &ExtAuthz,
    route: &Arc<Route>,
    response: &response::Parts,
    body: Bytes,
    is_grpc: bool,
) -> Box<Rejection> {
    let mut rejection = Rejection::for_route(route, denied(response.status));
    for (name, value) in &response.headers {
        let is_forwarded = authz.params.client_headers.contains(name);
        if is_forwarded && (!is_grpc || *name != header::CONTENT_TYPE) {
            rejection = rejection.with_field(name.clone(), value.clone());
        }
    }
    if is_grpc { rejection } else { rejection.with_body(body) }
}
