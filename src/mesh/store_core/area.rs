//! Whose data a key holds: that of applications, of the mesh itself, or an idempotency record. Quotas and permissions
//! follow from it, and are elsewhere.

/// Prefix of Outrigger's own keys, apart from the shared entries.
pub const OWN_PREFIX: &str = "outrigger/";
/// Prefix of idempotency records. The name of their service and a slash follow, except in [flat](is_flat) ones.
pub const RECORDS_PREFIX: &str = "outrigger/idempotency/";
/// Prefix of canaries; the name of their service follows.
pub const CANARIES_PREFIX: &str = "canaries/";
/// Prefix of rollouts; their name follows.
pub const ROLLOUTS_PREFIX: &str = "rollouts/";
/// No key has this prefix. A pod that asks for its changes gets the former targets of canaries, since it may not
/// read their history.
pub const FORMER_CANARIES: &str = "outrigger/former-canaries/";
/// Prefixes of the shared entries, which steer the traffic.
pub const SHARED_PREFIXES: [&str; 6] =
    ["intentions/", "routes/", "policies/", "ratelimits/", CANARIES_PREFIX, ROLLOUTS_PREFIX];

/// A part of the keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Area {
    /// Keys that Outrigger gives no meaning.
    Applications,
    /// Shared entries, and Outrigger's own keys other than records.
    Mesh,
    /// Idempotency records.
    Records,
}

impl Area {
    /// Returns the area of `key`.
    pub fn of(key: &str) -> Self {
        if key.starts_with(RECORDS_PREFIX) {
            Self::Records
        } else if key.starts_with(OWN_PREFIX) || is_shared(key) {
            Self::Mesh
        } else {
            Self::Applications
        }
    }
}

/// Returns whether `key` is that of a shared entry.
pub fn is_shared(key: &str) -> bool {
    SHARED_PREFIXES.iter().any(|prefix| key.starts_with(prefix))
}

/// Returns whether all keys with this prefix are in [`Area::Mesh`].
pub fn is_mesh_prefix(prefix: &str) -> bool {
    Area::of(prefix) == Area::Mesh && !RECORDS_PREFIX.starts_with(prefix)
}

/// Returns whether all keys with this prefix are in [`Area::Applications`].
pub fn is_application_prefix(prefix: &str) -> bool {
    SHARED_PREFIXES.iter().chain([&OWN_PREFIX]).all(|other| overlap(other, prefix).is_none())
}

/// Returns the prefix of the keys that have both prefixes; `None` if there can be no such key.
pub fn overlap<'a>(one: &'a str, other: &'a str) -> Option<&'a str> {
    if one.starts_with(other) { Some(one) } else { other.starts_with(one).then_some(other) }
}

/// Returns whether `key` is a record without a service in its name. Release 0.2.0 writes only those; later ones leave a
/// small one beside each record, which keeps 0.2.0 from running the request.
pub fn is_flat(key: &str) -> bool {
    key.strip_prefix(RECORDS_PREFIX).is_some_and(|name| !name.contains('/'))
}

/// Returns the service in a key, or prefix, of records.
pub fn named_service(key: &str) -> Option<&str> {
    Some(key.strip_prefix(RECORDS_PREFIX)?.split_once('/')?.0)
}

/// Returns the service that owns a record: that in its key, or for a flat one the first member of its JSON. `None` for records of
/// release 0.2.0.
pub fn record_service<'a>(key: &'a str, value: &'a [u8]) -> Option<&'a str> {
    named_service(key).or_else(|| {
        let name = value.strip_prefix(br#"{"service":""#)?.split(|byte| *byte == b'"').next()?;
        str::from_utf8(name).ok().filter(|name| !name.is_empty())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_is_of_the_mesh_only_if_it_covers_no_other_key() {
        for prefix in ["routes/", "rollouts/a", "outrigger/bundle", "outrigger/idempotency-x"] {
            assert!(is_mesh_prefix(prefix), "{prefix}");
        }
        for prefix in
            ["", "routes", "outrigger/", "outrigger/idem", "outrigger/idempotency/pay/", "a/routes/"]
        {
            assert!(!is_mesh_prefix(prefix), "{prefix}");
        }
    }

    #[test]
    fn a_record_belongs_to_the_service_in_its_key_or_else_in_its_value() {
        let marker = br#"{"service":"pay","fingerprint":"00","node":1,"life":1,"state":"not_kept"}"#;
        assert_eq!(record_service("outrigger/idempotency/cart/1/2", marker), Some("cart"));
        assert_eq!(record_service("outrigger/idempotency/00ff", marker), Some("pay"));
        let released = br#"{"state":{"answered":{"headers":[["service","pay"]]}}}"#;
        assert_eq!(record_service("outrigger/idempotency/00ff", released), None);
    }
}
