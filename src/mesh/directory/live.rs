//! Live state of endpoints and services, kept by identity from snapshot to snapshot.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, atomic::AtomicU64},
};

use rustc_hash::FxHashMap;

use super::{Claim, Inputs, reuse::SnapshotCache};
use outrigger_identity::{
    MeshTls, PeerTls,
    external::{ExternalTls, ExternalTlsParams},
    jwt::{IssuerKeys, JwtParams, Verifier},
};
use outrigger_policy::limit::{LimitKey, LimitScope, Period, RateLimitParams};
use outrigger_snapshot::{
    AdaptiveLive, Cluster, ClusterLive, ClusterParams, EndpointLive, EndpointSource, KeyStore, Sidecar,
    SidecarLive, Sidecars, UnannouncedCalls, Uncalled, UpstreamTls, UpstreamTlsParams, Vacancy,
};
use outrigger_telemetry::metrics::Registry;
use outrigger_types::{Direction, EndpointAddress, Live, Mono, SpiffeId, error_chain, kubernetes};

/// Whether it is the local application, and the name. The same service may also be called through the outbound
/// listener, with separate state.
type ClusterKey = (bool, Arc<str>);

/// Identity of a rate limit. With another key, period or scope the old state is meaningless. With another rate or burst it is
/// kept, because a reset would refill the buckets.
type LimitIdentity = (Direction, Arc<str>, LimitKey, Period, LimitScope);

/// Everything that survives a reload.
#[derive(Debug, Default)]
pub struct LiveTable {
    endpoints: FxHashMap<(ClusterKey, EndpointAddress), Arc<EndpointLive>>,
    clusters: FxHashMap<ClusterKey, Arc<ClusterLive>>,
    /// When each service was first in the configuration, whether it is built or not.
    configured_since: FxHashMap<Arc<str>, Mono>,
    hits: FxHashMap<Arc<str>, Arc<AtomicU64>>,
    limits: FxHashMap<LimitIdentity, Arc<KeyStore>>,
    /// The state of the adaptive concurrency limit.
    pub(super) concurrency: Arc<AdaptiveLive>,
    peers: FxHashMap<Arc<str>, UpstreamTls>,
    workloads: FxHashMap<SpiffeId, UpstreamTls>,
    /// Those with usable files.
    externals: FxHashMap<Arc<str>, (ExternalTlsParams, Arc<ExternalTls>)>,
    issuers: FxHashMap<Arc<str>, Arc<IssuerKeys>>,
    /// What a sidecar has replied is forgotten when it announces other ports.
    sidecars: FxHashMap<crate::inputs::SidecarListener, Arc<SidecarLive>>,
    /// Only the claims of the last snapshot: one that was withdrawn and comes back needs a new proof.
    claims: FxHashMap<crate::inputs::SidecarListener, Arc<SidecarLive>>,
    occupants: FxHashMap<SocketAddr, Arc<Live<PeerTls>>>,
    vacancies: FxHashMap<IpAddr, Arc<Vacancy>>,
    unannounced: Arc<UnannouncedCalls>,
    pub(super) uncalled: Arc<Uncalled>,
    /// Parts of the last snapshot, for reuse.
    pub(super) last: SnapshotCache,
    /// Includes the cache of verified tokens.
    verifier: Option<(JwtParams, Arc<Verifier>)>,
}

impl LiveTable {
    /// The state of the endpoint at `address`, and whether it is new. `seed` is used for a new one.
    pub(super) fn endpoint(
        &mut self,
        local: bool,
        cluster: &Arc<str>,
        address: &EndpointAddress,
        seed: u64,
    ) -> (Arc<EndpointLive>, bool) {
        let key = ((local, Arc::clone(cluster)), address.clone());
        let mut is_new = false;
        let live = self.endpoints.entry(key).or_insert_with(|| {
            is_new = true;
            Arc::new(EndpointLive::new(true, seed))
        });
        live.set_retired(false);
        (Arc::clone(live), is_new)
    }

    /// Lets the next snapshot begin anew with the endpoints on other machines. After this machine has got a new address,
    /// their connections lead nowhere, and their failures were not their own.
    pub(super) fn forget_remote_endpoints(&mut self) {
        self.endpoints.retain(|((is_application, _), address), live| {
            let is_remote =
                !is_application && matches!(address, EndpointAddress::Tcp(at) if !at.ip().is_loopback());
            if is_remote {
                live.set_retired(true);
            }
            !is_remote
        });
        self.last.store(std::iter::empty(), std::iter::empty());
    }

    /// The state of a service; `now` is the discovery time of a new one.
    pub(super) fn cluster(&mut self, local: bool, name: &Arc<str>, now: Mono) -> Arc<ClusterLive> {
        let known_since = self.configured_since.get(name).copied().unwrap_or(now);
        let live = self.clusters.entry((local, Arc::clone(name)));
        Arc::clone(live.or_insert_with(|| Arc::new(ClusterLive::known_from(known_since, now))))
    }

