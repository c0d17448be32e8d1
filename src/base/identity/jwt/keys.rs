//! The keys of a token issuer: parsed from a JWKS (RFC 7517) or a secret, each restricted to the algorithms of its
//! type, in a cell that can be replaced. Does not fetch them.

mod jwk;

use std::{
    fmt,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use http::{Uri, uri::Scheme};
use jsonwebtoken::{Algorithm, DecodingKey};
use serde_json::Value;
use tokio::sync::Notify;

use super::{Refusal, json};
use crate::{
    FileError, TlsVersion,
    bounded_file::{self, Readers},
    external::{ExternalTlsParams, Roots},
    sha256,
};
use outrigger_types::{Live, counted, decode_text, secret_line};

/// Source of an issuer's keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeySource {
    /// A JWKS file; it is reloaded when it changes.
    File(PathBuf),
    /// A file with the HS256 secret; a final line break is ignored. Must not be writable by others.
    Secret(PathBuf),
    /// A JWKS at a URL.
    Url(Arc<UrlSource>),
}

/// A JWKS at a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UrlSource {
    /// Name or IP address of the server.
    pub host: Box<str>,
    /// Its port.
    pub port: u16,
    /// Path and query.
    pub target: Box<str>,
    /// TLS parameters; `None` for plain HTTP.
    pub tls: Option<ExternalTlsParams>,
    /// Refresh interval.
    pub refresh: Duration,
}

/// Why keys cannot be fetched from a URL.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UrlError {
    /// It has no scheme or no host, or has a user or a fragment.
    #[error("expected `https://host/path`")]
    Malformed,
    /// Others on the network could replace the keys.
    #[error("expected `https`; `http` is only allowed on this machine")]
    WithoutTls,
}

impl UrlSource {
    /// Parses a URL whose server one of `roots` vouches for. The result is not refreshed by time.
    ///
    /// # Errors
    /// See [`UrlError`].
    pub fn parse(text: &str, roots: Roots) -> Result<Self, UrlError> {
        let uri = text.parse::<Uri>().ok().filter(|_| !text.contains('#')).ok_or(UrlError::Malformed)?;
        let (scheme, authority) = uri.scheme().zip(uri.authority()).ok_or(UrlError::Malformed)?;
        if authority.as_str().contains('@') {
            return Err(UrlError::Malformed);
        }
        let host = authority.host().trim_start_matches('[').trim_end_matches(']').to_ascii_lowercase();
        let is_https = *scheme == Scheme::HTTPS;
        let is_loopback =
            host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        if !is_https && (*scheme != Scheme::HTTP || !is_loopback) {
            return Err(UrlError::WithoutTls);
        }
        let server_name = Some(host.as_str().into());
        Ok(Self {
            host: host.into(),
            port: authority.port_u16().unwrap_or(if is_https { 443 } else { 80 }),
            target: uri.path_and_query().map_or("/", |target| target.as_str()).into(),
            tls: is_https.then_some(ExternalTlsParams {
                server_name,
                roots,
                client: None,
                min_version: TlsVersion::V12,
            }),
            refresh: Duration::MAX,
        })
    }

    /// Returns host and port as in a URL: an IPv6 address in brackets, without the default port.
    pub fn authority(&self) -> String {
        let default_port = if self.tls.is_some() { 443 } else { 80 };
        let host = if self.host.contains(':') { format!("[{}]", self.host) } else { self.host.to_string() };
        if self.port == default_port { host } else { format!("{host}:{}", self.port) }
    }
}

impl fmt::Display for UrlSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.tls.is_some() { "https" } else { "http" };
        write!(f, "{scheme}://{}{}", self.authority(), self.target)
    }
}

/// Reason why no keys could be loaded. The message contains nothing of the content.
#[derive(Debug, thiserror::Error)]
pub enum KeySetError {
    /// The file cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// The content is not a JWKS.
    #[error("not a JWKS: {0}")]
    Malformed(&'static str),
    /// None of the keys can verify signatures.
    #[error("it has {}, but none can be used: {}", counted(.0, "key"), .1)]
    NoUsableKeys(usize, String),
    /// HS256 requires a secret as long as its hash (RFC 7518 §3.2).
    #[error("the secret has {}, but needs at least 32", counted(.0, "byte"))]
    ShortSecret(usize),
}

/// An immutable set of an issuer's keys.
pub struct KeySet {
    keys: Vec<Key>,
    /// See [`KeySet::ignored`].
    ignored: String,
    /// Digest of the source.
    digest: Option<[u8; 32]>,
    /// Unique within this process.
    pub(super) version: u64,
}

impl fmt::Debug for KeySet {
    /// Omits the digest, which could help to guess a secret. A `DecodingKey` does not print its content.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeySet")
            .field("keys", &self.keys)
            .field("version", &self.version)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct Key {
    id: KeyId,
    algorithms: Vec<Algorithm>,
    pub(super) decoding_key: DecodingKey,
}

#[derive(Debug, PartialEq, Eq)]
enum KeyId {
    Named(Box<str>),
    Unnamed,
    /// The only key of its issuer, which matches any key ID.
    Any,
}

impl KeySet {
    /// A set without keys: every token is rejected.
    pub fn empty() -> Self {
        Self::new(Vec::new(), None)
    }

