//! Facts that a member publishes about itself. Other members cannot change them, so there are no conflicts.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer, de::Error as _};

use outrigger_types::{
    ADDRESS_TAGS, ALT_ADDRESS, DISPOSABLE_TAG, FEATURES, KEYS_OF_0_6, OPEN_PORTS, PORTS_TAG, RELEASE_0_7,
    TRUST_TAG, Tags,
};

/// Maximum length of a node name, a service name, and the name or value of a tag, in bytes.
pub const MAX_NAME: usize = 64;
/// Maximum number of tags of a member.
pub const MAX_TAGS: usize = 16;
/// Maximum number of keys in a member's keyring.
pub const MAX_KEYS: usize = 8;

/// The facts of one member. Each change is sent to all members, with the next sequence number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Facts {
    /// Name of the node, unique in the mesh. `[a-zA-Z0-9._-]{1,64}`.
    #[serde(serialize_with = "text", deserialize_with = "name")]
    pub node: Arc<str>,
    /// Name of the service, which is also the service in the member's certificate. `[a-zA-Z0-9._-]{1,64}`.
    #[serde(serialize_with = "text", deserialize_with = "name")]
    pub service: Arc<str>,
    /// Address of the sidecar's inbound listener for other members; `None` if it takes no requests.
    #[serde(deserialize_with = "endpoint")]
    pub endpoint: Option<SocketAddr>,
    /// Protocol of the application.
    pub speaks: AppProtocol,
    /// Whether `endpoint` requires mutual TLS.
    pub secured: bool,
    /// Load balancing weight among the endpoints of the service, 1 to 1000.
    #[serde(deserialize_with = "weight")]
    pub weight: u16,
    /// Tags, such as `zone` and `version`.
    #[serde(serialize_with = "pairs", deserialize_with = "tags")]
    pub tags: Tags,
    /// Result of the sidecar's health check of its application.
    pub health: Health,
    /// The member is shutting down: it finishes its requests and should get no new ones.
    pub is_draining: bool,
    /// Number of requests in progress as a power of two: 0 for none, else 1 + ⌊log₂⌋. Published periodically, not with
    /// each change.
    pub load: u8,
    /// Version of Outrigger.
    #[serde(serialize_with = "text", deserialize_with = "name")]
    pub version: Arc<str>,
    /// Its role in the store of the mesh, if any.
    #[serde(deserialize_with = "store")]
    pub store: Option<StoreRole>,
    /// IDs of its gossip keys; the first one encrypts.
    #[serde(deserialize_with = "keys")]
    pub keys: Vec<u32>,
}

impl Facts {
    /// Whether the member says that it serves the store or the certificate authority.
    pub fn is_server(&self) -> bool {
        self.store.is_some_and(|role| role.is_server) || self.tags.get(TRUST_TAG).is_some()
    }

    /// Whether it says that nobody should expect it back once it is gone. A server is always expected.
    pub fn is_disposable(&self) -> bool {
        self.tags.get(DISPOSABLE_TAG).is_some() && !self.is_server()
    }

    /// Whether it says that all its ports are captured, and need mutual TLS.
    pub fn is_strict(&self) -> bool {
        self.secured && self.tags.get(PORTS_TAG).is_some_and(|ports| ports.starts_with("all "))
    }

    /// The exceptions from that.
    pub fn open_ports(&self) -> impl Iterator<Item = u16> {
        let words = self.tags.get(PORTS_TAG).into_iter().flat_map(|ports| ports.split(' '));
        words.skip_while(|word| *word != OPEN_PORTS).filter_map(|port| port.parse().ok())
    }

    /// The IP addresses in its tags.
    pub fn further_addresses(&self) -> impl Iterator<Item = IpAddr> {
        let tags = self.tags.iter().filter(|(name, _)| *name == ALT_ADDRESS || ADDRESS_TAGS.contains(name));
        tags.filter_map(|(_, value)| value.parse().ok())
    }

    /// Whether it runs release 0.6 or a later one.
    pub fn knows_release_0_6(&self) -> bool {
        self.tags.get(FEATURES).is_some_and(|all| all.split(' ').any(|one| one == KEYS_OF_0_6))
    }

    /// Whether it runs release 0.7 or a later one.
    pub fn knows_release_0_7(&self) -> bool {
        self.tags.get(FEATURES).is_some_and(|all| all.split(' ').any(|feature| feature == RELEASE_0_7))
    }

    /// Checks that the member's release can share a mesh with this one.
    ///
    /// # Errors
    /// What the operator has to do. Both sides log this text, so it names the node.
    pub(crate) fn check_release(&self) -> Result<(), String> {
        // By the version, because releases 0.4 and 0.5 announce the same features. Release 0.3 calls itself 0.2.0.
        let (release, remedy) = match self.version.get(..4) {
            Some("0.1." | "0.2." | "0.3.") => ("0.3 or earlier", "0.4 on it first, and then 0.5"),
            Some("0.4.") => ("0.4", "0.5 on it first"),
            _ => return Ok(()),
        };
        Err(format!(
            "`{}` runs release {release}, which cannot share a mesh with release 0.6: install release {remedy}",
            self.node
        ))
    }
}

/// Role of a member in the store of the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreRole {
    /// RPC address of the member.
    pub address: SocketAddr,
    /// Whether it can become a voter.
    pub is_server: bool,
    /// ID of the store that it belongs to; `None` until it has found one.
    pub founded: Option<u64>,
    /// Hash of the configured quorum keyspaces: equal on all members with the same configuration.
    pub keyspaces: u32,
}

