//! Local copy of the shared configuration in the data directory, for a start without a quorum.
//!
//! **The invariant:** a sidecar never starts to serve callers with a copy whose access rules it has since replaced. If the copy cannot
//! be written, it is renamed, which takes no space. Its new name says which change the store must have before callers are served.

use std::{
    collections::{BTreeMap, HashMap},
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use outrigger_config::{
    CLUSTER_FACTOR, Config, MAX_RECORD_BYTES, MAX_RECORDS, Record, RecordKind, Succession,
};
use outrigger_process::records::{SharedRecords, StoredRecord};
use outrigger_rt::{
    DrainWatch, Phase,
    files::{parent, remove_if_exists, replace_private},
    unsaved,
};
use outrigger_store_core::{
    key::Revision,
    stamps::{Stamp, memory::Memory, review::Version},
};

/// What a sidecar saves of the shared configuration. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Saved {
    /// The entries, without the changes of running rollouts.
    pub records: Arc<SharedRecords>,
    pub(super) memory: Arc<Memory>,
    /// `false` for the empty value of a sidecar that starts without a copy.
    pub exists: bool,
}

/// Version of the file format. Files with another version are ignored.
const FORMAT: u32 = 1;
const FILE_NAME: &str = "shared.json";
/// The name of a copy that could not be replaced. A stamp follows, in decimal digits.
const OUTDATED_PREFIX: &str = "shared.outdated-";
/// The copy that release 0.6 has set aside after a restore.
const SET_ASIDE: &str = "shared.before-restore.json";
/// Largest file that is read: each byte of the records may be escaped as six.
const MAX_FILE_SIZE: u64 = (64 + 6 * CLUSTER_FACTOR as u64) * MAX_RECORD_BYTES as u64;

#[derive(Serialize, Deserialize)]
struct LocalCopy {
    format: u32,
    revision: Revision,
    records: Vec<CopyRecord>,
    #[serde(default)]
    memory: Option<Arc<Memory>>,
    /// What release 0.6 has written in place of the memory.
    #[serde(default, skip_serializing)]
    origin: Origin,
}

