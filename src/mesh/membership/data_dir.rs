//! The data directory of a member, which stores its ID, its generation, its keyring, removals of earlier releases, some
//! members and the addresses of strict ones across restarts. Only one process can use a directory at a time.

use std::{
    error::Error as _,
    fs::{self, File, OpenOptions},
    io,
    net::SocketAddr,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
};

use serde::{Serialize, de::DeserializeOwned};

use super::{
    GossipKey, Holding, MemberId, Params, Seed,
    core::{
        encryption::{Keyring, MAX_KEYS},
        packet::MAX_GENERATION,
        removal::Removals,
    },
    remembered::Remembered,
};
use outrigger_identity::{
    FileError,
    bounded_file::{self, Readers},
};
use outrigger_rt::{
    files::{NO_FOLLOW, create_private_directory, inherit_owner, replace_private},
    unsaved,
};

const LOCK_FILE: &str = "lock";
const NODE_FILE: &str = "node";
const MEMBERS_FILE: &str = "members";
const ADDRESSES_FILE: &str = "closed";
const KEYRING_FILE: &str = "keyring";
const REMOVALS_FILE: &str = "removals";

/// The data directory cannot be used; nothing in it has changed.
#[derive(Debug, thiserror::Error)]
pub enum DataDirError {
    /// Another process uses the directory.
    #[error("{0} is in use by another process: each sidecar needs a `mesh.data_dir` of its own")]
    InUse(PathBuf),
    /// The directory cannot be created or written.
    #[error("cannot use {path}")]
    File {
        /// The path.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// A file cannot be read, or other users have access to it.
    #[error(transparent)]
    Read(#[from] FileError),
    /// A file has invalid content.
    #[error("{0} is damaged: delete it to start as a new node")]
    Damaged(PathBuf),
}

/// The data directory of a member, if configured.
#[derive(Debug)]
pub(super) struct DataDir(Option<LockedDir>);

#[derive(Debug)]
struct LockedDir {
    directory: PathBuf,
    /// Held until this is dropped.
    _lock: File,
    /// The generation in the file. Writers hold the lock; of concurrent writes, the later generation wins.
    stored_generation: Mutex<u64>,
}

/// ID and generation of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NodeGeneration {
    pub(super) id: MemberId,
    pub(super) generation: u64,
}

impl DataDir {
    /// Opens `directory` and creates it if needed. Blocks.
    pub(super) fn open(directory: Option<&Path>) -> Result<Self, DataDirError> {
        let Some(directory) = directory else { return Ok(Self(None)) };
        let failed = |path: &Path| {
            let path = path.to_owned();
            move |source| DataDirError::File { path, source }
        };
        create_private_directory(directory).map_err(failed(directory))?;
        let path = directory.join(LOCK_FILE);
        let lock = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(NO_FOLLOW)
            .open(&path);
        let lock = lock.inspect(|lock| inherit_owner(lock, None, directory));
        // On a read-only disk, an existing file can still be locked.
        let lock = lock.or_else(|error| File::open(&path).map_err(|_| error)).map_err(failed(&path))?;
        match lock.try_lock() {
            Ok(()) => Ok(Self(Some(LockedDir {
                directory: directory.to_owned(),
                _lock: lock,
                stored_generation: Mutex::default(),
            }))),
            Err(fs::TryLockError::WouldBlock) => Err(DataDirError::InUse(directory.to_owned())),
            Err(fs::TryLockError::Error(source)) => Err(DataDirError::File { path, source }),
        }
    }

    /// Returns the stored ID with a generation later than all before, or the ID `fresh` if none is stored. `now` is the
    /// time in microseconds since 1970. Blocks.
    ///
    /// A stored generation at the limit ([`MAX_GENERATION`]) must be forged. The node then uses the current time and keeps
    /// its ID. It starts anyway, so that its application is available; logs what to do if other members ignore it; and
    /// does not take a new ID, because its role in the store depends on it.
    pub(super) fn load_node(&self, fresh: MemberId, now: u64) -> Result<NodeGeneration, DataDirError> {
        let now = now.min(MAX_GENERATION);
        let Some(dir) = &self.0 else { return Ok(NodeGeneration { id: fresh, generation: now }) };
        let path = dir.directory.join(NODE_FILE);
        let node = match read(&path)? {
            Some(text) => {
                let mut words = text.split_whitespace();
                let id = words.next().and_then(|word| u64::from_str_radix(word, 16).ok());
                let last = words.next().and_then(|word| word.parse::<u64>().ok());
                let (Some(id), Some(last)) = (id, last) else { return Err(DataDirError::Damaged(path)) };
                let later = last.saturating_add(1);
                if later >= MAX_GENERATION {
                    tracing::error!(
                        path = %path.display(),
                        "generation of this node was forged with a gossip key; using the current time as the generation. \
                         Change the gossip key. Members that consider this node dead accept it one day after they last \
                         saw the forged generation. To rejoin at once as a new member, delete the file in `path`"
                    );
                }
                let generation = if later < MAX_GENERATION { now.max(later) } else { now };
                NodeGeneration { id: MemberId(id), generation }
            }
            None => NodeGeneration { id: fresh, generation: now },
        };
        if let Err(error) = self.persist_node(node) {
            // The next start gets a later generation from the clock as well.
            tracing::error!(
                path = %path.display(), %error, cause = error.source().map(tracing::field::display),
                "cannot write node state to mesh.data_dir; starting anyway"
            );
        }
        Ok(node)
    }

