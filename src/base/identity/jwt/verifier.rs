//! Verifies tokens: issuer, signature, audience and validity. The time is an argument; other tasks update the keys.

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use http::{HeaderName, HeaderValue};
use serde_json::{Map, Value};

use super::{
    KeySource, Token,
    cache::Cache,
    keys::{IssuerKeys, Key, KeySet},
    refusal::Refusal,
    verified::Verified,
};
use crate::sha256;
use outrigger_telemetry::metrics::{JwtMetrics, JwtResult, Registry};
use outrigger_types::Claims;

/// Accepted tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtParams {
    /// The issuers; their names are unique.
    pub issuers: Vec<IssuerParams>,
}

/// An issuer of tokens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuerParams {
    /// The value of `iss` in its tokens, compared byte by byte.
    pub issuer: Arc<str>,
    /// Accepted audiences; empty accepts any.
    pub audiences: Vec<Box<str>>,
    /// Source of its keys.
    pub source: KeySource,
    /// Whether requests without a token are rejected.
    pub required: bool,
    /// Maximum clock difference.
    pub leeway: Duration,
    /// Maximum length of a token, in bytes.
    pub max_token: usize,
    /// Claims that are forwarded to the application, each in a header.
    pub forward_claims: Vec<(Box<str>, HeaderName)>,
    /// Whether the token itself is forwarded to the application.
    pub forward_token: bool,
}

/// An issuer with its keys.
#[derive(Debug)]
pub struct Issuer {
    /// Its configuration.
    pub params: IssuerParams,
    /// Its keys, which can be replaced.
    pub keys: Arc<IssuerKeys>,
    metrics: Arc<JwtMetrics>,
}

/// Verifies tokens of several issuers. Shared by all workers; never blocks.
#[derive(Debug)]
pub struct Verifier {
    issuers: Vec<Issuer>,
    /// Headers with forwarded claims. They are removed from requests, since clients could forge them.
    reserved: Vec<HeaderName>,
    required: bool,
    max_token: usize,
    /// Metrics for tokens without a known issuer.
    unknown_issuer_metrics: Arc<JwtMetrics>,
    cache: Cache,
    /// Time of the last log line, in seconds.
    last_logged: AtomicU64,
}

impl Verifier {
    /// Creates a verifier; `keys` returns the keys of an issuer.
    pub fn new(
        params: &JwtParams,
        registry: &Registry,
        mut keys: impl FnMut(&Arc<str>) -> Arc<IssuerKeys>,
    ) -> Self {
        let issuer = |params: &IssuerParams| Issuer {
            keys: keys(&params.issuer),
            metrics: JwtMetrics::resolve(registry, Some(&params.issuer)),
            params: params.clone(),
        };
        let issuers: Vec<Issuer> = params.issuers.iter().map(issuer).collect();
        let mut reserved: Vec<HeaderName> = Vec::new();
        for (_, header) in issuers.iter().flat_map(|issuer| &issuer.params.forward_claims) {
            if !reserved.contains(header) {
                reserved.push(header.clone());
            }
        }
        Self {
            reserved,
            required: params.issuers.iter().any(|issuer| issuer.required),
            max_token: params.issuers.iter().map(|issuer| issuer.max_token).max().unwrap_or_default(),
            unknown_issuer_metrics: JwtMetrics::resolve(registry, None),
            issuers,
            cache: Cache::default(),
            last_logged: AtomicU64::new(0),
        }
    }

    /// All issuers.
    pub fn issuers(&self) -> &[Issuer] {
        &self.issuers
    }

    /// Whether every request needs a token.
    pub fn is_required(&self) -> bool {
        self.required
    }

    /// Whether tokens of any issuer are forwarded to the application.
    pub fn forwards_tokens(&self) -> bool {
        self.issuers.iter().any(|issuer| issuer.params.forward_token)
    }

    /// Headers that only the sidecar may set.
    #[must_use]
    pub fn reserved(&self) -> &[HeaderName] {
        &self.reserved
    }

