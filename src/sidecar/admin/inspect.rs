//! The paths that ask other members and change nothing. This crate authenticates their requests; `diagnostics` answers them.

use bytes::Bytes;
use http::Request;

use crate::{
    Problem,
    body::{Body, read_body},
    query::{Query, percent_decode},
};
use outrigger_types::Credential;

/// An authenticated request.
pub struct InspectRequest {
    /// Its path.
    pub path: InspectPath,
    /// The part of the path that names an object, decoded; empty if there is none.
    pub name: String,
    /// Its parameters.
    pub query: Query,
    /// Its body.
    pub body: Bytes,
    /// The client's credential, if it is or may be an operator's.
    pub token: Option<Credential>,
}

/// A path that asks other members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InspectPath {
    /// What happens in the mesh.
    Observe(View),
    /// What would happen to a request.
    Explain,
    /// Who may call whom.
    Access,
}

/// A view of what happens in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// Problems and their causes.
    Status,
    /// Rates, failures and latencies.
    Traffic,
    /// Live requests.
    Tap,
    /// The latest failed and slow requests.
    Requests,
    /// The hops of one request.
    Request,
}

pub(super) async fn read(
    path: InspectPath,
    name: &str,
    token: Option<Credential>,
    request: Request<Body>,
) -> Result<InspectRequest, Problem> {
    let name =
        percent_decode(name).ok_or_else(|| Problem::bad_request("the path is not percent-encoded UTF-8"))?;
    let query = Query::parse(request.uri().query())?;
    let body = read_body(request).await?;
    Ok(InspectRequest { path, name, query, body, token })
}
