//! The sidecar's part in the mesh: the facts that it announces, the lookup of seeds, and the thread for its heartbeats.

use std::{
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;

use super::{
    startup::RunError,
    store::{self, OpenedStore, StoreFacts},
};
use outrigger_certificates::{Announcement, TRUST_TAG, identity::Identity};
use outrigger_config::Config;
use outrigger_directory::dns::Resolver;
use outrigger_membership::{
    AppProtocol, Facts, Handle, Health, Lookup, Membership, Seed,
    core::{
        announced_tags::{announced_tags, with_addresses},
        fact,
    },
};
use outrigger_net::{self as net, advertised_address};
use outrigger_process::{
    calls::etcd_feature,
    state::{Process, ProcessState},
};
use outrigger_rt::{Phase, clock};
use outrigger_snapshot::{AnnouncedPorts, Protocol, Redirection, SnapshotCell};
use outrigger_types::{
    ADDRESS_TAGS, ALL_FEATURES, ALT_ADDRESS, BASIC_FEATURES, CERTIFICATE_TAG, DISPOSABLE_TAG,
    EndpointAddress, FEATURES, METRICS_TAG, Mono, OPEN_PORTS, PORTS_TAG, usual_metrics_address,
};

/// Interval at which the announced facts are updated.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);
/// Shortest interval between two looks at the addresses of the machine.
const ADDRESS_UPDATE_INTERVAL: Duration = Duration::from_millis(400);
/// Shortest interval between updates of the load, which changes all the time and is sent to all members.
const LOAD_UPDATE_INTERVAL: Duration = Duration::from_secs(5);

/// Opens the sidecar's part in the mesh and in the store, if the configuration has them, on the thread of the mesh. All
/// communication with other members stays there, so that heartbeats, votes and probes do not wait for the rest of the
/// control plane.
pub(super) async fn open(
    bundle: &Arc<Config>,
    identity: Option<Identity>,
    resolver: &Arc<Resolver>,
    process: &Process,
) -> Result<(Option<Membership>, Option<OpenedStore>), RunError> {
    let context = "cannot take part in the mesh";
    let (bundle, registry) = (Arc::clone(bundle), Arc::clone(&process.registry));
    let (lookup, operators) = (lookup(Arc::clone(resolver)), process.state.operators.clone());
    let opened = process.mesh_thread.run(async move {
        let mut membership = None;
        if let Some(params) = bundle.mesh.clone() {
            let mesh = identity.as_ref().map(|identity| Arc::clone(&identity.mesh));
            let trust = identity.as_ref().and_then(|identity| identity.trust.clone());
            let bound = Membership::bind(params, mesh, trust, &registry, lookup).await;
            membership = Some(bound.map_err(RunError::start(context))?.with_operators(operators.clone()));
        }
        let store =
            store::open(&bundle, membership.as_ref(), identity.as_ref(), operators, &registry).await?;
        Ok((membership, store))
    });
    opened.await.unwrap_or_else(|| Err(RunError::start(context)("its thread has stopped")))
}

/// Sources of the facts that this sidecar announces.
pub(super) struct FactSources {
    /// Address of the inbound listener.
    pub(super) inbound: Option<SocketAddr>,
    /// Address of the metrics listener.
    pub(super) metrics: Option<SocketAddr>,
    pub(super) store: Option<StoreFacts>,
    pub(super) state: Arc<ProcessState>,
    pub(super) cell: SnapshotCell,
    pub(super) identity: Option<Identity>,
    /// Only if this sidecar holds the certificate authority.
    pub(super) trust: Option<Announcement>,
}

/// The addresses of this machine that the facts name.
struct Addresses {
    gossip: SocketAddr,
    /// That in the other IP version.
    second: Option<String>,
    further: Vec<IpAddr>,
    /// Where the metrics listener accepts connections.
    metrics: Option<SocketAddr>,
}

/// Starts gossip, and the task that announces facts about this sidecar.
pub(super) fn start(mut membership: Membership, sources: FactSources, process: &mut Process) -> Handle {
    let handle = membership.handle();
    let tags = &sources.state.running().bundle.directory.local.tags;
    let addresses = sources.addresses(membership.address());
    let first = sources.facts(&addresses, 0);
    if !first.tags.contains_all(tags) {
        tracing::warn!(
            "too many tags to announce in the mesh; `outrigger check` names those that are left out"
        );
    }
    let exchange = outrigger_rate_limits::Exchange::new(handle.clone(), Arc::clone(&sources.cell));
    process.spawn_until(Phase::Stopped, "shares of rate limits", exchange.run());
    let (sender, facts) = watch::channel(first);
    process.spawn_until(
        Phase::Stopped,
        "facts for the mesh",
        sources.publish_updates(handle.clone(), addresses, sender),
    );
    process.spawn_until(Phase::Stopped, "queries of members", membership.query_server().run());
    let running = membership.run(facts, process.drain.watch());
    process.tasks.spawn_on(&process.mesh_thread, "membership", running);
    handle
}

/// Adds as many `open` ports as fit. Callers go on reaching those while this sidecar is down.
fn ports_tag(ports: &AnnouncedPorts, open: &[u16]) -> String {
    let mut tag = ports.to_string();
    let words = open.iter().filter(|_| ports.redirection == Redirection::All).enumerate();
    for word in
        words.map(|(at, port)| if at == 0 { format!(" {OPEN_PORTS} {port}") } else { format!(" {port}") })
    {
        if tag.len() + word.len() > fact::MAX_NAME && ports.unguarded.is_none() {
            break;
        }
        tag += &word;
    }
    // The unguarded ports say that the list is complete.
    if tag.len() > fact::MAX_NAME && ports.unguarded.is_some() {
        return ports_tag(&AnnouncedPorts { unguarded: None, ..ports.clone() }, open);
    }
    tag
}

/// The value of [`METRICS_TAG`] for the listener at `bound`; `None` if it is where others expect it.
fn metrics_tag(bound: Option<SocketAddr>, gossip: SocketAddr) -> Option<String> {
    let reachable = bound.filter(|bound| !bound.ip().is_loopback() || gossip.ip().is_loopback());
    match reachable.map(|bound| advertised_address(bound, gossip)) {
        None => Some("none".to_owned()),
        Some(address) if address == usual_metrics_address(gossip) => None,
        Some(address) if address.ip() == gossip.ip() => Some(address.port().to_string()),
        Some(address) => Some(address.to_string()),
    }
}

fn lookup(resolver: Arc<Resolver>) -> Lookup {
    Arc::new(move |seed| {
        let resolver = Arc::clone(&resolver);
        Box::pin(async move {
            let (name, port) = match seed {
                Seed::Address(address) => return Ok(vec![address]),
                Seed::Name { name, port } => (name, Some(port)),
                Seed::Service { name } => (name, None),
            };
            let resolved = resolver.resolve(&name, port).await.map_err(|error| format!("{name}: {error}"))?;
            let addresses = resolved.endpoints.into_iter().filter_map(|endpoint| match endpoint.address {
                EndpointAddress::Tcp(address) => Some(address),
                EndpointAddress::Unix(_) => None,
            });
            Ok(addresses.collect())
        })
    })
}

impl FactSources {
    fn addresses(&self, gossip: SocketAddr) -> Addresses {
        let second = self.second_address(gossip);
        let further = self.further_addresses(gossip, second.as_deref());
        let metrics = match self.metrics {
            // It accepts no connections at the address of the gossip.
            Some(bound) if bound.ip().is_unspecified() && bound.is_ipv4() != gossip.is_ipv4() => {
                net::routable_address(bound).map(|own| SocketAddr::new(own, bound.port()))
            }
            bound => bound,
        };
        Addresses { gossip, second, further, metrics }
    }

    /// The address of this machine in the other IP version than `gossip`, if connections to it are redirected here.
    fn second_address(&self, gossip: SocketAddr) -> Option<String> {
        let bundle = self.state.running().bundle;
        let is_transparent = bundle.listeners.transparent && self.inbound.is_some();
        let is_auto_advertised = bundle.mesh.as_ref().is_none_or(|mesh| mesh.advertise_endpoint.is_none());
        let other: IpAddr =
            if gossip.is_ipv4() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
        let own = (is_transparent && is_auto_advertised)
            .then(|| net::routable_address(SocketAddr::new(other, 0)))
            .flatten();
        own.map(|own| own.to_string())
    }

    /// The addresses of this machine other than `gossip`, if connections to them are redirected here.
    fn further_addresses(&self, gossip: SocketAddr, second_address: Option<&str>) -> Vec<IpAddr> {
        let bundle = self.state.running().bundle;
        let listens_everywhere = self.inbound.is_some_and(|bound| bound.ip().is_unspecified());
        if !bundle.listeners.transparent || !listens_everywhere || bundle.directory.local.all_ports {
            return Vec::new();
        }
        let second: Option<IpAddr> = second_address.and_then(|address| address.parse().ok());
        net::further_addresses(gossip.ip())
            .filter(|ip| Some(*ip) != second)
            .take(ADDRESS_TAGS.len())
            .collect()
    }

    /// The value of [`PORTS_TAG`], if the connections of this sidecar's machine are redirected to it or to a neighbour, or if a
    /// Kubernetes Service may list its application.
    fn ports(&self) -> Option<String> {
        let bundle = self.state.running().bundle;
        let (listeners, local) = (&bundle.listeners, &bundle.directory.local);
        let redirection = match listeners.transparent {
            true if self.inbound.is_none() => Redirection::Nothing,
            true if listeners.mtls.is_strict() => Redirection::All,
            // A pod has no neighbours, and no port that could move.
            _ if local.all_ports => return None,
            true => Redirection::Application,
            false if self.cell.load().inbound.neighbours.is_captured => Redirection::Nothing,
            false if self.inbound.is_some() && self.cell.load().kubernetes.is_some() => Redirection::Nothing,
            false => return None,
        };
        let application = match local.address {
            Some(EndpointAddress::Tcp(address)) => address.port(),
            Some(EndpointAddress::Unix(_)) | None => 0,
        };
        let others = [bundle.authority_address(), bundle.admin.metrics_address].into_iter().flatten();
        let listeners =
            others.filter(|address| !address.ip().is_loopback()).map(|address| address.port()).collect();
        // Probes come in plaintext, and an application on a Unix socket gets them at every port.
        let probed = (!bundle.listeners.mtls.probes.is_empty()).then_some(application);
        let skipped = self
            .state
            .running()
            .capture
            .open_ports
            .filter(|_| redirection == Redirection::All && probed != Some(0));
        let mut open = bundle.listeners.mtls.open_ports.to_vec();
        open.extend(skipped.iter().flatten().filter(|port| !bundle.listeners.mtls.open_ports.contains(port)));
        let unguarded = skipped.map(|_| probed.into_iter().filter(|port| !open.contains(port)).collect());
        Some(ports_tag(&AnnouncedPorts { redirection, application, listeners, unguarded }, &open))
    }

    /// The current facts, with `load`.
    fn facts(&self, addresses: &Addresses, load: u8) -> Facts {
        let gossip = addresses.gossip;
        let bundle = self.state.running().bundle;
        let local = &bundle.directory.local;
        let trust = self.trust.as_ref().map(|authority| authority.tag(gossip, bundle.mesh.as_ref()));
        let mesh = bundle.mesh.as_ref();
        let features = match etcd_feature(&bundle) {
            Some(etcd) => format!("{BASIC_FEATURES} {etcd}"),
            None if self.store.is_some() => ALL_FEATURES.to_owned(),
            None => BASIC_FEATURES.to_owned(),
        };
        let invalidity = self.identity.as_ref().and_then(|identity| identity.invalidity(clock::wall()));
        let ports = self.ports();
        let metrics =
            metrics_tag(addresses.metrics, gossip).filter(|_| local.tags.get(METRICS_TAG).is_none());
        let own_tags = [
            trust.as_deref().map(|mark| (TRUST_TAG, mark)),
            invalidity.map(|why| (CERTIFICATE_TAG, why.as_str())),
            addresses.second.as_deref().map(|at| (ALT_ADDRESS, at)),
            Some((FEATURES, features.as_str())),
            ports.as_deref().map(|ports| (PORTS_TAG, ports)),
            metrics.as_deref().map(|at| (METRICS_TAG, at)),
            self.identity.as_ref().and_then(|identity| Some((DISPOSABLE_TAG, identity.disposable_tag()?))),
        ];
        let announced = |own_tags: &[Option<_>]| {
            announced_tags(&local.tags, &own_tags.iter().flatten().copied().collect::<Vec<_>>())
        };
        let mut tags = announced(&own_tags);
        if !tags.contains_all(&local.tags) {
            // The user's tags come first; gossip then remembers this member for a day.
            tags = announced(&own_tags[..6]);
        }
        if !tags.contains_all(&local.tags) {
            // The user's tags come first; Prometheus then looks for the metrics at the usual address.
            tags = announced(&own_tags[..5]);
        }
        if !tags.contains_all(&local.tags) {
            tags = announced(&own_tags[..4]);
        }
        if self.store.is_none() && !tags.contains_all(&local.tags) {
            // The user's tags come first; the mesh then goes on hashing by address.
            tags = announced(&own_tags[..3]);
        }
        let snapshot = self.cell.load();
        let endpoint = snapshot.inbound.cluster.endpoints.first();
        let awaits_check = endpoint.is_some_and(|endpoint| endpoint.live.awaits_check());
        let health = match endpoint.map(|endpoint| &endpoint.live) {
            Some(_) if awaits_check => Health::Unchecked,
            Some(live) if !live.is_healthy() || snapshot.inbound.refuses_connections() => Health::Unhealthy,
            Some(live) if live.is_checked() => Health::Healthy,
            Some(_) | None => Health::Unchecked,
        };
        // Without an address while clients are rejected or the first check runs, so that no requests are sent here.
        let is_open = self.state.opening.is_open() && !self.state.running().awaits_application;
        let inbound = self.inbound.filter(|_| is_open && !awaits_check);
        let advertised = inbound.map(|bound| advertised_address(bound, gossip));
        Facts {
            node: mesh.map_or_else(|| Arc::from("-"), |mesh| Arc::clone(&mesh.node)),
            service: Arc::clone(&local.name),
            endpoint: mesh
                .and_then(|mesh| mesh.advertise_endpoint)
                .filter(|_| advertised.is_some())
                .or(advertised),
            speaks: match local.protocol {
                Protocol::Auto => AppProtocol::Auto,
                Protocol::Http1 => AppProtocol::Http1,
                Protocol::Http2 => AppProtocol::Http2,
                Protocol::Tcp => AppProtocol::Tcp,
            },
            secured: bundle.identity.is_some(),
            weight: mesh.map_or(1, |mesh| mesh.weight),
            tags: with_addresses(tags, &addresses.further),
            health,
            is_draining: self.state.is_draining(),
            load,
            version: env!("CARGO_PKG_VERSION").into(),
            store: self.store.as_ref().map(|store| store.current_role(gossip)),
            keys: Vec::new(),
        }
    }

    fn load(&self) -> u8 {
        let snapshot = self.cell.load();
        let endpoints = &snapshot.inbound.cluster.endpoints;
        fact::encode_load(endpoints.iter().map(|endpoint| u64::from(endpoint.live.in_flight())).sum())
    }

    async fn publish_updates(self, members: Handle, mut addresses: Addresses, sender: watch::Sender<Facts>) {
        let (mut load, mut load_updated) = (0, Mono::ZERO);
        let mut addresses_updated = Mono::ZERO;
        // The addresses of a pod do not change.
        let is_pod = self.state.running().bundle.directory.local.all_ports;
        loop {
            tokio::select! {
                () = clock::next_tick(UPDATE_INTERVAL) => {}
                () = self.state.facts_changed.notified() => {}
            }
            let now = clock::now();
            if now.since(load_updated) >= LOAD_UPDATE_INTERVAL {
                (load, load_updated) = (self.load(), now);
            }
            let gossip = members.view().own_address().unwrap_or(addresses.gossip);
            if gossip != addresses.gossip
                || (!is_pod && now.since(addresses_updated) >= ADDRESS_UPDATE_INTERVAL)
            {
                addresses = self.addresses(gossip);
                addresses_updated = now;
            }
            let facts = self.facts(&addresses, load);
            sender.send_if_modified(|current| {
                let before = std::mem::replace(current, facts);
                before != *current
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_of_the_metrics_is_announced_only_if_it_is_unusual() {
        let tag =
            |bound: &str| metrics_tag(bound.parse().ok(), ([10, 0, 0, 1], 8046).into()).unwrap_or_default();
        let bound = ["0.0.0.0:15120", "0.0.0.0:15020", "10.9.0.1:15120", "127.0.0.1:15120", "none"];
        assert_eq!(bound.map(tag), ["", "15020", "10.9.0.1:15120", "none", "none"]);
    }
}
