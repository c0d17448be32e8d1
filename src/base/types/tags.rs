//! Tags of an endpoint: version, zone and others that routes can select by.

use std::{net::SocketAddr, sync::Arc};

/// Names with values; each name is unique. Clones share the data.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tags(Arc<[(Box<str>, Box<str>)]>);

/// Tag for the location of an endpoint: a cloud zone, a room, a rack.
pub const ZONE: &str = "zone";

/// Tag for the version of an application. Metrics, spans, logs and the status tell its values apart.
pub const VERSION_TAG: &str = "version";

/// Tag for a member's second address, of the other IP version.
pub const ALT_ADDRESS: &str = "outrigger.also_at";

/// Tags for the further addresses of a member's network interface, such as floating ones. Each has one address.
pub const ADDRESS_TAGS: [&str; 8] = [
    "outrigger.ip1",
    "outrigger.ip2",
    "outrigger.ip3",
    "outrigger.ip4",
    "outrigger.ip5",
    "outrigger.ip6",
    "outrigger.ip7",
    "outrigger.ip8",
];

/// Tag for the ports of a member on a machine whose connections are redirected, or in a mesh with Kubernetes.
pub const PORTS_TAG: &str = "outrigger.ports";
/// The word in its value after which the open ports follow.
pub const OPEN_PORTS: &str = "open";

/// Tag with which the sidecar that holds the certificate authority announces the hash of its trust bundle.
pub const TRUST_TAG: &str = "outrigger.trust";

/// Tag with which a sidecar announces why its certificate is not valid, while that is so.
pub const CERTIFICATE_TAG: &str = "outrigger.cert";

/// Tag of a disposable member. Its value is `machine` or `pod`.
pub const DISPOSABLE_TAG: &str = "outrigger.disposable";

/// Tag with the port or the address of a member's metrics, or `none`. Without it, they are at [`usual_metrics_address`].
pub const METRICS_TAG: &str = "outrigger.metrics";

/// Where the member at `gossip` has its metrics, if its ports are the default ones or all have the same offset.
pub fn usual_metrics_address(gossip: SocketAddr) -> SocketAddr {
    SocketAddr::new(gossip.ip(), gossip.port().saturating_add(15020 - 7946))
}

impl Tags {
    /// Sorts the tags by name. Of several with the same name, the last is kept.
    pub fn new(pairs: impl IntoIterator<Item = (String, String)>) -> Self {
        let mut pairs: Vec<(Box<str>, Box<str>)> =
            pairs.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        // Gossip brings them sorted.
        if !pairs.is_sorted_by(|one, next| one.0 < next.0) {
            pairs = pairs.into_iter().collect::<std::collections::BTreeMap<_, _>>().into_iter().collect();
        }
        Self(pairs.into())
    }

    /// Whether there are no tags.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over names and values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (&**name, &**value))
    }

    /// Returns the value of `name`.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.iter().find(|(key, _)| *key == name).map(|(_, value)| value)
    }

    /// Returns the value of the tag [`ZONE`].
    pub fn zone(&self) -> Option<&str> {
        self.get(ZONE)
    }

    /// Returns the value of the tag [`VERSION_TAG`].
    pub fn version(&self) -> Option<&str> {
        self.get(VERSION_TAG)
    }

    /// Whether all of `required` are present; true if `required` is empty.
    pub fn contains_all(&self, required: &Self) -> bool {
        required.iter().all(|(name, value)| self.get(name) == Some(value))
    }
}

/// `name=value`, joined by commas.
impl std::fmt::Display for Tags {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut pairs = self.iter().enumerate();
        pairs.try_for_each(|(at, (name, value))| write!(f, "{}{name}={value}", if at > 0 { "," } else { "" }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tags(pairs: &[(&str, &str)]) -> Tags {
        Tags::new(pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
    }

    #[test]
    fn contains_all_requires_every_given_tag() {
        let key = tags(&[("zone", "a"), ("version", "v2")]);
        for (required, contained) in [
            (tags(&[]), true),
            (tags(&[("version", "v2")]), true),
            (tags(&[("version", "v2"), ("zone", "a")]), true),
            (tags(&[("version", "v1")]), false),
            (tags(&[("version", "v2"), ("tier", "x")]), false),
        ] {
            assert_eq!(key.contains_all(&required), contained, "{required:?}");
        }
        assert_eq!(key.zone(), Some("a"));
    }
}
