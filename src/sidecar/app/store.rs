//! The sidecar's part in the store: connects the store with the membership, and announces this sidecar's role.

use std::{collections::BTreeSet, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use tokio::{sync::watch, time::sleep};

use super::startup::RunError;
use outrigger_certificates::{ServerListFollower, identity::Identity};
use outrigger_changes::{EntriesForMembers, EntriesForPods, KUBERNETES_OWNERSHIP_RULES, OWNERSHIP_RULES};
use outrigger_config::Config;
use outrigger_identity::ca::MachineId;
use outrigger_membership::{
    Handle, Member, MemberId, MemberState, Membership, MembershipView, StoreRole, VotingSeeds,
};
use outrigger_net::advertised_address;
use outrigger_process::{
    Members,
    state::{Process, ProcessState, run_until},
};
use outrigger_rpc::VerifiedNodes;
use outrigger_rt::{Phase, clock};
use outrigger_store::{
    Agreement, Backend, ClientRules, EmbeddedStore, EtcdService, Peer, PeerKeyspaces, PeerState, Quorum,
    QuorumStatus, Seeds, ServiceParams, Store, StoreMode, StoreService,
};
use outrigger_telemetry::metrics::{QuorumMetrics, QuorumStats, Registry};

/// Interval at which the disk of the leaderless keyspaces is checked.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval at which the names of seeds are resolved while there is no store.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
/// Who is an impostor also depends on the voters of the store.
const IMPOSTOR_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// Facts about the store that this sidecar announces in the mesh.
pub(super) struct StoreFacts {
    /// Its IP address is unspecified if that is the one of the gossip.
    role: StoreRole,
    store_id: watch::Receiver<Option<u64>>,
}

impl StoreFacts {
    pub(super) fn current_role(&self, gossip: SocketAddr) -> StoreRole {
        StoreRole {
            address: advertised_address(self.role.address, gossip),
            founded: *self.store_id.borrow(),
            ..self.role
        }
    }
}

/// Opens the sidecar's part in the store; `None` without `store` in the configuration. It is inactive until [`start`].
pub(super) async fn open(
    bundle: &Config,
    membership: Option<&Membership>,
    identity: Option<&Identity>,
    operators: outrigger_identity::operators::Operators,
    registry: &Arc<Registry>,
) -> Result<Option<OpenedStore>, RunError> {
    let Some(params) = bundle.store.clone() else { return Ok(None) };
    if let Backend::Etcd(etcd) = params.backend {
        if let Some(directory) = &params.data_dir {
            // Only needed for the next start without etcd, so an error does not stop this one.
            if let Err(error) = tokio::fs::create_dir_all(directory).await {
                tracing::error!(
                    directory = %directory.display(), %error,
                    "cannot create store.data_dir; there is no local copy of the shared configuration"
                );
            }
        }
        return Ok(Some(OpenedStore::Etcd(EtcdService::new(&format!("node/{}", bundle.node()), etcd))));
    }
    let (Some(membership), Some(gossip)) = (membership, &bundle.mesh) else { return Ok(None) };
    let (peers, peers_rx) = watch::channel(Arc::new(Vec::new()));
    let voting = membership.voting_seeds();
    let (seeds, seeds_rx) = watch::channel(store_seeds(&voting, voting.written()));
    let service = StoreService::open(ServiceParams {
        seeds: seeds_rx,
        id: membership.id().0,
        node: Arc::clone(&gossip.node),
        cluster: Arc::clone(&gossip.cluster),
        mesh: identity.map(|identity| Arc::clone(&identity.mesh)),
        peers: peers_rx,
        promise_dir: gossip.data_dir.clone(),
        store: params.clone(),
        concerns: if bundle.kubernetes.is_some() { KUBERNETES_OWNERSHIP_RULES } else { OWNERSHIP_RULES },
        operators,
    })
    .await
    .map_err(RunError::start("cannot take part in the store"))?;
    service.register_metrics(registry);
    let role = StoreRole {
        address: params.advertise.unwrap_or_else(|| service.local_address()),
        is_server: params.mode == StoreMode::Server,
        founded: None,
        keyspaces: params.keyspaces.digest(),
    };
    let store = service.embedded();
    let follower = identity.and_then(|identity| {
        ServerListFollower::open(store.server_services().clone(), identity, membership.view())
    });
    let facts = StoreFacts { role, store_id: service.store_id() };
    let peer_sync = PeerSync {
        store,
        view: membership.view(),
        members: membership.handle(),
        seeds,
        voting,
        store_id: service.store_id(),
        peers,
        verified: service.verified_nodes(),
        agreement: Agreement::new(params.keyspaces),
        metrics: QuorumMetrics::resolve(registry),
    };
    Ok(Some(OpenedStore::Embedded(Box::new((service, facts, peer_sync, follower)))))
}

/// The sidecar's part in the store, before it is started.
pub(super) enum OpenedStore {
    /// The embedded store of the mesh.
    Embedded(Box<(StoreService, StoreFacts, PeerSync, Option<ServerListFollower>)>),
    Etcd(EtcdService),
}

/// Starts the tasks of `opened` on the thread of the mesh, where it was opened. Returns the store, and the facts to
/// announce in the mesh.
pub(super) fn start(opened: OpenedStore, process: &mut Process) -> (Store, Option<StoreFacts>) {
    let Process { drain, tasks, mesh_thread: heart, state, .. } = process;
    match opened {
        OpenedStore::Embedded(embedded) => {
            let (service, facts, peer_sync, follower) = *embedded;
            if let Some(follower) = follower {
                tasks.spawn(
                    "services of the servers",
                    run_until(drain.watch(), Phase::Stopped, follower.run()),
                );
            }
            let store = service.store();
            if let Some(embedded) = store.embedded() {
                embedded.set_client_rules(ClientRules {
                    has_pods: state.running().bundle.kubernetes.is_some(),
                    servers: state.tenants.configured_servers().to_vec(),
                    for_pods: Box::<EntriesForPods>::default(),
                    for_members: Box::<EntriesForMembers>::default(),
                });
            }
            if let Some(quorum) = store.quorum().filter(|_| facts.role.is_server) {
                let reporting = report_quorum_metrics(quorum.clone(), peer_sync.metrics.clone());
                tasks.spawn_on(heart, "quorum metrics", run_until(drain.watch(), Phase::Stopped, reporting));
            }
            if facts.role.is_server {
                let delivering = deliver_events(store.clone(), &state.running().bundle);
                tasks.spawn("events", run_until(drain.watch(), Phase::Stopped, delivering));
            }
            let peer_sync = run_until(drain.watch(), Phase::Stopped, peer_sync.run(Arc::clone(state)));
            tasks.spawn_on(heart, "store peers", peer_sync);
            tasks.spawn_on(heart, "store", service.run(drain.watch()));
            (store, Some(facts))
        }
        OpenedStore::Etcd(service) => {
            let store = service.store();
            tasks.spawn_on(heart, "etcd", service.run(drain.watch()));
            (store, None)
        }
    }
}

/// Writes to the history what this server and the commands on its files have done.
fn deliver_events(store: Store, bundle: &Config) -> impl Future<Output = ()> + use<> {
    let of_store = bundle.store.as_ref().and_then(|store| store.data_dir.clone());
    let of_authority = bundle.hosted_authority().map(|hosted| hosted.dir.clone());
    outrigger_store::events::deliver(
        store,
        bundle.node().to_string(),
        of_store.into_iter().chain(of_authority).collect(),
    )
}

/// Updates the metrics of the leaderless keyspaces whenever their status changes. Never returns.
async fn report_quorum_metrics(quorum: Quorum, metrics: QuorumMetrics) {
    loop {
        // Missing while the disk is unusable.
        if let Some(mut status) = quorum.status() {
            loop {
                metrics.publish(&quorum_numbers(&status.borrow_and_update()));
                if status.changed().await.is_err() {
                    break;
                }
            }
        }
        clock::next_tick(DISK_CHECK_INTERVAL).await;
    }
}

fn quorum_numbers(status: &QuorumStatus) -> QuorumStats {
    let QuorumStatus { counts, records, tombstones, hints, bytes, removed_bytes, max_bytes: room, .. } =
        status;
    QuorumStats {
        read_repairs: counts.read_repairs,
        hints: [counts.hints_queued, counts.hints_replayed, counts.hints_dropped],
        differences: counts.differences,
        collected: counts.tombstones_collected,
        clock_rejections: counts.clock_rejections,
        capacity_rejections: counts.full_rejections,
        bytes: [bytes.saturating_sub(*removed_bytes), *removed_bytes, *room],
        purges: counts.purges,
        stored: [records.saturating_sub(*tombstones), *tombstones, *hints],
    }
}

/// Passes members of the mesh to the store.
pub(super) struct PeerSync {
    store: EmbeddedStore,
    view: Members,
    members: Handle,
    seeds: watch::Sender<Seeds>,
    voting: VotingSeeds,
    store_id: watch::Receiver<Option<u64>>,
    peers: watch::Sender<Arc<Vec<Peer>>>,
    verified: Arc<VerifiedNodes>,
    agreement: Agreement,
    metrics: QuorumMetrics,
}

impl PeerSync {
    /// Updates the store whenever the members, their authenticated services or those of the servers change, and reports
    /// members with other keyspaces in the metrics.
    async fn run(mut self, state: Arc<ProcessState>) {
        let mut tenants = state.tenants.changes();
        let mut resolving = pin!(resolve_seeds(&self.voting, self.store_id.clone(), Duration::ZERO));
        let mut server_list = self.store.server_services().list();
        let mut server_machines = self.store.server_services().machines();
        // Whether the store must look at the peers again, although they may be the same.
        let mut must_resend = false;
        loop {
            let view = Arc::clone(&self.view.borrow_and_update());
            let members: Vec<&Member> = self.authenticated(&view).collect();
            for member in &members {
                self.record_proof(member);
            }
            self.metrics.set_disagreeing(
                self.agreement.compare(members.iter().filter_map(|member| announced_keyspaces(member))),
            );
            let servers = members.iter().filter_map(|member| self.service_of_server(member, &view));
            state.tenants.announce_servers(servers.collect());
            let as_peer = |member: &&Member| {
                let service = self.service_of_server(member, &view);
                let is_server = service.is_some_and(|service| state.tenants.may_be_server(&service));
                peer(member, &self.seeds.borrow(), is_server)
            };
            let peers: Vec<Peer> = members.iter().filter_map(as_peer).collect();
            self.peers.send_if_modified(|last| {
                let before = std::mem::replace(last, Arc::new(peers));
                std::mem::take(&mut must_resend) || before != *last
            });
            tokio::select! {
                changed = self.view.changed() => if changed.is_err() { return },
                Ok(()) = tenants.changed() => {}
                () = clock::next_tick(IMPOSTOR_CHECK_INTERVAL) => {}
                Ok(()) = server_list.changed() => must_resend = true,
                Ok(()) = server_machines.changed() => must_resend = true,
                seeds = &mut resolving => {
                    // No await until the peers are sent, which must mark the same nodes as seeds.
                    must_resend = self.seeds.send_replace(seeds.clone()) != seeds;
                    resolving.set(resolve_seeds(&self.voting, self.store_id.clone(), RESOLVE_INTERVAL));
                }
                unverified = self.verified.wait_for_unverified() => self.members.request_handshakes(unverified.into_iter().map(MemberId)),
            }
        }
    }

    /// Tells the store what `member` has proved. The proof of a server stays if another machine of its service claims its ID, so
    /// that calls for the server fail at that machine.
    fn record_proof(&self, member: &Member) {
        let Some(facts) = &member.facts else { return };
        let (id, machine) = (member.id.0, self.machine_of(member));
        let servers = self.store.server_services();

        let displaces_server = servers.admits_node(id)
            && self.verified.service(id).as_ref() == Some(&facts.service)
            && !servers.admits(&facts.service, machine);
        if !displaces_server {
            self.verified.record(id, Arc::clone(&facts.service), machine);
        }
    }

    /// The service of `member`, if it says that it is a server and its certificate allows that.
    fn service_of_server(&self, member: &Member, view: &MembershipView) -> Option<Arc<str>> {
        let facts = member.facts.as_ref().filter(|facts| facts.store.is_some_and(|role| role.is_server))?;
        let is_admitted = view.own == Some(member.id)
            || self.store.server_services().admits(&facts.service, self.machine_of(member));
        is_admitted.then(|| Arc::clone(&facts.service))
    }

    /// The machine in the certificate with which `member` has proved its service.
    fn machine_of(&self, member: &Member) -> Option<MachineId> {
        let certificate = self.members.certificate_of(member.id)?;
        let is_its_own = certificate.id.service() == Some(&*member.facts.as_ref()?.service);
        if is_its_own { certificate.machine } else { None }
    }

    /// Authenticated members, and this sidecar. One that has taken the ID of a server is left out, so that the server
    /// counts as gone.
    fn authenticated<'a>(&self, view: &'a MembershipView) -> impl Iterator<Item = &'a Member> {
        let is_impostor = |member: &Member| {
            let machine = self.machine_of(member);
            member
                .facts
                .as_ref()
                .is_some_and(|facts| self.store.is_impostor_on(member.id.0, &facts.service, machine))
        };
        let members = view.members.iter().map(AsRef::as_ref);
        members.filter(move |member: &&Member| {
            view.own == Some(member.id) || (member.is_identified && !is_impostor(member))
        })
    }
}

