//! Who sent a request, as far as its head tells. There are two ways to be wrong: to take two users for one gives away a
//! response, and to take one user for two runs a request twice. So there are two answers, and a request that matches an
//! earlier one in the first but not in the second neither runs nor gets the response.

use std::collections::BTreeSet;

use data_encoding::BASE64URL_NOPAD;
use http::{HeaderMap, HeaderName, header};
use serde_json::{Map, Value};

use crate::names::{Hash, hash};
use outrigger_policy::idempotency::Credential;
use outrigger_telemetry::access_log::is_secret;
use outrigger_types::{Claims, IDEMPOTENCY_KEY};

/// The user of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct User {
    /// Who the request appears to come from. It stays the same when credentials are renewed, if they show whose they are.
    pub identity: Hash,
    /// Everything that may have authenticated the request.
    pub proof: Hash,
}

impl User {
    /// Returns the user of a request with the idempotency key `key`, which salts the hashes. `verified` has the claims of
    /// its bearer token if that was verified; `configured` is the setting `credentials`.
    pub fn of(key: &str, headers: &HeaderMap, verified: Option<&Claims>, configured: &[Credential]) -> Self {
        let mut clues = clues(headers, verified, configured);
        if clues.is_empty() {
            clues = self::clues(headers, verified, &[]);
        }
        let strongest = clues.iter().map(|clue| clue.kind).filter(|kind| *kind != Kind::Account).min();
        let identity = clues.iter().filter(|clue| match clue.kind {
            Kind::Account => true,
            Kind::Name | Kind::Token | Kind::Session => Some(clue.kind) == strongest,
            Kind::Secret | Kind::OtherCookie => false,
        });
        // Browsers change cookies all the time, so those of unknown purpose count only if nothing else does.
        let has_credential = identity.clone().next().is_some();
        let proof = clues.iter().filter(|clue| clue.kind != Kind::OtherCookie || !has_credential);
        Self { identity: digest(key, identity), proof: digest(key, proof) }
    }
}

/// A part of a request that tells something about its user.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Clue {
    kind: Kind,
    /// The header or cookie.
    source: String,
    value: Vec<u8>,
}

/// How a clue identifies a user. Of names, tokens and sessions, only the first kind that a request has does: the later
/// ones change more often while the user stays the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    /// Does not change, but may stand for many users: an API key, a tenant.
    Account,
    /// Names the user.
    Name,
    /// An opaque token.
    Token,
    /// A cookie that is named like a session.
    Session,
    /// May authenticate the request, and may differ in each one.
    Secret,
    OtherCookie,
}

fn digest<'a>(key: &'a str, clues: impl Iterator<Item = &'a Clue>) -> Hash {
    let parts = clues.flat_map(|clue| [clue.source.as_bytes(), &clue.value]);
    hash([key.as_bytes()].into_iter().chain(parts))
}

/// Returns the clues in the `configured` places, or without any in the usual ones.
fn clues(headers: &HeaderMap, verified: Option<&Claims>, configured: &[Credential]) -> BTreeSet<Clue> {
    let kind = |credential: Credential, usual: Option<Kind>| match configured {
        [] => usual,
        _ => configured.contains(&credential).then_some(Kind::Name),
    };
    let mut clues = BTreeSet::new();
    let mut add = |kind, source: &str, value: &[u8]| {
        // Anybody can write a name into a token, so the token itself stays part of the proof.
        let name =
            matches!(kind, Kind::Name | Kind::Token | Kind::Session).then(|| claimed_name(value)).flatten();
        let kind = if name.is_some() { Kind::Secret } else { kind };
        clues.extend(name.map(|value| Clue { kind: Kind::Name, source: source.to_owned(), value }));
        clues.insert(Clue { kind, source: source.to_owned(), value: value.to_vec() });
    };
    for (name, value) in headers {
        let is_verified = name == header::AUTHORIZATION && verified.is_some();
        if let Some(kind) = kind(Credential::Header(name.clone()), header_kind(name)).filter(|_| !is_verified)
        {
            add(kind, name.as_str(), value.as_bytes());
        }
    }
    let cookies =
        headers.get_all(header::COOKIE).iter().flat_map(|field| field.as_bytes().split(|byte| *byte == b';'));
    for cookie in cookies.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty()) {
        let (name, value) = split_once(cookie, b'=').unwrap_or((b"", cookie));
        let name = String::from_utf8_lossy(name);
        if let Some(kind) = kind(Credential::Cookie(name.to_string()), Some(cookie_kind(&name))) {
            add(kind, &format!("cookie:{name}"), value);
        }
    }
    if let (Some(claims), Some(kind)) =
        (verified, kind(Credential::Header(header::AUTHORIZATION), Some(Kind::Name)))
    {
        clues.insert(Clue {
            kind,
            source: header::AUTHORIZATION.to_string(),
            value: subject(claims.iter().collect()),
        });
    }
    clues
}

