//! Translates objects of Kubernetes into shared entries: routes of the Gateway API whose parent is a Service (GEP-1294), and
//! ConfigMaps with rules. Pure: the rest of the crate reads the objects, applies the entries and writes the statuses.
//!
//! `routes` collects the routes of each Service. `parent`, `matches` and `action` translate the parts of one route, which
//! `spec` describes, and `status` reports the result. `rules` reads ConfigMaps.

mod action;
mod entry;
mod matches;
mod object;
mod parent;
mod routes;
mod rules;
mod spec;
mod status;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub(crate) use entry::{QUOTA_EXCEEDED, is_about_quota};
pub(crate) use routes::translate_after;
pub use routes::{Translation, translate};
pub(crate) use rules::rules_after;
pub use rules::{Rules, rules};

/// Keys of the store with their texts, as `outrigger apply` sends them.
pub type Entries = BTreeMap<String, String>;

/// The Services of the cluster by namespace and name, without those of the type `ExternalName`.
pub type Services = BTreeMap<(String, String), Service>;

/// What routes need to know of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Whether it has no ClusterIP.
    pub is_headless: bool,
    /// Whether the sidecars do not know it, because its namespace has too many.
    pub is_beyond_share: bool,
    /// Its TCP ports.
    pub ports: Vec<Port>,
}

/// A port of a [`Service`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Port {
    /// Its name; may be empty.
    pub name: String,
    /// Its number at the ClusterIP.
    pub number: u16,
    /// Whether `appProtocol` says that it does not carry plaintext HTTP.
    pub is_opaque: bool,
}

/// Continues a message that begins with a Service which [is beyond the share](Service::is_beyond_share).
const BEYOND_SHARE: &str =
    "is not in the mesh, because it is beyond the share of its namespace; see its events";
/// `controllerName` in the status of a route.
pub const CONTROLLER: &str = "outrigger.dev/mesh";
/// The label of ConfigMaps with shared entries.
pub const RULES_LABEL: &str = "outrigger.dev/rules";
/// Begins the name of every owner of entries that this module returns.
pub const OWNER_PREFIX: &str = "kubernetes/";
/// Begins the owner of the routes of a Service; `NAMESPACE/NAME` follows. For those of a consumer, the namespace of the routes
/// and `/NAME.NAMESPACE` of the Service follow.
pub const ROUTE_OWNERS: &str = "kubernetes/routes/";
/// Begins the owner of the entries of a ConfigMap; `NAMESPACE/NAME` follows.
pub const RULE_OWNERS: &str = "kubernetes/rules/";
