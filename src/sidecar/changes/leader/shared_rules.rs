//! Who may call a service according to the shared rules alone. The leader uses them while the service itself cannot say.

use std::collections::BTreeSet;

use outrigger_config::{Record, RecordKind};
use outrigger_policy::authz::{Action, EnforcementMode, Intentions};
use outrigger_process::{records::RecordState, state::Running};
use outrigger_types::{NamespacePattern, kubernetes::namespace_of};

/// The shared rules for some services.
pub(super) struct SharedRules {
    rules: Vec<Rule>,
    /// Whether a caller without a rule is allowed. The file of this sidecar stands for those of the services.
    pub(super) is_open: bool,
}

struct Rule {
    /// A name or a pattern.
    source: String,
    /// The same, for the callers that it leaves out.
    excepted: Vec<String>,
    denies: bool,
    /// Whether its destination is one service.
    is_specific: bool,
    /// The namespaces of the services, if a pattern without a namespace matches no pods of other ones.
    reach: Option<BTreeSet<String>>,
}

impl SharedRules {
    /// Reads the rules for `services` that this sidecar knows.
    pub(super) fn for_services(services: &BTreeSet<String>, running: &Running, has_namespaces: bool) -> Self {
        let directory = &running.bundle.directory;
        let is_open = match &directory.intentions {
            Intentions::Absent(action) => *action == Action::Allow,
            Intentions::Configured(own) => {
                own.default_action == Action::Allow || own.mode != EnforcementMode::Enforce
            }
        };
        let valid = running
            .shared
            .records
            .iter()
            .filter(|one| matches!(one.state, RecordState::Applied | RecordState::Elsewhere));
        let domain = directory.trust_domain.to_string();
        Self { is_open, ..Self::new(services, valid.map(|one| &one.record), &domain, has_namespaces) }
    }

    pub(super) fn new<'r>(
        services: &BTreeSet<String>,
        records: impl IntoIterator<Item = &'r Record>,
        trust_domain: &str,
        has_namespaces: bool,
    ) -> Self {
        let identity = format!("spiffe://{trust_domain}/service/");
        let namespaces = || services.iter().filter_map(|one| namespace_of(one)).map(str::to_owned).collect();
        let read = |record: &Record| {
            let destination = record.field("destination").unwrap_or_else(|| "*".to_owned());
            services.iter().find(|service| matches(&destination, service))?;
            let (denies, is_specific) = (record.denies(), record.sole_destination().is_some());
            // A rule that denies only some requests leaves the caller others. One with `only` may be for other sidecars.
            let is_certain = if denies {
                record.only().is_none() && record.keys().iter().all(|key| UNCONDITIONAL.contains(&&**key))
            } else {
                record.only().is_none() || is_specific
            };
            let source = record.field("source").filter(|_| is_certain)?;
            let name = |source: &str| source.strip_prefix(&identity).unwrap_or(source).to_owned();
            let (source, rule) = (name(&source), record.to_json().unwrap_or_default());
            let excepted = rule["except"]["sources"].as_array().into_iter().flatten();
            let excepted = excepted.filter_map(|one| one.as_str().map(name)).collect();
            let is_confined = has_namespaces
                && !denies
                && source.ends_with('*')
                && NamespacePattern::parse(&source).is_none();
            Some(Rule { source, excepted, denies, is_specific, reach: is_confined.then(namespaces) })
        };
        let rules = records.into_iter().filter(|record| record.kind == RecordKind::Intention);
        Self { rules: rules.filter_map(read).collect(), is_open: false }
    }

    /// Whether a rule for just one of the services allows somebody.
    pub(super) fn name_callers(&self) -> bool {
        self.rules.iter().any(|rule| rule.is_specific && !rule.denies)
    }

    /// Whether `caller` may send some requests; `None` if no rule says.
    pub(super) fn admit(&self, caller: &str) -> Option<bool> {
        let applies = |rule: &&Rule| {
            let is_in_reach =
                rule.reach.as_ref().zip(namespace_of(caller)).is_none_or(|(reach, own)| reach.contains(own));
            // Every member can call without its certificate.
            (is_in_reach
                && matches(&rule.source, caller)
                && !rule.excepted.iter().any(|one| matches(one, caller)))
                || (!rule.denies && rule.source == "anonymous")
        };
        self.rules.iter().filter(applies).map(|rule| !rule.denies).min()
    }
}

fn matches(pattern: &str, name: &str) -> bool {
    match NamespacePattern::parse(pattern) {
        Some(pattern) => pattern.covers(name),
        None => pattern.strip_suffix('*').map_or(pattern == name, |prefix| name.starts_with(prefix)),
    }
}

/// The keys of a rule that applies to all requests of its source.
const UNCONDITIONAL: [&str; 3] = ["source", "destination", "action"];
