//! End user tokens (JWT) of inbound requests: extracts and verifies them, and passes their claims to the application as
//! headers. `identity::jwt` verifies the token.

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts};
use http_body::Body as _;

use crate::{
    message::headers::{self, RequestInfo},
    request::{
        admit::authorize::rule_view,
        client_request::ClientRequest,
        respond::{rejection::Rejection, reply::Reason},
    },
};
use outrigger_identity::jwt::{Refusal, Verified, Verifier};
use outrigger_policy::{authz::Port, cors::is_preflight, overrides::methods_in_head};
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::{Direction, Flag, SpiffeId};

/// Determines the end user of a request, for its record. Removes claim headers in any case, because only the sidecar may
/// set them.
///
/// # Errors
/// The refusal if the token is invalid, or missing where one is required.
pub(crate) fn authenticate(snapshot: &MeshSnapshot, request: &mut ClientRequest) -> Result<(), Refusal> {
    let ClientRequest { head, info, record, body, .. } = request;
    let downstream = &record.downstream;
    let verifier = snapshot.inbound.jwt.as_ref().filter(|_| downstream.side == Direction::Inbound);
    let Some(verifier) = verifier else { return Ok(()) };
    let now = downstream.worker.wall_at(record.started);
    let caller = (downstream.caller_id(), downstream.port(&snapshot.inbound));
    let is_exempt = body.is_end_stream() && is_allowed_preflight(snapshot, caller, head, info);
    record.verified = exchange_token(verifier, &mut head.headers, |token| {
        if is_exempt { Ok(None) } else { verifier.verify(token, now) }
    })?;
    Ok(())
}

/// Whether the request is a CORS preflight that needs no token: browsers never send one with it. A rule must list the
/// method, because many applications run the handler of a path for any method, and anybody can send such a request.
pub(crate) fn is_allowed_preflight(
    snapshot: &MeshSnapshot,
    caller: (Option<&SpiffeId>, Port),
    head: &Parts,
    info: &RequestInfo,
) -> bool {
    is_preflight(&head.method, &head.headers)
        && !head.headers.contains_key(header::AUTHORIZATION)
        && info.upgrade.is_none()
        && methods_in_head(head).is_empty()
        && snapshot.inbound.authz.allows_method_by_name(&rule_view(caller, head, info, None))
}

/// Checks the token in `fields` with `verify`, and leaves in them what the application gets.
pub(crate) fn exchange_token(
    verifier: &Verifier,
    fields: &mut HeaderMap,
    verify: impl FnOnce(Result<Option<&[u8]>, Refusal>) -> Result<Option<Arc<Verified>>, Refusal>,
) -> Result<Option<Arc<Verified>>, Refusal> {
    headers::remove_lookalikes(fields, verifier.reserved());
    let found = verify(bearer_token(fields)).inspect_err(|_| {
        // In audit mode the application must not get an invalid token that it would otherwise never receive.
        if !verifier.forwards_tokens() {
            fields.remove(header::AUTHORIZATION);
        }
    })?;
    if let Some(token) = &found {
        if !token.forward_token {
            fields.remove(header::AUTHORIZATION);
        }
        for (name, value) in &token.headers {
            fields.insert(name, value.clone());
        }
    }
    Ok(found)
}

/// Rejects a request with an invalid token. The details are only logged, because they would help an attacker.
pub(crate) fn reject(snapshot: &MeshSnapshot, refusal: Refusal) -> Box<Rejection> {
    let (flag, error_type) = (Flag::Unauthenticated, "http_request_denied");
    let reason = Reason::undisclosed(StatusCode::UNAUTHORIZED, flag, error_type, cause(refusal));
    // RFC 6750 §3.1: no error code if there is no token.
    let challenge = if refusal == Refusal::Missing { "Bearer" } else { "Bearer error=\"invalid_token\"" };
    Rejection::for_route(&snapshot.inbound.route, reason)
        .with_field(header::WWW_AUTHENTICATE, HeaderValue::from_static(challenge))
}

