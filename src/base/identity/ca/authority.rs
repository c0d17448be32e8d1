//! The directory of a certificate authority: its files, how it is opened, and how a change becomes atomic by one
//! rename.
//!
//! | file | content |
//! |---|---|
//! | `ca.state` | the state: everything but the keys, as JSON after a line that authenticates it |
//! | `root-N.key` | the private key of root N, encrypted |
//! | `root-N.pem`, `bundle.pem`, `crl.pem` | exported copies from the state; never read back |
//! | `copy.state` | which copy of the authority was last stored elsewhere (`copy.rs`) |
//! | `replica.state` | in a replica: what has reached the store, and where the others are (`replica.rs`) |
//! | `absent.state` | in a replica: the disposable members that its server misses (`gone.rs`) |
//! | `machine.key` | a copy of the key of its server |
//! | `removed` | exists once its server was removed from the mesh (`bans.rs`) |
//! | `lock` | locked by the process that makes a change |
//!
//! A key is written before the state that needs it, and removed after the state that does not. Exported copies are
//! written after the state. A crash therefore leaves at most an unused key or an old copy, which the next change
//! corrects.

use std::{
    collections::HashSet,
    fs::{self, Permissions},
    ops::RangeInclusive,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use rcgen::{Issuer, KeyPair};

use super::{
    Mode, Stamp, crl,
    error::CaError,
    files::{self, Lock, file_error},
    retention::forget_tokens,
    root,
    seal::{Keys, MasterKey},
    state::{CaState, Crl, Root},
};
use crate::{
    MachineKey,
    names::{MachineId, NodeName, Serial, TokenId},
};
use outrigger_types::{Live, SpiffeId, TrustDomain};

/// Parameters of a new authority.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Params {
    /// The trust domain of the identities that it signs.
    pub trust_domain: TrustDomain,
    /// Default lifetime of a leaf certificate: from a minute to the lifetime of a root.
    pub leaf_ttl: Duration,
    /// Lifetime of a root: from an hour to fifty years.
    pub root_ttl: Duration,
    /// Validity of a revocation list: from an hour to a year.
    pub crl_ttl: Duration,
}

/// What the sidecar that runs an authority knows beyond its directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Terms {
    /// How long after the end of its certificate a machine gets a new one.
    pub renew_after_expiry: Duration,
    /// The machine of that sidecar.
    pub machine: Option<MachineId>,
    /// Instances that were removed, and when. A restored directory may have no certificate of them.
    pub removed: Vec<(SpiffeId, NodeName, Stamp)>,
}

impl Terms {
    /// The most that `renew_after_expiry` can be.
    pub const LONGEST_RENEWAL: Duration = YEAR;

    /// Whether the instance with these names was removed after `time`.
    pub(super) fn has_removed(&self, identity: &SpiffeId, node: Option<&NodeName>, time: Stamp) -> bool {
        self.removed.iter().any(|(service, name, at)| service == identity && Some(name) == node && *at > time)
    }
}

/// For commands, which do not read the configuration, and so must forget no machine.
impl Default for Terms {
    fn default() -> Self {
        Self { renew_after_expiry: Self::LONGEST_RENEWAL, machine: None, removed: Vec::new() }
    }
}

/// A certificate authority in a directory. Each call reads the files, so that several
/// processes can use one authority. Changes are serialized by a lock.
pub struct Authority {
    pub(super) directory: PathBuf,
    pub(super) keys: Keys,
    trust_domain: TrustDomain,
    terms: Live<Terms>,
    /// The certificates of disposable members that the store no longer has, as of the last merge.
    pub(super) forgotten: Live<HashSet<Serial>>,
    /// The entries that admit tasks, as of the last read of the store.
    pub(super) entries: Live<HashSet<TokenId>>,
    /// The last content of the state file, parsed. Each member's check-in reads it, and it grows with the members.
    parsed: Mutex<Option<(Vec<u8>, CaState)>>,
}

impl Authority {
    /// Whether the directory contains an authority, whatever its condition.
    pub fn exists_in(directory: &Path) -> bool {
        directory.join(STATE).exists()
    }

