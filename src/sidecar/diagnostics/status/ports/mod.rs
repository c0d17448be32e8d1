//! Finds ports of other members that a firewall or a wrong mapping blocks.
//!
//! A sidecar tests a member that shows a symptom. It tests its few *partners* also when they are new, and when somebody asks
//! for the status of the mesh. Each member is the partner of another, so a rule for a whole machine is found without traffic.
//! A healthy mesh that nobody watches sends no probes.

mod probe;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout, timeout_at};

use crate::diagnosis::observations::Port;
use outrigger_membership::{Handle, Member, MemberId, MemberState, MembershipView};
use outrigger_process::{
    queries::{answer_members, ask_members},
    state::{Process, ProcessState},
};
use outrigger_rt::{Phase, clock};
use outrigger_snapshot::{Endpoint, SnapshotCell};
use outrigger_types::{EndpointAddress, Mono};

/// The name of the question with which a member is told the result, and asked whether UDP has arrived.
const TOPIC: &str = "observe/ports";

/// The tests of one sidecar, and their results.
pub(crate) struct PortChecks {
    mesh: Handle,
    process: Arc<ProcessState>,
    started: Mono,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The last test of each member.
    tested: BTreeMap<MemberId, Outcome>,
    /// What others have found out about this sidecar.
    told: BTreeMap<MemberId, Outcome>,
    /// Members that get a whole test next.
    doubted: BTreeSet<MemberId>,
    /// The hosts of the endpoints that do not respond to calls.
    silent: BTreeSet<IpAddr>,
    next_refresh: Mono,
}

struct Outcome {
    at: Mono,
    blocked: Vec<Port>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Question {
    from: u64,
    blocked: Vec<Port>,
    /// Whether the asker has just sent packets. The answer is whether they are missing.
    has_sent_udp: bool,
}

impl PortChecks {
    /// Starts the tests. `lacks_servers` tells whether the store or the certificate authority does not respond.
    pub(crate) fn start(
        mesh: Handle,
        cell: SnapshotCell,
        lacks_servers: impl Fn() -> bool + Send + 'static,
        process: &mut Process,
    ) -> Arc<Self> {
        let state = Arc::clone(&process.state);
        let checks = Arc::new(Self {
            mesh: mesh.clone(),
            process: Arc::clone(&state),
            started: clock::now(),
            state: Mutex::default(),
        });
        let own = Arc::clone(&checks);
        let answering = answer_members(mesh, state, TOPIC, move |question: Question, asker| {
            std::future::ready(Ok(own.answer(question, &asker.service)))
        });
        process.spawn_until(Phase::Stopped, TOPIC, answering);
        let own = Arc::clone(&checks);
        process.spawn_until(Phase::Draining, "port checks", async move {
            loop {
                sleep(PAUSE).await;
                let due = own.due(&cell, lacks_servers());
                let mut tests = Vec::new();
                for member in due {
                    tests.push(own.test(member));
                }
                join_all(tests).await;
            }
        });
        checks
    }

    /// Tests the TCP ports of the partners, unless that has just happened. Returns in time for an answer to a question.
    pub(crate) async fn refresh(&self) {
        let (view, now, mut tests) = (self.mesh.view(), clock::now(), Vec::new());
        {
            let mut state = self.lock();
            if now < state.next_refresh {
                return;
            }
            state.next_refresh = now.after(FRESH_FOR);
            // Those with a blocked port are tested again anyway.
            let is_open = |id| state.tested.get(&id).is_none_or(|last| last.blocked.is_empty());
            for member in
                partners(&view).into_iter().filter(|one| one.state == MemberState::Alive && is_open(one.id))
            {
                tests.push(self.test_briefly(Arc::clone(member)));
            }
        }
        join_all(tests).await;
    }

    /// Has `members` tested soon.
    pub(crate) fn doubt(&self, members: impl IntoIterator<Item = MemberId>) {
        let (mut state, now) = (self.lock(), clock::now());
        for id in members {
            if state.tested.get(&id).is_none_or(|last| now.since(last.at) >= REPEAT_AFTER) {
                state.doubted.insert(id);
            }
        }
    }