fn header_kind(name: &HeaderName) -> Option<Kind> {
    let text = name.as_str().replace('_', "-");
    let text = text.strip_prefix("x-").unwrap_or(&text);
    if USER_HEADERS.contains(&text) {
        Some(Kind::Name)
    } else if TOKEN_HEADERS.contains(&text) {
        Some(Kind::Token)
    } else if ACCOUNT_HEADERS.iter().any(|end| text.ends_with(end)) {
        Some(Kind::Account)
    } else {
        let is_other = name == header::COOKIE || name == IDEMPOTENCY_KEY || is_about_forgery(text);
        (is_secret(name) && !is_other).then_some(Kind::Secret)
    }
}

fn cookie_kind(name: &str) -> Kind {
    let name = name.to_ascii_lowercase();
    let is_session = name.ends_with("sid") || SESSION_WORDS.iter().any(|word| name.contains(word));
    let is_other = is_about_forgery(&name) || ANALYTICS_COOKIES.iter().any(|start| name.starts_with(start));
    if is_session && !is_other { Kind::Session } else { Kind::OtherCookie }
}

/// Tokens against cross-site request forgery go with a session, and may differ in each request.
fn is_about_forgery(name: &str) -> bool {
    name.contains("csrf") || name.contains("xsrf")
}

/// Returns whom a credential says it belongs to, without checking it: the subject of a JWT, or the account of a
/// signature such as `Digest username="ada", nonce=…`.
fn claimed_name(value: &[u8]) -> Option<Vec<u8>> {
    let rest = split_once(value, b' ').map_or(value, |(_scheme, rest)| rest.trim_ascii());
    if let [_, payload, _] = rest.split(|byte| *byte == b'.').collect::<Vec<_>>()[..]
        && let Ok(payload) = BASE64URL_NOPAD.decode(payload)
        && let Ok(claims) = serde_json::from_slice::<Map<String, Value>>(&payload)
    {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let claims: Vec<_> = claims.iter().map(|(name, value)| (name.as_str(), text(value))).collect();
        return Some(subject(claims.iter().map(|(name, value)| (*name, value.as_str())).collect()));
    }
    let parameters = split_once(value, b' ')?.1.split(|byte| *byte == b',');
    parameters.filter_map(|parameter| split_once(parameter.trim_ascii(), b'=')).find_map(|(name, value)| {
        match &*name.to_ascii_lowercase() {
            // AWS Signature Version 4 appends the date.
            b"credential" => Some(split_once(value, b'/').map_or(value, |(account, _)| account).to_vec()),
            b"username" | b"keyid" | b"oauth_token" => Some(value.to_vec()),
            _ => None,
        }
    })
}

/// Returns what the tokens of one user have in common. `sub` is unique only with `iss` (RFC 7519 §4.1.2).
fn subject(claims: BTreeSet<(&str, &str)>) -> Vec<u8> {
    let has_subject = claims.iter().any(|(name, _)| *name == "sub");
    let lasts =
        |name| if has_subject { SUBJECT_CLAIMS.contains(&name) } else { !RENEWED_CLAIMS.contains(&name) };
    hash(claims.into_iter().filter(|(name, _)| lasts(*name)).flat_map(<[&str; 2]>::from)).to_vec()
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let (before, rest) = text.split_at(text.iter().position(|byte| *byte == separator)?);
    Some((before, rest.get(1..)?))
}

// The lists below are in docs/operations/idempotency.md. A change to them renames the records of those who send such a
// header or cookie. Headers are written without a leading `x-`.

/// Headers in which gateways and authentication proxies name the user.
const USER_HEADERS: [&str; 11] = [
    "user",
    "user-id",
    "userid",
    "username",
    "remote-user",
    "forwarded-user",
    "forwarded-email",
    "auth-request-user",
    "auth-request-email",
    "authenticated-userid",
    "customer-id",
];
const TOKEN_HEADERS: [&str; 6] =
    ["authorization", "auth-token", "access-token", "api-token", "session-token", "session-id"];
/// Ends of names.
const ACCOUNT_HEADERS: [&str; 6] = ["api-key", "apikey", "tenant", "tenant-id", "account", "account-id"];
const SESSION_WORDS: [&str; 6] = ["sess", "auth", "token", "jwt", "login", "user"];
/// Hotjar, Application Insights, Segment and Microsoft Advertising name their cookies like sessions.
const ANALYTICS_COOKIES: [&str; 4] = ["_hj", "ai_", "ajs_", "_uet"];
/// One subject may act for several tenants.
const SUBJECT_CLAIMS: [&str; 6] = ["iss", "sub", "tid", "tenant", "tenant_id", "org_id"];
const RENEWED_CLAIMS: [&str; 6] = ["exp", "iat", "nbf", "jti", "nonce", "auth_time"];

#[cfg(test)]
mod tests;
