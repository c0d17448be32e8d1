//! Combines configuration and discovery into the snapshot that the data plane reads.

mod build;
mod discovery;
mod driver;
mod failed_lookups;
mod live;
mod params;

pub mod dns;

pub use build::{
    Inputs, build,
    members::{DiscoveredEndpoints, Instances, Mismatch, discover_endpoints},
};
pub use driver::{Directory, Publisher};
pub use failed_lookups::{FailedLookup, FailedLookups};
pub use live::LiveTable;
pub use params::{CanaryShare, DirectoryParams, LocalServiceParams};
