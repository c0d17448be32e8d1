//! The status of a certificate authority: for people and tools, and what it publishes to its clients.

use std::{
    collections::HashSet,
    fs,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};

use super::{
    Stamp,
    authority::{Authority, STATE},
    copy::CopyStatus,
    error::CaError,
    files::file_error,
    state::{Leaf, Phase},
};
use crate::names::{Fingerprint, Serial};
use outrigger_types::TrustDomain;

/// Everything but the secrets.
#[derive(Clone, Debug, PartialEq)]
pub struct CaStatus {
    /// The trust domain of the identities that it signs.
    pub trust_domain: TrustDomain,
    /// Phase of a root rotation.
    pub phase: Phase,
    /// The trusted roots, the oldest first.
    pub roots: Vec<RootStatus>,
    /// Default lifetime of a leaf certificate.
    pub leaf_ttl: Duration,
    /// Number of the current revocation lists.
    pub crl_number: u64,
    /// When they expire.
    pub crl_next_update: Stamp,
    /// Number of revoked certificates in them.
    pub crl_entries: usize,
    /// Unexpired certificates, including revoked ones, in the order in which they were signed.
    pub leaves: Vec<Leaf>,
    /// The latest certificates of machines that are away: they have expired, and are not revoked.
    pub away: Vec<Leaf>,
    /// Number of usable join tokens.
    pub usable_tokens: usize,
    /// The last copy made for the store of the mesh, if any.
    pub copy: Option<CopyStatus>,
    /// Exported copies in the directory that differ from the state. The next change corrects them.
    pub stale_exports: Vec<PathBuf>,
}

/// A trusted root.
#[derive(Clone, Debug, PartialEq)]
pub struct RootStatus {
    /// Its generation.
    pub generation: u32,
    /// Whether it is the signing root.
    pub is_signing: bool,
    /// Fingerprint of its certificate.
    pub fingerprint: Fingerprint,
    /// Start of its validity.
    pub not_before: Stamp,
    /// End of its validity.
    pub not_after: Stamp,
    /// Number of its certificates that are neither expired nor revoked.
    pub live_leaves: usize,
}

/// Public data of the authority. Sent to its clients as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// The trusted roots in PEM.
    pub bundle: String,
    /// The revocation lists in PEM.
    pub crl: String,
    /// Phase of a root rotation.
    pub phase: Phase,
    /// Fingerprint of the signing root.
    pub signing: String,
    /// Its certificate in PEM; not sent.
    #[serde(skip)]
    pub signing_root: String,
    /// The serial numbers of the recorded certificates; not sent.
    #[serde(skip)]
    pub serials: HashSet<Serial>,
}

/// Identifies a version of the state on disk. It changes with each write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Version {
    inode: u64,
    ctime: (i64, i64),
}

impl Authority {
    /// Returns the version of the state on disk. Cheap enough for a check every second.
    ///
    /// # Errors
    /// [`CaError::File`].
    pub fn version(&self) -> Result<Version, CaError> {
        let path = self.directory.join(STATE);
        let metadata = fs::metadata(&path).map_err(|source| file_error("read", &path, source))?;
        Ok(Version { inode: metadata.ino(), ctime: (metadata.ctime(), metadata.ctime_nsec()) })
    }

    /// Returns the public data. Renews the revocation lists after half of their validity.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn published(&self, now: SystemTime) -> Result<Published, CaError> {
        let ((), state) = self.update(Stamp::from(now), |_| Ok(()))?;
        let signing = state.roots.iter().find(|root| root.generation == state.signing);
        let signing = signing.ok_or_else(|| CaError::Absent(self.directory.clone()))?;
        Ok(Published {
            bundle: state.bundle(),
            phase: state.phase(),
            signing: signing.fingerprint.to_string(),
            signing_root: signing.certificate.clone(),
            serials: state.leaves.iter().map(|leaf| leaf.serial).collect(),
            crl: state.crl.pem,
        })
    }

    /// Returns the status.
    ///
    /// # Errors
    /// As [`Authority::open`], and if the key of a root cannot be used.
    pub fn status(&self, now: SystemTime) -> Result<CaStatus, CaError> {
        let now = Stamp::from(now);
        let state = self.state()?;
        let mut roots = Vec::new();
        for root in &state.roots {
            // Detects an unusable key now instead of when a certificate is needed.
            self.issuer(root)?;
            let is_of_root = |leaf: &&Leaf| leaf.root == root.generation && leaf.is_live(now);
            roots.push(RootStatus {
                generation: root.generation,
                is_signing: root.generation == state.signing,
                fingerprint: root.fingerprint,
                not_before: root.not_before,
                not_after: root.not_after,
                live_leaves: state.leaves.iter().filter(is_of_root).count(),
            });
        }
        let oldest_pin = state.oldest_pin();
        let latest = state.latest_of_machines();
        let is_away = |leaf: &&Leaf| {
            let is_latest = leaf.machine().is_some_and(|machine| latest[&machine].serial == leaf.serial);
            is_latest && leaf.not_after <= now && leaf.revoked.is_none()
        };
        Ok(CaStatus {
            away: state.leaves.iter().filter(is_away).cloned().collect(),
            phase: state.phase(),
            roots,
            leaf_ttl: state.leaf_ttl(),
            crl_number: state.crl.number,
            crl_next_update: state.crl.next_update,
            crl_entries: state.crl.revoked.len(),
            usable_tokens: state
                .tokens
                .iter()
                .filter(|token| token.is_usable(now) && token.newest_root >= oldest_pin)
                .count(),
            copy: self.copy_status(&state)?.filter(|_| self.replica_note().is_none()),
            stale_exports: self.stale_exports(&state),
            leaves: state.leaves.into_iter().filter(|leaf| leaf.not_after > now).collect(),
            trust_domain: state.trust_domain,
        })
    }
}
