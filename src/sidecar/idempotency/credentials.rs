//! Who sent a request, as far as its head tells. There are two ways to be wrong: to take two users for one gives away a
//! response, and to take one user for two runs a request twice. So there are two answers, and a request that matches an
//! earlier one in the first but not in the second neither runs nor gets the response.

use std::collections::BTreeSet;

use data_encoding::{BASE64, BASE64URL_NOPAD};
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
    /// The part of `identity` that stays when a token or a session is renewed; `None` if all of it does.
    pub lasting: Option<Hash>,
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
        // A client with an API key may get a session cookie between two attempts.
        let has_api_key = clues.iter().any(|clue| clue.kind == Kind::Account && clue.source.ends_with("key"));
        let identity = clues.iter().filter(|clue| match clue.kind {
            Kind::Account => true,
            Kind::Name | Kind::Token => Some(clue.kind) == strongest,
            Kind::Session | Kind::LikelySession => Some(clue.kind) == strongest && !has_api_key,
            Kind::Secret | Kind::OtherCookie => false,
        });
        // Browsers change cookies all the time, so those of unknown purpose count only if nothing else does.
        let has_credential = identity.clone().next().is_some();
        let proof = clues.iter().filter(|clue| clue.kind != Kind::OtherCookie || !has_credential);

        // A request without a name may also get its first session between two attempts.
        let may_change = strongest != Some(Kind::Name) || identity.clone().any(|clue| clue.is_renewable);
        let lasting = may_change.then(|| digest(key, identity.clone().filter(|clue| !clue.is_renewable)));
        Self { identity: digest(key, identity), proof: digest(key, proof), lasting }
    }
}

/// A part of a request that tells something about its user.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Clue {
    kind: Kind,
    /// The header or cookie.
    source: String,
    value: Vec<u8>,
    /// Whether it is an opaque token or a session, which one user may replace by another.
    is_renewable: bool,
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
    /// The session cookie of a common framework.
    Session,
    /// A cookie that is named like a session.
    LikelySession,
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
    let mut add = |kind, source: &str, value: &[u8], is_renewable| {
        // Anybody can write a name into a token, so the token itself stays part of the proof.
        let name = (Kind::Name..=Kind::LikelySession).contains(&kind).then(|| claimed_name(value)).flatten();
        let kind = if name.is_some() { Kind::Secret } else { kind };
        if let Some(value) = name {
            clues.insert(Clue { kind: Kind::Name, source: source.to_owned(), value, is_renewable: false });
        }
        clues.insert(Clue { kind, source: source.to_owned(), value: value.to_vec(), is_renewable });
    };
    for (name, value) in headers {
        let is_verified = name == header::AUTHORIZATION && verified.is_some();
        if let Some(kind) = kind(Credential::Header(name.clone()), header_kind(name)).filter(|_| !is_verified)
        {
            let mut value = value.as_bytes().to_vec();
            if name == header::AUTHORIZATION
                && let Some(end) = value.iter().position(|byte| *byte == b' ')
            {
                // The scheme has no case (RFC 9110 §11.1).
                value[..end].make_ascii_lowercase();
            }
            add(kind, name.as_str(), &value, is_renewable_header(name));
        }
    }
    let cookies =
        headers.get_all(header::COOKIE).iter().flat_map(|field| field.as_bytes().split(|byte| *byte == b';'));
    for cookie in cookies.map(<[u8]>::trim_ascii).filter(|cookie| !cookie.is_empty()) {
        let (name, value) = split_once(cookie, b'=').unwrap_or((b"", cookie));
        let name = String::from_utf8_lossy(name);
        if let Some(kind) = kind(Credential::Cookie(name.to_string()), Some(cookie_kind(&name))) {
            let is_session = matches!(cookie_kind(&name), Kind::Session | Kind::LikelySession);
            // `uid` is named like a session, but in `credentials` it is taken for the name of a user.
            let names_user = kind == Kind::Name && USER_HEADERS.contains(&&*name.replace('_', "-"));
            add(kind, &format!("cookie:{name}"), value, is_session && !names_user);
        }
    }
    if let (Some(claims), Some(kind)) =
        (verified, kind(Credential::Header(header::AUTHORIZATION), Some(Kind::Name)))
    {
        let (claims, source): (BTreeSet<_>, _) = (claims.iter().collect(), header::AUTHORIZATION.to_string());
        // Any other claim may say for whom the subject acts.
        clues.insert(Clue {
            kind: Kind::Secret,
            source: source.clone(),
            value: lasting(&claims),
            is_renewable: false,
        });
        clues.insert(Clue { kind, source, value: subject(&claims), is_renewable: false });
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
        let may_name_user = text.split('-').any(|word| USER_WORDS.contains(&word))
            && !["user-agent", "sec-", "outrigger-"].iter().any(|part| text.contains(part));
        ((is_secret(name.as_str()) || may_name_user) && !is_other).then_some(Kind::Secret)
    }
}

fn is_renewable_header(name: &HeaderName) -> bool {
    match header_kind(name) {
        Some(Kind::Token) => true,
        Some(Kind::Secret) => is_secret(name.as_str()),
        _ => false,
    }
}

