//! Checks where requests come from, besides the token. On loopback the admin API requires no token, so a browser must
//! not be able to reach it for an attacker: not through a name that resolves to loopback (DNS rebinding), not from a
//! page of another origin, not with a form.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use http::{
    HeaderMap, HeaderName, Method, StatusCode, Version,
    header::{CONTENT_TYPE, HOST, ORIGIN},
    uri::Authority,
};

use super::{Problem, Scope, caller::Caller};

/// Proves that a program sent the request: an HTML form cannot set this header.
const CSRF_HEADER: HeaderName = HeaderName::from_static("x-outrigger");

/// Checks `Host` and `Origin`. `hosts` are names of the listener besides its address.
///
/// `Host` is not checked on the metrics listener, which has many names and no changes, nor on a Unix
/// socket, which no browser reaches.
pub(super) fn check_caller<B>(
    request: &http::Request<B>,
    scope: Scope,
    caller: &Caller,
    hosts: &[String],
) -> Result<(), Problem> {
    let host = host(request)?;
    if scope == Scope::Full
        && let Caller::Tcp { local, .. } = caller
    {
        let mut authorities = [host.as_ref(), request.uri().authority()].into_iter().flatten();
        if !authorities.all(|name| is_allowed_host(name, local.ip(), hosts)) {
            let detail = "the Host header does not match this API: use localhost, its address, or a name in \
                          `admin.hosts`";
            return Err(Problem::new(StatusCode::FORBIDDEN, detail));
        }
    }
    let same_origin = |origin: &[u8]| {
        host.as_ref().is_some_and(|host| origin.strip_prefix(b"http://") == Some(host.as_str().as_bytes()))
    };
    if !request.headers().get_all(ORIGIN).iter().all(|origin| same_origin(origin.as_bytes())) {
        return Err(Problem::new(StatusCode::FORBIDDEN, "requests from another origin are not allowed"));
    }
    Ok(())
}

/// Checks that the command which has signed a request for `host` has connected to this listener. Otherwise a sidecar could
/// give a command the challenge of another machine, and send the request there. Each machine is `localhost`, so that name
/// counts only for a connection from this one, as from a tunnel.
pub(super) fn check_signed_host(host: &str, caller: &Caller, hosts: &[String]) -> Result<(), Problem> {
    let Caller::Tcp { peer, local } = caller else { return Ok(()) };
    let is_meant = host.parse::<Authority>().is_ok_and(|name| {
        let (bare, address) = (bare_host(name.host()), bare_host(name.host()).parse::<IpAddr>().ok());
        let is_configured = hosts.iter().any(|known| bare_host(known).eq_ignore_ascii_case(bare));
        let is_any_machine = is_allowed_host(&name, Ipv4Addr::LOCALHOST.into(), &[]);
        match address.map(|address| address.to_canonical()) {
            _ if is_configured => true,
            Some(address) if address == local.ip().to_canonical() => true,
            Some(address) if address != Ipv4Addr::LOCALHOST && address != Ipv6Addr::LOCALHOST => false,
            _ if is_any_machine => peer.ip().to_canonical().is_loopback() || peer.ip() == local.ip(),
            _ => is_allowed_host(&name, local.ip(), hosts),
        }
    });
    let detail = "the Host in the signature is not that of this connection: use the address of this API, or a name in `admin.hosts`";
    if is_meant { Ok(()) } else { Err(Problem::new(StatusCode::FORBIDDEN, detail)) }
}

/// Checks that a change was not sent by an HTML form.
pub(super) fn check_change(headers: &HeaderMap) -> Result<(), Problem> {
    let json = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).is_some_and(|value| {
        value.split(';').next().is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/json"))
    });
    let has_csrf_header = headers.get(CSRF_HEADER).is_some_and(|value| value == "1");
    if json || has_csrf_header {
        return Ok(());
    }
    let detail = "changes require `Content-Type: application/json` or `X-Outrigger: 1`";
    Err(Problem::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, detail))
}

pub(super) fn is_change(method: &Method) -> bool {
    !matches!(*method, Method::GET | Method::HEAD)
}

/// The only `Host`. HTTP/1.0 clients may omit it; browsers never do.
fn host<B>(request: &http::Request<B>) -> Result<Option<Authority>, Problem> {
    let bad = |detail| Problem::new(StatusCode::BAD_REQUEST, detail);
    let mut all = request.headers().get_all(HOST).iter();
    match (all.next(), all.next()) {
        (Some(_), Some(_)) => Err(bad("the request has more than one Host header")),
        (Some(value), None) => match Authority::try_from(value.as_bytes()) {
            Ok(authority) if !authority.as_str().contains('@') => Ok(Some(authority)),
            Ok(_) | Err(_) => Err(bad("invalid Host header")),
        },
        (None, _) if request.version() == Version::HTTP_10 => Ok(None),
        (None, _) => Err(bad("missing Host header")),
    }
}

/// Whether a name is a loopback name, the address that the client connected to, or a configured name. The port is
/// ignored: it may be forwarded, and an attacker cannot choose the name that goes with it.
fn is_allowed_host(name: &Authority, local: IpAddr, hosts: &[String]) -> bool {
    let host = name.host();
    if let Ok(address) = bare_host(host).parse::<IpAddr>() {
        let (address, local) = (address.to_canonical(), local.to_canonical());
        let is_configured = || hosts.iter().any(|known| bare_host(known).parse() == Ok(address));
        return address.is_loopback() || address == local || is_configured();
    }
    let name = host.strip_suffix('.').unwrap_or(host).to_ascii_lowercase();
    let is_configured = || hosts.iter().any(|known| known.strip_suffix('.').unwrap_or(known) == name);
    name == "localhost" || name.ends_with(".localhost") || is_configured()
}