/// Returns the reason for the access log.
const fn cause(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::Missing => "token_missing",
        Refusal::TooLarge | Refusal::Malformed(_) | Refusal::Algorithm => "token_malformed",
        Refusal::Issuer | Refusal::UnknownKey => "token_unknown_key",
        Refusal::Signature => "token_signature",
        Refusal::Audience => "token_audience",
        Refusal::Expired => "token_expired",
        Refusal::NotYetValid => "token_not_yet_valid",
    }
}

/// Returns the token from the `Authorization` header. Schemes other than `Bearer` are ignored, but what an application
/// may take for a bearer token is not: they split at any white space, also that of Unicode, or just cut the word off.
fn bearer_token(headers: &HeaderMap) -> Result<Option<&[u8]>, Refusal> {
    let mut fields = headers.get_all(header::AUTHORIZATION).iter();
    let Some(field) = fields.next() else { return Ok(None) };
    if fields.next().is_some() {
        return Err(Refusal::Malformed("more than one `Authorization` header"));
    }
    let field = field.as_bytes().trim_ascii();
    let start = field.iter().position(u8::is_ascii_graphic).unwrap_or_default();
    let Some((scheme, rest)) = field[start..].split_at_checked(SCHEME.len()) else { return Ok(None) };
    if !scheme.eq_ignore_ascii_case(SCHEME) {
        return Ok(None);
    }
    let word = rest.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte)).count();
    match (start, word, rest.get(word)) {
        (0, 0, Some(b' ' | b'\t')) => Ok(Some(rest.trim_ascii())),
        // Another scheme that starts with the same letters.
        (0, 1.., Some(b' ')) => Ok(None),
        (_, 0, None) => Err(Refusal::Malformed("no token")),
        _ => Err(Refusal::Malformed("no space between `Bearer` and the token")),
    }
}

const SCHEME: &[u8] = b"Bearer";

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in fields {
            headers.append(*name, HeaderValue::from_static(value));
        }
        headers
    }

    #[test]
    fn the_bearer_scheme_is_case_insensitive() {
        for value in ["Bearer a.b.c", "bearer a.b.c", "BEARER  a.b.c", "Bearer\ta.b.c", " Bearer \t a.b.c"] {
            let fields = headers(&[("authorization", value)]);
            assert_eq!(bearer_token(&fields), Ok(Some(&b"a.b.c"[..])), "{value}");
        }
    }

    #[test]
    fn other_schemes_carry_no_token() {
        for value in ["", "Basic YTpi", "Bear", "BearerX a.b.c", "Digest username=\"a\""] {
            assert_eq!(bearer_token(&headers(&[("authorization", value)])), Ok(None), "{value}");
        }
        assert_eq!(bearer_token(&HeaderMap::new()), Ok(None));
    }

    #[test]
    fn what_an_application_may_take_for_a_bearer_token_does_not_pass_unverified() {
        let values: [&[u8]; 6] = [
            b"Bearer\xa0a.b.c",
            b"Bearer\x85a.b.c",
            "Bearer\u{2003}a.b.c".as_bytes(),
            b"\xa0Bearer a.b.c",
            b"Bearer:a.b.c",
            b"Bearera.b.c",
        ];
        for value in values {
            let fields =
                HeaderMap::from_iter([(header::AUTHORIZATION, HeaderValue::from_bytes(value).unwrap())]);
            assert!(matches!(bearer_token(&fields), Err(Refusal::Malformed(_))), "{value:?}");
        }
    }

    #[test]
    fn two_authorization_headers_are_refused_whatever_they_are() {
        for second in ["Bearer a.b.c", "Basic YTpi", ""] {
            let fields = headers(&[("authorization", "Bearer a.b.c"), ("authorization", second)]);
            assert!(matches!(bearer_token(&fields), Err(Refusal::Malformed(_))), "{second}");
        }
        assert!(matches!(bearer_token(&headers(&[("authorization", "Bearer")])), Err(Refusal::Malformed(_))));
    }
}
