//! HTTP/1 on both sides of the proxy: reads and writes heads and bodies, one message after the other. Each connection is
//! polled by the task that needs it, without a task or a channel of its own.
//!
//! [`server::serve`] gets the data of clients from the framing guard, which has rejected everything ambiguous.
//! [`client::Client`] is a connection to an endpoint and tolerates what old applications send (RFC 9112 §2.2, §5).

mod body;
pub(crate) mod client;
mod decoder;
mod encoder;
mod error;
mod names;
mod request_head;
mod response_head;
pub(crate) mod server;
mod wire;
mod write_buffer;

pub(crate) use body::IncomingBody;
pub(crate) use error::ClientError;
pub(crate) use names::HeaderWriter;