#[derive(Default, Deserialize)]
struct Origin {
    /// The ID of the store, with its epoch.
    store: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct CopyRecord {
    key: String,
    value: String,
    revision: Revision,
}

/// Returns the entries that the sidecar with this configuration has saved; none if it has no readable copy. Blocks.
pub fn saved_records(config: &Config) -> Vec<Record> {
    let Some(saved) = path(config).and_then(|path| read(&path)) else { return Vec::new() };
    saved.records.items.iter().map(|stored| stored.record.clone()).collect()
}

/// Path of the copy for this configuration; `None` without a store or a data directory.
pub(super) fn path(bundle: &Config) -> Option<PathBuf> {
    let store = bundle.store.as_ref()?;
    let mesh = bundle.mesh.as_ref().and_then(|mesh| mesh.data_dir.as_ref());
    Some(mesh.or(store.data_dir.as_ref())?.join(FILE_NAME))
}

/// Reads the copy; `None` if there is none, or if it is invalid. Blocks.
pub(super) fn read(path: &Path) -> Option<Saved> {
    let (copy, proof) = match outdated_copy(path) {
        Some((outdated, proof)) if !path.exists() => (read_file(&outdated)?, Some(proof)),
        Some(_) | None => (read_file(path)?, None),
    };

    let LocalCopy { revision, records, memory, origin, .. } = copy;
    let mut memory = memory.unwrap_or_else(|| Arc::new(Memory::without_stamps(origin.store, revision)));
    if let Some(proof) = proof {
        tracing::warn!(
            "the last change of the access rules could not be saved; callers wait until the store shows it"
        );
        Arc::make_mut(&mut memory).await_proof(proof);
    }

    let record = |CopyRecord { key, value, revision }| {
        Some(StoredRecord { record: Record::from_key(&key, Bytes::from(value))?, revision })
    };
    let records = SharedRecords { revision, items: records.into_iter().filter_map(record).collect() };
    Some(Saved { records: Arc::new(records), memory, exists: true })
}

/// Returns the entries in which a copy that release 0.6 has set aside differs from the copy at `path`. Blocks.
pub(super) fn set_aside(path: &Path) -> BTreeMap<String, Version> {
    let Some(aside) = read_file(&path.with_file_name(SET_ASIDE)) else { return BTreeMap::new() };
    let texts = |records: Vec<CopyRecord>| -> BTreeMap<String, Arc<str>> {
        // Canaries have moved on since.
        let lasting =
            records.into_iter().filter(|record| !record.key.starts_with(RecordKind::Canary.prefix()));
        lasting.map(|record| (record.key, record.value.into())).collect()
    };
    let before = texts(aside.records);
    let now = texts(read_file(path).map(|copy| copy.records).unwrap_or_default());

    let differing = before.keys().chain(now.keys()).filter(|key| before.get(*key) != now.get(*key));
    let version = |key: &String| Version {
        // Before all changes that have a stamp.
        stamp: Stamp::default().just_after(),
        text: before.get(key).cloned(),
        unstamped_at: Some(aside.revision),
    };
    differing.map(|key| (key.clone(), version(key))).collect()
}

/// Returns the outdated copy beside `path`, and the stamp in its name. Blocks.
fn outdated_copy(path: &Path) -> Option<(PathBuf, Stamp)> {
    fs::read_dir(parent(path)).ok()?.flatten().find_map(|file| {
        let stamp = file.file_name().to_str()?.strip_prefix(OUTDATED_PREFIX)?.parse().ok()?;
        Some((file.path(), Stamp(stamp)))
    })
}

fn read_file(path: &Path) -> Option<LocalCopy> {
    let unreadable = |error: String| {
        tracing::error!(file = %path.display(), error = %error, "cannot read the local copy of the shared configuration; using the configuration file only");
        None
    };
    let mut text = String::new();
    match File::open(path).and_then(|file| file.take(MAX_FILE_SIZE).read_to_string(&mut text)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
        Err(error) => return unreadable(error.to_string()),
        Ok(_) => {}
    }
    match serde_json::from_str::<LocalCopy>(&text) {
        Ok(copy @ LocalCopy { format: FORMAT, .. }) => Some(copy),
        Ok(copy) => unreadable(format!("unknown format {}; expected {FORMAT}", copy.format)),
        Err(error) => unreadable(error.to_string()),
    }
}

/// Content of the file at a sidecar of `service`. Records over the limits or that are not UTF-8 are omitted, because they
/// would not be applied either. Canaries and the deny rules for this service are always included, and no number of
/// records for other services displaces one for this.
fn encode(Saved { records, memory, .. }: &Saved, service: &str) -> serde_json::Result<Vec<u8>> {
    let succession = Succession::of(records.items.iter().map(|stored| &stored.record));
    let mut items: Vec<&StoredRecord> = records.items.iter().collect();
    // Like sidecars, leave out the largest policies.
    items.sort_by_key(|StoredRecord { record, .. }| {
        (record.kind == RecordKind::Policy && !record.is_default()).then(|| record.text.len())
    });
    let mut used = HashMap::<_, (usize, usize)>::new();
    let to_copy_record = |StoredRecord { record, revision }: &StoredRecord| {
        let (key, is_for_others) = (record.key(), succession.is_for_others(record, service));
        if is_for_others || !(record.denies() || record.kind == RecordKind::Canary) {
            let factor = if record.is_for_cluster() { CLUSTER_FACTOR } else { 1 };
            let pool = (record.kind, is_for_others, record.sole_destination().is_some(), factor);
            let (count, size) = used.entry(pool).or_default();
            *count += 1;
            *size += key.len() + record.text.len();
            if *count > factor * MAX_RECORDS || *size > factor * (MAX_RECORD_BYTES + MAX_FILE_KEYS) {
                return None;
            }
        }
        let value = std::str::from_utf8(&record.text).ok()?;
        Some(CopyRecord { key, value: value.to_owned(), revision: *revision })
    };
    let mut copy_records: Vec<CopyRecord> = items.into_iter().filter_map(to_copy_record).collect();
    copy_records.sort_by(|one, other| one.key.cmp(&other.key));
    serde_json::to_vec(&LocalCopy {
        format: FORMAT,
        revision: records.revision,
        records: copy_records,
        memory: Some(Arc::clone(memory)),
        origin: Origin::default(),
    })
}

/// The limit counts names, while the file contains keys.
const MAX_FILE_KEYS: usize = MAX_RECORDS * "ratelimits/".len();

/// Writes the latest entries whenever they change, until shutdown. `on_disk` is what the sidecar has started with.
pub(super) async fn run(
    path: PathBuf,
    service: Arc<str>,
    mut on_disk: Saved,
    mut latest: watch::Receiver<Option<Saved>>,
    mut drain: DrainWatch,
) {
    // The last content that has failed, and whether a later attempt has written it.
    let mut failed: Option<(Saved, Arc<AtomicBool>)> = None;
    loop {
        tokio::select! {
            // The last change before a stop is saved, too.
            biased;
            changed = latest.changed() => if changed.is_err() { return },
            () = drain.reached(Phase::Stopped) => return,
        }
        let Some(new) = latest.borrow_and_update().clone() else { continue };
        if let Some((retried, _)) = failed.take_if(|(_, is_written)| is_written.load(Relaxed)) {
            on_disk = retried;
        }

        let is_written = Arc::new(AtomicBool::new(false));
        let write = Write {
            path: path.clone(),
            service: Arc::clone(&service),
            old: on_disk.clone(),
            new: new.clone(),
            is_written: Arc::clone(&is_written),
        };
        match outrigger_rt::spawn_blocking(move || write.save()).await.map_err(io::Error::other).flatten() {
            Ok(()) => {
                on_disk = new;
                failed = None;
            }
            Err(error) => {
                if failed.replace((new, is_written)).is_none() {
                    let file = path.display();
                    tracing::error!(%file, %error, "cannot write the local copy of the shared configuration; retrying");
                }
            }
        }
    }
}

/// The replacement of the copy.
struct Write {
    path: PathBuf,
    service: Arc<str>,
    old: Saved,
    new: Saved,
    is_written: Arc<AtomicBool>,
}

impl Write {
    /// Blocks. After an error, it is tried again until it works or a newer one is saved.
    fn save(self) -> io::Result<()> {
        let content = encode(&self.new, &self.service)?;
        let path = self.path.clone();
        unsaved::save_with(&path, move || {
            if let Err(error) = replace_private(&self.path, &content) {
                // A disk that is read-only refuses this, too. The first error is reported.
                let _ = self.mark_as_outdated();
                return Err(error);
            }

            self.is_written.store(true, Relaxed);
            outdated_copy(&self.path).map_or(Ok(()), |(outdated, _)| remove_if_exists(&outdated))
        })
    }

