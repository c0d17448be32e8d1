//! Health checks of another port than that of the endpoint. They take the way that a redirected connection would take, so
//! they reach no port that is closed to the application of this sidecar (ADR 0067).

use std::{
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use super::{CheckFailure, Stage, check_once, connect, send_check};
use crate::upstream::sidecar_tunnel::{self, ForwardOutcome, ForwardRequest};
use outrigger_net::proxy_protocol::Addresses;
use outrigger_snapshot::{HealthCheckKind, Onward, Protocol, UpstreamTls};
use outrigger_types::EndpointAddress;

/// Like [`check_once`], for `port` on the machine of `endpoint`. The protocol of the service says nothing about that port,
/// so a check with a path uses HTTP/1.1.
pub(super) async fn check(
    kind: &HealthCheckKind,
    service_name: &str,
    (endpoint, port): (&EndpointAddress, u16),
    upstream_tls: &UpstreamTls,
    timeout: Duration,
) -> Result<(), CheckFailure> {
    let destination = match endpoint {
        EndpointAddress::Tcp(address) => {
            let mut address = *address;
            address.set_port(port);
            address
        }
        EndpointAddress::Unix(_) => SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
    };
    let direct = EndpointAddress::Tcp(destination);
    let (sidecar, peer) = match upstream_tls {
        UpstreamTls::Mesh(peer) => (endpoint.clone(), peer),
        UpstreamTls::Pods(pods) => match pods
            .sidecars
            .values()
            .find(|one| one.address.ip() == destination.ip())
        {
            Some(sidecar) => (EndpointAddress::Tcp(sidecar.address), &sidecar.tls),
            None => {
                return check_once(kind, Protocol::Auto, service_name, &direct, &UpstreamTls::None, timeout)
                    .await;
            }
        },
        UpstreamTls::None | UpstreamTls::External(_) | UpstreamTls::Onward(_) | UpstreamTls::Unusable => {
            return check_once(kind, Protocol::Auto, service_name, &direct, upstream_tls, timeout).await;
        }
    };
    let addresses = Addresses { source: Onward::THIS_MACHINE, destination };
    let request = ForwardRequest::Connect { addresses, is_http: *kind != HealthCheckKind::Tcp };
    let mut stage = Stage::Connecting;
    let check = async {
        let stream =
            match sidecar_tunnel::connect_over(connect(&sidecar).await?, peer, request, timeout).await? {
                ForwardOutcome::Connected(stream) => stream,
                ForwardOutcome::Bypass => connect(&direct).await?,
            };
        stage = Stage::Waiting;
        send_check(kind, Protocol::Auto, service_name, stream).await
    };
    let outcome = tokio::time::timeout(timeout, check).await;
    outcome.unwrap_or(Err(CheckFailure::TimedOut { stage, after: timeout }))
}
