//! Evaluates the conditions of one route: methods, headers, query parameters and path regexes. `table` looks up hosts
//! and most paths.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, Method, header};

use super::{
    HeaderMatch, PathPattern, QueryMatch, RequestView, RouteMatch, ValueMatch,
    host::{host_without_port, normalise_host},
    prefix::{prefix_key, strip_path_prefix},
};
use crate::request::query_value;

/// Whether all conditions other than host and path match.
pub(super) fn all_match(matcher: &RouteMatch, request: &RequestView<'_>) -> bool {
    method_matches(matcher, request.method)
        && matcher.headers.iter().all(|condition| request_header_matches(condition, request))
        && query_matches(matcher, request)
}

pub(super) fn method_matches(matcher: &RouteMatch, method: &Method) -> bool {
    matcher.methods.is_empty() || matcher.methods.contains(method)
}

pub(super) fn query_matches(matcher: &RouteMatch, request: &RequestView<'_>) -> bool {
    matcher.query.iter().all(|QueryMatch { name, value }| {
        let parameter = request.query.and_then(|query| query_value(query, name));
        optional_matches(value, parameter.map(str::as_bytes))
    })
}

/// Whether a header condition matches. `Host` and `Upgrade` are not among the other fields: the host is normalised
/// separately, and an upgrade belongs to the connection.
pub(super) fn request_header_matches(condition: &HeaderMatch, request: &RequestView<'_>) -> bool {
    if condition.name == header::HOST {
        let host = normalise_host(request.host);
        return match &condition.value {
            ValueMatch::Exact(expected) => normalise_host(host_without_port(expected)) == host,
            other => {
                matches_in_any_case(other, host.as_bytes()) || value_matches(other, request.host.as_bytes())
            }
        };
    }
    if condition.name == header::UPGRADE {
        return upgrade_matches(&condition.value, request.upgrade)
            || request
                .upgrade
                .is_some_and(|protocol| matches_in_any_case(&condition.value, protocol.as_bytes()));
    }
    header_matches(condition, request.headers)
}

/// Like [`value_matches`], but ignores the case of a text in the condition.
fn matches_in_any_case(condition: &ValueMatch, value: &[u8]) -> bool {
    match condition {
        ValueMatch::Exact(expected) => value.eq_ignore_ascii_case(expected.as_bytes()),
        ValueMatch::Prefix(prefix) => {
            value.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
        }
        ValueMatch::Regex(_) | ValueMatch::Present(_) => value_matches(condition, value),
    }
}

impl PathPattern {
    /// Whether the pattern tells paths apart. The prefix `/` does not.
    pub(crate) fn is_selective(&self) -> bool {
        match self {
            Self::Any => false,
            Self::Prefix(prefix) => !prefix_key(prefix).is_empty(),
            Self::Exact(_) | Self::Regex(_) => true,
        }
    }

    /// Whether the pattern matches `path`.
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Any => true,
            Self::Exact(expected) => expected == path,
            Self::Prefix(prefix) => strip_path_prefix(path, prefix).is_some(),
            Self::Regex(regex) => regex.is_match(path),
        }
    }
}

/// Whether the condition matches a field, with all its values joined.
pub(crate) fn header_matches(condition: &HeaderMatch, headers: &HeaderMap) -> bool {
    optional_matches(&condition.value, join_values(headers, &condition.name).as_deref())
}

/// Whether the condition matches the protocol of an `Upgrade`, which has no case.
pub(crate) fn upgrade_matches(condition: &ValueMatch, protocol: Option<&HeaderValue>) -> bool {
    optional_matches(condition, protocol.map(|protocol| protocol.as_bytes().to_ascii_lowercase()).as_deref())
}

/// Whether the condition matches a value that may be absent.
fn optional_matches(condition: &ValueMatch, value: Option<&[u8]>) -> bool {
    value.map_or(matches!(condition, ValueMatch::Present(false)), |value| value_matches(condition, value))
}

/// Whether the condition matches a value that is present.
pub(crate) fn value_matches(condition: &ValueMatch, value: &[u8]) -> bool {
    match condition {
        ValueMatch::Exact(expected) => value == expected.as_bytes(),
        ValueMatch::Prefix(prefix) => value.starts_with(prefix.as_bytes()),
        // A value that is not UTF-8 matches no regex, since regexes are written for text.
        ValueMatch::Regex(regex) => std::str::from_utf8(value).is_ok_and(|text| regex.is_match(text)),
        ValueMatch::Present(expected) => *expected,
    }
}

/// Joins all values of a field. Allocates only for repeated fields.
fn join_values<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Option<Cow<'a, [u8]>> {
    let mut values = headers.get_all(name).iter();
    let first = values.next()?.as_bytes();
    let mut combined = Cow::Borrowed(first);
    // HTTP/2 clients may split Cookie into several fields, which are joined with `; ` (RFC 9113 §8.2.3).
    let separator: &[u8] = if name == header::COOKIE { b"; " } else { b", " };
    for value in values {
        let combined = combined.to_mut();
        combined.extend_from_slice(separator);
        combined.extend_from_slice(value.as_bytes());
    }
    Some(combined)
}

