//! Combines the shared configuration in the store (routes, rules about callers, policies and rate limits) with the file
//! of one sidecar. The file is the base. An invalid record is rejected with a reason, and never prevents the use of the
//! other records or of the file. This module does not know where records come from.

mod canary;
mod compose;
mod deny_rules;
mod document;
mod index;
mod merge;
mod only;
mod ownership;
mod policies;
mod quota;
mod record;
mod references;
#[cfg(test)]
mod tests;

use std::{
    io,
    path::Path,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use self::{
    compose::ComposeResult,
    index::{Index, ParseScope},
    quota::{MOST_LOOKED_AT, RecordQuota, beyond},
    record::Candidate,
};
pub use self::{
    document::{Document, document_in, rules_in, shared_yaml},
    ownership::CONCERNS,
    policies::is_policy,
    references::KnownServices,
};
use super::{
    Bundle, Environment, Findings, Severity, Text, codes,
    parse::{self, Read},
    report::{Report, error},
    sections::mesh,
    span::Span,
    tree::Node,
    yaml,
};
use crate::policy::authz::Intentions;
pub use crate::types::{RecordKind, UnknownNames as Absent};

/// Maximum number of records, not counting rules that deny.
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
    /// The text as a tree; `None` inside if it has findings. Cached, because each change of a record reads all of them.
    read: Arc<OnceLock<Option<Node>>>,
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
    /// The record is applied, possibly with warnings.
    Applied(Findings),
    /// The record is for other sidecars.
    Elsewhere,
    /// The record is rejected because of these errors.
    Quarantined(Findings),
    /// The record is a rule that denies, and has these errors. Until they are fixed, everything is denied to its
    /// source.
    Widened(Findings),
}

/// A valid file, as the base for records.
#[derive(Clone, Debug)]
pub struct Base {
    name: String,
    text: Arc<str>,
    read: Read,
    /// Content of the host name file when the configuration was read, so that adding records reads no files.
    host: Option<String>,
    /// Created when the first record is added.
    index: OnceLock<Arc<Index>>,
}

/// A file combined with records.
#[derive(Clone, Debug)]
pub struct CombinedConfig {
    /// The effective configuration.
    pub bundle: Bundle,
    /// The result for each record.
    pub standings: Vec<RecordStatus>,
}

impl RecordKind {
    /// Kinds that documents can contain. Canaries are excluded, because they change by themselves, and applying a
    /// document again would reset them.
    const WRITTEN: [Self; 4] = [Self::Route, Self::Intention, Self::Policy, Self::Limit];

    /// Returns the name of one record of this kind.
    pub(super) const fn noun(self) -> &'static str {
        match self {
            Self::Route => "route",
            Self::Intention => "rule",
            Self::Policy => "service",
            Self::Limit => "rate limit",
            Self::Canary => "canary",
        }
    }

    /// Returns the characters that names may contain in addition to letters, digits and `._-`.
    const fn also_called(self) -> &'static str {
        match self {
            Self::Route | Self::Intention | Self::Limit => "/",
            Self::Policy | Self::Canary => "",
        }
    }
}

impl Record {
    /// Creates a record.
    pub fn new(kind: RecordKind, name: Arc<str>, text: Bytes) -> Self {
        Self { kind, name, text, read: Arc::default() }
    }

    /// Returns the text as a tree, if it has no findings.
    fn node(&self) -> Option<&Node> {
        let read = || {
            let mut report = Report::default();
            let node = yaml::read(std::str::from_utf8(&self.text).ok()?, &mut report);
            node.filter(|_| report.is_empty())
        };
        self.read.get_or_init(read).as_ref()
    }

    /// Returns the record for a key of the store; `None` if the key is not for a record.
    pub fn of_key(key: &str, text: Bytes) -> Option<Self> {
        let (kind, name) = RecordKind::of_key(key)?;
        Some(Self::new(kind, name.into(), text))
    }

    /// Returns the key in the store.
    pub fn key(&self) -> String {
        format!("{}{}", self.kind.prefix(), self.name)
    }

    /// Returns the text value of a key, if present and valid.
    pub fn field(&self, key: &str) -> Option<String> {
        match self.node() {
            Some(node) => field_of(node, key),
            None => {
                let text = std::str::from_utf8(&self.text).ok()?;
                field_of(&yaml::read(text, &mut Report::default())?, key)
            }
        }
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
    /// Returns the reason for the rejection in one line; `None` if the record is not rejected.
    pub fn reason(&self) -> Option<String> {
        let (findings, effect) = match self {
            Self::Quarantined(findings) => (findings, ""),
            Self::Widened(findings) => {
                (findings, "; until this is fixed, everything is denied to its source")
            }
            Self::Applied(_) | Self::Elsewhere => return None,
        };
        let first = findings.items().iter().find(|item| item.severity == Severity::Error)?;
        let label = first.label.as_ref().map_or(String::new(), |label| format!(" ({label})"));
        Some(format!("{}: {}{label}{effect}", first.code.id(), first.message))
    }
}

impl Base {
    /// Reads a configuration like [`load`](super::load).
    ///
    /// # Errors
    /// All findings, sorted by position, if there are errors.
    pub fn load(text: &Text, environment: &dyn Environment) -> Result<Self, Findings> {
        let content = parse::decoded(text)?;
        let read = parse::read(text.name(), &content, environment)?;
        let host = environment.public_file(Path::new(mesh::HOST_NAME)).ok();
        Ok(Self {
            name: text.name().to_owned(),
            text: content.as_ref().into(),
            read,
            host,
            index: OnceLock::new(),
        })
    }

