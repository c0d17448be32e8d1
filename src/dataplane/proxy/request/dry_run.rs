//! The phases of a request that nobody sent, without what counts, waits or connects. The client is on loopback, and its
//! connection is not redirected.

use std::{
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
};

use http::{HeaderMap, HeaderValue, StatusCode, header, request::Parts};

pub use super::admit::Check;
use super::{
    admit::{authorize, jwt, limits, overrides},
    clean,
    client_request::{Client, authority, view},
    forward::{self, canary, idempotency, probe, session},
    record,
    route::by_name::{self, Named},
};
use crate::{
    context::{Carriage, resolved::ResolvedHosts},
    message::headers::RequestInfo,
};
use outrigger_identity::jwt::Refusal;
use outrigger_policy::{
    authz::{Decision, Port},
    balance::{Candidate as _, HashOn, hash_key},
    cors::is_preflight,
    fault::Fault,
    overrides::methods_in_head,
    route::RouteParams,
};
use outrigger_rt::clock;
use outrigger_snapshot::{
    Cluster, Destination, Endpoint, Forward, MeshSnapshot, Route, SelectionId,
    listeners::{EntryPointParams, ListenersParams},
};
use outrigger_types::{Direction, Mono, SpiffeId, idempotency_key};

/// A request at one listener, with its head cleaned.
pub struct DryRun<'a> {
    snapshot: &'a MeshSnapshot,
    listeners: &'a ListenersParams,
    side: Direction,
    entry: Option<&'a EntryPointParams>,
    caller: Option<&'a SpiffeId>,
    sent: HeaderMap,
    head: Parts,
    info: RequestInfo,
}

/// Where routing leads.
#[derive(Debug)]
pub enum Routing {
    /// To this route.
    Route(Arc<Route>),
    /// To a shared route that has had no request yet, so that it is not built.
    UncalledRoute(Arc<RouteParams>),
    /// To a service that was not called by its name yet, so that it has no route.
    Uncalled(Arc<str>),
    /// Nowhere: the host is a name of the mesh that no service has. With the name of a service whose instances may only be gone.
    UnknownService(Option<String>),
    /// Nowhere: the host is no name of the mesh.
    Outside,
    /// Nowhere, and services cannot be called by name.
    NoRoute,
}

/// One of the ways that a request may take from its route.
#[derive(Debug)]
pub struct Way {
    /// Index of the destination.
    pub destination: usize,
    /// Its endpoints, or those of one version.
    pub selection: SelectionId,
    /// The probability, above 0 and up to 1.
    pub share: f64,
}

impl<'a> DryRun<'a> {
    /// Takes `head` from `caller` at the listener `side`.
    ///
    /// # Errors
    /// Status and reason of the reply, if the head is not acceptable.
    pub fn new(
        snapshot: &'a MeshSnapshot,
        listeners: &'a ListenersParams,
        side: Direction,
        caller: Option<&'a SpiffeId>,
        head: Parts,
    ) -> Result<Self, (StatusCode, &'static str)> {
        Self::at(snapshot, listeners, (side, None), caller, head)
    }

    /// Like [`DryRun::new`], for an `entry` point.
    ///
    /// # Errors
    /// As there.
    pub fn at_entry_point(
        snapshot: &'a MeshSnapshot,
        listeners: &'a ListenersParams,
        entry: &'a EntryPointParams,
        mut head: Parts,
    ) -> Result<Self, (StatusCode, &'static str)> {
        clean::drop_hints(entry, &mut head.headers);
        Self::at(snapshot, listeners, (Direction::Outbound, Some(entry)), None, head)
    }

