//! Platform probes, which have no certificate: a listener in strict mode serves them in plaintext, but only at the
//! paths in `mtls.probes`.

use http::{Method, Response, StatusCode, Version, request::Parts};
use http_body::Body as _;

use crate::{
    message::headers,
    request::{
        client_request::ClientRequest,
        forward,
        respond::{
            reply::{self, Reason},
            response_body::ResponseBody,
        },
    },
    upstream::health::GRPC_CHECK,
};
use outrigger_journal::RejectedCall;
use outrigger_policy::overrides::{methods_in_head, overrides_path};
use outrigger_rt::clock;
use outrigger_snapshot::{MeshSnapshot, RouteAction};
use outrigger_types::Flag;

/// Serves a request on a connection that is only open to probes.
pub(crate) async fn serve(
    snapshot: &MeshSnapshot,
    mut request: Box<ClientRequest>,
) -> Response<ResponseBody> {
    let route = &snapshot.inbound.route;
    let ClientRequest { head, info, body, record, closes_connection, .. } = &mut *request;
    let downstream = &record.downstream;
    let has_port = !snapshot.inbound.has_all_ports || downstream.intercepted.is_some();
    let is_forwarded = has_port && matches!(route.action, RouteAction::Forward(_));
    if is_forwarded && info.upgrade.is_none() && is_probe(head, &downstream.limits.mtls.probes) {
        // Headers that only sidecars may set, from a client without a verified identity.
        headers::remove_lookalikes(&mut head.headers, &route.reserved_headers);
        // The client may reach this one path, so neither a field nor a body must lead to another.
        headers::remove_all(&mut head.headers, |name| overrides_path(name.as_str()));
        *closes_connection = !body.is_end_stream();
        return forward::forward(route, request).await;
    }
    if let Some(mesh_tls) = downstream.worker.mesh_tls_for(&downstream.limits, downstream.side) {
        mesh_tls.refuse_plaintext(downstream.peer);
        let call = RejectedCall { client: downstream.peer.ip(), port: downstream.probed_port, is_tls: false };
        downstream.worker.journal.reject_client(call, clock::now());
    }
    record.set_metrics(snapshot.unrouted.for_direction(record.downstream.side));
    let reason = Reason::new(StatusCode::BAD_REQUEST, Flag::BadRequest, "tls_certificate_error", "plaintext");
    reply::error_response(&Reason { close: true, ..reason }, request.record)
}

/// Probes are GET and HEAD requests, or gRPC health checks, which are HTTP/2 POST requests.
pub(crate) fn is_probe(head: &Parts, probes: &[String]) -> bool {
    let is_probe_method = matches!(head.method, Method::GET | Method::HEAD)
        || (head.method == Method::POST && head.version == Version::HTTP_2 && head.uri.path() == GRPC_CHECK);
    is_probe_method && probes.iter().any(|path| path == head.uri.path()) && methods_in_head(head).is_empty()
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn only_read_requests_to_configured_paths_are_probes() {
        let probes = ["/healthz".to_owned(), GRPC_CHECK.to_owned()];
        let mut cases = vec![
            (Method::GET, "/healthz", Version::HTTP_11, true),
            (Method::HEAD, "/healthz?full=1", Version::HTTP_10, true),
            (Method::POST, GRPC_CHECK, Version::HTTP_2, true),
            (Method::POST, GRPC_CHECK, Version::HTTP_11, false),
            (Method::POST, "/healthz", Version::HTTP_2, false),
        ];
        for path in ["/", "/healthz/", "/healthz/x", "/Healthz", "/admin?/healthz", "*"] {
            cases.push((Method::GET, path, Version::HTTP_11, false));
        }
        for (method, path, version, expected) in cases {
            let request = Request::builder().method(method).uri(path).version(version).body(()).unwrap();
            assert_eq!(is_probe(&request.into_parts().0, &probes), expected, "{path} {version:?}");
        }
        assert!(!is_probe(&Request::get("/healthz").body(()).unwrap().into_parts().0, &[]));
    }
}
