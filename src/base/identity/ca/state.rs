//! The state of a certificate authority: its roots, issued certificates, revocations and join tokens. Plain values with
//! queries; the files with the names of operations change them.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    str::FromStr,
    time::Duration,
};

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::Stamp;
use crate::names::{Fingerprint, MachineId, NodeName, Serial, TokenId};
use outrigger_types::{SpiffeId, TrustDomain, text_enum};

/// The whole state, in one file, so that one rename is an atomic change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct CaState {
    #[serde(with = "text")]
    pub(super) trust_domain: TrustDomain,
    pub(super) leaf_ttl_s: u64,
    pub(super) root_ttl_s: u64,
    pub(super) crl_ttl_s: u64,
    /// One root, or two during a rotation, the older first.
    pub(super) roots: Vec<Root>,
    /// Generation of the signing root.
    pub(super) signing: u32,
    pub(super) crl: Crl,
    pub(super) leaves: Vec<Leaf>,
    pub(super) tokens: Vec<Token>,
}

/// A trusted root.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Root {
    /// Counts from 1 over the lifetime of the authority.
    pub(super) generation: u32,
    pub(super) not_before: Stamp,
    pub(super) not_after: Stamp,
    pub(super) fingerprint: Fingerprint,
    /// The certificate in PEM.
    pub(super) certificate: String,
}

/// The current revocation lists, and the data that they were created from. The default has no lists.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Crl {
    /// Increases with each list, never decreases.
    pub(super) number: u64,
    pub(super) made_at: Stamp,
    pub(super) next_update: Stamp,
    /// Generations of the roots, each of which signed one list.
    pub(super) roots: Vec<u32>,
    pub(super) revoked: Vec<Serial>,
    /// The lists in PEM, one after the other.
    pub(super) pem: String,
}

/// A leaf certificate that the authority signed for a service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Leaf {
    /// Its serial number.
    pub serial: Serial,
    /// The identity in it.
    #[serde(with = "text")]
    pub identity: SpiffeId,
    /// The instance that it is for. Without a name, all instances of a service count as one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub node: Option<NodeName>,
    /// Generation of the root that signed it.
    pub root: u32,
    /// Generation of the newest root in the bundle that was issued with it.
    pub newest_root: u32,
    /// The certificate was sent over the network and has not been used since; it may not have arrived.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub unconfirmed: bool,
    /// When it was signed.
    pub issued_at: Stamp,
    /// When it expires.
    pub not_after: Stamp,
    /// When and why it was revoked, if it was.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub revoked: Option<Revocation>,
    /// Its machine, if it has one, and the kind of member that it is (`kind.rs`). Otherwise a hash of its attempt to join.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(super) claim: Option<Fingerprint>,
    /// The certificate that it renews. Not recorded while release 0.2 can read the state.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub(super) renews: Option<Serial>,
}

impl Leaf {
    /// Whether the certificate is neither expired nor revoked.
    pub fn is_live(&self, now: Stamp) -> bool {
        self.not_after > now && self.revoked.is_none()
    }

    /// The machine that it belongs to.
    pub fn machine(&self) -> Option<MachineId> {
        self.claim?.machine()
    }

    /// Whether both are the same certificate, or belong to the same machine or pod. Others go by their names.
    pub fn is_of_same_instance(&self, other: &Self) -> bool {
        let has_names = || self.node.is_some() && self.instance() == other.instance();
        self.serial == other.serial
            || (self.bearer() == other.bearer() && (self.bearer().is_some() || has_names()))
    }

    /// When its instance was removed from the mesh, if it was.
    pub(super) fn removed_at(&self) -> Option<Stamp> {
        self.revoked
            .filter(|revocation| revocation.reason == Reason::PrivilegeWithdrawn)
            .map(|revocation| revocation.at)
    }

    pub(super) fn instance(&self) -> (&SpiffeId, Option<&NodeName>) {
        (&self.identity, self.node.as_ref())
    }
}

/// The revocation of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Revocation {
    /// The time.
    pub at: Stamp,
    /// The reason.
    pub reason: Reason,
}

text_enum! {
    /// Reason for a revocation (RFC 5280 §5.3.1, without the reasons that do not apply to leaf certificates).
    pub enum Reason {
        /// No reason given.
        Unspecified = "unspecified",
        /// The private key may be known to others.
        KeyCompromise = "key-compromise",
        /// The certificate was replaced.
        Superseded = "superseded",
        /// The service no longer exists.
        CessationOfOperation = "cessation-of-operation",
        /// The service may no longer use this identity.
        PrivilegeWithdrawn = "privilege-withdrawn",
    }
}

