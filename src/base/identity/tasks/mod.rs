//! Tasks that join with a token of their platform (ADR 0088): the entries that say which token becomes which service, and
//! the choice among them. Fetches no keys, and signs nothing.

mod saved;
mod tenancy;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use self::{saved::saved_token, tenancy::Unbounded};
use crate::{jwt::UrlSource, names::TokenId};
use outrigger_types::{Claims, Tags};

/// A shared entry that admits tasks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskEntry {
    /// Its name.
    pub name: Arc<str>,
    /// Who signs the tokens.
    pub issuer: TaskIssuer,
    /// One of the values of `aud`.
    pub audience: Box<str>,
    /// A token must meet all of them.
    pub claims: Vec<Condition>,
    /// What its bearer becomes.
    pub service: Arc<str>,
    /// Tags of the new member.
    pub tags: Tags,
}

/// An issuer with the place of its keys. Two clusters may share a name, so a token counts only for the entries whose own keys
/// have verified it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskIssuer {
    /// The value of `iss`, compared byte by byte.
    pub name: Arc<str>,
    /// Where its keys are.
    pub keys: KeyPlace,
}

/// Where the keys of an issuer are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyPlace {
    /// At the `jwks_uri` of this document (OpenID Connect Discovery 1.0 §4).
    Discovery(UrlSource),
    /// At this URL.
    Direct(UrlSource),
}

/// What one claim must be.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// Its name; that of a claim inside an object has dots.
    pub claim: Box<str>,
    /// One of its values must match one of these.
    pub any_of: Vec<Expected>,
}

/// A value of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Expected {
    /// This text.
    Exact(Box<str>),
    /// A text in which each `*` stands for any characters, or for none.
    Pattern(Box<str>),
}

/// Why a genuine token fits no entry. Has only what the token itself says, and names: anybody may have a token of a public issuer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Mismatch {
    /// No entry is for one of these audiences.
    Audience(Vec<Box<str>>),
    /// The claims that the nearest entry does not accept, with their values in the token.
    Claims(Vec<(Box<str>, Vec<Box<str>>)>),
    /// It fits entries for these services.
    Ambiguous(Vec<Arc<str>>),
    /// It fits only entries for this service, and the task expects another.
    OtherService(Arc<str>),
}

impl TaskEntry {
    /// What its members have in place of an invitation. It stays when the claims or the issuer are edited.
    pub fn id(&self) -> TokenId {
        TokenId::of_entry(&self.name, &self.service)
    }

    /// Whether it admits a token with these verified `claims`.
    pub fn admits(&self, claims: &Claims) -> bool {
        self.has_audience(claims) && self.unmet(claims).next().is_none()
    }

    fn has_audience(&self, claims: &Claims) -> bool {
        claims.values("aud").contains(&self.audience)
    }

    fn unmet<'e>(&'e self, claims: &'e Claims) -> impl Iterator<Item = &'e Condition> {
        let is_met = |Condition { claim, any_of }: &Condition| {
            claims.values(claim).iter().any(|value| any_of.iter().any(|expected| expected.matches(value)))
        };
        self.claims.iter().filter(move |condition| !is_met(condition))
    }
}

/// Returns the first of `entries` that admits a token with `claims`, for `service` if the task names one.
///
/// # Errors
/// See [`Mismatch`].
pub fn choose<'e>(
    entries: &[&'e TaskEntry],
    claims: &Claims,
    service: Option<&str>,
) -> Result<&'e TaskEntry, Mismatch> {
    let fitting: Vec<&TaskEntry> = entries.iter().copied().filter(|entry| entry.admits(claims)).collect();
    let Some(first) = fitting.first().copied() else {
        let unmet = |entry: &&TaskEntry| -> Vec<_> {
            entry.unmet(claims).map(|one| (one.claim.clone(), claims.values(&one.claim).to_vec())).collect()
        };
        let nearest =
            entries.iter().filter(|entry| entry.has_audience(claims)).map(unmet).min_by_key(Vec::len);
        return Err(
            nearest.map_or_else(|| Mismatch::Audience(claims.values("aud").to_vec()), Mismatch::Claims)
        );
    };
    if let Some(service) = service {
        let wanted = fitting.into_iter().find(|entry| *entry.service == *service);
        return wanted.ok_or_else(|| Mismatch::OtherService(Arc::clone(&first.service)));
    }
    let mut services: Vec<Arc<str>> = fitting.iter().map(|entry| Arc::clone(&entry.service)).collect();
    services.sort();
    services.dedup();
    if services.len() > 1 { Err(Mismatch::Ambiguous(services)) } else { Ok(first) }
}

impl Expected {
    fn matches(&self, value: &str) -> bool {
        let pattern = match self {
            Self::Exact(text) => return **text == *value,
            Self::Pattern(pattern) => pattern,
        };
        let Some((head, others)) = pattern.split_once('*') else { return **pattern == *value };
        let (middle, tail) = others.rsplit_once('*').unwrap_or(("", others));
        let between = value.strip_prefix(head).and_then(|rest| rest.strip_suffix(tail));
        // The first place of each part leaves the most room for the others.
        between
            .and_then(|text| middle.split('*').try_fold(text, |rest, part| Some(rest.split_once(part)?.1)))
            .is_some()
    }
}
