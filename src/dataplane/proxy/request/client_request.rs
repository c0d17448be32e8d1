//! A client's request on its way through the phases of this module.

use std::net::IpAddr;

use http::{HeaderName, HeaderValue, request::Parts};

use crate::{
    context::{Carriage, Downstream, intercepted::Intercepted, last_pods::LastPods, resolved::ResolvedHosts},
    message::{client_body::ClientBody, headers::RequestInfo},
    request::record::RequestRecord,
};
use outrigger_policy::route::{self, RequestView, RouteTable};
use outrigger_snapshot::MeshSnapshot;
use outrigger_snapshot::listeners::{EntryPointParams, ListenersParams};
use outrigger_types::{Direction, SpiffeId};

/// A request whose head was cleaned, before it is sent to an endpoint. Its record knows the client's connection.
pub(crate) struct ClientRequest {
    pub(super) head: Parts,
    pub(super) info: RequestInfo,
    pub(super) body: ClientBody,
    pub(super) record: Box<RequestRecord>,
    /// Whether it must be the last request on an HTTP/1 connection to its endpoint; see `admit::unread_body`.
    pub(super) closes_connection: bool,
    /// The cookies that the authorizer has set when it allowed the request.
    pub(super) authorizer_cookies: Vec<HeaderValue>,
}

/// What decisions about a request read of its connection. Unlike [`Downstream`], it also exists in a dry run.
#[derive(Clone, Copy)]
pub(crate) struct Client<'a> {
    pub(super) side: Direction,
    pub(super) entry: Option<&'a EntryPointParams>,
    pub(super) ip: IpAddr,
    pub(super) id: Option<&'a SpiffeId>,
    pub(super) is_https: bool,
    pub(super) only_probes: bool,
    pub(super) carriage: Carriage,
    pub(super) limits: &'a ListenersParams,
    pub(super) intercepted: Option<&'a Intercepted>,
    pub(super) resolved: &'a ResolvedHosts,
    pub(super) last_pods: Option<&'a LastPods>,
}

impl Client<'_> {
    /// The routes of its listener; `None` if it has none.
    #[inline]
    pub(super) fn table<'s>(&self, snapshot: &'s MeshSnapshot) -> Option<&'s RouteTable> {
        match self.entry {
            Some(entry) if entry.has_own_routes() => snapshot.table.published_on(&entry.name),
            Some(_) | None => Some(&snapshot.table),
        }
    }

    /// Like [`Downstream::trusted_hops`].
    #[inline]
    pub(super) fn trusted_hops(&self) -> Option<usize> {
        self.entry.map_or_else(|| self.limits.trusted_hops(self.side), EntryPointParams::trusted_hops)
    }

    /// The fields of proxies that its listener passes on as they arrive.
    pub(super) fn trusted_headers(&self) -> &[HeaderName] {
        match (self.entry, self.limits.listener(self.side)) {
            (Some(entry), _) => &entry.trusted_headers,
            (None, Some(listener)) => &listener.trusted_headers,
            (None, None) => &[],
        }
    }
}

impl Downstream {
    #[inline]
    pub(super) fn client(&self) -> Client<'_> {
        Client {
            side: self.side,
            entry: self.entry.as_ref().map(|entry| &entry.params),
            ip: self.peer.ip(),
            id: self.caller_id(),
            is_https: self.is_https(),
            only_probes: self.only_probes,
            carriage: self.carriage,
            limits: &self.limits,
            intercepted: self.intercepted.as_deref(),
            resolved: &self.resolved,
            last_pods: Some(&self.last_pods),
        }
    }
}

/// The host of the request, with its port if it has one.
pub(super) fn authority(info: &RequestInfo) -> &str {
    info.authority.to_str().unwrap_or_default()
}

/// The parts of the request that routes and hashes read.
pub(super) fn view<'a>(head: &'a Parts, info: &'a RequestInfo) -> RequestView<'a> {
    RequestView {
        host: route::host_without_port(authority(info)),
        path: head.uri.path(),
        query: head.uri.query(),
        method: &head.method,
        headers: &head.headers,
        upgrade: info.upgrade.as_ref().map(|upgrade| &upgrade.protocol),
    }
}
