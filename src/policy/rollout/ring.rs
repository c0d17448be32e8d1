//! One ring of a rollout as its leader monitors it: compares the sidecars that have the change with the others and with
//! earlier results.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use super::{Figures, Numbers, Rollout};
use crate::{
    policy::step::{Decision, StepMonitor, Versions},
    types::Mono,
};

/// A sidecar that has not responded or not applied the change for this long counts as failed.
const HANGS: Duration = Duration::from_secs(15);

/// The state of a sidecar.
#[derive(Clone, Copy, Debug)]
pub struct Sidecar<'s> {
    /// Node name.
    pub node: &'s str,
    /// Incarnation: changes with each start.
    pub life: u64,
    /// State in the mesh.
    pub presence: Presence,
    /// Its latest report; `None` if it has not responded.
    pub told: Option<SidecarReport<'s>>,
}

/// State of a sidecar in the mesh.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// Running, as far as known.
    Here,
    /// Shut down gracefully.
    Left,
    /// Failed.
    Dead,
}

/// A report from a sidecar.
#[derive(Clone, Copy, Debug)]
pub struct SidecarReport<'s> {
    /// Request results since its start.
    pub all: &'s Numbers,
    /// Store revision up to which it applies the shared configuration.
    pub revision: u64,
    /// Entries that it does not apply, by key, with the error code.
    pub left_out: &'s BTreeMap<String, String>,
}

/// Monitors the current ring of a rollout.
#[derive(Debug)]
pub struct RingMonitor {
    /// Store revision at which the ring started.
    pub revision: u64,
    step: StepMonitor,
    /// Latest counts of each sidecar, with its incarnation.
    last: HashMap<String, (u64, Numbers)>,
    /// Since when each sidecar of the ring has not reported that it applies the change.
    silent: HashMap<String, Mono>,
    /// Requests at sidecars of the ring since it started.
    inside: Numbers,
}

impl RingMonitor {
    /// Starts monitoring with zero counts.
    pub fn new(revision: u64, rollout: &Rollout, now: Mono) -> Self {
        Self {
            revision,
            step: StepMonitor::new(rollout.baseline(), now),
            last: HashMap::new(),
            silent: HashMap::new(),
            inside: Numbers::default(),
        }
    }

    /// Adds the requests since the last call, and decides.
    pub fn evaluate<'s>(
        &mut self,
        rollout: &Rollout,
        sidecars: impl Iterator<Item = Sidecar<'s>>,
        now: Mono,
    ) -> Decision {
        let (mut came, mut broken, mut unheard) = (Versions::default(), None, None);
        for sidecar in sidecars {
            let Sidecar { node, life, presence, told } = sidecar;
            if presence == Presence::Left {
                // A graceful shutdown is no failure, and the sidecar may come back.
                self.last.remove(node);
                self.silent.remove(node);
                continue;
            }
            let is_inside = rollout.reaches(node);
            // A sidecar that joined after the start of the rollout may fail for other reasons.
            if is_inside && rollout.sidecars.iter().any(|one| one == node) {
                let wrong = self.wrong(&sidecar, rollout, now);
                broken = broken.or(wrong);
                if self.silent.contains_key(node) {
                    unheard = Some(node);
                }
            }
            let Some(told) = told else { continue };
            let last = self.last.insert(node.to_owned(), (life, told.all.clone()));
            // Requests from before the first report belong to no ring.
            let Some((_, last)) = last.filter(|(then, _)| *then == life) else { continue };
            let new = told.all.since(&last);
            if is_inside {
                came.new = came.new.and(rollout.tally(&new));
                self.inside.add(&new);
            } else {
                came.old = came.old.and(rollout.tally(&new));
            }
        }
        self.step.count(came, now);
        match broken {
            Some(why) => Decision::RollBack(why),
            None => self.step.evaluate(&rollout.conditions(), unheard, now),
        }
    }

    /// Returns what is wrong with a sidecar that has the change, apart from its requests.
    fn wrong(&mut self, sidecar: &Sidecar<'_>, rollout: &Rollout, now: Mono) -> Option<String> {
        let Sidecar { node, life, presence, told } = *sidecar;
        if presence == Presence::Dead {
            return Some(format!("{node} failed after it got the change"));
        }
        if self.last.get(node).is_some_and(|(last, _)| *last != life) {
            return Some(format!("{node} restarted after it got the change"));
        }
        let Some(taken) = told.filter(|told| told.revision >= self.revision) else {
            let since = *self.silent.entry(node.to_owned()).or_insert(now);
            let does_what = if told.is_some() { "applied the change" } else { "responded" };
            let hangs = now.since(since) > HANGS;
            return hangs.then(|| format!("{node} has not {does_what} for {} s", HANGS.as_secs()));
        };
        self.silent.remove(node);
        let left_out = |key: &String| Some(format!("{node} ignores {key} ({})", taken.left_out.get(key)?));
        rollout.changes.keys().find_map(left_out)
    }

    /// Returns the request results since the ring started, at its sidecars and at the others.
    pub const fn counted(&self) -> Versions {
        self.step.counted()
    }

    /// Returns the request results at its sidecars, for display.
    pub fn figures(&self) -> Figures {
        self.inside.figures()
    }
}
