//! Disposable members that are gone: a rotation does not wait for them, and their records leave the store (ADR 0087). The
//! directory keeps those until they have expired, so that a certificate which is still valid can be revoked.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    sync::Arc,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};

use super::{
    Mode, Stamp,
    authority::Authority,
    error::CaError,
    files::{self, ABSENT, file_error},
    state::{Leaf, Token},
};
use crate::names::{MachineId, Serial, TokenId};

/// A disposable member, across its certificates.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Holder {
    /// One with a key.
    Machine(MachineId),
    /// One without, by its service and its name.
    Named(String, String),
}

impl Holder {
    /// `None` for a lasting member.
    pub(super) fn of(leaf: &Leaf) -> Option<Self> {
        let named = || Some(Self::Named(leaf.identity.service()?.into(), leaf.node.as_ref()?.to_string()));
        leaf.is_disposable().then(|| leaf.machine().map(Self::Machine).or_else(named))?
    }
}

/// The members that an authority has records of.
#[derive(Clone, Debug, Default)]
pub struct Roll {
    /// The disposable ones.
    pub disposable: BTreeSet<Holder>,
    /// Who has got the latest certificate with each service and name.
    pub by_name: BTreeMap<(String, String), Enrolled>,
    /// The disposable invitations.
    invitations: Vec<Token>,
}

/// How a member was admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Enrolled {
    /// With which token, if that is known.
    pub invitation: Option<TokenId>,
    /// Whether it is disposable.
    pub is_disposable: bool,
}

impl Roll {
    /// Whether a machine with these names is disposable. Its records may be gone, so the caller says with which `invitation` it
    /// has joined, if it knows.
    pub fn is_disposable(&self, service: &str, node: &str, invitation: Option<TokenId>) -> bool {
        let is_its =
            |token: &Token| invitation.map_or_else(|| token.adopts(service, node), |id| id == token.id);
        let recorded = self.by_name.get(&(service.to_owned(), node.to_owned()));
        let was_admitted_so =
            || invitation.is_some_and(TokenId::is_of_entry) || self.invitations.iter().any(is_its);
        recorded.map_or_else(was_admitted_so, |member| member.is_disposable)
    }
}

/// Which records of disposable members the store does not need. The default is none.
#[derive(Clone, Debug, Default)]
pub struct Forgetting {
    /// The members that this replica has decided to forget.
    pub gone: Arc<BTreeSet<Holder>>,
    /// When the store last had all records of this replica. An earlier one that it lacks was removed by another replica.
    pub agreed_at: Stamp,
}

impl Forgetting {
    /// The forgotten ones of `leaves`, which are in the order of their issue. A revoked one never is.
    pub(super) fn among(&self, leaves: &[Leaf], in_store: &HashSet<Serial>) -> HashSet<Serial> {
        let was_removed = |leaf: &Leaf| {
            !in_store.contains(&leaf.serial) && leaf.issued_at.plus(ON_ITS_WAY) < self.agreed_at
        };
        // If such a machine still runs, it learns of its successor by being forgotten.
        let latest: HashMap<_, _> = leaves.iter().map(|leaf| (leaf.instance(), leaf)).collect();
        let has_successor = |leaf: &Leaf| {
            let last = latest.get(&leaf.instance()).filter(|last| last.issued_at > leaf.issued_at);
            leaf.machine().is_some() && last.is_some_and(|last| last.machine() != leaf.machine())
        };
        let is_forgotten = |leaf: &&Leaf| {
            let holder = Holder::of(leaf).filter(|_| leaf.revoked.is_none());
            holder
                .is_some_and(|holder| self.gone.contains(&holder) || was_removed(leaf) || has_successor(leaf))
        };
        leaves.iter().filter(is_forgotten).map(|leaf| leaf.serial).collect()
    }
}

impl Authority {
    /// Returns the members that it has records of.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn roll(&self) -> Result<Roll, CaError> {
        let state = self.state()?;
        let mut roll = Roll::default();
        for leaf in &state.leaves {
            roll.disposable.extend(Holder::of(leaf));
            if let Some((service, node)) = leaf.identity.service().zip(leaf.node.as_ref()) {
                let member = Enrolled { invitation: leaf.invitation(), is_disposable: leaf.is_disposable() };
                roll.by_name.insert((service.to_owned(), node.to_string()), member);
            }
        }
        roll.invitations = state.tokens.into_iter().filter(Token::is_disposable).collect();
        Ok(roll)
    }

    /// Whether this is the certificate of a forgotten member, as of the last merge.
    pub fn has_forgotten(&self, serial: Serial) -> bool {
        self.forgotten.load().contains(&serial)
    }

    /// Whether this is the certificate of a member whose name has gone to another machine.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn is_replaced(&self, serial: Serial, now: SystemTime) -> Result<bool, CaError> {
        let state = self.state()?;
        Ok(state.leaves.iter().any(|leaf| leaf.serial == serial && state.has_succeeded(leaf, now.into())))
    }

    /// Tells the commands which disposable members its server misses.
    ///
    /// # Errors
    /// [`CaError::File`].
    pub fn note_absent(&self, absent: &BTreeSet<Holder>) -> Result<(), CaError> {
        let path = self.directory.join(ABSENT);
        if absent.is_empty() {
            return files::remove(&path);
        }
        let body = serde_json::to_vec(absent).map_err(|source| file_error("write", &path, source.into()))?;
        files::write(&path, &body, Mode::Private)
    }

    /// What [`Self::note_absent`] has last been given. In doubt nobody is absent.
    pub(super) fn absent(&self) -> BTreeSet<Holder> {
        let file = files::read(&self.directory.join(ABSENT), MAX_FILE).unwrap_or_default();
        serde_json::from_slice(&file).unwrap_or_default()
    }
}

/// A record that is newer may not have reached the store yet. Less than the time after which a member is forgotten.
const ON_ITS_WAY: Duration = Duration::from_secs(60);
/// Enough for the longest names of all certificates.
const MAX_FILE: u64 = 32 * 1024 * 1024;
