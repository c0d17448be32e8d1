//! What a sidecar answers from, and where each of its settings is written.

use std::sync::Arc;

use crate::{
    members::{Role, Sidecar},
    status::{
        authz_dry_run::{may_see_file, shared_rule},
        conditions::{Conditions, Parts},
    },
};
use outrigger_config::{ALL_SERVICES, Base, Config, Place, RecordKind};
use outrigger_membership::MembershipView;
use outrigger_policy::authz::{Action, Decision, Intentions, Port, Reason, RuleParams};
use outrigger_process::records::{SharedRecord, SharedView};
use outrigger_snapshot::{Forward, MeshSnapshot, Route};

/// The state of this sidecar for one answer.
pub(crate) struct Local {
    pub(crate) parts: Arc<Parts>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) snapshot: Arc<MeshSnapshot>,
    pub(crate) view: Arc<MembershipView>,
    pub(crate) file: Arc<Base>,
    pub(crate) config: Arc<Config>,
    pub(crate) shared: Arc<SharedView>,
    /// Whether the answer is for this service or for an operator.
    pub(crate) is_trusted: bool,
}

/// The settings of one route or service.
pub(crate) struct Section<'a> {
    file: &'a Base,
    /// Its shared entry, which wins over the file.
    pub(crate) shared: Option<&'a SharedRecord>,
    /// Its path in the file; empty if it is not there.
    path: Vec<String>,
    /// The sections from which it inherits keys, the nearest first.
    parents: Vec<Self>,
}

impl Local {
    pub(crate) async fn of(sidecar: &Sidecar, role: Role) -> Result<Self, String> {
        let Sidecar { parts, conditions, reload } = sidecar.clone();
        let (file, _) = reload.current().await.map_err(|error| error.to_string())?;
        let running = parts.state.running();
        let (config, shared) = (running.bundle, running.shared);
        let is_trusted = match role {
            Role::Local | Role::LocalOperator => true,
            Role::Member(asker) => may_see_file(&asker, &config),
        };
        let (snapshot, view) = (parts.cell.load(), parts.view());
        Ok(Self { parts, conditions, snapshot, view, file, config, shared, is_trusted })
    }

