//! Which keys of applications a service may use: those below `SERVICE/`, and those that the operator has granted to it. Says
//! nothing about the other areas.

use crate::{area, key::Key};

/// The name of a service follows. The value lists prefixes of keys, separated by white space; `*` stands for all keys.
pub const GRANTS_PREFIX: &str = "outrigger/grants/";

/// The keys of applications that a client may read and write. The default has none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRights {
    prefixes: Vec<String>,
}

/// Why a value is no grant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrantError {
    /// It is empty, or no text.
    #[error(
        "it must list prefixes of keys, such as `jobs/ sessions/`, or be `*` for all keys of applications"
    )]
    NoPrefix,
    /// It is too long.
    #[error("it may have at most {MAX_GRANT_BYTES} bytes")]
    TooLong,
}

impl KeyRights {
    /// The keys below `SERVICE/`.
    pub fn of_service(service: &str) -> Self {
        Self { prefixes: vec![format!("{service}/")] }
    }

    /// The keys of all applications.
    pub fn all() -> Self {
        Self { prefixes: vec![String::new()] }
    }

    /// Reads the value of a grant.
    ///
    /// # Errors
    /// See [`GrantError`].
    pub fn parse(grant: &[u8]) -> Result<Self, GrantError> {
        if grant.len() > MAX_GRANT_BYTES {
            return Err(GrantError::TooLong);
        }

        let words = str::from_utf8(grant).unwrap_or_default().split_whitespace();
        let prefixes: Vec<String> =
            words.map(|word| word.strip_suffix('*').unwrap_or(word).to_owned()).collect();
        if prefixes.is_empty() {
            return Err(GrantError::NoPrefix);
        }
        Ok(Self { prefixes })
    }

    /// Adds what `grant` lists. An invalid one grants nothing.
    pub fn add_grant(&mut self, grant: &[u8]) {
        self.prefixes.extend(Self::parse(grant).unwrap_or_default().prefixes);
    }

    /// The prefixes of the keys.
    pub fn prefixes(&self) -> &[String] {
        &self.prefixes
    }

    /// Whether they include the key `name`, and all keys that begin with it.
    pub fn covers(&self, name: &str) -> bool {
        self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }

    /// Whether they include any key that begins with `prefix`.
    pub fn overlaps(&self, prefix: &str) -> bool {
        self.prefixes.iter().any(|own| area::overlap(own, prefix).is_some())
    }
}

/// The key of the grant for `service`.
pub fn grant_key(service: &str) -> Option<Key> {
    Key::new(&format!("{GRANTS_PREFIX}{service}")).ok()
}

/// A server reads the grant for each request of the service.
const MAX_GRANT_BYTES: usize = 4096;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_has_its_own_keys_and_the_granted_prefixes() {
        let mut rights = KeyRights::of_service("web");
        rights.add_grant(b"jobs/ sessions/web/*\n");

        for name in ["web/", "web/a", "jobs/1", "sessions/web/1"] {
            assert!(rights.covers(name), "{name}");
        }
        for name in ["", "web", "web-2/a", "shop/password", "sessions/", "sessions/shop/1"] {
            assert!(!rights.covers(name), "{name}");
        }
        assert!(rights.overlaps("sessions/"));
        assert!(!rights.overlaps("shop/"));
    }

    #[test]
    fn only_a_star_grants_all_keys() {
        for (grant, opens_all) in
            [(&b"*"[..], true), (b"", false), (b" \n", false), (b"yes", false), (b"\xff *", false)]
        {
            let mut rights = KeyRights::default();
            rights.add_grant(grant);
            assert_eq!(rights.covers("shop/password"), opens_all, "{grant:?}");
        }
    }
}
