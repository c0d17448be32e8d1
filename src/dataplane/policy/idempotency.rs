//! Settings for requests with an `Idempotency-Key`, which must not run twice.

use std::time::Duration;

use http::HeaderName;

/// Idempotency settings of a route, or of a sidecar's application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IdempotencyParams {
    /// How long a response and its key are kept.
    pub ttl: Duration,
    /// How long a repeated request waits for the response to the first one.
    pub wait: Duration,
    /// Maximum body size of a stored response, in bytes.
    pub max_response: usize,
    /// Whether POST and PATCH requests without a key are rejected.
    pub required: bool,
    /// Handling of a repeated request if it is unknown whether the first one ran.
    pub unknown: WhenUnknown,
    /// Handling of requests while the store is unavailable.
    pub without_store: WithoutStore,
    /// Who shares a key.
    pub scope: KeyScope,
    /// What identifies a user; if it is empty, or a request has none of them, the usual headers and cookies do.
    pub credentials: Vec<Credential>,
    /// Handling of a key that was used with other credentials, with [`KeyScope::User`].
    pub other_credentials: OtherCredentials,
}

/// Who shares a key, and so gets the same response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyScope {
    /// The requests of one user through one calling service.
    User,
    /// All requests of one calling service.
    Caller,
    /// All requests to the service.
    Service,
}

/// A part of a request that identifies its user.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Credential {
    /// The header of this name.
    Header(HeaderName),
    /// The cookie of this name.
    Cookie(String),
}

/// Handling of a key that was used with other credentials. An opaque token does not tell whether it belongs to another
/// user or was refreshed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OtherCredentials {
    /// Run the request as that of another user.
    Run,
    /// Reject it if it is the same request, and the credentials do not name another user. Otherwise run it.
    RefuseRepetition,
    /// Reject it.
    Refuse,
}

/// Handling of a repeated request if it is unknown whether the first one ran.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WhenUnknown {
    /// Reject it: no request runs twice.
    Refuse,
    /// Run it: a request may run twice.
    Run,
}

/// Handling of requests while the store is unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WithoutStore {
    /// Reject them.
    Refuse,
    /// Run them as if they had no key.
    Run,
}
