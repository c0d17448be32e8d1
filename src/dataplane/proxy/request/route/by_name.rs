//! Requests without a route whose host names a service (`mesh.route_by_name`): which hosts are such names, and the wait
//! for a service that was not called or not known before. A port of a Kubernetes Service is such a service, too. The first
//! request of a shared route waits in the same way.

use std::{net::Ipv4Addr, sync::Arc, time::Duration};

use http::request::Parts;

use crate::{
    context::{Downstream, Worker, intercepted::Intercepted, new_service},
    message::{error::ProxyError, headers::RequestInfo},
    request::{
        client_request::{Client, authority, view},
        respond::reply::{OUTSIDE_MESH, Reason, UNKNOWN_SERVICE},
    },
};
use outrigger_policy::route::{RequestView, host_without_port, normalise_host};
use outrigger_rt::clock;
use outrigger_snapshot::{MESH_DOMAIN, MeshSnapshot, NamedService, Route, ServiceNames, ServicePort};
use outrigger_types::Direction;

/// What a host means.
pub(crate) enum Named<'s> {
    /// Nothing: this client cannot call services by name.
    Disabled,
    /// Something outside the mesh.
    Outside,
    /// A service that is not known.
    Unknown,
    /// This service.
    Service(&'s ServiceNames, &'s NamedService),
}

impl<'s> Named<'s> {
    /// Looks up the host and port of a request.
    pub(crate) fn find(snapshot: &'s MeshSnapshot, client: &Client<'_>, authority: &str) -> Self {
        let Some(names) = snapshot.names.as_deref().filter(|_| is_application(client)) else {
            return Self::Disabled;
        };
        let named =
            |name: &str| names.services.get(name).map_or(Self::Unknown, |found| Self::Service(names, found));
        // The cluster carries redirected requests to pods without a sidecar as it would without this one, unless their Service
        // was replaced and has another address.
        let is_ours = |port: &ServicePort<'_>| {
            let has_moved = |to: &Intercepted| {
                to.service_port.is_some() && !port.service.cluster_ips.contains(&to.destination.ip())
            };
            port.service.is_meshed || client.intercepted.is_none_or(|to| to.host.is_some() || has_moved(to))
        };
        match service_port(snapshot, client, authority) {
            Some(port) if is_ours(&port) => return named(port.name),
            // The Service of this connection is deleted, and may be created again in a moment.
            None if client.intercepted.is_some_and(|to| to.service_port.is_some()) => return Self::Unknown,
            Some(_) | None => {}
        }
        let host = normalise_host(virtual_host(client).unwrap_or_else(|| host_without_port(authority)));
        // A redirected client has found its host in DNS. If that is `intranet`, no member may take the name over.
        let is_short = || {
            client.intercepted.is_none() && !host.contains(['.', '[']) && !matches!(&*host, "" | "localhost")
        };
        match host.strip_suffix(MESH_DOMAIN).or_else(|| is_short().then_some(&*host)) {
            Some(name) => named(name),
            None => Self::Outside,
        }
    }

    /// Whether the host is a name of the mesh, so that the request must not leave it.
    pub(crate) fn is_in_mesh(&self) -> bool {
        matches!(self, Self::Unknown | Self::Service(..))
    }

    pub(crate) fn service(&self) -> Option<&'s NamedService> {
        if let Self::Service(_, found) = self { Some(found) } else { None }
    }
}