/// The text is not a revocation reason.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected unspecified, key-compromise, superseded, cessation-of-operation or privilege-withdrawn")]
pub struct ReasonError;

impl FromStr for Reason {
    type Err = ReasonError;

    fn from_str(text: &str) -> Result<Self, ReasonError> {
        Self::parse(text).ok_or(ReasonError)
    }
}

/// The authority's record of a join token, without its secret.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Token {
    /// Its ID.
    pub id: TokenId,
    /// SHA-256 hash of the secret. The secret has 256 random bits, so no slower hash is needed.
    pub(super) hash: Fingerprint,
    /// The identity that it allows to join.
    #[serde(with = "text")]
    pub identity: SpiffeId,
    /// Generation of the newest root whose fingerprint the token contains.
    pub newest_root: u32,
    /// When it was made.
    pub created_at: Stamp,
    /// When it expires.
    pub expires_at: Stamp,
    /// When it was used up, if it was.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub spent_at: Option<Stamp>,
    /// When it was revoked, if it was.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub revoked_at: Option<Stamp>,
    /// `None` if it gives one certificate and nothing else.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub invitation: Option<Invitation>,
    /// The names of machines that have joined with it before release 0.6, as the operator has given them. A last `*` stands for
    /// any text.
    #[serde(skip_serializing_if = "BTreeSet::is_empty", default)]
    pub(super) earlier: BTreeSet<String>,
}

/// The terms of a token that makes its bearers members of the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Invitation {
    /// How many may join with it.
    pub uses: u32,
    /// How many have.
    pub used: u32,
    /// Whether they get a replica of the store and of the authority.
    pub is_server: bool,
    /// Whether they are forgotten when they are gone. Release 0.5 cannot read a state in which this is set.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_disposable: bool,
}

impl Invitation {
    /// The value of [`Self::uses`] that sets no limit.
    pub const UNLIMITED: u32 = u32::MAX;
}

text_enum! {
    /// Phase of a root rotation.
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all = "lowercase")]
    pub enum Phase {
        /// There is one root.
        Steady = "steady",
        /// A second root is trusted; the old root signs.
        Trust = "trust",
        /// The new root signs; the old root is still trusted.
        Reissue = "reissue",
    }
}

