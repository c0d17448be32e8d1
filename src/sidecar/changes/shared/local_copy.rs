//! Local copy of the shared configuration in the data directory, for a start without a quorum. When the store is
//! restored, the last copy from before that is set aside; `recollection` hands it out.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use outrigger_config::{
    CLUSTER_FACTOR, Config, MAX_RECORD_BYTES, MAX_RECORDS, Record, RecordKind, Succession,
};
use outrigger_process::records::{SharedRecords, StoredRecord};
use outrigger_rt::{DrainWatch, Phase, files::replace_private};
use outrigger_store::Store;
use outrigger_store_core::key::Revision;

/// The latest applied records; `None` before there are any.
pub(super) type LatestRecords = watch::Receiver<Option<Arc<SharedRecords>>>;

/// Version of the file format. Files with another version are ignored.
const FORMAT: u32 = 1;
const FILE_NAME: &str = "shared.json";
const BEFORE_RESTORE: &str = "shared.before-restore.json";
/// Largest file that is read: each byte of the records may be escaped as six.
const MAX_FILE_SIZE: u64 = (64 + 6 * CLUSTER_FACTOR as u64) * MAX_RECORD_BYTES as u64;

#[derive(Serialize, Deserialize)]
struct LocalCopy {
    format: u32,
    revision: Revision,
    records: Vec<CopyRecord>,
    #[serde(default)]
    origin: Origin,
}

/// Where a copy comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
struct Origin {
    /// The ID of the store, with its epoch.
    store: Option<u64>,
    /// The number of records, and the revision of the newest.
    summary: (usize, Revision),
    /// Whether the records are still the first ones after a restore. A second restore then keeps what the first has set aside.
    is_as_restored: bool,
}

impl Origin {
    /// Whether the copy is from another epoch than `store`.
    fn is_before(self, store: Option<u64>) -> bool {
        self.store.zip(store).is_some_and(|(old, new)| old != new)
    }

    /// Whether the first copy of `store` sets this one aside.
    fn is_kept_for(self, store: Option<u64>) -> bool {
        self.is_before(store) && !self.is_as_restored
    }
}

#[derive(Serialize, Deserialize)]
struct CopyRecord {
    key: String,
    value: String,
    revision: Revision,
}

/// Path of the copy for this configuration; `None` without a store or a data directory.
pub(super) fn path(bundle: &Config) -> Option<PathBuf> {
    let store = bundle.store.as_ref()?;
    let mesh = bundle.mesh.as_ref().and_then(|mesh| mesh.data_dir.as_ref());
    Some(mesh.or(store.data_dir.as_ref())?.join(FILE_NAME))
}

/// Reads the copy; `None` if there is none, or if it is invalid. Blocks.
pub(super) fn read(path: &Path) -> Option<SharedRecords> {
    read_file(path).map(decode)
}

/// Reads the copy from before the restore that has led to `store`, whether or not it is set aside yet. Blocks.
pub(super) fn read_before_restore(path: &Path, store: Option<u64>) -> Option<SharedRecords> {
    // In this order, because `write` sets a copy aside before it replaces it.
    let current = read_file(path).filter(|copy| copy.origin.is_kept_for(store));
    current.or_else(|| read_file(&path.with_file_name(BEFORE_RESTORE))).map(decode)
}

fn decode(LocalCopy { revision, records, .. }: LocalCopy) -> SharedRecords {
    let record = |CopyRecord { key, value, revision }| {
        Some(StoredRecord { record: Record::from_key(&key, Bytes::from(value))?, revision })
    };
    SharedRecords { revision, items: records.into_iter().filter_map(record).collect() }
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
fn encode(records: &SharedRecords, service: &str, origin: Origin) -> serde_json::Result<Vec<u8>> {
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
        origin,
    })
}

/// The limit counts names, while the file contains keys.
const MAX_FILE_KEYS: usize = MAX_RECORDS * "ratelimits/".len();

