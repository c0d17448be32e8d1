//! The record of trust: the roots, servers, bans and operators of a mesh, signed by a server and passed on by every member (ADR 0080).
//! `core` has the decisions as pure code. When to exchange the record, and with whom, is up to the callers.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

pub mod core;
mod exchange;
mod gossip_keys;
mod handle;
mod lineage;
mod signed;
#[cfg(test)]
mod tests;

pub use self::{
    exchange::{ExchangeError, Message},
    gossip_keys::GossipKeys,
    handle::{Held, Roots, Standing, Trust, both_clocks},
    lineage::Lineage,
    signed::{Signed, read_file, write_file},
};