    /// Notes the services of a new configuration. The first request to one that has long been there does not wait for its
    /// discovery.
    pub(super) fn note_configured(&mut self, clusters: &[Arc<ClusterParams>], now: Mono) {
        let since = |name| self.configured_since.get(name).copied().unwrap_or(now);
        self.configured_since =
            clusters.iter().map(|one| (Arc::clone(&one.name), since(&one.name))).collect();
    }

    /// The request counter of a route.
    pub(super) fn hits(&mut self, route: &Arc<str>) -> Arc<AtomicU64> {
        Arc::clone(self.hits.entry(Arc::clone(route)).or_default())
    }

    /// The buckets of a rate limit.
    pub(super) fn limit(&mut self, side: Direction, params: &RateLimitParams) -> Arc<KeyStore> {
        let identity = (side, Arc::clone(&params.name), params.key.clone(), params.rate.per, params.scope);
        Arc::clone(self.limits.entry(identity).or_default())
    }

    /// The TLS of a service in the mesh, with its sessions for resumption.
    pub(super) fn peer(&mut self, service: &Arc<str>, mesh: &MeshTls) -> UpstreamTls {
        // Never fall back to plaintext. Validation ensures that every service name fits into a SPIFFE ID.
        let create =
            || mesh.peer(service).map_or(UpstreamTls::Unusable, |peer| UpstreamTls::Mesh(Arc::new(peer)));
        self.peers.entry(Arc::clone(service)).or_insert_with(create).clone()
    }

    /// The TLS of the workload `id`.
    pub(super) fn workload(&mut self, id: &SpiffeId, mesh: &MeshTls) -> UpstreamTls {
        let create =
            || mesh.workload(id).map_or(UpstreamTls::Unusable, |peer| UpstreamTls::Mesh(Arc::new(peer)));
        self.workloads.entry(id.clone()).or_insert_with(create).clone()
    }

    /// The sidecar of the pod at `ip`, which has to prove the service `identity`; `None` if that is no valid name.
    pub(super) fn pod(&mut self, ip: IpAddr, identity: &str, mesh: &MeshTls) -> Option<Arc<Sidecar>> {
        self.sidecar(SocketAddr::new(ip, kubernetes::INBOUND_PORT), identity, mesh)
    }

    /// Like [`Self::pod`], for the inbound listener at `address`.
    pub(super) fn sidecar(
        &mut self,
        address: SocketAddr,
        identity: &str,
        mesh: &MeshTls,
    ) -> Option<Arc<Sidecar>> {
        let service = Arc::from(identity);
        let UpstreamTls::Mesh(tls) = self.peer(&service, mesh) else { return None };
        let live = Arc::clone(self.sidecars.entry((address, Arc::clone(&service), None)).or_default());
        Some(Arc::new(Sidecar { address, service, tls, occupant: None, live }))
    }

    /// The sidecars of other machines: members of the mesh, and configured endpoints that use its TLS.
    pub(super) fn sidecars(&mut self, inputs: &Inputs<'_>, clusters: &[Arc<Cluster>]) -> Sidecars {
        let mut known = Sidecars::default();
        for cluster in clusters.iter().filter(|cluster| matches!(cluster.tls, UpstreamTls::None)) {
            for endpoint in &cluster.endpoints {
                if let EndpointAddress::Tcp(address) = endpoint.address {
                    known.add_plain(address);
                }
            }
        }
        let Some(mesh) = inputs.mesh else { return known };
        known.is_discovering = inputs.awaits_members;
        known.open = inputs.addresses.open.iter().copied().collect();
        for &(since, address) in &inputs.addresses.vacancies {
            let kept = self.vacancies.get(&address.ip()).filter(|kept| kept.since == since).cloned();
            let new = || Arc::new(Vacancy { address, since, is_given_up: false.into() });
            known.vacancies.insert(address.ip(), kept.unwrap_or_else(new));
        }
        self.vacancies.clone_from(&known.vacancies);
        let mut add = |address: SocketAddr,
                       service: &Arc<str>,
                       tls: Arc<PeerTls>,
                       member: Option<(_, Option<Box<str>>)>,
                       live: &mut Self| {
            let (occupant, ports) = member.unzip();
            let live = live.sidecars.entry((address, Arc::clone(service), ports.flatten())).or_default();
            let live = Arc::clone(live);
            let sidecar = Arc::new(Sidecar { address, service: Arc::clone(service), tls, occupant, live });
            known.add(address.ip(), &sidecar);
        };
        // Members first: their own data is newer than the configuration.
        let mut previous = None;
        for (address, service, ports) in &inputs.addresses.sidecars {
            if let UpstreamTls::Mesh(tls) = self.peer(service, mesh) {
                let occupant =
                    self.occupants.entry(*address).or_insert_with(|| Arc::new(Live::new(Arc::clone(&tls))));
                // Of several at one address, the first is the latest.
                if previous.replace(*address) != Some(*address) {
                    drop(occupant.swap(Arc::clone(&tls)));
                }
                add(*address, service, tls, Some((Arc::clone(occupant), ports.clone())), self);
            }
        }
        // A discovered endpoint is what its member has announced, which may be a claim.
        for cluster in clusters.iter().filter(|cluster| cluster.params.source != EndpointSource::Mesh) {
            let UpstreamTls::Mesh(tls) = &cluster.tls else { continue };
            for endpoint in &cluster.endpoints {
                if let EndpointAddress::Tcp(address) = endpoint.address {
                    add(address, cluster.params.member_service(), Arc::clone(tls), None, self);
                }
            }
        }
        // Clients call these pods by their addresses, and may do so before gossip has brought them.
        let services =
            inputs.kubernetes.iter().flat_map(|services| services.by_name()).map(|(_, service)| service);
        for pod in services.filter(|service| service.cluster_ips.is_empty()).flat_map(|service| &service.pods)
        {
            if let Some(sidecar) = pod.identity.as_ref().and_then(|identity| self.pod(pod.ip, identity, mesh))
            {
                known.add(pod.ip, &sidecar);
            }
        }
        let before = std::mem::take(&mut self.claims);
        for Claim { listener: claim @ (address, service, _), main } in &inputs.addresses.claims {
            if let UpstreamTls::Mesh(tls) = self.peer(service, mesh) {
                let live = before.get(claim).cloned().unwrap_or_default();
                self.claims.insert(claim.clone(), Arc::clone(&live));
                let service = Arc::clone(service);
                known.add_claim(Sidecar { address: *address, service, tls, occupant: None, live }, *main);
            }
        }
        known.uncalled = Arc::clone(&self.uncalled);
        known.unannounced = Arc::clone(&self.unannounced);
        self.occupants.retain(|_, occupant| Arc::strong_count(occupant) > 1);
        known
    }

