//! Sums up the connections that the workers forward as bytes, by caller, service, outside host and port.

use std::{collections::BTreeMap, time::Duration};

use crate::diagnosis::connections::{combine, sort};
use outrigger_api::sidecar::ConnectionCounts;
use outrigger_journal::ConnectionRow;

/// The time that the counts cover, about as long as for requests.
pub(crate) const RECENT: Duration = Duration::from_secs(15);

/// The active connections of a sidecar of the service `own`, those with problems first.
pub(crate) fn summarise(rows: &[ConnectionRow], own: &str) -> Vec<ConnectionCounts> {
    let mut sums = BTreeMap::<_, ConnectionCounts>::new();
    for row in rows.iter().filter(|row| row.is_active()) {
        let (ends, recent) = (row.ends(), row.recent);
        let (from, to) = ends.call().ends(own);
        let sum =
            sums.entry((ends.direction.as_str(), from, to, ends.host, ends.port)).or_insert_with(|| {
                ConnectionCounts {
                    direction: Some(ends.direction.as_str().to_owned()),
                    from: from.to_owned(),
                    to: to.to_owned(),
                    host: (!ends.host.is_empty()).then(|| ends.host.to_owned()),
                    port: (ends.port != 0).then_some(ends.port),
                    ..ConnectionCounts::default()
                }
            });
        let denial = row
            .denial
            .filter(|_| recent.denied > 0 && recent.denied >= recent.failed)
            .map(|(_, reason)| reason);
        let more = ConnectionCounts {
            open: row.open.into(),
            total: recent.connections,
            failed: recent.failed,
            denied: recent.denied,
            bytes_in: row.bytes[0],
            bytes_out: row.bytes[1],
            reason: denial.or(row.failure.filter(|_| recent.failed > 0)).map(str::to_owned),
            ..ConnectionCounts::default()
        };
        combine(sum, &more, u64::saturating_add);
    }
    let mut all: Vec<_> = sums.into_values().collect();
    sort(&mut all);
    all
}
