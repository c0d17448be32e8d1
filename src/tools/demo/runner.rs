//! Runs the demo: sends the load, performs the scheduled actions, and prints the events.

use std::{collections::VecDeque, io::Write, net::SocketAddr, time::Duration};

use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior, interval_at, sleep_until},
};

use super::{
    DemoError, DemoParams, DemoResult, Scenario, StopSignals,
    application::{AppBehaviour, SLOW_DELAY},
    faults::Faults,
    fleet::{CARTS, FAILING, Fleet, NAMES, SLOW, SPARE, UnexpectedExit, VICTIM},
    introduction,
    load::Load,
    plan::Plan,
    report,
    rotation::{self, MemberEvent, MeshObservation, Rotation},
    schedule::{Schedule, ScheduledAction},
    stages::NextAction,
    store::{self, StoreEvent, StoreState},
    tally::{Sample, Tally},
};
use outrigger_rt::{Tasks, clock};
use outrigger_types::Mono;

/// Interval at which the child processes are checked.
const PROCESS_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Number of failures that are printed individually.
const MAX_PRINTED_FAILURES: u64 = 5;

/// Length of the queues of admin API results.
const QUEUE_CAPACITY: usize = 16;

/// Time limit for the tasks that query the admin API; nothing depends on them.
const WATCHER_STOP_TIMEOUT: Duration = Duration::from_millis(10);

/// A running demo.
pub(super) struct DemoRunner<'a> {
    fleet: Fleet<'a>,
    scheduled: VecDeque<(Duration, ScheduledAction)>,
    out: &'a mut dyn Write,
    started: Mono,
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
    faults: Faults,
    is_verbose: bool,
    /// Whether changes of the leader are of interest: in a scenario that kills it, or once the user has killed a sidecar.
    shows_leader: bool,
}

impl<'a> DemoRunner<'a> {
    /// Creates the demo; all processes of `fleet` are running.
    pub(super) fn new(
        fleet: Fleet<'a>,
        schedule: &Schedule,
        params: &DemoParams,
        out: &'a mut dyn Write,
    ) -> Self {
        let plan = Plan::of(params.scenario, clock::now());
        Self {
            rotation: None,
            killed: [None; NAMES.len()],
            servers: watch::Sender::new(fleet.servers()),
            store: StoreState::default(),
            shows_leader: matches!(params.scenario, Scenario::Store | Scenario::Canary),
            plan,
            fleet,
            scheduled: schedule.actions().into(),
            out,
            started: clock::now(),
            total: Tally::new(CARTS.len(), NAMES.len()),
            second: Tally::new(CARTS.len(), NAMES.len()),
            faults: Faults::new(),
            is_verbose: params.verbose,
        }
    }

    /// Runs to the end, stops all processes and prints the table.
    pub(super) async fn run(mut self, signals: &mut StopSignals) -> Result<DemoResult, DemoError> {
        introduction::write(&self.fleet, self.out)?;
        if self.is_verbose {
            introduction::write_details(&self.fleet, self.out)?;
        }
        let admins: Vec<_> = self.fleet.carts().map(|ports| ports.admin).collect();
        let (reports, mut observations) = mpsc::channel(QUEUE_CAPACITY);
        let (store_reports, mut store_states) = mpsc::channel(QUEUE_CAPACITY);
        let mut watchers = Tasks::default();
        watchers.spawn("rotation", rotation::watch(admins[0], reports));
        watchers.spawn(
            "store",
            store::poll_state(self.servers.subscribe(), admins, self.fleet.settings.scenario, store_reports),
        );
        self.started = clock::now();
        let (load, mut samples) = Load::start(&self.fleet);

        if let Err(error) = self.event_loop(signals, &mut samples, &mut observations, &mut store_states).await
        {
            // Return the first error, not one of the shutdown.
            let _ = self.fleet.shutdown().await;
            return Err(error);
        }
        let length = self.elapsed();
        // Count the pending requests as well, while the sidecars are still running.
        let ((), rest) = tokio::join!(load.stop(), drain(samples));
        for sample in rest {
            self.count(sample)?;
        }
        watchers.join_all(WATCHER_STOP_TIMEOUT).await;
        self.fleet.shutdown().await?;
        let (table, faults) = match &self.plan {
            Some(plan) => (plan.table(), plan.faults()),
            None => (report::table(self.faults.periods(), &self.total), Vec::new()),
        };
        writeln!(self.out, "\n{table}{}", report::summary(length, &self.total))?;
        for fault in &faults {
            writeln!(self.out, "{}", report::wrap("UNEXPECTED:", fault))?;
        }
        if let Some(plan) = self.plan.as_ref().filter(|_| faults.is_empty() && self.total.failures == 0) {
            writeln!(self.out, "passed: {}", plan.success_summary())?;
        }
        Ok(match self.total.failures {
            0 if faults.is_empty() => DemoResult::Clean,
            0 => DemoResult::ExpectationFailed,
            failures => DemoResult::Failed(failures),
        })
    }

