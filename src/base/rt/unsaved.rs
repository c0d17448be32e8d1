//! Files that a running sidecar must not lose.
//!
//! **The invariant:** after [`save`], the file has the new content, or it is among the [`failures`] and is written again by
//! [`retry`]. That ends when a write works, when newer content is saved, or when another program replaces the file.

use std::{
    collections::BTreeMap,
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use tokio::sync::Notify;

use crate::{DrainWatch, Phase, clock, files::replace_private, spawn_blocking};

/// A file that lacks its latest content.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The file.
    pub path: PathBuf,
    /// Why the last attempt has failed.
    pub error: String,
    /// When the first attempt has failed.
    pub since: SystemTime,
}

/// Replaces a file that only its owner can read, like [`replace_private`]. Blocks.
///
/// # Errors
/// Those of the first attempt.
pub fn save(path: &Path, content: Vec<u8>) -> io::Result<()> {
    let target = path.to_owned();
    save_with(path, move || replace_private(&target, &content))
}

/// Like [`save`], with a function that replaces `path`. Blocks.
///
/// # Errors
/// Those of the first attempt.
pub fn save_with(path: &Path, write: impl Fn() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    let slot = Arc::clone(&lock(&FILES).entry(path.to_owned()).or_default().slot);
    let result = attempt(path, &mut lock(&slot), Box::new(write));
    if result.is_err() {
        FAILED.notify_one();
    }
    result
}

/// Returns the files that lack their latest content.
pub fn failures() -> Vec<Failure> {
    lock(&FILES).values().filter_map(|file| file.failure.clone()).collect()
}

/// Writes the [`failures`] again and again, and a last time when the process stops.
pub async fn retry(mut drain: DrainWatch) {
    loop {
        let is_due = async {
            if failures().is_empty() {
                FAILED.notified().await;
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        };
        let is_last = tokio::select! {
            () = is_due => false,
            () = drain.reached(Phase::Stopped) => true,
        };

        if !failures().is_empty() {
            // A panic leaves the file among the failures.
            let _ = spawn_blocking(retry_once).await;
        }
        if is_last {
            return;
        }
    }
}

type Write = Box<dyn Fn() -> io::Result<()> + Send>;

#[derive(Default)]
struct File {
    /// Locked during each write, so that older content never replaces newer.
    slot: Arc<Mutex<Option<Pending>>>,
    failure: Option<Failure>,
}

struct Pending {
    write: Write,
    /// The file as the last attempt has left it.
    left: Option<Identity>,
}

/// The inode of a file, and the time of its last change.
type Identity = (u64, Option<SystemTime>);

/// A sidecar has about ten such files, so they are never removed from here.
static FILES: Mutex<BTreeMap<PathBuf, File>> = Mutex::new(BTreeMap::new());
static FAILED: Notify = Notify::const_new();

fn retry_once() {
    let slots: Vec<_> =
        lock(&FILES).iter().map(|(path, file)| (path.clone(), Arc::clone(&file.slot))).collect();
    for (path, slot) in slots {
        let mut slot = lock(&slot);
        let Some(Pending { write, left }) = slot.take() else { continue };

        // A command such as `outrigger join` has written something newer.
        let now = identity(&path);
        if now.is_some() && now != left {
            note(&path, None);
        } else if attempt(&path, &mut slot, write).is_ok() {
            tracing::info!(file = %path.display(), "file saved after earlier failures");
        }
    }
}

fn attempt(path: &Path, slot: &mut Option<Pending>, write: Write) -> io::Result<()> {
    let result = write();
    *slot = result.is_err().then(|| Pending { write, left: identity(path) });
    note(path, result.as_ref().err());
    result
}

fn note(path: &Path, error: Option<&io::Error>) {
    let mut files = lock(&FILES);
    let Some(file) = files.get_mut(path) else { return };

    let since = file.failure.as_ref().map_or_else(clock::wall, |earlier| earlier.since);
    file.failure = error.map(|error| Failure { path: path.to_owned(), error: error.to_string(), since });
}

fn identity(path: &Path) -> Option<Identity> {
    path.symlink_metadata().ok().map(|found| (found.ino(), found.modified().ok()))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each value is replaced as a whole, so a panic elsewhere leaves it valid.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An operator who frees space may restart the sidecar right afterwards, and a failed attempt costs little.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_latest_content_is_written_once_that_works_unless_another_program_was_faster() {
        let folder = std::env::temp_dir().join(format!("outrigger-unsaved-{}", std::process::id()));
        let [own, replaced] = ["own", "replaced"].map(|name| folder.join(name));
        let failed = || failures().into_iter().map(|failure| failure.path).collect::<Vec<_>>();

        for (path, content) in [(&own, "older"), (&own, "newer"), (&replaced, "ours")] {
            assert!(save(path, content.into()).is_err());
        }
        retry_once();
        assert_eq!(failed(), [own.clone(), replaced.clone()]);

        fs::create_dir(&folder).unwrap();
        fs::write(&replaced, "theirs").unwrap();
        retry_once();
        assert_eq!([&own, &replaced].map(|path| fs::read_to_string(path).unwrap()), ["newer", "theirs"]);
        assert!(failed().is_empty());
        fs::remove_dir_all(folder).unwrap();
    }
}