/// Replaces the copy at `path` by `records` of `store`. `before` is the origin of that copy, if it is known. Blocks.
fn write(
    path: &Path,
    (records, service): (&SharedRecords, &str),
    store: Option<u64>,
    before: Option<Origin>,
) -> io::Result<Origin> {
    let before = before.or_else(|| Some(read_file(path)?.origin)).unwrap_or_default();
    let summary =
        (records.items.len(), records.items.iter().map(|one| one.revision).max().unwrap_or_default());
    if before.is_kept_for(store) {
        // A link, so that a crash leaves a copy to start from.
        let aside = path.with_file_name(BEFORE_RESTORE);
        let _ = fs::remove_file(&aside);
        if let Err(error) = fs::hard_link(path, &aside).or_else(|_| fs::copy(path, &aside).map(drop)) {
            tracing::error!(%error, "cannot keep the shared configuration from before the restore");
        } else if summary != before.summary {
            tracing::warn!(
                "the store was restored, and has other shared entries; `outrigger state revert before-restore --dry-run` \
                 shows those that it has lost"
            );
        }
    }
    let is_as_restored = before.is_before(store) || (before.is_as_restored && summary == before.summary);
    let origin = Origin { store: store.or(before.store), summary, is_as_restored };
    replace_private(path, &encode(records, service, origin)?)?;
    Ok(origin)
}

/// Writes the latest records of `store` whenever they change, until shutdown.
pub(super) async fn run(
    path: PathBuf,
    service: Arc<str>,
    (store, mut latest): (Store, LatestRecords),
    mut drain: DrainWatch,
) {
    let (mut is_logged, mut origin) = (false, None);
    loop {
        tokio::select! {
            // The last change before a stop is saved, too.
            biased;
            changed = latest.changed() => if changed.is_err() { return },
            () = drain.reached(Phase::Stopped) => return,
        }
        let Some(records) = latest.borrow_and_update().clone() else { continue };
        let (target, service, id) = (path.clone(), Arc::clone(&service), store.asked_id());
        let write = move || write(&target, (&records, &service), id, origin);
        let result =
            outrigger_rt::spawn_blocking(write).await.map_err(io::Error::other).and_then(|result| result);
        match result {
            Ok(written) => (is_logged, origin) = (false, Some(written)),
            // The error is the same as for the last change and already logged.
            Err(_) if is_logged => {}
            Err(error) => {
                tracing::error!(
                    file = %path.display(), %error,
                    "cannot write the local copy of the shared configuration; a start without a quorum would use an older one"
                );
                is_logged = true;
            }
        }
    }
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
        let text =
            encode(&SharedRecords { revision: Revision(1), items }, "shop", Origin::default()).unwrap();
        let copy: LocalCopy = serde_json::from_slice(&text).unwrap();
        assert_eq!(copy.records.last().unwrap().key, "ratelimits/z");
    }

    #[test]
    fn a_restore_sets_the_copy_aside_and_a_second_one_replaces_that_only_after_a_change() {
        let directory = std::env::temp_dir().join(format!("outrigger-aside-{}", std::process::id()));
        fs::create_dir_all(&directory).unwrap();
        let aside_after = |store, revision| {
            let record = Record::new(RecordKind::Route, "a".into(), "service: api".into());
            let revision = Revision(revision);
            let records = SharedRecords { revision, items: vec![StoredRecord { record, revision }] };
            let told = || read_before_restore(&directory.join(FILE_NAME), store);
            let early = told();
            write(&directory.join(FILE_NAME), (&records, "shop"), store, None).unwrap();
            let aside = read(&directory.join(BEFORE_RESTORE));
            assert!(early == aside && told() == aside, "the answer must not depend on when it is asked");
            aside.map(|aside| aside.revision.0)
        };
        assert_eq!([aside_after(Some(1), 5), aside_after(None, 8), aside_after(Some(1), 9)], [None; 3]);
        assert_eq!(
            [aside_after(Some(2), 5), aside_after(Some(3), 3), aside_after(Some(3), 70)],
            [Some(9); 3]
        );
        assert_eq!(aside_after(Some(4), 5), Some(70));
        fs::remove_dir_all(directory).unwrap();
    }
}
