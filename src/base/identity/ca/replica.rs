//! An authority with several directories, which exchange authenticated records: one for the roots, and one for each
//! certificate and token. Transport and storage are up to the caller.
//!
//! A record only moves forward: a revocation stays, a count grows, a rotation proceeds. So merging in any order gives the
//! same state, and an old backup of a directory or of the store undoes nothing. ADR 0051.

use std::{
    collections::{BTreeMap, HashMap},
    net::SocketAddr,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};

use super::{
    Mode, Stamp,
    authority::Authority,
    conversion::convert,
    copy::digest,
    error::CaError,
    files::{self, Lock, REPLICA_NOTE, SYNC_REQUEST, file_error},
    gone::Forgetting,
    seal::{Keys, MasterKey},
    state::{CRL_RETENTION, CaState, Crl, Leaf, Reason, Token},
};
use outrigger_types::CollectMap as _;

/// Prefix of the records in the store of a mesh.
pub const RECORDS_PREFIX: &str = "outrigger/ca/";

/// A part of the state. Private keys in it are encrypted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its key, without [`RECORDS_PREFIX`].
    pub name: String,
    /// JSON after a line that authenticates it.
    pub text: String,
}

/// What the store lacks after a merge.
#[derive(Debug)]
pub struct Merged {
    /// Records to write, the roots first.
    pub put: Vec<Record>,
    /// Names of records to remove.
    pub remove: Vec<String>,
    /// Identifies the state that the store has after that.
    pub digest: String,
}

/// What the sidecar of a replica tells the command line.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaNote {
    /// [`Merged::digest`] of the last state that reached the store.
    pub stored: String,
    /// Addresses of all running replicas, this one first.
    pub servers: Vec<SocketAddr>,
    /// The last [`Authority::sync_request`] after which the store was read and merged.
    #[serde(default)]
    pub answered: u64,
    /// Names of the voters of the store, and whether each is alive.
    #[serde(default)]
    pub voters: Vec<(String, bool)>,
    /// Names of the servers that run a release before 0.6, or may. `None` if this one does, or has no store of its own.
    #[serde(default)]
    pub older: Option<Vec<String>>,
}

impl Authority {
    /// Creates a replica from the records of another, in a directory that is empty or does not exist.
    ///
    /// # Errors
    /// As [`Authority::init`] and [`Authority::merge`].
    pub fn replicate(
        directory: &Path,
        master: &MasterKey,
        records: &[Record],
        now: SystemTime,
    ) -> Result<Self, CaError> {
        let keys = Keys::derive(master)?;
        let parts = decode(&keys, records)?;
        let roots = parts.iter().find_map(|part| match part {
            Part::Roots(roots) => Some(roots),
            Part::Leaf(_) | Part::Token(_) => None,
        });
        let roots = roots.ok_or_else(|| unreadable("the roots are missing"))?;
        let (_lock, authority) = Self::prepare_directory(directory, keys, &roots.state.trust_domain)?;
        authority.write_keys(roots)?;
        let mut state = roots.state.clone();
        authority.merge_parts(&mut state, &parts)?;
        authority.write_replica_note(Some(&ReplicaNote::default()))?;
        authority.commit(None, state, now.into())?;
        Ok(authority)
    }

    /// Merges `stored`, the oldest first, into this directory. Records that are not authentic count as missing.
    ///
    /// # Errors
    /// [`CaError::WrongKey`] for the records of another authority, [`CaError::OtherVersion`], and as
    /// [`Authority::open`].
    pub fn merge(&self, stored: &[Record], now: SystemTime) -> Result<Merged, CaError> {
        self.merge_and_forget(stored, &Forgetting::default(), now)
    }

    /// Like [`Authority::merge`], but the records of disposable members leave the store, as `forgetting` says.
    ///
    /// # Errors
    /// As [`Authority::merge`].
    pub fn merge_and_forget(
        &self,
        stored: &[Record],
        forgetting: &Forgetting,
        now: SystemTime,
    ) -> Result<Merged, CaError> {
        let now = Stamp::from(now);
        let parts = decode(&self.keys, stored)?;
        let ((), state) = self.update(now, |state| self.merge_parts(state, &parts))?;
        let mut rest: BTreeMap<&str, &str> =
            stored.iter().map(|record| (&*record.name, &*record.text)).collect_map();
        let mut put = Vec::new();
        let mut compare = |record: Record, needed_until: Stamp| {
            if needed_until.plus(REMOVAL_DELAY) > now
                && rest.remove(&*record.name) != Some(&*record.text)
                && needed_until > now
            {
                put.push(record);
            }
        };
        compare(self.roots_record(&state)?, now.plus(REMOVAL_DELAY));
        let period = self.terms().renew_after_expiry;
        let renewable = state.renewable(now, period);
        let in_store = parts.iter().filter_map(|part| match part {
            Part::Leaf(leaf) => Some(leaf.serial),
            Part::Roots(_) | Part::Token(_) => None,
        });
        let forgotten = forgetting.among(&state.leaves, &in_store.collect());
        for leaf in state.leaves.iter().filter(|leaf| !forgotten.contains(&leaf.serial)) {
            let mut retention = if leaf.revoked.is_some() { CRL_RETENTION } else { Duration::ZERO };
            if renewable.contains(&leaf.serial) {
                retention = retention.max(period);
            }
            compare(self.leaf_record(leaf)?, leaf.not_after.plus(retention));
        }
        for token in &state.tokens {
            compare(self.token_record(token)?, token.remembered_until());
        }
        drop(self.forgotten.swap(Arc::new(forgotten)));
        Ok(Merged { put, remove: rest.into_keys().map(str::to_owned).collect(), digest: digest(&state)? })
    }

