//! `outrigger demo`, and the hidden `outrigger demo-app` that it starts.

use std::{
    io::{self, IsTerminal as _},
    net::SocketAddr,
    time::Duration,
};

use http::{HeaderValue, Uri};

use outrigger_console::{
    exit,
    failure::{Failure, ensure},
    output::note_text,
};
use outrigger_demo::{self as demo, ApplicationParams, DemoParams, DemoResult, NextService, Scenario};

/// Run a demo mesh with real processes on this machine
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Starts an edge and three services that call each other, web, cart and pay, with their sidecars.\n\
                  The sidecars find each other by gossip, and three of them bootstrap a store. The demo sends a\n\
                  steady load and counts failed requests. It uses free ports on loopback and leaves nothing behind.\n\n\
                  Scenarios:\n  \
                  failures  kill and restart one instance, let one return errors, and slow one down\n  \
                  store     shift a tenth of the traffic to a second version with `outrigger routes put`, then kill\n            \
                  the leader of the store, twice; prints a verdict after about 30 seconds\n  \
                  canary    try a change that one sidecar rejects, promote a second version step by step while the\n            \
                  leader of the store is killed, and roll back a version that fails; prints a verdict\n            \
                  within a minute\n  \
                  queue     send jobs from two callers to three instances with a single worker, first without a\n            \
                  limit and then with `concurrency.limit`; prints a verdict after about 30 seconds\n\n\
                  Prints the address of the dashboard, the file with the operator token, and commands to try.\n\n\
                  Signals: SIGINT and SIGTERM end the demo; the summary is printed.\n\n\
                  Exit codes: 0 no request failed and the scenario succeeded, 1 requests or the scenario failed, or\n\
                  the demo could not continue, 2 usage error."
)]
pub(super) struct DemoArgs {
    /// Scenario to run
    #[arg(long, value_enum, default_value_t = ScenarioArg::Failures)]
    scenario: ScenarioArg,
    /// Run time in seconds, at least 5. Default: until Ctrl-C. For all scenarios but `failures`, this is a timeout
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(5..=86_400))]
    seconds: Option<u32>,
    /// Keep the configurations and logs of the processes; always kept after a failure
    #[arg(long)]
    keep_logs: bool,
    /// Also print all processes, more commands to try, all events, and the figures of each second
    #[arg(short, long)]
    verbose: bool,
}

/// Scenario on the command line.
#[derive(clap::ValueEnum, Clone, Copy, Debug)]
enum ScenarioArg {
    Failures,
    Store,
    Canary,
    Queue,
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
    /// URL to call for each request
    #[arg(long, requires = "sidecar")]
    next: Option<Uri>,
    /// Outbound listener of the sidecar
    #[arg(long, requires = "next")]
    sidecar: Option<SocketAddr>,
}

/// Runs the demo.
pub(super) fn demo(args: &DemoArgs) -> Result<(), Failure> {
    let params = DemoParams {
        scenario: match args.scenario {
            ScenarioArg::Failures => Scenario::Failures,
            ScenarioArg::Store => Scenario::Store,
            ScenarioArg::Canary => Scenario::Canary,
            ScenarioArg::Queue => Scenario::Queue,
        },
        length: args.seconds.map(|seconds| Duration::from_secs(seconds.into())),
        keep_logs: args.keep_logs,
        verbose: args.verbose,
    };
    if io::stdout().is_terminal() {
        // The first line replaces it.
        note_text("starting the mesh ...\r");
    }
    let verdict = demo::demo(&params, &mut io::stdout()).map_err(Failure::failed)?;
    ensure(verdict == DemoResult::Clean, exit::FAILED)
}

/// Runs the application until its standard input is closed.
pub(super) fn application(args: DemoAppArgs) -> Result<(), Failure> {
    let next = args.next.zip(args.sidecar).map(|(url, sidecar)| NextService { url, sidecar });
    let params = ApplicationParams { listen: args.listen, name: args.name, next };
    demo::application(params, &mut io::stdout()).map_err(Failure::failed)
}
