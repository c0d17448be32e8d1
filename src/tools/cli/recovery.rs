//! Works on the disk of a store server while its sidecar is stopped: finds it by the configuration, asks the other
//! voters for their state, and recovers the store from it.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;

use outrigger_config::{self as config, FileSource, ProcessEnvironment, Style};
use outrigger_identity::IdentitySource;
use outrigger_join::history;
use outrigger_membership::{self as membership, DataDirError};
use outrigger_net::{self as net};
use outrigger_rpc::{Caller, Lane, LocalNode, RpcError, RpcFailure, RpcTarget};
use outrigger_store::{
    self as store, Archive, DiskOwner, NewEpoch, Position, RecordedMember, ReplicaPosition, StoreKeys,
    StoreMode, events::Action,
};
use outrigger_trust::{Roots, Trust};
use outrigger_types::EndpointAddress;

/// Timeout for the response of one voter.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);

/// The disk cannot be used; nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum DiskError {
    /// The configuration cannot be read.
    #[error("cannot read {path}: {source}")]
    Unreadable {
        /// The file.
        path: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The configuration is invalid; the text is what `outrigger check` prints.
    #[error("{0}")]
    Invalid(String),
    /// The configuration is not one of a store server with a log.
    #[error("this sidecar has no log: its configuration has no `store` with `mode: server` and a `data_dir`")]
    NoServer,
    /// The data directory of the mesh has no node ID: the sidecar never ran with it.
    #[error("unknown node ID: there is no file `node` in {} (mesh.data_dir)", .0.display())]
    NoNodeId(PathBuf),
    /// The node state of the mesh cannot be read.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The log cannot be used.
    #[error("cannot use the store in {}: {source}", .directory.display())]
    Log {
        /// Its directory.
        directory: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The runtime for the requests to other voters cannot be started.
    #[error("cannot ask the other voters: {0}")]
    Runtime(io::Error),
}

/// The disk of a store server.
#[derive(Clone, Debug)]
pub struct Disk {
    directory: PathBuf,
    keys: StoreKeys,
    /// Cluster, name and ID of its node, according to the configuration.
    cluster: Arc<str>,
    node: Arc<str>,
    id: u64,
    /// Whether calls between nodes are plaintext, so that no certificate is needed.
    is_plaintext: bool,
    /// Where its record of trust is, with the built-in authority.
    identity: Option<PathBuf>,
}

/// A voter other than the owner of the disk.
#[derive(Clone, Debug)]
pub struct OtherVoter {
    /// The voter as recorded on the disk.
    pub voter: RecordedMember,
    /// Result of the search for it.
    pub probe: VoterProbe,
}

/// What responds at the address of a voter.
#[derive(Clone, Debug)]
pub enum VoterProbe {
    /// The voter.
    Found(ReplicaPosition),
    /// A node that cannot be identified, with the reason.
    Unidentified(String),
    /// Another node: the voter no longer runs there.
    AnotherNode,
    /// No response, with the reason.
    Unreachable(String),
    /// Not queried, because the operator declared it lost.
    DeclaredLost,
}

impl Disk {
    /// Returns the disk of the server with the configuration at `path`. Blocks.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn from_config(path: &Path) -> Result<Self, DiskError> {
        let unreadable = |source| DiskError::Unreadable { path: path.to_owned(), source };
        let text = FileSource::new(path).read().map_err(unreadable)?;
        let loaded = config::load(&text, &ProcessEnvironment);
        let (bundle, _) =
            loaded.map_err(|findings| DiskError::Invalid(findings.render_text(Style::Plain)))?;
        let (Some(mesh), Some(store)) = (bundle.mesh, bundle.store) else { return Err(DiskError::NoServer) };
        let (StoreMode::Server, Some(directory), Some(mesh_dir)) =
            (store.mode, store.data_dir, mesh.data_dir)
        else {
            return Err(DiskError::NoServer);
        };
        // A sidecar that cannot use its log has closed it, so the log's own lock is not enough.
        if membership::is_in_use(&mesh_dir) {
            let source = io::Error::new(io::ErrorKind::ResourceBusy, "its sidecar is running");
            return Err(DiskError::Log { directory, source });
        }
        let id = membership::stored_id(&mesh_dir)?.ok_or(DiskError::NoNodeId(mesh_dir))?;
        let (cluster, node, is_plaintext) = (mesh.cluster, mesh.node, bundle.identity.is_none());
        let identity = match bundle.identity.map(|identity| identity.source) {
            Some(IdentitySource::Builtin(builtin)) => Some(builtin.dir),
            Some(IdentitySource::Files(_) | IdentitySource::Agent(_)) | None => None,
        };
        Ok(Self { directory, keys: store.keys, cluster, node, id: id.0, is_plaintext, identity })
    }

    /// Name and ID of its node.
    pub fn node(&self) -> (&str, u64) {
        (&self.node, self.id)
    }

    /// The directory of its log.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Position of its replica. Blocks.
    ///
    /// # Errors
    /// [`DiskError::Log`].
    pub fn position(&self) -> Result<Position, DiskError> {
        position(&self.directory, &self.keys)
    }

    /// Recovers the store from this disk alone. Blocks.
    ///
    /// # Errors
    /// [`DiskError::Log`].
    pub fn recover(&self) -> Result<NewEpoch, DiskError> {
        let recovered = store::recover(&self.directory, &self.keys, self.owner());
        let recovered = recovered.map_err(|source| self.log_error(source))?;
        history::record_in(&self.directory, Action::Restored, "store", "from the disk of this server alone");
        Ok(recovered)
    }

    /// Whether it has a log with entries, which a restored snapshot would replace. Blocks.
    ///
    /// # Errors
    /// [`DiskError::Log`].
    pub fn has_log(&self) -> Result<bool, DiskError> {
        let exists = store::has_log(&self.directory).map_err(|source| self.log_error(source))?;
        // A start without a store leaves an empty one.
        Ok(exists
            && !self.position().is_ok_and(|position| position.store.is_none() && position.last_index == 0))
    }

    /// Restores the store from `archive`. Blocks.
    ///
    /// # Errors
    /// [`DiskError::Log`].
    pub fn restore(&self, archive: &Archive) -> Result<NewEpoch, DiskError> {
        let restored = store::restore(&self.directory, &self.keys, self.owner(), archive);
        let restored = restored.map_err(|source| self.log_error(source))?;
        let detail = format!("from the backup of revision {}", archive.revision);
        history::record_in(&self.directory, Action::Restored, "store", &detail);
        Ok(restored)
    }

    /// Queries the addresses of the other voters in `position`, except those in `lost`. Blocks, for seconds.
    ///
    /// # Errors
    /// [`DiskError::Runtime`].
    pub fn probe_voters(&self, position: &Position, lost: &[String]) -> Result<Vec<OtherVoter>, DiskError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(DiskError::Runtime)?;
        // ID 0 belongs to no node: this process is not one, and must not pass for the owner of the disk.
        let own = LocalNode { cluster: Arc::clone(&self.cluster), node: 0 };
        runtime.block_on(async {
            let caller = Caller::new(&own, None);
            let others = position.voters.iter().filter(|voter| voter.number != self.id);
            let probes = others.map(async |voter| {
                let is_lost = lost.iter().any(|lost| *lost == voter.id || *lost == voter.node);
                let probe = if is_lost {
                    VoterProbe::DeclaredLost
                } else {
                    probe_voter(&caller, voter, self.is_plaintext).await
                };
                OtherVoter { voter: voter.clone(), probe }
            });
            Ok(join_all(probes).await)
        })
    }

    /// Names the other servers in its record of trust at whose address something responds. Blocks, for seconds.
    ///
    /// # Errors
    /// [`DiskError::Runtime`].
    pub fn running_servers(&self) -> Result<Vec<String>, DiskError> {
        let held = Trust::open(self.identity.as_deref(), Roots::Recorded).held();
        let others = held.record().current_servers().into_iter().filter(|server| server.node != *self.node);
        let probes = others.map(async |server| {
            let address = server.gossip?;
            net::dial(&EndpointAddress::Tcp(address), PROBE_TIMEOUT).await.ok()?;
            Some(format!("`{}` at {address}", server.node.escape_debug()))
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        Ok(runtime.map_err(DiskError::Runtime)?.block_on(join_all(probes)).into_iter().flatten().collect())
    }

    fn owner(&self) -> DiskOwner<'_> {
        DiskOwner { cluster: &self.cluster, id: self.id, node: &self.node }
    }

    fn log_error(&self, source: io::Error) -> DiskError {
        DiskError::Log { directory: self.directory.clone(), source }
    }
}

