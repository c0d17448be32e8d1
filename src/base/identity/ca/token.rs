//! Join tokens, with which a client without a certificate gets its first one (`admission.rs`). Each is for one service
//! and a number of uses, and expires. It contains the fingerprints of the trusted roots, so that the client can
//! authenticate the authority.

use std::{
    collections::BTreeSet,
    fmt,
    str::FromStr,
    time::{Duration, SystemTime},
};

use aws_lc_rs::constant_time::verify_slices_are_equal;
use data_encoding::HEXLOWER;

use super::{
    Stamp,
    authority::{Authority, MINUTE, YEAR, check_lifetime},
    error::{CaError, TokenError},
    state::{Invitation, Token},
};
use crate::{
    names::{Fingerprint, TokenId, from_hex},
    random_bytes,
};
use outrigger_types::SpiffeId;

/// The token as given to the client: `ort1.ID.SECRET.FINGERPRINT`, with one fingerprint per root, joined by `-`.
#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    id: TokenId,
    secret: [u8; 32],
    pins: Vec<Fingerprint>,
}

impl JoinToken {
    /// Its ID, which is not a secret.
    pub fn id(&self) -> TokenId {
        self.id
    }

    /// Fingerprints of the trusted roots, one or two. One of them, or a successor, must have signed the authority's
    /// certificate.
    pub fn pins(&self) -> &[Fingerprint] {
        &self.pins
    }

    /// Returns the whole token, to display it once or send it to the authority.
    pub fn reveal(&self) -> String {
        let pins: Vec<String> = self.pins.iter().map(ToString::to_string).collect();
        format!("{PREFIX}.{}.{}.{}", self.id, HEXLOWER.encode(&self.secret), pins.join("-"))
    }
}

impl FromStr for JoinToken {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let parse = || {
            let parts: Vec<&str> = text.splitn(5, '.').collect();
            let [PREFIX, id, secret, pins] = parts[..] else { return None };
            let pins = pins.splitn(MAX_PINS + 1, '-').map(|pin| pin.parse().ok());
            let pins = pins.collect::<Option<Vec<Fingerprint>>>().filter(|pins| pins.len() <= MAX_PINS)?;
            Some(Self { id: id.parse().ok()?, secret: from_hex(secret)?, pins })
        };
        parse().ok_or(TokenError::Malformed)
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Token {
    /// Whether the token is not used up, revoked or expired.
    pub fn is_usable(&self, now: Stamp) -> bool {
        self.spent_at.is_none() && self.revoked_at.is_none() && self.expires_at > now
    }

    /// Its state in a word, while tokens count from the root of the generation `oldest_pin` on.
    pub(super) fn state(&self, oldest_pin: u32, now: Stamp) -> &'static str {
        match (self.revoked_at, self.spent_at) {
            (Some(_), _) => "revoked",
            (None, Some(_)) => "used",
            (None, None) if !self.is_usable(now) => "expired",
            (None, None) if self.newest_root < oldest_pin => "outdated",
            (None, None) => "usable",
        }
    }

    pub(super) fn count_use(&mut self, now: Stamp) {
        if let Some(invitation) = &mut self.invitation {
            invitation.used = invitation.used.saturating_add(1);
        }
        if self.invitation.is_none_or(|invitation| invitation.used >= invitation.uses) {
            self.spent_at = Some(now);
        }
    }
}

impl Authority {
    /// Creates a join token for `identity`. Only a hash of its secret is stored.
    ///
    /// # Errors
    /// [`CaError::Lifetime`] unless `ttl` is between a minute and thirty days, [`CaError::ForeignIdentity`], [`CaError::Full`],
    /// and as [`Authority::open`].
    pub fn create_token(
        &self,
        identity: &SpiffeId,
        ttl: Duration,
        now: SystemTime,
    ) -> Result<(JoinToken, Token), CaError> {
        check_lifetime("join token", ttl, MINUTE, MAX_TTL)?;
        self.add_token(identity, None, ttl, now.into())
    }

