//! The decisions of the store, and its parameters. Pure: each command of the strong tier has the time that the leader
//! read, so all replicas reach the same state. `quorum` is the leaderless tier.

pub mod area;
pub mod autopilot;
pub mod bootstrap;
pub mod command;
pub mod grants;
pub mod key;
pub mod keyspaces;
pub mod kv;
pub mod log_time;
pub mod operator_command;
pub mod outcome;
pub mod params;
pub mod quorum;
pub mod quorum_failure;
pub mod quota;
pub mod rollback;
pub mod stamps;
pub mod usage;
