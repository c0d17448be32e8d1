//! Record format of the log and the snapshot: a byte for the format version, then postcard. Also the label of a log file:
//! its mesh and node, and the store and epoch of its log.

use std::io;

use openraft::EntryPayload;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::types::Entry;
use crate::{
    Command, Request, StoreId,
    backend::{Batch, Durability, StorageBackend, Table},
    protocol,
};

/// Serializes `value` as a record.
pub(super) fn encode(value: &impl Serialize) -> io::Result<Vec<u8>> {
    protocol::write_record(FORMAT, value)
}

/// Serializes an entry of the log. One with an admitted command has a format of its own, as in the files of release 0.4.
pub(super) fn encode_entry(entry: &Entry) -> io::Result<Vec<u8>> {
    let is_admitted = |command: &Command| matches!(command.request, Request::Admitted(_));
    let is_new =
        matches!(&entry.payload, EntryPayload::Normal(proposal) if proposal.0.iter().any(is_admitted));
    protocol::write_record(if is_new { ADMITTED_FORMAT } else { FORMAT }, entry)
}

/// Reads and parses the record `key` of `table`, if it exists.
///
/// # Errors
/// As for [`decode`], or if the record cannot be read.
pub(super) fn load<T: DeserializeOwned>(
    backend: &impl StorageBackend,
    table: Table,
    key: &[u8],
) -> io::Result<Option<T>> {
    backend.get(table, key)?.map(|record| decode(table, key, &record)).transpose()
}

/// Parses the record `key` of `table`.
///
/// # Errors
/// The error names the record: [`io::ErrorKind::Unsupported`] if it has the format of another release,
/// [`io::ErrorKind::InvalidData`] if it is not valid.
pub(super) fn decode<T: DeserializeOwned>(table: Table, key: &[u8], bytes: &[u8]) -> io::Result<T> {
    match bytes.split_first() {
        // Ignore additional data of later releases at the end.
        Some((&format, rest)) if format == FORMAT || (format == ADMITTED_FORMAT && table == Table::Log) => {
            postcard::from_bytes(rest).map_err(|error| damaged(table, key, &error.to_string()))
        }
        Some((other, _)) => {
            let reason = format!("format {other} is not supported; this version supports {FORMAT}");
            Err(io::Error::new(io::ErrorKind::Unsupported, damaged(table, key, &reason).to_string()))
        }
        None => Err(damaged(table, key, "empty")),
    }
}

/// Returns the error for a damaged record.
pub(super) fn damaged(table: Table, key: &[u8], reason: &str) -> io::Error {
    let key = match <[u8; 8]>::try_from(key) {
        Ok(index) if table == Table::Log => u64::from_be_bytes(index).to_string(),
        Ok(_) | Err(_) => key.escape_ascii().to_string(),
    };
    io::Error::new(io::ErrorKind::InvalidData, format!("record {key} of table {table}: {reason}"))
}

/// Copies an error: [`io::Error`] cannot be cloned.
pub(super) fn clone_error(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), error.to_string())
}

/// Format version. It changes with openraft's types and with our own, unless fields are only added at
/// the end.
const FORMAT: u8 = 1;
/// Format of entries with a [`Request::Admitted`]; otherwise the same as [`FORMAT`].
const ADMITTED_FORMAT: u8 = 2;

/// Label of a log file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    /// Name of the mesh.
    pub(crate) cluster: String,
    /// Id of the node.
    pub(crate) node: u64,
    /// Store and epoch of the log, once known.
    pub(crate) store: Option<StoreId>,
}

impl Label {
    /// Reads the label; `None` if the file has none yet. Blocks.
    pub(crate) fn read(backend: &impl StorageBackend) -> io::Result<Option<Self>> {
        load(backend, Table::Meta, LABEL)
    }

    /// Writes the label durably. Blocks.
    pub(crate) fn write(&self, backend: &impl StorageBackend) -> io::Result<()> {
        let mut batch = Batch::default();
        batch.put(Table::Meta, LABEL, encode(self)?);
        backend.apply(batch, Durability::Durable)
    }
}

const LABEL: &[u8] = b"label";
