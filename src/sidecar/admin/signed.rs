//! Signed requests (ADR 0092): the challenge for a command, and the checks of a signature that come after that of its key.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, StatusCode, header::IF_MATCH};

use super::{
    Problem,
    body::{Body, read_escaped_body},
    caller::Caller,
    context::Context,
    endpoints, guard,
    response::{AdminResponse, Detail},
};
use outrigger_rt::clock;
use outrigger_types::{
    IDEMPOTENCY_KEY,
    operator::{CHALLENGE, CHALLENGE_REQUEST, Challenge, RequestContent, SignedRequest},
};

/// Adds the challenge to `response`, if the client asks for one.
pub(super) async fn challenge(
    context: &Context,
    headers: &HeaderMap,
    mut response: AdminResponse,
) -> AdminResponse {
    let next = headers.get(CHALLENGE_REQUEST).and_then(|value| value.to_str().ok()?.split_once(' '));
    let Some((method, path)) = next else { return response };
    let mut server_ticket = None;
    if method.parse::<Method>().is_ok_and(|method| endpoints::is_for_server(&method, path)) {
        server_ticket = context.handlers.server_ticket.run(()).await.ok().flatten();
    }
    let service = context.handlers.service.read().as_deref().unwrap_or_default().to_owned();
    let challenge =
        context.tickets.issue(clock::now()).map(|ticket| Challenge { ticket, server_ticket, service });
    if let Some(Ok(value)) = challenge.map(|challenge| HeaderValue::try_from(challenge.to_string())) {
        response.headers_mut().insert(CHALLENGE, value);
    }
    response
}

/// Uses up the ticket of `signed`, and returns the request with its body, if that is the signed one.
pub(super) async fn accept(
    context: &Context,
    caller: &Caller,
    signed: &SignedRequest,
    request: Request<Body>,
) -> Result<Request<Bytes>, Problem> {
    let refusal = |detail| Problem::new(StatusCode::UNAUTHORIZED, detail);
    let ticket = match caller {
        Caller::Member { .. } => {
            signed.challenge.server_ticket.as_deref().and_then(|ticket| ticket.split_once('@'))
        }
        Caller::Tcp { .. } | Caller::Unix { .. } => Some((&*signed.challenge.ticket, "")),
    };
    guard::check_signed_host(&signed.host, caller, &context.hosts)?;
    if !ticket.is_some_and(|(ticket, _)| context.tickets.redeem(ticket, clock::now())) {
        return Err(refusal("the signature was used before, is older than 30 s, or is for another sidecar"));
    }
    let (head, body) = request.into_parts();
    let body = read_escaped_body(Request::new(body)).await?;
    let (idempotency_key, if_match) = (only(&head.headers, IDEMPOTENCY_KEY)?, only(&head.headers, IF_MATCH)?);
    if !signed.has_content(RequestContent { idempotency_key, if_match, body: &body }) {
        return Err(refusal("the signature is that of another request"));
    }
    Ok(Request::from_parts(head, body))
}

/// Adds the likely cause if the store has refused a change although this sidecar has verified its operator.
pub(super) async fn explain_denial(context: &Context, response: AdminResponse) -> AdminResponse {
    let detail =
        response.extensions().get::<Detail>().filter(|detail| detail.0.contains("the operator token"));
    let Some(Detail(detail)) = detail.filter(|_| response.status() == StatusCode::FORBIDDEN) else {
        return response;
    };
    let cause = "the servers have not accepted the operator's signature. Those of release 0.5 take only the token of `initial`, \
                 and only with --send-token";
    let problem = if context.handlers.server_ticket.run(()).await.is_ok_and(|ticket| ticket.is_some()) {
        let detail =
            "no server answered when the request was signed, and nothing has changed; repeat the command";
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, detail)
    } else {
        Problem::new(StatusCode::FORBIDDEN, format!("{cause}: {detail}"))
    };
    let mut explained = problem.to_response();
    explained.extensions_mut().extend(response.extensions().clone());
    explained
}

/// The value of a signed header; empty without one. A second or an empty one would escape the signature.
fn only(headers: &HeaderMap, name: impl http::header::AsHeaderName) -> Result<&[u8], Problem> {
    let mut values = headers.get_all(name).into_iter().map(HeaderValue::as_bytes);
    match (values.next(), values.next()) {
        (Some([]), _) | (_, Some(_)) => Err(Problem::bad_request("a signed header is empty or repeated")),
        (value, None) => Ok(value.unwrap_or_default()),
    }
}