    async fn event_loop(
        &mut self,
        signals: &mut StopSignals,
        samples: &mut mpsc::Receiver<Sample>,
        observations: &mut mpsc::Receiver<MeshObservation>,
        store_states: &mut mpsc::Receiver<StoreState>,
    ) -> Result<(), DemoError> {
        let started = clock::instant(self.started);
        let mut seconds = ticks(started, Duration::from_secs(1));
        let mut process_checks = ticks(started, PROCESS_CHECK_INTERVAL);
        let mut delay = Duration::ZERO;
        loop {
            let next = self.scheduled.front().copied();
            tokio::select! {
                () = signals.recv() => return Ok(()),
                Some(action) = async {
                    let (at, action) = next?;
                    sleep_until(started + at + delay).await;
                    Some(action)
                } => {
                    if action == ScheduledAction::End {
                        return Ok(());
                    }
                    self.scheduled.pop_front();
                    let began = clock::now();
                    tokio::select! {
                        result = self.act(action) => result?,
                        () = signals.recv() => return Ok(()),
                    }
                    // A restart can take seconds on a busy machine, and must not use up the phases after it.
                    delay += clock::now().since(began);
                }
                Some(sample) = samples.recv() => self.count(sample)?,
                Some(observation) = observations.recv() => self.update(&observation)?,
                Some(state) = store_states.recv() => self.on_store_state(state)?,
                _ = seconds.tick(), if self.is_verbose => self.report_second()?,
                _ = process_checks.tick() => self.check_processes()?,
            }
            let action = self.plan.as_mut().and_then(|plan| plan.next(&self.store, clock::now()));
            if let Some(action) = action {
                let is_done = tokio::select! {
                    is_done = self.perform(action) => is_done?,
                    () = signals.recv() => true,
                };
                if is_done {
                    return Ok(());
                }
            }
        }
    }

    /// Performs the next action of the scenario. Returns whether that was the last one.
    async fn perform(&mut self, action: NextAction) -> Result<bool, DemoError> {
        match action {
            NextAction::Act => {
                let Some(plan) = &mut self.plan else { return Ok(true) };
                if let Some(message) = plan.act(&self.fleet).await? {
                    self.print_event(&message)?;
                }
            }
            NextAction::Kill(instance) => {
                let at = clock::now();
                self.fleet.kill_sidecar(instance).await?;
                self.killed[instance] = Some(at);
                if let Some(plan) = &mut self.plan {
                    plan.killed(instance, at);
                }
                let name = NAMES[instance];
                self.print_event(&format!("killed the sidecar of {name}, the leader of the store"))?;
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
                let is_victim_down = self.killed[VICTIM].is_some();
                self.scheduled.retain(|(_, action)| {
                    *action == ScheduledAction::End || (is_victim_down && *action == ScheduledAction::Restore)
                });
                self.killed[instance] = Some(clock::now());
                let name = NAMES[instance];
                self.faults.begin(instance, "is dead", clock::now());
                self.shows_leader = true;
                let file =
                    introduction::quoted(&self.fleet.settings.workspace.path.join(format!("{name}.yaml")));
                self.print_event(&format!("{name} was killed; restart: outrigger run --config {file}"))
            }
        }
    }

    async fn act(&mut self, act: ScheduledAction) -> Result<(), DemoError> {
        match act {
            ScheduledAction::Kill => {
                self.killed[VICTIM] = Some(clock::now());
                self.fleet.kill().await?;
                self.faults.begin(VICTIM, "is dead", clock::now());
                self.print_event(&format!("killed {}, application and sidecar, with SIGKILL", NAMES[VICTIM]))
            }
            ScheduledAction::Restore => {
                let moved = self.fleet.restore().await?;
                let address = self.fleet.instances[VICTIM].ports.inbound;
                self.killed[VICTIM] = None;
                self.faults.end(VICTIM, clock::now());
                self.servers.send_replace(self.fleet.servers());
                let suffix =
                    if moved { format!(", now at {address}: its port was taken") } else { String::new() };
                self.print_event(&format!("restarted {}{suffix}", NAMES[VICTIM]))
            }
            ScheduledAction::Fail => {
                let description = "responds to every request with 503, but passes its health check";
                self.change_behaviour(FAILING, AppBehaviour::Failing, description).await
            }
            ScheduledAction::Recover => {
                self.change_behaviour(FAILING, AppBehaviour::Healthy, "has recovered").await
            }
            ScheduledAction::Slow => {
                let description = format!("delays every response by {} ms", SLOW_DELAY.as_millis());
                self.change_behaviour(SLOW, AppBehaviour::Slow, &description).await
            }
            ScheduledAction::RecoverFromSlow => {
                self.change_behaviour(SLOW, AppBehaviour::Healthy, "responds quickly again").await
            }
            ScheduledAction::End => Ok(()),
        }
    }