    /// Returns the note; `None` if this directory is no replica.
    pub fn replica_note(&self) -> Option<ReplicaNote> {
        let file = files::read(&self.directory.join(REPLICA_NOTE), MAX_NOTE).ok()?;
        Some(serde_json::from_slice(&file).unwrap_or_default())
    }

    /// Replaces the note; `None` if this directory is no replica.
    ///
    /// # Errors
    /// [`CaError::File`].
    pub fn write_replica_note(&self, note: Option<&ReplicaNote>) -> Result<(), CaError> {
        let path = self.directory.join(REPLICA_NOTE);
        let Some(note) = note else { return files::remove(&path) };
        let body = serde_json::to_vec(note).map_err(|source| file_error("write", &path, source.into()))?;
        files::write(&path, &body, Mode::Private)
    }

    /// Asks the sidecar to read the store. It has done so when [`ReplicaNote::answered`] reaches the returned number.
    /// `None` if this directory is no replica.
    ///
    /// # Errors
    /// [`CaError::File`], [`CaError::Busy`].
    pub fn request_sync(&self) -> Result<Option<u64>, CaError> {
        let Some(note) = self.replica_note() else { return Ok(None) };
        let _lock = Lock::acquire(&self.directory)?;
        let number = self.sync_request().max(note.answered).saturating_add(1);
        files::write(&self.directory.join(SYNC_REQUEST), number.to_string().as_bytes(), Mode::Private)?;
        Ok(Some(number))
    }

    /// Number of the last [`Self::request_sync`]; 0 if there was none.
    pub fn sync_request(&self) -> u64 {
        let file = files::read(&self.directory.join(SYNC_REQUEST), MAX_NOTE).unwrap_or_default();
        serde_json::from_slice(&file).unwrap_or_default()
    }

    /// Whether this is a replica with changes that have not reached the store.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn is_ahead_of_store(&self) -> Result<bool, CaError> {
        let current = digest(&self.state()?)?;
        Ok(self.replica_note().is_some_and(|note| note.stored != current))
    }

    pub(super) fn leaf_record(&self, leaf: &Leaf) -> Result<Record, CaError> {
        self.encode(format!("certificates/{}", leaf.serial), &Part::Leaf(leaf.clone()))
    }

    pub(super) fn token_record(&self, token: &Token) -> Result<Record, CaError> {
        self.encode(format!("tokens/{}", token.id), &Part::Token(token.clone()))
    }

    fn roots_record(&self, state: &CaState) -> Result<Record, CaError> {
        let keys = state.roots.iter().map(|root| Ok(HEXLOWER.encode(&self.sealed_key(root.generation)?)));
        let keys = keys.collect::<Result<_, CaError>>()?;
        // With the same lists everywhere, a member that asks another replica sees no change.
        let crl = if state.crl.pem.len() <= MAX_SHARED_CRL { state.crl.clone() } else { Crl::default() };
        let state = CaState { leaves: Vec::new(), tokens: Vec::new(), crl, ..state.clone() };
        self.encode(ROOTS.to_owned(), &Part::Roots(Roots { state, keys }))
    }

    fn encode(&self, name: String, part: &Part) -> Result<Record, CaError> {
        let body = serde_json::to_vec(part).map_err(unreadable)?;
        Ok(Record { name, text: String::from_utf8(self.keys.sign(MAGIC, &body)).map_err(unreadable)? })
    }

    fn merge_parts(&self, state: &mut CaState, parts: &[Part]) -> Result<(), CaError> {
        let mut leaves: HashMap<_, _> =
            state.leaves.iter().enumerate().map(|(at, leaf)| (leaf.serial, at)).collect();
        let mut tokens: HashMap<_, _> =
            state.tokens.iter().enumerate().map(|(at, token)| (token.id, at)).collect();
        for part in parts {
            match part {
                Part::Roots(roots) => self.merge_roots(state, roots)?,
                Part::Leaf(leaf) => {
                    let at = *leaves.entry(leaf.serial).or_insert(state.leaves.len());
                    match state.leaves.get_mut(at) {
                        Some(own) => merge_leaf(own, leaf),
                        None => state.leaves.push(leaf.clone()),
                    }
                }
                Part::Token(token) => {
                    let at = *tokens.entry(token.id).or_insert(state.tokens.len());
                    match state.tokens.get_mut(at) {
                        Some(own) => merge_token(own, token),
                        None => state.tokens.push(token.clone()),
                    }
                }
            }
        }
        state.leaves.sort_by_key(|leaf| leaf.issued_at);
        revoke_renewals(&mut state.leaves);
        convert(state);
        Ok(())
    }

    fn merge_roots(&self, state: &mut CaState, stored: &Roots) -> Result<(), CaError> {
        let progress = |state: &CaState| (state.newest_root(), state.signing, state.roots.len() == 1);
        // If two replicas have each made a new root, the store decides. Neither root has signed anything yet.
        if progress(&stored.state) < progress(state) {
            return Ok(());
        }
        let has_other_roots = state.roots != stored.state.roots;
        if has_other_roots {
            self.write_keys(stored)?;
            state.roots.clone_from(&stored.state.roots);
        }
        state.signing = stored.state.signing;
        if has_other_roots || stored.state.crl.number >= state.crl.number {
            state.crl = stored.state.crl.clone();
        }
        Ok(())
    }

    fn write_keys(&self, roots: &Roots) -> Result<(), CaError> {
        roots.state.check().map_err(unreadable)?;
        for (root, key) in roots.state.roots.iter().zip(&roots.keys) {
            self.write_key(root.generation, &HEXLOWER.decode(key.as_bytes()).map_err(unreadable)?)?;
        }
        Ok(())
    }
}