    /// Verifies `token` at the time `now`, or checks that none is required. Counts the result, and logs rejections at
    /// most once a second.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn verify(
        &self,
        token: Result<Option<&[u8]>, Refusal>,
        now: SystemTime,
    ) -> Result<Option<Arc<Verified>>, Refusal> {
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let found = match token {
            Ok(Some(token)) => self.cached_or_verified(token, now),
            Ok(None) if self.required => Err((Refusal::Missing, None)),
            Ok(None) => return Ok(None),
            Err(refusal) => Err((refusal, None)),
        };
        match found {
            Ok(verified) => {
                if let Some(issuer) = self.issuers.get(verified.issuer) {
                    issuer.metrics.record_verification(JwtResult::Accepted);
                }
                Ok(Some(verified))
            }
            Err((refusal, issuer)) => {
                issuer
                    .map_or(&self.unknown_issuer_metrics, |issuer| &issuer.metrics)
                    .record_verification(refusal.result());
                self.log_rejection(refusal, issuer, now);
                Err(refusal)
            }
        }
    }

    /// Like [`Self::verify`], but counts, logs and caches nothing, and asks for no new keys.
    ///
    /// # Errors
    /// Why the token is rejected.
    pub fn dry_run(&self, token: Option<&[u8]>, now: SystemTime) -> Result<Option<Arc<Verified>>, Refusal> {
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let Some(text) = token else { return if self.required { Err(Refusal::Missing) } else { Ok(None) } };
        let token = Token::read(text)?;
        let (index, issuer) = self.issuer_of(&token)?;
        Ok(Some(Arc::new(issuer.verify(&token, text.len(), index, now, |_| ())?.0)))
    }

    fn issuer_of(&self, token: &Token<'_>) -> Result<(usize, &Issuer), Refusal> {
        let (claimed, mut issuers) = (token.issuer(), self.issuers.iter().enumerate());
        issuers.find(|(_, issuer)| claimed == Some(&*issuer.params.issuer)).ok_or(Refusal::Issuer)
    }

    /// Returns the token from the cache, or verifies it. An error includes the issuer that it is counted for.
    fn cached_or_verified(&self, text: &[u8], now: u64) -> Result<Arc<Verified>, (Refusal, Option<&Issuer>)> {
        let without_issuer = |refusal: Refusal| (refusal, None::<&Issuer>);
        if text.len() > self.max_token {
            return Err(without_issuer(Refusal::TooLarge));
        }
        let digest = sha256(text);
        let is_current = |verified: &Verified, keys| {
            self.issuers.get(verified.issuer).is_some_and(|issuer| issuer.keys.set.peek().version == keys)
        };
        if let Some(known) = self.cache.find(&digest, now, is_current) {
            return Ok(known);
        }
        let token = Token::read(text).map_err(without_issuer)?;
        let (index, issuer) = self.issuer_of(&token).map_err(without_issuer)?;
        let (verified, keys) = issuer
            .verify(&token, text.len(), index, now, IssuerKeys::request_refresh)
            .map_err(|refusal| (refusal, Some(issuer)))?;
        let verified = Arc::new(verified);
        self.cache.insert(digest, &verified, keys, now);
        Ok(verified)
    }

    /// Logs a rejection. Limited to one line a second, because clients can send any number of invalid tokens.
    fn log_rejection(&self, refusal: Refusal, issuer: Option<&Issuer>, now: u64) {
        if self.last_logged.swap(now, Relaxed) != now {
            let issuer = issuer.map_or("none", |issuer| &*issuer.params.issuer);
            tracing::warn!(issuer, reason = %refusal, "request rejected: missing or invalid token");
        }
    }

    #[cfg(test)]
    pub(super) fn cache_len(&self) -> usize {
        self.cache.len()
    }
}