    fn new(keys: Vec<Key>, digest: Option<[u8; 32]>) -> Self {
        static VERSIONS: AtomicU64 = AtomicU64::new(1);
        Self { keys, ignored: String::new(), digest, version: VERSIONS.fetch_add(1, Relaxed) }
    }

    /// Parses a JWKS. Ignores unsupported keys, keys for encryption and private keys (RFC 7517 §5). Also ignores
    /// symmetric keys, because everyone who can read the set could sign with them.
    ///
    /// # Errors
    /// If the text is not a JWKS or has no usable key.
    pub fn from_jwks(text: &[u8]) -> Result<Self, KeySetError> {
        let json = decode_text(text).map_err(|_| KeySetError::Malformed("it is not UTF-8 text"))?;
        let value = json::read(json.as_bytes(), JWKS_BOUNDS).map_err(KeySetError::Malformed)?;
        let Some(Value::Array(items)) = value.get("keys") else {
            return Err(KeySetError::Malformed("it has no list `keys`"));
        };
        if items.len() > MAX_KEYS {
            return Err(KeySetError::Malformed("it has too many keys"));
        }
        let (mut keys, mut ignored) = (Vec::new(), Vec::new());
        for (number, item) in (1..).zip(items) {
            match jwk::parse(item) {
                Ok(key) => keys.push(key),
                Err(reason) => ignored.push(format!("key {number} {reason}")),
            }
        }
        let ignored = if items.is_empty() { "the list is empty".to_owned() } else { ignored.join("; ") };
        if keys.is_empty() {
            return Err(KeySetError::NoUsableKeys(items.len(), ignored));
        }
        Ok(Self { ignored, ..Self::new(keys, Some(sha256(text))) })
    }

    /// Which keys of the source cannot be used, and why; empty if all can.
    pub fn ignored(&self) -> &str {
        &self.ignored
    }

    /// Creates a set with an HS256 secret. If spaces or blank lines surround it, the set has it with and without them.
    ///
    /// # Errors
    /// If the secret is too short.
    pub fn from_secret(text: &[u8]) -> Result<Self, KeySetError> {
        let secret = &*secret_line(text);
        if secret.len() < MIN_SECRET {
            return Err(KeySetError::ShortSecret(secret.len()));
        }
        let key = |secret: &[u8]| {
            let decoding_key =
                DecodingKey::from_secret(secret).map_err(|_| KeySetError::ShortSecret(secret.len()))?;
            Ok::<_, KeySetError>(Key { id: KeyId::Any, algorithms: vec![Algorithm::HS256], decoding_key })
        };
        let mut keys = vec![key(secret)?];
        // Only the issuer knows whether these bytes are part of the secret or were added by an editor.
        let trimmed = secret.trim_ascii();
        if trimmed != secret && trimmed.len() >= MIN_SECRET {
            keys.push(key(trimmed)?);
        }
        Ok(Self::new(keys, Some(sha256(text))))
    }

    /// The number of keys.
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Whether there are no keys.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns the keys that may have signed a token with this `algorithm` and key ID: keys with that ID first, then
    /// keys without an ID. A token without a key ID matches all keys. Many issuers omit key IDs in the tokens, in the
    /// keys, or in both.
    ///
    /// # Errors
    /// [`Refusal::UnknownKey`] if no key matches the ID, [`Refusal::Algorithm`] if none supports `algorithm`.
    pub(super) fn candidates(&self, id: Option<&str>, algorithm: Algorithm) -> Result<Vec<&Key>, Refusal> {
        let mut keys: Vec<&Key> =
            self.keys.iter().filter(|key| key.match_id(id) != IdMatch::Different).collect();
        if keys.is_empty() {
            return Err(Refusal::UnknownKey);
        }
        keys.retain(|key| key.algorithms.contains(&algorithm));
        if keys.is_empty() {
            return Err(Refusal::Algorithm);
        }
        keys.sort_by_key(|key| key.match_id(id));
        Ok(keys)
    }

