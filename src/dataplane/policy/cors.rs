//! Cross-origin resource sharing (Fetch standard, "CORS protocol"): which fields a response gets for the origin of its request.
//! Browsers enforce the result; no request is rejected here.

use std::{fmt, time::Duration};

use http::{
    HeaderMap, HeaderName, HeaderValue, Method,
    header::{
        ACCESS_CONTROL_ALLOW_CREDENTIALS, ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS,
        ACCESS_CONTROL_ALLOW_ORIGIN, ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE,
        ACCESS_CONTROL_REQUEST_HEADERS, ACCESS_CONTROL_REQUEST_METHOD, ORIGIN, VARY,
    },
};

/// What pages of other origins may do with the requests of a route.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CorsParams {
    /// The origins that may read responses.
    pub allow_origins: Vec<OriginPattern>,
    /// Methods that they may use, beside GET, HEAD and POST.
    pub allow_methods: Names,
    /// Fields that they may send, beside those that browsers always permit.
    pub allow_headers: Names,
    /// Fields that they may read, beside those that browsers always show.
    pub expose_headers: Names,
    /// Whether they may read the responses to requests with cookies.
    pub allow_credentials: bool,
    /// How long a browser may keep the response to a preflight; it is told whole seconds.
    pub max_age: Duration,
}

/// Names of methods or fields.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Names {
    /// None.
    None,
    /// At least one, separated by `, `.
    Listed(HeaderValue),
    /// All.
    Any,
}

/// `*`, or `scheme://host[:port]`, whose host may be `*` or begin with `*.`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OriginPattern(String);

/// Whether a request is a preflight, with which a browser asks whether it may send another.
pub fn is_preflight(method: &Method, headers: &HeaderMap) -> bool {
    method == Method::OPTIONS
        && headers.contains_key(ORIGIN)
        && headers.contains_key(ACCESS_CONTROL_REQUEST_METHOD)
}

impl CorsParams {
    /// Returns the origin of a request, if it has exactly one and that is allowed.
    pub fn allowed_origin(&self, request: &HeaderMap) -> Option<HeaderValue> {
        let mut origins = request.get_all(ORIGIN).iter();
        let origin = origins.next().filter(|_| origins.next().is_none())?;
        let text = origin.to_str().ok()?;
        self.allow_origins.iter().any(|pattern| pattern.matches(text)).then(|| origin.clone())
    }

    /// Sets the fields of a response, in place of those that the endpoint sent. `origin` is the
    /// [`allowed_origin`](Self::allowed_origin) of its request.
    pub fn mark(&self, origin: Option<HeaderValue>, response: &mut HeaderMap) {
        for name in &RESPONSE_FIELDS {
            response.remove(name);
        }
        // Also without an origin: a cache must not give this response to a request that has one.
        let mut varies =
            response.get_all(VARY).iter().flat_map(|list| list.as_bytes().split(|byte| *byte == b','));
        if !varies.any(|name| name.trim_ascii().eq_ignore_ascii_case(b"origin")) {
            let _ = response.try_append(VARY, HeaderValue::from_static("origin"));
        }
        let Some(origin) = origin else { return };
        let exposed = self.expose_headers.value(|| {
            if !self.allow_credentials {
                return Some(HeaderValue::from_static("*"));
            }
            // With credentials, browsers take `*` for the name of a field.
            HeaderValue::try_from(response.keys().map(HeaderName::as_str).collect::<Vec<_>>().join(", ")).ok()
        });
        let credentials = self.allow_credentials.then(|| HeaderValue::from_static("true"));
        set(response, ACCESS_CONTROL_ALLOW_ORIGIN, Some(origin));
        set(response, ACCESS_CONTROL_ALLOW_CREDENTIALS, credentials);
        set(response, ACCESS_CONTROL_EXPOSE_HEADERS, exposed);
    }