    /// Creates a token that makes its bearers members of the mesh.
    ///
    /// # Errors
    /// As [`Authority::create_token`], but `ttl` may be up to a year.
    pub fn invite(
        &self,
        identity: &SpiffeId,
        invitation: Invitation,
        ttl: Duration,
        now: SystemTime,
    ) -> Result<(JoinToken, Token), CaError> {
        check_lifetime("join token", ttl, MINUTE, MAX_INVITATION_TTL)?;
        self.add_token(identity, Some(invitation), ttl, now.into())
    }

    fn add_token(
        &self,
        identity: &SpiffeId,
        invitation: Option<Invitation>,
        ttl: Duration,
        now: Stamp,
    ) -> Result<(JoinToken, Token), CaError> {
        let (created, _) = self.update(now, |state| {
            if !identity.belongs_to(&state.trust_domain) {
                let (identity, trust_domain) = (identity.to_string(), state.trust_domain.to_string());
                return Err(CaError::ForeignIdentity { identity, trust_domain });
            }
            let pins = state.roots.iter().map(|root| root.fingerprint).collect();
            let bearer = JoinToken { id: TokenId::random()?, secret: random_bytes()?, pins };
            let token = Token {
                id: bearer.id,
                hash: Fingerprint::of(&bearer.secret),
                identity: identity.clone(),
                newest_root: state.newest_root(),
                created_at: now,
                expires_at: now.plus(ttl),
                spent_at: None,
                revoked_at: None,
                invitation,
                earlier: BTreeSet::new(),
            };
            state.tokens.push(token.clone());
            Ok((bearer, token))
        })?;
        Ok(created)
    }

    /// Returns the tokens, including those that have expired and are still remembered.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn tokens(&self) -> Result<Vec<Token>, CaError> {
        Ok(self.state()?.tokens)
    }

    /// Like [`Authority::tokens`], each with its state: `usable`, `used`, `revoked`, `expired`, or `outdated` after a
    /// rotation of the root by release 0.5. Those that expired long ago are left out.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn token_states(&self, now: SystemTime) -> Result<Vec<(&'static str, Token)>, CaError> {
        let state = self.state()?;
        let oldest_pin = state.oldest_pin();
        let listed = state.tokens.into_iter().filter(|token| token.is_listed(now.into()));
        Ok(listed.map(|token| (token.state(oldest_pin, now.into()), token)).collect())
    }

    /// Makes a token unusable. Returns whether it existed.
    ///
    /// # Errors
    /// As [`Authority::open`].
    pub fn remove_token(&self, id: TokenId, now: SystemTime) -> Result<bool, CaError> {
        let (existed, _) = self.update(Stamp::from(now), |state| {
            let Some(token) = state.tokens.iter_mut().find(|token| token.id == id) else { return Ok(false) };
            // Its bearers are told the reason, and other replicas must not bring it back.
            if token.invitation.is_some() || self.replica_note().is_some() {
                token.revoked_at.get_or_insert(now.into());
            } else {
                state.tokens.retain(|token| token.id != id);
            }
            Ok(true)
        })?;
        Ok(existed)
    }
}

/// Finds the record of a token. Clients without its secret learn nothing about its state.
pub(super) fn authenticate<'t>(
    tokens: &'t mut [Token],
    bearer: &JoinToken,
) -> Result<&'t mut Token, TokenError> {
    let token = tokens.iter_mut().find(|token| token.id == bearer.id).ok_or(TokenError::Unknown)?;
    let is_bearer = verify_slices_are_equal(&Fingerprint::of(&bearer.secret).0, &token.hash.0).is_ok();
    if is_bearer { Ok(token) } else { Err(TokenError::Unknown) }
}

const PREFIX: &str = "ort1";
/// Maximum number of trusted roots at a time.
const MAX_PINS: usize = 2;
const MAX_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
/// A year: the launch template of an autoscaling group is not changed every month.
const MAX_INVITATION_TTL: Duration = YEAR;