impl Issuer {
    /// Verifies a token and returns it with the version of the keys. The signature is checked first, since audience and
    /// times are untrusted before.
    fn verify(
        &self,
        token: &Token<'_>,
        length: usize,
        index: usize,
        now: u64,
        on_unknown_key: fn(&IssuerKeys),
    ) -> Result<(Verified, u64), Refusal> {
        let params = &self.params;
        if length > params.max_token {
            return Err(Refusal::TooLarge);
        }
        let keys = self.keys.load();
        token.check_signature(&keys).inspect_err(|refusal| {
            // The signing key may be new. Without key IDs, a wrong signature is the only indication.
            let is_unnamed = *refusal == Refusal::Signature && !keys.contains_id(token.key_id.as_deref());
            if *refusal == Refusal::UnknownKey || is_unnamed {
                on_unknown_key(&self.keys);
            }
        })?;
        if !params.audiences.is_empty() && !has_audience(&token.payload, &params.audiences)? {
            return Err(Refusal::Audience);
        }
        let (from, until) = lifetime(&token.payload, params.leeway.as_secs(), now)?;
        let claims = flatten(&token.payload)?;
        let mut headers = Vec::new();
        for (name, header) in &params.forward_claims {
            let values = claims.values(name);
            if !values.is_empty() {
                headers.push((header.clone(), header_value(values, is_list(&token.payload, name))?));
            }
        }
        let forward_token = params.forward_token;
        let verified = Verified {
            claims: Arc::new(claims),
            headers,
            forward_token,
            issuer: index,
            valid_from: from,
            valid_until: until,
        };
        Ok((verified, keys.version))
    }
}

impl Token<'_> {
    /// Returns its claims if one of `keys` has signed it and it is valid `now`. The clock of its issuer may be `ahead`, but
    /// its end has no leeway. The caller checks issuer and audience.
    ///
    /// # Errors
    /// See [`Refusal`].
    pub fn verify(&self, keys: &KeySet, ahead: Duration, now: SystemTime) -> Result<Claims, Refusal> {
        let now = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        self.check_signature(keys)?;
        if self.expiry().is_some_and(|end| now >= end) {
            return Err(Refusal::Expired);
        }
        lifetime(&self.payload, ahead.as_secs(), now)?;
        flatten(&self.payload)
    }

    /// The end that it claims, in seconds since 1970.
    pub fn expiry(&self) -> Option<u64> {
        seconds(&self.payload, "exp").ok()?
    }

    fn check_signature(&self, keys: &KeySet) -> Result<(), Refusal> {
        let candidates = keys.candidates(self.key_id.as_deref(), self.algorithm)?;
        let message = self.message.as_bytes();
        let verifies = |key: &&Key| {
            let verified =
                jsonwebtoken::crypto::verify(self.signature, message, &key.decoding_key, self.algorithm);
            // An error means that the key is unusable.
            verified.unwrap_or(false)
        };
        if candidates.iter().take(MAX_KEYS_TRIED).any(verifies) { Ok(()) } else { Err(Refusal::Signature) }
    }
}

/// `aud` is a string or a list of strings (RFC 7519 §4.1.3).
fn has_audience(payload: &Map<String, Value>, audiences: &[Box<str>]) -> Result<bool, Refusal> {
    let is_accepted =
        |value: &Value| value.as_str().is_some_and(|one| audiences.iter().any(|audience| **audience == *one));
    match payload.get("aud") {
        None => Ok(false),
        Some(one @ Value::String(_)) => Ok(is_accepted(one)),
        Some(Value::Array(list)) => Ok(list.iter().any(is_accepted)),
        Some(_) => Err(Refusal::Malformed("its `aud` is not a string")),
    }
}

/// Returns start and end of the validity in seconds, including the leeway.
fn lifetime(payload: &Map<String, Value>, leeway: u64, now: u64) -> Result<(u64, u64), Refusal> {
    let expires = seconds(payload, "exp")?.ok_or(Refusal::Malformed("it has no `exp`"))?;
    let not_before = seconds(payload, "nbf")?.unwrap_or_default();
    let issued = seconds(payload, "iat")?.unwrap_or_default();
    let from = not_before.max(issued).saturating_sub(leeway);
    let until = expires.saturating_add(leeway);
    if now >= until {
        return Err(Refusal::Expired);
    }
    if now < from {
        return Err(Refusal::NotYetValid);
    }
    Ok((from, until))
}

/// Parses a time of RFC 7519 §2. Fractions are cut off, which is irrelevant for a leeway in whole seconds.
fn seconds(payload: &Map<String, Value>, name: &str) -> Result<Option<u64>, Refusal> {
    /// Largest value up to which a float represents every second; in the year 285 million.
    const LATEST: f64 = 9_007_199_254_740_992.0;
    let Some(value) = payload.get(name) else { return Ok(None) };
    let time = value.as_f64().filter(|time| (0.0..=LATEST).contains(time));
    match (value, time) {
        (Value::Number(_), Some(time)) => Ok(Some(time as u64)),
        _ => Err(Refusal::Malformed("one of its times is not a valid number of seconds")),
    }
}

