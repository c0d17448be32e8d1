//! Notices that the store has gone back in time while this sidecar watches it. A watch cannot: it asks for the changes after a
//! revision, and a store that uses its revisions again answers that like any other.

use std::time::Duration;

use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Scan, Store};
use outrigger_store_core::{
    key::Revision,
    outcome::Page,
    stamps::{STAMPS_PREFIX, Stamp},
};

/// For at most this long, a sidecar misses the changes of a store that went back.
const INTERVAL: Duration = Duration::from_secs(2);

/// What a sidecar expects of the store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Expectation {
    /// The newest record that it has read.
    pub(super) head: Stamp,
    /// The revision up to which it has read all records.
    pub(super) complete: Revision,
}

/// Returns when the store has lost writes. `highest` is the highest revision that this epoch of the store has shown, which also
/// counts the keys of applications. Cancel-safe.
pub(super) async fn until_loss(store: &Store, expected: Expectation, highest: &mut Revision) {
    let Some(embedded) = store.embedded() else {
        // Each query of etcd is work for a cluster that others use too. A restore ends its watches.
        return std::future::pending().await;
    };

    let after = Some(expected.head.just_before().key());
    let scan = Scan { prefix: STAMPS_PREFIX.to_owned(), after, limit: 2 };
    loop {
        clock::next_tick(INTERVAL).await;
        if embedded.take_loss() {
            return;
        }

        let Ok(page) = store.scan(&scan, Level::Eventual).await else { continue };
        if !shows_loss(&page, expected, *highest) {
            *highest = page.revision.max(*highest);
            continue;
        }

        // A server that is only behind looks the same.
        if store.scan(&scan, Level::Strong).await.is_ok_and(|page| shows_loss(&page, expected, *highest)) {
            return;
        }
    }
}

/// `page` has the records from the expected head on.
fn shows_loss(page: &Page, expected: Expectation, highest: Revision) -> bool {
    let is_head = |key: &str| Stamp::of_key(key) == Some(expected.head);
    let has_head =
        expected.head == Stamp::default() || page.entries.iter().any(|(key, _)| is_head(key.as_str()));
    let has_missed_record =
        page.entries.iter().any(|(key, entry)| !is_head(key.as_str()) && entry.modified <= expected.complete);

    page.revision < highest.max(expected.complete) || !has_head || has_missed_record
}
