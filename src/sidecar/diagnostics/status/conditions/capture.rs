//! Reads what the tests of `outrigger iptables` have found, and adds the test that only the sidecar can make: whether the servers of
//! this machine answer the connections that it opens for members (ADR 0095).

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::join_all;

use super::{Parts, same_user::SameUser};
use crate::status::endpoint_state::unix;
use outrigger_api::sidecar::{CaptureStatus, CapturedPort};
use outrigger_identity::ca::Stamp;
use outrigger_net::{
    self as net,
    capture::{
        self,
        report::{Inbound, InboundFate, OutboundFate, Report, report_file},
    },
};
use outrigger_process::state::Process;
use outrigger_rt::{Phase, clock, run_blocking};
use outrigger_types::{EndpointAddress, Mono};

/// Between two looks at the report.
const INTERVAL: Duration = Duration::from_secs(1);
/// Before the application is tried again, unless it has answered. Also the first pause of [`Repeats`].
const REPEAT: Duration = Duration::from_secs(5);
/// Between two looks at the sockets of a pod. Each walks through the connections of the whole node.
const SOCKETS_INTERVAL: Duration = Duration::from_secs(30);
/// Three times the longest pause between two tests of `outrigger iptables watch`.
const MAX_AGE_SECONDS: u64 = 15 * 60;
/// Most members whose addresses are considered for a test.
const MAX_MEMBERS: usize = 16;
const NOT_VERIFIED: &str = "not verified";

/// The latest results.
#[derive(Default)]
pub(super) struct CaptureTests {
    tested: Mutex<Arc<Tested>>,
    /// Whether another program of this pod has the sidecar's user.
    pub(super) is_user_shared: AtomicBool,
}

#[derive(Default)]
pub(super) struct Tested {
    /// `None` without a current one.
    pub(super) report: Option<Report>,
    /// Whether the server at each port has answered the sidecar. Ports that could not be tried are missing.
    answers: BTreeMap<u16, bool>,
    application: Option<u16>,
}

/// Decides when the ports that have not answered are tried again. A container's server starts after its published port has
/// appeared, and no new report tells of that. The pauses double, because each test may leave lines in the log of a firewall.
#[derive(Default)]
struct Repeats {
    unanswered: BTreeSet<u16>,
    /// When the latest of them has joined the set.
    grown_at: Mono,
    tried_at: Mono,
}

impl CaptureTests {
    pub(super) fn start(parts: &Arc<Parts>, process: &mut Process) -> Arc<Self> {
        let tests = Arc::<Self>::default();
        if parts.state.running().bundle.listeners.transparent {
            process.spawn_until(
                Phase::Draining,
                "tests of capture",
                Arc::clone(&tests).run(Arc::clone(parts)),
            );
        }
        tests
    }

    pub(super) fn latest(&self) -> Arc<Tested> {
        Arc::clone(&self.tested.lock().unwrap_or_else(PoisonError::into_inner))
    }

    fn publish(&self, tested: Tested) {
        *self.tested.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(tested);
    }

