//! Configuration of the store.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use super::{autopilot::Thresholds, keyspaces::Keyspaces};
use outrigger_types::{Secret, SpiffeId};

/// Configuration of a node's part in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Params {
    /// The backend. The settings for voting, listening and encryption apply only to the embedded store.
    pub backend: Backend,
    /// The role of the node.
    pub mode: StoreMode,
    /// Listen address for other nodes.
    pub bind: SocketAddr,
    /// Address for other nodes; `None` combines the advertised IP of the mesh with the port of `bind`.
    pub advertise: Option<SocketAddr>,
    /// Directory for the log of a server, or for the last known state of a sidecar with etcd. `None` stores nothing, so
    /// that each start is a new server.
    pub data_dir: Option<PathBuf>,
    /// Number of servers that bootstrap a store: 1, 3 or 5; 0 only joins one.
    pub bootstrap_expect: usize,
    /// Timeouts between voters.
    pub timing: Timing,
    /// Waiting times before the leader changes the voters.
    pub thresholds: Thresholds,
    /// Encryption keys for the files.
    pub keys: StoreKeys,
    /// Clients that may write, in addition to the servers; empty: all members of the mesh.
    pub allow: Vec<Writer>,
    /// Services whose sidecars may keep a replica, in addition to those that already do; empty: no others.
    pub servers: Vec<Writer>,
    /// Whether only `servers` are believed to be servers, and on a server its own service, also without a list from the
    /// certificate authority.
    pub strict_servers: bool,
    /// The keyspaces of the leaderless tier.
    pub keyspaces: Keyspaces,
    /// Whether inbound requests are rejected after a start until the rules in the store are read.
    pub wait_for_rules: bool,
    /// The public keys, in the format of age, for which a backup is encrypted.
    pub backup_recipients: Vec<String>,
    /// How often the mesh is backed up; `None` if nothing is to be reported about backups.
    pub backup_interval: Option<Duration>,
}

/// Role of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StoreMode {
    /// A server: a voter, or a learner that can become one.
    Server,
    /// A client: never a voter, forwards its requests to the servers.
    #[default]
    Client,
}

/// Timeouts between a leader and its voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval of heartbeats, and timeout for their responses: longer than a round trip.
    pub heartbeat: Duration,
    /// A voter becomes a candidate after three to four of these without a heartbeat. At least one and a half
    /// heartbeats.
    pub election_timeout: Duration,
}

/// Encryption keys for the files of a store (AES-256-GCM).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreKeys {
    /// The first key encrypts; the others can only decrypt. Empty: no encryption.
    pub keys: Vec<StoreKey>,
    /// Whether data without encryption is accepted, to enable encryption for an existing store.
    pub reads_plain: bool,
}

/// A key of 32 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoreKey(Secret);

impl StoreKey {
    /// Parses 64 hexadecimal digits, ignoring surrounding white space. Returns `None` for anything else.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let is_key = text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        is_key.then(|| Self(Secret::new(&text.to_ascii_lowercase())))
    }

    /// Returns the bytes of the key for encryption. Never display them.
    pub fn bytes(&self) -> [u8; 32] {
        let digits = self.0.expose();
        std::array::from_fn(|at| u8::from_str_radix(&digits[2 * at..2 * at + 2], 16).unwrap_or_default())
    }

    /// Returns the key as text for comparison. Never display it.
    pub fn expose(&self) -> &str {
        self.0.expose()
    }

    /// Returns the id of the key in records: never 0. Two keys with the same id cannot be used together.
    pub fn id(&self) -> u8 {
        let sum = self.bytes().iter().fold(0x9e_u8, |sum, byte| sum.rotate_left(3) ^ byte);
        sum.max(1)
    }
}

/// The backend of the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Backend {
    /// The sidecars replicate the store themselves.
    #[default]
    Embedded,
    /// An external etcd.
    Etcd(EtcdParams),
}

/// Connection settings for etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdParams {
    /// The members: `http://host:port` or `https://host:port`, all with the same scheme. At least one.
    pub endpoints: Vec<Arc<str>>,
    /// Prefix of all keys of this store; ends with `/`.
    pub prefix: Arc<str>,
    /// User name and password, if etcd requires authentication.
    pub login: Option<EtcdLogin>,
    /// TLS settings, for endpoints with `https`.
    pub tls: Option<EtcdTls>,
    /// Timeout for one read or write, including retries.
    pub timeout: Duration,
}

/// A user of etcd.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdLogin {
    /// User name.
    pub user: Arc<str>,
    /// Password.
    pub password: Secret,
}

/// TLS settings for etcd. The files are read for each new connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdTls {
    /// Root certificates for verifying etcd, in PEM.
    pub ca: PathBuf,
    /// The client certificate and its key, in PEM.
    pub client: Option<EtcdCertificate>,
    /// The expected name in the certificate of etcd; `None` for the host name of the endpoint.
    pub server_name: Option<Arc<str>>,
}

/// Files of a client certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EtcdCertificate {
    /// The certificate chain, starting with the certificate itself.
    pub cert: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// A client with permission to write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Writer {
    /// The sidecars of a service.
    Service(Arc<str>),
    /// The sidecars of all services whose names have this prefix.
    ServicePrefix(Arc<str>),
    /// The holder of an identity.
    Id(SpiffeId),
}

impl Writer {
    /// Returns whether this includes the holder of the identity `caller`.
    pub fn matches(&self, caller: &SpiffeId) -> bool {
        caller.service().is_some_and(|name| self.is_service(name))
            || matches!(self, Self::Id(id) if caller == id)
    }

    /// Returns whether this includes the service `name`.
    pub fn is_service(&self, name: &str) -> bool {
        match self {
            Self::Service(service) => **service == *name,
            Self::ServicePrefix(prefix) => name.starts_with(&**prefix),
            Self::Id(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_64_hexadecimal_digits_and_is_not_shown() {
        let text = "00ff".repeat(16);
        let key = StoreKey::parse(&format!(" {}\n", text.to_uppercase())).unwrap();
        assert_eq!(key.bytes()[..4], [0, 255, 0, 255]);
        assert!(key.id() != 0 && !format!("{key:?}").contains("00ff"));
        for wrong in ["", &text[1..], &format!("{text}0"), &text.replace('f', "g")] {
            assert_eq!(StoreKey::parse(wrong), None);
        }
    }

    #[test]
    fn a_writer_matches_a_service_a_name_prefix_or_one_identity() {
        let id = |path: &str| format!("spiffe://mesh.local{path}").parse::<SpiffeId>().unwrap();
        let one = Writer::Id(id("/ns/ci/sa/deploy"));
        for (writer, path, may) in [
            (Writer::Service("web".into()), "/service/web", true),
            (Writer::Service("web".into()), "/service/web2", false),
            (Writer::Service("web".into()), "/ns/web", false),
            (Writer::ServicePrefix("batch-".into()), "/service/batch-7", true),
            (Writer::ServicePrefix("batch-".into()), "/service/web", false),
            (one.clone(), "/ns/ci/sa/deploy", true),
            (one, "/service/deploy", false),
        ] {
            assert_eq!(writer.matches(&id(path)), may, "{writer:?} {path}");
        }
    }
}
