//! The operators that one sidecar knows: that of `admin.operator_token`, and those in the record of trust (ADR 0092). Every
//! check of an operator asks here, so that an end takes effect everywhere in the process at once.

use std::{
    collections::{HashMap, VecDeque},
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use crate::sha256;
use outrigger_rt::clock;
use outrigger_types::{
    Live, Mono, OperatorKey,
    operator::{Endorsement, INITIAL_OPERATOR, LOGIN_LIFETIME, Operator, OperatorRole, SignedRequest},
};

/// Most difference between the time in a signature and the clock of the member that checks it.
pub const MAX_CLOCK_SKEW_MS: u64 = 5 * 60 * 1000;

/// The operators; clones share them. The default knows none.
#[derive(Clone, Debug)]
pub struct Operators(Arc<Shared>);

/// An active operator, who has signed a message of another member or the request that has led to it.
#[derive(Debug)]
pub struct Signatory {
    /// The operator.
    pub operator: Operator,
    /// `None` if the token has signed the message itself. Otherwise the caller must check that the message follows from it.
    pub request: Option<Box<SignedRequest>>,
}

#[derive(Debug)]
struct Shared {
    initial: Option<OperatorKey>,
    recorded: Live<Vec<Operator>>,
    first_uses: Mutex<FirstUses>,
}

/// When other members have first shown a request, by the hash of its text.
#[derive(Debug, Default)]
struct FirstUses {
    times: HashMap<[u8; 32], Mono>,
    order: VecDeque<[u8; 32]>,
}

impl Default for Operators {
    fn default() -> Self {
        Self::new(None)
    }
}

impl Operators {
    /// Knows only the key of `admin.operator_token`, if there is one.
    pub fn new(initial: Option<OperatorKey>) -> Self {
        Self(Arc::new(Shared { initial, recorded: Live::new(Arc::default()), first_uses: Mutex::default() }))
    }

    /// The key of `admin.operator_token`, also after its end: the mesh stays closed then.
    pub fn initial(&self) -> Option<OperatorKey> {
        self.0.initial
    }

    /// Replaces those of the record of trust.
    pub fn follow(&self, recorded: Vec<Operator>) {
        drop(self.0.recorded.swap(Arc::new(recorded)));
    }

    /// All of them, also those that are ended or have expired. What the record says about a key comes first.
    pub fn all(&self) -> Vec<Operator> {
        let recorded = self.0.recorded.load();
        let initial = self.0.initial.filter(|key| recorded.iter().all(|operator| operator.key != *key));
        initial.map(initial_operator).into_iter().chain(recorded.iter().cloned()).collect()
    }

    /// The operator with this key, whether active or not.
    pub fn find(&self, key: OperatorKey) -> Option<Operator> {
        let recorded = self.0.recorded.peek().iter().find(|operator| operator.key == key).cloned();
        recorded.or_else(|| (self.0.initial == Some(key)).then(|| initial_operator(key)))
    }

    /// The operator with this key, unless it is ended or has expired.
    pub fn active(&self, key: OperatorKey) -> Option<Operator> {
        self.find(key).filter(|operator| operator.is_active(clock::wall_ms() / 1000))
    }

    /// Checks the `endorsement` that another member has sent with `message`, which has the time `at_ms`.
    pub fn signatory(&self, endorsement: &[u8], message: &[u8], at_ms: u64) -> Option<Signatory> {
        let endorsement = Endorsement::verify(endorsement, message, self.0.initial)?;
        let operator = self.active(endorsement.key())?;
        match endorsement {
            Endorsement::Message(_) => is_recent(at_ms).then_some(Signatory { operator, request: None }),
            Endorsement::Request(request) => Some(Signatory { operator, request: Some(request) }),
        }
    }

    /// Whether a sidecar of `sender` may still pass `request` on: it is recent, it was given to that service, and it was first
    /// shown here less than `duration` ago. With zero it counts once. A login counts until it expires. `sender` is `None`
    /// without mTLS.
    pub fn admits(&self, request: &SignedRequest, sender: Option<&str>, duration: Duration) -> bool {
        if sender.is_some_and(|service| service != request.challenge.service) {
            return false;
        }
        if request.is_login() {
            return is_unexpired(request);
        }
        if !is_recent(request.at_ms) {
            return false;
        }
        let (mut uses, now) =
            (self.0.first_uses.lock().unwrap_or_else(PoisonError::into_inner), clock::now());
        uses.note(sha256(request.text().as_bytes()), now).is_none_or(|first| now.since(first) < duration)
    }
}

impl Signatory {
    /// Whether the operator may change the mesh with what it has signed.
    pub fn may_change(&self) -> bool {
        self.operator.role == OperatorRole::Admin && self.request.as_ref().is_none_or(|one| !one.is_login())
    }
}

impl FirstUses {
    /// Returns the time of the first use, unless this is it.
    fn note(&mut self, id: [u8; 32], now: Mono) -> Option<Mono> {
        if let Some(first) = self.times.get(&id) {
            return Some(*first);
        }
        while let Some(oldest) = self.order.front()
            && (self.order.len() >= MAX_USES
                || self.times.get(oldest).is_none_or(|at| now.since(*at) > MEMORY))
        {
            self.times.remove(oldest);
            self.order.pop_front();
        }
        self.order.push_back(id);
        self.times.insert(id, now)
    }
}

/// Whether the time of a signature is near enough to this machine's.
pub fn is_recent(at_ms: u64) -> bool {
    clock::wall_ms().abs_diff(at_ms) <= MAX_CLOCK_SKEW_MS
}

/// Whether a login is valid by this machine's clock.
pub fn is_unexpired(login: &SignedRequest) -> bool {
    is_recent(login.at_ms)
        || clock::wall_ms()
            .checked_sub(login.at_ms)
            .is_some_and(|age| Duration::from_millis(age) < LOGIN_LIFETIME)
}

fn initial_operator(key: OperatorKey) -> Operator {
    Operator {
        name: INITIAL_OPERATOR.into(),
        key,
        role: OperatorRole::Admin,
        expires_at: None,
        added_at: 0,
        ended_at: None,
    }
}

/// After that, no request is recent.
const MEMORY: Duration = Duration::from_millis(2 * MAX_CLOCK_SKEW_MS);
/// Only an operator can push entries out, with more than fifty requests a second.
const MAX_USES: usize = 32 * 1024;

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_types::{
        Credential, Secret,
        operator::{Challenge, Proof, RequestContent},
    };

    fn token(number: u8) -> String {
        format!("{number:02x}").repeat(32)
    }

    fn key(number: u8) -> OperatorKey {
        OperatorKey::from_token(&token(number)).unwrap()
    }

    fn request(at_ms: u64) -> SignedRequest {
        let challenge = Challenge::parse("a - web").unwrap();
        let text =
            SignedRequest::sign(&token(1), &challenge, ("h", "GET", "/"), RequestContent::default(), at_ms);
        SignedRequest::verify(&text.unwrap()).unwrap()
    }

    #[test]
    fn a_signature_counts_while_its_operator_is_active() {
        let (operators, now) = (Operators::new(Some(key(1))), clock::wall_ms());
        let named = Operator { name: "ada".into(), ..initial_operator(key(2)) };
        let counts = |number: u8, operator: &Operator| {
            let proof = Proof::Token(Secret::new(&token(number)));
            let signature = Credential { operator: Some(operator.clone()), proof }.endorse(b"a").unwrap();
            assert!(operators.signatory(&signature, b"b", now).is_none());
            assert!(operators.signatory(&signature, b"a", now - 2 * MAX_CLOCK_SKEW_MS).is_none());
            operators.signatory(&signature, b"a", now).is_some()
        };
        let initial = initial_operator(key(1));
        assert_eq!([counts(1, &initial), counts(2, &named)], [true, false]);
        // The end counts also if the clock of its server was ahead.
        operators.follow(vec![named.clone(), Operator { ended_at: Some(u64::MAX), ..initial.clone() }]);
        assert_eq!([counts(1, &initial), counts(2, &named), counts(3, &named)], [false, true, false]);
        operators.follow(vec![Operator { expires_at: Some(now / 1000), ..named.clone() }]);
        assert!(!counts(2, &named));
    }

    #[test]
    fn a_request_is_passed_on_only_by_its_service_and_briefly() {
        let (operators, now) = (Operators::new(Some(key(1))), clock::wall_ms());
        let admits = |at_ms, service, seconds| {
            operators.admits(&request(at_ms), Some(service), Duration::from_secs(seconds))
        };
        assert_eq!(
            [admits(now, "shop", 60), admits(now, "web", 0), admits(now, "web", 0)],
            [false, true, false]
        );
        assert!(admits(now, "web", 60));
        assert!(
            !admits(now - 2 * MAX_CLOCK_SKEW_MS, "web", 60)
                && !admits(now + 2 * MAX_CLOCK_SKEW_MS, "web", 60)
        );
    }

    #[test]
    fn a_login_expires() {
        let is_valid = |at_ms| {
            let text = SignedRequest::sign_login(&token(1), "web", &[0; 16], at_ms).unwrap();
            is_unexpired(&SignedRequest::verify_login(&text).unwrap())
        };
        let (now, minute) = (clock::wall_ms(), 60_000);
        assert_eq!(
            [now - 59 * minute, now - 61 * minute, now + 6 * minute].map(is_valid),
            [true, false, false]
        );
    }
}
