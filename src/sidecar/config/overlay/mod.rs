//! Combines the shared configuration in the store (routes, rules about callers, policies and rate limits) with the file
//! of one sidecar. The file is the base. An invalid record is rejected with a reason, and never prevents the use of the
//! other records or of the file. This module does not know where records come from.

mod canary;
mod change;
mod compose;
mod concurrency;
mod deny_rules;
mod document;
mod edit;
mod egress;
mod index;
mod known_routes;
mod merge;
mod namespaces;
mod new_keys;
mod only;
mod place;
mod policies;
mod policy_keys;
mod quota;
mod readers;
mod record;
mod references;
mod regex_budget;
mod shared_file;
mod source_map;
mod subject;
mod succession;
mod tasks;
#[cfg(test)]
mod tests;
mod tree_edit;
mod upgrade;

use std::{
    borrow::Cow,
    io,
    path::Path,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

pub use self::{
    change::findings_of,
    document::{parse_rules, shared_yaml},
    namespaces::{CONSUMER_ROUTES, PodNeeds},
    place::Place,
    policy_keys::{ALL_SERVICES, is_policy},
    quota::CLUSTER_FACTOR,
    references::KnownServices,
    shared_file::{Document, SharedFile, parse_document},
    subject::{Approval, CanaryTarget},
    succession::{Succession, is_version_of},
};
use self::{
    compose::ComposeResult,
    index::{Index, ParseScope},
    known_routes::{KnownRoutes, LastReading, Reading},
    quota::{PARSE_QUOTA_FACTOR, RecordQuota, quota_exceeded},
    record::Candidate,
};
use super::{
    Config, Environment, Findings, Severity, Text, codes,
    parse::{self, ParsedFile},
    report::{Report, error},
    sections::mesh,
    settings,
    span::Span,
    tree::Node,
    yaml,
};
use crate::sections::mtls::AGENT_SOCKET;
use outrigger_policy::authz::Intentions;
pub use outrigger_types::{RecordKind, UnknownNames};

/// Maximum number of records of one kind, not counting rules that deny. Those for one service and those for several
/// each have this many.
pub const MAX_RECORDS: usize = 1000;
/// Maximum total size of their names and texts, in bytes.
pub const MAX_RECORD_BYTES: usize = 1024 * 1024;

/// A shared entry. Clones share the parsed text.
#[derive(Clone, Debug)]
pub struct Record {
    /// Kind of the entry.
    pub kind: RecordKind,
    /// Name in the key of the store.
    pub name: Arc<str>,
    /// The entry as in the file, in YAML or JSON.
    pub text: Bytes,
    parsed: Arc<Parsed>,
}

/// What is known about the text of a record. Cached, because each change of a record reads all of them.
#[derive(Debug, Default)]
struct Parsed {
    /// The text as a tree; `None` inside if it has findings.
    node: OnceLock<Option<Box<Node>>>,
    route: LastReading,
    regex_bytes: OnceLock<usize>,
}

impl PartialEq for Record {
    fn eq(&self, other: &Self) -> bool {
        (self.kind, &self.name, &self.text) == (other.kind, &other.name, &other.text)
    }
}

impl Eq for Record {}

/// Result for a record.
#[derive(Clone, Debug)]
pub enum RecordStatus {
    /// The record is applied, possibly with warnings, or with [faults](RecordStatus::fault).
    Applied(Findings),
    /// The record is for other sidecars.
    NotApplicable,
    /// The record is rejected because of these errors.
    Quarantined(Findings),
    /// The record is a rule that denies, and has these errors. Until they are fixed, everything is denied to its
    /// source.
    Widened(Findings),
}

/// A valid file, as the base for records.
#[derive(Clone, Debug)]
pub struct Base {
    parsed: ParsedFile,
    environment: SavedEnvironment,
    /// Created when the first record is added.
    index: OnceLock<Arc<Index>>,
}

/// A file combined with records.
#[derive(Clone, Debug)]
pub struct CombinedConfig {
    /// The effective configuration.
    pub bundle: Config,
    /// The result for each record.
    pub statuses: Vec<RecordStatus>,
}

impl Record {
    /// Creates a record.
    pub fn new(kind: RecordKind, name: Arc<str>, text: Bytes) -> Self {
        Self { kind, name, text, parsed: Arc::default() }
    }

    /// Returns the text as a tree, if it has no findings. The record and its clones keep the tree.
    fn node(&self) -> Option<&Node> {
        self.parsed.node.get_or_init(|| self.parse().map(Box::new)).as_deref()
    }

    /// Like [`Record::node`], but keeps no new tree. For showing or comparing a record: a tree is about ten times as large as
    /// its text, and a sidecar holds thousands of routes.
    fn temporary_node(&self) -> Option<Cow<'_, Node>> {
        match self.parsed.node.get() {
            Some(kept) => kept.as_deref().map(Cow::Borrowed),
            None => self.parse().map(Cow::Owned),
        }
    }

    fn parse(&self) -> Option<Node> {
        let mut report = Report::default();
        yaml::read(std::str::from_utf8(&self.text).ok()?, &mut report).filter(|_| report.is_empty())
    }

    /// Returns the record for a key of the store; `None` unless sidecars apply such records.
    pub fn from_key(key: &str, text: Bytes) -> Option<Self> {
        let (kind, name) = RecordKind::from_key(key)?;
        Some(Self::new(kind, name.into(), text))
    }

    /// Like [`Record::from_key`], for all kinds.
    pub fn from_any_key(key: &str, text: Bytes) -> Option<Self> {
        let (kind, name) = RecordKind::from_any_key(key)?;
        Some(Self::new(kind, name.into(), text))
    }

    /// Returns whether this is the policy for all services.
    pub fn is_default(&self) -> bool {
        self.kind == RecordKind::Policy && &*self.name == ALL_SERVICES
    }

    /// Returns the key in the store.
    pub fn key(&self) -> String {
        format!("{}{}", self.kind.prefix(), self.name)
    }

    /// Returns the text value of a key such as `rate` or `key.header`, if present and valid.
    pub fn field(&self, key: &str) -> Option<String> {
        match self.node() {
            Some(node) => field_of(node, key),
            None => {
                let text = std::str::from_utf8(&self.text).ok()?;
                field_of(&yaml::read(text, &mut Report::default())?, key)
            }
        }
    }

    /// Returns the names in `listeners`, if this is a route that has the key.
    pub fn listeners(&self) -> Vec<String> {
        let read = || yaml::read(std::str::from_utf8(&self.text).ok()?, &mut Report::default());
        let node = (self.kind == RecordKind::Route).then(|| self.node().cloned().or_else(read)).flatten();
        let items = node.iter().filter_map(|node| node.get("listeners")).flat_map(Node::items);
        items.filter_map(|item| Some(item.scalar()?.text.clone())).collect()
    }

    /// Returns the keys of the entry, without its name and `only`; empty if the text is invalid.
    pub fn keys(&self) -> Vec<String> {
        let read = || yaml::read(std::str::from_utf8(&self.text).ok()?, &mut Report::default());
        let node = self.node().cloned().or_else(read);
        let keys = node.iter().flat_map(Node::entries).map(|entry| &entry.key);
        keys.filter(|key| *key != record::NAME && *key != only::ONLY).cloned().collect()
    }

    fn size(&self) -> usize {
        self.name.len() + self.text.len()
    }
}

