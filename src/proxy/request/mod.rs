//! One HTTP request, from its head to the end of its response. `handle` has the phases in order.

pub(super) mod ambiguous_path;
mod attempt_outcome;
pub(super) mod authorize;
mod called_port;
pub(super) mod canary;
mod client_request;
pub(super) mod connect;
pub(super) mod direct_response;
pub(super) mod discovery;
pub(super) mod ext_authz;
mod field_copy;
pub(super) mod forward;
pub(super) mod forwarded;
pub(super) mod handle;
pub(super) mod idempotency;
pub(super) mod jwt;
pub(super) mod limits;
pub(super) mod mirror;
mod permit;
pub(super) mod probe;
pub(super) mod record;
pub(super) mod rejection;
pub(super) mod reply;
pub(super) mod response_body;
pub(super) mod retry;
pub(super) mod tunnel;
mod upgrade;
