//! The command line: the list of all commands, and a file or folder for each. `change` has the commands for shared
//! configuration, and `observe` those for the whole mesh. The larger tools are crates beside this one.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

pub mod backup;
mod ca;
mod cert;
mod change;
mod check;
mod check_shared;
mod check_upgrade;
mod demo;
mod describe;
mod drain;
mod explain;
mod help;
pub mod idempotency;
mod keyring;
mod kv;
mod members;
mod observe;
mod operators;
mod raft;
pub mod recovery;
mod run;
mod status;
mod status_streams;
mod stdout;
mod token;

use std::process::ExitCode;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use self::change::{apply, canary, intentions, policies, ratelimits, rollout, routes, state};
use outrigger_console::{
    exit,
    failure::Failure,
    output::{note, note_text},
};
use outrigger_identity::{self as identity};
use outrigger_iptables as iptables;

/// A service mesh sidecar without a control plane
#[derive(Debug, Parser)]
#[command(name = "outrigger", version, max_term_width = 100)]
struct Cli {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Create a mesh, with this machine as its first server
    Init(outrigger_join::InitArgs),
    /// Print the command with which another machine joins the mesh
    Invite(outrigger_join::InviteArgs),
    /// Join a mesh with a token from `outrigger invite`
    Join(outrigger_join::JoinArgs),
    /// Run the sidecar
    Run(run::RunArgs),
    /// Validate a configuration file
    #[command(alias = "validate")]
    Check(check::CheckArgs),
    /// Show the status of a running sidecar
    Status(status::StatusArgs),
    /// Show rates, failures and latencies of the whole mesh, live
    Top(observe::TopArgs),
    /// Show requests as they happen
    Tap(observe::TapArgs),
    /// Send callers to other instances, before the application stops
    Drain(drain::DrainArgs),
    /// Show what happened to a request, or what would happen to one
    Explain(explain::ExplainArgs),
    /// List the members of the mesh, or remove a machine
    Members(members::MembersArgs),
    /// Manage the servers of the store; back it up and restore it
    #[command(subcommand)]
    Raft(raft::RaftCommand),
    /// List and rotate the keys that encrypt gossip
    #[command(subcommand)]
    Keyring(keyring::KeyringCommand),
    /// Read and write the replicated store
    #[command(subcommand)]
    Kv(kv::KvCommand),
    /// List and change the shared routes, which choose the service for a request
    #[command(subcommand)]
    Routes(routes::RoutesCommand),
    /// List and change the rules about who may call a service
    #[command(subcommand)]
    Intentions(intentions::IntentionsCommand),
    /// List and change the timeouts, retries, balancing and protection of calls to a service
    #[command(subcommand)]
    Policies(policies::PoliciesCommand),
    /// List and change the rate limits that all sidecars share
    #[command(subcommand)]
    Ratelimits(ratelimits::RateLimitsCommand),
    /// Apply shared configuration from files in one transaction
    Apply(apply::ApplyArgs),
    /// Shift requests to a new version step by step, and roll back if it fails
    #[command(subcommand)]
    Canary(canary::CanaryCommand),
    /// Manage changes that are rolled out to a few sidecars first
    #[command(subcommand)]
    Rollout(rollout::RolloutCommand),
    /// Show and revert changes to shared configuration
    #[command(subcommand)]
    State(state::StateCommand),
    /// Show what happened to a request with an `Idempotency-Key`, or let it run again
    #[command(subcommand)]
    Idempotency(idempotency::IdempotencyCommand),
    /// Redirect the connections of an unmodified application through the sidecar
    #[command(subcommand)]
    Iptables(iptables::IptablesCommand),
    /// Add the sidecar to the workloads in Kubernetes manifests
    Inject(outrigger_inject::InjectArgs),
    /// Manage the certificate authority (CA) of the mesh
    #[command(subcommand)]
    Ca(ca::CaCommand),
    /// Show certificates, or renew the certificate of a sidecar
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// List, add and end the operators; log in to the dashboard
    #[command(subcommand)]
    Operators(operators::OperatorsCommand),
    /// Create an operator's token, and show its public key
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Print the script that completes commands in a shell
    Completions(describe::CompletionsArgs),
    /// Write a man page for each command
    Man(describe::ManArgs),
    /// Print the JSON Schema of the configuration file, for editors
    Schema,
    /// Run a demo mesh with real processes on this machine
    Demo(demo::DemoArgs),
    /// Run the application of the demo
    #[command(hide = true)]
    DemoApp(demo::DemoAppArgs),
}