impl RecordStatus {
    /// If the record is a route or rule that another leaves no request to, returns words that name that one.
    pub fn shadowed_by(&self) -> Option<&str> {
        let Self::Applied(warnings) = self else { return None };
        let mut items = warnings.items().iter();
        items.find(|item| [codes::SHADOWED, codes::SHADOWED_RULE].contains(&item.code))?.label.as_deref()
    }

    /// If the record is applied although it could not be written today, returns the reason in one line.
    pub fn fault(&self) -> Option<String> {
        let Self::Applied(findings) = self else { return None };
        let first = findings.items().iter().find(|item| item.severity == Severity::Error)?;
        let label = first.label.as_ref().map_or(String::new(), |label| format!(" ({label})"));
        let help = first.help.as_ref().map_or(String::new(), |help| format!("; {help}"));
        Some(format!("{}: {}{label}{help}", first.code.id(), first.message))
    }

    /// Whether the record is a rule about requests that closes all connections of its callers.
    pub fn closes_connections(&self) -> bool {
        matches!(self, Self::Applied(findings) if findings.items().iter().any(|item| item.code == codes::CLOSES_CONNECTIONS))
    }

    /// Returns the reason for the rejection in one line; `None` if the record is not rejected.
    pub fn reason(&self) -> Option<String> {
        let (findings, effect) = match self {
            Self::Quarantined(findings) => (findings, ""),
            Self::Widened(findings) => {
                (findings, "; until this is fixed, everything is denied to its source")
            }
            Self::Applied(_) | Self::NotApplicable => return None,
        };
        // A fault is not why it is rejected.
        let errors = findings.items().iter().filter(|item| item.severity == Severity::Error);
        let first = errors.min_by_key(|item| item.code.is_fault())?;
        let label = first.label.as_ref().map_or(String::new(), |label| format!(" ({label})"));
        Some(format!("{}: {}{label}{effect}", first.code.id(), first.message))
    }
}

