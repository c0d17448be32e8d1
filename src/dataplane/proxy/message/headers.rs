//! Cleans message heads: removes hop-by-hop fields and fields that only sidecars may set, and determines the one
//! authority of a request. RFC 9110 §7.6.1, RFC 9113 §8.2.2 and §8.3.1.

use bytes::Bytes;
use http::{
    HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, Version,
    header::{self, Entry},
    request, response,
    uri::{Authority, PathAndQuery, Scheme},
};
use http_body::Frame;
use hyper::ext::ReasonPhrase;

use super::{
    error::Refused,
    framing,
    hints::{CARRIED, FORWARDED_CLIENT_CERT, Hints, QUEUE, SOURCE},
    host,
    http1::OwnField,
    path,
    spelling::{ListedNames, SPELLING},
    upgrade::Upgrade,
};
use outrigger_policy::{
    authz::is_header_alias,
    fault::{Fault, parse_abort, parse_delay},
    queue::Condition,
};
use outrigger_snapshot::listeners::message::{Normalisation, Underscores};
use outrigger_types::Priority;

/// Findings of the cleaning.
#[derive(Debug)]
pub(crate) struct RequestInfo {
    /// The authority of the request, as the client sent it.
    pub(crate) authority: HeaderValue,
    /// Whether servers may read the path in different ways, so that it needs [`normalise_target`] before any decision
    /// depends on it.
    pub(crate) has_ambiguous_path: bool,
    /// Protocol of the upgrade that the client asks for.
    pub(crate) upgrade: Option<Box<Upgrade>>,
    /// Whether `TE: trailers` was present, which gRPC needs on HTTP/2.
    pub(crate) wants_trailers: bool,
    /// Whether the client sent `Expect: 100-continue`.
    pub(crate) expects_continue: bool,
    /// Information from the caller's sidecar.
    pub(crate) hints: Hints,
    /// Fault that the caller asks for. The route determines whether it may.
    pub(crate) requested_fault: Fault,
    /// Priority class from the caller.
    pub(crate) priority: Priority,
    /// Whether it has the name of a caller, so that the client may be a reverse proxy that passes on what its sidecar gave it.
    pub(crate) names_caller: bool,
    /// The scheme of its target, if the application is to get that in the absolute form, as a forward proxy needs it.
    pub(crate) absolute_form: Option<AbsoluteForm>,
}

/// The schemes that the framing guard accepts in a target.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AbsoluteForm {
    Http,
    Https,
}

impl AbsoluteForm {
    /// The form of a head that is not cleaned yet.
    pub(crate) fn of(head: &request::Parts) -> Option<Self> {
        let scheme = head.uri.scheme().filter(|_| head.version != Version::HTTP_2)?;
        Some(if *scheme == Scheme::HTTPS { Self::Https } else { Self::Http })
    }

    /// Gives this form back to the target of a cleaned head. `*` has none.
    #[cold]
    pub(crate) fn restore(self, head: &mut request::Parts, authority: &HeaderValue) {
        let mut parts = head.uri.clone().into_parts();
        parts.authority = Authority::try_from(authority.as_bytes()).ok().filter(|_| head.uri.path() != "*");
        parts.scheme = Some(match self {
            Self::Http => Scheme::HTTP,
            Self::Https => Scheme::HTTPS,
        });
        if let Ok(uri) = Uri::from_parts(parts) {
            head.uri = uri;
        }
    }
}

/// Fields that need processing, found in one pass over the names. Most requests have none, and one pass is cheaper than
/// a lookup for each.
#[derive(Default)]
struct SpecialFields {
    connection: bool,
    keep_alive: bool,
    proxy_connection: bool,
    proxy_authorization: bool,
    te: bool,
    transfer_encoding: bool,
    upgrade: bool,
    http2_settings: bool,
    expect: bool,
    /// Not in `reserved`, which then needs no memory for most requests between sidecars.
    carried: bool,
    condition: bool,
    reserved: Vec<HeaderName>,
}

