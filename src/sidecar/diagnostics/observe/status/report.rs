//! What one sidecar tells others about its status. Any member may ask, so it has no single request.

use std::{collections::BTreeMap, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{
    observe::{Observer, members::Role},
    status::{
        authz_dry_run::shared_rule,
        conditions::calls::{CallReport, Coverage},
        connections::on_ports,
        denial::Rules,
        node_names::NodeNames,
        ports::Port,
        summary,
    },
};
use outrigger_api::{
    mesh::MemberStatus,
    sidecar::{Condition, ConnectionCounts, RequestCounts, Status},
};
use outrigger_journal::{ANONYMOUS, Entry};
use outrigger_policy::authz::Intentions;
use outrigger_process::records::SharedView;
use outrigger_rt::clock;
use outrigger_types::{Direction, Flag, Mono};

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    pub(super) member: MemberStatus,
    pub(super) conditions: Vec<Condition>,
    pub(super) inbound: RequestCounts,
    pub(super) calls: Vec<CallReport>,
    /// Callers that were denied lately, each with what denied it.
    pub(super) denials: Vec<(String, String)>,
    /// The ports of other members, by their IDs, that it does not reach.
    pub(super) blocked: Vec<(u64, Port)>,
    /// Those of them whose requests would all be denied again.
    pub(super) denied_callers: Vec<DeniedCaller>,
    pub(super) connections: Vec<ConnectionCounts>,
    /// The port of its application.
    pub(super) port: Option<u16>,
    /// The number of its shared entries, and the revision of the newest.
    pub(super) entries: Option<(usize, u64)>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct DeniedCaller {
    pub(super) from: String,
    pub(super) text: String,
    pub(super) remedy: String,
    pub(super) is_frequent: bool,
}

impl Report {
    /// Replaces addresses with the names of their members, and keeps one member from filling the screen.
    pub(super) fn prepare(&mut self, names: &NodeNames) {
        for (address, _) in self.calls.iter_mut().flat_map(|call| &mut call.endpoints) {
            if let Some(name) = names.at(address) {
                *address = name.to_owned();
            }
        }
        self.denied_callers.truncate(MAX_DENIED_CALLERS);
        self.connections.truncate(MAX_CONDITIONS);
        if self.conditions.len() > MAX_CONDITIONS {
            let text = format!("{} more conditions", self.conditions.len() - MAX_CONDITIONS);
            self.conditions.truncate(MAX_CONDITIONS + 1);
            let last = &mut self.conditions[MAX_CONDITIONS];
            (last.text, last.subject) = (text, None);
            last.remedy = "run `outrigger status` on that machine".to_owned();
        }
    }
}

pub(super) fn own(observer: &Observer, (): &(), role: Role) -> Result<Report, String> {
    let Status::Running(mut status) = summary::running(&observer.parts, &observer.conditions) else {
        return Err("it has not started".to_owned());
    };
    for condition in &mut status.conditions {
        // Further lines quote the configuration file.
        if let Some((first, _)) = condition.text.split_once('\n') {
            condition.text = format!("{first} …");
        }
    }
    let shared = observer.parts.state.running().shared;
    let (inbound, calls) =
        observer.conditions.call_reports(if matches!(role, Role::Local | Role::LocalOperator) {
            Coverage::All
        } else {
            Coverage::Notable
        });
    let member = MemberStatus {
        version: status.version,
        state: status.state,
        config_hash: status.config.hash,
        shared_revision: shared.revision.0,
        store_role: status.store.map(|store| store.role),
        certificate_expires_at: status.identity.map(|identity| identity.not_after),
        ..MemberStatus::default()
    };
    Ok(Report {
        member,
        conditions: status.conditions,
        inbound,
        calls,
        denials: denials(observer, &shared),
        denied_callers: denied_callers(observer),
        blocked: blocked_ports(observer),
        connections: status.connections,
        port: observer.parts.cell.load().inbound.port(),
        entries: Some((
            shared.records.len(),
            shared.records.iter().map(|one| one.revision.0).max().unwrap_or(0),
        )),
    })
}

fn is_denied_request(entry: &Entry, now: Mono) -> bool {
    entry.direction == Direction::Inbound
        && entry.flag == Flag::Denied
        && entry.transfer.is_none()
        && now.since(entry.ended) < DENIAL_MEMORY
}

fn denied_callers(observer: &Observer) -> Vec<DeniedCaller> {
    let (parts, now) = (&observer.parts, clock::now());
    let (kept, running, snapshot) = (parts.state.journal.kept(), parts.state.running(), parts.cell.load());
    let mut counts = BTreeMap::<&str, usize>::new();
    for entry in kept.iter().filter(|entry| is_denied_request(entry, now)) {
        *counts.entry(entry.call().ends("").0).or_default() += 1;
    }
    let (own, policy) = (&running.bundle.directory.local.name, &snapshot.inbound.authz);
    let rules =
        Rules { config: &running.bundle, shared: &running.shared, policy, has_store: parts.store.is_some() };
    let caller = |(from, count): (&str, usize)| {
        let is_locked_out = from != ANONYMOUS && !policy.may_allow_requests(rules.identity(from).as_ref());
        let denial = rules.denial(from).filter(|_| is_locked_out)?;
        let text = format!("{} {from} → {own}{}", denial.by, on_ports(snapshot.inbound.port()));
        Some(DeniedCaller {
            from: from.to_owned(),
            text,
            remedy: denial.remedy,
            is_frequent: count >= FREQUENT,
        })
    };
    counts.into_iter().filter_map(caller).take(MAX_DENIED_CALLERS).collect()
}

pub(super) fn blocked_ports(observer: &Observer) -> Vec<(u64, Port)> {
    let found = observer.conditions.ports.iter().flat_map(|checks| checks.outgoing());
    found.map(|(member, port)| (member.0, port)).collect()
}

/// The names of rules in the file are only for the operator, as in `intentions test`.
fn denials(observer: &Observer, shared: &SharedView) -> Vec<(String, String)> {
    let (latest, now) = (observer.parts.state.journal.latest_kept(), clock::now());
    let denied = latest.iter().filter(|one| is_denied_request(one, now));
    let bundle = observer.parts.state.running().bundle;
    let snapshot = observer.parts.cell.load();
    let policy = &snapshot.inbound.authz;
    let rules = Rules { config: &bundle, shared, policy, has_store: observer.parts.store.is_some() };
    let is_in_force = |name: &str| match &bundle.directory.intentions {
        Intentions::Configured(params) => params.rules.iter().any(|rule| *rule.name == *name),
        Intentions::Absent(_) => false,
    };
    let denials = denied.filter_map(|entry| {
        let (rule, from) = (entry.texts().rule, entry.call().ends("").0.to_owned());
        let may_call = policy.may_allow_requests(rules.identity(&from).as_ref());
        let part = if may_call { " some requests of" } else { "" };
        let by = match (entry.failure?.reason, rule) {
            ("intentions", "default_action") if may_call => format!("no rule matched{part}"),
            ("intentions", "default_action") => "no rule allows".to_owned(),
            ("intentions", "") => "a new rule denies".to_owned(),
            ("intentions", _) => match shared_rule(shared, rule) {
                Some(entry) => format!("the rule `{}` denies{part}", entry.record.name),
                None if is_in_force(rule) => format!("a rule in the configuration file denies{part}"),
                None => "a rule that no longer exists has denied".to_owned(),
            },
            ("ext_authz", _) => "external authorization denies".to_owned(),
            _ => "mutual TLS rejects".to_owned(),
        };
        Some((from, by))
    });
    denials.collect()
}

/// They are sorted by severity.
const MAX_CONDITIONS: usize = 60;
const MAX_DENIED_CALLERS: usize = 20;
/// As many denials as a caller needs for `calls-denied`.
const FREQUENT: usize = 5;
/// A little longer than callers count a request.
const DENIAL_MEMORY: Duration = Duration::from_secs(25);
