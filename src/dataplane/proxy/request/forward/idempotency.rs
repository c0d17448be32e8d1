//! Idempotent requests: a request with an `Idempotency-Key` runs once, and its repetitions get the same response. The
//! claim in the shared store, handled by the crate `idempotency`, determines which sidecar runs it.

mod problem;

use std::{
    pin::{Pin, pin},
    sync::Arc,
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts};
use http_body::Body;
use http_body_util::BodyExt as _;
use tokio::sync::oneshot;

use self::problem::Problem;
use crate::{
    context::run_claims::{Decision, IdempotentRequest, Outcome, Refusal, StoredResponse},
    message::{body::UploadFault, client_body::ClientBody, headers::RequestInfo, incoming::Incoming},
    request::{
        client_request::ClientRequest,
        forward,
        record::{
            RequestRecord,
            attempt_outcome::{MAY_HAVE_RUN, is_one_of},
        },
        respond::{
            rejection::Rejection,
            reply::{self, NotRun, Reason},
            response_body::{PrefetchedFrames, ResponseBody},
        },
    },
};
use outrigger_policy::{
    idempotency::{IdempotencyParams, WithoutStore},
    route::normalise_authority,
};
use outrigger_snapshot::{Route, RouteAction};
use outrigger_types::{Direction, idempotency_key};

/// Marks a response that was replayed.
const REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");
/// Fields of a response that give its client a session. Only the client of the first request gets them.
const NEVER_REPLAYED: [&str; 4] =
    ["set-cookie", "set-cookie2", "authentication-info", "proxy-authentication-info"];
/// Maximum body size of a request with a key, since the whole body is compared.
const MAX_BODY: usize = 1024 * 1024;
/// Timeout for the next bytes of a body.
const BODY_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request keeps a slot of the application while its key is looked up.
const SLOT_HOLD: Duration = Duration::from_millis(250);

/// Returns the settings of a route to a service if they apply to this request. They do not apply to methods that can be
/// repeated anyway, nor to requests whose response cannot be stored (upgrades, gRPC).
pub(crate) fn params_for(route: &Route, request: &ClientRequest) -> Option<IdempotencyParams> {
    let params = route.traffic.idempotency.as_ref()?;
    applies(route, &request.head, &request.info, request.record.grpc).then(|| params.clone())
}

pub(crate) fn applies(route: &Route, head: &Parts, info: &RequestInfo, is_grpc: bool) -> bool {
    matches!(route.action, RouteAction::Forward(_))
        && !matches!(
            head.method,
            Method::GET | Method::HEAD | Method::OPTIONS | Method::TRACE | Method::CONNECT
        )
        && info.upgrade.is_none()
        && !is_grpc
}

pub(crate) fn requires_key(params: &IdempotencyParams, method: &Method) -> bool {
    params.required && matches!(*method, Method::POST | Method::PATCH)
}

/// Runs the request, or returns the response of an earlier one with the same key.
#[expect(
    clippy::disallowed_methods,
    reason = "requests with an idempotency key, on the worker's runtime; they complete even without a client"
)]
pub(crate) async fn serve(
    route: Arc<Route>,
    mut request: Box<ClientRequest>,
    params: IdempotencyParams,
) -> Response<ResponseBody> {
    let key = match idempotency_key(&request.head.headers) {
        Ok(Some(key)) => key.to_owned(),
        Ok(None) if !requires_key(&params, &request.head.method) => {
            return forward::forward(&route, request).await;
        }
        Ok(None) => return Problem::KEY_MISSING.reply(&route, request.record, None),
        Err(_) => return Problem::KEY_INVALID.reply(&route, request.record, None),
    };
    let body = match collect(&mut request.body).await {
        Ok(body) => body,
        Err(reason) => return Rejection::for_route(&route, reason).into_response(request.record),
    };
    request.body = ClientBody::new(Incoming::Buffered(Some(body.clone())), http::Version::HTTP_11);
    let keyed_request = describe(&request, key, body, params);
    // Continues if the client disconnects: otherwise the claim would stay open, and a repetition needs the response.
    let (response_tx, response_rx) = oneshot::channel();
    tokio::task::spawn_local(async move {
        // The client may have disconnected.
        let _ = response_tx.send(run_once(&route, request, keyed_request).await);
    });
    response_rx.await.unwrap_or_else(|_| {
        let mut response = Response::new(ResponseBody::Local(None, None));
        *response.status_mut() = StatusCode::INTERNAL_SERVER_ERROR;
        response
    })
}

