//! Names that cannot be resolved at present, to display. Requests use their last addresses.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::SystemTime,
};

use super::inputs::Query;

/// The last failed lookup of a name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedLookup {
    /// When the lookups began to fail.
    pub since: SystemTime,
    /// The name, the servers and the cause.
    pub error: String,
}

/// Failed lookups; clones share the list.
#[derive(Clone, Debug, Default)]
pub struct FailedLookups(Arc<Mutex<BTreeMap<Query, FailedLookup>>>);

impl FailedLookups {
    /// Records that `query` failed at `now`.
    pub(super) fn record(&self, query: &Query, error: String, now: SystemTime) {
        let mut all = self.lock();
        let known =
            all.entry(query.clone()).or_insert_with(|| FailedLookup { since: now, error: String::new() });
        known.error = error;
    }

    /// Removes `query`: its name was resolved, or is no longer needed.
    pub(super) fn clear(&self, query: &Query) {
        self.lock().remove(query);
    }

    /// Returns the failures by service. Those of one service are joined, with the time of the first.
    pub fn all(&self) -> BTreeMap<Arc<str>, FailedLookup> {
        let mut by_service: BTreeMap<Arc<str>, FailedLookup> = BTreeMap::new();
        for (query, failed) in self.lock().iter() {
            if let Some(joined) = by_service.get_mut(&query.service) {
                joined.since = joined.since.min(failed.since);
                joined.error = format!("{}; {}", joined.error, failed.error);
            } else {
                by_service.insert(Arc::clone(&query.service), failed.clone());
            }
        }
        by_service
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Query, FailedLookup>> {
        // Each statement leaves the map consistent.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn query(name: &str) -> Query {
        Query::new(&"db".into(), &name.into(), Some(5432))
    }

    #[test]
    fn a_failed_lookup_keeps_its_first_time_and_its_latest_error() {
        let failed = FailedLookups::default();
        let at = SystemTime::UNIX_EPOCH;
        failed.record(&query("a"), "timeout".to_owned(), at);
        failed.record(&query("a"), "NXDOMAIN".to_owned(), at + Duration::from_secs(9));
        let expected = FailedLookup { since: at, error: "NXDOMAIN".to_owned() };
        assert_eq!(failed.all().get("db"), Some(&expected));
        failed.clear(&query("a"));
        assert!(failed.all().is_empty());
    }

    #[test]
    fn a_name_that_resolves_does_not_hide_the_failure_of_another() {
        let failed = FailedLookups::default();
        for name in ["a", "b", "c"] {
            failed.record(&query(name), format!("no {name}"), SystemTime::UNIX_EPOCH);
        }
        failed.clear(&query("b"));
        assert_eq!(failed.all()["db"].error, "no a; no c");
    }
}