impl CaState {
    /// Checks the consistency of a state that was read.
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let generations: Vec<u32> = self.roots.iter().map(|root| root.generation).collect();
        if !(1..=2).contains(&generations.len()) || !generations.is_sorted_by(|a, b| a < b) {
            return Err("it must have one or two roots, in order");
        }
        if !generations.contains(&self.signing) {
            return Err("the signing root is missing");
        }
        Ok(())
    }

    pub(super) fn phase(&self) -> Phase {
        match (self.roots.len(), self.roots.first()) {
            (0 | 1, _) => Phase::Steady,
            (_, Some(oldest)) if oldest.generation == self.signing => Phase::Trust,
            (_, _) => Phase::Reissue,
        }
    }

    pub(super) fn newest_root(&self) -> u32 {
        self.roots.last().map_or(self.signing, |root| root.generation)
    }

    /// Returns all trusted roots in PEM.
    pub(super) fn bundle(&self) -> String {
        self.roots.iter().map(|root| root.certificate.as_str()).collect()
    }

    pub(super) fn leaf_ttl(&self) -> Duration {
        Duration::from_secs(self.leaf_ttl_s)
    }

    /// Returns the live leaves that fulfil `is_old`, and whose instance has no confirmed live leaf that fulfils
    /// `is_new`.
    pub(super) fn unmigrated(
        &self,
        now: Stamp,
        is_old: impl Fn(&Leaf) -> bool,
        is_new: impl Fn(&Leaf) -> bool,
    ) -> Vec<Leaf> {
        let is_trusted = |leaf: &Leaf| self.roots.iter().any(|root| root.generation == leaf.root);
        let live = || self.leaves.iter().filter(|leaf| leaf.is_live(now) && is_trusted(leaf));
        let migrated = live().filter(|leaf| is_new(leaf) && !leaf.unconfirmed);
        let migrated: Vec<&Leaf> = migrated.collect();
        // A renewal may have given a machine its name in the mesh.
        let machines: HashSet<_> = migrated.iter().filter_map(|leaf| leaf.machine()).collect();
        let is_old = |leaf: &Leaf| is_old(leaf) && leaf.machine().is_none_or(|id| !machines.contains(&id));
        let migrated: HashSet<_> = migrated.into_iter().map(Leaf::instance).collect();
        let behind = live().filter(|leaf| is_old(leaf) && !migrated.contains(&leaf.instance()));
        behind.cloned().collect()
    }

    /// The certificate that each machine has got last.
    pub(super) fn latest_of_machines(&self) -> HashMap<MachineId, &Leaf> {
        self.leaves.iter().filter_map(|leaf| Some((leaf.machine()?, leaf))).collect()
    }

    /// The latest certificates of the machines that may still get a new one, and of those whose files must not. A machine that was
    /// always disposable needs none, because its certificates say so.
    pub(super) fn renewable(&self, now: Stamp, period: Duration) -> HashSet<Serial> {
        let latest = self.latest_of_machines().into_values();
        let latest = latest.filter(|leaf| !leaf.is_disposable() || leaf.is_converted());
        latest.filter(|leaf| leaf.not_after.plus(period) > now).map(|leaf| leaf.serial).collect()
    }

    /// Removes records that expired so long ago that no clock can still consider them valid, except those with which
    /// machines return within `period`. `before` is [`CaState::latest`] before this change: it limits the effect of a
    /// clock that is temporarily ahead.
    pub(super) fn prune(&mut self, now: Stamp, before: Stamp, period: Duration) {
        let now = now.min(before);
        let kept_since = now.minus(EXPIRED_RETENTION);
        let revoked_since = now.minus(REVOKED_RETENTION);
        let generations: Vec<u32> = self.roots.iter().map(|root| root.generation).collect();
        let renewable = self.renewable(now, period);
        self.leaves.retain(|leaf| {
            let kept_since = if leaf.revoked.is_some() { revoked_since } else { kept_since };
            // A disposable member that has missed a rotation returns by its record.
            (leaf.not_after > kept_since && (generations.contains(&leaf.root) || leaf.is_disposable()))
                || renewable.contains(&leaf.serial)
        });
        if self.leaves.len() > PRUNE_THRESHOLD {
            self.leaves.retain(|leaf| leaf.not_after > now || leaf.revoked.is_some());
        }
    }

    /// The latest time at which anything was signed or created.
    pub(super) fn latest(&self) -> Stamp {
        let signed = self.leaves.iter().map(|leaf| leaf.issued_at);
        let tokens = self.tokens.iter().map(|token| token.created_at);
        signed.chain(tokens).chain([self.crl.made_at]).max().unwrap_or(self.crl.made_at)
    }
}

/// Half of the maximum number. Above it, expired certificates are removed at once to make room.
const PRUNE_THRESHOLD: usize = 50_000;
/// Expired records are kept for a day, for inspection.
const EXPIRED_RETENTION: Duration = Duration::from_secs(24 * 3600);
/// Revoked certificates are kept much longer, so that they do not become valid again, whatever the clock does.
const REVOKED_RETENTION: Duration = Duration::from_secs(365 * 24 * 3600);
/// Revoked certificates remain in the lists for this time after they expire, for clocks that are slow.
pub(super) const CRL_RETENTION: Duration = Duration::from_secs(30 * 24 * 3600);

/// Serializes a value by its `Display` and `FromStr` text.
mod text {
    use std::{fmt::Display, str::FromStr};

    use serde::{Deserialize as _, Deserializer, Serializer, de::Error as _};

    pub(super) fn serialize<T: Display, S: Serializer>(value: &T, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(value)
    }

    pub(super) fn deserialize<'de, T, D>(deserializer: D) -> Result<T, D::Error>
    where
        T: FromStr<Err: Display>,
        D: Deserializer<'de>,
    {
        String::deserialize(deserializer)?.parse().map_err(D::Error::custom)
    }
}

/// Serializes types by their text.
macro_rules! serialize_as_text {
    ($($type:ty),+) => {$(
        impl Serialize for $type {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                text::serialize(self, serializer)
            }
        }

        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                text::deserialize(deserializer)
            }
        }
    )+};
}

serialize_as_text!(Fingerprint, MachineId, NodeName, Reason, Serial, Stamp, TokenId);
