//! Why the rules of this sidecar keep a caller out, and the command that lets it in.

use crate::status::authz_dry_run::shared_rule;
use outrigger_config::Config;
use outrigger_journal::ANONYMOUS;
use outrigger_policy::authz::{Action, EnforcementMode, Intentions, Policy, Reason};
use outrigger_process::records::SharedView;
use outrigger_types::SpiffeId;

/// The access rules of this sidecar.
pub struct Rules<'a> {
    /// The configuration in force.
    pub config: &'a Config,
    /// The shared entries in it.
    pub shared: &'a SharedView,
    /// Its compiled rules.
    pub policy: &'a Policy,
    /// Whether there is a store that takes rules.
    pub has_store: bool,
}

/// A caller that may not connect.
pub struct Denial {
    /// The start of a sentence that ends with the call, such as `no rule allows`.
    pub by: String,
    /// How to allow the call.
    pub remedy: String,
}

impl Rules<'_> {
    /// The identity of `caller`, which is a service or a SPIFFE ID; `None` for `anonymous`.
    pub fn identity(&self, caller: &str) -> Option<SpiffeId> {
        let domain = &self.config.directory.trust_domain;
        match caller {
            ANONYMOUS => None,
            id if id.contains("://") => id.parse().ok().map(|id| domain.resolve_service(id)),
            name => domain.service(name).ok(),
        }
    }

    /// What denies the connections of `caller` now. It names no rule of the file, because any member may read it.
    pub fn denial(&self, caller: &str) -> Option<Denial> {
        let decision = self.policy.decide_connection(self.identity(caller).as_ref());
        if decision.action == Action::Allow || self.policy.mode() == EnforcementMode::Audit {
            return None;
        }
        let own = &self.config.directory.local.name;
        let allow = format!("outrigger intentions allow {caller} --to {own}");
        let whom = if caller == ANONYMOUS { "every client without a sidecar" } else { "this caller" };
        let Reason::Rule(index) = decision.reason else {
            let remedy = match self.has_store {
                true if self.config.directory.namespace().is_some() => format!(
                    "to allow {whom}, add `{{ source: {caller}, destination: {own}, action: allow }}` to `intentions` in a \
                     ConfigMap with the label `outrigger.dev/rules`"
                ),
                true => format!("`{allow}` allows {whom}"),
                false => format!(
                    "to allow {whom}, add `{{ source: {caller}, action: allow }}` to `intentions.rules` of {own}"
                ),
            };
            return Some(Denial { by: "no rule allows".to_owned(), remedy });
        };
        let Some(entry) = self.policy.name(index).and_then(|name| shared_rule(self.shared, name)) else {
            let remedy =
                format!("remove the rule; `outrigger explain --from {caller} tcp://{own}` shows its place");
            return Some(Denial { by: "a rule in the configuration file denies".to_owned(), remedy });
        };
        let name = &entry.record.name;
        let default = match &self.config.directory.intentions {
            Intentions::Absent(action) => *action,
            Intentions::Configured(params) => params.default_action,
        };
        let then = if default == Action::Deny { format!(" && {allow}") } else { String::new() };
        let remedy = format!(
            "`outrigger intentions rm {name}{then}` allows {whom}, and removes the rule for all others, too"
        );
        Some(Denial { by: format!("the rule `{name}` denies"), remedy })
    }
}
