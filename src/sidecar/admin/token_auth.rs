//! Checks the token, signature or login of requests, slows down guessing, and logs rejected requests. The dispatcher decides which
//! requests need the token.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use http::{
    HeaderMap, HeaderValue, Request, StatusCode,
    header::{AUTHORIZATION, WWW_AUTHENTICATE},
};

use super::{Problem, caller::Caller, client::Client, response::AdminResponse};
use outrigger_identity::operators::{Operators, is_unexpired};
use outrigger_rt::clock;
use outrigger_store::Store;
use outrigger_types::{
    Credential, Mono, OperatorKey, Secret,
    operator::{LOGIN_PREFIX, Operator, Proof, SIGNATURE_SCHEME, SignedRequest},
};

/// Delay between two replies to requests without a valid token, for all clients together. Five guesses per second are
/// too few for an attack, and cannot fill the log.
const REJECT_INTERVAL: Duration = Duration::from_millis(200);
/// Shortest time between two log lines about rejected requests.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Why a request is not authenticated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum Denied {
    #[error("missing token; send `Authorization: Bearer TOKEN`")]
    Missing,
    /// It has a wrong token or signature, or several.
    #[error("invalid token")]
    Invalid,
    #[error("the operator `{0}` was ended")]
    Ended(Arc<str>),
    #[error("the operator `{0}` has expired")]
    Expired(Arc<str>),
    #[error(
        "the login has expired, or is not for this sidecar; `outrigger operators login` prints a new one"
    )]
    Login,
}

/// Authentication of one listener.
#[derive(Debug)]
pub(super) struct TokenAuthenticator {
    token: Option<Secret>,
    /// The key of `token`, if that has the form of an operator's. A command cannot tell them apart, and signs with it.
    token_key: Option<OperatorKey>,
    pub(super) operators: Operators,
    failures: Mutex<Failures>,
}

impl TokenAuthenticator {
    /// Accepts requests with `token`, or all requests without one. Active operators are always accepted.
    pub(super) fn new(token: Option<Secret>, operators: Operators) -> Self {
        let token_key = token.as_ref().and_then(|token| OperatorKey::from_token(token.expose()));
        Self { token, token_key, operators, failures: Mutex::default() }
    }

    /// Whether this sidecar requires an operator for changes to the whole mesh.
    pub(super) fn has_operator(&self) -> bool {
        self.operators.initial().is_some()
    }

    /// Checks for an operator, who is required for changes to the whole mesh. Allows everything if none is configured.
    ///
    /// # Errors
    /// 403 for any other client.
    pub(super) fn require_operator(&self, client: &Client) -> Result<(), Problem> {
        if !self.has_operator() || client.may_change() { Ok(()) } else { Err(no_operator()) }
    }

    /// Whether `request` is signed by an operator, who may have been ended.
    pub(super) fn knows_signer<B>(&self, request: &Request<B>) -> bool {
        signature(request).is_some_and(|signed| self.operators.find(signed.key).is_some())
    }

    /// Whether this listener requires a token.
    pub(super) fn requires_token(&self) -> bool {
        self.token.is_some()
    }

    /// Adds which requests a token may matter for (RFC 9110 §11.6.1), so that a command need not find out by a
    /// rejection, which is logged. The servers of a store may know an operator's token although this sidecar does not.
    pub(super) fn announce(&self, mut response: AdminResponse, store: Option<&Store>) -> AdminResponse {
        let challenge = match (&self.token, self.operators.initial(), store) {
            (Some(_), ..) => "Bearer realm=\"outrigger\", scope=\"all\"",
            (None, None, None) => return response,
            (None, ..) => "Bearer realm=\"outrigger\", scope=\"changes\"",
        };
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
        response
    }

    /// Authenticates a request to a sidecar of `service`.
    ///
    /// # Errors
    /// 401 without a valid token. These replies are delayed and sent one after the other, for all connections together.
    pub(super) async fn authenticate<B>(
        &self,
        request: &Request<B>,
        caller: &Caller,
        service: Option<&str>,
    ) -> Result<Client, AdminResponse> {
        let denied = match self.identify(request, caller, service) {
            Ok(client) => return Ok(client),
            Err(denied) => denied,
        };
        // The fields are plain numbers, which a panic elsewhere cannot leave in an invalid state.
        let penalty = {
            let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
            match denied {
                // It has guessed nothing.
                Denied::Ended(_) | Denied::Expired(_) => {
                    Penalty { delay: Duration::ZERO, log_suppressed: failures.log(clock::now()) }
                }
                Denied::Missing | Denied::Invalid | Denied::Login => failures.record(clock::now()),
            }
        };
        if let Some(left_out) = penalty.log_suppressed {
            tracing::warn!(peer = %caller, reason = denied.to_string(), left_out, "admin request rejected");
        }
        tokio::time::sleep(penalty.delay).await;
        Err(unauthorized(&denied))
    }