/// The content of a record.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Part {
    Roots(Roots),
    Leaf(Leaf),
    Token(Token),
}

#[derive(Serialize, Deserialize)]
struct Roots {
    /// Without certificates and tokens.
    state: CaState,
    /// The encrypted key of each root, in hexadecimal digits.
    keys: Vec<String>,
}

fn decode(keys: &Keys, records: &[Record]) -> Result<Vec<Part>, CaError> {
    let mut parts = Vec::new();
    for Record { name, text } in records {
        match keys.verify(MAGIC, text.as_bytes(), &Path::new(RECORDS_PREFIX).join(name)) {
            Ok(body) => parts.push(serde_json::from_slice(body).map_err(unreadable)?),
            Err(CaError::Damaged { .. }) => {}
            // Only the roots say whose store this is.
            Err(CaError::WrongKey { .. }) if name != ROOTS => {}
            Err(error) => return Err(error),
        }
    }
    Ok(parts)
}

fn merge_leaf(own: &mut Leaf, stored: &Leaf) {
    own.newest_root = own.newest_root.max(stored.newest_root);
    own.unconfirmed &= stored.unconfirmed;
    own.revoked = stored.revoked.or(own.revoked);
    if (stored.is_disposable(), stored.claim) > (own.is_disposable(), own.claim) {
        own.claim = stored.claim;
    }
}

fn merge_token(own: &mut Token, stored: &Token) {
    own.spent_at = stored.spent_at.or(own.spent_at);
    own.revoked_at = stored.revoked_at.or(own.revoked_at);
    if let (Some(own), Some(stored)) = (&mut own.invitation, stored.invitation) {
        own.used = own.used.max(stored.used);
        own.is_disposable |= stored.is_disposable;
    }
    own.earlier.extend(stored.earlier.iter().cloned());
}

/// Revokes the renewals of revoked certificates: one replica may have renewed what another revoked. Clocks cannot tell
/// which came first.
fn revoke_renewals(leaves: &mut [Leaf]) {
    loop {
        let revoked = leaves.iter().filter_map(|leaf| Some((leaf.serial, leaf.revoked?)));
        let revoked: HashMap<_, _> =
            revoked.filter(|(_, revocation)| revocation.reason != Reason::Superseded).collect();
        let mut has_changed = false;
        for leaf in leaves.iter_mut().filter(|leaf| leaf.revoked.is_none()) {
            leaf.revoked = leaf.renews.and_then(|serial| revoked.get(&serial).copied());
            has_changed |= leaf.revoked.is_some();
        }
        if !has_changed {
            return;
        }
    }
}

fn unreadable(reason: impl std::fmt::Display) -> CaError {
    CaError::OtherVersion { what: format!("a record below {RECORDS_PREFIX}"), reason: reason.to_string() }
}

const ROOTS: &str = "roots";
const MAGIC: &str = "outrigger-ca-record 1 hmac-sha256";
/// Longer than clocks differ, or one replica would write what another removes.
const REMOVAL_DELAY: Duration = Duration::from_secs(3600);
/// With their serial numbers, such lists fit into a value of the store.
const MAX_SHARED_CRL: usize = 256 * 1024;
/// A note has less than 1 KiB.
const MAX_NOTE: u64 = 4096;