    /// The ports of other members that this sidecar does not reach.
    pub(crate) fn outgoing(&self) -> Vec<(MemberId, Port)> {
        self.current(&self.lock().tested)
    }

    /// The members that do not reach a port of this sidecar.
    pub(crate) fn incoming(&self) -> Vec<(MemberId, Port)> {
        self.current(&self.lock().told)
    }

    /// The valid findings among `outcomes`. There are none while an address of this machine is gone, which is then the cause.
    fn current(&self, outcomes: &BTreeMap<MemberId, Outcome>) -> Vec<(MemberId, Port)> {
        if !self.mesh.view().gone_addresses.is_empty() {
            return Vec::new();
        }
        let now = clock::now();
        let valid = outcomes.iter().filter(|(_, outcome)| now.since(outcome.at) < VALID_FOR);
        valid.flat_map(|(id, outcome)| outcome.blocked.iter().map(move |port| (*id, *port))).collect()
    }

    /// The members for the next round: those whose last test is longest ago.
    fn due(&self, cell: &SnapshotCell, lacks_servers: bool) -> Vec<Arc<Member>> {
        let (view, snapshot, now) = (self.mesh.view(), cell.load(), clock::now());
        let endpoints = snapshot.clusters_in_use().flat_map(|cluster| &cluster.endpoints);
        let failing: Vec<&EndpointAddress> =
            endpoints.filter(|one| is_silent(one)).map(|one| &one.address).take(MAX_FAILING).collect();
        let partners: Vec<MemberId> = partners(&view).iter().map(|one| one.id).collect();
        let mut state = self.lock();
        let State { tested, told, doubted, silent, .. } = &mut *state;
        *silent = failing
            .iter()
            .filter_map(|address| if let EndpointAddress::Tcp(at) = address { Some(at.ip()) } else { None })
            .collect();
        let is_known = |id: &MemberId| view.member(*id).is_some_and(|one| is_expected(one, &view));
        tested.retain(|id, _| is_known(id));
        doubted.retain(is_known);
        told.retain(|id, outcome| is_known(id) && now.since(outcome.at) < VALID_FOR);
        let is_due = |member: &&Arc<Member>| {
            let is_partner = partners.contains(&member.id);
            let is_recent = member.state.is_live() || now.since(member.since) < GIVE_UP_AFTER;
            let has_symptom = view.unanswered.binary_search(&member.id).is_ok()
                || Port::Requests.of(member).is_some_and(|at| failing.contains(&&EndpointAddress::Tcp(at)))
                || (silent.contains(&member.address.ip()) && self.is_pod(member))
                || (is_partner
                    && (member.state != MemberState::Alive || (lacks_servers && is_server(member))));
            let is_sick = is_recent && has_symptom;
            doubted.contains(&member.id)
                || tested.get(&member.id).map_or(is_sick || (is_partner && is_recent), |last| {
                    (is_sick || !last.blocked.is_empty()) && now.since(last.at) >= REPEAT_AFTER
                })
        };
        let mut due: Vec<_> =
            view.members.iter().filter(is_due).filter(|one| is_expected(one, &view)).cloned().collect();
        due.sort_by_key(|member| tested.get(&member.id).map(|last| last.at));
        due.truncate(MAX_PER_ROUND);
        doubted.retain(|id| due.iter().all(|member| member.id != *id));
        due
    }

