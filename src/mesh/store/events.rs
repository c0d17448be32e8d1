//! Changes of the mesh that are no writes of shared entries, such as an invitation or a backup, on their way into the history
//! (ADR 0097). Whoever makes one on a server leaves a file in a directory of that server. Its sidecar writes it to a key of its own,
//! whose changes the long history keeps.

use std::{
    fs,
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, UNIX_EPOCH},
};

use serde::{Deserialize, Serialize};

pub use super::owners::EVENTS_PREFIX;
use super::{
    AUTHORITY_AUTHOR, Change, CommandResult, Key, Level, Lifetime, Operation, Readable as _, Revision, Store,
    StoreError, Transaction, Transactional as _,
};
use outrigger_rt::{
    clock,
    files::{NO_FOLLOW, remove_if_exists, replace_private},
    spawn_blocking,
};
use outrigger_telemetry::{log::AUDIT, truncate_str};
use outrigger_types::text_enum;

text_enum! {
    /// What was done.
    pub enum Action {
        /// An invitation, a certificate, an operator, a voter or a gossip key.
        Added = "added",
        /// An invitation, the leader or the gossip key in use.
        Changed = "changed",
        /// A machine.
        Joined = "joined",
        /// A machine, a voter or a gossip key.
        Removed = "removed",
        /// An invitation, a certificate or an operator.
        Revoked = "revoked",
        /// The roots, by one step.
        Rotated = "rotated",
        /// The store, for a backup. The server cannot know what has become of it.
        Exported = "exported",
        /// A backup with the files of a server, which the command has written whole.
        Saved = "saved",
        /// A backup.
        Failed = "failed",
        /// The store or the certificate authority.
        Restored = "restored",
    }
}

/// One change. No field may have a secret, because all members can read it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// Unique on its server, and in the order of time.
    pub id: String,
    /// By the clock of that server, in milliseconds since 1970.
    pub at_ms: u64,
    /// Who has made it, without the server.
    pub author: String,
    /// An [`Action`], or one of a later release.
    pub action: String,
    /// What it concerns, such as `members/web-1`.
    pub key: String,
    /// More about it, for people.
    pub detail: String,
}

impl Event {
    /// One that has just happened. A ` via …` of `author` is left out.
    pub fn new(author: &str, action: Action, key: &str, detail: &str) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let now = clock::wall().duration_since(UNIX_EPOCH).unwrap_or_default();
        let cut = |text| truncate_str(text, MAX_TEXT).to_owned();
        Self {
            id: format!("{:016x}-{:x}-{:x}", now.as_nanos(), std::process::id(), COUNT.fetch_add(1, Relaxed)),
            at_ms: now.as_millis() as u64,
            author: cut(author.split(" via ").next().unwrap_or_default()),
            action: action.as_str().to_owned(),
            key: cut(key),
            detail: cut(detail),
        }
    }

    /// Whether what it concerns has ended.
    pub fn is_removal(&self) -> bool {
        matches!(Action::parse(&self.action), Some(Action::Removed | Action::Revoked))
    }

    /// Leaves it in `directory`, where it waits for the sidecar and for a quorum. Blocks.
    ///
    /// # Errors
    /// If it cannot be written, or too many are waiting.
    pub fn leave_in(&self, directory: &Path) -> io::Result<()> {
        if waiting(directory)?.len() >= MAX_WAITING {
            return Err(io::Error::other(format!("{MAX_WAITING} changes are waiting for the store")));
        }
        replace_private(&directory.join(format!("{FILE_PREFIX}{}", self.id)), &serde_json::to_vec(self)?)
    }

    fn log(&self) {
        let Self { author, action, key, detail, .. } = self;
        tracing::info!(target: AUDIT, author, action, key, detail, "change of the mesh");
    }

    /// The events in a change below [`EVENTS_PREFIX`], with their server in the author. Only those of servers count: an operator
    /// can write the keys, but not under this name.
    pub fn in_change(change: &Change) -> Vec<Self> {
        let (Some((AUTHORITY_AUTHOR, server)), Some(entry)) =
            (change.author.split_once(" via "), &change.after)
        else {
            return Vec::new();
        };
        let events: Vec<Self> = serde_json::from_slice(&entry.value).unwrap_or_default();
        events
            .into_iter()
            .map(|event| Self { author: format!("{} via {server}", event.author), ..event })
            .collect()
    }
}

impl Store {
    /// Records what the author of this handle has done. Only a server can; elsewhere it is only in the audit log.
    pub async fn record(&self, action: Action, key: &str, detail: &str) {
        let event = Event::new(self.author(), action, key, detail);
        let Some(directory) = self.embedded().and_then(|store| store.inner.events_dir.clone()) else {
            return event.log();
        };
        let left = event.clone();
        if let Err(error) = on_disk(move || left.leave_in(&directory)).await {
            event.log();
            tracing::error!(key, %error, "the history will lack a change");
        }
    }
}

/// The files of the events that wait in `directory`, the oldest first. Blocks.
///
/// # Errors
/// If the directory cannot be read.
pub fn waiting(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        files.extend(entry.file_name().to_string_lossy().starts_with(FILE_PREFIX).then(|| entry.path()));
    }
    files.sort_unstable();
    Ok(files)
}

