//! What a CORS preflight says about the request that it asks for, and which routes that request may match. Does not answer
//! the preflight; `cors` does.

use http::{
    HeaderName, Method,
    header::{
        ACCEPT, ACCEPT_LANGUAGE, ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD,
        CONTENT_LANGUAGE, CONTENT_TYPE, COOKIE, RANGE,
    },
};

use super::{HeaderMatch, RequestView, RouteMatch, ValueMatch, conditions};
use crate::cors::is_preflight;

/// The request that a browser will send if its preflight succeeds.
pub(super) struct Announced<'a> {
    preflight: &'a RequestView<'a>,
    method: Method,
}

/// Whether that request meets a condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fit {
    No,
    /// It depends on a value that the preflight does not show.
    Maybe,
    Yes,
}

impl<'a> Announced<'a> {
    /// `None` if `request` is no preflight.
    pub(super) fn by(request: &'a RequestView<'a>) -> Option<Self> {
        if !is_preflight(request.method, request.headers) {
            return None;
        }
        let method =
            Method::from_bytes(request.headers.get(ACCESS_CONTROL_REQUEST_METHOD)?.as_bytes()).ok()?;
        Some(Self { preflight: request, method })
    }

    /// Judges all conditions other than host and path.
    pub(super) fn fit(&self, matcher: &RouteMatch) -> Fit {
        if !conditions::method_matches(matcher, &self.method)
            || !conditions::query_matches(matcher, self.preflight)
        {
            return Fit::No;
        }
        matcher.headers.iter().map(|condition| self.header_fit(condition)).min().unwrap_or(Fit::Yes)
    }

    fn header_fit(&self, condition: &HeaderMatch) -> Fit {
        if self.names(&condition.name) {
            return match condition.value {
                ValueMatch::Present(true) => Fit::Yes,
                ValueMatch::Present(false) => Fit::No,
                ValueMatch::Exact(_) | ValueMatch::Prefix(_) | ValueMatch::Regex(_) => Fit::Maybe,
            };
        }
        if UNANNOUNCED.contains(&condition.name) {
            return Fit::Maybe;
        }
        if conditions::request_header_matches(condition, self.preflight) { Fit::Yes } else { Fit::No }
    }

    /// Whether the preflight announces the field `name`.
    fn names(&self, name: &HeaderName) -> bool {
        let lists = self.preflight.headers.get_all(ACCESS_CONTROL_REQUEST_HEADERS).iter();
        let mut names = lists.flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
        names.any(|announced| announced.trim_ascii().eq_ignore_ascii_case(name.as_str().as_bytes()))
    }
}

/// Fields that a request may have although its preflight neither has nor names them: cookies, and the "CORS-safelisted
/// request-headers" of the Fetch standard.
static UNANNOUNCED: [HeaderName; 6] =
    [COOKIE, ACCEPT, ACCEPT_LANGUAGE, CONTENT_LANGUAGE, CONTENT_TYPE, RANGE];
