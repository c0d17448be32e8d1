//! HTTP/1 on both sides of the proxy, one message after the other, on hyper (ADR 0045). hyper gets its bytes from a guard,
//! which has rejected everything ambiguous, and which writes what hyper cannot: interim responses, and trailers that were
//! not announced. A connection is polled by the task that needs it.

mod client;
mod error;
mod incoming;
mod outgoing;
mod server;
mod settings;
pub mod transcript;
mod wakers;

pub(crate) use client::{Client, OwnField};
pub(crate) use error::{ClientError, ServeError};
pub(crate) use incoming::IncomingBody;
pub(crate) use server::serve;
pub(crate) use settings::Settings;

#[cfg(test)]
mod tests;