    fn identify<B>(
        &self,
        request: &Request<B>,
        caller: &Caller,
        service: Option<&str>,
    ) -> Result<Client, Denied> {
        let presented =
            credentials(request.headers(), BEARER).ok().and_then(|token| std::str::from_utf8(token).ok());
        if let Some(text) = presented.filter(|text| text.starts_with(LOGIN_PREFIX)) {
            let login = SignedRequest::verify_login(text)
                .filter(|login| is_unexpired(login) && Some(&*login.challenge.service) == service);
            let login = Arc::new(login.ok_or(Denied::Login)?);
            let operator = Some(self.operator(login.key)?.ok_or(Denied::Login)?);
            let credential = Some(Credential { operator, proof: Proof::Request(login) });
            return Ok(Client { credential, ..Client::anonymous(caller) });
        }
        let signed = signature(request).map(Arc::new);
        if signed.is_none() && credentials(request.headers(), SIGNATURE_SCHEME).is_ok() {
            return Err(Denied::Invalid);
        }
        let key = signed.as_ref().map(|signed| signed.key).or_else(|| OperatorKey::from_token(presented?));
        let operator = key.map(|key| self.operator(key)).transpose()?.flatten();
        let has_signed_with_token = signed.is_some() && key == self.token_key;
        if operator.is_none() && !has_signed_with_token {
            check(self.token.as_ref(), request.headers())?;
        }
        // The servers of the store may know an operator although this sidecar knows none.
        let is_passed_on = operator.is_some() || (!self.has_operator() && self.token.is_none());
        let proof =
            signed.clone().map(Proof::Request).or_else(|| Some(Proof::Token(Secret::new(presented?))));
        Ok(Client {
            caller: caller.clone(),
            credential: proof.filter(|_| is_passed_on).map(|proof| Credential { operator, proof }),
            signed: signed.filter(|_| is_passed_on || has_signed_with_token),
        })
    }

    /// The operator with this key, if there is one. One that is not active is an error, and not a client like any other.
    fn operator(&self, key: OperatorKey) -> Result<Option<Operator>, Denied> {
        match self.operators.find(key) {
            Some(Operator { name, ended_at: Some(_), .. }) => Err(Denied::Ended(name)),
            Some(operator) if !operator.is_active(clock::wall_ms() / 1000) => {
                Err(Denied::Expired(operator.name))
            }
            operator => Ok(operator),
        }
    }
}

/// The refusal for a client that is no operator.
pub(super) fn no_operator() -> Problem {
    let detail =
        "changes to the whole mesh, and its snapshots, require the operator's token (`admin.operator_token`)";
    Problem::new(StatusCode::FORBIDDEN, detail)
}

/// The signature of `request`, if it has a right one for its method and its target.
fn signature<B>(request: &Request<B>) -> Option<SignedRequest> {
    let text = std::str::from_utf8(credentials(request.headers(), SIGNATURE_SCHEME).ok()?).ok()?;
    let signed = SignedRequest::verify(text)?.with_target(request.uri().path_and_query()?.as_str())?;
    (signed.method == request.method().as_str() && !signed.is_login()).then_some(signed)
}

fn check(token: Option<&Secret>, headers: &HeaderMap) -> Result<(), Denied> {
    let Some(token) = token else { return Ok(()) };
    if token.matches(credentials(headers, BEARER)?) { Ok(()) } else { Err(Denied::Invalid) }
}

/// What follows `expected` in the only `Authorization` of a request.
fn credentials<'h>(headers: &'h HeaderMap, expected: &str) -> Result<&'h [u8], Denied> {
    let mut fields = headers.get_all(AUTHORIZATION).iter();
    let field = fields.next().ok_or(Denied::Missing)?;
    if fields.next().is_some() {
        return Err(Denied::Invalid);
    }
    let (scheme, presented) = field.as_bytes().split_at_checked(expected.len()).ok_or(Denied::Invalid)?;
    if scheme.eq_ignore_ascii_case(expected.as_bytes()) && presented.starts_with(b" ") {
        Ok(presented.trim_ascii())
    } else {
        Err(Denied::Invalid)
    }
}

