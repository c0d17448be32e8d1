//! Runs the store on this node and owns its tasks: handles calls, bootstraps or joins a store, and on the leader
//! expires leases and manages the voters.

mod disk;
mod rpc_handler;

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::PathBuf,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::{
    sync::{mpsc, watch},
    time::{MissedTickBehavior, interval},
};

use self::{
    disk::{DiskManager, OpenedDisk},
    rpc_handler::RpcHandler,
};
use super::{
    DiskUnavailable, EmbeddedStore, Kv, OpId, OwnershipRules, Params, Peers, Quorum, Request, Role, Seeds,
    Store, StoreMode,
    bootstrap_runner::InboundMessage,
    commit_freshness,
    embedded::{Admission, HistoryStore, ServerHints, StoreInner},
    fence::Fence,
    files::{self, FileLocation},
    metrics::StoreMeters,
    owners::{Owners, SIDECAR_AUTHOR},
    raft::{CompactionProgress, Node},
    replica_metrics,
    voters::{self, Voters},
    writers::{ServerPermissions, Writers},
};
use outrigger_identity::{MeshTls, operators::Operators};
use outrigger_net::BindError;
use outrigger_rpc::{Caller, LocalNode, RpcServer, VerifiedNodes};
use outrigger_rt::{DrainWatch, Phase, Tasks};
use outrigger_store_core::autopilot::VoterTarget;
use outrigger_telemetry::metrics::Registry;
use outrigger_types::Live;

/// Interval for checking leases and the size of the log.
const TICK_INTERVAL: Duration = Duration::from_millis(250);
/// Timeout for stopping a replica.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Why the store of this node cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The listen address cannot be used (`store.bind`).
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificates of this node cannot be used for calls to other nodes.
    #[error("cannot use the certificates of this node for calls to other nodes")]
    Tls,
}

/// Parameters of the store on this node.
#[derive(Clone)]
pub struct ServiceParams {
    /// The permanent id of this node in the mesh.
    pub id: u64,
    /// Name of this node.
    pub node: Arc<str>,
    /// Name of the mesh.
    pub cluster: Arc<str>,
    /// The seeds of the mesh, the same on all nodes. Read whenever `peers` is sent, which marks the same nodes.
    pub seeds: watch::Receiver<Seeds>,
    /// TLS identity of this node; `None` without mTLS.
    pub mesh: Option<Arc<MeshTls>>,
    /// All nodes, including this one.
    pub peers: Peers,
    /// Directory for the bootstrap promises of a node without `store.data_dir`, because clients may take part in the
    /// bootstrap. `None` stores nothing.
    pub promise_dir: Option<PathBuf>,
    /// Configuration of the store.
    pub store: Params,
    /// Rules for entries that concern other services.
    pub concerns: OwnershipRules,
    /// The operators, who may write all of them.
    pub operators: Operators,
}

/// Queue of the bootstrap messages, while the bootstrap is running.
type Inbox = Arc<Live<Option<mpsc::Sender<InboundMessage>>>>;

/// The store on this node, before it runs.
pub struct StoreService {
    rpc: RpcServer,
    verified_nodes: Arc<VerifiedNodes>,
    handler: RpcHandler,
    /// Manages the voters; `None` on a node without a replica.
    voters: Option<Voters>,
    disk_manager: DiskManager,
    /// The opened disk, or why it cannot be used; `None` while its epoch is not chosen.
    opened: Option<Result<OpenedDisk, DiskUnavailable>>,
}

impl StoreService {
    /// Opens the port and, if possible, the files; otherwise the files are opened later. Other nodes are not called
    /// before [`StoreService::run`].
    ///
    /// # Errors
    /// See [`StartError`]. Nothing stays open.
    pub async fn open(params: ServiceParams) -> Result<Self, StartError> {
        let ServiceParams { id, node: name, cluster, seeds, mesh, peers, promise_dir, .. } = params;
        let knew_servers = seeds.borrow().knew_servers;
        let ServiceParams { store: params, concerns, operators, .. } = params;
        let anyone = mesh.as_ref().map(|mesh| mesh.any_member()).transpose().map_err(|_| StartError::Tls)?;
        let (own, verified_nodes) = (LocalNode { cluster, node: id }, Arc::new(VerifiedNodes::default()));
        let identity = mesh.as_ref().map(|mesh| mesh.own().clone());
        let owners = Owners::new(concerns, operators, identity, Arc::clone(&verified_nodes));
        let rpc = RpcServer::bind(params.bind, mesh, own.clone())?
            .with_verified_nodes(Arc::clone(&verified_nodes))
            .until_stopped();
        let caller = Caller::with_verified_nodes(&own, anyone, Arc::clone(&verified_nodes));
        let permissions =
            ServerPermissions::new(&params, id, owners.identity.as_ref(), Arc::clone(&verified_nodes));
        let (meters, fence) = (Arc::<StoreMeters>::default(), Fence::new(None, None));
        let is_server = params.mode == StoreMode::Server;
        let node = is_server.then(|| Node::new(id, Arc::clone(&meters)));
        let (founded, store_id) = watch::channel(None);
        let store = EmbeddedStore::new(StoreInner {
            author: format!("{SIDECAR_AUTHOR}{name}").into(),
            own_id: id,
            cluster: Arc::clone(&own.cluster),
            node: node.clone(),
            quorum: Quorum::new(id, params.keyspaces.clone(), caller.clone(), peers.clone(), fence.clone()),
            caller,
            peers,
            founded: store_id,
            fence,
            meters,
            owners,
            permissions: permissions.clone(),
            admission: Admission::default(),
            history: is_server.then(|| Arc::new(HistoryStore::new(concerns.history_prefixes))),
            events_dir: params.data_dir.clone().filter(|_| is_server),
            client_rules: OnceLock::new(),
            hints: ServerHints::default(),
        });
        let location = FileLocation {
            promise_dir: params.data_dir.clone().or(promise_dir),
            directory: params.data_dir,
            node: id,
            cluster: own.cluster,
            keys: files::keys(&params.keys),
            mode: params.mode,
        };
        let inbox = Inbox::new(Live::new(None.into()));
        let disk_manager = DiskManager {
            location,
            timing: params.timing,
            keyspaces: params.keyspaces,
            seeds,
            expect: params.bootstrap_expect,
            founded,
            inbox: Arc::clone(&inbox),
            store: store.clone(),
        };
        let opened = Box::pin(disk_manager.open_at_start()).await;
        let voters = node.map(|node| Voters {
            node,
            store: store.clone(),
            permissions,
            target: if params.bootstrap_expect == 5 { VoterTarget::Five } else { VoterTarget::Auto },
            expected: params.bootstrap_expect,
            knew_servers,
            thresholds: params.thresholds,
            leader_since: None,
            stable_since: BTreeMap::new(),
            added_at: BTreeMap::new(),
        });
        let handler = RpcHandler { messages: inbox, writers: Writers::new(params.allow), store };
        Ok(Self { rpc, verified_nodes, handler, voters, disk_manager, opened })
    }

