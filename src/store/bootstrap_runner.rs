//! Runs the bootstrap protocol of core/bootstrap.rs: sends its messages, writes its promises to a file before they are
//! sent, and starts the agreed store.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use serde::{Deserialize, Serialize};
use tokio::{
    sync::{mpsc, watch},
    task::JoinSet,
    time::sleep_until,
};

use super::{
    EmbeddedStore, Peer, PeerState, Peers, StoreId,
    backend::StorageBackend,
    core::bootstrap::{
        Bootstrap, Config, DiskState, Expect, Input, LivePeer, Me, Message, Output, Promise, Proposal,
        SeedList,
    },
    embedded::Parts,
    peers, protocol,
    raft::{Label, Voter},
    shown,
};
use crate::{
    identity::{bounded_file, bounded_file::Readers, ca::replace_private},
    peer::rpc::{Lane, RpcTarget},
    rt::{clock, random},
    types::Mono,
};

/// Method for messages of the bootstrap protocol; the response is empty.
pub(super) const FOUNDING: &str = "store/founding";
/// Maximum number of waiting messages. Further ones are dropped, and their senders repeat them.
pub(super) const QUEUE: usize = 256;
/// Timeout for one message.
const LIMIT: Duration = Duration::from_secs(1);
/// Maximum number of messages in flight; further ones are dropped.
const MOST: usize = 64;
/// A node counts after it has been known for this long.
const SETTLE: Duration = Duration::from_secs(2);
const FILE: &str = "founding";
/// Error text for files of another node.
pub(super) const ANOTHER_MEMBER: &str =
    "store.data_dir is of another member: `mesh.data_dir` and `store.data_dir` belong together";
/// Version of the file format; the first byte of the file.
const FORMAT: u8 = 1;

/// A message from another node, with the id of its sender.
pub(super) type InboundMessage = (u64, Message);

/// State that survives a restart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct PersistedBootstrap {
    node: u64,
    promise: Promise,
    store: Option<StoreId>,
}

/// Runs the bootstrap of the store on this node.
pub(super) struct BootstrapRunner {
    pub(super) store: EmbeddedStore,
    pub(super) peers: Peers,
    pub(super) messages: mpsc::Receiver<InboundMessage>,
    pub(super) founded: watch::Sender<Option<u64>>,
    pub(super) memory: Memory,
    pub(super) seeds: SeedList,
    pub(super) is_seed: bool,
    pub(super) expect: usize,
    /// An agreed store that is not started yet.
    pub(super) agreed: Option<Proposal>,
    /// Storage of the log, and its label.
    pub(super) backend: Arc<dyn StorageBackend>,
    pub(super) label: Label,
    /// Whether the log was just created: it is unknown what this node has done before.
    pub(super) is_blank: bool,
    /// A store that this node can only join after the leader has readmitted it.
    pub(super) anew: Option<StoreId>,
}

/// Why the bootstrap has ended on this node.
pub(super) enum Ended {
    /// A promise could not be written.
    Disk(io::Error),
    /// The store exists already, and this node may have voted in it with a log that it has lost.
    Anew(StoreId),
    /// The process is stopping, or no store is configured.
    Over,
}

/// Storage of this node's promises.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    file: Option<PathBuf>,
    written: PersistedBootstrap,
}

impl Memory {
    /// Reads the promises of node `id`. Blocks.
    ///
    /// # Errors
    /// If the file cannot be read, is damaged, or belongs to another node.
    pub(super) fn open(directory: Option<&Path>, id: u64) -> io::Result<Self> {
        let fresh = PersistedBootstrap { node: id, ..PersistedBootstrap::default() };
        let Some(directory) = directory else { return Ok(Self { file: None, written: fresh }) };
        let file = directory.join(FILE);
        let written = match bounded_file::read(&file, Readers::OwnerAndGroup) {
            Ok(content) => protocol::read_record(FORMAT, &content).ok_or_else(|| {
                io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged", file.display()))
            })?,
            Err(bounded_file::FileError::Unreadable { source, .. })
                if source.kind() == io::ErrorKind::NotFound =>
            {
                fresh
            }
            Err(error) => return Err(io::Error::other(error)),
        };
        if written.node != id {
            return Err(io::Error::new(io::ErrorKind::InvalidData, ANOTHER_MEMBER));
        }
        let memory = Self { file: Some(file), written };
        memory.write()?;
        Ok(memory)
    }

