//! What unit, simulation and process tests share: visible skips, seeds, the lock for clusters, free addresses and a
//! frozen clock. Only a dev-dependency; it knows nothing of the product.

mod address;
mod cluster;
mod frozen_clock;
mod needs;
mod seeds;

use std::time::Duration;

pub use address::free_address;
pub use cluster::take_cluster_slot;
pub use frozen_clock::FrozenClock;
pub use needs::{Need, has, has_if};
pub use seeds::{for_each_seed, seeds};

/// Time limit for operations that normally take milliseconds. Only a broken program reaches it.
pub const LIMIT: Duration = Duration::from_secs(30);