/// The route of an outbound request: a written one, that of the service that its host names, or the way out of the mesh.
/// `None` also if that route is not built yet.
pub(crate) fn outbound_route(
    snapshot: &MeshSnapshot,
    client: &Client<'_>,
    head: &Parts,
    info: &RequestInfo,
) -> Option<Arc<Route>> {
    if let Some(index) = written_route(snapshot, client, head, info) {
        return snapshot.route(index).map(Arc::clone);
    }
    let named = Named::find(snapshot, client, authority(info));
    if client.entry.is_some() {
        // No way leads from an entry point out of the mesh.
        return snapshot.route(named.service()?.route?).map(Arc::clone);
    }
    match (named.service(), client.intercepted) {
        (Some(service), _) => snapshot.route(service.route?).map(Arc::clone),
        (None, Some(_)) if named.is_in_mesh() => None,
        (None, Some(intercepted)) if !intercepted.awaits_service(snapshot) => intercepted.route(snapshot),
        (None, _) => client.resolved.route(authority(info), snapshot),
    }
}

/// Like [`outbound_route`], but a connection whose Service was deleted or has lost its pods stays with one of them, as it does
/// with kube-proxy.
pub(crate) fn route_on(
    downstream: &Downstream,
    snapshot: &MeshSnapshot,
    head: &Parts,
    info: &RequestInfo,
) -> Option<Arc<Route>> {
    let client = downstream.client();
    let route = outbound_route(snapshot, &client, head, info);
    if snapshot.kubernetes.as_ref().is_none_or(|services| services.is_empty()) || client.entry.is_some() {
        return route;
    }
    let host = if client.intercepted.is_some() { "" } else { authority(info) };
    let port = || service_port(snapshot, &client, authority(info));
    let is_empty = downstream.last_pods.update(
        host,
        snapshot.generation,
        downstream.peer,
        &downstream.worker.pod_watch,
        port,
    );
    let is_deleted = route.is_none() && port().is_none();
    if (is_empty || is_deleted) && written_route(snapshot, &client, head, info).is_none() {
        return downstream.last_pods.route(host, snapshot).or(route);
    }
    route
}

/// The index of the written route that takes an outbound request, whether it is built or not.
pub(crate) fn written_route(
    snapshot: &MeshSnapshot,
    client: &Client<'_>,
    head: &Parts,
    info: &RequestInfo,
) -> Option<usize> {
    let is_routed = client.intercepted.is_none_or(Intercepted::is_routed);
    let sent = view(head, info);
    is_routed
        .then(|| client.table(snapshot)?.find_for(routed_view(snapshot, client, sent, info).host, &sent))
        .flatten()
}

/// The parts of a request that routes read. If routes name the port of a Kubernetes Service that it is for, that name
/// replaces its host. So does the name of a virtual address.
pub(crate) fn routed_view<'a>(
    snapshot: &'a MeshSnapshot,
    client: &Client<'a>,
    mut view: RequestView<'a>,
    info: &'a RequestInfo,
) -> RequestView<'a> {
    if let Some(entry) = client.entry {
        if let Some(host) = &entry.called_host {
            view.host =
                host.strip_suffix(MESH_DOMAIN).filter(|name| snapshot.table.has_host(name)).unwrap_or(host);
        }
        return view;
    }
    if snapshot.kubernetes.as_ref().is_some_and(|services| !services.is_empty())
        && let Some(port) = service_port(snapshot, client, authority(info))
        && snapshot.table.has_host(port.name)
    {
        // The routes of a Service do not replace those that the operator has written for a name of the mesh.
        view.host = virtual_host(client).filter(|host| snapshot.table.has_host(host)).unwrap_or(port.name);
        return view;
    }
    // A client with the search domain `mesh` sends the short name, which may have routes of its own.
    if let Some(host) = virtual_host(client)
        && !short_name(host, view.host).is_some_and(|name| snapshot.table.has_host(name))
    {
        view.host = host;
    }

    let routed_host = snapshot.table.host_of_service(view.host);
    if routed_host != view.host && calls_by_short_name(snapshot, client, authority(info)) {
        view.host = routed_host;
    }
    view
}

/// Whether a host without a dot means the service of that name. A redirected client has found such a host in DNS, and in a
/// pod it may be a Service of the cluster.
fn calls_by_short_name(snapshot: &MeshSnapshot, client: &Client<'_>, authority: &str) -> bool {
    snapshot.names.is_some()
        && client.intercepted.is_none()
        && is_application(client)
        && service_port(snapshot, client, authority).is_none()
}