/// Removes the brackets of an IPv6 address.
fn bare_host(host: &str) -> &str {
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn a_request_that_was_signed_for_another_machine_is_refused() {
        let is_taken = |host, peer: &str, hosts: &[String]| {
            let caller =
                Caller::Tcp { peer: peer.parse().unwrap(), local: "10.0.0.2:15000".parse().unwrap() };
            check_signed_host(host, &caller, hosts).is_ok()
        };
        for host in ["127.0.0.1:15000", "localhost", "[::1]:9"] {
            assert!(!is_taken(host, "10.0.0.1:77", &[]) && is_taken(host, "127.0.0.1:77", &[]), "{host}");
        }
        assert!(
            is_taken("10.0.0.2:15000", "10.0.0.1:77", &[]) && !is_taken("10.0.0.1:15000", "10.0.0.1:77", &[])
        );
        assert!(!is_taken("web:15000", "127.0.0.1:77", &[]));
        assert!(is_taken("localhost:15000", "172.17.0.1:77", &["localhost".to_owned()]));
    }

    fn request(fields: &[(&str, &str)]) -> Request<()> {
        fields
            .iter()
            .fold(Request::get("/"), |request, (name, value)| request.header(*name, *value))
            .body(())
            .unwrap()
    }

    fn status(scope: Scope, request: &Request<()>) -> Option<u16> {
        let caller =
            Caller::Tcp { peer: "10.9.9.9:5".parse().unwrap(), local: "10.1.2.3:7".parse().unwrap() };
        status_of(scope, request, &caller)
    }

    fn status_of(scope: Scope, request: &Request<()>, caller: &Caller) -> Option<u16> {
        let hosts = ["admin.test".to_owned(), "203.0.113.5".to_owned(), "[2001:db8::1]".to_owned()];
        check_caller(request, scope, caller, &hosts)
            .err()
            .map(|problem| problem.to_response().status().as_u16())
    }

    #[test]
    fn the_full_api_accepts_only_local_and_configured_host_names() {
        for host in [
            "localhost",
            "LOCALHOST.",
            "localhost:9",
            "a.localhost",
            "127.0.0.1:1",
            "127.9.9.9",
            "[::1]:80",
            "10.1.2.3:7",
            "[::ffff:10.1.2.3]:7",
            "Admin.Test:7",
            "admin.test.",
            "203.0.113.5",
            "[2001:db8::1]:7",
        ] {
            assert_eq!(status(Scope::Full, &request(&[("host", host)])), None, "{host}");
        }
        for host in [
            "evil.example",
            "localhost.evil.example",
            "notlocalhost",
            "10.1.2.4",
            "[::2]",
            "0.0.0.0",
            "10.9.9.9",
            "x.admin.test",
        ] {
            assert_eq!(status(Scope::Full, &request(&[("host", host)])), Some(403), "{host}");
            assert_eq!(status(Scope::MetricsOnly, &request(&[("host", host)])), None, "{host}");
        }
    }

    #[test]
    fn a_unix_socket_accepts_any_host_but_rejects_a_foreign_origin() {
        let caller = Caller::Unix { uid: Some(0) };
        assert_eq!(status_of(Scope::Full, &request(&[("host", "any.name")]), &caller), None);
        let from = request(&[("host", "any.name"), ("origin", "http://evil.example")]);
        assert_eq!(status_of(Scope::Full, &from, &caller), Some(403));
    }

    #[test]
    fn a_host_that_cannot_be_read_or_is_missing_is_a_bad_request() {
        for fields in [
            &[][..],
            &[("host", "a b")],
            &[("host", "u@localhost")],
            &[("host", "localhost"), ("host", "localhost")],
        ] {
            assert_eq!(status(Scope::Full, &request(fields)), Some(400), "{fields:?}");
        }
        let mut old = request(&[]);
        *old.version_mut() = Version::HTTP_10;
        assert_eq!(status(Scope::Full, &old), None);
    }

    #[test]
    fn an_absolute_uri_with_a_foreign_host_is_rejected_despite_the_host_header() {
        let mut absolute = request(&[("host", "localhost")]);
        *absolute.uri_mut() = "http://evil.example/v1/config".parse().unwrap();
        assert_eq!(status(Scope::Full, &absolute), Some(403));
    }

    #[test]
    fn cross_origin_requests_are_rejected() {
        let from = |origin| request(&[("host", "localhost:15000"), ("origin", origin)]);
        assert_eq!(status(Scope::Full, &from("http://localhost:15000")), None);
        for origin in ["null", "http://localhost:3000", "https://localhost:15000", "http://evil.example", ""]
        {
            for scope in [Scope::Full, Scope::MetricsOnly] {
                assert_eq!(status(scope, &from(origin)), Some(403), "{origin}");
            }
        }
    }

    #[test]
    fn a_mutating_request_needs_a_json_content_type_or_the_x_outrigger_header() {
        for (name, value, good) in [
            ("content-type", "application/json", true),
            ("content-type", "Application/JSON; charset=utf-8", true),
            ("x-outrigger", "1", true),
            ("x-outrigger", "0", false),
            ("content-type", "text/plain", false),
            ("content-type", "application/x-www-form-urlencoded", false),
            ("content-type", "text/plain; application/json", false),
            ("accept", "application/json", false),
        ] {
            assert_eq!(check_change(request(&[(name, value)]).headers()).is_ok(), good, "{name}: {value}");
        }
    }
}