    /// Stores the generation. Blocks.
    pub(super) fn persist_node(&self, node: NodeGeneration) -> Result<(), DataDirError> {
        let Some(dir) = &self.0 else { return Ok(()) };
        let mut stored_generation = dir.stored_generation.lock().unwrap_or_else(PoisonError::into_inner);
        if node.generation <= *stored_generation {
            return Ok(());
        }
        save(&dir.directory.join(NODE_FILE), format!("{} {}\n", node.id, node.generation))?;
        *stored_generation = node.generation;
        Ok(())
    }

    /// Returns the stored keyring, which overrides the configuration, or a new one with the key `configured`. Blocks.
    pub(super) fn load_keyring(&self, configured: &GossipKey) -> Result<Keyring, DataDirError> {
        let Some(dir) = &self.0 else { return Ok(Keyring::new(configured.clone())) };
        let keys = stored_keys(&dir.directory)?.unwrap_or_default();
        let [first, rest @ ..] = &keys[..] else { return Ok(Keyring::new(configured.clone())) };
        let mut keyring = Keyring::new(first.clone());
        for key in rest {
            keyring.install(key);
        }
        Ok(keyring)
    }

    /// Returns the stored members; none if they cannot be read, because the seeds usually suffice. Blocks.
    pub(super) fn load_members(&self) -> Remembered {
        self.load_json(MEMBERS_FILE).unwrap_or_else(|(path, error)| {
            tracing::warn!(path = %path.display(), error, "cannot read the remembered members; using only the seeds");
            Remembered::default()
        })
    }

    /// Stores the members; one call at a time. Blocks.
    pub(super) fn persist_members(&self, members: &Remembered) -> Result<(), DataDirError> {
        self.persist_json(MEMBERS_FILE, members)
    }

    /// Returns the stored addresses of strict members; none if they cannot be read. Blocks.
    pub(super) fn load_addresses(&self) -> Vec<Arc<Holding>> {
        let Some(path) = self.0.as_ref().map(|dir| dir.directory.join(ADDRESSES_FILE)) else {
            return Vec::new();
        };
        // It may be larger than the other files.
        let stored = outrigger_net::capture::read::<Vec<Holding>>(&path).unwrap_or_else(|error| {
            tracing::error!(
                path = %path.display(), %error,
                "cannot read the addresses of members; calls to those that are down may leave in plaintext"
            );
            None
        });
        stored.into_iter().flatten().map(Arc::new).collect()
    }

    /// Stores them; one call at a time. Blocks.
    pub(super) fn persist_addresses(&self, holdings: &[Arc<Holding>]) -> Result<(), DataDirError> {
        self.persist_json(ADDRESSES_FILE, &holdings.iter().map(Arc::as_ref).collect::<Vec<&Holding>>())
    }

    /// Returns the stored removals; none if they cannot be read. Blocks.
    pub(super) fn load_removals(&self) -> Removals {
        // The parser's message may quote a key.
        self.load_json(REMOVALS_FILE).unwrap_or_else(|(path, _)| {
            tracing::warn!(path = %path.display(), "cannot read the list of removed machines; they stay revoked");
            Removals::default()
        })
    }

    fn load_json<T: Default + DeserializeOwned>(&self, name: &str) -> Result<T, (PathBuf, String)> {
        let Some(dir) = &self.0 else { return Ok(T::default()) };
        let path = dir.directory.join(name);
        match read(&path) {
            Ok(None) => Ok(T::default()),
            Ok(Some(text)) => serde_json::from_str(&text).map_err(|error| (path, error.to_string())),
            Err(error) => Err((path, error.to_string())),
        }
    }

    fn persist_json(&self, name: &str, value: &impl Serialize) -> Result<(), DataDirError> {
        let Some(dir) = &self.0 else { return Ok(()) };
        let _guard = dir.stored_generation.lock().unwrap_or_else(PoisonError::into_inner);
        save(&dir.directory.join(name), format!("{}\n", serde_json::json!(value)))
    }

