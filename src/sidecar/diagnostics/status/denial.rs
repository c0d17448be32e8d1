//! Why the rules of this sidecar keep a caller out.

use crate::{diagnosis::observations::Barrier, status::authz_dry_run::shared_rule};
use outrigger_config::Config;
use outrigger_journal::ANONYMOUS;
use outrigger_policy::authz::{Action, EnforcementMode, Intentions, Policy, Port, Reason};
use outrigger_process::records::SharedView;
use outrigger_types::SpiffeId;

/// The access rules of this sidecar.
pub(crate) struct Rules<'a> {
    /// The configuration in force.
    pub(crate) config: &'a Config,
    /// The shared entries in it.
    pub(crate) shared: &'a SharedView,
    /// Its compiled rules.
    pub(crate) policy: &'a Policy,
    /// Whether there is a store that takes rules.
    pub(crate) has_store: bool,
}

impl Rules<'_> {
    /// The identity of `caller`, which is a service or a SPIFFE ID; `None` for `anonymous`.
    pub(crate) fn identity(&self, caller: &str) -> Option<SpiffeId> {
        let domain = &self.config.directory.trust_domain;
        match caller {
            ANONYMOUS => None,
            id if id.contains("://") => id.parse().ok().map(|id| domain.resolve_service(id)),
            name => domain.service(name).ok(),
        }
    }

    /// What denies the connections of `caller` to `port` now.
    pub(crate) fn denial(&self, caller: &str, port: Port) -> Option<Barrier> {
        let decision = self.policy.decide_connection(self.identity(caller).as_ref(), port);
        if decision.action == Action::Allow || self.policy.mode() == EnforcementMode::Audit {
            return None;
        }
        Some(match decision.reason {
            Reason::Rule(index) => self.rule(self.policy.name(index).map_or("", |name| name)),
            Reason::Default => self.no_rule(),
        })
    }

    pub(crate) fn no_rule(&self) -> Barrier {
        match self.has_store {
            true if self.config.directory.namespace().is_some() => Barrier::NoPodRule,
            true => Barrier::NoSharedRule,
            false => Barrier::NoFileRule,
        }
    }

    pub(crate) fn rule(&self, name: &str) -> Barrier {
        let Some(entry) = shared_rule(self.shared, name) else { return Barrier::FileRule };
        let default = match &self.config.directory.intentions {
            Intentions::Absent(action) => *action,
            Intentions::Configured(params) => params.default_action,
        };
        Barrier::SharedRule { name: entry.record.name.to_string(), default_denies: default == Action::Deny }
    }
}