    /// Whether a key has exactly this key ID.
    pub(super) fn contains_id(&self, id: Option<&str>) -> bool {
        self.keys.iter().any(|key| key.match_id(id) == IdMatch::Exact)
    }
}

/// How a key's ID compares to the key ID in a token.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum IdMatch {
    Exact,
    Unspecified,
    Different,
}

impl Key {
    fn match_id(&self, id: Option<&str>) -> IdMatch {
        match (&self.id, id) {
            (KeyId::Any, _) => IdMatch::Exact,
            (KeyId::Unnamed, _) | (KeyId::Named(_), None) => IdMatch::Unspecified,
            (KeyId::Named(name), Some(id)) if **name == *id => IdMatch::Exact,
            (KeyId::Named(_), Some(_)) => IdMatch::Different,
        }
    }
}

/// Parses the name of a supported algorithm. `none` is not supported.
pub(super) fn algorithm(name: &str) -> Option<Algorithm> {
    let others = [Algorithm::ES256, Algorithm::ES384, Algorithm::EdDSA, Algorithm::HS256];
    name.parse().ok().filter(|known| RSA.contains(known) || others.contains(known))
}

/// Result of updating the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Update {
    /// The keys have changed.
    Changed,
    /// The keys are the same as before.
    Unchanged,
}

/// The replaceable keys of one issuer. Outlives snapshots.
#[derive(Debug)]
pub struct IssuerKeys {
    pub(super) set: Live<KeySet>,
    refresh_requests: Notify,
    /// Reason why the last load failed.
    last_error: Mutex<Option<String>>,
}

impl Default for IssuerKeys {
    fn default() -> Self {
        Self {
            set: Live::new(Arc::new(KeySet::empty())),
            refresh_requests: Notify::new(),
            last_error: Mutex::default(),
        }
    }
}

impl IssuerKeys {
    /// Returns the current keys.
    pub fn load(&self) -> Arc<KeySet> {
        self.set.load()
    }

    /// Replaces the keys, unless `set` has the same source content as the current one.
    pub fn update(&self, set: KeySet) -> Update {
        if set.digest.is_some() && self.set.peek().digest == set.digest {
            return Update::Unchanged;
        }
        drop(self.set.swap(Arc::new(set)));
        Update::Changed
    }

    /// Records the result of the last load: an error, or `None` for success.
    pub fn set_last_error(&self, error: Option<String>) {
        *self.last_error.lock().unwrap_or_else(PoisonError::into_inner) = error;
    }

    /// Reason why the last load failed; `None` if it succeeded, or if there was none yet.
    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Reports that a token needs an unknown key. The task that fetches keys decides whether to load them again.
    pub(super) fn request_refresh(&self) {
        self.refresh_requests.notify_one();
    }

    /// Waits until a token needs an unknown key. Cancel-safe.
    pub async fn refresh_requested(&self) {
        self.refresh_requests.notified().await;
    }
}

/// Loads keys from a file; `None` for a source that is not a file. Blocks.
///
/// # Errors
/// See [`KeySetError`].
pub fn read_keys(source: &KeySource) -> Option<Result<KeySet, KeySetError>> {
    let read = |path: &Path, readers| bounded_file::read(path, readers).map_err(KeySetError::from);
    match source {
        KeySource::File(path) => Some(read(path, Readers::Anybody).and_then(|text| KeySet::from_jwks(&text))),
        KeySource::Secret(path) => {
            Some(read(path, Readers::AnybodyWithWarning).and_then(|text| KeySet::from_secret(&text)))
        }
        KeySource::Url(_) => None,
    }
}

const RSA: [Algorithm; 6] = [
    Algorithm::RS256,
    Algorithm::RS384,
    Algorithm::RS512,
    Algorithm::PS256,
    Algorithm::PS384,
    Algorithm::PS512,
];
/// 2048 and 8192 bits: shorter keys are insecure, longer ones make verification slow.
const MIN_RSA_BYTES: usize = 256;
const MAX_RSA_BYTES: usize = 1024;
const MIN_SECRET: usize = 32;
/// Issuers have two or three keys during a key rotation.
const MAX_KEYS: usize = 64;
/// A key is an object in a list in an object; some contain a certificate chain.
const JWKS_BOUNDS: json::Bounds = json::Bounds { depth: 8, values: 4096 };