    /// Whether the directory contains no authority. Also false if this user lacks access; opening the authority then
    /// reports the reason.
    pub fn is_absent(directory: &Path) -> bool {
        matches!(directory.join(STATE).try_exists(), Ok(false))
    }

    /// Creates an authority with its first root, in a directory that is empty or does not exist. An interrupted attempt
    /// can be repeated.
    ///
    /// # Errors
    /// [`CaError::Exists`] if there is one, [`CaError::NotEmpty`], [`CaError::Lifetime`], and file errors.
    pub fn init(
        directory: &Path,
        master: &MasterKey,
        params: &Params,
        now: SystemTime,
    ) -> Result<Self, CaError> {
        let now = Stamp::from(now);
        check_lifetime("root", params.root_ttl, HOUR, 50 * YEAR)?;
        check_lifetime("certificate", params.leaf_ttl, MINUTE, params.root_ttl)?;
        check_lifetime("revocation list", params.crl_ttl, HOUR, YEAR)?;
        let (_lock, authority) =
            Self::prepare_directory(directory, Keys::derive(master)?, &params.trust_domain)?;
        let first = authority.make_root(1..=1, params.root_ttl, now)?;
        let state = CaState {
            trust_domain: params.trust_domain.clone(),
            leaf_ttl_s: params.leaf_ttl.as_secs(),
            root_ttl_s: params.root_ttl.as_secs(),
            crl_ttl_s: params.crl_ttl.as_secs(),
            signing: first.generation,
            roots: vec![first],
            crl: Crl::default(),
            leaves: Vec::new(),
            tokens: Vec::new(),
        };
        authority.commit(None, state, now)?;
        Ok(authority)
    }

    /// Prepares the directory of an authority that has no state yet.
    pub(super) fn prepare_directory(
        directory: &Path,
        keys: Keys,
        trust_domain: &TrustDomain,
    ) -> Result<(Lock, Self), CaError> {
        files::make_directory(directory)?;
        if files::names(directory)?.iter().any(|name| !is_ca_file(name)) {
            return Err(CaError::NotEmpty(directory.to_owned()));
        }
        let lock = Lock::acquire(directory)?;
        if Self::exists_in(directory) {
            return Err(CaError::Exists(directory.to_owned()));
        }
        // May remain from an attempt to restore another authority.
        files::remove(&directory.join(files::NOTE))?;
        fs::set_permissions(directory, Permissions::from_mode(0o700))
            .map_err(|source| file_error("protect", directory, source))?;
        let terms = Live::new(Arc::default());
        Ok((
            lock,
            Self {
                directory: directory.to_owned(),
                keys,
                trust_domain: trust_domain.clone(),
                terms,
                forgotten: Live::new(Arc::default()),
                entries: Live::new(Arc::default()),
                parsed: Mutex::default(),
            },
        ))
    }

    /// Opens an authority. Reads its state once to check that this is possible.
    ///
    /// # Errors
    /// [`CaError::Absent`], [`CaError::WrongKey`], [`CaError::Damaged`], [`CaError::File`].
    pub fn open(directory: &Path, master: &MasterKey) -> Result<Self, CaError> {
        if Self::is_absent(directory) {
            return Err(CaError::Absent(directory.to_owned()));
        }
        let keys = Keys::derive(master)?;
        let path = directory.join(STATE);
        let trust_domain = parse_state(&files::read(&path, MAX_STATE_BYTES)?, &path, &keys)?.trust_domain;
        Ok(Self {
            directory: directory.to_owned(),
            keys,
            trust_domain,
            terms: Live::new(Arc::default()),
            forgotten: Live::new(Arc::default()),
            entries: Live::new(Arc::default()),
            parsed: Mutex::default(),
        })
    }

    /// Where its files are.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// What its sidecar knows beyond the directory.
    pub fn terms(&self) -> Arc<Terms> {
        self.terms.load()
    }

    /// Replaces that, for this value only.
    pub fn apply_terms(&self, terms: Terms) {
        drop(self.terms.swap(Arc::new(terms)));
    }