    /// Like [`Base::load`], for the next version of this file. Both share the routes and services that are unchanged.
    ///
    /// # Errors
    /// All findings, sorted by position, if there are errors.
    pub fn reload(&self, text: &Text, environment: &dyn Environment) -> Result<Self, Findings> {
        let mut next = Self::load(text, environment)?;
        next.read.bundle.reuse(self.bundle());
        Ok(next)
    }

    /// Returns the configuration of the file without records.
    pub fn bundle(&self) -> &Bundle {
        &self.read.bundle
    }

    /// Returns the warnings about the file without records.
    pub fn findings(&self) -> &Findings {
        &self.read.findings
    }

    /// Combines the file with `records`, whose order does not matter.
    ///
    /// A route replaces the route with the same name in the file. Other routes are added after those of the file,
    /// sorted by name, so that among equally specific routes those of the file match first. Rules are added to the
    /// rules of the file; a rule that denies still overrides all rules that allow, and the default action is that of
    /// the file. Each key of a policy overrides the same key of the service. Rate limits are added to those of the
    /// file; a request must pass all of them.
    pub fn overlay(&self, records: &[Record]) -> CombinedConfig {
        self.apply_records(records, &[])
    }

    /// Checks whether `record` is valid together with `others`, replacing an earlier record with the same key. Returns
    /// warnings.
    ///
    /// # Errors
    /// The findings, with positions in the text of `record`.
    pub fn check(&self, others: &[Record], record: &Record) -> Result<Findings, Findings> {
        let is_other = |other: &&Record| (other.kind, &other.name) != (record.kind, &record.name);
        let mut all: Vec<Record> = others.iter().filter(is_other).cloned().collect();
        let mut room = RecordQuota::default();
        if !all.iter().chain([record]).all(|one| room.takes(one, 1)) && !record.denies() {
            return Err(beyond(record));
        }
        all.push(record.clone());
        match self.apply_records(&all, &[record]).standings.pop() {
            Some(RecordStatus::Applied(warnings)) => Ok(warnings),
            Some(RecordStatus::Quarantined(errors) | RecordStatus::Widened(errors)) => Err(errors),
            Some(RecordStatus::Elsewhere) | None => {
                Ok(Findings::new(&record.key(), "", None, Report::default()))
            }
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
        let checked: Vec<&Record> = records.iter().filter(|record| is_changed(record)).collect();
        let standings = self.apply_records(records, &checked).standings;
        let left_out = records.iter().zip(standings).filter_map(|(record, standing)| match standing {
            RecordStatus::Quarantined(findings) | RecordStatus::Widened(findings)
                if checked.contains(&record) =>
            {
                Some(findings)
            }
            RecordStatus::Quarantined(_)
            | RecordStatus::Widened(_)
            | RecordStatus::Applied(_)
            | RecordStatus::Elsewhere => None,
        });
        let errors: Vec<Findings> = left_out.collect();
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }

    /// Like [`Base::overlay`], but also validates the records in `checked` that are for other sidecars, as far as
    /// possible.
    fn apply_records(&self, records: &[Record], checked: &[&Record]) -> CombinedConfig {
        let mut standings: Vec<RecordStatus> = records.iter().map(|_| RecordStatus::Elsewhere).collect();
        let mut order: Vec<usize> = (0..records.len()).collect();
        // If the limits are exceeded, records are accepted in this order: rules first.
        order.sort_by_key(|index| {
            let record = records.get(*index)?;
            let is_no_rule = record.kind != RecordKind::Intention;
            Some((is_no_rule, record.kind as u8, Arc::clone(&record.name)))
        });
        let (mut live, mut offset) = (Vec::new(), self.text.len() + GAP);
        let (mut room, mut looked) = (RecordQuota::default(), RecordQuota::default());
        for index in order {
            let (Some(record), Some(standing)) = (records.get(index), standings.get_mut(index)) else {
                continue;
            };
            if !looked.takes(record, MOST_LOOKED_AT) {
                *standing = RecordStatus::Quarantined(beyond(record));
                continue;
            }
            match Candidate::read(record, index, offset, self) {
                Ok(candidate) if self.is_about(&candidate, &live) || checked.contains(&record) => {
                    // Records for others do not count towards the limits: they could displace a rule that allows
                    // callers of this service.
                    if !room.takes(record, 1) {
                        *standing = RecordStatus::Quarantined(beyond(record));
                        continue;
                    }
                    offset += record.text.len() + GAP;
                    live.push(candidate);
                }
                Ok(_) => {}
                Err(findings) => *standing = RecordStatus::Quarantined(findings),
            }
        }
        let mut bundle = self.settle(live, &mut standings);
        self.deny_widely(records, &mut standings, &mut bundle);
        CombinedConfig { bundle, standings }
    }

    /// Returns whether `candidate` affects this sidecar; `live` has the records before it, routes first.
    fn is_about(&self, candidate: &Candidate, live: &[Candidate]) -> bool {
        match candidate.kind {
            RecordKind::Policy | RecordKind::Canary => {
                candidate.is_meant
                    && (self.serves(&candidate.name)
                        || live.iter().any(|other| other.sends_to(&candidate.name)))
            }
            RecordKind::Route | RecordKind::Intention | RecordKind::Limit => candidate.is_here,
        }
    }

    /// Combines `live` with the file, and rejects the records that make this impossible.
    fn settle(&self, mut live: Vec<Candidate>, standings: &mut [RecordStatus]) -> Bundle {
        loop {
            if live.is_empty() {
                return self.bundle().clone();
            }
            let mut composed = self.compose(&live, ParseScope::Needed);
            if composed.bundle.is_none() {
                composed = self.compose(&live, ParseScope::Whole);
            }
            let ComposeResult { bundle, own, .. } = composed;
            if let Some(bundle) = bundle {
                for (candidate, report) in live.iter().zip(own) {
                    if let Some(standing) = standings.get_mut(candidate.index) {
                        *standing = RecordStatus::Applied(candidate.warnings(report));
                    }
                }
                return bundle;
            }
            let guilty: Vec<bool> = own.iter().map(Report::failed).collect();
            if guilty.contains(&true) {
                let (mut kept, mut reports) = (Vec::with_capacity(live.len()), own.into_iter());
                for candidate in live {
                    let report = reports.next().unwrap_or_default();
                    match standings.get_mut(candidate.index) {
                        Some(standing) if report.failed() => *standing = candidate.left_out(report),
                        _ => kept.push(candidate),
                    }
                }
                live = kept;
            } else {
                // A part of the file conflicts with one of the records.
                let at = self.first_unfit(&live);
                let candidate = live.remove(at);
                if let Some(standing) = standings.get_mut(candidate.index) {
                    *standing = RecordStatus::Quarantined(self.clash(&live, at, &candidate));
                }
            }
        }
    }

    /// Returns the position of the first record that conflicts with the file and the records before it. Without records
    /// the file is valid, with all of them it is not.
    fn first_unfit(&self, live: &[Candidate]) -> usize {
        let (mut good, mut bad) = (0, live.len());
        while bad - good > 1 {
            let middle = good.midpoint(bad);
            let fits =
                live.get(..middle).is_some_and(|some| self.compose(some, ParseScope::Whole).bundle.is_some());
            if fits { good = middle } else { bad = middle }
        }
        good
    }

    /// Returns the conflict between the file and `candidate`, given the records in `live` before `at`.
    fn clash(&self, live: &[Candidate], at: usize, candidate: &Candidate) -> Findings {
        let mut with: Vec<Candidate> = live.get(..at).unwrap_or_default().to_vec();
        with.push(candidate.clone());
        let why = self.compose(&with, ParseScope::Whole).elsewhere;
        let message = why.unwrap_or_else(|| "it conflicts with the file".to_owned());
        let mut report = Report::default();
        error(codes::RECORD, Span::new(0, candidate.text.len()), message)
            .label("caused by this entry")
            .add_to(&mut report);
        candidate.findings(report)
    }

    fn rules(&self) -> impl Iterator<Item = &str> {
        let given = match &self.bundle().directory.intentions {
            Intentions::Absent(_) => None,
            Intentions::Given(given) => Some(given),
        };
        given.into_iter().flat_map(|given| &given.rules).map(|rule| &*rule.name)
    }

    fn root(&self) -> &Node {
        &self.read.root
    }

    fn index(&self) -> &Index {
        self.index.get_or_init(|| Arc::new(Index::of(self)))
    }
}

fn field_of(node: &Node, key: &str) -> Option<String> {
    Some(node.get(key)?.scalar()?.text.clone())
}

/// Gap between two texts, so that the end of one is not the start of the next.
const GAP: usize = 2;

/// Environment that only has the host name.
struct Named<'a>(Option<&'a str>);

impl Environment for Named<'_> {
    fn variable(&self, _: &str) -> Option<String> {
        None
    }

    fn file(&self, _: &Path) -> io::Result<String> {
        self.0.map(str::to_owned).ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}