/// Header with the [flag](outrigger_types::Flag) of a reply.
pub(crate) const FLAG_HEADER: HeaderName = HeaderName::from_static("x-outrigger-flag");
/// Accompanies every flag that an outbound listener sends. Its client may pass the response on, and the flag then says nothing
/// about the request that this client got.
pub(crate) const LISTENER_HEADER: HeaderName = HeaderName::from_static("x-outrigger-listener");
pub(crate) const OUTBOUND_LISTENER: HeaderValue = HeaderValue::from_static("outbound");
pub(crate) const PROXY_STATUS: HeaderName = HeaderName::from_static("proxy-status");
pub(crate) const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
static PROXY_CONNECTION: HeaderName = HeaderName::from_static("proxy-connection");
static KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");
static HTTP2_SETTINGS: HeaderName = HeaderName::from_static("http2-settings");
/// Priority of a request, as set by its caller. It is forwarded, because every hop has its own limit.
const PRIORITY: HeaderName = HeaderName::from_static("x-outrigger-priority");
const FAULT_DELAY: HeaderName = HeaderName::from_static("x-outrigger-fault-delay");
const FAULT_ABORT: HeaderName = HeaderName::from_static("x-outrigger-fault-abort");
/// Headers that only sidecars may set.
const RESERVED_PREFIX: &str = "x-outrigger-";

fn find_special_fields(headers: &HeaderMap) -> SpecialFields {
    let mut found = SpecialFields::default();
    for name in headers.keys() {
        match name.as_str() {
            "connection" => found.connection = true,
            "keep-alive" => found.keep_alive = true,
            "proxy-connection" => found.proxy_connection = true,
            "proxy-authorization" => found.proxy_authorization = true,
            "te" => found.te = true,
            "transfer-encoding" => found.transfer_encoding = true,
            "upgrade" => found.upgrade = true,
            "http2-settings" => found.http2_settings = true,
            "expect" => found.expect = true,
            "x-outrigger-carried" => found.carried = true,
            "x-outrigger-queue" => found.condition = true,
            other
                if matches!(other.as_bytes(), [b'x', next, ..] if !next.is_ascii_alphanumeric())
                    && is_reserved(other) =>
            {
                found.reserved.push(name.clone());
            }
            _ => {}
        }
    }
    found
}

/// Whether only sidecars may set a field of this name, or one that a reader may confuse with it (`_` or `.` for `-`).
pub(crate) fn is_reserved(name: &str) -> bool {
    let start = name.get(..RESERVED_PREFIX.len());
    start.is_some_and(|start| is_header_alias(start, RESERVED_PREFIX))
        || is_header_alias(name, FORWARDED_CLIENT_CERT.as_str())
}

/// Cleans a request head in place and determines its authority. Afterwards `uri` contains only path and query, and
/// there is no `Host`: the attempt adds what its protocol needs. The path is not normalised.
///
/// # Errors
/// If the head is ambiguous or its target cannot be routed. The head is then only partly cleaned and must not be
/// forwarded. Its `Host` is still present, or restored, unless it caused the error.
pub(crate) fn clean_request(
    parts: &mut request::Parts,
    normalisation: &Normalisation,
) -> Result<RequestInfo, Refused> {
    let authority = host::take_authority(parts)?;
    let cleaned = clean_target(parts);
    if let Err(refused) =
        cleaned.and_then(|()| clean_underscores(&mut parts.headers, normalisation.underscores))
    {
        parts.headers.insert(header::HOST, authority);
        return Err(refused);
    }
    let has_ambiguous_path = path::normalise(parts.uri.path(), normalisation) != Ok(None);
    clean_content_length(&mut parts.headers);
    let found = find_special_fields(&parts.headers);
    let wants_trailers = found.te && has_token(&parts.headers, &header::TE, "trailers");
    let upgrade = (found.upgrade && found.connection && parts.version == Version::HTTP_11)
        .then(|| requested_upgrade(&parts.headers))
        .flatten();
    drop_hop_by_hop(&mut parts.headers, &found);
    // Added again if the endpoint is to decide.
    let expectation = found.expect.then(|| parts.headers.remove(header::EXPECT)).flatten();
    let expects_continue =
        expectation.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"));
    let (mut hints, mut requested_fault) = (Hints::default(), Fault::default());
    let (mut priority, mut spelling) = (Priority::default(), None);
    if found.condition {
        hints.condition = parts.headers.remove(&QUEUE).map(|value| Condition::decode(value.as_bytes()));
    }
    let names_caller = found.reserved.contains(&SOURCE);
    // Identities and sidecar headers are removed, whoever sent them; only the priority is forwarded.
    for name in found.reserved.into_iter().chain(found.carried.then_some(CARRIED)) {
        if name == PRIORITY {
            priority =
                parts.headers.get(PRIORITY).map_or(priority, |value| Priority::parse(value.as_bytes()));
            continue;
        }
        match parts.headers.remove(&name) {
            Some(value) if name == FAULT_DELAY => requested_fault.delay = parse_delay(value.as_bytes()),
            Some(value) if name == FAULT_ABORT => requested_fault.abort = parse_abort(value.as_bytes()),
            Some(value) if name == SPELLING => spelling = Some(ListedNames(value)),
            Some(value) => hints.read(&name, value),
            None => {}
        }
    }
    if let Some(spelling) = spelling.filter(|_| hints.is_http1 && parts.version == Version::HTTP_2) {
        parts.extensions.insert(spelling);
    }
    Ok(RequestInfo {
        authority,
        has_ambiguous_path,
        upgrade,
        wants_trailers,
        expects_continue,
        hints,
        requested_fault,
        priority,
        names_caller,
        absolute_form: None,
    })
}

