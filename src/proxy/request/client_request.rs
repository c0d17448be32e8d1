//! A client's request on its way through the phases of this module.

use http::request::Parts;

use super::record::RequestRecord;
use crate::message::{client_body::ClientBody, headers::RequestInfo};
use outrigger_policy::route::{self, RequestView};

/// A request whose head was cleaned, before it is sent to an endpoint. Its record knows the client's connection.
pub(super) struct ClientRequest {
    pub(super) head: Parts,
    pub(super) info: RequestInfo,
    pub(super) body: ClientBody,
    pub(super) record: Box<RequestRecord>,
}

/// The host of the request, with its port if it has one.
pub(super) fn authority(info: &RequestInfo) -> &str {
    info.authority.to_str().unwrap_or_default()
}

/// The parts of the request that routes and hashes read.
pub(super) fn view<'a>(head: &'a Parts, info: &'a RequestInfo) -> RequestView<'a> {
    RequestView {
        host: route::host_without_port(authority(info)),
        path: head.uri.path(),
        query: head.uri.query(),
        method: &head.method,
        headers: &head.headers,
        upgrade: info.upgrade.as_ref().map(|upgrade| &upgrade.protocol),
    }
}