/// Returns the log position of the replica in a directory, regardless of the directory's owner. Blocks.
///
/// # Errors
/// [`DiskError::Log`].
pub fn position(directory: &Path, keys: &StoreKeys) -> Result<Position, DiskError> {
    let log_error = |source| DiskError::Log { directory: directory.to_owned(), source };
    store::inspect(directory, keys).map_err(log_error)
}

async fn probe_voter(caller: &Caller, voter: &RecordedMember, is_plaintext: bool) -> VoterProbe {
    if voter.address.port() == 0 {
        return VoterProbe::Unidentified("its address is not on this disk".to_owned());
    }
    if let Err(error) = net::dial(&EndpointAddress::Tcp(voter.address), PROBE_TIMEOUT).await {
        return VoterProbe::Unreachable(with_cause(&error));
    }
    if !is_plaintext {
        return VoterProbe::Unidentified("a node responds, but with mTLS it cannot be identified".to_owned());
    }
    let target = RpcTarget { node: voter.number, address: voter.address };
    let request = bytes::Bytes::from_static(store::WITH_LAST_TERM);
    match caller.call(&target, Lane::Heartbeat, store::POSITION, request, PROBE_TIMEOUT).await {
        Ok(response) => match ReplicaPosition::read(&response) {
            Some(position) => VoterProbe::Found(position),
            None => VoterProbe::Unidentified("unexpected response".to_owned()),
        },
        Err(RpcError { failure: RpcFailure::Refused { status, .. }, .. })
            if status == http::StatusCode::MISDIRECTED_REQUEST =>
        {
            VoterProbe::AnotherNode
        }
        Err(error) => VoterProbe::Unidentified(error.failure.to_string()),
    }
}

fn with_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}