/// Normalises the path of a cleaned head.
///
/// # Errors
/// If the path has no normal form. The head is then unchanged.
pub(crate) fn normalise_target(
    parts: &mut request::Parts,
    normalisation: &Normalisation,
) -> Result<(), Refused> {
    let target = parts.uri.path_and_query().map_or("/", PathAndQuery::as_str);
    if let Some(normal) = path::normalise(target, normalisation).map_err(Refused::bad_request)? {
        parts.uri = Uri::from(parse_target(normal)?);
    }
    Ok(())
}

/// Cleans a response head in place. `switching` keeps the fields that a 101 needs.
pub(crate) fn clean_response(parts: &mut response::Parts, switching: bool) {
    let found = find_special_fields(&parts.headers);
    if found.transfer_encoding {
        // The body was parsed as chunked; an additional length is wrong or a smuggling attempt (RFC 9112 §6.3).
        parts.headers.remove(header::CONTENT_LENGTH);
    }
    clean_length(parts);
    if found.condition {
        parts.headers.remove(&QUEUE);
    }
    if !found.reserved.is_empty()
        && let Some(list) = parts.headers.remove(SPELLING)
    {
        parts.extensions.insert(ListedNames(list));
    }
    if parts.extensions.get::<ReasonPhrase>().is_some_and(|reason| reason.as_bytes().is_empty()) {
        // Some clients need one; they get the usual one.
        parts.extensions.remove::<ReasonPhrase>();
    }
    parts.version = Version::HTTP_11;
    let upgrade = if switching { parts.headers.get(header::UPGRADE).cloned() } else { None };
    drop_hop_by_hop(&mut parts.headers, &found);
    if let Some(upgrade) = upgrade {
        parts.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
        parts.headers.insert(header::UPGRADE, upgrade);
    }
}

/// Leaves at most one plain `Content-Length`, as HTTP/2 needs it. An invalid one only gets here without a body.
fn clean_length(parts: &mut response::Parts) {
    /// Every number of this many digits is valid.
    const MAX_DIGITS: usize = 18;
    let mut values = parts.headers.get_all(header::CONTENT_LENGTH).into_iter();
    let Some(first) = values.next().map(HeaderValue::as_bytes) else { return };
    // RFC 9110 §8.6.
    let is_forbidden = parts.status == StatusCode::NO_CONTENT || parts.status.is_informational();
    let is_plain = (1..=MAX_DIGITS).contains(&first.len()) && first.iter().all(u8::is_ascii_digit);
    if is_plain && values.next().is_none() && !is_forbidden {
        return;
    }
    match framing::announced_length(&parts.headers).filter(|_| !is_forbidden) {
        Some(length) => parts.headers.insert(header::CONTENT_LENGTH, length.into()),
        None => parts.headers.remove(header::CONTENT_LENGTH),
    };
}

/// Removes fields that are not permitted in trailers (RFC 9110 §6.5.1): framing, routing and authentication would
/// otherwise change after they were processed.
pub(crate) fn clean_trailers(frame: Frame<Bytes>) -> Frame<Bytes> {
    let is_forbidden = |name: &&HeaderName| match name.as_str() {
        "authorization" | "connection" | "content-encoding" | "content-length" | "content-range"
        | "content-type" | "cookie" | "expect" | "host" | "set-cookie" | "te" | "transfer-encoding"
        | "upgrade" | "keep-alive" | "proxy-connection" => true,
        // gRPC sends its status in trailers; sidecars send none of their fields there.
        other => is_reserved(other),
    };
    match frame.into_trailers() {
        Ok(mut trailers) => {
            remove_all(&mut trailers, is_forbidden);
            Frame::trailers(trailers)
        }
        Err(data) => data,
    }
}

