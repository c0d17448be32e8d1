//! Limits for the number and size of shared entries.

use std::collections::HashMap;

use super::{MAX_RECORD_BYTES, MAX_RECORDS, Record, RecordKind};
use crate::{
    Findings, codes,
    report::{Report, error},
    span::Span,
};
use outrigger_types::kubernetes::{is_of_cluster, is_port_name};

/// The entries for a Kubernetes cluster have this multiple of the limits. Its servers divide that between the namespaces.
pub const CLUSTER_FACTOR: usize = 32;

/// Entries are parsed up to this multiple of the limits, because most of them are for other services.
pub(super) const PARSE_QUOTA_FACTOR: usize = 16;

/// Entries and bytes used so far. Rules that deny are always accepted: without them, forbidden callers would be
/// allowed. So are canaries: finished ones must not displace anything, and a service has only one.
///
/// Each kind has its own limits, and so have the entries for one service: it may write those itself, and must not
/// displace those of the operator. Neither must the entries for a cluster.
#[derive(Default)]
pub(super) struct RecordQuota(HashMap<(RecordKind, bool, bool), (usize, usize)>);

impl RecordQuota {
    /// Adds `record` and returns whether it is within `factor` the limits.
    pub(super) fn admit(&mut self, record: &Record, factor: usize) -> bool {
        if record.kind == RecordKind::Canary || record.denies() {
            return true;
        }
        let is_for_cluster = record.is_for_cluster();
        let factor = if is_for_cluster { CLUSTER_FACTOR } else { factor };
        let pool = (record.kind, record.sole_destination().is_some(), is_for_cluster);
        let (records, bytes) = self.0.entry(pool).or_default();
        *records += 1;
        *bytes += record.size();
        *records <= factor * MAX_RECORDS && *bytes <= factor * MAX_RECORD_BYTES
    }
}

impl Record {
    /// Whether it is about accounts or Services of Kubernetes, as is all that a namespace can write.
    pub fn is_for_cluster(&self) -> bool {
        match self.kind {
            // By its words, because a sidecar should not keep the trees of thousands of routes.
            RecordKind::Route => std::str::from_utf8(&self.text).is_ok_and(|text| {
                text.split(|letter: char| {
                    !letter.is_ascii_alphanumeric() && !matches!(letter, '.' | '_' | '-')
                })
                .any(is_port_name)
            }),
            RecordKind::Intention | RecordKind::Limit => {
                let destination = self.node().and_then(|node| node.get("destination")?.scalar());
                destination.is_some_and(|name| is_of_cluster(&name.text))
            }
            RecordKind::Policy => is_of_cluster(&self.name),
            RecordKind::Canary | RecordKind::Task => false,
        }
    }
}

/// Returns the finding for a record that exceeds the limits.
pub(super) fn quota_exceeded(record: &Record) -> Findings {
    let factor = if record.is_for_cluster() { CLUSTER_FACTOR } else { 1 };
    let (count, mib) = (factor * MAX_RECORDS, (factor * MAX_RECORD_BYTES) >> 20);
    let message = format!("more than {count} shared entries or {mib} MiB in `{}`", record.kind.prefix());
    let mut report = Report::default();
    error(codes::RECORD, Span::default(), message).add_to(&mut report);
    Findings::new(&record.key(), "", None, report)
}