    async fn run(self: Arc<Self>, parts: Arc<Parts>) {
        let (mut tried_at, mut next_look, mut sockets) = (Mono::ZERO, Mono::ZERO, SameUser::default());
        let mut repeats = Repeats::default();
        loop {
            if clock::now() >= next_look && is_pod(&parts) {
                self.is_user_shared.store(run_blocking(|| sockets.look()), Relaxed);
                next_look = clock::now().after(SOCKETS_INTERVAL);
            }
            let (last, report) = (self.latest(), run_blocking(|| current_report(unix(parts.state.started))));
            let application = match parts.state.running().bundle.directory.local.address {
                Some(EndpointAddress::Tcp(address)) => Some(address),
                Some(EndpointAddress::Unix(_)) | None => None,
            };
            let port = application.map(|address| address.port());
            let is_new = report != last.report;
            let has_answered = port.is_none_or(|port| last.answers.get(&port) == Some(&true));
            let is_repeat = repeats.is_due(clock::now());
            if is_new || is_repeat || (!has_answered && clock::now().since(tried_at) >= REPEAT) {
                // What outsiders find does not wait for the ports that stay silent.
                let mut answers = last.answers.clone();
                self.publish(Tested { report: report.clone(), answers: answers.clone(), application: port });
                let mut called: Vec<Inbound> =
                    report.iter().flat_map(|report| report.inbound.clone()).collect();
                called.sort_by_key(|one| (one.to.port(), one.to.is_ipv6()));
                called.dedup_by_key(|one| one.to.port());
                // Until the application answers, it may be the test that cannot run.
                let is_all = is_new || last.answers.is_empty();
                let is_tried = |its: u16| {
                    is_all || Some(its) == port || (is_repeat && repeats.unanswered.contains(&its))
                };
                called.retain(|one| is_tried(one.to.port()));
                answers.retain(|its, _| !is_tried(*its));
                let members: Vec<IpAddr> =
                    parts.view().members.iter().take(MAX_MEMBERS).map(|member| member.address.ip()).collect();
                answers.extend(
                    join_all(called.iter().map(|one| knock(one, application, &members)))
                        .await
                        .into_iter()
                        .flatten(),
                );
                tried_at = clock::now();
                if is_all || is_repeat {
                    let ports = called.iter().map(|one| one.to.port());
                    repeats.record(ports.filter(|its| answers.get(its) != Some(&true)).collect(), tried_at);
                }
                self.publish(Tested { report, answers, application: port });
            }
            clock::next_tick(INTERVAL).await;
        }
    }
}

impl Repeats {
    fn is_due(&self, now: Mono) -> bool {
        !self.unanswered.is_empty()
            && now.since(self.tried_at) >= self.tried_at.since(self.grown_at).max(REPEAT)
    }

    /// Notes the result of a test that had all ports, or all that were unanswered.
    fn record(&mut self, unanswered: BTreeSet<u16>, now: Mono) {
        if !unanswered.is_subset(&self.unanswered) {
            self.grown_at = now;
        }
        (self.unanswered, self.tried_at) = (unanswered, now);
    }
}

impl Tested {
    /// The ports at which a server has answered an outsider past the sidecar, in any IP version.
    pub(super) fn reached_ports(&self) -> BTreeSet<u16> {
        let tests = self.report.iter().flat_map(|report| &report.inbound);
        let answered = tests.filter(|test| matches!(test.fate, InboundFate::Open | InboundFate::Excluded));
        answered.map(|test| test.to.port()).collect()
    }

    /// The port of the application, if it listens, and the sidecar's connection for a member has got no answer.
    pub(super) fn silent_application(&self) -> Option<u16> {
        self.application.filter(|port| self.answers.get(port) == Some(&false))
    }

    /// The part of the status. `are_rules_gone` if the sidecar has found that since the test.
    pub(super) fn status(&self, are_rules_gone: bool, is_pod: bool) -> CaptureStatus {
        let Some(report) = self.report.as_ref().filter(|_| !are_rules_gone) else {
            let reason = match are_rules_gone {
                true => "the rules are gone",
                false if is_pod => "the rules of a pod are tested only when it starts",
                false => "this sidecar sees no recent test of `outrigger iptables watch`",
            };
            return CaptureStatus {
                not_verified: Some(reason.to_owned()),
                outbound: NOT_VERIFIED.to_owned(),
                ..CaptureStatus::default()
            };
        };
        let port = |(port, fate): (u16, InboundFate)| {
            // A firewall may open a port to members, and close it to the address of the test.
            let members = match self.answers.get(&port) {
                Some(true) if !report.listening.is_empty() => "served",
                Some(false) if self.application == Some(port) => "blocked",
                Some(_) | None => NOT_VERIFIED,
            };
            CapturedPort { port, outsiders: fate.as_str().to_owned(), members: members.to_owned() }
        };
        CaptureStatus {
            tested_at: Some(Stamp::from_unix(report.at).to_string()),
            not_verified: report.obstacle.clone(),
            outbound: report.calls().map_or(NOT_VERIFIED, OutboundFate::as_str).to_owned(),
            ports: report.ports().into_iter().map(port).collect(),
        }
    }
}