    /// Sets the fields of the response to a preflight.
    pub fn answer_preflight(&self, request: &HeaderMap, response: &mut HeaderMap) {
        let _ = response.try_append(VARY, HeaderValue::from_static(PREFLIGHT_VARIES));
        let origin = self.allowed_origin(request);
        let is_allowed = origin.is_some();
        self.mark(origin, response);
        if !is_allowed {
            return;
        }
        // What was asked for, since `*` does not hold with credentials, and never for `Authorization`.
        let methods = self.allow_methods.value(|| request.get(ACCESS_CONTROL_REQUEST_METHOD).cloned());
        let headers = self.allow_headers.value(|| request.get(ACCESS_CONTROL_REQUEST_HEADERS).cloned());
        set(response, ACCESS_CONTROL_ALLOW_METHODS, methods);
        set(response, ACCESS_CONTROL_ALLOW_HEADERS, headers);
        set(response, ACCESS_CONTROL_MAX_AGE, Some(self.max_age.as_secs().into()));
    }
}

impl Names {
    /// Returns the value of a field that lists them; `any` makes the one for all.
    fn value(&self, any: impl FnOnce() -> Option<HeaderValue>) -> Option<HeaderValue> {
        match self {
            Self::None => None,
            Self::Listed(list) => Some(list.clone()),
            Self::Any => any(),
        }
    }
}

impl OriginPattern {
    /// Returns `None` if `text` is not a pattern.
    pub fn parse(text: &str) -> Option<Self> {
        let is_valid = text == "*"
            || split_origin(text)
                .is_some_and(|(_, host, _)| host == "*" || is_host(host.strip_prefix("*.").unwrap_or(host)));
        is_valid.then(|| Self(text.to_owned()))
    }

    /// Whether anybody can get an origin that it matches: it is for every host, or for a whole top-level domain of the internet.
    pub fn includes_strangers(&self) -> bool {
        let Some((_, host, _)) = split_origin(&self.0) else { return true };
        let Some(domain) = host.strip_prefix("*.") else { return host == "*" };
        !domain.contains('.') && !PRIVATE_DOMAINS.iter().any(|private| domain.eq_ignore_ascii_case(private))
    }

    /// Only `*` matches the origin `null`, which sandboxed pages and local files have.
    fn matches(&self, origin: &str) -> bool {
        let Some((scheme, host, port)) = split_origin(&self.0) else { return true };
        let Some(other) = split_origin(origin).filter(|(_, host, _)| is_host(host)) else { return false };
        let matches_host = match host.strip_prefix('*') {
            Some(suffix) => other
                .1
                .len()
                .checked_sub(suffix.len())
                .is_some_and(|start| other.1.as_bytes()[start..].eq_ignore_ascii_case(suffix.as_bytes())),
            None => host.eq_ignore_ascii_case(other.1),
        };
        matches_host && scheme.eq_ignore_ascii_case(other.0) && port == other.2
    }
}

impl fmt::Display for OriginPattern {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}

/// Returns scheme, host and port; the port is that of the scheme if none is written. The host is not checked.
fn split_origin(origin: &str) -> Option<(&str, &str, Option<u16>)> {
    let is_scheme = |byte: u8| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte);
    let (scheme, authority) =
        origin.split_once("://").filter(|(scheme, _)| !scheme.is_empty() && scheme.bytes().all(is_scheme))?;
    Some(match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
        Some((host, port)) => (scheme, host, Some(port.parse().ok()?)),
        None if scheme.eq_ignore_ascii_case("http") => (scheme, authority, Some(80)),
        None => (scheme, authority, scheme.eq_ignore_ascii_case("https").then_some(443)),
    })
}

fn is_host(host: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    match host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => host.split('.').all(is_label),
    }
}

/// A field beyond the 32 768 that a map can hold is dropped.
fn set(headers: &mut HeaderMap, name: HeaderName, value: Option<HeaderValue>) {
    if let Some(value) = value {
        let _ = headers.try_insert(name, value);
    }
}

static RESPONSE_FIELDS: [HeaderName; 6] = [
    ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_ALLOW_CREDENTIALS,
    ACCESS_CONTROL_ALLOW_METHODS,
    ACCESS_CONTROL_ALLOW_HEADERS,
    ACCESS_CONTROL_EXPOSE_HEADERS,
    ACCESS_CONTROL_MAX_AGE,
];
/// Top-level domains below which nobody can register a name.
const PRIVATE_DOMAINS: [&str; 10] =
    ["corp", "example", "home", "internal", "invalid", "lan", "local", "localhost", "mesh", "test"];
