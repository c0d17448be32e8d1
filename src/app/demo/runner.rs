//! Runs the demo: sends the load, performs the scheduled actions, and prints the events.

use std::{collections::VecDeque, io::Write, net::SocketAddr, time::Duration};

use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior, interval_at, sleep_until},
};

use super::{
    DemoError, DemoResult, Ending,
    application::{AppBehaviour, LATE},
    fleet::{CLIENTS, FAILING, Fleet, NAMES, SLOW, SPARE, UnexpectedExit, VICTIM},
    introduction::{self, binary},
    load::Load,
    plan::Plan,
    report::{self, Happening},
    rotation::{self, Look, Rotation, Turn},
    schedule::{Act, Schedule},
    stages::NextAction,
    store::{self, StoreState},
    tally::{Sample, Tally},
};
use crate::{
    rt::{Tasks, clock},
    types::Mono,
};

/// Interval at which the child processes are checked.
const PULSE: Duration = Duration::from_millis(200);

/// Number of failures that are printed individually.
const TOLD_FAILURES: u64 = 5;

/// Length of the queues of admin API results.
const LOOKS: usize = 16;

/// Time limit for the tasks that query the admin API; nothing depends on them.
const WATCH_LIMIT: Duration = Duration::from_millis(10);

/// A running demo.
pub(super) struct Show<'a> {
    fleet: Fleet<'a>,
    acts: VecDeque<(Duration, Act)>,
    out: &'a mut dyn Write,
    began: Mono,
    /// `None` until the first result, in which all members exist already.
    rotation: Option<Rotation>,
    /// When each instance was killed, if it is dead.
    killed: [Option<Mono>; NAMES.len()],
    /// Admin APIs of the store servers.
    servers: watch::Sender<Vec<SocketAddr>>,
    store: StoreState,
    /// `None` for the scenario that follows the schedule.
    plan: Option<Plan>,
    total: Tally,
    second: Tally,
    happenings: Vec<Happening>,
}

impl<'a> Show<'a> {
    /// Creates the demo; all processes of `fleet` are running.
    pub(super) fn new(fleet: Fleet<'a>, schedule: &Schedule, out: &'a mut dyn Write) -> Self {
        Self {
            rotation: None,
            killed: [None; NAMES.len()],
            servers: watch::Sender::new(fleet.servers()),
            store: StoreState::default(),
            plan: Plan::of(fleet.kit.scenario, fleet.started, clock::now()),
            fleet,
            acts: schedule.acts().into(),
            out,
            began: clock::now(),
            total: Tally::new(CLIENTS.len(), NAMES.len()),
            second: Tally::new(CLIENTS.len(), NAMES.len()),
            happenings: Vec::new(),
        }
    }

    /// Runs to the end, stops all processes and prints the table.
    pub(super) async fn run(mut self, ending: &mut Ending) -> Result<DemoResult, DemoError> {
        introduction::write(&self.fleet, self.out)?;
        let clients: Vec<_> = self.fleet.clients.iter().map(|client| client.ports).collect();
        let admins: Vec<_> = clients.iter().map(|ports| ports.admin).collect();
        let targets: Vec<_> = clients.iter().map(|ports| ports.traffic).collect();
        let (reports, mut looks) = mpsc::channel(LOOKS);
        let (store_reports, mut stores) = mpsc::channel(LOOKS);
        let mut watching = Tasks::default();
        watching.spawn("rotation", rotation::watch(admins[0], reports));
        watching.spawn(
            "store",
            store::follow(self.servers.subscribe(), admins, self.fleet.kit.scenario, store_reports),
        );
        self.began = clock::now();
        let (load, mut samples) = Load::start(&targets);

        if let Err(error) = self.until_the_end(ending, &mut samples, &mut looks, &mut stores).await {
            // Return the first error, not one of the shutdown.
            let _ = self.fleet.end().await;
            return Err(error);
        }
        let length = self.elapsed();
        // Count the pending requests as well, while the sidecars are still running.
        let ((), rest) = tokio::join!(load.stop(), drain(samples));
        for sample in rest {
            self.count(sample)?;
        }
        watching.finish(WATCH_LIMIT).await;
        self.fleet.end().await?;
        write!(self.out, "\n{}", report::table(length, &self.total, &self.happenings))?;
        let faults = match &self.plan {
            Some(plan) => {
                write!(self.out, "\n{}\n", plan.report())?;
                plan.faults()
            }
            None => Vec::new(),
        };
        for fault in &faults {
            writeln!(self.out, "UNEXPECTED: {fault}")?;
        }
        if let Some(plan) = self.plan.as_ref().filter(|_| faults.is_empty() && self.total.failures == 0) {
            writeln!(self.out, "passed: {}", plan.verdict())?;
        }
        Ok(match self.total.failures {
            0 if faults.is_empty() => DemoResult::Clean,
            0 => DemoResult::NotShown,
            failures => DemoResult::Failed(failures),
        })
    }