    fn mark_as_outdated(&self) -> io::Result<()> {
        let old = match outdated_copy(&self.path) {
            Some((outdated, _)) if !self.path.exists() => outdated,
            // An old route or policy is no reason to turn callers away.
            _ if rules(&self.old).eq(rules(&self.new)) => return Ok(()),
            _ => self.path.clone(),
        };

        let proof = self.new.memory.proof_needed(&self.old.memory);
        let new = self.path.with_file_name(format!("{OUTDATED_PREFIX}{}", proof.0));
        if old != new {
            fs::rename(old, new)?;
            File::open(parent(&self.path))?.sync_all()?;
        }
        Ok(())
    }
}

fn rules(saved: &Saved) -> impl Iterator<Item = &StoredRecord> {
    saved.records.items.iter().filter(|stored| stored.record.kind == RecordKind::Intention)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_entries_of_another_service_displace_none_from_the_copy() {
        let limit = |name: String, service: &str| {
            let text = format!("{{ rate: 1/s, destination: {service} }}");
            StoredRecord {
                record: Record::new(RecordKind::Limit, name.into(), text.into()),
                revision: Revision(1),
            }
        };
        let flood = (0..MAX_RECORDS).map(|at| limit(format!("a{at}"), "web"));
        let items = flood.chain([limit("z".to_owned(), "shop")]).collect();
        let records = Arc::new(SharedRecords { revision: Revision(1), items });
        let text = encode(&Saved { records, ..Saved::default() }, "shop").unwrap();
        let copy: LocalCopy = serde_json::from_slice(&text).unwrap();
        assert_eq!(copy.records.last().unwrap().key, "ratelimits/z");
    }

    #[test]
    fn a_copy_that_lacks_a_change_of_rules_admits_no_callers_until_it_is_replaced() {
        let directory = std::env::temp_dir().join(format!("outrigger-outdated-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let path = directory.join(FILE_NAME);
        let with = |kind| {
            let record =
                StoredRecord { record: Record::new(kind, "a".into(), "{}".into()), revision: Revision(1) };
            let records = Arc::new(SharedRecords { revision: Revision(1), items: vec![record] });
            Saved { records, memory: Arc::default(), exists: true }
        };
        let write = |kind| Write {
            path: path.clone(),
            service: "shop".into(),
            old: with(RecordKind::Route),
            new: with(kind),
            is_written: Arc::default(),
        };
        write(RecordKind::Route).save().unwrap();

        write(RecordKind::Policy).mark_as_outdated().unwrap();
        assert_eq!(read(&path), Some(with(RecordKind::Route)));

        write(RecordKind::Intention).mark_as_outdated().unwrap();
        let outdated = read(&path).unwrap();
        assert!(outdated.memory.awaits_proof() && outdated.records == with(RecordKind::Route).records);

        write(RecordKind::Intention).save().unwrap();
        assert_eq!(read(&path), Some(with(RecordKind::Intention)));
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
        fs::remove_dir_all(directory).unwrap();
    }
}
