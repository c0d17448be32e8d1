//! The names of the fields that servers believe because they come from a proxy. All names are in lower case, and each
//! also stands for its spellings with `_` or `.`.

use crate::request::is_header_alias;

/// Whether only a proxy has reason to send a field, so that one from a visitor is a forgery.
pub fn is_for_proxies(name: &str) -> bool {
    let start = name.get(..FORWARDED_PREFIX.len());

    start.is_some_and(|start| is_header_alias(start, FORWARDED_PREFIX))
        || overrides_path(name)
        || overrides_host(name)
        || is_among(name, &ADDRESS_FIELDS)
        || is_among(name, &OTHER_FIELDS)
}

/// Whether a field can make a server run the handler of another path. `X-Forwarded-Prefix` cannot: it only changes links.
pub fn overrides_path(name: &str) -> bool {
    is_among(name, &PATH_FIELDS)
}

/// Whether a server may take a field for the host of the request.
pub fn overrides_host(name: &str) -> bool {
    is_among(name, &HOST_FIELDS)
}

/// Whether a server may take a field for the method of the request.
pub(super) fn overrides_method(name: &str) -> bool {
    is_among(name, &METHOD_FIELDS)
}

#[inline]
fn is_among(name: &str, known: &[&str]) -> bool {
    known.iter().any(|candidate| is_header_alias(name, candidate))
}

/// Fields whose whole value is the address of the client. Rails reads `Client-IP`; CDNs write most of the others.
pub const ADDRESS_FIELDS: [&str; 8] = [
    "x-real-ip",
    "client-ip",
    "x-client-ip",
    "x-cluster-client-ip",
    "true-client-ip",
    "cf-connecting-ip",
    "fastly-client-ip",
    "x-envoy-external-address",
];

const FORWARDED_PREFIX: &str = "x-forwarded-";

/// gunicorn takes the first two from loopback, and cuts `SCRIPT_NAME` off the path. WSGI middleware does the same with
/// the third. The others are from IIS, and PHP frameworks have preferred them to the target.
const PATH_FIELDS: [&str; 5] =
    ["script-name", "path-info", "x-script-name", "x-original-url", "x-rewrite-url"];

const HOST_FIELDS: [&str; 4] = ["x-forwarded-host", "forwarded", "x-forwarded-server", "x-original-host"];

const METHOD_FIELDS: [&str; 3] = ["x-http-method-override", "x-http-method", "x-method-override"];

const OTHER_FIELDS: [&str; 22] = [
    // The client, in older spellings.
    "x-forwarded",
    "forwarded-for",
    "x-original-forwarded-for",
    "remote-addr",
    // Its scheme.
    "x-scheme",
    "x-url-scheme",
    "front-end-https",
    // The request that an authorizer is asked about.
    "x-original-uri",
    "x-original-method",
    "x-envoy-original-path",
    // A user whom the proxy has authenticated.
    "remote-user",
    "x-remote-user",
    // The TLS of the client: RFC 9440, and Tomcat's `SSLValve`.
    "client-cert",
    "client-cert-chain",
    "ssl-client-cert",
    "ssl-client-escaped-cert",
    "ssl-cipher",
    "ssl-cipher-usekeysize",
    "ssl-session-id",
    // `Rack::Sendfile` answers with the paths of files.
    "x-sendfile-type",
    "x-accel-mapping",
    // CGI turns it into `HTTP_PROXY`, which redirects the calls of the application.
    "proxy",
];