    /// Registers the metrics.
    pub fn register_metrics(&self, registry: &Arc<Registry>) {
        self.handler.store.inner.meters.register(registry, self.voters.is_some());
    }

    /// Returns the record of verified identities, which the caller must fill. With mTLS, calls of nodes that are missing
    /// there are rejected.
    pub fn verified_nodes(&self) -> Arc<VerifiedNodes> {
        Arc::clone(&self.verified_nodes)
    }

    /// Returns the listen address.
    pub fn local_address(&self) -> SocketAddr {
        self.rpc.local_address()
    }

    /// Returns the store, accessed through this node.
    pub fn store(&self) -> Store {
        Store::Embedded(self.embedded())
    }

    /// Returns the same with the functions that only the embedded store has.
    pub fn embedded(&self) -> EmbeddedStore {
        self.handler.store.clone()
    }

    /// Returns the id of the store that this node belongs to, once it does.
    pub fn store_id(&self) -> watch::Receiver<Option<u64>> {
        self.handler.store.inner.founded.clone()
    }

    /// Runs until the process stops.
    pub async fn run(self, mut drain: DrainWatch) {
        let Self { rpc, handler, voters, disk_manager, opened, .. } = self;
        let (mut tasks, store) = (Tasks::default(), handler.store.clone());
        tasks.spawn("calls of the store", rpc.run(Arc::new(handler), drain.clone()));
        tasks.spawn("pulse of the store", commit_freshness::run(store.clone()));
        let node = voters.as_ref().map(|voters| voters.node.clone());
        if let (Some(node), Some(voters)) = (&node, voters) {
            let file = disk_manager.location.directory.as_deref().map(files::log_path);
            tasks.spawn("metrics of the store", replica_metrics::sample_replica(node.clone(), file));
            tasks.spawn("size of the store's log", compact_log(node.clone()));
            tasks.spawn("leases of the store", expire_leases(node.clone(), store));
            tasks.spawn("voters of the store", voters.run_autopilot());
        }
        let shutdown = async {
            drain.reached(Phase::Draining).await;
            // The node is no longer the leader then, but votes until the process stops, because the next leader may
            // need its vote.
            if let Some(node) = &node {
                voters::step_down(node).await;
            }
            drain.reached(Phase::Stopped).await;
        };
        // Not cancelled by `select!`: its tasks must run until the replica has stopped.
        let mut disk_task = Box::pin(disk_manager.supervise(opened));
        tokio::select! {
            () = shutdown => {}
            () = &mut disk_task => {}
        }
        if let Some(node) = &node {
            // Data on disk is safe even if the replica does not stop in time.
            let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, node.shut_down()).await;
        }
        // Stops the remaining tasks.
        drop(tasks);
    }
}

/// Limits the size of the log in bytes.
async fn compact_log(node: Node) {
    let mut ticks = interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut requested = CompactionProgress::default();
    loop {
        ticks.tick().await;
        node.compact(&mut requested).await;
    }
}

/// Ends expired leases while this node is the leader.
async fn expire_leases(node: Node, store: EmbeddedStore) {
    let mut ticks = interval(TICK_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let due = node.state().read(Kv::next_expiry);
        if node.role() == Role::Leader && due.is_some_and(|due| due <= node.log_time()) {
            // Needs no operation id: ending a lease twice is harmless.
            let op = OpId { client: 0, sequence: 0 };
            if let Err(error) = store.execute(op, Request::Expire).await {
                tracing::debug!(%error, "cannot end expired leases; retrying");
            }
        }
    }
}

#[cfg(test)]
mod tests;