    /// Stores a keyring that is used in any case, now or once the disk works again. Blocks.
    pub(super) fn keep_keyring(&self, keyring: &Keyring) -> Result<(), DataDirError> {
        let Some(dir) = &self.0 else { return Ok(()) };
        save(&dir.directory.join(KEYRING_FILE), key_lines(keyring.keys().map(|(_, key)| key)))
    }

    /// Stores the keyring, or changes nothing; returns whether there is a data directory. Blocks.
    pub(super) fn persist_keyring(&self, keyring: &Keyring) -> Result<bool, DataDirError> {
        let Some(dir) = &self.0 else { return Ok(false) };
        let _guard = dir.stored_generation.lock().unwrap_or_else(PoisonError::into_inner);
        store_keys(&dir.directory, keyring.keys().map(|(_, key)| key)).map(|()| true)
    }
}

/// Returns the keyring in `directory`, if any, the primary key first. Blocks; changes nothing.
///
/// # Errors
/// The file cannot be read, or is damaged.
pub fn stored_keys(directory: &Path) -> Result<Option<Vec<GossipKey>>, DataDirError> {
    let path = directory.join(KEYRING_FILE);
    let Some(text) = read(&path)? else { return Ok(None) };
    let keys: Option<Vec<GossipKey>> = text.lines().map(|line| GossipKey::parse(line).ok()).collect();
    keys.filter(|keys| (1..=MAX_KEYS).contains(&keys.len())).map(Some).ok_or(DataDirError::Damaged(path))
}

/// Replaces the keyring in `directory`; the first key is the primary one. Blocks.
///
/// # Errors
/// The file cannot be written.
pub fn store_keys<'k>(
    directory: &Path,
    keys: impl IntoIterator<Item = &'k GossipKey>,
) -> Result<(), DataDirError> {
    let path = directory.join(KEYRING_FILE);
    replace_private(&path, key_lines(keys).as_bytes()).map_err(|source| DataDirError::File { path, source })
}

fn key_lines<'k>(keys: impl IntoIterator<Item = &'k GossipKey>) -> String {
    keys.into_iter().map(|key| format!("{}\n", key.expose())).collect()
}

/// Returns the gossip addresses that a member with `params` knows before it has started. Blocks; changes nothing.
pub fn stored_contacts(params: &Params) -> Vec<SocketAddr> {
    let text = params.data_dir.as_ref().and_then(|directory| read(&directory.join(MEMBERS_FILE)).ok()?);
    let remembered: Remembered = text.and_then(|text| serde_json::from_str(&text).ok()).unwrap_or_default();
    let remembered = remembered.for_seeds(&params.join);
    params.join.iter().filter_map(Seed::address).chain(remembered.addresses()).collect()
}

/// Returns whether a sidecar is running with `directory`. Blocks.
pub fn is_in_use(directory: &Path) -> bool {
    let lock = File::open(directory.join(LOCK_FILE));
    lock.is_ok_and(|lock| matches!(lock.try_lock(), Err(fs::TryLockError::WouldBlock)))
}

/// Returns the ID stored in `directory`, if any. Blocks; changes nothing.
///
/// # Errors
/// The file cannot be read, or is damaged.
pub fn stored_id(directory: &Path) -> Result<Option<MemberId>, DataDirError> {
    let path = directory.join(NODE_FILE);
    let Some(text) = read(&path)? else { return Ok(None) };
    let id = text.split_whitespace().next().and_then(|word| u64::from_str_radix(word, 16).ok());
    id.map(|id| Some(MemberId(id))).ok_or(DataDirError::Damaged(path))
}

fn read(path: &Path) -> Result<Option<String>, DataDirError> {
    match bounded_file::read(path, Readers::OwnerAndGroup) {
        Ok(content) => {
            String::from_utf8(content).map(Some).map_err(|_| DataDirError::Damaged(path.to_owned()))
        }
        Err(FileError::Unreadable { source, .. }) if source.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(DataDirError::Read(error)),
    }
}