    /// Returns the store of node `id` according to the file in `directory`, if it can be read. Blocks. Changes nothing.
    pub(super) fn peek(directory: Option<&Path>, id: u64) -> Option<StoreId> {
        let content = bounded_file::read(&directory?.join(FILE), Readers::OwnerAndGroup).ok()?;
        protocol::read_record(FORMAT, &content)
            .filter(|written: &PersistedBootstrap| written.node == id)?
            .store
    }

    /// Returns the store that this node belonged to before the restart.
    pub(super) fn store(&self) -> Option<StoreId> {
        self.written.store
    }

    /// Records that this node belongs to `store`. Blocks.
    pub(super) fn remember(&mut self, store: StoreId) -> io::Result<()> {
        self.written.store = Some(store);
        self.write()
    }

    fn write(&self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        replace_private(file, &protocol::write_record(FORMAT, &self.written)?)
    }

    /// Changes the state durably. Waits for the disk, because the bootstrap cannot continue without it.
    async fn change(&mut self, change: impl FnOnce(&mut PersistedBootstrap)) -> io::Result<()> {
        let mut next = self.clone();
        change(&mut next.written);
        let writing = tokio::task::spawn_blocking(move || next.write().map(|()| next));
        *self = writing.await.map_err(io::Error::other)??;
        Ok(())
    }
}

impl BootstrapRunner {
    /// Runs until the process stops, the disk fails, or the node has to be readmitted. Continues to respond to other
    /// nodes after the store is known.
    pub(super) async fn run(mut self) -> Ended {
        let own = self.store.parts.own;
        let kept =
            DiskState { promise: self.memory.written.promise.clone(), store: self.memory.written.store };
        let Some(expect) = Expect::from_count(self.expect) else { return Ended::Over };
        let config = Config { expect, settle: SETTLE, seeds: self.seeds };
        let me = Me { node: own, eligible: self.store.parts.node.is_some(), is_seed: self.is_seed };
        let mut machine = Bootstrap::new(me, config, kept, random::seeded(own), clock::now());
        let mut calls = JoinSet::new();
        self.learn(&mut machine, own);
        loop {
            if let Err(error) = self.act(&mut machine, &mut calls).await {
                return Ended::Disk(error);
            }
            if let Some(store) = self.anew {
                return Ended::Anew(store);
            }
            let due = machine.next_deadline();
            tokio::select! {
                Some(_) = calls.join_next(), if !calls.is_empty() => {}
                changed = self.peers.changed() => match changed {
                    Ok(()) => self.learn(&mut machine, own),
                    Err(_) => return Ended::Over,
                },
                told = self.messages.recv() => match told {
                    Some((from, message)) => machine.handle(Input::Received { from, message }, clock::now()),
                    None => return Ended::Over,
                },
                () = sleep_until(clock::instant(due.unwrap_or(Mono::ZERO))), if due.is_some() => {
                    machine.advance(clock::now());
                }
            }
        }
    }

    /// Executes all pending actions.
    async fn act(&mut self, machine: &mut Bootstrap, calls: &mut JoinSet<()>) -> io::Result<()> {
        while let Some(output) = machine.poll() {
            self.execute(output, machine, calls).await?;
        }
        self.begin().await
    }

    fn learn(&mut self, machine: &mut Bootstrap, own: u64) {
        let peers = Arc::clone(&self.peers.borrow_and_update());
        let living = peers.iter().filter(|peer| peer.id != own && peer.standing == PeerState::Alive);
        machine.handle(Input::Known(living.map(known).collect()), clock::now());
    }

