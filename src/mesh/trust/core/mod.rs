//! The decisions about trust, as pure code. The time is an argument, and signatures are checked by the caller.

pub mod keys;
pub mod meetings;
pub mod operators;
pub mod record;
#[cfg(test)]
mod simulation;
pub mod update;
pub mod versions;