/// Returns what decides whether `request` repeats an earlier one.
fn describe(
    request: &ClientRequest,
    key: String,
    body: Bytes,
    params: IdempotencyParams,
) -> IdempotentRequest {
    let ClientRequest { head, info, record, .. } = request;
    let downstream = &record.downstream;
    // All services with a local port may be called by the same host.
    let called = downstream.entry.as_ref().and_then(|entry| entry.params.called_host.as_deref());
    let sent = String::from_utf8_lossy(info.authority.as_bytes());
    let host = || normalise_authority(called.unwrap_or(&sent));
    IdempotentRequest {
        key,
        service: Arc::clone(&downstream.worker.snapshot.load().inbound.cluster.params.name),
        host: (downstream.side == Direction::Outbound).then(host),
        called: host().split(['.', ':']).next().unwrap_or_default().to_owned(),
        caller: match &downstream.caller {
            Some(caller) => Some(caller.name().to_owned()),
            // Apart from the keys of the application. No service has such a name.
            None => downstream.has_own_routes().then(|| "(visitors)".to_owned()),
        },
        verified: record.verified.as_ref().map(|verified| Arc::clone(&verified.claims)),
        request_id: String::from_utf8_lossy(record.request_id().unwrap_or_default()).into_owned(),
        method: head.method.clone(),
        target: head.uri.path_and_query().map_or("/", |target| target.as_str()).to_owned(),
        headers: head.headers.clone(),
        body,
        params,
    }
}

/// Runs the request if no other one with the same key did, and stores the result.
async fn run_once(
    route: &Arc<Route>,
    mut request: Box<ClientRequest>,
    keyed_request: IdempotentRequest,
) -> Response<ResponseBody> {
    let claims = request.record.downstream.worker.claims.clone();
    let IdempotencyParams { max_response, without_store, .. } = keyed_request.params;
    let mut deciding = pin!(claims.decide(keyed_request));
    let decision = if let Ok(decision) = tokio::time::timeout(SLOT_HOLD, &mut deciding).await {
        decision
    } else {
        // It probably waits for the request that it repeats. If it runs after all, it waits for another slot.
        request.record.admitted.fixed_slot = None;
        deciding.await
    };
    match decision {
        Decision::Run(claim) => {
            let (response, outcome) =
                buffer_response(forward::forward(route, request).await, max_response).await;
            claim.settle(outcome).await;
            response
        }
        Decision::Replay(response) => replay(*response, request.record),
        Decision::Refuse(Refusal::StoreUnavailable | Refusal::StoreFull, _)
            if without_store == WithoutStore::Run =>
        {
            forward::forward(route, request).await
        }
        Decision::Refuse(refusal, id) => Problem::from(refusal).reply(route, request.record, id.as_deref()),
    }
}

/// Reads the complete body of a request.
async fn collect(body: &mut ClientBody) -> Result<Bytes, Reason> {
    let mut buffer = BytesMut::new();
    loop {
        let frame = match tokio::time::timeout(BODY_IDLE_TIMEOUT, body.frame()).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(None) => return Ok(buffer.freeze()),
            Ok(Some(Err(error))) => return Err(Reason::bad_body(UploadFault::from_error(&error))),
            Err(_) => return Err(Reason::bad_body(UploadFault::TimedOut)),
        };
        // Trailers are neither compared nor forwarded.
        if let Some(data) = frame.data_ref() {
            if buffer.len() + data.len() > MAX_BODY {
                return Err(Reason::bad_body(UploadFault::TooLarge));
            }
            buffer.extend_from_slice(data);
        }
    }
}

