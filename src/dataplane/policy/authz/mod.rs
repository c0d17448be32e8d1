//! Authorization rules (intentions): which caller identities may send which requests to this service. This file has the
//! parameters and the request type. `table` finds the rule, `condition` matches one rule, `normalise` normalises paths,
//! `denied_header` and `denied_claim` know the spellings of values,
//! `lint` finds rules that do something else than their text suggests.
//! `identity` verifies the caller; `proxy` rejects the request.

mod condition;
mod denied_claim;
mod denied_header;
mod lint;
mod normalise;
mod table;

pub use self::{
    lint::{overbroad_denials, shadowed_rules},
    table::{JudgedParts, Policy},
};
pub use super::request::is_header_alias;

use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Method};

use super::route::{HeaderMatch, PathPattern};
use outrigger_types::{Claims, NamespacePattern, SpiffeId};

/// Whether a request is allowed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// The request is forwarded.
    Allow,
    /// The request is rejected.
    Deny,
}

impl Action {
    /// Returns the other action.
    #[must_use]
    pub fn opposite(self) -> Self {
        match self {
            Self::Allow => Self::Deny,
            Self::Deny => Self::Allow,
        }
    }
}

/// Whether decisions are enforced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EnforcementMode {
    /// Denied requests are rejected.
    #[default]
    Enforce,
    /// No request is rejected; denied requests are counted and logged.
    Audit,
}

/// The configured authorization rules, if any.
#[derive(Clone, Debug)]
pub enum Intentions {
    /// No rules are configured: this action applies to every request.
    Absent(Action),
    /// The configured rules.
    Configured(IntentionsParams),
}

/// Authorization rules and the default action.
#[derive(Clone, Debug)]
pub struct IntentionsParams {
    /// Whether decisions are enforced.
    pub mode: EnforcementMode,
    /// Action for requests that no rule matches.
    pub default_action: Action,
    /// Permissions of each role by name, in file order. They are already copied into the rules.
    pub roles: Vec<(Arc<str>, Arc<[Permission]>)>,
    /// The rules, in file order.
    pub rules: Vec<RuleParams>,
}

/// One rule. It matches a request if all of its parts match.
#[derive(Clone, Debug)]
pub struct RuleParams {
    /// Unique name; appears in logs, never in responses.
    pub name: Arc<str>,
    /// The callers that the rule applies to.
    pub source: RuleSource,
    /// Action for matching requests.
    pub action: Action,
    /// The requests that the rule applies to.
    pub scope: Scope,
    /// Conditions on the claims of the verified token; all must match.
    pub claims: Vec<ClaimMatch>,
    /// The ports that the rule applies to; empty for all.
    pub ports: Vec<u16>,
    /// What the rule does not apply to.
    pub except: Exceptions,
}

impl RuleParams {
    /// Returns a rule for everything that `source` sends.
    pub fn unlimited(name: Arc<str>, source: RuleSource, action: Action) -> Self {
        let (claims, ports, except) = (Vec::new(), Vec::new(), Exceptions::default());
        Self { name, source, action, scope: Scope::Everything, claims, ports, except }
    }

    /// Its permissions and those of its exceptions, each with the action that decides how it is compared.
    pub fn all_permissions(&self) -> impl Iterator<Item = (&Permission, Action)> {
        let own = self.scope.permissions().unwrap_or_default().iter().map(|one| (one, self.action));
        own.chain(self.except.permissions.iter().map(|one| (one, self.action.opposite())))
    }
}

/// The callers and the requests that a rule or a check leaves out. One match in either list is enough. They are compared like
/// a rule with the opposite action: what escapes a denial must match strictly, and what loses a permission matches broadly.
#[derive(Clone, Debug, Default)]
pub struct Exceptions {
    /// Callers.
    pub sources: Vec<RuleSource>,
    /// Requests.
    pub permissions: Vec<Permission>,
}

impl Exceptions {
    /// Whether nothing is left out.
    pub fn is_empty(&self) -> bool {
        self.sources.is_empty() && self.permissions.is_empty()
    }
}