fn cookie_kind(name: &str) -> Kind {
    let name = name.to_ascii_lowercase();
    let name = name.strip_prefix("__host-").or_else(|| name.strip_prefix("__secure-")).unwrap_or(&name);
    if is_about_forgery(name) || THIRD_PARTY_COOKIES.iter().any(|start| name.starts_with(start)) {
        Kind::OtherCookie
    } else if SESSION_COOKIES.contains(&name)
        || name.starts_with(".aspnetcore.")
        || name.ends_with("_session")
    {
        Kind::Session
    } else if name.ends_with("sid") || name == "uid" || SESSION_WORDS.iter().any(|word| name.contains(word)) {
        Kind::LikelySession
    } else {
        Kind::OtherCookie
    }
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
        return Some(subject(&claims.iter().map(|(name, value)| (*name, value.as_str())).collect()));
    }
    if value.starts_with(b"basic ") {
        return Some(split_once(&BASE64.decode(rest).ok()?, b':')?.0.to_vec())
            .filter(|user| !user.is_empty());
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
fn subject(claims: &BTreeSet<(&str, &str)>) -> Vec<u8> {
    let Some(user) = USER_CLAIMS.iter().copied().find(|user| claims.iter().any(|(name, _)| name == user))
    else {
        return lasting(claims);
    };
    hash_claims(claims, |name| name == user || TENANT_CLAIMS.contains(&name))
}

/// Returns what stays the same when a token is renewed.
fn lasting(claims: &BTreeSet<(&str, &str)>) -> Vec<u8> {
    hash_claims(claims, |name| !RENEWED_CLAIMS.contains(&name))
}

fn hash_claims(claims: &BTreeSet<(&str, &str)>, counts: impl Fn(&str) -> bool) -> Vec<u8> {
    hash(claims.iter().copied().filter(|(name, _)| counts(name)).flat_map(<[&str; 2]>::from)).to_vec()
}

fn split_once(text: &[u8], separator: u8) -> Option<(&[u8], &[u8])> {
    let (before, rest) = text.split_at(text.iter().position(|byte| *byte == separator)?);
    Some((before, rest.get(1..)?))
}

// The lists below are in docs/reference/idempotency.md. A change to them renames the records of those who send such a
// header or cookie. Headers are written without a leading `x-`.

/// Headers in which gateways and authentication proxies name the user.
const USER_HEADERS: &[&str] = &[
    "user",
    "user-id",
    "userid",
    "username",
    "user-email",
    "uid",
    "remote-user",
    "forwarded-user",
    "forwarded-email",
    "auth-request-user",
    "auth-request-email",
    "authenticated-userid",
    "customer-id",
    "amzn-oidc-identity",
    "ms-client-principal-id",
    "goog-authenticated-user-id",
];
const TOKEN_HEADERS: &[&str] = &[
    "authorization",
    "auth-token",
    "access-token",
    "api-token",
    "session-token",
    "session-id",
    "jwt-assertion",
    "cf-access-jwt-assertion",
];
/// Ends of names.
const ACCOUNT_HEADERS: &[&str] = &[
    "api-key",
    "apikey",
    "tenant",
    "tenant-id",
    "account",
    "account-id",
    "merchant-id",
    "client-id",
    "consumer-id",
    "org-id",
    "organization-id",
];
/// Words in the names of other headers that may tell users apart.
const USER_WORDS: &[&str] = &[
    "user",
    "userid",
    "username",
    "userinfo",
    "uid",
    "email",
    "customer",
    "merchant",
    "consumer",
    "principal",
    "identity",
    "subject",
    "member",
    "owner",
    "org",
    "organization",
    "assertion",
    "dn",
];
const SESSION_COOKIES: &[&str] = &[
    "sid",
    "session",
    "sessionid",
    "session_id",
    "jsessionid",
    "phpsessid",
    "connect.sid",
    "asp.net_sessionid",
];
const SESSION_WORDS: &[&str] = &["sess", "auth", "token", "jwt", "login", "user"];
/// Starts of the cookies of analytics tools, chat widgets, firewalls and payment forms that are named like sessions.
const THIRD_PARTY_COOKIES: &[&str] =
    &["_hj", "ai_", "ajs_", "_uet", "__stripe_", "aws-waf-", "intercom-", "sbjs_", "rl_", "ph_"];
/// The first of these that a token has names its user.
const USER_CLAIMS: &[&str] = &["sub", "user_id", "uid", "oid", "username", "email"];
/// One user may act for several tenants.
const TENANT_CLAIMS: &[&str] = &["iss", "tid", "tenant", "tenant_id", "org_id", "account_id", "merchant_id"];
/// With those of OpenID Connect, Microsoft Entra ID and Amazon Cognito.
const RENEWED_CLAIMS: &[&str] = &[
    "exp",
    "iat",
    "nbf",
    "jti",
    "nonce",
    "auth_time",
    "at_hash",
    "c_hash",
    "sid",
    "session_state",
    "uti",
    "aio",
    "rh",
    "origin_jti",
    "event_id",
];

#[cfg(test)]
mod tests;
