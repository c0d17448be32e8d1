//! Atomic writes of files, and the owner of new files. A sidecar runs as a user of its own, and must be able to read the
//! certificates and tokens that root creates for it.

use std::{
    fs::{self, DirBuilder, File, Metadata, OpenOptions, Permissions, TryLockError},
    io::{self, ErrorKind, Write as _},
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _, fchown},
    path::{Path, PathBuf},
};

use crate::process::uid;

/// Permission bits of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// Only its owner can read and write it.
    Private = 0o600,
    /// Every user can read it.
    Public = 0o644,
}

/// What to do with an existing file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Existing {
    /// Keep it and write nothing.
    Keep,
    /// Replace it as a whole, if it is a regular file.
    Replace,
}

/// Replaces a file atomically: readers see the old or the new content, also after a crash. Blocks.
///
/// # Errors
/// The kernel's error; the old file remains.
pub fn replace(path: &Path, content: &[u8], mode: Mode) -> io::Result<()> {
    write_atomically(path, content, mode, |temp_path| fs::rename(temp_path, path))
}

/// Replaces a file that only its owner can read. Blocks.
///
/// # Errors
/// The kernel's error; the old file remains.
pub fn replace_private(path: &Path, content: &[u8]) -> io::Result<()> {
    replace(path, content, Mode::Private)
}

/// Creates a file that only its owner can read, atomically. Does not follow a link at `path`.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] if an existing file must be kept, or the kernel's error. Nothing has changed then.
pub fn write_secret(path: &Path, content: &[u8], existing: Existing) -> io::Result<()> {
    check_destination(path, existing)?;
    if existing == Existing::Replace {
        return replace(path, content, Mode::Private);
    }
    // Unlike a rename, a hard link cannot replace a file that was created in between.
    write_atomically(path, content, Mode::Private, |temp_path| match fs::hard_link(temp_path, path) {
        Ok(()) => fs::remove_file(temp_path),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Err(error),
        // Some file systems do not support hard links.
        Err(_) => check_destination(path, existing).and_then(|()| fs::rename(temp_path, path)),
    })
}

/// Checks whether [`write_secret`] would write to `path`, for callers that create the secret first.
///
/// # Errors
/// As [`write_secret`].
pub fn check_destination(path: &Path, existing: Existing) -> io::Result<()> {
    match path.symlink_metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(error),
        Ok(_) if existing == Existing::Keep => {
            Err(io::Error::new(ErrorKind::AlreadyExists, "the file already exists"))
        }
        Ok(found) if !found.is_file() => {
            Err(io::Error::new(ErrorKind::InvalidInput, "not a regular file, and therefore not replaced"))
        }
        Ok(_) => Ok(()),
    }
}

/// The directory of a file.
pub fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

/// Removes a file, if it exists.
pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Gives the new `file` in `directory` to the owner of the file that it replaces, otherwise to the owner of the
/// directory, who controls its content anyway. If the group could read the old file, it can read the new one. Does
/// nothing unless the process runs as root.
pub fn inherit_owner(file: &File, replaced: Option<&Path>, directory: &Path) {
    if uid() != Some(0) {
        return;
    }
    let (Ok(new), Ok(directory)) = (file.metadata(), fs::metadata(directory)) else { return };
    // In a directory that others can write, any user may have created the old file to get access to the new one.
    let is_trusted = |old: &Metadata| old.is_file() && directory.mode() & 0o022 == 0;
    let old = replaced.and_then(|path| path.symlink_metadata().ok()).filter(is_trusted);
    let owner = old.as_ref().unwrap_or(&directory);
    if (owner.uid(), owner.gid()) != (new.uid(), new.gid()) {
        // File systems without owners are not an error.
        let _ = fchown(file, Some(owner.uid()), Some(owner.gid()));
    }
    // The operator gave the group read access, and nothing more.
    if old.is_some_and(|old| old.mode() & 0o044 == GROUP_READ) {
        let _ = file.set_permissions(Permissions::from_mode(new.mode() & 0o777 | GROUP_READ));
    }
}

