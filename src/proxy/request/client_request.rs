//! A client's request on its way through the phases of this module.

use http::request::Parts;

use super::record::RequestRecord;
use crate::proxy::message::{client_body::ClientBody, headers::RequestInfo};

/// A request whose head was cleaned, before it is sent to an endpoint. Its record knows the client's connection.
pub(super) struct ClientRequest {
    pub(super) head: Parts,
    pub(super) info: RequestInfo,
    pub(super) body: ClientBody,
    pub(super) record: Box<RequestRecord>,
}
