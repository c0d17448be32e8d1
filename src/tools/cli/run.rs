//! `outrigger run`: runs the sidecar.

use std::{error::Error as _, ffi::OsString, path::PathBuf};

use outrigger_app::{self as app, RunError, RunParams};
use outrigger_config::SETTINGS_VARIABLE;
use outrigger_console::{
    exit,
    failure::{Failure, ensure},
};

/// Run the sidecar
#[derive(clap::Args, Debug)]
#[command(
    after_help = "The variable OUTRIGGER_SETTINGS holds YAML that is merged over the configuration file.\n\n\
                        Signals: SIGHUP reloads the configuration, SIGUSR1 reopens the access log, SIGTERM and SIGINT\n\
                        drain connections and exit; a second SIGTERM or SIGINT exits immediately.\n\n\
                        Exit codes: 0 clean shutdown, 1 startup failed, 2 usage error, 3 invalid configuration; with a\n\
                        COMMAND, its exit code."
)]
pub(super) struct RunArgs {
    /// Configuration file. Default: /etc/outrigger/outrigger.yaml. If the file does not exist and OUTRIGGER_INIT=true or
    /// OUTRIGGER_JOIN is set, the command first runs `init` or `join`; their --help lists further variables
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// The --dir of `init` or `join`. Default: the variable OUTRIGGER_DIR
    #[arg(long, value_name = "DIR", conflicts_with = "config")]
    dir: Option<PathBuf>,
    /// Number of data-plane threads; overrides the configuration. Default: one per core
    #[arg(long, value_name = "N", env = "OUTRIGGER_WORKERS", value_parser = clap::value_parser!(u16).range(1..=256))]
    workers: Option<u16>,
    /// Log level, such as `debug` or `info,outrigger::proxy=debug`; overrides the configuration
    #[arg(long, value_name = "LEVEL")]
    log_level: Option<String>,
    /// For a pod without privileges: first wait until the agent of its node has applied the rules with these options of
    /// `outrigger iptables apply`. Injection sets it
    #[arg(long, value_name = "OPTIONS", require_equals = true, allow_hyphen_values = true)]
    ask_node: Option<String>,
    /// Run no sidecar, but keep the application of this pod from starting before its rules after a reboot. Injection sets it in a hook
    #[arg(long, conflicts_with = "ask_node")]
    hold_pod: bool,
    /// Command that starts the application. The sidecar runs it after joining the mesh, and stops it after the drain
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Runs the sidecar until a signal arrives.
pub(super) fn run(args: &RunArgs) -> Result<(), Failure> {
    if args.hold_pod {
        outrigger_join::hold_pod();
        return Ok(());
    }
    if let Some(options) = &args.ask_node {
        outrigger_join::wait_for_capture(args.dir.as_deref(), options)?;
    }
    let params = RunParams {
        config: args
            .config
            .clone()
            .map_or_else(|| outrigger_join::configuration_file(args.dir.as_deref()), Ok)?,
        workers: args.workers.map(usize::from),
        log_level: args.log_level.clone(),
    };
    let code = app::run_with_command(&params, &args.command).map_err(|error| {
        if let RunError::Invalid(findings) = &error {
            let has_settings = findings.contains(SETTINGS_VARIABLE);
            let settings = if has_settings { format!(" with {SETTINGS_VARIABLE}") } else { String::new() };
            let text = format!(
                "{findings}\nerror: {}{settings} is invalid; the sidecar was not started",
                params.config.display()
            );
            return Failure { code: exit::INVALID, text };
        }
        let mut text = error.to_string();
        let mut cause = error.source();
        while let Some(source) = cause {
            let more = source.to_string();
            if !text.ends_with(&more) {
                text = format!("{text}: {more}");
            }
            cause = source.source();
        }
        let hint = matches!(error, RunError::Unreadable { .. })
            .then_some("`outrigger init` or `outrigger join` writes the file; name another with --config FILE or --dir DIR");
        Failure::failed(text).with_hint(hint)
    })?;
    ensure(code == 0, code)
}