/// Where a call ends, on the machine of the sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Port {
    /// At this port of the application.
    Application(u16),
    /// At this port of another program. Its paths are not those of the application, and no token is verified for it. So a rule
    /// that allows only some requests counts here only if it names the port.
    Program(u16),
    /// At the Unix socket of the application, which no rule with ports is about.
    Socket,
    /// Not known yet: a rule with ports may allow the call, and need not deny it. Only for questions that a real check follows.
    Undecided,
}

/// The callers that a rule applies to. Service names are those of this sidecar's trust domain.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RuleSource {
    /// One service.
    Service(Arc<str>),
    /// All services whose names start with this prefix.
    ServicePrefix(Arc<str>),
    /// The services of a namespace, or of all, whose names start with a prefix.
    InNamespace(NamespacePattern),
    /// Allow rules: any identity of this trust domain. Deny rules: any caller at all.
    Any,
    /// One SPIFFE ID, of any trust domain.
    Id(SpiffeId),
    /// Callers without an identity.
    Anonymous,
}

impl std::fmt::Display for RuleSource {
    /// As it is written in a rule.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Service(name) => f.write_str(name),
            Self::ServicePrefix(prefix) => write!(f, "{prefix}*"),
            Self::InNamespace(pattern) => pattern.fmt(f),
            Self::Any => f.write_str("*"),
            Self::Id(id) => id.fmt(f),
            Self::Anonymous => f.write_str("anonymous"),
        }
    }
}

/// The requests that a rule applies to.
#[derive(Clone, Debug)]
pub enum Scope {
    /// All requests, and connections that are forwarded as bytes.
    Everything,
    /// Requests that match one of these permissions.
    Permissions(Arc<[Permission]>),
    /// Requests that match a permission of the named role.
    Role(Arc<str>, Arc<[Permission]>),
}

impl Scope {
    /// Returns the permissions; `None` if the rule applies to everything.
    pub fn permissions(&self) -> Option<&[Permission]> {
        match self {
            Self::Everything => None,
            Self::Permissions(permissions) | Self::Role(_, permissions) => Some(permissions),
        }
    }
}

/// A set of conditions on a request. All must match; an empty list matches every request.
#[derive(Clone, Debug, Default)]
pub struct Permission {
    /// One of these methods.
    pub methods: Vec<Method>,
    /// Path without the query.
    pub path: PathPattern,
    /// All of these headers.
    pub headers: Vec<HeaderMatch>,
    /// A deny rule does not extend to another case of the path, a trailing slash, or a method that stands for another.
    pub exact: bool,
}

/// Condition on a claim: it must have one of the values.
#[derive(Clone, Debug)]
pub struct ClaimMatch {
    /// Name of the claim.
    pub name: Box<str>,
    /// Accepted values.
    pub values: Vec<Box<str>>,
}

/// A request as the application will receive it.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// Verified identity of the caller; `None` if it has none.
    pub source: Option<&'a SpiffeId>,
    /// Where it goes.
    pub port: Port,
    /// Method.
    pub method: &'a Method,
    /// Path without the query, exactly as forwarded.
    pub path: &'a str,
    /// Header fields other than `host` and `upgrade` below. `None` if they are no longer known: then a deny rule with
    /// header conditions does not match, and an allow rule's header conditions count as met.
    pub headers: Option<&'a HeaderMap>,
    /// Host from the request, possibly with a port.
    pub host: &'a HeaderValue,
    /// Protocol of the `Upgrade` that the request asks for.
    pub upgrade: Option<&'a HeaderValue>,
    /// Claims of the verified token; `None` if there is none.
    pub claims: Option<&'a Claims>,
}

/// Result of an authorization check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Whether the request is allowed.
    pub action: Action,
    /// Reason for the decision.
    pub reason: Reason,
}

/// Reason for a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The rule with this index matched; see [`Policy::name`].
    Rule(usize),
    /// No rule matched.
    Default,
}

#[cfg(test)]
mod tests;
