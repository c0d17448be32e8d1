//! Handles one request to the certificate authority and decides who gets a certificate. A rejected client only learns
//! that it was rejected; the reason is in the log and in the metrics.

use std::{convert::Infallible, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde::Serialize;

use super::CaServerState;
use crate::{
    MeshPhase,
    protocol::{BUNDLE_PATH, CERTIFICATES_PATH, IN_USE_PARAM, MAX_REQUEST, SigningRequest, SigningResponse},
    with_cause,
};
use outrigger_identity::{
    CertificateInfo,
    ca::{CaError, Fingerprint, JoinToken, Presented, Signed},
};
use outrigger_rt::clock;
use outrigger_telemetry::metrics::{CaRequest, CaResult};

/// Minimum lifetime that an authority signs.
const MIN_TTL: Duration = Duration::from_secs(60);

/// Reason why a request was rejected.
struct CaRejection {
    status: StatusCode,
    result: CaResult,
    /// Only for the local log.
    reason: String,
}

impl CaRejection {
    fn new(status: StatusCode, result: CaResult, reason: impl Into<String>) -> Self {
        Self { status, result, reason: reason.into() }
    }

    /// Converts an error with its cause.
    fn from_error(error: &CaError) -> Self {
        let (status, result) = match error {
            CaError::Token(_) => (StatusCode::FORBIDDEN, CaResult::Token),
            CaError::Renewal(_) => (StatusCode::FORBIDDEN, CaResult::Certificate),
            CaError::Request(_) => (StatusCode::FORBIDDEN, CaResult::Csr),
            _ => (StatusCode::SERVICE_UNAVAILABLE, CaResult::Failed),
        };
        Self::new(status, result, with_cause(error))
    }
}

/// Handles a request.
pub(super) async fn handle(
    shared: &Arc<CaServerState>,
    caller: Option<&CertificateInfo>,
    peer: SocketAddr,
    request: Request<Incoming>,
) -> Result<Response<Full<Bytes>>, Infallible> {
    let (method, path) = (request.method().clone(), request.uri().path().to_owned());
    let mut kind = CaRequest::Other;
    let outcome = match (&method, path.as_str()) {
        (&Method::POST, CERTIFICATES_PATH) => handle_certificate(shared, caller, request, &mut kind).await,
        (&Method::GET, BUNDLE_PATH) => {
            kind = CaRequest::Bundle;
            handle_bundle(shared, caller, request.uri().query()).await
        }
        _ => Err(CaRejection::new(StatusCode::NOT_FOUND, CaResult::Malformed, "unknown path")),
    };
    let caller = caller.map_or("-", |facts| facts.id.as_str());
    let response = match outcome {
        Ok(body) => {
            shared.metrics.record_request(kind, CaResult::Ok);
            respond(StatusCode::OK, body)
        }
        Err(CaRejection { status, result, reason }) => {
            shared.metrics.record_request(kind, result);
            tracing::warn!(%peer, caller, result = result.as_str(), reason, "certificate authority rejected a request");
            respond(status, Bytes::from_static(b"{}"))
        }
    };
    Ok(response)
}

fn respond(status: StatusCode, body: Bytes) -> Response<Full<Bytes>> {
    let mut response = Response::new(Full::new(body));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    if status == StatusCode::SERVICE_UNAVAILABLE || status == StatusCode::TOO_MANY_REQUESTS {
        headers.insert(header::RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

fn json(value: &impl Serialize) -> Result<Bytes, CaRejection> {
    let written = serde_json::to_vec(value).map(Bytes::from);
    written.map_err(|error| {
        CaRejection::new(StatusCode::SERVICE_UNAVAILABLE, CaResult::Failed, error.to_string())
    })
}

/// Authorization of a request for a certificate.
enum CertificateAuthorization {
    Token(JoinToken),
    Certificate(Presented),
}

/// Signs a certificate, and sets the `kind` of the request as soon as it is known.
async fn handle_certificate(
    shared: &Arc<CaServerState>,
    caller: Option<&CertificateInfo>,
    request: Request<Incoming>,
    kind: &mut CaRequest,
) -> Result<Bytes, CaRejection> {
    // Before the body is read, a client with a certificate counts as a renewal for the rate limits.
    *kind = if caller.is_some() { CaRequest::Renew } else { CaRequest::Join };
    let bucket = if caller.is_some() { &shared.renewals } else { &shared.joins };
    let is_allowed = bucket.lock().unwrap_or_else(std::sync::PoisonError::into_inner).take(clock::now());
    if !is_allowed {
        let reason = "too many requests per second";
        return Err(CaRejection::new(StatusCode::TOO_MANY_REQUESTS, CaResult::Overflow, reason));
    }
    let signing_request = read_request(request).await?;
    let authorization = authorize(&signing_request, caller)?;
    *kind = match authorization {
        CertificateAuthorization::Token(_) => CaRequest::Join,
        CertificateAuthorization::Certificate(_) => CaRequest::Renew,
    };
    json(&SigningResponse::from(sign(shared, signing_request, authorization).await?))
}

fn authorize(
    signing_request: &SigningRequest,
    caller: Option<&CertificateInfo>,
) -> Result<CertificateAuthorization, CaRejection> {
    let refused = |result, reason: &str| CaRejection::new(StatusCode::FORBIDDEN, result, reason);
    if let Some(token) = &signing_request.token {
        let token =
            token.parse().map_err(|error| refused(CaResult::Token, &format!("invalid token: {error}")))?;
        return Ok(CertificateAuthorization::Token(token));
    }
    let refused = |reason| refused(CaResult::Certificate, reason);
    let caller = caller.ok_or_else(|| refused("neither a token nor a certificate was presented"))?;
    let presented = Presented::of(caller);
    presented
        .map(CertificateAuthorization::Certificate)
        .ok_or_else(|| refused("the certificate's serial number is not from this authority"))
}

async fn read_request(request: Request<Incoming>) -> Result<SigningRequest, CaRejection> {
    let malformed = |reason: String| CaRejection::new(StatusCode::BAD_REQUEST, CaResult::Malformed, reason);
    let body = Limited::new(request.into_body(), MAX_REQUEST).collect().await;
    let body = match body {
        Ok(body) => body.to_bytes(),
        Err(error) if error.is::<LengthLimitError>() => {
            let reason = format!("the body is longer than {MAX_REQUEST} bytes");
            return Err(CaRejection::new(StatusCode::PAYLOAD_TOO_LARGE, CaResult::Malformed, reason));
        }
        Err(error) => return Err(malformed(format!("incomplete body: {error}"))),
    };
    // The parser's message could contain part of a token.
    let read = serde_json::from_slice(&body);
    read.map_err(|error: serde_json::Error| malformed(format!("invalid request at byte {}", error.column())))
}

/// Signs a certificate when it is the request's turn. If the client disconnects, signing continues.
async fn sign(
    shared: &Arc<CaServerState>,
    signing_request: SigningRequest,
    authorization: CertificateAuthorization,
) -> Result<Signed, CaRejection> {
    let node = signing_request.node.as_deref().map(str::parse).transpose().map_err(|error| {
        CaRejection::new(StatusCode::BAD_REQUEST, CaResult::Malformed, format!("invalid node: {error}"))
    })?;
    let busy = |_| CaRejection::new(StatusCode::SERVICE_UNAVAILABLE, CaResult::Overflow, "the queue is full");
    let queue_permit = Arc::clone(&shared.queue).try_acquire_owned().map_err(busy)?;
    let shutting_down = || {
        CaRejection::new(StatusCode::SERVICE_UNAVAILABLE, CaResult::Failed, "the process is shutting down")
    };
    let signer_permit = Arc::clone(&shared.signer).acquire_owned().await.map_err(|_| shutting_down())?;
    let requested = signing_request.ttl_seconds.map_or(shared.leaf_ttl, Duration::from_secs);
    let ttl = Some(requested.min(shared.leaf_ttl).max(MIN_TTL));
    let authority = Arc::clone(&shared.authority);
    let signing = outrigger_rt::spawn_blocking(move || {
        let _permits = (queue_permit, signer_permit);
        match authorization {
            CertificateAuthorization::Token(token) => {
                authority.join(&signing_request.csr, &token, node, ttl, clock::wall())
            }
            CertificateAuthorization::Certificate(presented) => {
                authority.renew(&signing_request.csr, &presented, ttl, clock::wall())
            }
        }
    });
    let signed =
        signing.await.map_err(|_| shutting_down())?.map_err(|error| CaRejection::from_error(&error))?;
    let leaf = &signed.leaf;
    let node = leaf.node.as_ref().map_or("-", |node| node.as_str());
    tracing::info!(identity = %leaf.identity, node, serial = %leaf.serial, until = %leaf.not_after, "certificate signed");
    Ok(signed)
}

async fn handle_bundle(
    shared: &Arc<CaServerState>,
    caller: Option<&CertificateInfo>,
    query: Option<&str>,
) -> Result<Bytes, CaRejection> {
    let caller = caller.ok_or_else(|| {
        CaRejection::new(StatusCode::FORBIDDEN, CaResult::Certificate, "no certificate was presented")
    })?;
    let published = shared.published.load();
    let in_use = query.and_then(|query| query.strip_prefix(IN_USE_PARAM)).map(str::parse::<Fingerprint>);
    let newest = Fingerprint::of(published.bundle.as_bytes());
    if let (Some(Ok(in_use)), Some(presented)) = (in_use, Presented::of(caller))
        && in_use == newest
        && published.phase != MeshPhase::Steady
    {
        let authority = Arc::clone(&shared.authority);
        let acknowledged =
            outrigger_rt::spawn_blocking(move || authority.acknowledge(&presented, clock::wall()));
        // The client reports it again with its next fetch.
        if let Ok(Err(error)) = acknowledged.await {
            tracing::warn!(%error, "certificate authority cannot record that a sidecar uses the new trust bundle");
        }
    }
    json(&*published)
}