impl Base {
    /// The keys, tokens and passwords that the file takes from variables or other files.
    pub fn substituted_secrets(&self) -> Vec<&str> {
        super::redact::substituted_secrets(self.root())
    }

    /// Reads a configuration like [`load`](super::load).
    ///
    /// # Errors
    /// All findings, sorted by position, if there are errors.
    pub fn load(text: &Text, environment: &dyn Environment) -> Result<Self, Findings> {
        let content = parse::decode(text)?;
        let parsed = parse::read(text.name(), &content, settings::text_in(environment), environment)?;
        let environment = SavedEnvironment {
            host: environment.public_file(Path::new(mesh::HOST_NAME_FILE)).ok(),
            agent_socket: environment.variable(AGENT_SOCKET),
        };
        Ok(Self { parsed, environment, index: OnceLock::new() })
    }

    /// Like [`Base::load`], for the next version of this file. Both share the routes and services that are unchanged.
    ///
    /// # Errors
    /// All findings, sorted by position, if there are errors.
    pub fn reload(&self, text: &Text, environment: &dyn Environment) -> Result<Self, Findings> {
        let mut next = Self::load(text, environment)?;
        next.parsed.check_successor_of(&self.parsed)?;
        next.parsed.bundle.reuse(self.bundle());
        Ok(next)
    }

    /// Returns the configuration of the file without records.
    pub fn bundle(&self) -> &Config {
        &self.parsed.bundle
    }

    /// Returns the warnings about the file without records.
    pub fn findings(&self) -> &Findings {
        &self.parsed.findings
    }

    /// Combines the file with `records`, whose order does not matter.
    ///
    /// A route replaces the route with the same name in the file. Other routes are added after those of the file,
    /// sorted by name, so that among equally specific routes those of the file match first. Rules are added to the
    /// rules of the file; a rule that denies still overrides all rules that allow, and the default action is that of
    /// the file. Each key of a policy overrides the same key of the service, or of `defaults`. Rate limits are added
    /// to those of the file; a request must pass all of them. Warnings about routes may be missing if there are many.
    pub fn overlay(&self, records: &[Record]) -> CombinedConfig {
        let mut combined = self.apply_records(records, &[]);
        namespaces::prefer_consumers(&mut combined.bundle, self.bundle().directory.routes.len());
        combined
    }

    /// Checks whether `record` is valid together with `others`, replacing an earlier record with the same key. Returns
    /// warnings.
    ///
    /// # Errors
    /// The findings, with positions in the text of `record`.
    pub fn check(&self, others: &[Record], record: &Record) -> Result<Findings, Findings> {
        let is_other = |other: &&Record| (other.kind, &other.name) != (record.kind, &record.name);
        let mut all: Vec<Record> = others.iter().filter(is_other).cloned().collect();
        let mut quota = RecordQuota::default();
        let service = record.sole_destination();
        // The rules of one service must not take the space of another one.
        let competes = |one: &&Record| one.kind == record.kind && one.sole_destination() == service;
        if !all.iter().filter(competes).chain([record]).all(|one| quota.admit(one, 1)) && !record.denies() {
            return Err(quota_exceeded(record));
        }
        all.push(record.clone());
        regex_budget::check((others, &all), &[record])?;
        match self.apply_records(&all, &[record]).statuses.pop() {
            Some(RecordStatus::Applied(faults)) if faults.count(Severity::Error) > 0 => Err(faults),
            Some(RecordStatus::Applied(warnings)) => Ok(warnings),
            Some(RecordStatus::Quarantined(errors) | RecordStatus::Widened(errors)) => Err(errors),
            Some(RecordStatus::NotApplicable) | None => Ok(no_findings(record)),
        }
    }

    /// Checks the records that `is_changed` selects, together with all `records`.
    ///
    /// # Errors
    /// The findings for each invalid record.
    pub fn check_all(
        &self,
        records: &[Record],
        is_changed: impl Fn(&Record) -> bool,
    ) -> Result<(), Vec<Findings>> {
        self.check_change((&[], records), is_changed, &KnownServices::default(), UnknownNames::Accepted)
            .map(drop)
    }