    async fn until_the_end(
        &mut self,
        ending: &mut Ending,
        samples: &mut mpsc::Receiver<Sample>,
        looks: &mut mpsc::Receiver<Look>,
        stores: &mut mpsc::Receiver<StoreState>,
    ) -> Result<(), DemoError> {
        let began = clock::instant(self.began);
        let mut seconds = ticks(began, Duration::from_secs(1));
        let mut pulses = ticks(began, PULSE);
        loop {
            let next = self.acts.front().copied();
            tokio::select! {
                () = ending.come() => return Ok(()),
                Some(act) = async {
                    let (at, act) = next?;
                    sleep_until(began + at).await;
                    Some(act)
                } => {
                    if act == Act::End {
                        return Ok(());
                    }
                    self.acts.pop_front();
                    tokio::select! {
                        acted = self.act(act) => acted?,
                        () = ending.come() => return Ok(()),
                    }
                }
                Some(sample) = samples.recv() => self.count(sample)?,
                Some(look) = looks.recv() => self.look(&look)?,
                Some(look) = stores.recv() => self.look_at_store(look)?,
                _ = seconds.tick() => self.report_second()?,
                _ = pulses.tick() => self.check_processes()?,
            }
            let demand = self.plan.as_mut().and_then(|plan| plan.next(&self.store, clock::now()));
            if let Some(demand) = demand {
                let met = tokio::select! {
                    met = self.perform(demand) => met?,
                    () = ending.come() => true,
                };
                if met {
                    return Ok(());
                }
            }
        }
    }

    /// Performs the next action of the scenario. Returns whether that was the last one.
    async fn perform(&mut self, demand: NextAction) -> Result<bool, DemoError> {
        match demand {
            NextAction::Act => {
                let Some(plan) = &mut self.plan else { return Ok(true) };
                if let Some(told) = plan.act(&self.fleet).await? {
                    self.happen(told)?;
                }
            }
            NextAction::Kill(instance) => {
                let at = clock::now();
                let pid = self.fleet.kill_sidecar(instance).await?.unwrap_or_default();
                self.killed[instance] = Some(at);
                if let Some(plan) = &mut self.plan {
                    plan.killed(instance, pid, at);
                }
                let name = NAMES[instance];
                self.happen(format!(
                    "killed the sidecar of {name}, the leader of the store (kill -9 {pid})"
                ))?;
            }
            NextAction::End => return Ok(true),
        }
        Ok(false)
    }

    /// Checks that all processes are running. A sidecar that was killed by hand is part of the demo.
    fn check_processes(&mut self) -> Result<(), DemoError> {
        match self.fleet.unexpected_exit() {
            None => Ok(()),
            Some(UnexpectedExit::Fault(error)) => Err(error),
            Some(UnexpectedExit::Killed(instance)) => {
                // Scheduled failures would interfere with what the user is trying.
                let is_away = self.killed[VICTIM].is_some();
                self.acts.retain(|(_, act)| *act == Act::End || (is_away && *act == Act::Restore));
                self.killed[instance] = Some(clock::now());
                let name = NAMES[instance];
                let (binary, workspace) = (binary()?, &self.fleet.kit.workspace.path);
                let run = format!("{} run --config {}/{name}.yaml", binary.display(), workspace.display());
                self.happen(format!("the sidecar of {name} was killed; {run} restarts it"))
            }
        }
    }

