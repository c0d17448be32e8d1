//! The name of a header field, as far as it takes to tell whether it names a caller, and the harmless name that it gets then. Pure.

use std::borrow::Cow;

/// The fields in which the sidecar names the caller.
const IDENTITY_FIELDS: [&[u8]; 2] = [b"x-outrigger-source", b"x-forwarded-client-cert"];
/// Length of the longer one.
const MAX_LEN: usize = IDENTITY_FIELDS[1].len();
/// What [`Rename::Append`] adds.
const SUFFIX: &[u8] = b"-untrusted";

/// A change at the end of a name. Its start may have been forwarded already.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rename {
    /// For HTTP/1, where only the byte after a name shows its end: [`SUFFIX`] goes before that byte.
    Append,
    /// For HTTP/2, where the lengths of frames and of the entries in the table of HPACK must stay: the new last byte.
    Replace(u8),
}

/// In lower case, and with `-` for all but letters and digits, as in `outrigger_policy::authz::is_header_alias`.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Name {
    bytes: [u8; MAX_LEN],
    /// Includes what does not fit.
    length: usize,
}

impl Name {
    pub(super) fn push(&mut self, byte: u8) {
        if let Some(slot) = self.bytes.get_mut(self.length) {
            *slot = if byte.is_ascii_alphanumeric() { byte.to_ascii_lowercase() } else { b'-' };
        }
        self.length = self.length.saturating_add(1);
    }

    /// `None` once it is too long to name a caller.
    pub(super) fn bytes(&self) -> Option<&[u8]> {
        self.bytes.get(..self.length)
    }

    pub(super) fn names_caller(&self) -> bool {
        self.bytes().is_some_and(|name| IDENTITY_FIELDS.contains(&name))
    }
}

/// Returns `bytes` with the `renames`, which are sorted by their positions.
pub(super) fn apply<'a>(bytes: &'a [u8], renames: &[(usize, Rename)]) -> Cow<'a, [u8]> {
    if renames.is_empty() {
        return Cow::Borrowed(bytes);
    }
    let (mut renamed, mut copied) = (Vec::with_capacity(bytes.len() + renames.len() * SUFFIX.len()), 0);
    for &(position, rename) in renames {
        renamed.extend_from_slice(&bytes[copied..position]);
        match rename {
            Rename::Append => renamed.extend(SUFFIX.iter().chain([&bytes[position]])),
            Rename::Replace(byte) => renamed.push(byte),
        }
        copied = position + 1;
    }
    renamed.extend_from_slice(&bytes[copied..]);
    Cow::Owned(renamed)
}
