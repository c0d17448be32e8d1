//! The leaderless tier as values: records that merge, the placement of records on servers, and one state machine per
//! server that reads, writes and repairs them. Pure: time, random numbers, messages and the disk are arguments.

pub mod clock;
mod handover;
pub mod hints;
pub mod machine;
mod merkle;
pub mod message;
mod peer;
mod read;
pub mod record;
mod recovery;
mod repair;
mod ring;
pub mod rules;
mod scan;
pub mod session;
mod table;
#[cfg(test)]
mod tests;
mod tombstone_gc;
mod write;