    async fn execute(
        &mut self,
        output: Output,
        machine: &mut Bootstrap,
        calls: &mut JoinSet<()>,
    ) -> io::Result<()> {
        match output {
            Output::Persist { number, promise } => {
                self.memory.change(|written| written.promise = promise).await?;
                machine.handle(Input::Persisted(number), clock::now());
            }
            Output::Send { to, message } => {
                let address = peers::address(&self.peers, to);
                if let Some(address) = address.filter(|_| calls.len() < MOST) {
                    let (caller, body) = (self.store.parts.caller.clone(), protocol::write(&message));
                    calls.spawn(async move {
                        // Lost messages are repeated.
                        let _ = caller
                            .call(&RpcTarget { node: to, address }, Lane::Beat, FOUNDING, body, LIMIT)
                            .await;
                    });
                }
            }
            // A founding member has made a promise before, so it cannot get here.
            Output::Join(store)
                if self.is_blank
                    && self.store.parts.node.is_some()
                    && self.memory.written.promise == Promise::default() =>
            {
                self.anew = Some(store);
            }
            Output::Join(store) => {
                self.belong(store).await?;
                tracing::info!(store = %shown(store.0), "joined the store of the mesh");
            }
            Output::Superseded(store) => self.leave_behind(store).await?,
            Output::Found(proposal) => self.agreed = Some(proposal),
            Output::Conflict(stores) => {
                // One of the stores was bootstrapped separately. This node joins none of them by itself.
                tracing::error!(
                    stores = ?stores.iter().map(|store| shown(store.0)).collect::<Vec<_>>(),
                    "members of the mesh belong to different stores; one was bootstrapped separately: remove its servers and empty their store.data_dir"
                );
            }
        }
        Ok(())
    }

    /// Starts the agreed store once all of its voters are known. If a node stops before that, it reaches the same
    /// agreement after its restart.
    async fn begin(&mut self) -> io::Result<()> {
        let Parts { node, fence, .. } = &*self.store.parts;
        let (Some(proposal), Some(node)) = (&self.agreed, node) else { return Ok(()) };
        let peers = Arc::clone(&self.peers.borrow());
        let known = |id: &u64| Some((*id, voter(peers.iter().find(|peer| peer.id == *id)?)));
        let voters = proposal.members.nodes().iter().map(known).collect::<Option<BTreeMap<u64, Voter>>>();
        let Some(voters) = voters else { return Ok(()) };
        let (store, count) = (proposal.store, proposal.members.nodes().len());
        // The other voters need the id of the store before they receive vote requests.
        fence.adopt(store);
        if let Err(error) = node.initialize(voters).await {
            // Another member has started the store already, which is equivalent.
            tracing::debug!(error, "store log is already initialized");
        }
        self.agreed = None;
        self.belong(store).await?;
        tracing::info!(store = %shown(store.0), voters = count, "bootstrapped the store of the mesh");
        Ok(())
    }

    /// Records the store that the log of this node belongs to, first in the log itself, which takes precedence.
    async fn belong(&mut self, store: StoreId) -> io::Result<()> {
        self.label.store = Some(store);
        let (label, backend) = (self.label.clone(), Arc::clone(&self.backend));
        tokio::task::spawn_blocking(move || label.write(&backend)).await.map_err(io::Error::other)??;
        self.store.parts.fence.adopt(store);
        self.memory.change(|written| written.store = Some(store)).await?;
        self.founded.send_replace(Some(store.0));
        Ok(())
    }

    /// Handles a later epoch of the store that does not include the log of this node. A node without a log joins that
    /// epoch at once. A replica stops: until its restart, which replaces its log, this node forwards requests like a
    /// client.
    async fn leave_behind(&mut self, store: StoreId) -> io::Result<()> {
        let Parts { node, fence, .. } = &*self.store.parts;
        fence.supersede(store);
        let Some(node) = node.as_ref().filter(|node| node.has_log()) else {
            tracing::warn!(epoch = store.epoch(), "store was recovered in a later epoch; joining it");
            return self.belong(store).await;
        };
        let left = self.label.store.map_or(0, StoreId::epoch);
        // Entries that only this log has are not in the recovered store. After the restart, the old log is kept next to the
        // new one.
        tracing::error!(
            epoch = store.epoch(),
            left,
            "store was recovered without the log of this server (outrigger raft recover); restart this server to rejoin with a new log"
        );
        let ending = tokio::time::timeout(LIMIT, node.shut_down());
        if ending.await.is_err() {
            tracing::error!("obsolete replica of the store did not stop in time");
        }
        self.memory.change(|written| written.store = Some(store)).await
    }
}

/// Returns a node in the form stored in the log.
pub(super) fn voter(peer: &Peer) -> Voter {
    Voter { address: peer.address, name: peer.name.as_ref().to_owned(), zone: peer.zone.as_ref().to_owned() }
}

fn known(peer: &Peer) -> LivePeer {
    LivePeer {
        node: peer.id,
        eligible: peer.is_server && !peer.is_draining,
        founded: peer.founded.map(StoreId),
        since: peer.since,
        is_seed: peer.is_seed,
    }
}
