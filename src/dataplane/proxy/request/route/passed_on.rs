//! Requests that the application passes on as a reverse proxy. They keep the `Host` by which the application itself was called, so
//! the address says where they go. And they may come back, so their rounds are counted (ADR 0094).

use std::{
    net::IpAddr,
    sync::{Arc, Once},
};

use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};

use crate::{
    context::intercepted::Intercepted,
    request::{
        client_request::{ClientRequest, authority},
        respond::reply::Reason,
    },
};
use outrigger_policy::route::{host_without_port, normalise_host};
use outrigger_snapshot::{MESH_DOMAIN, MeshSnapshot, Route, RouteAction};
use outrigger_types::{Direction, Flag};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// RFC 8586. Proxies and older sidecars pass it on, and unlike `Via`, it does not turn off compression in nginx.
const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");
/// How often one service may pass the same request on. A gateway between services sees a call more than once.
const MAX_ROUNDS: usize = 5;

/// Whether an outbound request has the marks of one that the application has received.
#[inline]
pub(super) fn is_passed_on(snapshot: &MeshSnapshot, request: &ClientRequest) -> bool {
    let downstream = &request.record.downstream;
    // Without mutual TLS no caller is named, and only the application's own mark is left.
    let has_own_mark = || {
        downstream.worker.mesh_tls.is_none()
            && (downstream.intercepted.is_some()
                || (snapshot.names.is_some() && downstream.peer.ip().is_loopback()))
            && request.head.headers.contains_key(FORWARDED_FOR)
    };
    downstream.side == Direction::Outbound
        && (request.info.names_caller || has_own_mark())
        && !downstream.has_own_routes()
}

/// Whether a redirected request is for the address that was `called`, although its host has `route`.
#[inline]
pub(super) fn means_address(
    snapshot: &MeshSnapshot,
    called: &Intercepted,
    route: &Arc<Route>,
    request: &ClientRequest,
) -> bool {
    // The address of a name or of a Service has chosen the route itself.
    if called.host.is_some() || called.service_port.is_some() || called.has_route(route) {
        return false;
    }
    // The application's own request means its host, whatever address it has resolved that to.
    (request.info.names_caller || request.head.headers.contains_key(FORWARDED_FOR))
        && leads_elsewhere(snapshot, called.destination.ip(), route, authority(&request.info))
}

/// Whether `route` leads back to this service, or is that of another service than the member at `ip`.
#[inline(never)]
fn leads_elsewhere(snapshot: &MeshSnapshot, ip: IpAddr, route: &Route, authority: &str) -> bool {
    let (Some(passthrough), RouteAction::Forward(forward)) = (&snapshot.passthrough, &route.action) else {
        return false;
    };
    let services = || forward.destinations.iter().map(|destination| &destination.cluster);
    if services().any(|service| service.params.name == snapshot.inbound.cluster.params.name) {
        return true;
    }
    // Any other host may be an alias, for which DNS has the address of some member.
    let host = normalise_host(host_without_port(authority));
    let (Some(name), members @ [_, ..]) = (host.strip_suffix(MESH_DOMAIN), passthrough.sidecars.at(ip))
    else {
        return false;
    };
    !members
        .iter()
        .any(|member| *member.service == *name || services().any(|one| one.params.name == member.service))
}

/// Notes in a request that this service passes it on, unless it leaves the mesh.
///
/// # Errors
/// The reply, if the service has done so too often.
#[inline(never)]
pub(super) fn count_round(
    snapshot: &MeshSnapshot,
    route: &Route,
    request: &mut ClientRequest,
) -> Result<(), Reason> {
    let leaves_mesh = route.original_destination().zip(snapshot.passthrough.as_ref());
    if leaves_mesh.is_some_and(|(address, known)| known.sidecars.at(address.ip()).is_empty()) {
        return Ok(());
    }
    let service = &snapshot.inbound.cluster.params.name;
    if add_round(&mut request.head.headers, service) {
        return Ok(());
    }
    static LOGGED: Once = Once::new();
    LOGGED.call_once(|| {
        tracing::warn!(
            host = authority(&request.info),
            "request loop: the application passes on requests that come back to it; check where it forwards this host"
        );
    });
    Err(Reason::new(StatusCode::LOOP_DETECTED, Flag::BadRequest, "proxy_loop_detected", "loop"))
}

/// Removes the rounds that a visitor claims. They would have a later sidecar reject the request as a loop.
pub(crate) fn forget_rounds(headers: &mut HeaderMap) {
    let is_ours = |entry: &&[u8]| entry.starts_with(b"outrigger;");
    let lines = headers.get_all(CDN_LOOP).into_iter();
    let entries = lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii);
    let (ours, others): (Vec<_>, Vec<_>) = entries.partition(is_ours);
    if ours.is_empty() {
        return;
    }
    match HeaderValue::try_from(others.join(&b", "[..])).ok().filter(|list| !list.is_empty()) {
        Some(list) => headers.insert(CDN_LOOP, list),
        None => headers.remove(CDN_LOOP),
    };
}

/// Returns false if `service` has had all its rounds.
fn add_round(headers: &mut HeaderMap, service: &str) -> bool {
    let own = format!("outrigger; service={service}");
    let earlier: Vec<&[u8]> = headers.get_all(CDN_LOOP).iter().map(HeaderValue::as_bytes).collect();
    let entries = earlier.iter().flat_map(|line| line.split(|byte| *byte == b','));
    if entries.filter(|entry| entry.trim_ascii() == own.as_bytes()).count() >= MAX_ROUNDS {
        return false;
    }
    // In one line, because some applications copy only the first.
    let list = [&earlier[..], &[own.as_bytes()]].concat().join(&b", "[..]);
    if let Ok(list) = HeaderValue::try_from(list) {
        let _ = headers.try_insert(CDN_LOOP, list);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rounds_of_the_same_service_count() {
        let mut headers = HeaderMap::from_iter([(CDN_LOOP, HeaderValue::from_static("cdn.example"))]);
        assert!((0..20).all(|number| add_round(&mut headers, &format!("shop{number}"))));
        assert_eq!((0..20).filter(|_| add_round(&mut headers, "shop")).count(), MAX_ROUNDS);
        assert!(headers[CDN_LOOP].as_bytes().starts_with(b"cdn.example, outrigger; service=shop0, "));
    }
}
