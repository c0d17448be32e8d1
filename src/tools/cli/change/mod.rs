//! The commands that show and change shared configuration, with one file per subcommand.

mod access_change;
pub(crate) mod apply;
pub(crate) mod canary;
mod elsewhere;
mod enforcement;
pub(crate) mod intentions;
mod intentions_test;
mod json;
pub(crate) mod outcome;
pub(crate) mod policies;
mod policy_keys;
mod question;
pub(crate) mod ratelimits;
pub(crate) mod rollout;
pub(crate) mod routes;
mod rule_switch;
pub(crate) mod shared;
mod sidecars;
pub(crate) mod state;
mod steps;
mod votes;