    /// Like [`Base::overlay`], but also validates the records in `checked` that are for other sidecars, as far as
    /// possible.
    fn apply_records(&self, records: &[Record], checked: &[&Record]) -> CombinedConfig {
        let mut known = KnownRoutes::read(self, records, checked);
        loop {
            let mut combined = self.apply_open_records(records, checked, &known);
            if !known.open_related(records, checked, &combined) {
                known.add_to(&mut combined);
                return combined;
            }
        }
    }

    /// Like [`Base::apply_records`], but the `known` routes only get their statuses.
    fn apply_open_records(
        &self,
        records: &[Record],
        checked: &[&Record],
        known: &KnownRoutes,
    ) -> CombinedConfig {
        let mut statuses: Vec<RecordStatus> = records.iter().map(|_| RecordStatus::NotApplicable).collect();
        let mut order: Vec<usize> = (0..records.len()).collect();
        // If the limits of a kind are exceeded, its records are accepted in the order of their names. Each service may
        // write a policy, so of those the largest are left out, but never the default of the mesh.
        order.sort_by_key(|index| {
            let record = records.get(*index)?;
            let is_no_rule = record.kind != RecordKind::Intention;
            let size = (record.kind == RecordKind::Policy && !record.is_default()).then(|| record.size());
            Some((is_no_rule, record.kind as u8, size, Arc::clone(&record.name)))
        });
        let (mut live, mut offset) = (Vec::new(), self.parsed.sources.end() + GAP);
        let [mut quota, mut foreign_quota, mut parse_quota]: [RecordQuota; 3] = Default::default();
        let succession = Succession::of(records);
        for index in order {
            let (Some(record), Some(status)) = (records.get(index), statuses.get_mut(index)) else {
                continue;
            };
            if record.kind == RecordKind::Task {
                if checked.contains(&record) {
                    *status = tasks::status(record);
                }
                continue;
            }
            // No number of them may keep a record for this service from being read.
            if succession.is_for_others(record, &self.bundle().directory.local.name)
                && !checked.contains(&record)
            {
                continue;
            }
            if !parse_quota.admit(record, PARSE_QUOTA_FACTOR) {
                *status = RecordStatus::Quarantined(quota_exceeded(record));
                continue;
            }
            match known.get(index) {
                Reading::Here(..) if quota.admit(record, 1) => {
                    *status = RecordStatus::Applied(no_findings(record));
                }
                Reading::Here(..) => *status = RecordStatus::Quarantined(quota_exceeded(record)),
                Reading::Elsewhere | Reading::Open => {}
            }
            if !matches!(known.get(index), Reading::Open) {
                continue;
            }
            match Candidate::read(record, (index, offset), self, &succession) {
                Ok(candidate)
                    if self.affects(&candidate, (&live, known), &succession) || checked.contains(&record) =>
                {
                    // Records for others do not count towards the limits: they could displace a rule that allows
                    // callers of this service.
                    let is_own = self.affects(&candidate, (&live, known), &succession);
                    let quota = if is_own { &mut quota } else { &mut foreign_quota };
                    if !quota.admit(record, 1) {
                        *status = RecordStatus::Quarantined(quota_exceeded(record));
                        continue;
                    }
                    offset += record.text.len() + GAP;
                    live.push(candidate);
                }
                Ok(_) => {}
                Err(findings) => *status = RecordStatus::Quarantined(findings),
            }
        }
        let mut bundle = self.compose_valid(live, &mut statuses);
        namespaces::confine_config_maps(&mut bundle);
        self.widen_deny_rules(records, &succession, &mut statuses, &mut bundle);
        egress::apply(records, &succession, &mut statuses, &mut bundle);
        succession.extend_sources(&mut bundle);
        succession.list_related(&mut bundle.directory);
        self.inherit_settings(&succession, (records, &statuses), &mut bundle);
        concurrency::apply(records, &mut statuses, &mut bundle);
        CombinedConfig { bundle, statuses }
    }

    /// Returns whether `candidate` affects this sidecar; `live` has the records before it, routes first.
    fn affects(
        &self,
        candidate: &Candidate,
        (live, known): (&[Candidate], &KnownRoutes),
        succession: &Succession,
    ) -> bool {
        match candidate.kind {
            RecordKind::Policy if candidate.is_default() => candidate.is_selected,
            RecordKind::Policy if candidate.is_only_for_instances => false,
            RecordKind::Policy | RecordKind::Canary => {
                let is_called = |name: &str| {
                    self.may_call(name)
                        || live.iter().any(|other| other.sends_to(name))
                        || known.send_to(name)
                };
                candidate.is_selected && succession.names(&candidate.name).into_iter().any(is_called)
            }
            RecordKind::Route | RecordKind::Intention | RecordKind::Limit => candidate.applies_here,
            RecordKind::Task => false,
        }
    }