    async fn act(&mut self, act: Act) -> Result<(), DemoError> {
        match act {
            Act::Kill => {
                self.killed[VICTIM] = Some(clock::now());
                let killed = self.fleet.kill().await?;
                self.happen(format!("killed {} (kill -9 of {killed})", NAMES[VICTIM]))
            }
            Act::Restore => {
                let moved = self.fleet.restore().await?;
                let address = self.fleet.instances[VICTIM].ports.traffic;
                self.killed[VICTIM] = None;
                self.servers.send_replace(self.fleet.servers());
                let place =
                    if moved { format!(", now at {address}: its port was taken") } else { String::new() };
                self.happen(format!("restarted {}{place}", NAMES[VICTIM]))
            }
            Act::Fail => {
                let what = "responds to every request with 503, but passes its health check";
                self.change(FAILING, AppBehaviour::Failing, what).await
            }
            Act::Recover => self.change(FAILING, AppBehaviour::Well, "has recovered").await,
            Act::Slow => {
                let what = format!("delays every response by {} ms", LATE.as_millis());
                self.change(SLOW, AppBehaviour::Slow, &what).await
            }
            Act::Quick => self.change(SLOW, AppBehaviour::Well, "responds quickly again").await,
            Act::End => Ok(()),
        }
    }

    async fn change(&mut self, instance: usize, to: AppBehaviour, what: &str) -> Result<(), DemoError> {
        self.fleet.set_behaviour(instance, to).await?;
        self.happen(format!("{} {what}", NAMES[instance]))
    }

    fn count(&mut self, sample: Sample) -> Result<(), DemoError> {
        let instance = match &sample.outcome {
            Ok(name) => NAMES.iter().position(|known| known == name),
            Err(_) => None,
        };
        if instance == Some(SPARE) && self.total.answers(SPARE) == 0 {
            self.happen(format!("{} handled its first request", NAMES[SPARE]))?;
        }
        if self.plan.as_mut().is_some_and(|plan| plan.count(&sample, instance)) {
            self.total.count_error();
            self.second.count_error();
            return Ok(());
        }
        let Sample { sender, latency, outcome, .. } = sample;
        self.total.count(sender, instance, latency);
        self.second.count(sender, instance, latency);
        if instance.is_none() && self.total.failures <= TOLD_FAILURES {
            let why = outcome.map_or_else(
                |failure| failure.why,
                |name| format!("response from an unknown instance: {name}"),
            );
            self.happen(format!("FAILED: {why}"))?;
        }
        Ok(())
    }

    fn look(&mut self, look: &Look) -> Result<(), DemoError> {
        let Some(rotation) = &mut self.rotation else {
            self.rotation.insert(Rotation::default()).observe(look);
            return Ok(());
        };
        for (node, turn) in rotation.observe(look) {
            let instance = NAMES.iter().position(|name| *name == node);
            if let Some(instance) = instance.filter(|_| turn == Turn::Joined) {
                self.killed[instance] = None;
            }
            let killed = instance.and_then(|instance| self.killed[instance]);
            let since_killed = killed.map(|at| clock::now().since(at));
            self.happen(report::turn(&node, &turn, since_killed))?;
        }
        Ok(())
    }

    fn look_at_store(&mut self, look: StoreState) -> Result<(), DemoError> {
        for turn in look.turns(&self.store) {
            let since_started = clock::now().since(self.fleet.started);
            let leader = look.leading().and_then(|instance| self.fleet.sidecar(instance));
            let pid = leader.map(|sidecar| sidecar.pid);
            self.happen(report::store_turn(&turn, since_started, pid))?;
        }
        self.store = look;
        Ok(())
    }

    fn report_second(&mut self) -> Result<(), DemoError> {
        let line = report::second(
            self.elapsed(),
            &self.second,
            self.total.failures,
            self.store.leader.as_ref().map(|leader| &*leader.node),
        );
        self.second = Tally::new(CLIENTS.len(), NAMES.len());
        Ok(writeln!(self.out, "{line}")?)
    }

    fn happen(&mut self, what: String) -> Result<(), DemoError> {
        let happening = Happening { at: self.elapsed(), what };
        writeln!(self.out, "{}", happening.line())?;
        self.happenings.push(happening);
        Ok(())
    }

    fn elapsed(&self) -> Duration {
        clock::now().since(self.began)
    }
}

fn ticks(began: Instant, period: Duration) -> tokio::time::Interval {
    let mut ticks = interval_at(began + period, period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Receives all remaining samples.
async fn drain(mut samples: mpsc::Receiver<Sample>) -> Vec<Sample> {
    let mut rest = Vec::new();
    while let Some(sample) = samples.recv().await {
        rest.push(sample);
    }
    rest
}