    /// An outbound route. A shared one replaces that of the file as a whole.
    pub(crate) fn route(&self, route: &Route) -> Section<'_> {
        let shared = self.shared.applied(RecordKind::Route, &route.name);
        let position = self.file.bundle().directory.routes.iter().position(|one| one.name == route.name);
        let path = position.filter(|_| shared.is_none()).map(|at| vec!["routes".to_owned(), at.to_string()]);
        Section { shared, path: path.unwrap_or_default(), ..self.section(&[]) }
    }

    /// A called service. A shared policy replaces single keys.
    pub(crate) fn service(&self, name: &str) -> Section<'_> {
        let policy = |name: &str| self.shared.applied(RecordKind::Policy, name);
        let defaults = Section { shared: policy(ALL_SERVICES), ..self.in_file(&["defaults"]) };
        Section { shared: policy(name), parents: vec![defaults], ..self.in_file(&["services", name]) }
    }

    /// The timeout and the retries of `route` at one of its destinations, which may be the new version of another.
    pub(crate) fn calls(&self, route: &Route, forward: &Forward, destination: usize) -> Section<'_> {
        let previous = |at: &usize| forward.destinations[*at].fallback.filter(|previous| previous < at);
        let versions = std::iter::successors(Some(destination), previous);
        let mut parents: Vec<_> = versions.map(|at| self.service(&forward.shares[at].service)).collect();
        let defaults = parents.last_mut().and_then(|service| service.parents.pop());
        parents.extend(defaults);
        Section { parents, ..self.route(route) }
    }

    /// A section that only the file has.
    pub(crate) fn section(&self, path: &[&str]) -> Section<'_> {
        Section { parents: vec![self.in_file(&["defaults"])], ..self.in_file(path) }
    }

    fn in_file(&self, path: &[&str]) -> Section<'_> {
        let path = path.iter().map(|part| (*part).to_owned()).collect();
        Section { file: &self.file, shared: None, path, parents: Vec::new() }
    }

    /// A shared entry that is applied.
    pub(crate) fn entry(&self, kind: RecordKind, name: &str) -> Option<Place> {
        self.shared.applied(kind, name).map(entry_place)
    }

    /// The rules about callers; those of the file are first.
    pub(crate) fn rules(&self) -> &[RuleParams] {
        match &self.config.directory.intentions {
            Intentions::Configured(params) => &params.rules,
            Intentions::Absent(_) => &[],
        }
    }

    /// Whether `key` of the rule at `index` is a secret.
    pub(crate) fn is_rule_substituted(&self, index: usize, key: &str) -> bool {
        self.config.masked.contains(&format!("/intentions/rules/{index}/{key}"))
    }

    /// The name of the rule at `index`, if the asker may see it.
    pub(crate) fn rule_name(&self, index: usize) -> Option<&str> {
        let name = &self.rules().get(index)?.name;
        let is_open = self.is_trusted || shared_rule(&self.shared, name).is_some();
        (is_open && !self.is_rule_substituted(index, "name")).then_some(name)
    }

    /// Says what the rules have decided about `caller`.
    pub(crate) fn describe_decision(&self, caller: &str, port: Port, decision: Decision) -> String {
        let verb = if decision.action == Action::Allow { "allows" } else { "denies" };
        let why = match decision.reason {
            Reason::Default => "as no rule matches".to_owned(),
            Reason::Rule(index) => self
                .rule_name(index)
                .map_or_else(|| "by a rule of its file".to_owned(), |name| format!("by the rule {name}")),
        };
        let place = match port {
            Port::Application(port) | Port::Program(port)
                if !self.snapshot.inbound.authz.ports().is_empty() =>
            {
                format!(" at port {port}")
            }
            Port::Application(_) | Port::Program(_) | Port::Socket | Port::Undecided => String::new(),
        };
        format!("{} {verb} {caller}{place} {why}", self.config.directory.local.name)
    }

    /// Where the rule at `index` is written, if the asker may see it.
    pub(crate) fn rule_place(&self, index: usize) -> Option<Place> {
        let shared = shared_rule(&self.shared, self.rule_name(index)?).map(entry_place);
        shared.or_else(|| self.file.place(&["intentions", "rules", &index.to_string()]))
    }
}

impl Section<'_> {
    /// Where this section has `key`, such as `retry.attempts`. The empty key is the section itself.
    pub(crate) fn own(&self, key: &str) -> Option<Place> {
        let key: Vec<_> = key.split_terminator('.').collect();
        // A policy with `retry` replaces all of that key in the file.
        if let Some(shared) = self.shared.filter(|shared| shared.record.has(&key[..key.len().min(1)])) {
            return shared.record.has(&key).then(|| entry_place(shared));
        }
        let path: Vec<_> = self.path.iter().map(String::as_str).chain(key).collect();
        self.path.first().and_then(|_| self.file.place(&path))
    }

    /// Where the value of `key` comes from: this section, one that it inherits from, or nowhere.
    pub(crate) fn place(&self, key: &str) -> Place {
        let inherited = || self.parents.iter().find_map(|parent| parent.own(key));
        self.own(key)
            .or_else(inherited)
            .unwrap_or_else(|| Place { text: "default".to_owned(), is_substituted: false })
    }

    /// `text` about the value of `key`, unless that is a secret.
    pub(crate) fn shown(&self, key: &str, text: impl Into<String>) -> String {
        if self.place(key).is_substituted { MASK.to_owned() } else { text.into() }
    }
}

fn entry_place(entry: &SharedRecord) -> Place {
    Place {
        text: format!("shared {}, revision {}", entry.record.key(), entry.revision.0),
        is_substituted: false,
    }
}

/// Stands for a value from `${env:…}` or `${file:…}`, as in the effective configuration.
pub(crate) const MASK: &str = "***";
