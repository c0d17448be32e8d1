//! The measurements and their results. All times are seconds of virtual time.

use std::time::Duration;

use outrigger::membership::{MemberState, core::machine::Event};

use crate::gossip::{Lifeguard, LoggedEvent, Mesh, Network, Stall, id};

pub(crate) const SECOND: Duration = Duration::from_secs(1);
const STEP: Duration = Duration::from_millis(50);
/// Time limit of each wait.
const LIMIT: Duration = Duration::from_secs(30);
/// Numbers of stalling members, of 128.
pub(crate) const STALLING: [usize; 6] = [1, 2, 4, 8, 16, 32];
pub(crate) const LOSSES: [f64; 3] = [0.0, 0.1, 0.3];

/// Number of meshes of one size, each with its own seed, and of trials in each.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Runs {
    pub(crate) members: usize,
    pub(crate) seeds: u64,
    pub(crate) trials: usize,
}

/// What to measure.
#[derive(Debug)]
pub(crate) struct Plan {
    pub(crate) kills: Vec<Runs>,
    pub(crate) news: Vec<Runs>,
    /// Like `news`, in meshes that have been losing packets for a while.
    pub(crate) late_news: Vec<Runs>,
    /// Size of the meshes with stalling members, number of seeds, and duration in virtual seconds.
    pub(crate) numb: Runs,
    pub(crate) frozen: Runs,
    pub(crate) idle: Vec<Runs>,
    pub(crate) churn: Vec<Runs>,
    pub(crate) parted: Vec<Runs>,
}

fn runs(of: &[(usize, u64, usize)]) -> Vec<Runs> {
    of.iter()
        .map(|(members, seeds, trials)| Runs { members: *members, seeds: *seeds, trials: *trials })
        .collect()
}

impl Plan {
    /// The full measurement; takes minutes.
    pub(crate) fn full() -> Self {
        Self {
            kills: runs(&[(10, 20, 20), (100, 8, 25), (128, 8, 25), (1000, 2, 20)]),
            news: runs(&[(10, 20, 20), (100, 5, 20), (128, 5, 20), (1000, 1, 5)]),
            late_news: runs(&[(10, 5, 20), (100, 2, 5), (128, 2, 5)]),
            numb: Runs { members: 128, seeds: 3, trials: 60 },
            frozen: Runs { members: 128, seeds: 1, trials: 60 },
            idle: runs(&[(10, 5, 60), (100, 3, 60), (128, 3, 60), (1000, 1, 30)]),
            churn: runs(&[(10, 5, 60), (100, 3, 60), (128, 3, 60), (1000, 1, 10)]),
            parted: runs(&[(10, 20, 1), (100, 5, 1), (128, 5, 1), (1000, 1, 1)]),
        }
    }

    /// A short version for tests; takes seconds, and little more in a debug build.
    pub(crate) fn short() -> Self {
        let few = || runs(&[(10, 1, 2)]);
        let stalls = Runs { members: 12, seeds: 1, trials: 5 };
        Self {
            kills: few(),
            news: few(),
            late_news: few(),
            numb: stalls,
            frozen: stalls,
            idle: runs(&[(10, 1, 5)]),
            churn: runs(&[(10, 1, 5)]),
            parted: few(),
        }
    }
}

/// Times after a process was killed.
#[derive(Debug, Default)]
pub(crate) struct Kills {
    pub(crate) suspected: Vec<f64>,
    pub(crate) dead: Vec<f64>,
    pub(crate) known: Vec<f64>,
}

/// For each update, the time at which each member received it, starting with the first.
#[derive(Debug, Default)]
pub(crate) struct News {
    pub(crate) reached: Vec<Vec<f64>>,
    /// Number of members that did not receive it within the limit.
    pub(crate) missed: usize,
}

/// Number of healthy members that were declared dead, by number of stalling members.
#[derive(Debug, Default)]
pub(crate) struct Verdicts {
    pub(crate) stalling: usize,
    pub(crate) on: usize,
    pub(crate) off: usize,
    pub(crate) off_socket_first: usize,
}

/// The results.
#[derive(Debug, Default)]
pub(crate) struct Figures {
    pub(crate) kills: Vec<(Runs, Kills)>,
    pub(crate) news: Vec<(Runs, f64, News)>,
    pub(crate) late_news: Vec<(Runs, f64, News)>,
    pub(crate) numb: Vec<Verdicts>,
    pub(crate) frozen: Vec<Verdicts>,
    /// Bytes sent per member and second.
    pub(crate) idle: Vec<(Runs, Vec<f64>)>,
    pub(crate) churn: Vec<(Runs, Vec<f64>)>,
    /// Seconds from the end of a partition until all members agree.
    pub(crate) healed: Vec<(Runs, Vec<f64>)>,
}

