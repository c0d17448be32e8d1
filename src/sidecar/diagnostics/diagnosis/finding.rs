//! What a detector returns: a condition, whom it is about, and the observations that show it.

use std::net::SocketAddr;

use super::{
    catalogue::{Concern, Kind, Severity},
    observations::*,
};
use outrigger_api::sidecar::Condition;
use outrigger_journal::RejectedClient;
use outrigger_membership::JoinObstacle;
use outrigger_net::{Link, capture::report::Fault};
use outrigger_process::{changes::Change, state::AbsentMachine};
use outrigger_store::QuotaUse;
use outrigger_trust::core::meetings::{LockedOut, WrongClock};

#[derive(Clone, Debug)]
pub(crate) struct Finding<'a> {
    pub(crate) kind: Kind,
    pub(crate) fact: Fact<'a>,
    pub(crate) observer: &'a Observations,
    /// Tells it from others of its kind at the same sidecar.
    pub(crate) subject: String,
    pub(crate) severity: Severity,
    pub(crate) concerns: &'static [Concern],
    pub(crate) since: Option<Time>,
    /// The instance that it is about. Usually that is the observer.
    pub(crate) node: &'a str,
    pub(crate) service: &'a str,
    /// The calls that it is about, if any.
    pub(crate) caller: Option<&'a str>,
    pub(crate) callee: Option<&'a str>,
    pub(crate) call: Option<&'a Call>,
    /// The most frequent way in which they went wrong.
    pub(crate) failures: Option<&'a Failures>,
    /// The change of a setting that bears on it, and whether it began with that change.
    pub(crate) change: Option<&'a Change>,
    pub(crate) follows_change: bool,
    /// Whether the callers that have trouble with its service send its instance only mirrored requests.
    pub(crate) gets_only_copies: bool,
}

/// The details of a finding.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Fact<'a> {
    /// The catalogue says all.
    None,
    Quote(&'a str),
    Names(&'a [String]),
    Reported(&'a Condition),
    Capture(CaptureGap),
    Tested(&'a Fault),
    MissedRule(&'a outrigger_net::capture::MissedRule),
    /// The entries in the kernel's table of connections, and their limit.
    Tracked(u64, u64),
    Exposed(SocketAddr),
    Disk(&'a Disk),
    Expiry(&'a Expiry),
    UnusableFiles(&'a str),
    EndsAt(Time),
    ShutOut,
    /// The sidecar's own certificate has expired at this time, and is not renewed.
    Lapsed(Time),
    LockedOut(&'a LockedOut),
    Clock(&'a WrongClock),
    MissingKey(&'a str),
    JoinError(JoinObstacle, &'a str),
    Reconnected,
    Original(SocketAddr),
    SameCertificate(&'a str),
    Unannounced(&'a str, &'a str),
    Port(&'a BlockedPort),
    Link(&'a Link),
    Stalled(u32),
    Silent(&'a Silent),
    Absent(&'a AbsentMachine),
    Behind(&'a str),
    LimitShare(u8),
    Stores(&'a Store),
    Unlisted,
    /// Most voters are gone, or they run and do not respond.
    VotersLost(&'a Store),
    VotersRunning(&'a Store),
    FewVoters(&'a Store),
    ExternalStore(&'a str),
    Quota(&'a QuotaUse),
    /// When it succeeded; `None` if none has since the store was restored.
    LastBackup(Option<Time>),
    Keyspaces(&'a Keyspaces),
    Refusal(&'a Application),
    Trouble(Option<&'a Endpoint>, Trouble),
    Outage(&'a Endpoint),
    NoEndpoints(&'a Call),
    AllOut(&'a Call),
    /// So many of all had this fate.
    Share(u64, u64, Fate),
    Slowness(u64, u64),
    Shortage(Shortage),
    Failures(&'a Failures),
    Denial(&'a DeniedCaller),
    Client(&'a RejectedClient),
    UnlistedHosts(&'a Hosts),
    UnresolvedHosts(&'a Hosts),
}

/// What shows that a service needs more instances.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shortage {
    pub(crate) queue: Queue,
    /// Recent requests that the queue has rejected.
    pub(crate) rejected: u32,
    pub(crate) has_instance: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Failed,
    AttemptFailed,
    BrokenOff,
    Denied,
    Limited,
    Cancelled,
}

impl<'a> Finding<'a> {
    pub(super) fn subject(&mut self, subject: &str) -> &mut Self {
        subject.clone_into(&mut self.subject);
        self
    }

    pub(super) fn about(&mut self, node: &'a str, service: &'a str) -> &mut Self {
        self.node = node;
        self.service = service;
        self
    }

    /// Makes it a finding about the observer's calls of a service.
    pub(super) fn of_call(&mut self, call: &'a Call) -> &mut Self {
        self.call = Some(call);
        self.calling(&call.service);
        if call.way == Way::Connections {
            self.subject.push_str(TCP_SUBJECT);
        }
        self
    }

    pub(super) fn calling(&mut self, service: &'a str) -> &mut Self {
        self.caller = Some(&self.observer.member.service);
        self.callee = Some(service);
        self.subject(service)
    }

    pub(super) fn called_by(&mut self, service: &'a str) -> &mut Self {
        self.caller = Some(service);
        self.callee = Some(self.service);
        self
    }
}

/// The findings in the observations of one sidecar.
pub(super) struct Findings<'a> {
    pub(super) seen: &'a Observations,
    pub(super) all: Vec<Finding<'a>>,
}

impl<'a> Findings<'a> {
    pub(super) fn add(&mut self, kind: Kind, fact: Fact<'a>) -> &mut Finding<'a> {
        let index = self.all.len();
        self.all.push(Finding {
            kind,
            fact,
            observer: self.seen,
            subject: String::new(),
            severity: kind.entry().severity,
            concerns: kind.entry().concerns,
            since: None,
            node: &self.seen.member.node,
            service: &self.seen.member.service,
            caller: None,
            callee: None,
            call: None,
            failures: None,
            change: None,
            follows_change: false,
            gets_only_copies: false,
        });
        &mut self.all[index]
    }

    pub(super) fn add_if(&mut self, kind: Kind, holds: bool) {
        if holds {
            self.add(kind, Fact::None);
        }
    }

    pub(super) fn add_quote(&mut self, kind: Kind, text: Option<&'a str>) {
        if let Some(text) = text {
            self.add(kind, Fact::Quote(text));
        }
    }

    pub(super) fn add_names(&mut self, kind: Kind, names: &'a [String]) {
        if !names.is_empty() {
            self.add(kind, Fact::Names(names));
        }
    }

    pub(super) fn add_errors(&mut self, kind: Kind, errors: impl IntoIterator<Item = &'a Error>) {
        for error in errors {
            self.add(kind, Fact::Quote(&error.text)).subject(&error.subject).since = error.since;
        }
    }
}

/// Follows the name of a service in the subject of a condition about its connections, not its requests.
pub(super) const TCP_SUBJECT: &str = " (TCP)";
