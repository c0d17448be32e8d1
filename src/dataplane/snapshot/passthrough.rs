//! Passthrough of redirected connections that match no service of the mesh to their original destination. Modelled as a
//! service, so that metrics, pools and the access log need no special case.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use super::{
    Cluster, ClusterLive, Destination, Endpoint, EndpointLive, FailureProtection, Forward, OnBehalfOf,
    Onward, Route, RouteAction, SelectionId, Selections, Sidecars, Traffic, UpstreamTls,
};
use outrigger_policy::{
    affinity::SessionId,
    egress::Egress,
    outlier::ConsecutiveParams,
    route::{HeaderEdits, PathPattern, Rewrite, Target},
};
use outrigger_telemetry::metrics::{HttpMetrics, PassthroughMetrics};
use outrigger_types::{Direction, EndpointAddress, Tags};

/// Which redirected connections may pass to their original destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PassthroughParams {
    /// Inbound connections to other ports than the application's.
    pub inbound: bool,
    /// Outbound connections to destinations without a route.
    pub outbound: bool,
}

/// Passthrough of redirected connections that match no service.
#[derive(Debug)]
pub struct Passthrough {
    /// Represents all destinations together; has no endpoints of its own.
    pub cluster: Cluster,
    /// Metrics of its HTTP requests.
    pub http: Arc<HttpMetrics>,
    /// Metrics of the requests of members to other ports than the application's.
    pub inbound_http: Arc<HttpMetrics>,
    /// Connections from the network.
    pub inbound: PassthroughSide,
    /// Connections from the application.
    pub outbound: PassthroughSide,
    /// Sidecars that accept connections for other machines of the mesh.
    pub sidecars: Sidecars,
    /// The hosts outside the mesh that the application may call; `None` if it has no such list.
    pub egress: Option<Arc<Egress>>,
}

/// One direction of the passthrough.
#[derive(Debug)]
pub struct PassthroughSide {
    /// Whether connections may pass.
    pub allowed: bool,
    /// Metrics of connections that are not HTTP.
    pub metrics: Arc<PassthroughMetrics>,
}

impl Route {
    /// Where this route leads, if [`Passthrough::route_to`] has made it.
    #[must_use]
    pub fn original_destination(&self) -> Option<SocketAddr> {
        let RouteAction::Forward(forward) = &self.action else { return None };
        let endpoint = forward.destinations.first()?.cluster.endpoints.first()?;
        match (endpoint.on_behalf_of.as_deref()?, &endpoint.address) {
            (OnBehalfOf::Program { .. }, EndpointAddress::Tcp(address)) => Some(*address),
            (OnBehalfOf::Caller { .. } | OnBehalfOf::Member { .. }, _) | (_, EndpointAddress::Unix(_)) => {
                None
            }
        }
    }
}

impl Passthrough {
    /// The direction of one listener.
    pub fn for_direction(&self, side: Direction) -> &PassthroughSide {
        match side {
            Direction::Inbound => &self.inbound,
            Direction::Outbound => &self.outbound,
        }
    }

    /// Returns a route to `destination` for the requests of one connection of `client`, and the live state of its only
    /// endpoint. Mark that state as retired at the end of the connection, so that pools close theirs. `source` is as in
    /// [`Onward`].
    pub fn route_to(
        &self,
        destination: SocketAddr,
        client: SocketAddr,
        source: Option<IpAddr>,
    ) -> (Arc<Route>, Arc<EndpointLive>) {
        let tls = self.tls_to(destination, client, source);
        self.route(destination, OnBehalfOf::Program { client, source }, tls, (&self.cluster.live, &self.http))
    }

    /// Like [`Self::route_to`], for a connection of a member to a program on this machine. The other arguments are those of
    /// [`OnBehalfOf::Member`].
    pub fn route_to_program(
        &self,
        destination: SocketAddr,
        peer: SocketAddr,
        called: Option<IpAddr>,
    ) -> (Arc<Route>, Arc<EndpointLive>) {
        // Its results and its load must not count as those of the application's own calls.
        let live = Arc::default();
        self.route(
            destination,
            OnBehalfOf::Member { peer, called },
            UpstreamTls::None,
            (&live, &self.inbound_http),
        )
    }

    fn route(
        &self,
        destination: SocketAddr,
        on_behalf_of: OnBehalfOf,
        tls: UpstreamTls,
        (service, metrics): (&Arc<ClusterLive>, &Arc<HttpMetrics>),
    ) -> (Arc<Route>, Arc<EndpointLive>) {
        let address = EndpointAddress::Tcp(destination);
        // The endpoint exists for one connection only, too short for a circuit breaker or outlier detection.
        let protection = FailureProtection {
            breaker: None,
            consecutive: ConsecutiveParams::default(),
            slow_start: Duration::ZERO,
        };
        let live = Arc::new(EndpointLive::new(true, 0));
        let endpoint = Arc::new(Endpoint {
            label: address.to_string().into(),
            address,
            node: None,
            host: None,
            check_port: None,
            alternate: None,
            serves_external_clients: false,
            on_behalf_of: Some(Box::new(on_behalf_of)),
            weight: 1,
            priority: 0,
            tags: Tags::default(),
            session: SessionId::of(""),
            live: Arc::clone(&live),
            cluster: Arc::clone(service),
            service: Arc::clone(&self.cluster.params.name),
            metrics: Arc::clone(&self.cluster.metrics),
            version_metrics: None,
            protection: Arc::new(protection),
        });
        let params = Arc::clone(&self.cluster.params);
        let name = Arc::clone(&params.name);
        let endpoints = vec![endpoint];
        let cluster = Cluster {
            tls,
            selections: Selections::new(&params, &[], &endpoints, 0),
            zone: None,
            versions: None,
            params,
            endpoints,
            live: Arc::clone(service),
            metrics: Arc::clone(&self.cluster.metrics),
        };
        let route = Route {
            name: Arc::clone(&name),
            path: PathPattern::Any,
            action: RouteAction::Forward(Forward {
                shares: vec![Target { service: name, subset: Tags::default(), weight: 1, headers: None }],
                destinations: vec![Destination {
                    fallback: None,
                    calls: self.cluster.params.calls.clone(),
                    cluster: Arc::new(cluster),
                    selection: SelectionId::ALL,
                    metrics: Arc::clone(metrics),
                }],
                total_weight: 1,
                failover: false,
                rewrite: Rewrite::default(),
            }),
            timeout: None,
            request_headers: HeaderEdits::default(),
            response_headers: HeaderEdits::default(),
            traffic: Traffic::default(),
            reserved_headers: Arc::default(),
            hits: Arc::new(AtomicU64::new(0)),
        };
        (Arc::new(route), live)
    }

    fn tls_to(&self, destination: SocketAddr, client: SocketAddr, source: Option<IpAddr>) -> UpstreamTls {
        match self.sidecars.in_front_of(destination) {
            [] => UpstreamTls::None,
            sidecars => UpstreamTls::Onward(Arc::new(Onward {
                sidecars: sidecars.to_vec(),
                client,
                source,
                destination,
            })),
        }
    }
}
