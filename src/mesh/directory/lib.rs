//! Combines configuration and discovery into the snapshot that the data plane reads.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod build;
mod called_routes;
mod discovery;
mod failed_lookups;
mod following;
mod inputs;
mod live;
mod lookups;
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
pub use called_routes::CalledRoutes;
pub use failed_lookups::{FailedLookup, FailedLookups};
pub use inputs::{Claim, Inputs, Instances, MemberAddresses, Query, Resolved, SidecarListener};
pub use live::LiveTable;
pub use names::named_route;
pub use params::{ByNameParams, CanaryShare, DirectoryParams, InFile, LocalServiceParams, PASSTHROUGH};
pub use preview::{preview_named_route, preview_route, preview_targets};
pub use publish::{Directory, Publisher};