/// Resolves the seeds after `pause`, but not while this node belongs to a store.
async fn resolve_seeds(
    voting: &VotingSeeds,
    mut store_id: watch::Receiver<Option<u64>>,
    pause: Duration,
) -> Seeds {
    sleep(pause).await;
    // Fails only when the process stops.
    let _ = store_id.wait_for(Option::is_none).await;
    store_seeds(voting, voting.resolve().await)
}

fn store_seeds(voting: &VotingSeeds, resolved: Vec<(String, BTreeSet<SocketAddr>)>) -> Seeds {
    let VotingSeeds { own, knew_servers, knew_store, .. } = *voting;
    Seeds { knew_servers, knew_store, ..Seeds::new(resolved, own) }
}

/// The keyspaces of a member that is not dead.
fn announced_keyspaces(member: &Member) -> Option<PeerKeyspaces<'_>> {
    let facts = member.facts.as_ref()?;
    let is_present = matches!(member.state, MemberState::Alive | MemberState::Suspect);
    let digest = facts.store.filter(|_| is_present)?.keyspaces;
    Some(PeerKeyspaces { id: member.id.0, name: &facts.node, digest })
}

fn peer(member: &Member, seeds: &Seeds, is_server: bool) -> Option<Peer> {
    let facts = member.facts.as_ref()?;
    let role = facts.store?;
    Some(Peer {
        id: member.id.0,
        name: Arc::clone(&facts.node),
        address: role.address,
        is_server,
        is_seed: seeds.addresses.contains(&member.address),
        store: role.founded,
        state: match member.state {
            MemberState::Alive => PeerState::Alive,
            MemberState::Suspect => PeerState::Suspect,
            MemberState::Dead | MemberState::Left => PeerState::Gone,
        },
        since: member.since,
        zone: facts.tags.zone().unwrap_or_default().into(),
        is_draining: facts.is_draining,
    })
}