const BEARER: &str = "Bearer";

fn unauthorized(denied: &Denied) -> AdminResponse {
    let mut response = Problem::new(StatusCode::UNAUTHORIZED, denied.to_string()).to_response();
    // RFC 6750 §3.1: without a token, the challenge contains no error.
    let challenge = match denied {
        Denied::Missing => "Bearer realm=\"outrigger\"",
        Denied::Invalid | Denied::Login => "Bearer realm=\"outrigger\", error=\"invalid_token\"",
        Denied::Ended(_) | Denied::Expired(_) => {
            "Bearer realm=\"outrigger\", error=\"invalid_token\", error_description=\"operator\""
        }
    };
    response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static(challenge));
    response
}

/// Time of the next reply, and time of the last log line.
#[derive(Debug, Default)]
struct Failures {
    next_reply: Mono,
    last_logged: Option<Mono>,
    suppressed: u64,
}

#[derive(Debug, PartialEq, Eq)]
struct Penalty {
    delay: Duration,
    /// If a log line is due: how many lines were suppressed since the last one.
    log_suppressed: Option<u64>,
}

impl Failures {
    fn record(&mut self, now: Mono) -> Penalty {
        let reply_at = self.next_reply.max(now.after(REJECT_INTERVAL));
        self.next_reply = reply_at.after(REJECT_INTERVAL);
        Penalty { delay: reply_at.since(now), log_suppressed: self.log(now) }
    }

    fn log(&mut self, now: Mono) -> Option<u64> {
        if self.last_logged.is_none_or(|last| now.since(last) >= LOG_INTERVAL) {
            self.last_logged = Some(now);
            Some(std::mem::take(&mut self.suppressed))
        } else {
            self.suppressed += 1;
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(values: &[&'static str]) -> Result<(), Denied> {
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(AUTHORIZATION, HeaderValue::from_static(value));
        }
        check(Some(&Secret::new("0123456789abcdef")), &headers)
    }

    #[test]
    fn only_the_configured_bearer_token_is_accepted() {
        for right in ["Bearer 0123456789abcdef", "bearer 0123456789abcdef", "BEARER  0123456789abcdef "] {
            assert_eq!(offered(&[right]), Ok(()), "{right}");
        }
        for wrong in
            ["", "Bearer", "Bearer ", "Bearer 0123456789abcde", "Basic 0123456789abcdef", "0123456789abcdef"]
        {
            assert_eq!(offered(&[wrong]), Err(Denied::Invalid), "{wrong}");
        }
        assert_eq!(offered(&[]), Err(Denied::Missing));
    }

    #[test]
    fn two_authorization_headers_are_rejected() {
        let right = "Bearer 0123456789abcdef";
        assert_eq!(offered(&[right, right]), Err(Denied::Invalid));
    }

    #[test]
    fn no_token_is_required_if_none_is_configured() {
        assert_eq!(check(None, &HeaderMap::new()), Ok(()));
    }

    #[test]
    fn failures_are_answered_one_after_the_other_at_a_fixed_pace() {
        let mut failures = Failures::default();
        let now = Mono::from_nanos(7_000_000_000);
        let waits: Vec<Duration> = (0..4).map(|_| failures.record(now).delay).collect();
        assert_eq!(waits, [REJECT_INTERVAL, 2 * REJECT_INTERVAL, 3 * REJECT_INTERVAL, 4 * REJECT_INTERVAL]);
        // After a pause the delays start again.
        assert_eq!(failures.record(now.after(60 * REJECT_INTERVAL)).delay, REJECT_INTERVAL);
    }

    #[test]
    fn repeated_failures_are_logged_once_per_interval_with_a_count() {
        let mut failures = Failures::default();
        let now = Mono::from_nanos(7_000_000_000);
        assert_eq!(failures.record(now).log_suppressed, Some(0));
        assert!((0..50).all(|_| failures.record(now.after(REJECT_INTERVAL)).log_suppressed.is_none()));
        assert_eq!(failures.record(now.after(LOG_INTERVAL)).log_suppressed, Some(50));
    }
}
