//! Turns a token into the `Authorization` of one request. An operator's token signs the request, and is sent only if the user
//! asks for that (ADR 0092). No answer of a sidecar changes this, since the sidecar may be the attacker.

use std::{path::PathBuf, time::Duration};

use super::{
    AdminAddress, AdminError, MAX_RESPONSE,
    exchange::{AdminRequest, Authorization, exchange},
};
use outrigger_rt::clock;
use outrigger_types::{
    OperatorKey,
    operator::{CHALLENGE, Challenge, RequestContent, SIGNATURE_SCHEME, SignedRequest},
};

/// A token, and where it is from.
pub(super) struct Token {
    pub(super) text: String,
    pub(super) file: PathBuf,
    /// Whether the user has named the file.
    pub(super) is_named: bool,
}

/// Authorizes the attempts at one request.
pub(super) struct Authorizer<'a> {
    pub(super) addr: &'a AdminAddress,
    pub(super) request: &'a AdminRequest<'a>,
    pub(super) timeout: Duration,
    /// Whether the user has allowed to send an operator's token.
    pub(super) sends_token: bool,
    /// The first challenge. All attempts have its server's ticket, so that the server carries out one of them at most.
    pub(super) first: Option<Challenge>,
}

impl Authorizer<'_> {
    /// # Errors
    /// [`AdminError::Unsigned`] if the sidecar takes no signatures, and those of a request.
    pub(super) fn authorize<'t>(&mut self, token: &'t Token) -> Result<Authorization<'t>, AdminError> {
        let Token { text, file, is_named } = token;
        // An `admin.token` may look like an operator's. The sidecar then takes a signature with it, too.
        let value = if self.sends_token || OperatorKey::from_token(text).is_none() {
            format!("Bearer {text}")
        } else {
            format!("{SIGNATURE_SCHEME} {}", self.sign(text)?)
        };
        Ok(Authorization { value, file, is_named: *is_named })
    }

    fn sign(&mut self, token: &str) -> Result<String, AdminError> {
        let AdminRequest { method, path, body, idempotency_key, .. } = self.request;
        let unsigned = || AdminError::Unsigned(self.addr.to_string());
        let next = format!("{method} {}", path.split('?').next().unwrap_or_default());
        let response = exchange(
            self.addr,
            &AdminRequest::probe(Some(&next)),
            None,
            clock::now().after(self.timeout),
            MAX_RESPONSE,
        )?;
        // A listener without a free connection has not read the request.
        if response.status() == 503 && response.body().is_empty() {
            return Err(AdminError::Rejected(503, "it has too many connections".to_owned()));
        }
        let offered =
            response.headers().get(CHALLENGE).and_then(|value| Challenge::parse(value.to_str().ok()?));
        let mut challenge = offered.ok_or_else(unsigned)?;
        challenge.server_ticket = self.first.get_or_insert_with(|| challenge.clone()).server_ticket.clone();
        let content = RequestContent {
            idempotency_key: idempotency_key.unwrap_or_default().as_bytes(),
            if_match: b"",
            body: body.as_bytes(),
        };
        SignedRequest::sign(token, &challenge, (self.addr.host(), method, path), content, clock::wall_ms())
            .ok_or_else(unsigned)
    }
}
