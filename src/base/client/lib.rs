//! The clients for the requests that Outrigger sends on its own behalf: one for HTTP/1.1, and one for gRPC. Requests of
//! applications go through `proxy` instead. Knows no service: the caller chooses limits, keep-alive and retries.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod connect;
pub mod grpc;
pub mod http1;
pub mod key_sets;
mod minor_version;

pub use connect::{ConnectError, Server};

use outrigger_types::sanitise_char;

/// Maximum length of a text of another program in errors and logs, in characters.
const MAX_TEXT_CHARS: usize = 200;

/// Returns the start of a text of another program, safe for logs.
pub fn excerpt(text: &str) -> String {
    text.trim().chars().take(MAX_TEXT_CHARS).map(sanitise_char).collect()
}
