//! Works on the disk of a store server while its sidecar is stopped: finds it by the configuration, asks the other
//! voters for their state, and recovers the store from it.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;

use crate::{
    config::{self, FileSource, ProcessEnvironment, Style},
    membership::{self, DataDirError},
    net,
    peer::rpc::{Caller, Lane, Own, RpcError, RpcFailure, RpcTarget},
    store::{self, Archive, Position, Renewed, ReplicaPosition, Seat, StoreKeys, StoreMode, Whose},
    types::EndpointAddress,
};

/// Timeout for the response of one voter.
const LIMIT: Duration = Duration::from_secs(3);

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
    Nobody(PathBuf),
    /// The node state of the mesh cannot be read.
    #[error(transparent)]
    Home(#[from] DataDirError),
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
    Asking(io::Error),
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
    is_plain: bool,
}

/// A voter other than the owner of the disk.
#[derive(Clone, Debug)]
pub struct Other {
    /// The voter as recorded on the disk.
    pub seat: Seat,
    /// Result of the search for it.
    pub found: VoterProbe,
}

/// What responds at the address of a voter.
#[derive(Clone, Debug)]
pub enum VoterProbe {
    /// The voter.
    There(ReplicaPosition),
    /// A node that cannot be identified, with the reason.
    Somebody(String),
    /// Another node: the voter no longer runs there.
    AnotherNode,
    /// No response, with the reason.
    Nobody(String),
    /// Not queried, because the operator declared it lost.
    Gone,
}

impl Disk {
    /// Returns the disk of the server with the configuration at `path`. Blocks.
    ///
    /// # Errors
    /// See [`DiskError`].
    pub fn of_config(path: &Path) -> Result<Self, DiskError> {
        let unreadable = |source| DiskError::Unreadable { path: path.to_owned(), source };
        let text = FileSource::new(path).read().map_err(unreadable)?;
        let loaded = config::load(&text, &ProcessEnvironment);
        let (bundle, _) =
            loaded.map_err(|findings| DiskError::Invalid(findings.render_text(Style::Plain)))?;
        let (Some(mesh), Some(store)) = (bundle.mesh, bundle.store) else { return Err(DiskError::NoServer) };
        let (StoreMode::Server, Some(directory), Some(home)) = (store.mode, store.data_dir, mesh.data_dir)
        else {
            return Err(DiskError::NoServer);
        };
        let id = membership::kept_id(&home)?.ok_or(DiskError::Nobody(home))?;
        let (cluster, node, is_plain) = (mesh.cluster, mesh.node, bundle.identity.is_none());
        Ok(Self { directory, keys: store.keys, cluster, node, id: id.0, is_plain })
    }

    /// Its directory.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Name and ID of its node.
    pub fn node(&self) -> (&str, u64) {
        (&self.node, self.id)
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
    pub fn recover(&self) -> Result<Renewed, DiskError> {
        store::recover(&self.directory, &self.keys, self.whose()).map_err(|source| self.failed(source))
    }

    /// Whether it has a log, which a restored snapshot would replace. Blocks.
    ///
    /// # Errors
    /// [`DiskError::Log`].
    pub fn has_log(&self) -> Result<bool, DiskError> {
        store::has_log(&self.directory).map_err(|source| self.failed(source))
    }

    /// Restores the store from `archive`. Blocks.
    ///
    /// # Errors
    /// [`DiskError::Log`].
    pub fn restore(&self, archive: &Archive) -> Result<Renewed, DiskError> {
        let restored = store::restore(&self.directory, &self.keys, self.whose(), archive);
        restored.map_err(|source| self.failed(source))
    }

    /// Queries the addresses of the other voters in `position`, except those in `gone`. Blocks, for seconds.
    ///
    /// # Errors
    /// [`DiskError::Asking`].
    pub fn others(&self, position: &Position, gone: &[String]) -> Result<Vec<Other>, DiskError> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let runtime = runtime.map_err(DiskError::Asking)?;
        // ID 0 belongs to no node: this process is not one, and must not pass for the owner of the disk.
        let own = Own { cluster: Arc::clone(&self.cluster), node: 0 };
        runtime.block_on(async {
            let caller = Caller::new(&own, None);
            let others = position.voters.iter().filter(|seat| seat.number != self.id);
            let looking = others.map(async |seat| {
                let is_gone = gone.iter().any(|gone| *gone == seat.id || *gone == seat.node);
                let found = if is_gone { VoterProbe::Gone } else { find(&caller, seat, self.is_plain).await };
                Other { seat: seat.clone(), found }
            });
            Ok(join_all(looking).await)
        })
    }

    fn whose(&self) -> Whose<'_> {
        Whose { cluster: &self.cluster, id: self.id, node: &self.node }
    }

    fn failed(&self, source: io::Error) -> DiskError {
        DiskError::Log { directory: self.directory.clone(), source }
    }
}

/// Returns the log position of the replica in a directory, regardless of the directory's owner. Blocks.
///
/// # Errors
/// [`DiskError::Log`].
pub fn position(directory: &Path, keys: &StoreKeys) -> Result<Position, DiskError> {
    let failed = |source| DiskError::Log { directory: directory.to_owned(), source };
    store::inspect(directory, keys).map_err(failed)
}

async fn find(caller: &Caller, seat: &Seat, is_plain: bool) -> VoterProbe {
    if let Err(error) = net::dial(&EndpointAddress::Tcp(seat.address), LIMIT).await {
        return VoterProbe::Nobody(with_cause(&error));
    }
    if !is_plain {
        return VoterProbe::Somebody("a node responds, but with mTLS it cannot be identified".to_owned());
    }
    let target = RpcTarget { node: seat.number, address: seat.address };
    let question = bytes::Bytes::from_static(store::WITH_LAST_TERM);
    match caller.call(&target, Lane::Beat, store::POSITION, question, LIMIT).await {
        Ok(answer) => match ReplicaPosition::read(&answer) {
            Some(whereabouts) => VoterProbe::There(whereabouts),
            None => VoterProbe::Somebody("unexpected response".to_owned()),
        },
        Err(RpcError { failure: RpcFailure::Refused { status, .. }, .. })
            if status == http::StatusCode::MISDIRECTED_REQUEST =>
        {
            VoterProbe::AnotherNode
        }
        Err(error) => VoterProbe::Somebody(error.failure.to_string()),
    }
}

fn with_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}"))
}