/// Creates a directory that only its owner can enter, with its missing parents.
pub fn create_private_directory(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().take_while(|ancestor| !ancestor.exists()).collect();
    for directory in missing.into_iter().rev().filter(|ancestor| !ancestor.as_os_str().is_empty()) {
        if let Ok(created) = DirBuilder::new()
            .mode(0o700)
            .create(directory)
            .and_then(|()| OpenOptions::new().read(true).custom_flags(NO_FOLLOW).open(directory))
        {
            inherit_owner(&created, None, parent(directory));
        }
    }
    // Reports the error, if there was one.
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Writes a temporary file beside `path`; `commit` then gives it the final name.
fn write_atomically(
    path: &Path,
    content: &[u8],
    mode: Mode,
    commit: impl FnOnce(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let parent = parent(path);
    // Stays open, and so locked, until it has its final name.
    let (mut file, temp_path) = create_draft(path, mode)?;
    inherit_owner(&file, Some(path), parent);
    // The content must be durable before the name.
    let committed = file.write_all(content).and_then(|()| file.sync_all()).and_then(|()| commit(&temp_path));
    if committed.is_err() {
        // Report the first error.
        let _ = fs::remove_file(&temp_path);
    }
    committed?;
    File::open(parent)?.sync_all()
}

/// Creates the temporary file for `path`. A command and a sidecar may write the same file at once, so a draft belongs to whoever
/// has locked it, and only that one renames or removes it. One that a crash has left has no lock.
fn create_draft(path: &Path, mode: Mode) -> io::Result<(File, PathBuf)> {
    let name = path.file_name().ok_or(ErrorKind::InvalidFilename)?.to_string_lossy();
    for number in 0..MAX_DRAFTS {
        let suffix = if number == 0 { String::new() } else { format!(".{number}") };
        let draft = parent(path).join(format!(".{name}{suffix}.draft"));
        // Without NONBLOCK, a named pipe would wait for a writer.
        let flags = NO_FOLLOW | rustix::fs::OFlags::NONBLOCK.bits().cast_signed();
        match OpenOptions::new().read(true).custom_flags(flags).open(&draft) {
            Ok(left) if acquire(&left, &draft) => remove_if_exists(&draft)?,
            Ok(_) | Err(_) => {}
        }
        // Does not follow a link.
        match OpenOptions::new().write(true).create_new(true).mode(mode as u32).open(&draft) {
            Ok(file) if acquire(&file, &draft) => return Ok((file, draft)),
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Err(io::Error::new(ErrorKind::ResourceBusy, "too many programs write this file at once"))
}

/// Locks `file`. Returns whether nobody else has, and `path` still names it. A file system may have no locks.
fn acquire(file: &File, path: &Path) -> bool {
    let inode = |found: io::Result<Metadata>| found.ok().map(|found| found.ino());
    !matches!(file.try_lock(), Err(TryLockError::WouldBlock))
        && inode(file.metadata()) == inode(path.symlink_metadata())
}

/// Flag for opening a file as root in the sidecar's directory, where a link may lead to any file of the machine.
pub const NO_FOLLOW: i32 = rustix::fs::OFlags::NOFOLLOW.bits().cast_signed();

const GROUP_READ: u32 = 0o040;
const MAX_DRAFTS: u32 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_of_one_file_all_succeed_and_never_publish_a_part() {
        let folder = std::env::temp_dir().join(format!("outrigger-writers-{}", std::process::id()));
        fs::create_dir(&folder).unwrap();
        let path = folder.join("file");
        fs::write(folder.join(".file.draft"), "left by a crash").unwrap();
        std::thread::scope(|scope| {
            for byte in 0..4 {
                let path = &path;
                scope.spawn(move || {
                    for _ in 0..50 {
                        replace_private(path, &[byte; 10_000]).unwrap();
                        assert_eq!(fs::read(path).unwrap().len(), 10_000);
                    }
                });
            }
        });
        assert!(!folder.join(".file.draft").exists());
        fs::remove_dir_all(folder).unwrap();
    }
}
