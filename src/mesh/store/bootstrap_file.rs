//! The file with the promises that this node has made during the bootstrap.

use std::{
    io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{StoreId, protocol};
use outrigger_identity::bounded_file::{self, Readers};
use outrigger_rt::{files::replace_private, unsaved};
use outrigger_store_core::bootstrap::Promise;

const FILE: &str = "founding";

/// Error text for files of another node.
pub(super) const ANOTHER_MEMBER: &str =
    "store.data_dir is of another member: `mesh.data_dir` and `store.data_dir` belong together";

/// Version of the file format; the first byte of the file.
const FORMAT: u8 = 1;

/// State that survives a restart.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct PersistedBootstrap {
    node: u64,
    pub(super) promise: Promise,
    pub(super) store: Option<StoreId>,
}

/// Storage of this node's promises.
#[derive(Clone, Debug)]
pub(super) struct BootstrapFile {
    file: Option<PathBuf>,
    pub(super) state: PersistedBootstrap,
    /// A client promises nothing, so it need not wait for its disk.
    is_client: bool,
}

impl BootstrapFile {
    /// Reads the promises of node `id`. Blocks.
    ///
    /// # Errors
    /// If the file cannot be read, is damaged, or belongs to another node.
    pub(super) fn open(directory: Option<&Path>, id: u64) -> io::Result<Self> {
        let state_file = Self::read(directory, id)?;
        if state_file.state.node != id {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, ANOTHER_MEMBER));
        }
        state_file.write()?;
        Ok(state_file)
    }

    /// The same for a node without a log, which needs only to know its store. It takes over the file of another node.
    pub(super) fn open_for_client(directory: Option<&Path>, id: u64) -> io::Result<Self> {
        let mut state_file = Self { is_client: true, ..Self::read(directory, id)? };
        if state_file.state.node != id {
            state_file.state =
                PersistedBootstrap { node: id, promise: Promise::default(), store: state_file.store() };
        }
        state_file.write()?;
        Ok(state_file)
    }

    fn read(directory: Option<&Path>, id: u64) -> io::Result<Self> {
        let fresh = PersistedBootstrap { node: id, ..PersistedBootstrap::default() };
        let Some(directory) = directory else {
            return Ok(Self { file: None, state: fresh, is_client: false });
        };
        let file = directory.join(FILE);
        let state = match bounded_file::read(&file, Readers::OwnerAndGroup) {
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
        Ok(Self { file: Some(file), state, is_client: false })
    }

    /// Returns the store of node `id` according to the file in `directory`, if it can be read. Blocks. Changes nothing.
    pub(super) fn peek(directory: Option<&Path>, id: u64) -> Option<StoreId> {
        let content = bounded_file::read(&directory?.join(FILE), Readers::OwnerAndGroup).ok()?;
        protocol::read_record(FORMAT, &content).filter(|state: &PersistedBootstrap| state.node == id)?.store
    }

    /// Returns the store that this node belonged to before the restart.
    pub(super) fn store(&self) -> Option<StoreId> {
        self.state.store
    }

    /// Records that this node belongs to `store`. Blocks.
    pub(super) fn set_store(&mut self, store: StoreId) -> io::Result<()> {
        self.state.store = Some(store);
        self.write()
    }

    pub(super) fn write(&self) -> io::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let content = protocol::write_record(FORMAT, &self.state)?;
        if !self.is_client {
            return replace_private(file, &content);
        }

        // With a full disk, a client would otherwise not follow a restored store, and miss its new rules.
        if let Err(error) = unsaved::save(file, content) {
            tracing::error!(file = %file.display(), %error, "cannot write the ID of the store; retrying");
        }
        Ok(())
    }

    /// Changes the state durably. Waits for the disk, because the bootstrap cannot continue without it.
    pub(super) async fn update(&mut self, update: impl FnOnce(&mut PersistedBootstrap)) -> io::Result<()> {
        let mut next = self.clone();
        update(&mut next.state);
        let writing = outrigger_rt::spawn_blocking(move || next.write().map(|()| next));
        *self = writing.await.map_err(io::Error::other)??;
        Ok(())
    }
}
