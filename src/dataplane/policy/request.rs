//! The parts of a request that routing, hashing and authorization read.

use http::{HeaderMap, HeaderValue, Method};

/// The parts of a request that routes match on, borrowed.
#[derive(Clone, Copy, Debug)]
pub struct RequestView<'a> {
    /// Host without its port, in any case; see [`super::route::host_without_port`].
    pub host: &'a str,
    /// Path without the query.
    pub path: &'a str,
    /// Query, without the `?`.
    pub query: Option<&'a str>,
    /// Method.
    pub method: &'a Method,
    /// Header fields other than `host` and `upgrade`.
    pub headers: &'a HeaderMap,
    /// Protocol of the `Upgrade` that the request asks for.
    pub upgrade: Option<&'a HeaderValue>,
}

/// Whether two lower-case field names are equal for a server that makes variables of them, as CGI does. PHP then writes `_` for
/// `-` and `.`, and lighttpd for everything but letters and digits.
#[inline]
pub fn is_header_alias(one: &str, other: &str) -> bool {
    let dash = |byte: u8| if byte.is_ascii_alphanumeric() { byte } else { b'-' };
    one.len() == other.len() && one.bytes().map(dash).eq(other.bytes().map(dash))
}

/// Returns the value of the first query parameter called `name`, without decoding; empty if it has no `=`.
pub(crate) fn query_value<'a>(query: &'a str, name: &str) -> Option<&'a str> {
    query
        .split('&')
        .map(|parameter| parameter.split_once('=').unwrap_or((parameter, "")))
        .find_map(|(key, value)| (key == name).then_some(value))
}
