//! The name of a header field, as far as it takes to tell whether it names a caller. Pure.

/// The fields in which the sidecar names the caller.
const IDENTITY_FIELDS: [&[u8]; 2] = [b"x-outrigger-source", b"x-forwarded-client-cert"];
/// Length of the longer one.
const MAX_LEN: usize = IDENTITY_FIELDS[1].len();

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
