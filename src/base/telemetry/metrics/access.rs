//! Metrics of access control: authorization decisions, external authorization, end user tokens (JWT) and their keys.

use std::{cell::OnceCell, sync::Arc};

use metrics::{Counter, Gauge};

use super::{HotCounter, Registry, family::families};
use outrigger_types::text_enum;

families! {
    AUTHZ_DECISIONS: Counter = "outrigger_authz_decisions_total",
        "Authorization decisions about requests and connections, by reason. audit_deny: allowed because of \
         audit mode; no_identity: denied because the caller has no identity and no rule allows anonymous callers.";
    EXT_AUTHZ_CHECKS: Counter = "outrigger_ext_authz_total",
        "External authorization requests, by result. error, timeout: no response, request rejected; \
         failed_open: no response, request allowed.";
    JWT_VERIFICATIONS: Counter = "outrigger_jwt_verifications_total",
        "Verifications of end user tokens, by result. missing: a required token was not sent. The label issuer is none \
         if the issuer is unknown or the token cannot be parsed.";
    JWKS_REFRESHES: Counter = "outrigger_jwks_refreshes_total",
        "Refreshes of an issuer's keys, by result. failure: the previous keys stay in use.";
    JWKS_KEYS: Gauge = "outrigger_jwks_keys", "Number of an issuer's keys in use.";
}

text_enum! {
    /// Decision about a request.
    pub enum AuthzAction {
        /// Allowed.
        Allow = "allow",
        /// Denied.
        Deny = "deny",
        /// Allowed because of audit mode; denied otherwise.
        AuditDeny = "audit_deny",
    }
}

text_enum! {
    /// What determined the decision.
    pub enum AuthzReason {
        /// A rule.
        Intention = "intention",
        /// No rule matched.
        Default = "default",
        /// No rule matched, and the caller has no identity.
        NoIdentity = "no_identity",
        /// The end user's token is invalid or missing.
        Token = "token",
        /// The external authorization service (`ext_authz`).
        ExtAuthz = "ext_authz",
    }
}

/// Counters for the decisions about one caller, per thread. A series is created with the first decision of its kind,
/// because most callers only cause one or two kinds.
#[derive(Debug)]
pub struct AuthzMetrics {
    registry: Arc<Registry>,
    source: Box<str>,
    decisions: [[OnceCell<Arc<HotCounter>>; AuthzReason::ALL.len()]; AuthzAction::ALL.len()],
}

impl AuthzMetrics {
    /// Returns counters for the caller `source`. Several instances share the same series.
    pub fn new(registry: &Arc<Registry>, source: &str) -> Self {
        Self { registry: Arc::clone(registry), source: source.into(), decisions: Default::default() }
    }

    /// Name of the caller.
    pub fn source(&self) -> &str {
        &self.source
    }

    /// Counts a decision. The first of its kind locks the registry.
    #[inline]
    pub fn record_decision(&self, action: AuthzAction, reason: AuthzReason) {
        let counter = self.decisions[action as usize][reason as usize].get_or_init(|| {
            let labels =
                [("source", &*self.source), ("action", action.as_str()), ("reason", reason.as_str())];
            self.registry.hot_counter(&AUTHZ_DECISIONS, &labels)
        });
        counter.add(1);
    }
}

text_enum! {
    /// Result of an authorization request.
    pub enum ExtAuthzResult {
        /// The service allowed the request.
        Allow = "allow",
        /// The service denied the request.
        Deny = "deny",
        /// The service failed; the request was rejected.
        Error = "error",
        /// The service timed out; the request was rejected.
        Timeout = "timeout",
        /// The service failed; the request was allowed.
        FailedOpen = "failed_open",
    }
}

/// Counters of authorization requests.
#[derive(Debug)]
pub struct ExtAuthzMetrics([Counter; ExtAuthzResult::ALL.len()]);

impl ExtAuthzMetrics {
    /// Returns the shared handle.
    pub fn resolve(registry: &Registry) -> Self {
        Self(registry.counters(
            &EXT_AUTHZ_CHECKS,
            &[],
            "result",
            ExtAuthzResult::ALL.map(ExtAuthzResult::as_str),
        ))
    }

    /// Counts an authorization request.
    pub fn record_check(&self, result: ExtAuthzResult) {
        self.0[result as usize].increment(1);
    }
}

text_enum! {
    /// Result of a token verification.
    pub enum JwtResult {
        /// Valid.
        Accepted = "accepted",
        /// The signature does not match the key.
        Signature = "signature",
        /// Unknown issuer.
        Issuer = "issuer",
        /// Wrong audience.
        Audience = "audience",
        /// Expired.
        Expired = "expired",
        /// Not valid yet.
        NotYetValid = "not_yet_valid",
        /// The algorithm does not fit the key, or is not permitted.
        Algorithm = "algorithm",
        /// The issuer does not have the key.
        UnknownKey = "unknown_key",
        /// Not a token.
        Malformed = "malformed",
        /// Too long.
        TooLarge = "too_large",
        /// Missing.
        Missing = "missing",
    }
}

/// Token metrics of one issuer.
#[derive(Debug)]
pub struct JwtMetrics([Arc<HotCounter>; JwtResult::ALL.len()]);

impl JwtMetrics {
    /// Returns the shared handle of `issuer`; `None` stands for unknown issuers.
    pub fn resolve(registry: &Registry, issuer: Option<&str>) -> Arc<Self> {
        let issuer = ("issuer", issuer.unwrap_or("none"));
        Arc::new(Self(
            JwtResult::ALL.map(|result| {
                registry.hot_counter(&JWT_VERIFICATIONS, &[issuer, ("result", result.as_str())])
            }),
        ))
    }

    /// Counts a token.
    pub fn record_verification(&self, result: JwtResult) {
        self.0[result as usize].add(1);
    }
}

text_enum! {
    /// Result of a key refresh.
    pub enum RefreshOutcome {
        /// The keys changed.
        Changed = "changed",
        /// The keys did not change.
        Unchanged = "unchanged",
        /// Fetching the keys failed.
        Failure = "failure",
    }
}

/// Key metrics of one issuer.
#[derive(Debug)]
pub struct JwksMetrics {
    outcomes: [Counter; RefreshOutcome::ALL.len()],
    keys: Gauge,
}

impl JwksMetrics {
    /// Returns the shared handle of `issuer`.
    pub fn resolve(registry: &Registry, issuer: &str) -> Arc<Self> {
        let issuer = ("issuer", issuer);
        let outcomes = RefreshOutcome::ALL.map(RefreshOutcome::as_str);
        let outcomes = registry.counters(&JWKS_REFRESHES, &[issuer], "result", outcomes);
        Arc::new(Self { outcomes, keys: registry.gauge(&JWKS_KEYS, &[issuer]) })
    }

    /// Counts a refresh, after which there are `keys` keys.
    pub fn record_refresh(&self, outcome: RefreshOutcome, keys: usize) {
        self.outcomes[outcome as usize].increment(1);
        self.keys.set(keys as f64);
    }
}