fn clean_target(parts: &mut request::Parts) -> Result<(), Refused> {
    if parts.method == Method::CONNECT || parts.method == Method::TRACE {
        return Err(Refused { status: StatusCode::METHOD_NOT_ALLOWED, reason: "method" });
    }
    // A copy costs two reference counts, and the head is changed below.
    let mut target = parts.uri.path_and_query().cloned().ok_or(Refused::bad_request("target"))?;
    if target.as_str().starts_with('?') {
        // `http://host?query` has an empty path, which means `/` (RFC 9112 §3.2.1). For a request about the server
        // itself, the framing guard has set an empty query.
        let is_server_wide = parts.method == Method::OPTIONS && target.as_str() == "?";
        target = parse_target(if is_server_wide { "*".to_owned() } else { format!("/{}", target.as_str()) })?;
        parts.uri = Uri::from(target.clone());
    }
    if target.as_str() == "*" {
        if parts.method != Method::OPTIONS {
            return Err(Refused::bad_request("target"));
        }
    } else if let Some(escaped) = path::check(target.as_str()).map_err(Refused::bad_request)? {
        target = parse_target(escaped)?;
        parts.uri = Uri::from(target.clone());
    }
    if parts.uri.authority().is_some() || parts.uri.scheme().is_some() {
        parts.uri = Uri::from(target);
    }
    Ok(())
}

/// Removes leading zeros from `Content-Length`: some servers read them as octal, and `h2` resets a stream whose length
/// has more than 19 digits.
fn clean_content_length(headers: &mut HeaderMap) {
    if let Some(value) = headers.get_mut(header::CONTENT_LENGTH)
        && let [b'0', _, ..] = value.as_bytes()
        && let Some(length) = framing::content_length(value.as_bytes())
    {
        *value = HeaderValue::from(length);
    }
}

fn parse_target(text: impl Into<Bytes>) -> Result<PathAndQuery, Refused> {
    PathAndQuery::from_maybe_shared(text.into()).map_err(|_| Refused::bad_request("target"))
}

fn has_token(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let is_token = |item: &str| item.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(token);
    let has_it = |value: &HeaderValue| {
        value == token || value.to_str().is_ok_and(|list| list.split(',').any(is_token))
    };
    headers.get_all(name).iter().any(has_it)
}

/// Returns the protocol of a valid upgrade request. `h2c` is not forwarded: RFC 9113 §3.1 has removed this upgrade, and
/// clients use HTTP/2 from the first byte.
fn requested_upgrade(headers: &HeaderMap) -> Option<Box<Upgrade>> {
    if !has_token(headers, &header::CONNECTION, "upgrade") {
        return None;
    }
    let mut protocols = headers.get_all(header::UPGRADE).iter();
    let protocol = protocols.next()?;
    let single = protocols.next().is_none() && !protocol.as_bytes().contains(&b',');
    (single && !protocol.as_bytes().eq_ignore_ascii_case(b"h2c"))
        .then(|| Upgrade::from_http1(protocol.clone(), headers))
}

fn drop_hop_by_hop(headers: &mut HeaderMap, found: &SpecialFields) {
    if found.connection {
        drop_connection(headers);
    }
    let others = [
        (found.keep_alive, &KEEP_ALIVE),
        (found.proxy_connection, &PROXY_CONNECTION),
        (found.proxy_authorization, &header::PROXY_AUTHORIZATION),
        (found.te, &header::TE),
        (found.transfer_encoding, &header::TRANSFER_ENCODING),
        (found.upgrade, &header::UPGRADE),
        (found.http2_settings, &HTTP2_SETTINGS),
    ];
    for (_, name) in others.into_iter().filter(|(is_present, _)| *is_present) {
        headers.remove(name);
    }
}

/// Removes `Connection` and the fields that it lists, except those whose removal would change the meaning or the origin
/// of the message: clients must not be able to remove them.
fn drop_connection(headers: &mut HeaderMap) {
    let Entry::Occupied(entry) = headers.entry(header::CONNECTION) else { return };
    let (_, values) = entry.remove_entry_mult();
    // The usual values name no field, and then cost no allocation.
    let values: Vec<HeaderValue> = values.filter(|value| value != "keep-alive" && value != "close").collect();
    let texts = values.iter().filter_map(|value| value.to_str().ok());
    for token in texts.flat_map(|text| text.split(',')).map(str::trim) {
        let is_option = token.eq_ignore_ascii_case("close") || token.eq_ignore_ascii_case("keep-alive");
        if !is_option
            && let Ok(name) = HeaderName::try_from(token)
            && !is_end_to_end(&name)
        {
            headers.remove(name);
        }
    }
}

