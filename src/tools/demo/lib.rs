//! `outrigger demo`: the features of a mesh on one machine, with real processes. A load runs through an edge and the
//! services `web`, `cart` and `pay`, with mutual TLS. The sidecars discover each other by gossip, and three of them are
//! servers of a store. One instance of `pay` is killed and restarted, one fails for a while, one is slow for a while,
//! and no request may fail. Other scenarios shift a tenth of the traffic to another version while the store loses most
//! of its servers, run a canary for a good and a bad version, or give single workers one queue.
//!
//! The processes run this binary. `fleet` owns them, `load` sends requests, `tally` counts, `rotation` and `store`
//! query the sidecars for members, endpoints and the leader, `plan` has the scenarios with steps (`store_scenario` for
//! the store, `rollout` for the canaries, `one_queue` for the limit), and `runner` runs all of it.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod application;
mod client;
mod commands;
mod faults;
mod fleet;
mod introduction;
mod load;
mod one_queue;
mod plan;
mod process;
mod release;
mod report;
mod rollout;
mod rotation;
mod runner;
mod schedule;
mod sidecar;
mod stages;
mod store;
mod store_scenario;
mod tally;
mod workspace;

use std::{
    io::{self, Write},
    path::PathBuf,
    process::ExitStatus,
    time::Duration,
};

use futures_util::future::select_all;
use tokio::signal::unix::{Signal, SignalKind, signal};

use self::{fleet::Fleet, runner::DemoRunner, schedule::Schedule, workspace::Workspace};

pub use self::{
    application::{ApplicationParams, NextService, application},
    process::isolate,
};

/// Options of the command line.
#[derive(Clone, Debug)]
pub struct DemoParams {
    /// The scenario.
    pub scenario: Scenario,
    /// Length of the demo, at least five seconds; `None` runs until a signal. All scenarios but
    /// [`Scenario::Failures`] end by themselves, and fail if they take longer.
    pub length: Option<Duration>,
    /// Keeps configurations and logs.
    pub keep_logs: bool,
    /// Also prints all processes, more commands, all events, and the figures of each second.
    pub verbose: bool,
}

/// Failures that the demo causes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// An instance is killed and restarted, one fails, one is slow.
    Failures,
    /// The store shifts a tenth of the traffic, and then loses its leader and most of its servers.
    Store,
    /// A change that one sidecar rejects has no effect, a canary is promoted although the store loses its leader, and a
    /// bad canary is rolled back.
    Canary,
    /// Jobs wait at instances with a single worker, until a limit gives them one queue.
    Queue,
}

/// Result of the demo.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DemoResult {
    /// No request failed, or the demo was stopped before the first one.
    Clean,
    /// Number of failed requests.
    Failed(u64),
    /// Another expectation was not met; the output describes it.
    ExpectationFailed,
}

/// Why the demo was aborted. All its processes are stopped; their logs are kept.
#[derive(Debug, thiserror::Error)]
pub enum DemoError {
    /// The directory for configurations and logs cannot be used.
    #[error("cannot use the temporary directory: {0}")]
    Workspace(#[source] io::Error),
    /// The system refused an operation.
    #[error("cannot start {what}: {source}")]
    Start {
        /// The operation.
        what: String,
        /// The cause.
        source: io::Error,
    },
    /// A process exited unexpectedly.
    #[error("{what} exited unexpectedly ({status}); end of its log {}:\n{tail}", .log.display())]
    Died {
        /// The process.
        what: String,
        /// Its exit status.
        status: ExitStatus,
        /// Path of its log.
        log: PathBuf,
        /// Last lines of its log.
        tail: String,
    },
    /// A process is running but not ready.
    #[error("{what} is not ready after {after:?}; see its log {}", .log.display())]
    NotReady {
        /// The process.
        what: String,
        /// Time since its start.
        after: Duration,
        /// Path of its log.
        log: PathBuf,
    },
    /// A process cannot be killed.
    #[error("cannot kill a child process: {0}")]
    Kill(#[source] io::Error),
    /// The output cannot be written.
    #[error("cannot write the output: {0}")]
    Output(#[from] io::Error),
}

impl DemoError {
    /// Whether a sidecar failed because a port was taken.
    fn is_port_clash(&self) -> bool {
        // The kernel's message for EADDRINUSE, which the sidecar includes in its error.
        matches!(self, Self::Died { tail, .. } if tail.contains("ddress already in use"))
    }
}

/// Runs the demo and writes its output to `out`. Returns at its end, after SIGINT, SIGTERM, SIGHUP or SIGQUIT, or after
/// an error. All its processes are stopped by then.
///
/// # Errors
/// See [`DemoError`].
pub fn demo(params: &DemoParams, out: &mut dyn Write) -> Result<DemoResult, DemoError> {
    let start_error = |source| DemoError::Start { what: "the demo".to_owned(), source };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(start_error)?;
    runtime.block_on(async {
        let mut signals = StopSignals::listen().map_err(start_error)?;
        let mut workspace = Workspace::create().map_err(DemoError::Workspace)?;
        let outcome = Box::pin(run_scenario(params, &mut signals, &workspace, out)).await;
        if params.keep_logs || !matches!(outcome, Ok(DemoResult::Clean) | Err(DemoError::Output(_))) {
            workspace.keep = true;
        }
        if workspace.keep {
            writeln!(out, "configurations and logs are kept in {}", workspace.path.display())?;
        }
        outcome
    })
}

async fn run_scenario(
    params: &DemoParams,
    signals: &mut StopSignals,
    workspace: &Workspace,
    out: &mut dyn Write,
) -> Result<DemoResult, DemoError> {
    let schedule = Schedule::new(params.scenario, params.length);
    let fleet = tokio::select! {
        fleet = Box::pin(Fleet::start(workspace, &schedule)) => fleet?,
        () = signals.recv() => {
            writeln!(out, "stopped before all processes had started")?;
            return Ok(DemoResult::Clean);
        }
    };
    DemoRunner::new(fleet, &schedule, params, out).run(signals).await
}

/// Signals that stop the demo.
struct StopSignals(Vec<Signal>);

impl StopSignals {
    fn listen() -> io::Result<Self> {
        // The child processes have their own process groups, so signals from a closing terminal do not reach them.
        let kinds =
            [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup(), SignalKind::quit()];
        kinds.into_iter().map(signal).collect::<io::Result<_>>().map(Self)
    }

    /// Waits for the first signal. Cancel-safe.
    async fn recv(&mut self) {
        select_all(self.0.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
    }
}