impl Figures {
    /// Runs the measurements of `plan`; reports the progress through `say`.
    pub(crate) fn measure(plan: &Plan, say: impl Fn(&str)) -> Self {
        let mut figures = Self::default();
        for runs in &plan.kills {
            say(&format!("failure detection, {} members", runs.members));
            figures.kills.push((*runs, kills(*runs)));
        }
        for (wanted, found, warm) in [
            (&plan.news, &mut figures.news, Duration::ZERO),
            (&plan.late_news, &mut figures.late_news, 5 * SECOND),
        ] {
            for (runs, loss) in wanted.iter().flat_map(|runs| LOSSES.map(|loss| (*runs, loss))) {
                say(&format!("dissemination, {} members, packet loss {loss} since {warm:?}", runs.members));
                found.push((runs, loss, news(runs, loss, warm)));
            }
        }
        for stalling in STALLING {
            say(&format!("false deaths, {stalling} stalling members"));
            figures.numb.push(verdicts(plan.numb, stalling, true));
            figures.frozen.push(verdicts(plan.frozen, stalling, false));
        }
        for runs in &plan.idle {
            figures.idle.push((*runs, each_seed(*runs, idle)));
        }
        for runs in &plan.churn {
            say(&format!("churn, {} members", runs.members));
            figures.churn.push((*runs, each_seed(*runs, churn)));
        }
        for runs in &plan.parted {
            say(&format!("partition, {} members", runs.members));
            figures.healed.push((*runs, each_seed(*runs, heal)));
        }
        figures
    }
}

/// The results for one large mesh, which takes too long to form again for each measurement.
#[derive(Debug, Default)]
pub(crate) struct Large {
    /// Bytes sent per member and second.
    pub(crate) idle: f64,
    pub(crate) news: News,
    pub(crate) kills: Kills,
}

impl Large {
    pub(crate) fn measure(members: usize) -> Self {
        let (runs, mut found) = (Runs { members, seeds: 1, trials: 5 }, Self::default());
        each_seed(runs, |mesh, runs, rng| {
            found.idle = idle(mesh, runs, rng);
            for _ in 0..runs.trials {
                spread_change(mesh, rng, &mut found.news);
                kill(mesh, rng, &mut found.kills);
            }
            0.0
        });
        found
    }
}

/// Returns a percentile of the samples; the highest sample if there are too few.
pub(crate) fn percentile(samples: &[f64], share: f64) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_unstable_by(f64::total_cmp);
    let at = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(at.clamp(1, sorted.len().max(1)) - 1).copied().unwrap_or(f64::NAN)
}

fn each_seed(runs: Runs, mut trial: impl FnMut(&mut Mesh, Runs, &mut fastrand::Rng) -> f64) -> Vec<f64> {
    (0..runs.seeds)
        .map(|seed| {
            let mut mesh = Mesh::formed(runs.members, Lifeguard::On, Network::default(), seed);
            trial(&mut mesh, runs, &mut fastrand::Rng::with_seed(seed))
        })
        .collect()
}

/// Advances the time until `done` returns true for an event.
fn until(mesh: &mut Mesh, mut done: impl FnMut(&LoggedEvent) -> bool) {
    mesh.run_until(STEP, LIMIT, |mesh| {
        let noticed = std::mem::take(&mut mesh.events);
        let mut is_done = false;
        for one in &noticed {
            // Checks all events, including those after the last expected one.
            is_done |= done(one);
        }
        is_done
    });
}

fn kills(runs: Runs) -> Kills {
    let mut found = Kills::default();
    each_seed(runs, |mesh, runs, rng| {
        (0..runs.trials).for_each(|_| kill(mesh, rng, &mut found));
        0.0
    });
    found
}

fn kill(mesh: &mut Mesh, rng: &mut fastrand::Rng, found: &mut Kills) {
    mesh.run(SECOND.mul_f64(rng.f64()));
    mesh.events.clear();
    let count = mesh.up().count();
    let victim = rng.usize(..count);
    let (begun, dead) = (mesh.now, id(victim));
    let (mut suspected, mut verdicts) = (None, Vec::new());
    mesh.kill(victim);
    until(mesh, |noticed| {
        let at = noticed.at.since(begun).as_secs_f64();
        match &noticed.event {
            Event::Member { id, state: MemberState::Suspect, .. } if *id == dead => {
                suspected.get_or_insert(at);
            }
            Event::Member { id, state: MemberState::Dead, .. } if *id == dead => verdicts.push(at),
            _ => {}
        }
        verdicts.len() + 1 >= count
    });
    found.suspected.extend(suspected);
    found.dead.extend(verdicts.first());
    found.known.extend(verdicts.last().filter(|_| verdicts.len() + 1 >= count));
    // The next member is killed when the mesh is whole and idle again.
    mesh.restart(victim, (victim + 1) % count);
    mesh.run(5 * SECOND);
}

