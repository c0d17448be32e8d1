//! The contract of the admin API, for the server and for the command line.

pub mod params;

use std::time::SystemTime;

/// Version of the JSON documents.
pub const API: &str = "v1";

/// Formats a time as in the documents: RFC 3339, to the second.
pub fn rfc3339(time: SystemTime) -> String {
    humantime::format_rfc3339_seconds(time).to_string()
}
