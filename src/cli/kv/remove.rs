//! `kv rm --prefix`: removes all keys with a prefix, in several transactions if they exceed the limits of one.

use serde_json::{Value, json};

use super::{Parameter, for_each_key, path};
use outrigger_console::{
    admin::{AdminArgs, AdminError},
    columns::elements,
    exit,
    failure::{Failure, ensure},
    output::Output,
};

/// Maximum number of keys that one transaction removes by name.
const BATCH_SIZE: usize = 128;

/// Number of removed keys, and the revision of the last removal; `None` in a quorum keyspace.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Removed {
    pub(super) keys: u64,
    pub(super) revision: Option<u64>,
}

/// Removes all keys with this prefix.
pub(super) fn remove_prefix(
    admin: &AdminArgs,
    prefix: &str,
    read_params: &[Parameter<'_>],
    output: Output,
) -> Result<(), Failure> {
    if prefix.is_empty() {
        // With an unset script variable, this would delete everything in the store, including the shared configuration.
        return Err(Failure::new(exit::USAGE, "the prefix is empty; this would remove every key"));
    }
    let body = json!({ "then": [{ "delete_prefix": prefix }] });
    let Removed { keys, revision } = match admin.send("POST", API_PATH, body) {
        Ok(response) => Removed { keys: count_deleted(&response), revision: response["revision"].as_u64() },
        // Too many keys for one transaction.
        Err(AdminError::Rejected(413, _)) => in_batches(admin, prefix, read_params)?,
        // A quorum keyspace, which has no transactions.
        Err(AdminError::Rejected(422, _)) => one_by_one(admin, prefix, read_params)?,
        Err(error) => return Err(error.into()),
    };
    output.print(&json!({ "deleted": keys, "revision": revision }), |_| {
        let at = revision.map_or(String::new(), |revision| format!(", revision {revision}"));
        format!("{keys} {} removed{at}\n", if keys == 1 { "key" } else { "keys" })
    });
    ensure(keys > 0, exit::NOT_FOUND)
}

fn in_batches(admin: &AdminArgs, prefix: &str, read_params: &[Parameter<'_>]) -> Result<Removed, Failure> {
    let (mut removed, mut batch) = (Removed::default(), Vec::with_capacity(BATCH_SIZE));
    let mut remove = |batch: &mut Vec<Value>| -> Result<(), Failure> {
        let response = admin.send("POST", API_PATH, json!({ "then": std::mem::take(batch) }))?;
        removed.keys += count_deleted(&response);
        removed.revision = response["revision"].as_u64();
        Ok(())
    };
    for_each_key(admin, prefix, read_params, |item| {
        batch.push(json!({ "delete": item["key"] }));
        if batch.len() < BATCH_SIZE { Ok(()) } else { remove(&mut batch) }
    })?;
    if !batch.is_empty() {
        remove(&mut batch)?;
    }
    Ok(removed)
}

fn one_by_one(admin: &AdminArgs, prefix: &str, read_params: &[Parameter<'_>]) -> Result<Removed, Failure> {
    let mut removed = Removed::default();
    for_each_key(admin, prefix, read_params, |item| {
        let key = ("key", item["key"].as_str().unwrap_or_default());
        let response = admin.send("DELETE", &path(&[&[key], read_params].concat()), "")?;
        removed.keys += u64::from(response["deleted"] == true);
        Ok(())
    })?;
    Ok(removed)
}

/// Returns the number of keys that a transaction has removed.
fn count_deleted(response: &Value) -> u64 {
    elements(&response["results"]).iter().filter_map(|result| result["deleted"].as_u64()).sum()
}

const API_PATH: &str = "/v1/kv";
