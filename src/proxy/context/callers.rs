//! Access decisions of one worker: metrics per client, the log of denied access, and decisions about connections that
//! are forwarded as bytes. Holds callers back after a start until the shared rules are known. Requests are authorized in
//! `request::authorize`.

use std::{
    cell::{OnceCell, RefCell},
    rc::Rc,
    sync::{
        Arc,
        atomic::{
            AtomicU8,
            Ordering::{Acquire, Release},
        },
    },
    time::Duration,
};

use http::{Method, request::Parts};
use rustc_hash::FxHashMap;

use super::log_throttle::DenialLog;
use crate::{
    policy::authz::{self, Action, Decision, EnforcementMode, Policy},
    rt::clock,
    telemetry::metrics::{AuthzAction, AuthzMetrics, AuthzReason, Registry},
    types::{Mono, SpiffeId},
};

/// Name of callers without an identity, in metrics and logs.
const ANONYMOUS: &str = "anonymous";
/// Maximum number of callers whose counters a worker caches. Above it, the cache is cleared.
const MAX_SOURCES: usize = 4096;
/// Maximum length of a logged path in bytes.
const MAX_LOGGED_PATH: usize = 256;
/// Name of the default action, in place of a rule's name in logs.
pub(crate) const DEFAULT: &str = "default_action";

/// Authorization state of a worker.
pub(crate) struct AuthzState {
    registry: Arc<Registry>,
    sources: RefCell<FxHashMap<Box<str>, Rc<AuthzMetrics>>>,
    refusals: Arc<DenialLog>,
    pub(crate) opening: Arc<Opening>,
}

impl AuthzState {
    pub(crate) fn new(registry: Arc<Registry>, refusals: Arc<DenialLog>, opening: Arc<Opening>) -> Self {
        Self { registry, sources: RefCell::default(), refusals, opening }
    }

    /// Whether callers must wait because the shared rules, which may deny them, are not known yet.
    pub(crate) fn is_closed(&self, policy: &Policy) -> bool {
        !self.opening.is_open() && policy.mode() == EnforcementMode::Enforce
    }

    /// Returns the counters for `caller`.
    pub(crate) fn of(&self, caller: Option<&SpiffeId>, policy: &Policy) -> Rc<AuthzMetrics> {
        let source = match caller {
            None => ANONYMOUS,
            // A service with this name could not be told apart from callers without an identity.
            Some(id) => policy.service(id).filter(|name| *name != ANONYMOUS).unwrap_or(id.as_str()),
        };
        let mut sources = self.sources.borrow_mut();
        if let Some(known) = sources.get(source) {
            return Rc::clone(known);
        }
        if sources.len() >= MAX_SOURCES {
            sources.clear();
        }
        let made = Rc::new(AuthzMetrics::new(&self.registry, source));
        sources.insert(source.into(), Rc::clone(&made));
        made
    }

    /// Whether a caller may open a connection that is forwarded as bytes.
    pub(crate) fn may_connect(&self, policy: &Policy, caller: Option<&SpiffeId>) -> bool {
        if self.is_closed(policy) {
            return false;
        }
        if policy.is_open() {
            return true;
        }
        let metrics = self.of(caller, policy);
        let decision = policy.decide_connection(caller);
        self.passes(policy, decision, &metrics, caller.is_some(), AccessSubject::Connection)
    }

    /// Counts a decision and logs a denial. Returns whether the request may continue.
    pub(crate) fn passes(
        &self,
        policy: &Policy,
        decision: Decision,
        metrics: &AuthzMetrics,
        identified: bool,
        asked: AccessSubject<'_>,
    ) -> bool {
        let action = match (decision.action, policy.mode()) {
            (Action::Allow, _) => AuthzAction::Allow,
            (Action::Deny, EnforcementMode::Enforce) => AuthzAction::Deny,
            (Action::Deny, EnforcementMode::Audit) => AuthzAction::AuditDeny,
        };
        let reason = match decision.reason {
            authz::Reason::Rule(_) => AuthzReason::Intention,
            authz::Reason::Default if !identified && action != AuthzAction::Allow => AuthzReason::NoIdentity,
            authz::Reason::Default => AuthzReason::Default,
        };
        metrics.decided(action, reason);
        if action != AuthzAction::Allow {
            let rule = rule(policy, decision).map_or(DEFAULT, |name| &**name);
            self.tell(action, metrics.source(), rule, asked);
        }
        action != AuthzAction::Deny
    }

