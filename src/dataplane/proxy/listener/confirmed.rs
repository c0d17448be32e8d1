//! Connections from sidecars that wait to hear whether the application accepts them: those to TCP services, and their health
//! checks (ADR 0067). `tcp` applies the rules and forwards the bytes.

use std::{net::SocketAddr, rc::Rc, time::Duration};

use super::{
    tcp::{InboundArrival, serve_inbound},
    tls::Identified,
};
use crate::{
    context::{Origin, Worker, security::Caller, slots::service_id},
    upstream::{
        pool,
        sidecar_tunnel::{ForwardResult, ForwardedConnection},
    },
};
use outrigger_identity::{Alpn, TlsRefusal};
use outrigger_net::Stream;
use outrigger_policy::authz::EnforcementMode;
use outrigger_rt::clock;
use outrigger_snapshot::{AcceptedPorts, Protocol};
use outrigger_types::Direction;

/// Serves a client that has negotiated [`Alpn::Stream`] or [`Alpn::Check`], until it closes. `called` and the result are as
/// with [`serve_inbound`].
pub(super) async fn serve(
    worker: &Rc<Worker>,
    client: Identified,
    origin: Origin,
    called: Option<SocketAddr>,
) -> Option<(Stream, Vec<u8>)> {
    let Identified { mut stream, caller, alpn, .. } = client;
    let forwarded = ForwardedConnection { peer: origin.source, accepted_ports: AcceptedPorts::Nothing };
    let protocol = worker.snapshot.peek().inbound.cluster.params.protocol;
    let detects_protocol = worker.limits.peek().detects_protocol(Direction::Inbound);
    let result = if alpn == Some(Alpn::Check) {
        check_application(worker, caller.as_deref()).await
    } else if matches!(protocol, Protocol::Http1 | Protocol::Http2) && !detects_protocol {
        if let Some(security) = &worker.mesh_tls {
            let detail =
                "the caller sends a byte stream, but `service.protocol` says that the application uses HTTP";
            security.refuse(TlsRefusal::Alpn, Duration::ZERO, origin.source, &detail);
        }
        ForwardResult::HttpOnly
    } else {
        let arrival = InboundArrival { origin, called, is_silent: false, forwarded: Some(forwarded) };
        return serve_inbound(worker, stream, caller, arrival).await;
    };
    // If that fails, the caller is gone.
    let _ = forwarded.reply(&mut stream, result).await;
    None
}

/// Connects to the application, and closes the connection. A caller that the rules keep away from the application only
/// learns that this sidecar runs.
async fn check_application(worker: &Worker, caller: Option<&Caller>) -> ForwardResult {
    let snapshot = worker.snapshot.load();
    let (rules, cluster) = (&snapshot.inbound.authz, &snapshot.inbound.cluster);
    let is_allowed = !worker.authz.is_awaiting_rules(rules)
        && (rules.allows_all()
            || rules.mode() == EnforcementMode::Audit
            || rules.may_allow_requests(caller.map(|caller| &caller.id), snapshot.inbound.port_for(None)));
    let endpoint = cluster.endpoints.first().filter(|_| is_allowed && !snapshot.inbound.has_all_ports);
    let Some(endpoint) = endpoint else { return ForwardResult::Accepted };
    let (service, now) = (service_id(caller), clock::now());
    let _room = match cluster.live.slots().map(|slots| slots.try_take(service, now)) {
        Some(Some(slot)) => Some((slot, pool::make_room(cluster).await)),
        // An application whose slots are all in use has accepted connections.
        Some(None) => return ForwardResult::Accepted,
        None => None,
    };
    let pool = worker.pools.for_endpoint(endpoint, cluster);
    match pool.dial(cluster, Alpn::Bytes, cluster.params.connect_timeout).await {
        Ok(_) => ForwardResult::Accepted,
        Err(_) => ForwardResult::Refused,
    }
}
