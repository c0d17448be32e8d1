//! `kv import --from`: copies the keys of another store, then reads both stores again to verify the result. Import from
//! files is in `transfer`.

use std::collections::BTreeMap;

use super::{StoredValue, for_each_key, is_stamp, path, put_body};
use outrigger_api::{
    Document as _,
    store::{Put, WriteReport},
};
use outrigger_console::{
    admin::{AdminArgs, AdminError},
    failure::Failure,
    output::print_text,
};
use outrigger_types::counted;

/// Maximum number of comparisons: one if nothing differs, one more after each round of writes. More than two are only
/// needed if other clients write at the same time.
const MAX_ROUNDS: usize = 5;

/// Handling of keys that the other store does not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ExtraKeys {
    Keep,
    Delete,
}

/// Value of a key in one of the stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CopiedValue {
    pub(super) value: Vec<u8>,
    pub(super) revision: u64,
    pub(super) is_leased: bool,
}

pub(super) type Keys = BTreeMap<String, CopiedValue>;

/// Write that removes a difference, with the current revision of the key in this store; 0 if it does not exist.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CopyWrite<'k> {
    Put(&'k str, &'k [u8], u64),
    Remove(&'k str, u64),
}

/// Returns the writes that make `target` equal to `source`. Keys with a lease in either store are skipped, because their
/// lease does not exist in the other store.
pub(super) fn plan_writes<'k>(
    source: &'k Keys,
    target: &'k Keys,
    extra_keys: ExtraKeys,
) -> Vec<CopyWrite<'k>> {
    let mut writes = Vec::new();
    for (key, found) in source.iter().filter(|(_, found)| !found.is_leased) {
        match target.get(key) {
            Some(existing) if existing.is_leased || existing.value == found.value => {}
            existing => writes.push(CopyWrite::Put(
                key,
                &found.value,
                existing.map_or(0, |existing| existing.revision),
            )),
        }
    }
    if extra_keys == ExtraKeys::Delete {
        let own = target.iter().filter(|(key, own)| !own.is_leased && !source.contains_key(*key));
        writes.extend(own.map(|(key, existing)| CopyWrite::Remove(key, existing.revision)));
    }
    writes
}

/// Makes the keys of `to` with this `prefix` equal to those of `from`.
pub(super) fn copy(
    from: &AdminArgs,
    to: &AdminArgs,
    prefix: &str,
    extra_keys: ExtraKeys,
) -> Result<(), Failure> {
    let (mut put, mut removed) = (0_usize, 0_usize);
    for _ in 0..MAX_ROUNDS {
        let (source, target) = (read_keys(from, prefix)?, read_keys(to, prefix)?);
        let writes = plan_writes(&source, &target, extra_keys);
        if writes.is_empty() {
            let is_leased = |key: &String| target.get(key).is_some_and(|existing| existing.is_leased);
            let leased = source.iter().filter(|(key, found)| found.is_leased || is_leased(key)).count();
            let target_only = target.keys().filter(|key| !source.contains_key(*key)).count();
            let same = source.len() - leased;
            print_text(&format!(
                "{} {} equal in both stores: {put} put, {removed} removed\n",
                counted(same, "key"),
                if same == 1 { "is" } else { "are" }
            ));
            if leased > 0 {
                print_text(&format!("{} with a lease skipped\n", counted(leased, "key")));
            }
            if target_only > 0 {
                print_text(&format!("{} only in the target store\n", counted(target_only, "more key")));
            }
            return Ok(());
        }
        for step in writes {
            let (result, count) = match step {
                CopyWrite::Put(key, value, revision) => {
                    let body = Put { if_revision: Some(revision), ..put_body(key, value) };
                    (to.send::<WriteReport>("PUT", "/v1/kv", body.to_json()), &mut put)
                }
                CopyWrite::Remove(key, revision) => {
                    let revision = revision.to_string();
                    let path = path(&[("key", key), ("if_revision", &revision)]);
                    (to.send("DELETE", &path, ""), &mut removed)
                }
            };
            match result {
                Ok(_) => *count += 1,
                // Another client has changed the key; the next round compares it again.
                Err(AdminError::Rejected(409, _)) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
    Err(Failure::failed(
        "the keys keep changing: stop the clients that write to either store, and repeat the command",
    ))
}

/// Reads all keys with this prefix.
fn read_keys(admin: &AdminArgs, prefix: &str) -> Result<Keys, Failure> {
    let mut keys = Keys::new();
    for_each_key(admin, prefix, &[], |item| {
        if is_stamp(&item.key) {
            return Ok(());
        }
        let found = CopiedValue {
            value: StoredValue::from_response(&item.content)?.into_bytes(),
            revision: item.revision.unwrap_or_default(),
            is_leased: item.lease().is_some(),
        };
        keys.insert(item.document.key, found);
        Ok(())
    })?;
    Ok(keys)
}