pub(super) fn is_pod(parts: &Parts) -> bool {
    parts.cell.load().kubernetes.as_ref().is_some_and(|services| services.node().is_some())
}

/// The entries in the kernel's table of connections, and their limit.
pub(super) fn tracked_connections() -> Option<(u64, u64)> {
    let read = |name| {
        fs::read_to_string(format!("/proc/sys/net/netfilter/nf_conntrack_{name}")).ok()?.trim().parse().ok()
    };
    read("count").zip(read("max"))
}

fn current_report(started: u64) -> Option<Report> {
    let mut report: Report = capture::read(&report_file()).ok()??;
    if report.at <= started {
        // The listener of a killed sidecar holds calls until the next one runs.
        report.outbound.retain(|call| call.fate != OutboundFate::Unanswered);
    }
    (unix(clock::wall()).abs_diff(report.at) < MAX_AGE_SECONDS).then_some(report)
}

async fn knock(called: &Inbound, application: Option<SocketAddr>, members: &[IpAddr]) -> Option<(u16, bool)> {
    let answer = match application.filter(|own| own.port() == called.to.port()) {
        Some(own) => net::answers_member(members, own, called.to.ip(), None).await,
        None => net::answers_member(members, called.to, called.to.ip(), Some(called.interface)).await,
    };
    Some((called.to.port(), answer?))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Records `ports` as unanswered at the second `first`, and in each repeat. Returns the seconds of those within five minutes.
    fn repeated(repeats: &mut Repeats, ports: &[u16], first: u64) -> Vec<u64> {
        let at = |second| Mono::ZERO.after(Duration::from_secs(first + second));
        let mut seconds = Vec::new();
        repeats.record(ports.iter().copied().collect(), at(0));
        for second in 1..300 {
            if repeats.is_due(at(second)) {
                repeats.record(ports.iter().copied().collect(), at(second));
                seconds.push(second);
            }
        }
        seconds
    }

    #[test]
    fn only_a_port_that_has_newly_failed_to_answer_causes_repeats() {
        let (mut repeats, doubling) = (Repeats::default(), [5, 10, 20, 40, 80, 160]);
        assert_eq!(repeated(&mut repeats, &[], 0), [0; 0]);
        assert_eq!(repeated(&mut repeats, &[9091], 300), doubling);
        assert_eq!(repeated(&mut repeats, &[9091], 600), [0; 0]);
        assert_eq!(repeated(&mut repeats, &[9090, 9091], 900), doubling);
    }

    #[test]
    fn members_are_served_only_if_both_halves_of_their_way_were_seen_to_work() {
        let members = |listening: &[[u8; 4]]| {
            let at = |port| Inbound {
                to: ([10, 0, 0, 1], port).into(),
                interface: 2,
                fate: InboundFate::Redirected,
            };
            let listening = listening.iter().map(|ip| (*ip).into()).collect();
            let report =
                Report { inbound: [8080, 9090, 9091, 9092].map(at).to_vec(), listening, ..Report::default() };
            let answers = [(8080, false), (9090, true), (9091, false)].into();
            let status =
                Tested { report: Some(report), answers, application: Some(8080) }.status(false, false);
            status.ports.into_iter().map(|port| port.members).collect::<Vec<_>>()
        };
        assert_eq!(members(&[[10, 0, 0, 1]]), ["blocked", "served", NOT_VERIFIED, NOT_VERIFIED]);
        assert_eq!(members(&[]), ["blocked", NOT_VERIFIED, NOT_VERIFIED, NOT_VERIFIED]);
    }
}