/// Returns `NAME` of the virtual host `NAME.mesh`, if that is the host that the client has `sent`.
fn short_name<'a>(virtual_host: &'a str, sent: &str) -> Option<&'a str> {
    virtual_host.strip_suffix(MESH_DOMAIN).filter(|name| *name == normalise_host(sent))
}

/// The host whose virtual address or local port the client has connected to. It has chosen that service, whatever its requests say: a
/// reverse proxy passes on the host of its own clients.
fn virtual_host<'a>(client: &Client<'a>) -> Option<&'a str> {
    match client.entry {
        Some(entry) => entry.called_host.as_deref(),
        None => client.intercepted?.host.as_deref(),
    }
}

/// The port of a Kubernetes Service that a request is for. A redirected client has chosen it by its address, whatever
/// its `authority` says.
fn service_port<'s>(
    snapshot: &'s MeshSnapshot,
    client: &Client<'_>,
    authority: &str,
) -> Option<ServicePort<'s>> {
    let may_choose = || client.entry.is_none() && is_application(client);
    let services = snapshot.kubernetes.as_deref().filter(|all| !all.is_empty() && may_choose())?;
    if let Some(intercepted) = client.intercepted {
        return match (&intercepted.host, &intercepted.service_port) {
            (Some(host), _) => services.behind(host, intercepted.destination.port()),
            (None, Some(name)) => services.named(name),
            (None, None) => snapshot.service_at(intercepted.destination),
        };
    }
    let host = host_without_port(authority);
    if (host.starts_with('[') || host.parse::<Ipv4Addr>().is_ok())
        && let Some(service) = client.last_pods.and_then(|last| last.pinned(authority, snapshot))
    {
        return services.named(&service);
    }
    let port = authority[host.len()..].strip_prefix(':').filter(|port| !port.is_empty());
    let (names, host) = (snapshot.names.as_ref()?, normalise_host(host));
    let named = services.resolve(&host, port.map(str::parse).transpose().ok()?, names.namespace.as_deref());
    // Whoever has a namespace `mesh` must not get the calls for the machines of `billing.mesh`.
    let is_machine = |name: &str| {
        !name.contains('.') && (names.services.contains_key(name) || names.tcp_services.contains_key(name))
    };
    let named = named.filter(|_| !host.strip_suffix(MESH_DOMAIN).is_some_and(is_machine));
    named.or_else(|| snapshot.service_at(client.resolved.address(authority)?))
}

/// Whether the client runs beside this sidecar. One from elsewhere, as at an edge, reaches only what routes expose.
fn is_application(client: &Client<'_>) -> bool {
    client.side == Direction::Outbound
        && client.entry.is_none_or(|entry| !entry.has_own_routes())
        && match client.intercepted {
            Some(intercepted) => intercepted.is_routed(),
            None => client.ip.to_canonical().is_loopback(),
        }
}

