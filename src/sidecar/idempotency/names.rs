//! The names of entries in the store, and the hashes that they consist of. They are a format on disk: a key whose name
//! changes runs again.

use aws_lc_rs::digest::{Context, SHA256};
use data_encoding::HEXLOWER;

const PREFIX: &str = "outrigger/idempotency/";

/// The first 128 bits of a SHA-256: enough that nobody finds an input for the hash of somebody else.
pub(crate) type Hash = [u8; 16];

/// Returns the prefix of all records of `key`, whoever sent it.
pub fn records_of(service: &str, key: &str) -> String {
    format!("{PREFIX}{service}/{}/", HEXLOWER.encode(&hash([key])))
}

/// Returns the name of the record of one client. Parts that are outside the scope of the key are empty.
pub(crate) fn record(service: &str, key: &str, host: &str, caller: &str, user: &[u8]) -> String {
    let client = hash([key.as_bytes(), host.as_bytes(), caller.as_bytes(), user]);
    records_of(service, key) + &HEXLOWER.encode(&client)
}

/// Returns the name of the guard of one request, with this `fingerprint`, for all users with the `lasting` part of an identity.
pub(crate) fn guard(
    service: &str,
    key: &str,
    host: &str,
    caller: &str,
    lasting: &Hash,
    fingerprint: &[u8],
) -> String {
    let request = hash([key.as_bytes(), host.as_bytes(), caller.as_bytes(), lasting, fingerprint]);
    records_of(service, key) + &HEXLOWER.encode(&request)
}

/// Returns the name under which release 0.2.0 keeps `key`: by the host of an outbound request, or else by the service.
pub fn flat(service: &str, host: Option<&str>, key: &str) -> String {
    let scope = host.map_or_else(|| format!("service/{service}"), |host| format!("host/{host}"));
    format!("{PREFIX}{}", HEXLOWER.encode(&sha256([&*scope, key])))
}

/// Returns the ID by which clients and operators refer to the entry `name`.
pub fn id(name: &str) -> &str {
    name.rsplit('/').next().unwrap_or(name)
}

pub(crate) fn hash(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> Hash {
    let all = sha256(parts);
    std::array::from_fn(|at| all[at])
}

/// Hashes parts with their lengths, so that they cannot be confused by moving their boundaries.
pub(crate) fn sha256(parts: impl IntoIterator<Item = impl AsRef<[u8]>>) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.as_ref().len() as u64).to_be_bytes());
        context.update(part.as_ref());
    }
    let digest = context.finish();
    std::array::from_fn(|at| digest.as_ref()[at])
}