    /// Logs a denial, unless there was a similar one recently.
    pub(crate) fn tell(&self, action: AuthzAction, source: &str, rule: &str, asked: AccessSubject<'_>) {
        let Some(left_out) = self.refusals.note(source, rule, clock::now()) else { return };
        let (method, path) = match asked {
            AccessSubject::Request(head) => (head.method.as_str(), head.uri.path()),
            AccessSubject::Begun { method, path } => (method.as_str(), path),
            AccessSubject::Tunnel => ("CONNECT", ""),
            AccessSubject::Connection => ("", ""),
        };
        // The path of a request is ASCII, so it can be cut anywhere.
        let path = path.get(..MAX_LOGGED_PATH).unwrap_or(path);
        if action == AuthzAction::AuditDeny {
            tracing::info!(
                source,
                rule,
                method,
                path,
                left_out,
                "access allowed in audit mode; would be denied otherwise"
            );
        } else {
            tracing::warn!(source, rule, method, path, left_out, "access denied");
        }
    }
}

/// Counters for the caller of one connection; resolved on first use.
#[derive(Default)]
pub(crate) struct Decisions(pub(crate) OnceCell<Rc<AuthzMetrics>>);

/// The checked request or connection, for the log.
#[derive(Clone, Copy)]
pub(crate) enum AccessSubject<'a> {
    Request(&'a Parts),
    /// A request in progress that is checked again because the rules changed.
    Begun {
        method: &'a Method,
        path: &'a str,
    },
    Tunnel,
    Connection,
}

/// Returns the name of the matching rule; `None` if none matched.
pub(crate) fn rule(policy: &Policy, decision: Decision) -> Option<&Arc<str>> {
    match decision.reason {
        authz::Reason::Rule(index) => policy.name(index),
        authz::Reason::Default => None,
    }
}

/// Closed at the start if there are rules to wait for; open from the moment they are applied.
#[derive(Debug)]
pub struct Opening {
    state: AtomicU8,
    /// Time until which callers wait instead of being rejected.
    held: Mono,
}

/// After a start, connections wait this long for the rules instead of being rejected. The rules usually arrive within a
/// second, and after five seconds a copy from before the start is used.
const HOLD: Duration = Duration::from_secs(6);
const LOOK: Duration = Duration::from_millis(20);

const OPEN: u8 = 0;
/// No member has reported any rules so far.
const UNDECIDED: u8 = 1;
/// There are rules, or it is still unknown whether there are.
const AWAITED: u8 = 2;

impl Opening {
    /// Creates it closed if `waits` is set.
    pub fn new(waits: bool) -> Self {
        Self { state: AtomicU8::new(if waits { AWAITED } else { OPEN }), held: clock::now().after(HOLD) }
    }

    /// Admits callers from now on.
    pub fn open(&self) {
        self.state.store(OPEN, Release);
    }

    /// Sets whether any rules are known to exist. Callers have to wait in both cases.
    pub fn expect(&self, rules: bool) {
        self.state.store(if rules { AWAITED } else { UNDECIDED }, Release);
    }

    /// Whether callers are admitted.
    pub fn is_open(&self) -> bool {
        self.state.load(Acquire) == OPEN
    }

    /// Waits until callers are admitted, or until the maximum wait is over.
    pub(crate) async fn hold(&self) {
        while !self.is_open() && clock::now() < self.held {
            tokio::time::sleep(LOOK).await;
        }
    }

    /// Whether the sidecar counts as not ready until the rules arrive. This is only the case if rules are known to
    /// exist: otherwise members could wait for each other's readiness before any of them learns of rules.
    pub fn is_awaited(&self) -> bool {
        self.state.load(Acquire) == AWAITED
    }
}
