//! The files of an authority: reads and writes that report a [`CaError`], and the lock that serializes changes.

use std::{
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use super::error::CaError;
use crate::bounded_file;
use outrigger_rt::files::{
    Mode, NO_FOLLOW, create_private_directory, inherit_owner, remove_if_exists, replace,
};

/// Replaces a file atomically: readers see the old or the new content, also after a crash. On failure, the old file
/// remains.
pub(crate) fn write(path: &Path, content: &[u8], mode: Mode) -> Result<(), CaError> {
    replace(path, content, mode).map_err(|source| file_error("write", path, source))
}

/// Reads a file of at most `max_bytes` bytes.
pub(super) fn read(path: &Path, max_bytes: u64) -> Result<Vec<u8>, CaError> {
    let (file, _) = open(path)?;
    read_open(file, path, max_bytes)
}

/// Opens an existing file and returns its permission bits.
pub(super) fn open(path: &Path) -> Result<(File, u32), CaError> {
    bounded_file::open(path).map_err(|source| file_error("read", path, source))
}

/// Reads an open file of at most `max_bytes` bytes. `path` is for errors.
pub(super) fn read_open(file: File, path: &Path, max_bytes: u64) -> Result<Vec<u8>, CaError> {
    let mut content = Vec::new();
    file.take(max_bytes + 1).read_to_end(&mut content).map_err(|source| file_error("read", path, source))?;
    if content.len() as u64 > max_bytes {
        return Err(CaError::Damaged {
            path: path.to_owned(),
            reason: format!("it is longer than {max_bytes} bytes"),
        });
    }
    Ok(content)
}

/// Removes a file, if it exists.
pub(super) fn remove(path: &Path) -> Result<(), CaError> {
    remove_if_exists(path).map_err(|source| file_error("remove", path, source))
}

/// Creates a directory that only its owner can enter, with its missing parents.
pub fn make_directory(path: &Path) -> Result<(), CaError> {
    create_private_directory(path).map_err(|source| file_error("create", path, source))
}

/// Lists the names in a directory.
pub(crate) fn names(path: &Path) -> Result<Vec<String>, CaError> {
    let names = fs::read_dir(path).and_then(|entries| {
        entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
    });
    names.map_err(|source| file_error("read", path, source))
}

/// Held while a process changes the directory. Released when dropped, and by the kernel when the process ends.
pub(super) struct Lock {
    _file: File,
}

impl Lock {
    /// Waits for another process for at most [`LOCK_ATTEMPTS`] times [`LOCK_RETRY_DELAY`].
    pub(super) fn acquire(directory: &Path) -> Result<Self, CaError> {
        let path = directory.join("lock");
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(NO_FOLLOW)
            .open(&path)
            .map_err(|source| file_error("open", &path, source))?;
        inherit_owner(&file, None, directory);
        for _ in 0..LOCK_ATTEMPTS {
            match file.try_lock() {
                Ok(()) => return Ok(Self { _file: file }),
                Err(TryLockError::WouldBlock) => thread::sleep(LOCK_RETRY_DELAY),
                Err(TryLockError::Error(source)) => return Err(file_error("lock", &path, source)),
            }
        }
        Err(CaError::Busy(directory.to_owned()))
    }
}

pub(crate) fn file_error(action: &'static str, path: &Path, source: io::Error) -> CaError {
    CaError::File { action, path: PathBuf::from(path), source }
}

/// A change takes milliseconds; after ten seconds the other process is assumed to hang.
const LOCK_ATTEMPTS: u32 = 400;
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(25);

/// The file with the note about the last copy; see `copy`.
pub(super) const NOTE: &str = "copy.state";
/// The file that marks a replica; see `replica`.
pub(super) const REPLICA_NOTE: &str = "replica.state";
/// The file with which commands ask the sidecar of a replica to read the store.
pub(super) const SYNC_REQUEST: &str = "replica.request";
/// The file that marks the directory of a removed server.
pub(super) const REMOVED: &str = "removed";
/// The disposable members that the server misses.
pub(super) const ABSENT: &str = "absent.state";

#[cfg(test)]
mod tests {
    use std::{
        fs::Permissions,
        os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    };

    use super::*;
    use outrigger_rt::files::{Existing, write_secret};

    const SIDECAR: u32 = 1337;

    /// Creates a directory that belongs to `owner`.
    fn folder(name: &str, owner: u32) -> PathBuf {
        let path = std::env::temp_dir().join(format!("outrigger-heir-{name}-{}", std::process::id()));
        fs::create_dir(&path).unwrap();
        fs::set_permissions(&path, Permissions::from_mode(0o755)).unwrap();
        chown(&path, Some(owner), Some(owner)).unwrap();
        path
    }

    /// Returns owner, group and permission bits.
    fn found(path: &Path) -> (u32, u32, u32) {
        let found = fs::metadata(path).unwrap();
        (found.uid(), found.gid(), found.mode() & 0o777)
    }

    #[test]
    fn files_that_root_writes_for_a_sidecar_are_owned_by_its_user() {
        if !outrigger_testkit::has(outrigger_testkit::Need::Root) {
            return;
        }
        let home = folder("home", SIDECAR);
        make_directory(&home.join("new/tls")).unwrap();
        write(&home.join("new/tls/tls.key"), b"key", Mode::Private).unwrap();
        write_secret(&home.join("token"), b"token", Existing::Keep).unwrap();
        for (name, mode) in [("new", 0o700), ("new/tls", 0o700), ("new/tls/tls.key", 0o600), ("token", 0o600)]
        {
            assert_eq!(found(&home.join(name)), (SIDECAR, SIDECAR, mode), "{name}");
        }
        fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn a_link_in_place_of_the_lock_gives_the_sidecar_no_file_of_root() {
        if !outrigger_testkit::has(outrigger_testkit::Need::Root) {
            return;
        }
        let home = folder("link", SIDECAR);
        fs::write(home.join("of-root"), "").unwrap();
        std::os::unix::fs::symlink("of-root", home.join("lock")).unwrap();
        assert!(Lock::acquire(&home).is_err());
        assert_eq!(found(&home.join("of-root")).0, 0);
        fs::remove_dir_all(home).unwrap();
    }

    #[test]
    fn a_replaced_file_keeps_its_owner_unless_others_can_write_the_directory() {
        if !outrigger_testkit::has(outrigger_testkit::Need::Root) {
            return;
        }
        let folder = folder("root", 0);
        let key = folder.join("tls.key");
        for (directory, expected) in [(0o755, (0, SIDECAR, 0o640)), (0o777, (0, 0, 0o600))] {
            fs::write(&key, "old").unwrap();
            chown(&key, Some(0), Some(SIDECAR)).unwrap();
            fs::set_permissions(&key, Permissions::from_mode(0o640)).unwrap();
            fs::set_permissions(&folder, Permissions::from_mode(directory)).unwrap();
            write(&key, b"new", Mode::Private).unwrap();
            assert_eq!(found(&key), expected, "in a directory of mode {directory:o}");
        }
        fs::remove_dir_all(folder).unwrap();
    }
}
