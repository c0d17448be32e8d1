//! The framing guard between the client's socket and the codec: detects the protocol, strictly validates every HTTP/1
//! head and chunk before the codec sees it, and applies the timeouts of a connection.
//!
//! Per connection: create a [`ConnState`], wrap the socket in a [`GuardedIo`], call [`GuardedIo::detect`], then let
//! the codec serve the guard. Per request: call [`ConnState::begin_request`], and if [`ActiveRequest::reject`] returns a
//! rejection, reply with its status. The worker's sweeper calls [`ConnState::sweep`] on every connection. When the
//! codec has finished, take the guard back and call either [`GuardedIo::start_tunnel`] or [`GuardedIo::close`].
//!
//! Connections to endpoints have a guard, too, which checks the heads of responses: `EndpointIo`.

mod chunked;
mod detect;
mod endpoint;
mod extensions;
mod frames;
mod guard;
mod head;
mod inserts;
mod kernel_queues;
mod linger;
mod read;
mod reject;
mod rejected_head;
mod response;
mod scan;
mod state;
mod target;

pub(crate) use chunked::FORBIDDEN_TRAILERS;
pub use chunked::{ChunkScanner, MAX_EXTENSION_BYTES, MAX_TRAILER_BYTES, MAX_TRAILERS, Progress};
pub use detect::{H2_PREFACE, Sniff, sniff};
pub(crate) use endpoint::{EndpointIo, EndpointState, SwitchedIo};
#[cfg(test)]
pub(crate) use extensions::MAX_CHUNK_LINE;
pub(crate) use frames::{Cursor, DATA, FLAG_END_STREAM, HEADER_LEN, HEADERS, SETTINGS, WINDOW_UPDATE};
pub use frames::{Flood, FloodDetector, Role};
pub use guard::{Detected, GuardedIo};
pub use head::{BodyFraming, HeadLimits, HeadParser, REJECT_METHOD, RequestFraming, validate_head};
pub(crate) use head::{check_expect, content_length};
pub(crate) use inserts::Inserts;
pub(crate) use kernel_queues::{limit_unread, limit_unsent};
pub use linger::Linger;
pub use reject::{Reject, RejectReason};
pub use rejected_head::RejectedHead;
pub(crate) use response::{MAX_RESPONSE_FIELDS, MAX_RESPONSE_HEAD, announced_length};
pub use scan::{RequestScanner, Rest, Scan};
pub(crate) use state::Work;
pub use state::{ActiveRequest, CoarseClock, ConnState, Expired, Phase, TimeLimits};
pub(crate) use target::{Escaping, check_path_and_query, decimal, escape, valid_authority};
