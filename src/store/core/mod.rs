//! The strong tier as a value: a map that only commands of the replicated log change. Pure: each command has the time
//! that the leader read, so all replicas reach the same state.

pub mod autopilot;
pub mod bootstrap;
pub mod command;
pub mod key;
pub mod kv;
pub mod log_time;
pub mod operator_command;
pub mod outcome;
pub mod quorum_failure;
