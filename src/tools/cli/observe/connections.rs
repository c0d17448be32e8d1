//! Connections that are forwarded as bytes, as text: the table of `status` and `status --all`, and what `tap` says of one.

use outrigger_api::{mesh::ConnectionHop, sidecar::ConnectionCounts};
use outrigger_console::columns::{cell, format_columns, optional_cell, or_dash};

/// The first rows as a table after an empty line; empty if there are none.
pub(crate) fn connection_table(all: &[ConnectionCounts]) -> String {
    if all.is_empty() {
        return String::new();
    }
    let row = |one: &ConnectionCounts| {
        let to = cell(one.host.as_ref().unwrap_or(&one.to));
        let call = match one.direction.as_deref() {
            Some("inbound") => format!("from {}", cell(&one.from)),
            Some(_) => format!("to {to}"),
            None => format!("{} → {to}", cell(&one.from)),
        };
        let [open, total, failed, denied] =
            [one.open, one.total, one.failed, one.denied].map(|count| count.to_string());
        let [sent, received] = [one.bytes_in, one.bytes_out].map(format_bytes);
        [
            call,
            or_dash(one.port),
            open,
            total,
            failed,
            denied,
            sent,
            received,
            optional_cell(one.reason.as_ref()),
        ]
    };
    let heading = ["CONNECTIONS", "PORT", "OPEN", "NEW", "FAILED", "DENIED", "UP", "DOWN", "REASON"];
    let table = format_columns(heading, all.iter().take(MAX_ROWS).map(row));
    match all.len().saturating_sub(MAX_ROWS) {
        0 => format!("\n{table}"),
        more => format!("\n{table}... and {more} more: `outrigger top`\n"),
    }
}

/// The port and the bytes of one connection: `port 5432, 1.2KiB up, 80B down`.
pub(super) fn describe(connection: &ConnectionHop) -> String {
    let port = connection.port.map(|port| format!("port {port}, ")).unwrap_or_default();
    format!("{port}{} up, {} down", format_bytes(connection.bytes_in), format_bytes(connection.bytes_out))
}

pub(super) fn format_bytes(bytes: u64) -> String {
    let units = [(40, "TiB"), (30, "GiB"), (20, "MiB"), (10, "KiB")];
    match units.into_iter().find(|(shift, _)| bytes >> *shift > 0) {
        Some((shift, unit)) => format!("{:.1}{unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes}B"),
    }
}

/// More would push the problems off the screen.
const MAX_ROWS: usize = 12;
