//! Combines configuration and discovery into the snapshot that the data plane reads.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod build;
mod discovery;
mod failed_lookups;
mod inputs;
mod live;
mod names;
mod neighbours;
mod params;
mod preview;
mod publish;

pub mod dns;
pub(crate) mod reuse;

pub use build::{
    NO_ROUTE, build,
    demand::Demand,
    members::{DiscoveredEndpoints, Mismatch, discover_endpoints},
};
pub use failed_lookups::{FailedLookup, FailedLookups};
pub use inputs::{Inputs, Instances, SidecarListener};
pub use live::LiveTable;
pub use names::named_route;
pub use params::{ByNameParams, CanaryShare, DirectoryParams, LocalServiceParams, PASSTHROUGH};
pub use preview::preview_named_route;
pub use publish::{Directory, Publisher};
