//! An operator's signature of one request to the admin API, or of a login for the dashboard (ADR 0092). It is one line of
//! words, so that it fits into a header. Whether its key is that of an operator is not decided here.

use std::{fmt, time::Duration};

use aws_lc_rs::digest::{Context, SHA256};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};

use super::{OperatorKey, sign};
use crate::percent_decode;

/// The scheme of `Authorization` for a signed request.
pub const SIGNATURE_SCHEME: &str = "Outrigger";
/// The header with which a command asks for a [`Challenge`]. It has the method and the path of its next request.
pub const CHALLENGE_REQUEST: &str = "x-outrigger-sign";
/// The header with the answer.
pub const CHALLENGE: &str = "x-outrigger-challenge";
/// How long a login for the dashboard is valid.
pub const LOGIN_LIFETIME: Duration = Duration::from_secs(3600);
/// Start of a login.
pub const LOGIN_PREFIX: &str = "orl1.";

/// What a sidecar wants in the signature of the next request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Challenge {
    /// The sidecar takes it once, and only for a short time.
    pub ticket: String,
    /// The same from the server that is to carry out the request, if that is another sidecar.
    pub server_ticket: Option<String>,
    /// The service of the sidecar. Members take the signature only from that service.
    pub service: String,
}

/// All of a request that decides what it does.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestContent<'a> {
    /// The header `Idempotency-Key`; empty without one.
    pub idempotency_key: &'a [u8],
    /// The header `If-Match`; empty without one.
    pub if_match: &'a [u8],
    /// The body.
    pub body: &'a [u8],
}

/// A request or a login with a right signature of its key.
#[derive(Clone, PartialEq, Eq)]
pub struct SignedRequest {
    /// The key that has signed.
    pub key: OperatorKey,
    /// When, in milliseconds since 1970 on the clock of the command.
    pub at_ms: u64,
    /// For whom. In a login, the ticket is the hash of a secret that no other member gets.
    pub challenge: Challenge,
    /// The `Host` of the request: where the command has connected.
    pub host: String,
    /// Its method.
    pub method: String,
    target_hash: String,
    content_hash: String,
    /// The path and the query; empty while only their hash is known.
    target: String,
    text: String,
}

impl Challenge {
    /// Parses the value of [`CHALLENGE`].
    pub fn parse(text: &str) -> Option<Self> {
        let [ticket, server_ticket, service] = words(text)?;
        let server_ticket = (server_ticket != NONE).then(|| server_ticket.to_owned());
        Some(Self { ticket: ticket.to_owned(), server_ticket, service: service.to_owned() })
    }
}

impl fmt::Display for Challenge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let service = if self.service.is_empty() { NONE } else { &self.service };
        write!(f, "{} {} {service}", self.ticket, self.server_ticket.as_deref().unwrap_or(NONE))
    }
}

impl SignedRequest {
    /// Returns what follows the scheme in `Authorization`; `None` if `token` is no operator's token.
    pub fn sign(
        token: &str,
        challenge: &Challenge,
        (host, method, target): (&str, &str, &str),
        content: RequestContent<'_>,
        now_ms: u64,
    ) -> Option<String> {
        let (key, target, content) =
            (OperatorKey::from_token(token)?, hash(&[target.as_bytes()]), content.hash());
        let claim = format!("{key} {now_ms} {challenge} {host} {method} {target} {content}");
        let signature = sign(token, signed_text(&claim).as_bytes())?;
        Some(format!("{claim} {}", BASE64URL_NOPAD.encode(&signature)))
    }

    /// Returns a login for the sidecars of `service`. `secret` must be random.
    pub fn sign_login(token: &str, service: &str, secret: &[u8; 16], now_ms: u64) -> Option<String> {
        let secret = HEXLOWER.encode(secret);
        let challenge = Challenge {
            ticket: hash(&[secret.as_bytes()]),
            server_ticket: None,
            service: service.to_owned(),
        };
        let signed = Self::sign(token, &challenge, (NONE, LOGIN, ""), RequestContent::default(), now_ms)?;
        Some(format!("{LOGIN_PREFIX}{secret}.{}", BASE64URL_NOPAD.encode(signed.as_bytes())))
    }

    /// Parses the result of [`Self::sign`]; `None` unless its signature is right.
    pub fn verify(text: &str) -> Option<Self> {
        let [key, at_ms, ticket, server_ticket, service, host, method, target_hash, content_hash, signature] =
            words(text)?;
        let (key, claim): (OperatorKey, _) = (key.parse().ok()?, text.rsplit_once(' ')?.0);
        let signature = BASE64URL_NOPAD.decode(signature.as_bytes()).ok()?;
        key.verify(signed_text(claim).as_bytes(), &signature).then_some(())?;
        Some(Self {
            key,
            at_ms: at_ms.parse().ok()?,
            challenge: Challenge::parse(&format!("{ticket} {server_ticket} {service}"))?,
            host: host.to_owned(),
            method: method.to_owned(),
            target_hash: target_hash.to_owned(),
            content_hash: content_hash.to_owned(),
            target: String::new(),
            text: text.to_owned(),
        })
    }

    /// Parses the result of [`Self::sign_login`]; `None` unless its signature and its secret are right.
    pub fn verify_login(text: &str) -> Option<Self> {
        let (secret, signed) = text.strip_prefix(LOGIN_PREFIX)?.split_once('.')?;
        let signed = String::from_utf8(BASE64URL_NOPAD.decode(signed.as_bytes()).ok()?).ok()?;
        Self::verify(&signed)
            .filter(|login| login.is_login() && login.challenge.ticket == hash(&[secret.as_bytes()]))
    }

