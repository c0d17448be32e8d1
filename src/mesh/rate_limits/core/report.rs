//! What an instance sends to the others in each round. It has counts and rates, and no times.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Maximum number of rows in a report, for all limits together.
pub const MAX_ROWS: usize = 1024;

/// Identifies a limit among the instances of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LimitId(pub [u8; 8]);

/// The report of one round.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Report {
    /// Counts the sender's rounds, so that a repeated report can be recognised.
    pub round: u64,
    /// All of the sender's limits with the scope `mesh`, each with its rows in the order of their keys.
    pub limits: BTreeMap<LimitId, Vec<Row>>,
}

/// The use of one key at the sender.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// Hash of the key.
    pub key: u64,
    /// Recent requests per second, including rejected ones.
    pub demand: f32,
    /// Requests let through since the last row for this key.
    pub admitted: u32,
    /// By the sender's count, the mesh has no token left.
    pub is_exhausted: bool,
    /// For an instance that has joined: the tokens that the bucket of the mesh lacks. Otherwise 0.
    pub spent: u32,
}

/// The bytes are no report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid report of demand")]
pub struct InvalidReport;

impl Report {
    /// Encodes the report, with at most 25 bytes per row.
    pub fn encode(&self) -> Vec<u8> {
        // Cannot fail: the buffer is in memory.
        postcard::to_vec(self).unwrap_or_default()
    }

    /// Decodes a report. Ignores bytes after it, where a later release may add fields.
    ///
    /// # Errors
    /// It is malformed, has too many rows or a key twice, or a demand that is no rate.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidReport> {
        let report: Self = postcard::from_bytes(bytes).map_err(|_| InvalidReport)?;
        let rows = || report.limits.values().flatten();
        let is_valid = rows().count() <= MAX_ROWS
            && rows().all(|row| row.demand.is_finite() && row.demand >= 0.0)
            && report.limits.values().all(|rows| rows.is_sorted_by(|one, next| one.key < next.key));
        if is_valid { Ok(report) } else { Err(InvalidReport) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(rows: impl IntoIterator<Item = (u64, f32)>) -> Vec<u8> {
        let rows = rows.into_iter().map(|(key, demand)| Row {
            key,
            demand,
            admitted: 3,
            is_exhausted: true,
            spent: 5,
        });
        Report { round: 9, limits: [(LimitId(*b"limit-id"), rows.collect())].into() }.encode()
    }

    #[test]
    fn the_format_stays_the_same() {
        let bytes = b"\x09\x01limit-id\x01\x07\0\0\0\x40\x03\x01\x05";
        assert_eq!(encoded([(7, 2.0)]), bytes);
        assert_eq!(Report::decode(&[&bytes[..], b"later"].concat()).unwrap().encode(), bytes);
    }

    #[test]
    fn nonsense_is_no_report() {
        let demands = [f32::NAN, f32::INFINITY, -1.0].map(|demand| encoded([(1, demand)]));
        let many = encoded((0..=MAX_ROWS as u64).map(|key| (key, 1.0)));
        for bytes in demands.into_iter().chain([many, encoded([(1, 1.0); 2]), Vec::new()]) {
            assert_eq!(Report::decode(&bytes), Err(InvalidReport));
        }
    }
}
