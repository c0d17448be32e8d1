//! `outrigger demo`, and the hidden `outrigger demo-app` that it starts.

use std::{io, net::SocketAddr, time::Duration};

use http::HeaderValue;

use outrigger_console::{
    exit,
    failure::{Failure, ensure},
};
use outrigger_demo::{self as demo, ApplicationParams, DemoParams, DemoResult, Scenario};

/// Run a demo mesh with real processes on this machine
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Starts instances of a small application, each behind its own sidecar, and two client sidecars.\n\
                  The sidecars find each other by gossip, and three of them bootstrap a store. The demo sends a\n\
                  steady load and counts failed requests. It uses free ports on loopback and leaves nothing behind.\n\n\
                  Scenarios:\n  \
                  failures  kill and restart one instance, let one return errors, and slow one down\n  \
                  store     shift a tenth of the traffic to a second version with `outrigger routes put`, then kill\n            \
                  the leader of the store, twice; prints a verdict after about 30 seconds\n  \
                  canary    try a change that one sidecar rejects, promote a second version step by step while the\n            \
                  leader of the store is killed, and roll back a version that fails; prints a verdict\n            \
                  within a minute\n\n\
                  Prints the commands to do the same by hand: list members, add an instance, shift traffic, kill\n\
                  the leader.\n\n\
                  Signals: SIGINT and SIGTERM end the demo; the summary is printed.\n\n\
                  Exit codes: 0 no request failed and the scenario succeeded, 1 requests or the scenario failed, or\n\
                  the demo could not continue, 2 usage error."
)]
pub(super) struct DemoArgs {
    /// Scenario to run
    #[arg(long, value_enum, default_value_t = ScenarioArg::Failures)]
    scenario: ScenarioArg,
    /// Run time in seconds, at least 5. Default: until Ctrl-C. With `store` and `canary`: timeout
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(5..=86_400))]
    seconds: Option<u32>,
    /// Keep the configurations and logs of the processes; always kept after a failure
    #[arg(long)]
    keep_logs: bool,
}

/// Scenario on the command line.
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum ScenarioArg {
    Failures,
    Store,
    Canary,
}

/// Run the application of the demo
#[derive(clap::Args, Debug)]
pub(super) struct DemoAppArgs {
    /// Address to listen on; port 0 selects a free port
    #[arg(long, default_value = "127.0.0.1:0")]
    listen: SocketAddr,
    /// Name of this instance
    #[arg(long, default_value = "app")]
    name: HeaderValue,
}

/// Runs the demo.
pub(super) fn demo(args: &DemoArgs) -> Result<(), Failure> {
    let params = DemoParams {
        scenario: match args.scenario {
            ScenarioArg::Failures => Scenario::Failures,
            ScenarioArg::Store => Scenario::Store,
            ScenarioArg::Canary => Scenario::Canary,
        },
        length: args.seconds.map(|seconds| Duration::from_secs(seconds.into())),
        keep_logs: args.keep_logs,
    };
    let verdict = demo::demo(&params, &mut io::stdout()).map_err(Failure::failed)?;
    ensure(verdict == DemoResult::Clean, exit::FAILED)
}

/// Runs the application until its standard input is closed.
pub(super) fn application(args: DemoAppArgs) -> Result<(), Failure> {
    let params = ApplicationParams { listen: args.listen, name: args.name };
    demo::application(params, &mut io::stdout()).map_err(Failure::failed)
}