#[cfg(test)]
mod tests {
    use regex::Regex;

    use super::*;

    fn header(name: &'static str, value: ValueMatch) -> RouteMatch {
        let name = HeaderName::from_static(name);
        RouteMatch { headers: vec![HeaderMatch { name, value }], ..RouteMatch::default() }
    }

    fn query(name: &str, value: ValueMatch) -> RouteMatch {
        RouteMatch { query: vec![QueryMatch { name: name.into(), value }], ..RouteMatch::default() }
    }

    fn holds(matcher: &RouteMatch, headers: &[(&'static str, &[u8])], query: Option<&str>) -> bool {
        let mut map = HeaderMap::new();
        for (name, value) in headers {
            map.append(*name, HeaderValue::from_bytes(value).unwrap());
        }
        let request =
            RequestView { host: "", path: "/", query, method: &Method::GET, headers: &map, upgrade: None };
        all_match(matcher, &request)
    }

    fn regex(text: &str) -> ValueMatch {
        ValueMatch::Regex(Regex::new(text).unwrap().into())
    }

    #[test]
    fn header_conditions_see_the_whole_field() {
        let canary = header("x-env", ValueMatch::Exact("canary".into()));
        assert!(holds(&canary, &[("x-env", b"canary")], None));
        assert!(!holds(&canary, &[("x-env", b"canary2")], None));
        assert!(!holds(&canary, &[("x-env", b"canary"), ("x-env", b"prod")], None));
        assert!(!holds(&canary, &[], None));
        let both = header("x-env", ValueMatch::Exact("a, b".into()));
        assert!(holds(&both, &[("x-env", b"a"), ("x-env", b"b")], None));
        let crumbs = header("cookie", ValueMatch::Exact("a=1; b=2".into()));
        assert!(holds(&crumbs, &[("cookie", b"a=1"), ("cookie", b"b=2")], None));
    }

    #[test]
    fn presence_prefix_and_regex_of_headers() {
        assert!(holds(&header("a", ValueMatch::Present(false)), &[], None));
        assert!(!holds(&header("a", ValueMatch::Present(false)), &[("a", b"")], None));
        assert!(holds(&header("a", ValueMatch::Present(true)), &[("a", b"")], None));
        assert!(!holds(&header("a", ValueMatch::Present(true)), &[], None));
        assert!(holds(&header("a", ValueMatch::Prefix("be".into())), &[("a", b"beta")], None));
        assert!(holds(&header("a", regex("^v[0-9]$")), &[("a", b"v1")], None));
        assert!(!holds(&header("a", regex("^v.*$")), &[("a", b"v\xff")], None));
    }

    #[test]
    fn host_and_upgrade_conditions_match_although_not_in_the_header_map() {
        let (headers, websocket) = (HeaderMap::new(), HeaderValue::from_static("WebSocket"));
        let holds = |name: &'static str, value: ValueMatch, upgrade: Option<&HeaderValue>| {
            let request = RequestView {
                host: "A.example",
                path: "/",
                query: None,
                method: &Method::GET,
                headers: &headers,
                upgrade,
            };
            all_match(&header(name, value), &request)
        };
        for expected in ["a.example", "A.EXAMPLE:8080"] {
            assert!(holds("host", ValueMatch::Exact(expected.into()), None), "{expected}");
        }
        assert!(!holds("host", ValueMatch::Exact("b.example".into()), None));
        assert!(holds("upgrade", ValueMatch::Exact("websocket".into()), Some(&websocket)));
        assert!(!holds("upgrade", ValueMatch::Exact("websocket".into()), None));
        assert!(holds("upgrade", ValueMatch::Present(false), None));
        assert!(holds("upgrade", ValueMatch::Exact("WEBSOCKET".into()), Some(&websocket)));
        assert!(holds("upgrade", regex("^WebSocket$"), Some(&websocket)));
        assert!(holds("host", ValueMatch::Prefix("A.EX".into()), None));
    }

    #[test]
    fn query_conditions_take_the_first_parameter_of_the_name_undecoded() {
        let two = query("v", ValueMatch::Exact("2".into()));
        assert!(holds(&two, &[], Some("x=1&v=2&v=3")));
        assert!(!holds(&two, &[], Some("v=3&v=2")));
        assert!(!holds(&two, &[], Some("v=%32")));
        assert!(!holds(&two, &[], None));
        assert!(holds(&query("flag", ValueMatch::Exact(String::new())), &[], Some("flag&x")));
        assert!(holds(&query("v", ValueMatch::Present(false)), &[], Some("vv=1")));
    }

    #[test]
    fn any_one_of_the_methods_is_enough() {
        let matcher = RouteMatch { methods: vec![Method::GET, Method::PUT], ..RouteMatch::default() };
        let headers = HeaderMap::new();
        for (method, expected) in [(Method::GET, true), (Method::PUT, true), (Method::HEAD, false)] {
            let request = RequestView {
                host: "",
                path: "/",
                query: None,
                method: &method,
                headers: &headers,
                upgrade: None,
            };
            assert_eq!(all_match(&matcher, &request), expected, "{method}");
        }
    }
}