    /// Combines `live` with the file, and rejects the records that make this impossible.
    fn compose_valid(&self, mut live: Vec<Candidate>, statuses: &mut [RecordStatus]) -> Config {
        loop {
            if live.is_empty() {
                return self.bundle().clone();
            }
            // A default may change every service.
            let scope =
                if live.iter().any(Candidate::is_default) { ParseScope::Whole } else { ParseScope::Needed };
            let mut composed = self.compose(&live, scope);
            if composed.bundle.is_none() && scope == ParseScope::Needed {
                composed = self.compose(&live, ParseScope::Whole);
            }
            let ComposeResult { bundle, record_reports, .. } = composed;
            if let Some(bundle) = bundle {
                for (candidate, report) in live.iter().zip(record_reports) {
                    if let Some(status) = statuses.get_mut(candidate.index) {
                        *status = RecordStatus::Applied(candidate.warnings(report));
                    }
                }
                return bundle;
            }
            let failed: Vec<bool> = record_reports.iter().map(Report::failed).collect();
            if failed.contains(&true) {
                let (mut remaining, mut reports) =
                    (Vec::with_capacity(live.len()), record_reports.into_iter());
                for candidate in live {
                    let report = reports.next().unwrap_or_default();
                    match statuses.get_mut(candidate.index) {
                        Some(status) if report.failed() => *status = candidate.rejected_status(report),
                        _ => remaining.push(candidate),
                    }
                }
                live = remaining;
            } else {
                // A part of the file conflicts with one of the records.
                let at = self.first_conflict(&live);
                let candidate = live.remove(at);
                if let Some(status) = statuses.get_mut(candidate.index) {
                    *status = RecordStatus::Quarantined(self.conflict_findings(&live, at, &candidate));
                }
            }
        }
    }

    /// Returns the position of the first record that conflicts with the file and the records before it. Without records
    /// the file is valid, with all of them it is not.
    fn first_conflict(&self, live: &[Candidate]) -> usize {
        let (mut good, mut bad) = (0, live.len());
        while bad - good > 1 {
            let middle = good.midpoint(bad);
            let fits = live
                .get(..middle)
                .is_some_and(|prefix| self.compose(prefix, ParseScope::Whole).bundle.is_some());
            if fits { good = middle } else { bad = middle }
        }
        good
    }

    /// Returns the conflict between the file and `candidate`, given the records in `live` before `at`.
    fn conflict_findings(&self, live: &[Candidate], at: usize, candidate: &Candidate) -> Findings {
        let mut candidates: Vec<Candidate> = live.get(..at).unwrap_or_default().to_vec();
        candidates.push(candidate.clone());
        let reason = self.compose(&candidates, ParseScope::Whole).file_error;
        let message = reason.unwrap_or_else(|| "it conflicts with the file".to_owned());
        let mut report = Report::default();
        error(codes::RECORD, Span::new(0, candidate.text.len()), message)
            .label("caused by this entry")
            .add_to(&mut report);
        candidate.findings(report)
    }

    fn rule_names(&self) -> impl Iterator<Item = &str> {
        let params = match &self.bundle().directory.intentions {
            Intentions::Absent(_) => None,
            Intentions::Configured(params) => Some(params),
        };
        params.into_iter().flat_map(|params| &params.rules).map(|rule| &*rule.name)
    }

    fn root(&self) -> &Node {
        &self.parsed.root
    }

    fn index(&self) -> &Arc<Index> {
        self.index.get_or_init(|| Arc::new(Index::of(self)))
    }
}

fn no_findings(record: &Record) -> Findings {
    Findings::new(&record.key(), "", None, Report::default())
}

fn field_of(node: &Node, key: &str) -> Option<String> {
    Some(key.split('.').try_fold(node, |node, key| node.get(key))?.scalar()?.text.clone())
}

/// Gap between two texts, so that the end of one is not the start of the next.
const GAP: usize = 2;

/// What a file needs of its environment to be valid, as it was when the file was read, so that adding records reads no
/// files.
#[derive(Clone, Debug, Default)]
struct SavedEnvironment {
    /// Content of the host name file.
    host: Option<String>,
    agent_socket: Option<String>,
}

impl Environment for SavedEnvironment {
    fn variable(&self, name: &str) -> Option<String> {
        self.agent_socket.clone().filter(|_| name == AGENT_SOCKET)
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        self.host.clone().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}
