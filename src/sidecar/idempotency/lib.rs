//! Decides which requests with an `Idempotency-Key` run. The first one writes a record into the store, visible to all
//! sidecars of the service. Its response is added to the record, and is replayed for repeated requests of the same user.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod claim;
pub mod credentials;
pub mod flat;
pub mod guard;
pub mod names;
pub mod record;
mod store_driver;
#[cfg(test)]
mod tests;
pub mod versions;

pub use store_driver::ClaimManager;