impl StoreRole {
    /// How often its store was restored or recovered: the last 16 bits of the ID (ADR 0028).
    pub fn epoch(&self) -> u64 {
        self.founded.unwrap_or_default() & u64::from(u16::MAX)
    }
}

/// Protocol of an application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum AppProtocol {
    /// Both HTTP/1.1 and HTTP/2.
    #[default]
    Auto,
    /// HTTP/1.1.
    Http1,
    /// HTTP/2 with prior knowledge.
    Http2,
    /// Any protocol; forwarded as bytes.
    Tcp,
}

/// Result of a sidecar's health check of its application.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Health {
    /// No health check is configured.
    #[default]
    Unchecked,
    /// The check succeeds.
    Healthy,
    /// The check fails.
    Unhealthy,
}

/// Deserializes a value that other members may have spoilt.
fn deserialize_checked<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
    is_valid: impl Fn(&T) -> bool,
) -> Result<T, D::Error> {
    let value = T::deserialize(deserializer)?;
    if is_valid(&value) { Ok(value) } else { Err(D::Error::custom("invalid facts of a member")) }
}

fn text<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(text)
}

fn name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Arc<str>, D::Error> {
    deserialize_checked(deserializer, |text: &String| is_name(text)).map(Into::into)
}

fn pairs<S: Serializer>(tags: &Tags, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(tags.iter())
}

fn tags<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Tags, D::Error> {
    let is_printable = |text: &String| text.len() <= MAX_NAME && !text.chars().any(char::is_control);
    let is_tag = |(name, value): &(String, String)| is_printable(name) && is_printable(value);
    deserialize_checked(deserializer, |tags: &Vec<_>| tags.len() <= MAX_TAGS && tags.iter().all(is_tag))
        .map(Tags::new)
}

fn endpoint<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<SocketAddr>, D::Error> {
    deserialize_checked(deserializer, |endpoint: &Option<_>| endpoint.is_none_or(is_reachable))
}

fn store<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<StoreRole>, D::Error> {
    deserialize_checked(deserializer, |store: &Option<StoreRole>| {
        store.is_none_or(|store| is_reachable(store.address))
    })
}

fn is_reachable(address: SocketAddr) -> bool {
    address.port() != 0 && !address.ip().is_unspecified()
}

fn keys<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u32>, D::Error> {
    deserialize_checked(deserializer, |keys: &Vec<_>| keys.len() <= MAX_KEYS)
}

fn weight<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u16, D::Error> {
    u16::deserialize(deserializer).map(|weight| weight.clamp(1, 1000))
}

/// Whether `text` is a valid name of a node or a service.
pub(super) fn is_name(text: &str) -> bool {
    let is_part = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    (1..=MAX_NAME).contains(&text.len()) && text.bytes().all(is_part)
}

/// Encodes the number of requests in progress, as in [`Facts`].
pub fn encode_load(requests: u64) -> u8 {
    (u64::BITS - requests.leading_zeros()) as u8
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn facts(node: &str) -> Facts {
        Facts {
            node: node.into(),
            service: "api".into(),
            endpoint: Some(([10, 0, 0, 1], 15006).into()),
            speaks: AppProtocol::Http1,
            secured: true,
            weight: 1,
            tags: Tags::new([("zone".to_owned(), "a".to_owned())]),
            health: Health::Healthy,
            is_draining: false,
            load: 0,
            version: "0.1.0".into(),
            store: Some(StoreRole {
                address: ([10, 0, 0, 1], 7947).into(),
                is_server: true,
                founded: Some(u64::MAX),
                keyspaces: u32::MAX,
            }),
            keys: vec![1],
        }
    }

    #[test]
    fn facts_read_back_as_they_were_written() {
        let facts = facts("web-1");
        let bytes = postcard::to_vec(&facts).unwrap();
        assert!(bytes.len() < 96, "{}", bytes.len());
        assert_eq!(postcard::from_bytes::<Facts>(&bytes).unwrap(), facts);
    }

    #[test]
    fn invalid_facts_are_rejected() {
        let corruptions: [fn(&mut Facts); 8] = [
            |facts| facts.node = "".into(),
            |facts| facts.node = "a b".into(),
            |facts| facts.service = "x".repeat(65).into(),
            |facts| facts.tags = Tags::new([("zone".to_owned(), "a\nb".to_owned())]),
            |facts| facts.tags = Tags::new((0..17).map(|number| (number.to_string(), String::new()))),
            |facts| facts.endpoint = Some(([0, 0, 0, 0], 80).into()),
            |facts| facts.store.as_mut().unwrap().address = ([0, 0, 0, 0], 80).into(),
            |facts| facts.keys = vec![0; 9],
        ];
        for (at, corrupt) in corruptions.iter().enumerate() {
            let mut facts = facts("web-1");
            corrupt(&mut facts);
            let bytes = postcard::to_vec(&facts).unwrap();
            assert!(postcard::from_bytes::<Facts>(&bytes).is_err(), "{at}");
        }
    }

    #[test]
    fn load_is_encoded_in_powers_of_two() {
        assert_eq!([0, 1, 2, 3, 4, 1000].map(encode_load), [0, 1, 2, 2, 3, 10]);
    }
}