    /// Adds the path and the query; `None` if others were signed.
    pub fn with_target(self, target: &str) -> Option<Self> {
        (self.target_hash == hash(&[target.as_bytes()])).then(|| Self { target: target.to_owned(), ..self })
    }

    /// Whether `content` is what was signed.
    pub fn has_content(&self, content: RequestContent<'_>) -> bool {
        self.content_hash == content.hash()
    }

    /// Whether it is a login for the dashboard.
    pub fn is_login(&self) -> bool {
        self.method == LOGIN
    }

    /// The path; empty for a login, and if it is unknown.
    pub fn path(&self) -> &str {
        self.target.split('?').next().unwrap_or_default()
    }

    /// The query, if there is one.
    pub fn query(&self) -> Option<&str> {
        self.target.split_once('?').map(|(_, query)| query)
    }

    /// The decoded value of a parameter of the query.
    pub fn parameter(&self, name: &str) -> Option<String> {
        let mut pairs = self.query()?.split('&').map(|part| part.split_once('=').unwrap_or((part, "")));
        percent_decode(pairs.find(|(known, _)| *known == name)?.1)
    }

    /// As [`Self::sign`] has returned it.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// The form in which a sidecar passes it on to others.
    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let target = if self.target.len() <= MAX_PASSED_TARGET { &*self.target } else { "" };
        format!("{}\n{target}", self.text).into_bytes()
    }

    pub(super) fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (text, target) = std::str::from_utf8(bytes).ok()?.split_once('\n')?;
        let signed = Self::verify(text)?;
        if target.is_empty() { Some(signed) } else { signed.with_target(target) }
    }
}

/// Without the signature, which is a secret while its tickets are unused.
impl fmt::Debug for SignedRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SignedRequest").field("key", &self.key).finish_non_exhaustive()
    }
}

impl RequestContent<'_> {
    fn hash(self) -> String {
        hash(&[self.idempotency_key, self.if_match, self.body])
    }
}

/// Splits a line into exactly `N` words of visible ASCII.
fn words<const N: usize>(text: &str) -> Option<[&str; N]> {
    let is_word = |word: &&str| {
        (1..=MAX_WORD).contains(&word.len()) && word.bytes().all(|byte| byte.is_ascii_graphic())
    };
    let words: [&str; N] = text.splitn(N, ' ').collect::<Vec<_>>().try_into().ok()?;
    words.iter().all(is_word).then_some(words)
}

fn hash(parts: &[&[u8]]) -> String {
    let mut context = Context::new(&SHA256);
    for part in parts {
        context.update(&(part.len() as u64).to_be_bytes());
        context.update(part);
    }
    BASE64URL_NOPAD.encode(context.finish().as_ref())
}

/// No other message that a token signs begins like this.
fn signed_text(claim: &str) -> String {
    format!("outrigger request 1\n{claim}")
}

/// Stands for an empty word.
const NONE: &str = "-";
/// The method of a login. The admin API has no path that takes it.
const LOGIN: &str = "LOGIN";
/// The longest name of a host, with a port.
const MAX_WORD: usize = 260;
/// In hexadecimal digits it must fit into the head of a call to the store, which has 8 KiB.
const MAX_PASSED_TARGET: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "9d61b19deffd5a60ba844af492ec2cc44449c5697b326919703bac031cae7f60";
    const TARGET: &str = "/v1/kv?key=a%20b";

    fn signed() -> String {
        let challenge = Challenge::parse("one two web").unwrap();
        let content = RequestContent { body: b"1", ..RequestContent::default() };
        SignedRequest::sign(TOKEN, &challenge, ("localhost", "PUT", TARGET), content, 7).unwrap()
    }

    #[test]
    fn a_signature_covers_the_target_the_headers_and_the_body() {
        let request = SignedRequest::verify(&signed()).unwrap();
        assert!(!signed().contains(TOKEN) && request.clone().with_target("/v1/kv?key=a").is_none());
        let request = request.with_target(TARGET).unwrap();
        assert_eq!((request.path(), request.parameter("key").as_deref()), ("/v1/kv", Some("a b")));
        let none = RequestContent::default();
        assert!(request.has_content(RequestContent { body: b"1", ..none }));
        for other in [
            RequestContent { body: b"2", ..none },
            RequestContent { if_match: b"1", ..none },
            RequestContent { body: b"1", idempotency_key: b"k", ..none },
        ] {
            assert!(!request.has_content(other), "{other:?}");
        }
        assert_eq!(SignedRequest::from_bytes(&request.to_bytes()), Some(request));
    }

    #[test]
    fn no_byte_of_a_signed_request_can_be_changed() {
        let text = signed();
        for at in 0..text.len() {
            let mut bytes = text.clone().into_bytes();
            bytes[at] = if bytes[at] == b'1' { b'2' } else { b'1' };
            assert_eq!(SignedRequest::verify(&String::from_utf8(bytes).unwrap()), None, "{at}");
        }
    }

    #[test]
    fn a_challenge_cannot_add_words_to_what_is_signed() {
        for wrong in ["", "a b", "a b c d", "a b c\n", "a  c", &format!("a b {}", "c".repeat(MAX_WORD + 1))] {
            assert_eq!(Challenge::parse(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn what_members_get_of_a_login_is_no_login() {
        let text = SignedRequest::sign_login(TOKEN, "web", &[7; 16], 7).unwrap();
        let passed = SignedRequest::verify_login(&text).unwrap().to_bytes();
        assert!(!String::from_utf8(passed).unwrap().contains("0707"));
        assert_eq!(SignedRequest::verify_login(&text.replacen("0707", "0708", 1)), None);
    }
}