/// Writes the events that appear in `directories` to the store, as the server `node`. Never returns.
pub async fn deliver(store: Store, node: String, directories: Vec<PathBuf>) {
    let store = store.on_behalf_of(AUTHORITY_AUTHOR);
    let mut pause = INTERVAL;
    loop {
        let failure = deliver_next(&store, &node, directories.clone()).await.err();
        // A leader of release 0.5 refuses, and logs each attempt.
        pause =
            if let Some(StoreError::Denied(_)) = failure { (pause * 2).min(LONGEST_PAUSE) } else { INTERVAL };
        if let Some(error) = failure {
            tracing::debug!(%error, "changes wait for the history");
        }
        clock::next_tick(pause).await;
    }
}

/// Each event is written once, whatever step fails: nobody else writes the key, and its value is replaced only after the files of its
/// events are gone.
async fn deliver_next(store: &Store, node: &str, directories: Vec<PathBuf>) -> Result<(), StoreError> {
    let found = on_disk(move || Ok(read_all(&directories))).await?;
    if found.is_empty() {
        return Ok(());
    }
    let key =
        Key::new(&format!("{EVENTS_PREFIX}{node}")).map_err(|error| StoreError::Failed(error.to_string()))?;
    let last = store.get(&key, Level::Strong).await?;
    let written: Vec<Event> =
        last.iter().flat_map(|entry| serde_json::from_slice::<Vec<_>>(&entry.value)).flatten().collect();
    let (mut done, new): (Vec<_>, Vec<_>) =
        found.into_iter().partition(|(_, event)| written.iter().any(|one| one.id == event.id));
    if done.is_empty() {
        done = new.into_iter().take(BATCH).collect();
        let events: Vec<&Event> = done.iter().map(|(_, event)| event).collect();
        let value = serde_json::to_vec(&events).unwrap_or_default().into();
        let put = Operation::Put { key: key.clone(), value, stay: Lifetime::Forever };
        let transaction = Transaction { then: vec![put], ..Transaction::default() }
            .if_modified_at(key, last.map_or(Revision(0), |entry| entry.modified));
        let outcome = store.transact(Store::next_op()?, transaction).await?;
        if !matches!(outcome.result, CommandResult::Transacted { held: true, .. }) {
            return Ok(());
        }
    }
    on_disk(move || {
        for (file, event) in done {
            remove_if_exists(&file)?;
            event.log();
            // A file that came back after a crash would be written again.
            fs::File::open(outrigger_rt::files::parent(&file))?.sync_all()?;
        }
        Ok(())
    })
    .await
}

/// The events of all `directories` with their files, the oldest first. A file that is no event stays where it is.
fn read_all(directories: &[PathBuf]) -> Vec<(PathBuf, Event)> {
    let read = |file: PathBuf| {
        let open = fs::OpenOptions::new().read(true).custom_flags(NO_FOLLOW).open(&file).ok()?;
        let mut content = Vec::new();
        open.take(MAX_FILE).read_to_end(&mut content).ok()?;
        Some((file, serde_json::from_slice::<Event>(&content).ok()?))
    };
    let files = directories.iter().flat_map(|directory| waiting(directory).unwrap_or_default());
    let mut found: Vec<_> = files.filter_map(read).collect();
    found.sort_by(|one, other| one.1.id.cmp(&other.1.id));
    found
}

async fn on_disk<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, StoreError> {
    spawn_blocking(work)
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(|error| StoreError::Failed(error.to_string()))
}

const FILE_PREFIX: &str = "event-";
/// A command waits until its event is written.
const INTERVAL: Duration = Duration::from_millis(250);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);
/// In bytes, of each text of an event.
const MAX_TEXT: usize = 400;
/// Enough for texts in which each character needs an escape.
const MAX_FILE: u64 = 16 * 1024;
/// Events in one value.
const BATCH: usize = 32;
/// In each directory.
const MAX_WAITING: usize = 10_000;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Historical as _, MemoryStore, Writable as _};

    #[tokio::test]
    async fn each_event_is_written_once_although_its_file_outlives_the_write() {
        let directory = std::env::temp_dir().join(format!("outrigger-events-{}", std::process::id()));
        fs::create_dir(&directory).unwrap();
        let operator = Store::Memory(MemoryStore::new("node/a"));
        let store = operator.on_behalf_of(AUTHORITY_AUTHOR);
        let event = |number: usize| Event::new("user/ada via node/b", Action::Added, &number.to_string(), "");
        let events: Vec<Event> = (0..BATCH + 2).map(event).collect();
        events.iter().for_each(|event| event.leave_in(&directory).unwrap());
        deliver_next(&store, "a", vec![directory.clone()]).await.unwrap();
        // As after a crash before the removal.
        events[1].leave_in(&directory).unwrap();
        for _ in 0..3 {
            deliver_next(&store, "a", vec![directory.clone()]).await.unwrap();
        }
        let (key, forged) = (Key::new("outrigger/events/a").unwrap(), serde_json::to_vec(&events).unwrap());
        operator
            .on_behalf_of("operator/eve")
            .put(Store::next_op().unwrap(), key, forged.into(), Lifetime::Forever)
            .await
            .unwrap();

        let (changes, _) = store.changes(EVENTS_PREFIX, Revision(0)).await.unwrap();
        let found: Vec<Event> = changes.iter().flat_map(Event::in_change).collect();
        let expected =
            events.into_iter().map(|event| Event { author: "user/ada via node/a".to_owned(), ..event });
        assert_eq!(found, expected.collect::<Vec<_>>());
        fs::remove_dir(directory).unwrap();
    }
}
