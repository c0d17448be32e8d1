//! Combines configuration and discovery into the snapshot that the data plane reads.

mod build;
mod discovery;
mod failed_lookups;
mod inputs;
mod live;
mod params;
mod publish;

pub mod dns;
pub(super) mod reuse;

pub use build::{
    build,
    members::{DiscoveredEndpoints, Mismatch, discover_endpoints},
};
pub use failed_lookups::{FailedLookup, FailedLookups};
pub use inputs::{Inputs, Instances};
pub use live::LiveTable;
pub use params::{CanaryShare, DirectoryParams, LocalServiceParams};
pub use publish::{Directory, Publisher};