/// Waits for a snapshot in which `find` has a route for a request to `authority`. `written` returns the index of the
/// written route that takes it. Cancel-safe.
///
/// # Errors
/// The reply, if there is none in time; at once if the host is no name of the mesh.
pub(crate) async fn wait(
    downstream: &Downstream,
    authority: &str,
    find: impl Fn(&MeshSnapshot) -> Option<Arc<Route>>,
    written: impl Fn(&MeshSnapshot) -> Option<usize>,
) -> Result<(Arc<MeshSnapshot>, Arc<Route>), Reason> {
    let (started, mut pause, mut known_since) = (clock::now(), FIRST_PAUSE, None);
    let not_found = |details| Reason { details: Some(details), ..Reason::no_route() };
    let had_service = downstream.intercepted.as_ref().is_some_and(|to| to.service_port.is_some());
    let limit = if had_service { new_service::CREATION_TIMEOUT } else { GOSSIP_TIMEOUT };
    loop {
        let (snapshot, now) = (downstream.worker.snapshot.load(), clock::now());
        if let Some(route) = find(&snapshot) {
            return Ok((snapshot, route));
        }
        if written(&snapshot).is_some() {
            drop(snapshot);
            until_built(&downstream.worker, &written).await?;
            continue;
        }
        match Named::find(&snapshot, &downstream.client(), authority) {
            Named::Disabled => return Err(Reason::no_route()),
            Named::Outside => return Err(not_found(OUTSIDE_MESH)),
            Named::Unknown if now.since(started) >= limit => {
                if !had_service
                    && let Some(name) = missing_service(&snapshot, &downstream.client(), authority)
                {
                    downstream.worker.missing.count_call(&name, snapshot.has_routes_for_name(&name), now);
                    if downstream.worker.missing.is_expected(&name) {
                        return Err(Reason::from(&ProxyError::no_endpoint()));
                    }
                }
                if had_service {
                    // Its pod would have closed it. On a new one, the client may find another address.
                    downstream.state.request_graceful();
                }
                return Err(not_found(UNKNOWN_SERVICE));
            }
            Named::Unknown => {}
            Named::Service(..) if now.since(*known_since.get_or_insert(now)) >= BUILD_TIMEOUT => {
                return Err(Reason::from(&ProxyError::no_endpoint()));
            }
            // If the queue is full, the next turn asks again.
            Named::Service(names, found) => drop(names.wanted.try_send(Arc::clone(&found.service))),
        }
        drop(snapshot);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// The service that a [`Named::Unknown`] host would have. `None` for a TCP service, and for what may be a Service of Kubernetes.
pub(crate) fn missing_service(
    snapshot: &MeshSnapshot,
    client: &Client<'_>,
    authority: &str,
) -> Option<String> {
    let names = snapshot.names.as_ref()?;
    let host = normalise_host(virtual_host(client).unwrap_or_else(|| host_without_port(authority)));
    let name = host.strip_suffix(MESH_DOMAIN).or_else(|| names.namespace.is_none().then_some(&*host))?;
    (!snapshot.may_be_in_cluster(name) && !names.tcp_services.contains_key(name)).then(|| name.to_owned())
}

/// Waits for a snapshot in which the written route that `select` chooses is built, or in which it chooses none. Cancel-safe.
///
/// # Errors
/// The reply, if there is none in time.
pub(crate) async fn until_built(
    worker: &Worker,
    select: impl Fn(&MeshSnapshot) -> Option<usize>,
) -> Result<Arc<MeshSnapshot>, Reason> {
    let (started, mut pause) = (clock::now(), FIRST_PAUSE);
    loop {
        let snapshot = worker.snapshot.load();
        let Some(index) = select(&snapshot).filter(|index| snapshot.route(*index).is_none()) else {
            return Ok(snapshot);
        };
        if clock::now().since(started) >= BUILD_TIMEOUT {
            return Err(Reason::from(&ProxyError::no_endpoint()));
        }
        snapshot.ask_for_route(index);
        drop(snapshot);
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(MAX_PAUSE);
    }
}

/// Time for the first instance of a service to become known here after it is ready.
const GOSSIP_TIMEOUT: Duration = Duration::from_secs(2);
/// The directory builds a route at once. This is for a machine that is overloaded.
const BUILD_TIMEOUT: Duration = Duration::from_secs(10);
/// Pauses between looks at the snapshot.
const FIRST_PAUSE: Duration = Duration::from_millis(1);
const MAX_PAUSE: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_short_name_may_have_any_case_and_a_final_dot() {
        assert_eq!(short_name("shop.mesh", "Shop."), Some("shop"));
        assert_eq!(short_name("shop.mesh", "cart"), None);
    }
}