    /// Tests all ports of `member`, and tells it the result.
    async fn test(&self, member: Arc<Member>) {
        let (id, view) = (member.id, self.mesh.view());
        let before = self.lock().tested.get(&id).map(|last| last.blocked.clone()).unwrap_or_default();
        // An outage that ends during a test would look like a blocked port. So a new finding is tested again, and UDP comes last.
        let (mut blocked, mut is_open) = self.test_tcp(&member).await;
        if blocked.iter().any(|port| !before.contains(port)) {
            (blocked, is_open) = self.test_tcp(&member).await;
        }
        let is_unanswered = || self.mesh.view().unanswered.contains(&id);
        let has_sent_udp =
            is_unanswered() || member.state != MemberState::Alive || before.contains(&Port::GossipUdp);
        if has_sent_udp {
            self.mesh.udp_test().send(id);
            sleep(UDP_TIME).await;
        }
        if blocked.contains(&Port::GossipTcp) {
            // It cannot be asked, so the probes of the gossip must tell.
            blocked.extend((has_sent_udp && is_unanswered()).then_some(Port::GossipUdp));
        } else if is_open && (has_sent_udp || !blocked.is_empty() || !before.is_empty()) {
            let question =
                Question { from: view.own.unwrap_or_default().0, blocked: blocked.clone(), has_sent_udp };
            let deadline = clock::now().after(QUESTION_TIME);
            let answers =
                ask_members::<bool>(&self.mesh, vec![member], TOPIC, &question, None, deadline).await;
            blocked.extend(matches!(answers[..], [(_, Ok(true))]).then_some(Port::GossipUdp));
        }
        self.lock().tested.insert(id, Outcome { at: clock::now(), blocked });
    }

    /// Tests the TCP ports of `member` for a short time, and leaves the rest to a whole test.
    async fn test_briefly(&self, member: Arc<Member>) {
        let deadline = clock::instant(clock::now().after(BRIEF_TIME));
        // A firewall may keep out those that do not follow it. Questions then take a detour, and have no time to spare.
        if !self.mesh.view().follows(&member)
            && timeout(FIRST_KNOCK_TIME, outrigger_net::knock(member.address)).await.is_err()
        {
            return self.doubt([member.id]);
        }
        let result = timeout_at(deadline, self.test_tcp(&member)).await;
        let mut state = self.lock();
        match result {
            Ok((blocked, _)) if blocked.is_empty() => return,
            Ok((blocked, _)) => drop(state.tested.insert(member.id, Outcome { at: clock::now(), blocked })),
            Err(_) => {}
        }
        state.doubted.insert(member.id);
    }

    /// Returns the blocked ports, and whether that of the gossip is open.
    async fn test_tcp(&self, member: &Member) -> (Vec<Port>, bool) {
        let view = self.mesh.view();
        // Where firewalls keep members apart, the port for requests may be open only to callers. For a pod, only calls that hang tell.
        let is_called = view
            .needs
            .as_ref()
            .zip(member.facts.as_ref())
            .is_none_or(|(needs, facts)| needs.calls(member.id, facts));
        let tests_requests = (!self.is_pod(member) && (is_called || view.relayed.is_empty()))
            || self.lock().silent.contains(&member.address.ip());
        let ports = Port::TCP.into_iter().filter(|port| tests_requests || *port != Port::Requests);
        // Two clients of the store never call each other there.
        let tests_store = view.is_server() || member.facts.as_ref().is_some_and(|facts| facts.is_server());
        let ports = ports.filter(|port| tests_store || *port != Port::Store);
        let ports: Vec<_> = ports.filter_map(|port| Some((port, port.of(member)?))).collect();
        let began = clock::now();
        let replies = probe::test_tcp(&ports).await;
        let is_heard = self.mesh.udp_test().last_heard(member.id).is_some_and(|at| at > began);
        let gossips = is_heard
            || (member.state == MemberState::Alive && !self.mesh.view().unanswered.contains(&member.id));
        if !gossips && probe::is_waiting(&replies) {
            return (Vec::new(), true);
        }
        let is_open = replies.contains(&(Port::GossipTcp, probe::Reply::Open));
        let matters = is_open || view.follows(member);
        // One that this sidecar has met may just have moved.
        let answers_others = member.state == MemberState::Alive
            && !view.is_at(member, member.address.ip())
            && view.relayed.contains(&member.id);
        (if matters { probe::blocked(&replies, is_heard || answers_others) } else { Vec::new() }, is_open)
    }