const PREFLIGHT_VARIES: &str = "origin, access-control-request-method, access-control-request-headers";

#[cfg(test)]
mod tests {
    use super::*;

    fn params(origin: &str) -> CorsParams {
        CorsParams {
            allow_origins: vec![OriginPattern::parse(origin).unwrap()],
            allow_methods: Names::None,
            allow_headers: Names::None,
            expose_headers: Names::None,
            allow_credentials: false,
            max_age: Duration::from_secs(5),
        }
    }

    fn fields(fields: &[(&'static str, &'static str)]) -> HeaderMap {
        fields
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect()
    }

    const SHOP: (&str, &str) = ("origin", "https://shop.example");

    #[test]
    fn an_origin_must_have_the_scheme_host_and_port_of_a_pattern() {
        for (pattern, origin, is_allowed) in [
            ("https://a.example", "https://a.example", true),
            ("https://A.example:443", "https://a.example", true),
            ("https://a.example", "http://a.example", false),
            ("https://a.example", "http://a.example:443", false),
            ("https://a.example", "https://a.example:8443", false),
            ("https://a.example", "https://a.example.org", false),
            ("https://*.a.example", "https://x.y.a.example", true),
            ("https://*.a.example", "https://a.example", false),
            ("https://*.a.example", "https://xa.example", false),
            ("https://*.a.example", "https://.a.example", false),
            ("https://*.a.example", "https://b.example/.a.example", false),
            ("https://*", "https://b.example", true),
            ("https://*", "null", false),
            ("http://[::1]", "http://[::1]:80", true),
            ("capacitor://localhost", "capacitor://localhost", true),
            ("*", "null", true),
        ] {
            let allowed = params(pattern).allowed_origin(&fields(&[("origin", origin)]));
            assert_eq!(allowed.is_some(), is_allowed, "{pattern} {origin}");
        }
        assert_eq!(params("*").allowed_origin(&fields(&[SHOP, SHOP])), None);
        for wrong in
            ["", "null", "a.example", "https://a.example/", "https://a*.example", "https://a:x", "://a"]
        {
            assert_eq!(OriginPattern::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn a_response_varies_by_origin_and_loses_what_the_endpoint_allowed() {
        let mut response = fields(&[("access-control-allow-origin", "*"), ("vary", "accept")]);
        params("*").mark(None, &mut response);
        assert_eq!(response, fields(&[("vary", "accept"), ("vary", "origin")]));
        let mut response = fields(&[("vary", "Accept, Origin")]);
        params("*").mark(Some(HeaderValue::from_static(SHOP.1)), &mut response);
        assert_eq!(response, fields(&[("vary", "Accept, Origin"), ("access-control-allow-origin", SHOP.1)]));
    }

    #[test]
    fn with_credentials_no_field_is_a_wildcard() {
        let (allow_methods, allow_headers, expose_headers) = (Names::Any, Names::Any, Names::Any);
        let all = CorsParams {
            allow_methods,
            allow_headers,
            expose_headers,
            allow_credentials: true,
            ..params("*")
        };
        let asked =
            [SHOP, ("access-control-request-method", "PUT"), ("access-control-request-headers", "a,b")];
        let mut response = HeaderMap::new();
        all.answer_preflight(&fields(&asked), &mut response);
        let expected = [
            ("vary", PREFLIGHT_VARIES),
            ("access-control-allow-origin", SHOP.1),
            ("access-control-allow-credentials", "true"),
            ("access-control-allow-methods", "PUT"),
            ("access-control-allow-headers", "a,b"),
            ("access-control-expose-headers", "vary"),
            ("access-control-max-age", "5"),
        ];
        assert_eq!(response, fields(&expected));
    }

    #[test]
    fn a_preflight_of_another_origin_is_allowed_nothing() {
        let (request, mut response) =
            (fields(&[SHOP, ("access-control-request-method", "PUT")]), HeaderMap::new());
        assert!(is_preflight(&Method::OPTIONS, &request));
        assert!(!is_preflight(&Method::GET, &request) && !is_preflight(&Method::OPTIONS, &fields(&[SHOP])));
        params("https://other.example").answer_preflight(&request, &mut response);
        assert_eq!(response, fields(&[("vary", PREFLIGHT_VARIES)]));
    }
}