    /// Reads the certificates for services outside of the mesh, and returns whether any are new. Blocks. A service whose
    /// files are unusable keeps what it has read from them before; without that it is logged and gets no connections.
    pub(super) fn read_external(&mut self, clusters: &[Arc<ClusterParams>]) -> bool {
        let (mut before, mut has_changed) = (std::mem::take(&mut self.externals), false);
        for cluster in clusters {
            let UpstreamTlsParams::External(params) = &cluster.tls else { continue };
            let mut entry = before
                .remove(&cluster.name)
                .filter(|(known, tls)| known == params && (tls.has_name() || cluster.source.is_listed()));
            if !entry.as_ref().is_some_and(|(_, tls)| tls.is_current(params)) {
                let has_names = params.server_name.is_none() && cluster.source.is_listed();
                match if has_names { ExternalTls::for_each_host(params) } else { ExternalTls::new(params) } {
                    Ok(tls) => (entry, has_changed) = (Some((params.clone(), Arc::new(tls))), true),
                    Err(error) if entry.is_none() => {
                        tracing::error!(service = %cluster.name, error = %error_chain(&error), "cannot set up TLS to the service; no connections are made");
                    }
                    // The task that follows the files reports it.
                    Err(_) => {}
                }
            }
            self.externals.extend(entry.map(|entry| (Arc::clone(&cluster.name), entry)));
        }
        has_changed
    }

    /// The TLS of a service outside of the mesh, as last read.
    pub(super) fn external(&self, service: &Arc<str>) -> UpstreamTls {
        let usable = self.externals.get(service);
        usable.map_or(UpstreamTls::Unusable, |(_, tls)| UpstreamTls::External(Arc::clone(tls)))
    }

    /// The JWT verifier for `params`. It is reused while they are the same; the keys of an issuer are always reused.
    /// Without `params`, all of that is removed.
    pub(super) fn verifier(
        &mut self,
        params: Option<&JwtParams>,
        registry: &Registry,
    ) -> Option<Arc<Verifier>> {
        let Some(params) = params else {
            self.verifier = None;
            self.issuers.clear();
            return None;
        };
        if let Some((known, verifier)) = &self.verifier
            && known == params
        {
            return Some(Arc::clone(verifier));
        }
        let issuers = &mut self.issuers;
        let keys = |issuer: &Arc<str>| Arc::clone(issuers.entry(Arc::clone(issuer)).or_default());
        let verifier = Arc::new(Verifier::new(params, registry, keys));
        self.issuers.retain(|issuer, _| params.issuers.iter().any(|known| known.issuer == *issuer));
        self.verifier = Some((params.clone(), Arc::clone(&verifier)));
        Some(verifier)
    }

    /// Removes all state that no snapshot uses. Endpoints are marked as retired, so that pools close their connections.
    pub(super) fn remove_unused(&mut self, used: &[Arc<EndpointLive>]) {
        let used: rustc_hash::FxHashSet<_> = used.iter().map(|live| live.id()).collect();
        self.endpoints.retain(|_, live| {
            let keep = used.contains(&live.id());
            if !keep {
                live.set_retired(true);
            }
            keep
        });
        self.sidecars.retain(|_, live| Arc::strong_count(live) > 1);
        self.limits.retain(|_, store| Arc::strong_count(store) > 1);
        self.hits.retain(|_, hits| Arc::strong_count(hits) > 1);
        self.clusters.retain(|_, live| Arc::strong_count(live) > 1);
    }
}