    /// The trust domain of the identities that it signs.
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// Returns the certificates of all trusted roots in PEM, with which peers verify each other.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub fn bundle(&self) -> Result<String, CaError> {
        Ok(self.state()?.bundle())
    }

    /// Reads the current state. Needs no lock, since the file is replaced as a whole.
    pub(super) fn state(&self) -> Result<CaState, CaError> {
        let path = self.directory.join(STATE);
        let file = files::read(&path, MAX_STATE_BYTES)?;
        let mut parsed = self.parsed.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((_, state)) = parsed.as_ref().filter(|(before, _)| *before == file) {
            return Ok(state.clone());
        }
        let state = parse_state(&file, &path, &self.keys)?;
        *parsed = Some((file, state.clone()));
        Ok(state)
    }

    /// Changes the state atomically. If `mutate` fails, nothing is written. Returns the result of `mutate` and the new
    /// state.
    pub(super) fn update<T>(
        &self,
        now: Stamp,
        mutate: impl FnOnce(&mut CaState) -> Result<T, CaError>,
    ) -> Result<(T, CaState), CaError> {
        let _lock = Lock::acquire(&self.directory)?;
        self.check_holder()?;
        let before = self.state()?;
        let mut state = before.clone();
        let value = mutate(&mut state)?;
        state.prune(now, before.latest(), self.terms().renew_after_expiry);
        forget_tokens(&mut state.tokens, now.min(before.latest()));
        let state = self.commit(Some(&before), state, now)?;
        Ok((value, state))
    }

    /// Creates a root and writes its key. Until a state refers to it, the key file is unused and will be overwritten.
    pub(super) fn make_root(
        &self,
        generations: RangeInclusive<u32>,
        ttl: Duration,
        now: Stamp,
    ) -> Result<Root, CaError> {
        let (root, sealed) = root::generate(&self.keys, &self.trust_domain, generations, ttl, now)?;
        self.write_key(root.generation, &sealed)?;
        Ok(root)
    }

    /// Writes the encrypted key of a root.
    pub(super) fn write_key(&self, generation: u32, sealed: &[u8]) -> Result<(), CaError> {
        files::write(&self.key_path(generation), sealed, Mode::Private)
    }

    /// Reads the encrypted key of a root.
    pub(super) fn sealed_key(&self, generation: u32) -> Result<Vec<u8>, CaError> {
        files::read(&self.key_path(generation), MAX_KEY_FILE)
    }

    /// Returns a root with its decrypted key, for signing.
    pub(super) fn issuer(&self, root: &Root) -> Result<Issuer<'static, KeyPair>, CaError> {
        root::issuer(&self.keys, root, &self.sealed_key(root.generation)?, &self.key_path(root.generation))
    }

    /// Returns the exported copies that differ from the state.
    pub(super) fn stale_exports(&self, state: &CaState) -> Vec<PathBuf> {
        let exports = self.exports(state).into_iter();
        exports.filter(|(path, content)| !has_content(path, content)).map(|(path, _)| path).collect()
    }

    /// Writes `state` if it differs from `before`, and the files that depend on it. The caller holds the lock.
    pub(super) fn commit(
        &self,
        before: Option<&CaState>,
        mut state: CaState,
        now: Stamp,
    ) -> Result<CaState, CaError> {
        if let Some(crl) = crl::renew_if_due(&state, |root| self.issuer(root), now)? {
            state.crl = crl;
        }
        for (what, count) in [("certificates", state.leaves.len()), ("join tokens", state.tokens.len())] {
            if count > MAX_RECORDS {
                return Err(CaError::Full { what, max: MAX_RECORDS });
            }
        }
        if before != Some(&state) {
            let path = self.directory.join(STATE);
            let body = serde_json::to_vec_pretty(&state)
                .map_err(|source| file_error("write", &path, source.into()))?;
            files::write(&path, &self.keys.sign(STATE_MAGIC, &body), Mode::Private)?;
        }
        for (path, content) in self.exports(&state) {
            if !has_content(&path, &content) {
                files::write(&path, content.as_bytes(), Mode::Private)?;
            }
        }
        for name in files::names(&self.directory)? {
            let is_needed = |generation: u32| state.roots.iter().any(|root| root.generation == generation);
            if root_generation(&name).is_some_and(|generation| !is_needed(generation)) {
                files::remove(&self.directory.join(name))?;
            }
        }
        Ok(state)
    }

    fn exports(&self, state: &CaState) -> Vec<(PathBuf, String)> {
        let file = |name: &str| self.directory.join(name);
        let roots = state.roots.iter();
        let roots =
            roots.map(|root| (file(&format!("root-{}.pem", root.generation)), root.certificate.clone()));
        let others = [(file("bundle.pem"), state.bundle()), (file("crl.pem"), state.crl.pem.clone())];
        roots.chain(others).collect()
    }

    fn key_path(&self, generation: u32) -> PathBuf {
        self.directory.join(format!("root-{generation}.key"))
    }
}