fn is_end_to_end(name: &HeaderName) -> bool {
    match name.as_str() {
        "host" | "content-length" | "content-type" | "authorization" | "cookie" | "cache-control"
        | "forwarded" => true,
        other => other.starts_with("x-forwarded-") || other.starts_with(RESERVED_PREFIX),
    }
}

/// Removes headers that only the sidecar may set, including names that some readers confuse with one of `names`.
pub(crate) fn remove_lookalikes(headers: &mut HeaderMap, names: &[HeaderName]) {
    remove_all(headers, |name| names.iter().any(|one| is_header_alias(name.as_str(), one.as_str())));
}

pub(crate) fn remove_all(headers: &mut HeaderMap, predicate: impl FnMut(&&HeaderName) -> bool) {
    let names: Vec<HeaderName> = headers.keys().filter(predicate).cloned().collect();
    for name in names {
        headers.remove(name);
    }
}

/// Applies the configured handling of field names with `_`.
fn clean_underscores(headers: &mut HeaderMap, policy: Underscores) -> Result<(), Refused> {
    let has_underscore = |name: &&HeaderName| memchr::memchr(b'_', name.as_str().as_bytes()).is_some();
    match policy {
        Underscores::Drop => remove_all(headers, has_underscore),
        Underscores::Reject if headers.keys().any(|name| has_underscore(&name)) => {
            return Err(Refused::bad_request("underscore"));
        }
        Underscores::Allow | Underscores::Reject => {}
    }
    Ok(())
}

/// Returns the fields that belong to an HTTP/1 connection and not to the request. `is_chunked` is for a body of unknown length,
/// and `is_last` for a request after which the endpoint is to close the connection.
pub(crate) fn connection_fields<'a>(
    host: &'a [u8],
    upgrade: Option<&'a Upgrade>,
    wants_trailers: bool,
    is_chunked: bool,
    is_last: bool,
) -> [OwnField<'a>; 4] {
    let (connection, option): (_, OwnField<'_>) = match upgrade {
        Some(upgrade) => (Some("upgrade"), Some((header::UPGRADE, upgrade.protocol.as_bytes()))),
        // Alone, because some servers compare the whole field.
        None if is_last => (Some("close"), wants_trailers.then_some((header::TE, &b"trailers"[..]))),
        // Many servers only send trailers to clients that ask for them; TE is hop-by-hop and must be listed (RFC 9110
        // §10.1.4).
        None if wants_trailers => (Some("te"), Some((header::TE, b"trailers"))),
        None => (None, None),
    };
    [
        Some((header::HOST, host)),
        connection.map(|option| (header::CONNECTION, option.as_bytes())),
        option,
        is_chunked.then_some((header::TRANSFER_ENCODING, b"chunked")),
    ]
}

/// Joins the cookie fields: HTTP/2 may split them, HTTP/1 permits only one (RFC 9113 §8.2.3).
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    let crumbs = headers.get_all(header::COOKIE);
    let joined = || crumbs.iter().map(HeaderValue::as_bytes).collect::<Vec<_>>().join(&b"; "[..]);
    if crumbs.iter().nth(1).is_some()
        && let Ok(cookie) = HeaderValue::try_from(joined())
    {
        headers.insert(header::COOKIE, cookie);
    }
}

/// Whether `value` (of `Authorization` or `WWW-Authenticate`) has a scheme that authenticates the connection instead of
/// each request, so that other clients must not use the connection.
pub(crate) fn authenticates_connection(value: &HeaderValue) -> bool {
    let scheme = value.as_bytes().split(|byte| *byte == b' ').next().unwrap_or_default();
    scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
}

/// Announces to an HTTP/1 client that the connection closes after this response. Not on a 101, which ends HTTP on the
/// connection.
pub(crate) fn set_connection_close<B>(response: &mut http::Response<B>) {
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
}

/// Prepares the head for HTTP/2: scheme and authority in the target, no `Host`.
///
/// # Errors
/// If `authority` is not valid in a URI.
pub(crate) fn set_http2_target(
    parts: &mut request::Parts,
    scheme: Scheme,
    authority: &[u8],
) -> Result<(), http::Error> {
    parts.version = Version::HTTP_2;
    let mut uri = std::mem::take(&mut parts.uri).into_parts();
    uri.scheme = Some(scheme);
    uri.authority = Some(Authority::try_from(authority)?);
    parts.uri = Uri::from_parts(uri)?;
    Ok(())
}