/// After an error, the file is [written again](unsaved).
fn save(path: &Path, text: String) -> Result<(), DataDirError> {
    let failed = |source| DataDirError::File { path: path.to_owned(), source };
    unsaved::save(path, text.into_bytes()).map_err(failed)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    struct Directory(PathBuf);

    impl Directory {
        fn new(name: &str) -> Self {
            let path = std::env::temp_dir().join(format!("outrigger-home-{}-{name}", std::process::id()));
            let _ = fs::remove_dir_all(&path);
            Self(path)
        }

        /// A process that another test is starting holds the lock for a moment.
        fn open(&self) -> DataDir {
            let mut tries = (0..100).map(|_| DataDir::open(Some(&self.0)));
            let opened = tries.find(|opened| {
                let is_in_use = matches!(opened, Err(DataDirError::InUse(_)));
                if is_in_use {
                    std::thread::sleep(std::time::Duration::from_millis(10));
                }
                !is_in_use
            });
            opened.unwrap().unwrap()
        }
    }

    impl Drop for Directory {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn key(digit: &str) -> GossipKey {
        GossipKey::parse(&digit.repeat(64)).unwrap()
    }

    #[test]
    fn a_node_keeps_its_id_and_its_generation_increases_even_if_the_clock_goes_back() {
        let directory = Directory::new("node");
        let first = directory.open().load_node(MemberId(1), 100).unwrap();
        let second = directory.open().load_node(MemberId(2), 50).unwrap();
        let third = directory.open().load_node(MemberId(3), 1000).unwrap();
        assert_eq!((first.id, second.id, third.id), (MemberId(1), MemberId(1), MemberId(1)));
        assert_eq!((first.generation, second.generation, third.generation), (100, 101, 1000));
    }

    #[test]
    fn after_a_forged_maximum_generation_a_node_keeps_its_id_and_restarts_from_the_clock() {
        let directory = Directory::new("forged");
        let home = directory.open();
        for forged in [MAX_GENERATION - 1, MAX_GENERATION, u64::MAX] {
            save(&directory.0.join(NODE_FILE), format!("{} {forged}\n", MemberId(1))).unwrap();
            let begun = home.load_node(MemberId(2), 100).unwrap();
            assert_eq!(begun, NodeGeneration { id: MemberId(1), generation: 100 }, "{forged}");
        }
        save(&directory.0.join(NODE_FILE), format!("{} {}\n", MemberId(1), MAX_GENERATION - 2)).unwrap();
        assert_eq!(home.load_node(MemberId(2), 100).unwrap().generation, MAX_GENERATION - 1);
    }

    #[test]
    fn the_higher_generation_is_persisted_regardless_of_write_order() {
        let directory = Directory::new("lives");
        let home = directory.open();
        let NodeGeneration { id, .. } = home.load_node(MemberId(1), 100).unwrap();
        home.persist_node(NodeGeneration { id, generation: 300 }).unwrap();
        home.persist_node(NodeGeneration { id, generation: 200 }).unwrap();
        drop(home);
        assert_eq!(directory.open().load_node(MemberId(2), 0).unwrap().generation, 301);
    }

    #[test]
    fn without_a_data_directory_each_start_uses_a_new_id() {
        let home = DataDir::open(None).unwrap();
        assert_eq!(
            home.load_node(MemberId(1), 5).unwrap(),
            NodeGeneration { id: MemberId(1), generation: 5 }
        );
        assert!(!home.persist_keyring(&Keyring::new(key("a"))).unwrap());
    }

    #[test]
    fn a_data_directory_is_locked_while_in_use() {
        let directory = Directory::new("lock");
        let _home = directory.open();
        assert!(matches!(DataDir::open(Some(&directory.0)), Err(DataDirError::InUse(_))));
    }

    #[test]
    fn a_persisted_keyring_overrides_the_configured_key() {
        let directory = Directory::new("keys");
        let home = directory.open();
        let mut keyring = home.load_keyring(&key("a")).unwrap();
        assert!(keyring.install(&key("b")) && keyring.promote(super::super::GossipKeyId::of(&key("b"))));
        assert!(home.persist_keyring(&keyring).unwrap());
        let marks = |keyring: &Keyring| keyring.keys().map(|(mark, _)| mark).collect::<Vec<_>>();
        assert_eq!(marks(&home.load_keyring(&key("a")).unwrap()), marks(&keyring));
        let mode = fs::metadata(directory.0.join(KEYRING_FILE)).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }

    #[test]
    fn damaged_or_exposed_files_are_rejected() {
        let directory = Directory::new("damaged");
        let home = directory.open();
        for text in ["", "zz 1", "12", "12 x"] {
            save(&directory.0.join(NODE_FILE), text.to_string()).unwrap();
            assert!(matches!(home.load_node(MemberId(1), 1), Err(DataDirError::Damaged(_))), "{text}");
        }
        for text in ["", "abc\n", &format!("{}\n", "a".repeat(63))] {
            save(&directory.0.join(KEYRING_FILE), text.to_string()).unwrap();
            assert!(matches!(home.load_keyring(&key("a")), Err(DataDirError::Damaged(_))), "{text}");
        }
        save(&directory.0.join(KEYRING_FILE), "a".repeat(64)).unwrap();
        fs::set_permissions(directory.0.join(KEYRING_FILE), fs::Permissions::from_mode(0o644)).unwrap();
        assert!(matches!(home.load_keyring(&key("a")), Err(DataDirError::Read(FileError::Exposed(_)))));
    }
}
