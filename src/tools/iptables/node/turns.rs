//! Decides which of the asking pods the agent serves next, so that none can keep the others waiting. Pure.

use std::{collections::BTreeMap, time::Duration};

use super::processes::Namespace;
use outrigger_types::Mono;

/// The pods that are being served, or were a moment ago.
#[derive(Default)]
pub(super) struct Turns(BTreeMap<Namespace, Turn>);

#[derive(Clone, Copy)]
enum Turn {
    Waiting { since: Mono },
    Running,
}

impl Turns {
    /// Returns those of `asking` whose turn begins, the longest waiting first.
    pub(super) fn begin(&mut self, now: Mono, asking: &[Namespace]) -> Vec<Namespace> {
        // A pause holds even for a pod that hides during it.
        self.0.retain(|pod, turn| match turn {
            Turn::Waiting { since } => *since > now || asking.contains(pod),
            Turn::Running => true,
        });
        for pod in asking {
            self.0.entry(*pod).or_insert(Turn::Waiting { since: now });
        }
        let running = self.0.values().filter(|turn| matches!(turn, Turn::Running)).count();
        let due = self.0.iter().filter_map(|(pod, turn)| match turn {
            Turn::Waiting { since } => (*since <= now).then_some((*since, *pod)),
            Turn::Running => None,
        });
        let mut due: Vec<(Mono, Namespace)> = due.collect();
        due.sort_unstable();
        let chosen: Vec<Namespace> = due.iter().map(|(_, pod)| *pod).take(AT_ONCE - running).collect();
        self.0.extend(chosen.iter().map(|pod| (*pod, Turn::Running)));
        chosen
    }

    /// Ends the turn of `pod`, whatever its result.
    pub(super) fn end(&mut self, now: Mono, pod: Namespace) {
        self.0.insert(pod, Turn::Waiting { since: now.after(PAUSE) });
    }
}

/// Most of a turn is waiting for tools.
pub(super) const AT_ONCE: usize = 4;
/// Before a pod that still asks is served again.
const PAUSE: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    /// Twenty pods ask for ever, take two seconds each, and sometimes hide to look new.
    #[test]
    fn pods_that_never_stop_asking_delay_another_by_one_round() {
        for seed in 1..50 {
            let mut rng = outrigger_rt::random::seeded(seed);
            let (honest, arrival) = (Namespace(1000), rng.u64(..60));
            let (mut turns, mut running) = (Turns::default(), Vec::new());
            let served = (0..200).find(|second| {
                let now = Mono::from_nanos(second * 1_000_000_000);
                running.extract_if(.., |(_, end)| *end <= *second).for_each(|(pod, _)| turns.end(now, pod));
                let mut asking: Vec<Namespace> = (0..20).map(Namespace).filter(|_| rng.u8(..4) > 0).collect();
                asking.extend((*second >= arrival).then_some(honest));
                let chosen = turns.begin(now, &asking);
                assert!(running.iter().all(|(pod, _)| !chosen.contains(pod)), "seed {seed}");
                running.extend(chosen.iter().map(|pod| (*pod, second + 2)));
                assert!(running.len() <= AT_ONCE, "seed {seed}");
                chosen.contains(&honest)
            });
            assert!(
                served.is_some_and(|at| at - arrival <= 2 * (20 / AT_ONCE as u64 + 1)),
                "seed {seed}: {served:?}"
            );
        }
    }

    #[test]
    fn a_pod_gets_no_turn_during_its_pause() {
        let (mut turns, pod, start) = (Turns::default(), Namespace(1), Mono::from_nanos(0));
        assert_eq!(turns.begin(start, &[pod]), [pod]);
        turns.end(start, pod);
        assert_eq!(turns.begin(start, &[]), []);
        assert_eq!(turns.begin(start.after(PAUSE / 2), &[pod]), []);
        assert_eq!(turns.begin(start.after(PAUSE), &[pod]), [pod]);
    }
}
