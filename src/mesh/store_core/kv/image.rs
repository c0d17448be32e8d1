//! Serialized image of the state: a format version, the state, and a checksum of both. Storage of images is not part of
//! this file.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh64::xxh64;

use super::{
    super::{
        key::{Key, LeaseId, OpId, Revision},
        outcome::{Change, Versioned},
        usage::Usage,
    },
    Kv, Limits,
    history::{History, MeshHistory},
    leases::{LeaseRecord, Leases},
    response_cache::{ResponseCache, StoredResult},
    size,
    transact::REVISION_BITS,
};

/// Bytes are not a valid image of the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImageError {
    /// The image is truncated.
    #[error("the image of the store is truncated")]
    Truncated,
    /// The image was written by another version of this program.
    #[error("the image of the store has format {0}; this version supports {FORMAT}")]
    Format(u8),
    /// The checksum does not match.
    #[error("the checksum of the image of the store does not match")]
    Checksum,
    /// The checksum matches, but the content is inconsistent.
    #[error("the image of the store is inconsistent")]
    Inconsistent,
}

/// The serialized content, in this order. Derived data is not included. Writing borrows the state, reading returns an
/// owned one.
#[derive(Serialize, Deserialize)]
struct Image<Keys, Leases, Answers, Changes> {
    revision: Revision,
    at_ms: u64,
    keys: Keys,
    leases: Leases,
    answers: Answers,
    forgotten: Revision,
    changes: Changes,
}

type DecodedImage = Image<
    BTreeMap<Key, Versioned>,
    BTreeMap<LeaseId, LeaseRecord>,
    Vec<(u64, OpId, StoredResult)>,
    VecDeque<Change>,
>;

impl Kv {
    /// Serializes the whole state. Equal states give equal bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let image = Image {
            revision: self.revision,
            at_ms: self.at_ms,
            keys: &self.keys,
            leases: self.leases.records(),
            answers: self.responses.iter().collect::<Vec<_>>(),
            forgotten: self.history.compacted,
            changes: &self.history.changes,
        };
        // Writing to memory does not fail. If it did, the bytes would be detected as damaged.
        let mut bytes = postcard::to_vec(&(FORMAT, &image)).unwrap_or_default();
        let checksum = xxh64(&bytes, 0);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        bytes
    }

    /// Restores the state from `bytes`. Values are copied.
    ///
    /// # Errors
    /// If they are not an image made by [`Kv::to_bytes`]. Invalid bytes never cause a panic or an allocation much
    /// larger than themselves.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, ImageError> {
        let (content, checksum) = bytes.split_last_chunk().ok_or(ImageError::Truncated)?;
        let (format, body) = content.split_first().ok_or(ImageError::Truncated)?;
        if *format != FORMAT {
            return Err(ImageError::Format(*format));
        }
        if xxh64(content, 0) != u64::from_le_bytes(*checksum) {
            return Err(ImageError::Checksum);
        }
        match postcard::take_from_bytes::<DecodedImage>(body) {
            Ok((image, [])) => image.into_kv().ok_or(ImageError::Inconsistent),
            Ok(_) | Err(_) => Err(ImageError::Inconsistent),
        }
    }
}

impl DecodedImage {
    /// Returns the state with its derived data; `None` if it is inconsistent.
    fn into_kv(self) -> Option<Kv> {
        let revision = self.revision;
        let mut leases = Leases::default();
        for (lease, terms) in self.leases {
            leases.restore(lease, terms, BTreeSet::new());
        }
        let (mut bytes, mut usage) = (0, Usage::default());
        for (key, entry) in &self.keys {
            bytes += size(key, entry);
            usage.count(key, None, Some(&entry.value));
            let is_bound = entry.lease.is_none_or(|lease| leases.bind(lease, key.clone()));
            if !is_bound || entry.created > entry.modified || entry.modified > revision {
                return None;
            }
        }
        let mut responses = ResponseCache::default();
        for (at_ms, op, stored) in self.answers {
            if !stored.is_readable() || at_ms > self.at_ms || !responses.restore(op, at_ms, stored) {
                return None;
            }
        }
        if revision.0 >> REVISION_BITS != 0 {
            return None;
        }
        let history = History::restore(self.forgotten, revision, self.changes)?;
        let (limits, mesh_history) = (Limits::default(), MeshHistory::of(&history));
        let mut kv = Kv {
            revision,
            at_ms: self.at_ms,
            keys: self.keys,
            bytes,
            limits,
            leases,
            responses,
            history,
            mesh_history,
            usage,
        };
        kv.read_limits();
        Some(kv)
    }
}

/// The first byte. It changes with each change of the format.
const FORMAT: u8 = 1;
