//! Who may read more than health at the metrics listener. It asks for no token and listens on all addresses, and the metrics say
//! who calls whom. So a client with a public address is a *stranger*, unless it is this machine, a member, or listed in
//! `admin.metrics_clients`. A stranger learns only whether the sidecar is live and ready.

use http::{Request, StatusCode};

use super::{
    Problem,
    caller::Caller,
    context::Context,
    guard,
    response::{self, AdminResponse},
};
use outrigger_api::sidecar::HealthCheck;
use outrigger_types::is_public_ip;

/// Whether `caller` is a stranger. May wait briefly for a member at its address to prove its identity.
pub(super) async fn is_stranger(context: &Context, caller: &Caller) -> bool {
    let Caller::Tcp { peer, local } = caller else { return false };
    let ip = peer.ip().to_canonical();

    let is_this_machine = ip == local.ip().to_canonical();
    let is_listed = context.metrics_clients.iter().any(|network| network.contains(&ip));
    if !is_public_ip(ip) || is_this_machine || is_listed {
        return false;
    }

    // A sidecar that has not started knows no members.
    !context.handlers.has_member_at.run(ip).await.unwrap_or(false)
}

/// Answers the request of a stranger.
///
/// # Errors
/// 403 for anything but a probe.
pub(super) fn answer_stranger<B>(context: &Context, request: &Request<B>) -> Result<AdminResponse, Problem> {
    let is_read = !guard::is_change(request.method());
    let checks = match request.uri().path() {
        "/livez" if is_read => context.handlers.liveness.read(),
        "/readyz" if is_read => context.handlers.readiness.read(),
        _ => {
            let detail =
                "a public address gets only /livez and /readyz, unless `admin.metrics_clients` lists it";
            return Err(Problem::new(StatusCode::FORBIDDEN, detail));
        }
    };

    // The details of a check name addresses, files and other members.
    let without_detail = |check: HealthCheck| HealthCheck { detail: check.name.clone(), ..check };
    Ok(response::health(checks.into_iter().map(without_detail).collect(), false))
}

#[cfg(test)]
mod tests {
    use std::{
        future::ready,
        net::{IpAddr, SocketAddr},
        sync::{Arc, atomic::Ordering},
    };

    use bytes::Bytes;
    use http_body_util::BodyExt as _;

    use super::*;
    use crate::{
        Access, Scope, ServeParams, body::Body, dispatch, testing::Fake, token_auth::TokenAuthenticator,
    };
    use outrigger_identity::operators::Operators;
    use outrigger_telemetry::metrics::{AdminMetrics, Registry};

    const OWN: &str = "192.0.2.1";
    const MEMBER: &str = "192.0.2.2";

    /// The metrics listener of a sidecar that is not ready.
    fn listener() -> Context {
        let fake = Arc::new(Fake::default());
        fake.unready.store(true, Ordering::Relaxed);
        let mut handlers = fake.handlers();
        handlers.has_member_at.register(&fake, |_, ip| ready(Ok(ip.to_string() == MEMBER)));

        let metrics_clients = vec!["198.51.100.0/24".parse().unwrap()];
        let params = ServeParams {
            handlers: Arc::new(handlers),
            scope: Scope::MetricsOnly,
            access: Access { metrics_clients, has_public_targets: true, ..Access::default() },
            operators: Operators::default(),
            probes: Arc::default(),
            metrics: AdminMetrics::resolve(&Registry::new(100, 1)),
        };
        Context::new(params, TokenAuthenticator::new(None, Operators::default()))
    }

    async fn get(client: &str, target: &str) -> (u16, String) {
        let address = |ip: &str| SocketAddr::new(ip.parse::<IpAddr>().unwrap(), 15020);
        let caller = Caller::Tcp { peer: address(client), local: address(OWN) };
        let request = Request::get(target).header("host", OWN).body(Body::Read(Bytes::new())).unwrap();

        let (head, body) = Box::pin(dispatch::handle(&listener(), &caller, request)).await.into_parts();
        let Ok(body) = body.collect().await;
        (head.status.as_u16(), String::from_utf8(body.to_bytes().to_vec()).unwrap())
    }

    #[tokio::test]
    async fn private_networks_members_and_listed_networks_can_scrape() {
        for client in ["127.0.0.1", "10.0.0.7", "fd00::7", OWN, MEMBER, "198.51.100.7", "::ffff:198.51.100.7"]
        {
            assert_eq!(get(client, "/metrics").await.0, 200, "{client}");
            assert_eq!(get(client, "/v1/members/targets").await.0, 200, "{client}");
        }
    }

    #[tokio::test]
    async fn a_stranger_gets_only_liveness_and_readiness() {
        for client in ["203.0.113.7", "2001:db8::7", "::ffff:203.0.113.7"] {
            for target in ["/", "/metrics", "/v1/members/targets"] {
                assert_eq!(get(client, target).await.0, 403, "{client} {target}");
            }
            assert_eq!(get(client, "/livez").await.0, 200, "{client}");
        }
    }

    #[tokio::test]
    async fn a_stranger_does_not_learn_the_details_of_readiness() {
        for (client, has_details) in [("10.0.0.7", true), ("203.0.113.7", false)] {
            let (status, text) = get(client, "/readyz?verbose").await;
            assert_eq!(status, 503);
            assert_eq!(text.contains("127.0.0.1:1"), has_details, "{text}");
            assert_eq!(text.contains("application-unreachable"), has_details, "{text}");
        }
    }
}