    async fn change_behaviour(
        &mut self,
        instance: usize,
        to: AppBehaviour,
        description: &str,
    ) -> Result<(), DemoError> {
        self.fleet.set_behaviour(instance, to).await?;
        match to {
            AppBehaviour::Healthy | AppBehaviour::SingleWorker => self.faults.end(instance, clock::now()),
            AppBehaviour::Failing => self.faults.begin(instance, "fails", clock::now()),
            AppBehaviour::Slow => self.faults.begin(instance, "is slow", clock::now()),
        }
        self.print_event(&format!("{} {description}", NAMES[instance]))
    }

    fn count(&mut self, sample: Sample) -> Result<(), DemoError> {
        let instance = match &sample.outcome {
            Ok(name) => NAMES.iter().position(|known| known == name),
            Err(_) => None,
        };
        if instance == Some(SPARE) && self.total.responses(SPARE) == 0 {
            self.print_event(&format!("{} handled its first request", NAMES[SPARE]))?;
        }
        if self.plan.as_mut().is_some_and(|plan| plan.count(&sample, instance)) {
            self.total.count_error();
            self.second.count_error();
            return Ok(());
        }
        self.faults.count(&sample, instance);
        let Sample { sender, latency, outcome, .. } = sample;
        self.total.count(sender, instance, latency);
        self.second.count(sender, instance, latency);
        if instance.is_none() && self.total.failures <= MAX_PRINTED_FAILURES {
            let reason = outcome.map_or_else(
                |failure| failure.reason,
                |name| format!("response from an unknown instance: {name}"),
            );
            self.print_event(&format!("FAILED: {reason}"))?;
        }
        Ok(())
    }

    fn update(&mut self, update: &MeshObservation) -> Result<(), DemoError> {
        let Some(rotation) = &mut self.rotation else {
            self.rotation.insert(Rotation::default()).observe(update);
            return Ok(());
        };
        for (node, event) in rotation.observe(update) {
            let instance = NAMES.iter().position(|name| *name == node);
            if let Some(instance) = instance.filter(|_| event == MemberEvent::Joined)
                && self.killed[instance].take().is_some()
            {
                self.faults.end(instance, clock::now());
            }
            let killed = instance.and_then(|instance| self.killed[instance]);
            let since_killed = killed.map(|at| clock::now().since(at));
            if self.is_verbose || instance.is_some_and(|instance| self.faults.select(instance, &event)) {
                self.print_event(&report::turn(&node, &event, since_killed))?;
            }
        }
        Ok(())
    }

    fn on_store_state(&mut self, state: StoreState) -> Result<(), DemoError> {
        for event in state.events_since(&self.store) {
            let is_shown = match event {
                StoreEvent::Bootstrapped(_) => false,
                StoreEvent::LeaderElected(_) | StoreEvent::Leaderless => self.shows_leader,
                // A scenario reports its own change of the route.
                StoreEvent::Route(..) => self.plan.is_none(),
                StoreEvent::Canary(_) => true,
            };
            if !is_shown && !self.is_verbose {
                continue;
            }
            let since_started = clock::now().since(self.fleet.started);
            let leader = state.leader_index().and_then(|instance| self.fleet.sidecar(instance));
            let pid = leader.filter(|_| self.plan.is_none()).map(|sidecar| sidecar.pid);
            self.print_event(&report::store_event(&event, since_started, pid))?;
        }
        self.store = state;
        Ok(())
    }

    fn report_second(&mut self) -> Result<(), DemoError> {
        let line = report::second_line(
            self.elapsed(),
            &self.second,
            self.total.failures,
            self.store.leader.as_ref().map(|leader| &*leader.node),
        );
        self.second = Tally::new(CARTS.len(), NAMES.len());
        Ok(writeln!(self.out, "{line}")?)
    }

    fn print_event(&mut self, description: &str) -> Result<(), DemoError> {
        let line = report::event_line(self.elapsed(), description);
        Ok(writeln!(self.out, "{line}")?)
    }

    fn elapsed(&self) -> Duration {
        clock::now().since(self.started)
    }
}

fn ticks(started: Instant, period: Duration) -> tokio::time::Interval {
    let mut ticks = interval_at(started + period, period);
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
