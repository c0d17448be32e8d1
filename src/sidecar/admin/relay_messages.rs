//! What `relay.rs` and `relayed.rs` send each other, in JSON that other releases read: add fields only with defaults.

use data_encoding::BASE64;
use http::{
    Request,
    header::{AUTHORIZATION, IF_MATCH},
};
use http_body_util::BodyExt as _;
use serde::{Deserialize, Serialize};

use super::{
    body::Body,
    caller::Caller,
    changes::RelayingMember,
    response::{AdminResponse, Author, Detail},
};
use outrigger_store_core::key::Revision;
use outrigger_types::{IDEMPOTENCY_KEY, operator::SIGNATURE_SCHEME};

/// What a member asks a server.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Question {
    /// The answer is a ticket; none if the server knows no operator.
    Ticket,
    /// The answer is an [`Answer`].
    Request(Box<Relayed>),
}

/// A signed request. It may hold secrets, and so has no `Debug`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Relayed {
    /// The ticket of the server, which ends with its ID.
    #[serde(skip)]
    pub(super) ticket: String,
    pub(super) signature: String,
    pub(super) method: String,
    pub(super) target: String,
    pub(super) idempotency_key: Option<String>,
    pub(super) if_match: Option<String>,
    /// In base64.
    pub(super) body: String,
    /// The local user or the address of the command, on the word of the member.
    pub(super) user: String,
}

/// The response of the server.
#[derive(Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(super) status: u16,
    pub(super) body: String,
    pub(super) detail: Option<String>,
    pub(super) author: Option<String>,
    /// The revision of the shared configuration on the server, if that has changed meanwhile.
    pub(super) applied: Option<u64>,
}

impl Relayed {
    /// The request as the command has sent it, and its caller.
    pub(super) fn into_request(self, member: RelayingMember) -> Option<(Caller, Request<Body>)> {
        let mut request =
            Request::builder().method(&*self.method).uri(self.target).header("host", "localhost");
        request = request
            .header("x-outrigger", "1")
            .header(AUTHORIZATION, format!("{SIGNATURE_SCHEME} {}", self.signature));
        if let Some(key) = self.idempotency_key {
            request = request.header(IDEMPOTENCY_KEY, key);
        }
        if let Some(revision) = self.if_match {
            request = request.header(IF_MATCH, revision);
        }
        let body = Body::Read(BASE64.decode(self.body.as_bytes()).ok()?.into());
        Some((Caller::Member { member, user: self.user.into() }, request.body(body).ok()?))
    }
}

impl Answer {
    pub(super) async fn of(response: AdminResponse, applied: Option<Revision>) -> Self {
        let (head, body) = response.into_parts();
        let Ok(body) = body.collect().await;
        Self {
            status: head.status.as_u16(),
            body: String::from_utf8_lossy(&body.to_bytes()).into_owned(),
            detail: head.extensions.get::<Detail>().map(|detail| detail.0.clone()),
            author: head.extensions.get::<Author>().map(|author| author.0.clone()),
            applied: applied.map(|revision| revision.0),
        }
    }
}