fn parse_state(file: &[u8], path: &Path, keys: &Keys) -> Result<CaState, CaError> {
    let body = keys.verify(STATE_MAGIC, file, path)?;
    let damaged = |reason: String| CaError::Damaged { path: path.to_owned(), reason };
    let state: CaState = serde_json::from_slice(body)
        .map_err(|error| damaged(format!("it is of another version: {error}")))?;
    state.check().map_err(|reason| damaged(reason.to_owned()))?;
    Ok(state)
}

pub(super) fn check_lifetime(
    kind: &'static str,
    ttl: Duration,
    min: Duration,
    max: Duration,
) -> Result<(), CaError> {
    if (min..=max).contains(&ttl) {
        return Ok(());
    }
    let [min, max] = [min, max].map(as_option);
    Err(CaError::Lifetime { kind, min, max })
}

/// Writes a limit so that the command line reads it back as the same: in the largest unit that divides it.
fn as_option(limit: Duration) -> String {
    let units = [(YEAR, "y"), (24 * HOUR, "d"), (HOUR, "h"), (MINUTE, "m")]
        .map(|(unit, name)| (unit.as_secs(), name));
    let seconds = limit.as_secs();
    let (unit, name) = units.into_iter().find(|(unit, _)| seconds.is_multiple_of(*unit)).unwrap_or((1, "s"));
    format!("{}{name}", seconds / unit)
}

fn has_content(path: &Path, content: &str) -> bool {
    files::read(path, MAX_STATE_BYTES).is_ok_and(|found| found == content.as_bytes())
}

/// Whether a file name belongs to an authority, or to an attempt to create one.
fn is_ca_file(name: &str) -> bool {
    let name = name.strip_prefix('.').and_then(|name| name.strip_suffix(".draft")).unwrap_or(name);
    [
        STATE,
        files::ABSENT,
        files::NOTE,
        files::REPLICA_NOTE,
        files::SYNC_REQUEST,
        MachineKey::FILE,
        "lock",
        "bundle.pem",
        "crl.pem",
    ]
    .contains(&name)
        || root_generation(name).is_some()
}

/// The generation of the root that a file belongs to.
fn root_generation(name: &str) -> Option<u32> {
    let stem = name.strip_prefix("root-")?;
    stem.strip_suffix(".key").or_else(|| stem.strip_suffix(".pem"))?.parse().ok()
}

pub(super) const STATE: &str = "ca.state";
const STATE_MAGIC: &str = "outrigger-ca-state 1 hmac-sha256";
/// Three times the size of a state with [`MAX_RECORDS`] certificates.
const MAX_STATE_BYTES: u64 = 128 * 1024 * 1024;
/// An encrypted P-256 key has 250 bytes.
const MAX_KEY_FILE: u64 = 16 * 1024;
/// Maximum number of unexpired certificates, and of tokens. The state is rewritten for each new one.
const MAX_RECORDS: usize = 100_000;

pub(super) const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// 365.25 days, which is what `1y` means on the command line.
pub(super) const YEAR: Duration = Duration::from_secs(31_557_600);