/// Returns the claims by name; claims inside objects have dotted names. Duplicate names are rejected, because in
/// `{"a.b": 1, "a": {"b": 2}}` one claim could be mistaken for the other.
fn flatten(payload: &Map<String, Value>) -> Result<Claims, Refusal> {
    let mut by_name: BTreeMap<String, Vec<Box<str>>> = BTreeMap::new();
    let mut pending: Vec<(String, &Value)> =
        payload.iter().map(|(name, value)| (name.clone(), value)).collect();
    let mut bytes = 0_usize;
    while let Some((name, value)) = pending.pop() {
        // Dotted names repeat their parents; limits the memory for a deep tree with long names.
        bytes += name.len();
        if bytes > MAX_NAME_BYTES {
            return Err(Refusal::Malformed("its claims have names that are too long"));
        }
        let values = match value {
            Value::Object(members) => {
                pending.extend(members.iter().map(|(member, value)| (format!("{name}.{member}"), value)));
                continue;
            }
            // Values in nested lists, and objects in lists, have no name.
            Value::Array(items) => items.iter().filter_map(scalar).collect(),
            Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
                scalar(value).into_iter().collect()
            }
        };
        if by_name.insert(name, values).is_some() {
            return Err(Refusal::Malformed("two of its claims have the same name"));
        }
    }
    let to_pairs = |(name, values): (String, Vec<Box<str>>)| {
        let name: Box<str> = name.into();
        values.into_iter().map(move |value| (name.clone(), value))
    };
    Ok(by_name.into_iter().flat_map(to_pairs).collect())
}

fn scalar(value: &Value) -> Option<Box<str>> {
    match value {
        Value::String(text) => Some(text.as_str().into()),
        Value::Number(_) | Value::Bool(_) => Some(value.to_string().into()),
        Value::Null | Value::Array(_) | Value::Object(_) => None,
    }
}

/// Whether the claim `name`, which may be nested, is a list, even with a single value.
fn is_list(claims: &Map<String, Value>, name: &str) -> bool {
    let within = |(dot, _)| {
        let inner = claims.get(&name[..dot]).and_then(Value::as_object);
        inner.is_some_and(|inner| is_list(inner, &name[dot + 1..]))
    };
    claims.get(name).map_or_else(|| name.match_indices('.').any(within), Value::is_array)
}

/// Returns the values separated by commas. A value with other characters than visible ASCII, or with a comma in a list,
/// is encoded as in RFC 8187 §3.2: `UTF-8''J%C3%B6rg`. The same applies to a value that itself starts like that, to
/// avoid confusion.
fn header_value(values: &[Box<str>], is_list: bool) -> Result<HeaderValue, Refusal> {
    let visible = |value: &str| {
        value.bytes().all(|byte| byte == b' ' || byte.is_ascii_graphic()) && value.trim() == value
    };
    let is_marked =
        |value: &str| value.get(..EXTENDED.len()).is_some_and(|start| start.eq_ignore_ascii_case(EXTENDED));
    let encode = |value: &str| {
        let is_plain = visible(value) && !is_marked(value) && !(is_list && value.contains(','));
        if is_plain { value.to_owned() } else { extended(value) }
    };
    let values: Vec<String> = values.iter().map(|value| encode(value)).collect();
    HeaderValue::try_from(values.join(","))
        .map_err(|_| Refusal::Malformed("one of its claims cannot be forwarded in a header"))
}

fn extended(value: &str) -> String {
    let mut text = EXTENDED.to_owned();
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"!#$&+-.^_`|~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

const EXTENDED: &str = "UTF-8''";

/// Maximum number of keys tried for one token, since each attempt costs as much as a handshake.
const MAX_KEYS_TRIED: usize = 16;

/// Maximum total length of the names, in bytes.
const MAX_NAME_BYTES: usize = 64 * 1024;
