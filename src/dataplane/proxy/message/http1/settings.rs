//! The settings of an HTTP/1 connection.

use outrigger_snapshot::listeners::{ListenersParams, message::HeaderCase};

/// Properties of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settings {
    /// Maximum number of fields in the head of a client's request.
    pub(crate) max_headers: usize,
    pub(crate) header_case: HeaderCase,
}

impl From<&ListenersParams> for Settings {
    fn from(params: &ListenersParams) -> Self {
        Self { max_headers: params.max_headers as usize, header_case: params.header_case }
    }
}