fn news(runs: Runs, loss: f64, warm: Duration) -> News {
    let mut found = News::default();
    each_seed(runs, |mesh, runs, rng| {
        (0..runs.trials).for_each(|_| {
            mesh.run(SECOND.mul_f64(rng.f64()));
            mesh.network.loss = loss;
            mesh.run(warm);
            mesh.events.clear();
            spread_change(mesh, rng, &mut found);
            mesh.network.loss = 0.0;
            mesh.run(5 * SECOND);
        });
        0.0
    });
    found
}

fn spread_change(mesh: &mut Mesh, rng: &mut fastrand::Rng, found: &mut News) {
    let count = mesh.up().count();
    let origin = rng.usize(..count);
    let (begun, subject) = (mesh.now, id(origin));
    let mut reached = vec![0.0];
    mesh.set_weight(origin, rng.u16(2..));
    until(mesh, |noticed| {
        if matches!(noticed.event, Event::Fact { id, .. } if id == subject) {
            reached.push(noticed.at.since(begun).as_secs_f64());
        }
        reached.len() >= count
    });
    found.missed += count.saturating_sub(reached.len());
    found.reached.push(reached);
}

/// How members stall.
pub(crate) fn stall() -> Stall {
    Stall { blocked: SECOND..8 * SECOND, awake: Duration::from_millis(10)..Duration::from_millis(200) }
}

fn verdicts(runs: Runs, stalling: usize, is_numb: bool) -> Verdicts {
    let count = |layer| {
        let of = |seed| {
            let mut mesh = Mesh::formed(runs.members, layer, Network::default(), seed);
            for node in 0..stalling.min(runs.members / 4) {
                if is_numb {
                    mesh.stall_sockets(node, stall());
                } else {
                    mesh.stall(node, Some(stall()));
                }
            }
            let mut wrong = 0;
            for _ in 0..runs.trials {
                mesh.run(SECOND);
                wrong += mesh.false_deaths();
                mesh.events.clear();
            }
            wrong
        };
        (0..runs.seeds).map(of).sum()
    };
    Verdicts {
        stalling,
        on: count(Lifeguard::On),
        off: count(Lifeguard::Off),
        // If timers run during a stall, there is no order of timers and packets afterwards.
        off_socket_first: if is_numb { 0 } else { count(Lifeguard::OffSocketFirst) },
    }
}

fn idle(mesh: &mut Mesh, runs: Runs, _rng: &mut fastrand::Rng) -> f64 {
    mesh.run(SECOND * runs.trials as u32);
    mesh.sent() / runs.trials as f64
}

/// One percent of the members is killed each second, and restarted a second later.
fn churn(mesh: &mut Mesh, runs: Runs, rng: &mut fastrand::Rng) -> f64 {
    let (mut due, mut down) = (0.0, Vec::new());
    for _ in 0..runs.trials {
        for node in std::mem::take(&mut down) {
            let up: Vec<usize> = mesh.up().collect();
            mesh.restart(node, up[rng.usize(..up.len())]);
        }
        due += runs.members as f64 / 100.0;
        while due >= 1.0 {
            due -= 1.0;
            let victim = rng.usize(..runs.members);
            if !down.contains(&victim) {
                mesh.kill(victim);
                down.push(victim);
            }
        }
        mesh.run(SECOND);
        mesh.events.clear();
    }
    mesh.sent() / runs.trials as f64
}

/// Partitions the mesh into two halves for a minute.
fn heal(mesh: &mut Mesh, _runs: Runs, _rng: &mut fastrand::Rng) -> f64 {
    mesh.partition(|node| (node % 2) as u32);
    for _ in 0..60 {
        mesh.run(SECOND);
        mesh.events.clear();
    }
    mesh.partition(|_| 0);
    let took = mesh.run_until(2 * STEP, LIMIT, |mesh| {
        mesh.events.clear();
        mesh.is_converged()
    });
    took.map_or(f64::INFINITY, |took| took.as_secs_f64())
}
