//! HTTP messages, for all other layers: heads, bodies, framing, timeouts, errors.

pub mod framing;
pub mod path;

pub(super) mod abandoned;
mod arena;
pub(super) mod body;
pub(super) mod body_guard;
pub(super) mod client_body;
pub(super) mod date;
pub(super) mod deadline;
pub(super) mod error;
pub(super) mod expectation;
pub(super) mod headers;
pub(super) mod hints;
mod host;
pub(super) mod http1;
pub(super) mod http2;
pub(super) mod http2_request;
pub(super) mod incoming;
pub(super) mod interim;
pub(super) mod lifeline;
mod names;
pub(super) mod spelling;
pub(super) mod stall_watchdog;
pub(super) mod upgrade;
pub(super) mod waker;
