//! Reads the list of the lasting machines, which the leader keeps in the store. Unlike gossip, it outlasts restarts and restores.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;

use outrigger_store::{Level, Readable as _, Scan, Store, StoreError};

/// The name of the member follows.
pub const PREFIX: &str = "outrigger/machines/";

/// Returns the machines by name.
///
/// # Errors
/// Those of the store.
pub async fn read<T: DeserializeOwned>(
    store: &Store,
    level: Level,
) -> Result<BTreeMap<String, T>, StoreError> {
    let mut scan = Scan { prefix: PREFIX.to_owned(), after: None, limit: PAGE_SIZE };
    let mut machines = BTreeMap::new();
    loop {
        let page = store.scan(&scan, level).await?;
        machines.extend(page.entries.iter().filter_map(|(key, entry)| {
            Some((key.as_str().strip_prefix(PREFIX)?.to_owned(), serde_json::from_slice(&entry.value).ok()?))
        }));
        scan.after = page.next;
        if scan.after.is_none() {
            return Ok(machines);
        }
    }
}

/// The most that the store returns.
const PAGE_SIZE: usize = 1000;
