//! `kv lease`: manages leases. The keys of a lease are removed when it expires.

use std::time::Duration;

use super::{json_line, parse_ttl, write_stdout};
use outrigger_api::{
    Document as _, Received,
    store::{Grant, Lease},
};
use outrigger_console::{
    admin::{AdminArgs, QueryArgs},
    columns::or_dash,
    failure::Failure,
    output::Output,
};
use outrigger_rt::clock;
use outrigger_types::counted;

#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "A lease that is not kept alive expires, and the keys that were put with it are removed.\n\n\
                  Examples:\n  \
                  lease=$(outrigger kv lease grant 30s)\n  \
                  outrigger kv put web/leader me --lease \"$lease\" --cas 0\n  \
                  outrigger kv lease keep-alive \"$lease\"\n  \
                  outrigger kv lease revoke \"$lease\""
)]
pub(crate) enum LeaseCommand {
    /// Grant a lease and print its ID
    Grant {
        #[command(flatten)]
        asked: QueryArgs,
        /// TTL of the lease, from 1s to 24h; a plain number is in seconds
        #[arg(value_parser = parse_ttl)]
        ttl: Duration,
    },
    /// Keep a lease alive until interrupted; exits with code 5 if it has expired
    KeepAlive(KeepAliveArgs),
    /// Revoke a lease and remove its keys
    Revoke {
        #[command(flatten)]
        asked: QueryArgs,
        /// ID of the lease
        lease: u64,
    },
}

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Renews the lease three times per TTL. While the sidecar or the quorum is unavailable, the command\n\
                  retries until the lease has certainly expired."
)]
pub(crate) struct KeepAliveArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Renew the lease once and exit
    #[arg(long)]
    once: bool,
    /// `text`, or `json` with one document per line
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
    /// ID of the lease
    lease: u64,
}

/// Runs the command.
pub(super) fn lease(command: &LeaseCommand) -> Result<(), Failure> {
    match command {
        LeaseCommand::Grant { asked, ttl } => {
            let ttl = humantime::format_duration(*ttl).to_string();
            let granted: Received<Lease> = asked.admin.send("POST", API_PATH, Grant { ttl }.to_json())?;
            print_line(asked.output, &granted, &granted.lease.to_string())
        }
        LeaseCommand::KeepAlive(args) => keep_alive(args),
        LeaseCommand::Revoke { asked, lease } => {
            let revoked: Received<Lease> = asked.admin.send("DELETE", &format!("{API_PATH}/{lease}"), "")?;
            print_line(asked.output, &revoked, &format!("{} removed", counted(or_dash(revoked.keys), "key")))
        }
    }
}

fn keep_alive(args: &KeepAliveArgs) -> Result<(), Failure> {
    let mut expires_at = None;
    loop {
        let sent_at = clock::now();
        let pause = match args.admin.send::<Received<Lease>>("PUT", &format!("{API_PATH}/{}", args.lease), "")
        {
            Ok(response) => {
                let ttl = response.ttl_seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
                let ttl = ttl.ok_or_else(|| Failure::failed("the response has no `ttl_seconds`"))?;
                let text = format!("lease {} renewed for {}", args.lease, humantime::format_duration(ttl));
                print_line(args.output, &response, &text)?;
                expires_at = Some(sent_at.after(ttl));
                ttl / 3
            }
            // The lease may still be valid, so retry.
            Err(error)
                if expires_at.is_some_and(|expires_at| clock::now() < expires_at) && error.is_retryable() =>
            {
                let _ = Failure::from(error).report();
                RETRY_DELAY
            }
            Err(error) => return Err(error.into()),
        };
        if args.once {
            return Ok(());
        }
        std::thread::sleep(pause);
    }
}

/// Prints a result on one line in both formats.
fn print_line(output: Output, document: &Received<Lease>, text: &str) -> Result<(), Failure> {
    match output {
        Output::Json => write_stdout(format!("{}\n", json_line(document)).as_bytes()),
        Output::Text => write_stdout(format!("{text}\n").as_bytes()),
    }
}

const API_PATH: &str = "/v1/kv/leases";
/// Pause before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(500);
