//! Access decisions of one worker: metrics per client, the log of denied access, and decisions about connections that
//! are forwarded as bytes. Requests are authorized in `request::admit::authorize`.

use std::{
    cell::{OnceCell, RefCell},
    rc::Rc,
    sync::Arc,
};

use http::{Method, request::Parts};
use rustc_hash::FxHashMap;

use super::{caller_samples::CallerSamples, log_throttle::DenialLog};
use outrigger_policy::authz::{self, Action, Decision, EnforcementMode, Policy, Port};
use outrigger_rt::clock;
use outrigger_snapshot::{StartupGate, recent_callers::RecentCallers, sampling::Sampler};
use outrigger_telemetry::metrics::{AuthzAction, AuthzMetrics, AuthzReason, Registry};
use outrigger_types::{SpiffeId, shown_path};

/// Name of callers without an identity, in metrics and logs.
const ANONYMOUS: &str = "anonymous";
/// Maximum number of callers whose counters a worker caches. Above it, the cache is cleared.
const MAX_SOURCES: usize = 4096;
/// Maximum length of a logged path in bytes.
const MAX_LOGGED_PATH: usize = 256;
/// Name of the default action, in place of a rule's name in logs.
pub(crate) const DEFAULT_RULE: &str = "default_action";

/// Authorization state of a worker.
pub(crate) struct AuthzState {
    registry: Arc<Registry>,
    sources: RefCell<FxHashMap<Box<str>, Rc<AuthzMetrics>>>,
    denial_log: Arc<DenialLog>,
    pub(crate) gate: Arc<StartupGate>,
    pub(crate) samples: CallerSamples,
}

impl AuthzState {
    pub(crate) fn new(
        registry: Arc<Registry>,
        denial_log: Arc<DenialLog>,
        gate: Arc<StartupGate>,
        recent: Arc<RecentCallers>,
    ) -> Self {
        Self { registry, sources: RefCell::default(), denial_log, gate, samples: CallerSamples::new(recent) }
    }

    /// Whether callers must wait because the shared rules, which may deny them, are not known yet.
    pub(crate) fn is_awaiting_rules(&self, policy: &Policy) -> bool {
        !self.gate.is_open() && policy.mode() == EnforcementMode::Enforce
    }

    /// Returns the counters for `caller`.
    pub(crate) fn metrics_for(&self, caller: Option<&SpiffeId>, policy: &Policy) -> Rc<AuthzMetrics> {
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
        let metrics = Rc::new(AuthzMetrics::new(&self.registry, source));
        sources.insert(source.into(), Rc::clone(&metrics));
        metrics
    }

    /// Whether a caller may open a connection that is forwarded as bytes.
    pub(crate) fn may_connect(&self, policy: &Policy, caller: Option<&SpiffeId>, port: Port) -> bool {
        if !self.is_awaiting_rules(policy) {
            self.samples.count_connection(caller, port, clock::now());
        }
        self.may_open(policy, caller, port)
    }

    /// Like [`Self::may_connect`], but takes no sample: the connection may yet turn out to carry requests, which have their own.
    pub(crate) fn may_open(&self, policy: &Policy, caller: Option<&SpiffeId>, port: Port) -> bool {
        if self.is_awaiting_rules(policy) {
            return false;
        }
        if policy.allows_all() {
            return true;
        }
        let metrics = self.metrics_for(caller, policy);
        let decision = policy.decide_connection(caller, port);
        self.enforce(policy, decision, &metrics, caller.is_some(), AccessSubject::Connection)
    }

    /// Counts a decision and logs a denial. Returns whether the request may continue.
    pub(crate) fn enforce(
        &self,
        policy: &Policy,
        decision: Decision,
        metrics: &AuthzMetrics,
        has_identity: bool,
        subject: AccessSubject<'_>,
    ) -> bool {
        let action = match (decision.action, policy.mode()) {
            (Action::Allow, _) => AuthzAction::Allow,
            (Action::Deny, EnforcementMode::Enforce) => AuthzAction::Deny,
            (Action::Deny, EnforcementMode::Audit) => AuthzAction::AuditDeny,
        };
        let reason = match decision.reason {
            authz::Reason::Rule(_) => AuthzReason::Intention,
            authz::Reason::Default if !has_identity && action != AuthzAction::Allow => {
                AuthzReason::NoIdentity
            }
            authz::Reason::Default => AuthzReason::Default,
        };
        metrics.record_decision(action, reason);
        if action != AuthzAction::Allow {
            let rule = rule_name(policy, decision).map_or(DEFAULT_RULE, |name| &**name);
            self.log_denial(action, metrics.source(), rule, subject);
        }
        action != AuthzAction::Deny
    }

    /// Logs a denial, unless there was a similar one recently.
    pub(crate) fn log_denial(
        &self,
        action: AuthzAction,
        source: &str,
        rule: &str,
        subject: AccessSubject<'_>,
    ) {
        let Some(left_out) = self.denial_log.record(source, rule, clock::now()) else { return };
        let (method, path) = match subject {
            AccessSubject::Request(head) => (head.method.as_str(), head.uri.path()),
            AccessSubject::InFlight { method, path } => (method.as_str(), path),
            AccessSubject::Tunnel => ("CONNECT", ""),
            AccessSubject::Connection => ("", ""),
        };
        // The path of a request is ASCII, so it can be cut anywhere.
        let path = &*shown_path(path.get(..MAX_LOGGED_PATH).unwrap_or(path));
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

/// Counters and sampler for the caller of one connection; resolved on first use.
#[derive(Default)]
pub(crate) struct CallerState {
    pub(crate) metrics: OnceCell<Rc<AuthzMetrics>>,
    pub(crate) sampler: OnceCell<Rc<Sampler>>,
}

/// The checked request or connection, for the log.
#[derive(Clone, Copy)]
pub(crate) enum AccessSubject<'a> {
    Request(&'a Parts),
    /// A request in progress that is checked again because the rules changed.
    InFlight {
        method: &'a Method,
        path: &'a str,
    },
    Tunnel,
    Connection,
}

/// Returns the name of the matching rule; `None` if none matched.
pub(crate) fn rule_name(policy: &Policy, decision: Decision) -> Option<&Arc<str>> {
    match decision.reason {
        authz::Reason::Rule(index) => policy.name(index),
        authz::Reason::Default => None,
    }
}
