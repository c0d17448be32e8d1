//! Connections that are forwarded as bytes: services with `protocol: tcp`, on listeners of their own or on the inbound
//! one. `listener::tcp` accepts them, `session` handles one connection, `relay` copies the bytes. HTTP is only
//! recognised by its first bytes (`detect`, `opening`), in order to hand the connection over or to reject it (`screen`).

pub mod client_hello;
pub mod first_line;
pub mod screen;

mod detect;
mod filter;
mod opening;
mod relay;
pub(crate) mod session;

pub(crate) use detect::{DetectedProtocol, FirstSender, clear_readiness, detect, first_sender, peek_more};
pub(crate) use filter::{HttpFilter, report};
pub(crate) use opening::{Opening, Start};
pub(crate) use relay::{Flow, RelayError, relay};
pub(crate) use session::{ConnectFailure, connect};
