//! Routes.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{EntryDestination, ListStatus, ListedEntry};
use crate::Document;

/// The routes of a sidecar.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RouteList {
    /// Routes in the order of evaluation.
    pub items: Vec<RouteItem>,
    /// Shared routes for other sidecars.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub elsewhere: Option<Vec<RouteElsewhere>>,
    /// Revision and rejected entries.
    #[serde(flatten)]
    pub status: Option<ListStatus>,
}

impl Document for RouteList {
    const KIND: Option<&'static str> = Some("RouteList");
}

/// A route in force.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RouteItem {
    /// Name and origin.
    #[serde(flatten)]
    pub entry: ListedEntry,
    /// Hosts that it matches.
    pub host: String,
    /// Paths that it matches.
    pub path: String,
    /// Its other conditions.
    pub conditions: String,
    /// What it does with a request.
    pub action: RouteItemAction,
    /// Its faults and mirrors, in words, such as `delay 7s for 10%`.
    pub side_effects: Vec<String>,
    /// Timeout of a request.
    pub timeout_seconds: Option<f64>,
    /// Requests that it has matched at this sidecar. `/v1/mesh/traffic?by=route` has those of the whole mesh.
    pub hits: u64,
}

/// What a route does; one of the fields is present.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RouteItemAction {
    /// Forwards to these targets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub forward: Option<Vec<RouteTarget>>,
    /// Redirects with this status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect: Option<u16>,
    /// Responds with this status.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub direct_response: Option<u16>,
}

/// A target of a route.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RouteTarget {
    /// Name of the service.
    pub service: String,
    /// Weight relative to the other targets.
    pub weight: u32,
    /// Tags that select instances; missing for all instances.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub subset: BTreeMap<String, String>,
}

/// A shared route for other sidecars.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct RouteElsewhere {
    /// Name and origin.
    #[serde(flatten)]
    pub entry: ListedEntry,
    /// The services that it names.
    #[serde(flatten)]
    pub destination: EntryDestination,
}