    /// Notes what a member of `service` has found, and returns whether its packets are missing.
    fn answer(&self, Question { from, mut blocked, has_sent_udp }: Question, service: &str) -> bool {
        let (from, view, now) = (MemberId(from), self.mesh.view(), clock::now());
        let facts = view.member(from).and_then(|member| member.facts.as_ref());
        if facts.is_none_or(|facts| *facts.service != *service) {
            return false;
        }
        // The packets may have been sent before this process listened.
        let has_listened = now.since(self.started) > UDP_TIME * 2;
        let is_missing = has_sent_udp
            && has_listened
            && self.mesh.udp_test().last_heard(from).is_none_or(|at| now.since(at) > UDP_MEMORY);
        blocked = Port::TCP.into_iter().filter(|port| blocked.contains(port)).collect();
        blocked.extend(is_missing.then_some(Port::GossipUdp));
        self.lock().told.insert(from, Outcome { at: now, blocked });
        is_missing
    }

    fn is_pod(&self, member: &Member) -> bool {
        member.facts.as_ref().is_some_and(|facts| self.process.tenants.is_pod(&facts.service))
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        // Each entry is replaced as a whole, so a panic elsewhere leaves a valid state.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether `member` is another one whose ports should be open. A firewall may keep out a sidecar that does not call it.
fn is_expected(member: &Member, view: &MembershipView) -> bool {
    view.own != Some(member.id)
        && member.state != MemberState::Left
        && (view.follows(member) || view.relayed.binary_search(&member.id).is_err())
        && member.facts.as_ref().is_some_and(|facts| !facts.is_draining)
}

pub(crate) fn is_server(member: &Arc<Member>) -> bool {
    member.facts.as_ref().is_some_and(|facts| facts.is_server())
}

fn is_silent(endpoint: &Endpoint) -> bool {
    let reading = endpoint.live.waits().read();
    !endpoint.live.is_healthy() || reading.given_up > 0 || (reading.failures > 0 && reading.status == 0)
}

/// The members that follow this one in the order of their IDs, and some servers.
fn partners(view: &MembershipView) -> Vec<&Arc<Member>> {
    let (own, now) = (view.own.unwrap_or_default(), clock::now());
    let (before, after) = view.members.split_at(view.members.partition_point(|one| one.id < own));
    let others = after.iter().chain(before).filter(|one| is_expected(one, view));
    let others: Vec<_> =
        others.filter(|one| one.state.is_live() || now.since(one.since) < GIVE_UP_AFTER).collect();
    let (next, rest) = others.split_at(partner_count(others.len()));
    next.iter().chain(rest.iter().filter(|one| is_server(one)).take(next.len())).copied().collect()
}

/// All `others` in a small mesh, and one in a large mesh.
fn partner_count(others: usize) -> usize {
    (MAX_PAIRS / others.max(1)).max(1).min(others)
}

/// Pairs of members that a mesh tests for a status, until it has more members than that.
const MAX_PAIRS: usize = 64;
/// With [`PAUSE`], the bound on the tests of one sidecar, however many members are sick.
const MAX_PER_ROUND: usize = 4;
const PAUSE: Duration = Duration::from_secs(2);
/// Most endpoints that count as symptoms at once.
const MAX_FAILING: usize = 16;
/// Interval of the tests of a member with a symptom or a blocked port.
const REPEAT_AFTER: Duration = Duration::from_secs(8);
/// Shortest interval of the tests for a status.
const FRESH_FOR: Duration = Duration::from_secs(5);
/// A result that no test has confirmed for this long is dropped.
const VALID_FOR: Duration = Duration::from_secs(30);
/// A member that is dead for this long is tested only while it has a blocked port.
const GIVE_UP_AFTER: Duration = Duration::from_secs(300);
/// Enough to find a blocked port in a local network, and well below the time for an answer.
const BRIEF_TIME: Duration = Duration::from_millis(800);
/// A round trip in a local network.
const FIRST_KNOCK_TIME: Duration = Duration::from_millis(100);
/// Until the packets of a test are sent.
const UDP_TIME: Duration = Duration::from_millis(1200);
const QUESTION_TIME: Duration = Duration::from_secs(2);
/// Longer than a whole test.
const UDP_MEMORY: Duration = Duration::from_secs(7);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_mesh_tests_all_pairs_and_a_large_one_has_one_partner_for_each_member() {
        assert_eq!([0, 1, 8, 16, 64, 5000].map(partner_count), [0, 1, 8, 4, 1, 1]);
    }
}
