//! Simulates rollouts in virtual time: what sidecars use and how leaders decide, with slow and silent sidecars, and
//! with former leaders that do not know yet that they were replaced. The store is one value with compare-and-set.

use std::collections::BTreeMap;

use outrigger::{
    policy::rollout::{
        RequestStats, Ring, Rollout, RolloutChange, RolloutState,
        ring::{Presence, RingMonitor, Sidecar, SidecarReport},
    },
    types::Mono,
};

use super::for_each_seed;

/// Effect of the change on a sidecar that uses it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Effect {
    Nothing,
    /// 30 % of the requests fail.
    Errors,
    /// The sidecar dies a few seconds later.
    Death,
    /// The sidecar stops responding.
    Silence,
}

struct Node {
    name: String,
    /// Requests per second.
    rate: u64,
    /// Seconds by which it lags behind the store.
    lag: u64,
    totals: RequestStats,
    /// Second in which it started to use the change.
    since: Option<u64>,
}

/// The leader, or a former one that does not know about its successor.
#[derive(Default)]
struct Leader {
    monitor: Option<RingMonitor>,
}

struct World {
    rng: fastrand::Rng,
    effect: Effect,
    nodes: Vec<Node>,
    /// All states of the rollout with the second in which each was written; the index is the revision.
    log: Vec<(u64, Rollout)>,
    leaders: [Leader; 2],
}

impl World {
    fn new(seed: u64, effect: Effect) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let node = |at: usize| Node {
            name: format!("web-{at}"),
            rate: 5 + rng.u64(..40),
            lag: rng.u64(..3),
            totals: RequestStats::default(),
            since: None,
        };
        let nodes: Vec<Node> = (0..3 + seed as usize % 60).map(node).collect();
        let first = Rollout {
            changes: [(
                "routes/a".to_owned(),
                RolloutChange { text: Some("service: b".to_owned()), seen: 0 },
            )]
            .into(),
            mark: "m".to_owned(),
            rings: vec![Ring::Count(1), Ring::Percent(10), Ring::Percent(50), Ring::Percent(100)],
            ring: 0,
            sidecars: nodes.iter().map(|node| node.name.clone()).collect(),
            touched: None,
            every_ms: 10_000,
            max_error_percent: 1.0,
            max_p99_ms: None,
            min_requests: 50,
            before: RequestStats::default(),
            passed: Vec::new(),
            state: RolloutState::Running,
            reason: None,
            author: "alice".to_owned(),
            note: serde_json::Value::Null,
        };
        Self { rng, effect, nodes, log: vec![(0, first)], leaders: Default::default() }
    }

    /// Returns the state known to a sidecar or leader that lags behind by `lag` seconds.
    fn state_at(&self, second: u64, lag: u64) -> (usize, &Rollout) {
        let known = self.log.iter().rposition(|(at, _)| at + lag <= second).unwrap_or_default();
        (known, &self.log[known].1)
    }

    /// Simulates the requests of one second.
    fn simulate_traffic(&mut self, second: u64) {
        for at in 0..self.nodes.len() {
            let (lag, name) = (self.nodes[at].lag, self.nodes[at].name.clone());
            let (_, known) = self.state_at(second, lag);
            let has_change = known.state == RolloutState::Done || known.applies_to(&name);
            let node = &mut self.nodes[at];
            node.since = if has_change { node.since.or(Some(second)) } else { None };
            let error_rate = if has_change && self.effect == Effect::Errors { 0.3 } else { 0.002 };
            let errors = (0..node.rate).filter(|_| self.rng.f64() < error_rate).count() as u64;
            node.totals.add(&RequestStats {
                requests: node.rate,
                errors,
                refused: 0,
                waits: [(5_000, node.rate)].into(),
            });
        }
    }

    /// Runs one step of leader `at`, which lags behind by `lag` seconds.
    fn step_leader(&mut self, at: usize, second: u64, lag: u64) {
        let (revision, rollout) = self.state_at(second, lag);
        let rollout = rollout.clone();
        if !rollout.state.is_in_progress() {
            return;
        }
        let now = Mono::from_nanos(second * 1_000_000_000);
        let monitor = self.leaders[at].monitor.take().filter(|monitor| monitor.revision == revision as u64);
        let mut monitor = monitor.unwrap_or_else(|| RingMonitor::new(revision as u64, &rollout, now));
        let ignored = BTreeMap::new();
        let mut silent: Vec<bool> = self.nodes.iter().map(|_| self.rng.f64() < 0.02).collect();
        let has_change_for = |node: &Node, after: u64| node.since.is_some_and(|since| second > since + after);
        let sidecars = self.nodes.iter().zip(&mut silent).map(|(node, silent)| {
            let is_dead = self.effect == Effect::Death && has_change_for(node, 5);
            let is_silent = *silent || is_dead || self.effect == Effect::Silence && has_change_for(node, 0);
            let revision = self.state_at(second, node.lag).0 as u64;
            let report = SidecarReport { totals: &node.totals, revision, ignored: &ignored };
            Sidecar {
                node: &node.name,
                incarnation: 1,
                presence: if is_dead { Presence::Dead } else { Presence::Alive },
                report: (!is_silent).then_some(report),
            }
        });
        let decision = monitor.evaluate(&rollout, sidecars, now);
        if let Some(next) = rollout.apply(&decision, monitor.figures())
            && revision + 1 == self.log.len()
        {
            self.log.push((second, next));
        }
        self.leaders[at].monitor = Some(monitor);
    }

    /// Runs until the rollout has ended. The second result is the maximum number of sidecars with the change before
    /// that.
    fn run(mut self) -> (RolloutState, usize, Vec<usize>) {
        let (mut leader, mut most) = (0, 0);
        for second in 1.. {
            assert!(second < 2_000, "the rollout must end within 2000 simulated seconds");
            self.simulate_traffic(second);
            if self.rng.f64() < 0.02 {
                leader = 1 - leader;
                self.leaders[leader].monitor = None;
            }
            self.step_leader(leader, second, 0);
            // The former leader may not know yet that it was replaced.
            if self.rng.bool() {
                self.step_leader(1 - leader, second, 2);
            }
            let (_, last) = &self.log[self.log.len() - 1];
            if !last.state.is_in_progress() {
                return (last.state, most, self.log.iter().map(|(_, state)| state.ring).collect());
            }
            most = most.max(self.nodes.iter().filter(|node| node.since.is_some()).count());
        }
        unreachable!("the loop over seconds is unbounded");
    }
}

#[test]
fn a_harmless_change_reaches_everybody_ring_by_ring() {
    for_each_seed(|seed| {
        let (state, _, rings) = World::new(seed, Effect::Nothing).run();
        assert_eq!(state, RolloutState::Done);
        let (last, before) = rings.split_last().unwrap();
        assert!(before.is_sorted_by(|one, next| one < next) && last == before.last().unwrap(), "{rings:?}");
    });
}

#[test]
fn a_harmful_change_is_withdrawn_while_few_have_it() {
    for effect in [Effect::Errors, Effect::Death, Effect::Silence] {
        for_each_seed(|seed| {
            let world = World::new(seed, effect);
            let all = world.nodes.len();
            let (state, most, _) = world.run();
            assert_eq!(state, RolloutState::Withdrawn, "{effect:?}");
            assert!(
                most <= all.div_ceil(10).max(1),
                "{effect:?}: the change reached {most} of {all} sidecars"
            );
        });
    }
}