/// Reads a response up to the storage limit, and returns the result for the claim. The client gets the response
/// unchanged.
async fn buffer_response(
    response: Response<ResponseBody>,
    max_bytes: usize,
) -> (Response<ResponseBody>, Outcome) {
    if !matches!(response.body(), ResponseBody::Upstream(_)) {
        let outcome =
            if response.extensions().get::<NotRun>().is_some() { Outcome::NotRun } else { Outcome::Unknown };
        return (response, outcome);
    }
    if let Some(outcome) = non_final_outcome(response.status(), response.headers()) {
        return (response, outcome);
    }
    let (head, mut body) = response.into_parts();
    let (mut prefetched, mut buffer) = (PrefetchedFrames::default(), BytesMut::new());
    let outcome = loop {
        match std::future::poll_fn(|cx| Pin::new(&mut body).poll_frame(cx)).await {
            None => {
                let mut headers = head.headers.clone();
                headers.remove(header::CONTENT_LENGTH);
                remove_sessions(&mut headers);
                let body = buffer.freeze();
                break Outcome::Responded(Box::new(StoredResponse { status: head.status, headers, body }));
            }
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    buffer.extend_from_slice(data);
                }
                prefetched.push_back(Ok(frame));
                if buffer.len() > max_bytes {
                    break Outcome::TooLarge(head.status);
                }
            }
            Some(Err(error)) => {
                prefetched.push_back(Err(error));
                break Outcome::Unknown;
            }
        }
    };
    (Response::from_parts(head, ResponseBody::Prefetched(prefetched, Box::new(body))), outcome)
}

/// Returns the result for a response that is not final; `None` if it is final. After a 503 the client retries, after a
/// 401 it logs in first, and it must not get the stored response again.
fn non_final_outcome(status: StatusCode, headers: &HeaderMap) -> Option<Outcome> {
    // Such a response comes from another sidecar on the way.
    if let Some(flag) = headers.get(reply::FLAG_HEADER) {
        return Some(if is_one_of(flag, &MAY_HAVE_RUN) { Outcome::Unknown } else { Outcome::NotRun });
    }
    match status {
        StatusCode::UNAUTHORIZED
        | StatusCode::FORBIDDEN
        | StatusCode::TOO_MANY_REQUESTS
        | StatusCode::SERVICE_UNAVAILABLE => Some(Outcome::NotRun),
        StatusCode::BAD_GATEWAY | StatusCode::GATEWAY_TIMEOUT => Some(Outcome::Unknown),
        _ => None,
    }
}

fn remove_sessions(headers: &mut HeaderMap) {
    for name in NEVER_REPLAYED {
        headers.remove(name);
    }
}

/// Returns the stored response.
fn replay(stored: StoredResponse, record: Box<RequestRecord>) -> Response<ResponseBody> {
    let StoredResponse { status, mut headers, body } = stored;
    // Release 0.2.0 stored them.
    remove_sessions(&mut headers);
    let mut response = reply::direct_response(status, None, body, record);
    let reply_headers = response.headers_mut();
    reply_headers.remove(header::CONTENT_TYPE);
    for name in headers.keys() {
        reply_headers.remove(name);
    }
    reply_headers.extend(headers);
    reply_headers.insert(REPLAYED, HeaderValue::from_static("true"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_types::Flag;

    #[test]
    fn responses_are_classified_as_final_not_run_or_unknown() {
        let outcome = |status: u16, flag: Option<Flag>| {
            let mut headers = HeaderMap::new();
            headers.extend(flag.map(|flag| (reply::FLAG_HEADER, HeaderValue::from_static(flag.as_str()))));
            non_final_outcome(StatusCode::from_u16(status).unwrap(), &headers)
        };
        for status in [200, 302, 400, 409, 500] {
            assert!(outcome(status, None).is_none(), "{status}");
        }
        for (status, flag) in [
            (401, None),
            (403, None),
            (503, None),
            (429, None),
            (503, Some(Flag::NoHealthyEndpoint)),
            (403, Some(Flag::Denied)),
        ] {
            assert!(matches!(outcome(status, flag), Some(Outcome::NotRun)), "{status}");
        }
        for (status, flag) in [(504, None), (502, Some(Flag::UpstreamReset)), (504, Some(Flag::Deadline))] {
            assert!(matches!(outcome(status, flag), Some(Outcome::Unknown)), "{status}");
        }
    }
}