/// Parses the command line and runs the command. Usage errors exit with 2.
pub fn main() -> ExitCode {
    outrigger_console::columns::fit_terminal();
    #[cfg(feature = "planted-bugs")]
    match outrigger_store::planted::plant() {
        Ok(warning) => note(warning),
        Err(error) => return Failure::failed(error).report(),
    }
    let verb = match parse() {
        Ok(cli) => cli.verb,
        // With this flag, 2 means that there are differences; usage errors must not exit with 2.
        Err(error) if error.use_stderr() && std::env::args_os().any(|word| word == "--detailed-exitcode") => {
            note_text(&error.to_string());
            return ExitCode::from(exit::FAILED);
        }
        // It repeats arguments, which must not reach the terminal as they are.
        Err(error) if error.use_stderr() => {
            note_text(&error.to_string());
            return ExitCode::from(exit::USAGE);
        }
        Err(error) => error.exit(),
    };
    // These commands log the warnings themselves.
    let has_log = matches!(verb, Verb::Run(_) | Verb::Demo(_) | Verb::DemoApp(_));
    let code = run_verb(verb).map_or_else(|failure| failure.report(), |()| ExitCode::SUCCESS);
    if !has_log {
        identity::exposed_secrets().iter().for_each(|warning| note(format!("warning: {warning}")));
    }
    code
}

fn parse() -> Result<Cli, clap::Error> {
    let mut matches = help::grouped(Cli::command()).try_get_matches()?;
    Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut Cli::command()))
}

fn run_verb(verb: Verb) -> Result<(), Failure> {
    match verb {
        Verb::Init(args) => outrigger_join::init(&args),
        Verb::Invite(args) => outrigger_join::invite(&args),
        Verb::Join(args) => outrigger_join::join(&args),
        Verb::Run(args) => run::run(&args),
        Verb::Check(args) => check::check(&args),
        Verb::Status(args) => status::status(&args),
        Verb::Top(args) => observe::top(&args),
        Verb::Tap(args) => observe::tap(&args),
        Verb::Drain(args) => drain::drain(&args),
        Verb::Explain(args) => explain::explain(&args),
        Verb::Members(args) => members::members(&args),
        Verb::Raft(args) => raft::raft(&args),
        Verb::Keyring(args) => keyring::keyring(&args),
        Verb::Kv(args) => kv::kv(&args),
        Verb::Routes(args) => routes::routes(&args),
        Verb::Intentions(args) => intentions::intentions(&args),
        Verb::Policies(args) => policies::policies(&args),
        Verb::Ratelimits(args) => ratelimits::rate_limits(&args),
        Verb::Apply(args) => apply::apply(&args),
        Verb::Canary(args) => canary::canary(&args),
        Verb::Rollout(args) => rollout::rollout(&args),
        Verb::State(args) => state::state(&args),
        Verb::Idempotency(args) => idempotency::run(&args),
        Verb::Iptables(args) => iptables::iptables(&args),
        Verb::Inject(args) => outrigger_inject::inject(&args),
        Verb::Ca(args) => ca::ca(&args),
        Verb::Cert(args) => cert::cert(&args),
        Verb::Operators(args) => operators::operators(&args),
        Verb::Token(args) => token::token(&args),
        Verb::Completions(args) => describe::completions(&args, &Cli::command()),
        Verb::Man(args) => describe::man(&args, Cli::command()),
        Verb::Schema => describe::schema(),
        Verb::Demo(args) => demo::demo(&args),
        Verb::DemoApp(args) => demo::application(args),
    }
}