    fn at(
        snapshot: &'a MeshSnapshot,
        listeners: &'a ListenersParams,
        (side, entry): (Direction, Option<&'a EntryPointParams>),
        caller: Option<&'a SpiffeId>,
        mut head: Parts,
    ) -> Result<Self, (StatusCode, &'static str)> {
        let sent = head.headers.clone();
        let resolved = ResolvedHosts::default();
        let is_https = match entry {
            Some(entry) => entry.tls.is_some(),
            None => listeners.listener(side).is_some_and(|listener| listener.tls.is_some()),
        };
        let client = Client { side, entry, id: caller, is_https, ..application(listeners, &resolved) };
        let service = caller.and_then(|id| HeaderValue::from_str(id.service()?).ok());
        // There is no certificate to describe.
        let certificate = HeaderValue::from_static("");
        let identity = service.as_ref().map(|service| [&certificate, service]);
        let info = clean::head(snapshot, &client, identity, None, &mut head)
            .map_err(|refused| (refused.status, refused.reason))?;
        if side == Direction::Inbound {
            overrides::remove(snapshot, &client, &mut head, &info.authority);
        }
        Ok(Self { snapshot, listeners, side, entry, caller, sent, head, info })
    }

    /// The cleaned head.
    pub fn head(&self) -> &Parts {
        &self.head
    }

    /// The host of the request, with its port if it has one.
    pub fn authority(&self) -> &str {
        authority(&self.info)
    }

    /// Routes an outbound request.
    pub fn route(&self) -> Routing {
        let resolved = ResolvedHosts::default();
        let client = Client { entry: self.entry, ..application(self.listeners, &resolved) };
        if let Some(route) = by_name::outbound_route(self.snapshot, &client, &self.head, &self.info) {
            return Routing::Route(route);
        }
        let written = by_name::written_route(self.snapshot, &client, &self.head, &self.info);
        if let Some(route) = written.and_then(|index| self.snapshot.table.route(index)) {
            return Routing::UncalledRoute(Arc::clone(route));
        }
        match Named::find(self.snapshot, &client, authority(&self.info)) {
            Named::Service(_, found) => Routing::Uncalled(Arc::clone(&found.service)),
            Named::Unknown => Routing::UnknownService(by_name::missing_service(
                self.snapshot,
                &client,
                authority(&self.info),
            )),
            Named::Outside => Routing::Outside,
            Named::Disabled => Routing::NoRoute,
        }
    }

    /// The checks that it has to pass on `route`, in their order.
    pub fn checks(&self, route: &Route) -> Vec<Check> {
        Check::ALL
            .into_iter()
            .filter(|check| check.applies(self.snapshot, self.side, route, &self.head))
            .collect()
    }

    /// Checks an inbound request. Returns whether it has a valid token, and the decision of the rules at `port`.
    pub fn authorize(&mut self, port: Port) -> (Result<bool, Refusal>, Decision) {
        let inbound = &self.snapshot.inbound;
        let is_exempt = jwt::is_allowed_preflight(self.snapshot, (self.caller, port), &self.head, &self.info);
        let token = inbound.jwt.as_ref().map_or(Ok(None), |verifier| {
            jwt::exchange_token(verifier, &mut self.head.headers, |token| {
                if is_exempt { Ok(None) } else { verifier.dry_run(token?, clock::wall()) }
            })
        });
        let claims = token.as_ref().ok().and_then(Option::as_ref).map(|token| &*token.claims);
        let request = authorize::rule_view((self.caller, port), &self.head, &self.info, claims);
        let decision = inbound.authz.decide_as_sent(&request, Some(&self.sent));
        let decision =
            authorize::with_named_methods(decision, &inbound.authz, &request, &self.head, Some(&self.sent));
        (token.map(|token| token.is_some()), decision)
    }

    /// Whether a visitor names a method with which the routes would not forward the request to the same service.
    pub fn names_unrouted_method(&self) -> bool {
        let resolved = ResolvedHosts::default();
        let client = Client { entry: self.entry, ..application(self.listeners, &resolved) };
        if self.side == Direction::Inbound || client.trusted_hops().is_none() {
            return false;
        }

        let request = view(&self.head, &self.info);
        let table = client.table(self.snapshot);
        table.is_some_and(|table| !table.forwards_alike(&request, methods_in_head(&self.head)))
    }

    /// Whether external authorization is not asked about it.
    pub fn is_exempt(&self, port: Port) -> bool {
        self.snapshot.inbound.authz.is_exempt(&authorize::rule_view(
            (self.caller, port),
            &self.head,
            &self.info,
            None,
        ))
    }

    /// Whether it needs no certificate.
    pub fn is_probe(&self) -> bool {
        self.info.upgrade.is_none() && probe::is_probe(&self.head, &self.listeners.mtls.probes)
    }

    /// Whether it has a valid idempotency key; `None` if `route` does not care.
    pub fn has_valid_key(&self, route: &Route) -> Option<bool> {
        let is_grpc = record::is_grpc(&self.head.headers);
        let params = route
            .traffic
            .idempotency
            .as_ref()
            .filter(|_| idempotency::applies(route, &self.head, &self.info, is_grpc))?;
        match idempotency_key(&self.head.headers) {
            Ok(None) => idempotency::requires_key(params, &self.head.method).then_some(false),
            key => Some(key.is_ok()),
        }
    }

    /// Whether `route` answers it as a preflight.
    pub fn is_preflight(&self, route: &Route) -> bool {
        route.traffic.cors.is_some() && is_preflight(&self.head.method, &self.head.headers)
    }

    /// Whether it announces a larger body than `route` takes.
    pub fn is_too_large(&self, route: &Route) -> bool {
        limits::check_size(route, &self.head.headers).is_err()
    }

    /// The fault that its headers ask for.
    pub fn requested_fault(&self) -> Fault {
        self.info.requested_fault
    }

    /// The ways of its first attempt, after splits and canaries. `forward` is the action of `route`.
    pub fn ways(&self, route: &Route, forward: &Forward, now: Mono) -> Vec<Way> {
        let hash = |hash_on: &HashOn| self.hash(hash_on);
        let (home, session) = session::find(forward, &self.head.headers, now).unzip();
        let keyed = home.or_else(|| forward::keyed_destination(route, forward, hash));
        let mut ways: Vec<Way> = Vec::new();
        let mut destinations = Vec::new();
        for (chosen, target) in forward.shares.iter().enumerate() {
            let share = match keyed {
                Some(keyed) if keyed == chosen => 1.0,
                None if target.weight > 0 => f64::from(target.weight) / f64::from(forward.total_weight),
                Some(_) | None => continue,
            };
            let serving = canary::serving_destinations(forward, chosen, now);
            let sticky = route.traffic.sticky.as_ref().and_then(hash);
            if let Some(only) = home.or_else(|| canary::by_weight(&serving, sticky?)) {
                destinations.push((only, share));
                continue;
            }
            let total: f64 = serving.iter().map(|(_, weight)| f64::from(*weight)).sum();
            destinations
                .extend(serving.iter().map(|(index, weight)| (*index, share * f64::from(*weight) / total)));
        }
        for (destination, share) in destinations {
            let Destination { cluster, selection, .. } = &forward.destinations[destination];
            let versions = cluster.versions.as_ref().filter(|_| *selection == SelectionId::ALL);
            let key = route
                .traffic
                .sticky
                .as_ref()
                .and_then(hash)
                .or_else(|| forward::endpoint_key(cluster, CLIENT, hash));
            let rolls: u8 = if versions.is_some() && key.is_none() { 100 } else { 1 };
            let share = share / f64::from(rolls);
            for roll in (0..rolls).rev() {
                let selection = versions.map_or(*selection, |versions| {
                    let intended =
                        versions.intended(cluster, key.map_or(roll, canary::roll_of), session, now);
                    versions.selection(versions.serving(cluster, intended, session, now))
                });
                match ways.iter_mut().find(|way| (way.destination, way.selection) == (destination, selection))
                {
                    Some(way) => way.share += share,
                    None => ways.push(Way { destination, selection, share }),
                }
            }
        }
        ways
    }

    /// The endpoints that may get its first attempt.
    pub fn candidates<'c>(
        &self,
        forward: &Forward,
        cluster: &'c Cluster,
        id: SelectionId,
        now: Mono,
    ) -> Vec<&'c Arc<Endpoint>> {
        let session = session::find(forward, &self.head.headers, now).map(|(_, session)| session);
        let key = forward::endpoint_key(cluster, CLIENT, |hash_on| self.hash(hash_on));
        // Only with a key: other picks take a turn of the balancer.
        let hashed = || cluster.pick(id, &[], Some(key?), now, &mut fastrand::Rng::with_seed(0));
        if let Some(index) =
            session.and_then(|session| cluster.find_session(id, session, now)).or_else(hashed)
        {
            return cluster.endpoints.get(index).into_iter().collect();
        }
        let selection = cluster.selection(id);
        let has_share = |endpoint: &Endpoint| {
            let mut used = selection.groups().iter().filter(|group| group.share() > 0.0);
            used.any(|group| {
                group.priority == endpoint.priority
                    && (group.zone.is_none() || group.zone.as_deref() == endpoint.tags.zone())
            })
        };
        let eligible = selection.endpoints().filter(|endpoint| endpoint.eligible(now));
        let (preferred, others): (Vec<_>, Vec<_>) = eligible.partition(|endpoint| has_share(endpoint));
        let any = cluster.last_resorts(id, &[]).map(|index| &cluster.endpoints[index]).collect();
        [preferred, others].into_iter().find(|found| !found.is_empty()).unwrap_or(any)
    }

    /// The head that the endpoints of `way` get; `None` if the rewritten path is invalid.
    pub fn forwarded(&self, route: &Route, forward: &Forward, way: &Way) -> Option<Parts> {
        let (mut head, mut host) = (self.head.clone(), self.info.authority.clone());
        forward::rewrite(forward, route, &mut head, &mut host).ok()?;
        if let Some(edits) = &forward.shares.get(way.destination)?.headers {
            edits.request.apply(&mut head.headers);
        }
        head.headers.insert(header::HOST, host);
        if let Some(upgrade) = &self.info.upgrade {
            head.headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
            head.headers.insert(header::UPGRADE, upgrade.protocol.clone());
        }
        Some(head)
    }

    /// The address of a real client is not known, so it may hash to anything.
    fn hash(&self, hash_on: &HashOn) -> Option<u64> {
        hash_key(hash_on, &view(&self.head, &self.info), CLIENT).filter(|_| *hash_on != HashOn::SourceAddress)
    }
}

/// The application at the outbound listener.
fn application<'a>(limits: &'a ListenersParams, resolved: &'a ResolvedHosts) -> Client<'a> {
    Client {
        side: Direction::Outbound,
        entry: None,
        ip: CLIENT,
        id: None,
        is_https: false,
        only_probes: false,
        carriage: Carriage::Listener,
        limits,
        intercepted: None,
        resolved,
        last_pods: None,
    }
}

const CLIENT: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
