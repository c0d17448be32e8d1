//! Local copy of the shared configuration in the data directory, for a start without a quorum.

use std::{
    collections::HashMap,
    fs::File,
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
use outrigger_store_core::key::Revision;

/// The latest applied records; `None` before there are any.
pub(super) type LatestRecords = watch::Receiver<Option<Arc<SharedRecords>>>;

/// Version of the file format. Files with another version are ignored.
const FORMAT: u32 = 1;
const FILE_NAME: &str = "shared.json";
/// Largest file that is read: each byte of the records may be escaped as six.
const MAX_FILE_SIZE: u64 = (64 + 6 * CLUSTER_FACTOR as u64) * MAX_RECORD_BYTES as u64;

#[derive(Serialize, Deserialize)]
struct LocalCopy {
    format: u32,
    revision: Revision,
    records: Vec<CopyRecord>,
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
        Ok(LocalCopy { format: FORMAT, revision, records }) => {
            let record = |CopyRecord { key, value, revision }| {
                Some(StoredRecord { record: Record::from_key(&key, Bytes::from(value))?, revision })
            };
            Some(SharedRecords { revision, items: records.into_iter().filter_map(record).collect() })
        }
        Ok(copy) => unreadable(format!("unknown format {}; expected {FORMAT}", copy.format)),
        Err(error) => unreadable(error.to_string()),
    }
}

/// Content of the file at a sidecar of `service`. Records over the limits or that are not UTF-8 are omitted, because they
/// would not be applied either. Canaries and the deny rules for this service are always included, and no number of
/// records for other services displaces one for this.
fn encode(records: &SharedRecords, service: &str) -> serde_json::Result<Vec<u8>> {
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
    serde_json::to_vec(&LocalCopy { format: FORMAT, revision: records.revision, records: copy_records })
}

/// The limit counts names, while the file contains keys.
const MAX_FILE_KEYS: usize = MAX_RECORDS * "ratelimits/".len();

/// Writes the latest records whenever they change, until shutdown.
pub(super) async fn run(path: PathBuf, service: Arc<str>, mut latest: LatestRecords, mut drain: DrainWatch) {
    let mut is_logged = false;
    loop {
        tokio::select! {
            () = drain.reached(Phase::Stopped) => return,
            changed = latest.changed() => if changed.is_err() { return },
        }
        let Some(records) = latest.borrow_and_update().clone() else { continue };
        let (target, service) = (path.clone(), Arc::clone(&service));
        let write = move || {
            encode(&records, &service)
                .map_err(io::Error::from)
                .and_then(|text| replace_private(&target, &text))
        };
        let result =
            outrigger_rt::spawn_blocking(write).await.map_err(io::Error::other).and_then(|result| result);
        match result {
            Ok(()) => is_logged = false,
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
        let text = encode(&SharedRecords { revision: Revision(1), items }, "shop").unwrap();
        let copy: LocalCopy = serde_json::from_slice(&text).unwrap();
        assert_eq!(copy.records.last().unwrap().key, "ratelimits/z");
    }
}
