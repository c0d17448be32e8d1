//! Header fields with which a sidecar passes information about a request to the next hop. Sidecars remove them before
//! the application.

use std::{cell::RefCell, time::Duration};

use http::{HeaderMap, HeaderName, HeaderValue};

use outrigger_policy::{deadline, queue::Condition};

/// Header with the caller's identity in Envoy's format; only sidecars may set it.
pub(crate) const FORWARDED_CLIENT_CERT: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
/// Number of the sender's attempt; sent from the second one on.
const ATTEMPT: HeaderName = HeaderName::from_static("x-outrigger-attempt");
/// Name of the caller's service.
pub(crate) const SOURCE: HeaderName = HeaderName::from_static("x-outrigger-source");
/// Protocol of the client, for requests that are sent over HTTP/2.
pub(super) const CARRIED: HeaderName = HeaderName::from_static("x-outrigger-carried");
const CARRIED_HTTP1: HeaderValue = HeaderValue::from_static("http/1.1");
/// Marks the first request on the client's connection that cannot be retried.
const FIRST: HeaderName = HeaderName::from_static("x-outrigger-first");
/// The service that was called, if a canary sends the request to another one.
const CALLED: HeaderName = HeaderName::from_static("x-outrigger-called");
/// In a request, its [`Condition`]; in a response, why it was declined.
pub(crate) static QUEUE: HeaderName = HeaderName::from_static("x-outrigger-queue");

/// Information from the caller's sidecar.
#[derive(Debug)]
pub(crate) struct Hints {
    /// Number of the caller's attempt, from 1.
    pub(crate) attempt: u32,
    /// Whether the client uses HTTP/1.1.
    pub(crate) is_http1: bool,
    /// Whether this is the first request on the client's connection.
    pub(crate) is_first: bool,
    /// The service that was called, if it is another one. Boxed, because few requests have it.
    pub(crate) called_service: Option<Box<HeaderValue>>,
    /// When this sidecar is to take the request.
    pub(crate) condition: Option<Condition>,
}

/// The hints that most requests between sidecars have, if they came in a block.
#[derive(Clone, Copy, Default)]
pub(crate) struct UsualHints {
    is_http1: bool,
    condition: Option<Condition>,
}

impl UsualHints {
    /// Takes what one field says. Returns false if it is no such hint.
    #[inline]
    pub(super) fn take(&mut self, name: &[u8], value: &[u8]) -> bool {
        if name == b"x-outrigger-queue" {
            self.condition = Some(Condition::decode(value));
        } else if name == b"x-outrigger-carried" {
            self.is_http1 = value == b"http/1.1";
        } else {
            return false;
        }
        true
    }

    /// Adds them to the hints from other fields.
    #[inline]
    pub(crate) fn add_to(self, hints: &mut Hints) {
        hints.is_http1 |= self.is_http1;
        hints.condition = self.condition.or(hints.condition);
    }
}

impl Default for Hints {
    fn default() -> Self {
        Self { attempt: 1, is_http1: false, is_first: false, called_service: None, condition: None }
    }
}

impl Hints {
    /// Takes what one field says, if it is a hint.
    pub(super) fn read(&mut self, name: &HeaderName, value: HeaderValue) {
        if name == CARRIED {
            self.is_http1 = value == CARRIED_HTTP1;
        } else if name == ATTEMPT {
            self.attempt = value.to_str().ok().and_then(|text| text.parse().ok()).unwrap_or(1);
        } else if name == FIRST {
            self.is_first = true;
        } else if name == CALLED {
            self.called_service = Some(Box::new(value));
        }
    }
}

/// Adds the number of the attempt, so that the next hop does not retry the request as well.
pub(crate) fn set_attempt(headers: &mut HeaderMap, attempt: u32) {
    let _ = headers.try_insert(ATTEMPT, HeaderValue::from(attempt));
}

/// Marks a request of an HTTP/1.1 client.
pub(crate) static FROM_HTTP1: (HeaderName, HeaderValue) = (CARRIED, CARRIED_HTTP1);
/// Marks a request that needs a connection which the application cannot be closing.
pub(crate) static NEEDS_NEW_CONNECTION: (HeaderName, HeaderValue) = (FIRST, HeaderValue::from_static("1"));
/// Says that the client takes trailers. HTTP/2 has no other `TE` (RFC 9113 §8.2.2).
pub(crate) static TAKES_TRAILERS: (HeaderName, HeaderValue) =
    (http::header::TE, HeaderValue::from_static("trailers"));

/// Names the service that was called; `None` if the request goes to that one.
pub(crate) fn set_called_service(headers: &mut HeaderMap, service: Option<&str>) {
    match service.and_then(|service| HeaderValue::from_str(service).ok()) {
        Some(service) => drop(headers.try_insert(CALLED, service)),
        None => drop(headers.remove(CALLED)),
    }
}

/// Adds the identity of the caller for the application: in Envoy's format, and the name of the service. Identity
/// headers from outside must have been removed before.
pub(crate) fn set_caller(headers: &mut HeaderMap, xfcc: &HeaderValue, source: &HeaderValue) {
    let _ = headers.try_insert(FORWARDED_CLIENT_CERT, xfcc.clone());
    let _ = headers.try_insert(SOURCE, source.clone());
}

/// Adds the remaining time for the next hop and the application. Rounded down.
pub(crate) fn set_deadline(headers: &mut HeaderMap, remaining: Duration, grpc: bool) {
    let millis = u64::try_from(remaining.as_millis()).unwrap_or(u64::MAX);
    // Most requests have the same timeout, so the latest value of each kind is cached.
    thread_local! {
        static LATEST: RefCell<[Option<(u64, HeaderValue)>; 2]> = const { RefCell::new([None, None]) };
    }
    let value = LATEST.with_borrow_mut(|latest| {
        let latest = &mut latest[usize::from(grpc)];
        if latest.as_ref().is_none_or(|(cached, _)| *cached != millis) {
            let value = if grpc { deadline::grpc_timeout(millis).try_into().ok()? } else { millis.into() };
            *latest = Some((millis, value));
        }
        latest.as_ref().map(|(_, value)| value.clone())
    });
    if let Some(value) = value {
        let _ = headers
            .try_insert(if grpc { deadline::GRPC_TIMEOUT } else { deadline::REQUEST_TIMEOUT_MS }, value);
    }
}

/// Returns the remaining time that the caller announced.
pub(crate) fn caller_timeout(headers: &HeaderMap, grpc: bool) -> Option<Duration> {
    if grpc {
        let value = headers.get(deadline::GRPC_TIMEOUT)?;
        return deadline::parse_grpc_timeout(value.as_bytes());
    }
    let value = headers.get(deadline::REQUEST_TIMEOUT_MS)?;
    deadline::parse_timeout_ms(value.as_bytes())
}
