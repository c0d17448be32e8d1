//! `outrigger operators`: lists, adds and ends operators, and prints a login for the dashboard.

use std::time::Duration;

use outrigger_api::{
    Received, rfc3339,
    sidecar::{NewOperator, OperatorChange, OperatorList, OperatorReport},
};
use outrigger_console::{
    admin::{AdminArgs, QueryArgs, printable},
    columns::format_columns,
    exit,
    failure::{Failure, context},
    layout::Layout,
    output::{note, print_text},
};
use outrigger_identity::random_bytes;
use outrigger_rt::clock;
use outrigger_types::{
    OperatorKey, counted,
    operator::{INITIAL_OPERATOR, OperatorRole, SignedRequest},
};

/// List, add and end the operators; log in to the dashboard
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Each operator creates a token with `outrigger token new`, and hands over only its public key. The\n\
                  token that `init` creates is that of the operator `initial`. Adding and ending need the token of an\n\
                  admin. On a server, root can add an operator without one.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 4 cannot reach the sidecar, 5 no such operator,\n\
                  6 access denied, 7 refused, 8 the change stays, but a sidecar that may run does not enforce it.\n\n\
                  Examples:\n  \
                  outrigger operators add ada ed25519:d75a98… --role admin --ttl 1y\n  \
                  outrigger operators end ada\n  \
                  outrigger operators login"
)]
pub(super) enum OperatorsCommand {
    /// List the operators that the sidecar knows
    Ls(QueryArgs),
    /// Add an operator
    Add(AddArgs),
    /// End an operator on all sidecars, for good
    End(EndArgs),
    /// Print a login for the dashboard of the sidecar, which only reads and is valid for an hour
    Login(AdminArgs),
}

#[derive(clap::Args, Debug)]
pub(super) struct AddArgs {
    #[command(flatten)]
    asked: QueryArgs,
    /// Name of the operator, as the history will show it
    name: String,
    /// Public key of the operator's token, from `outrigger token new`
    #[arg(value_name = "KEY")]
    key: String,
    /// An admin changes the mesh. A reader only reads, also the requests of all services
    #[arg(long, default_value = "reader", value_parser = OperatorRole::ALL.map(OperatorRole::as_str))]
    role: String,
    /// Time after which the operator expires. Default: never
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
}

#[derive(clap::Args, Debug)]
pub(super) struct EndArgs {
    #[command(flatten)]
    asked: QueryArgs,
    /// Name of the operator, as in `outrigger operators ls`
    name: String,
}

/// Runs the command.
pub(super) fn operators(command: &OperatorsCommand) -> Result<(), Failure> {
    match command {
        OperatorsCommand::Ls(args) => args.show(PATH, format_list),
        OperatorsCommand::Add(args) => send(
            &args.asked,
            &OperatorChange::Add(new_operator(args)?),
            &format!("added `{}` as {}", args.name, args.role),
        ),
        OperatorsCommand::End(EndArgs { asked, name }) => {
            send(asked, &OperatorChange::End(name.clone()), &format!("ended `{name}`"))
        }
        OperatorsCommand::Login(admin) => login(admin),
    }
}

fn new_operator(args: &AddArgs) -> Result<NewOperator, Failure> {
    // Not by clap, whose message would show a token that was given by mistake.
    let key: OperatorKey = args.key.parse().map_err(|error| {
        Failure::new(exit::USAGE, format!("KEY is not a public key: {error}"))
            .with_hint("`outrigger token show` prints it; the token itself stays with its owner")
    })?;
    let mut new = NewOperator {
        name: args.name.clone(),
        role: args.role.clone(),
        key: key.to_string(),
        expires_at: args.ttl.map(|ttl| rfc3339(clock::wall() + ttl)),
        root_signature: None,
    };
    if args.asked.admin.is_local() {
        let signature = outrigger_join::sign_as_root(&Layout::find(None), &new.signed_bytes());
        new.root_signature = signature.map(|signature| outrigger_admin::base64::encode(&signature));
    }
    Ok(new)
}

fn send(asked: &QueryArgs, change: &OperatorChange, done: &str) -> Result<(), Failure> {
    let body = serde_json::to_string(change).map_err(context("cannot encode the request"))?;
    let report: Received<OperatorReport> =
        asked.admin.with_extra_timeout(SURVEY_TIME).send("POST", PATH, body)?;
    asked.output.print(&report, |report| format_report(report, done));
    if report.failed.is_empty() {
        return Ok(());
    }
    let nodes: Vec<&str> = report.failed.iter().map(|one| &*one.node).collect();
    Err(Failure::new(exit::TIMED_OUT, printable(&format!("not enforced by {}", nodes.join(", ")))).with_hint(
        "the change stays, and a sidecar of this release follows it when it meets a member that knows it; repeat the command to check",
    ))
}

fn login(admin: &AdminArgs) -> Result<(), Failure> {
    let (defaults, mut last_error) = (admin.with_default_tokens(), None);
    for admin in if defaults.is_empty() { std::slice::from_ref(admin) } else { &defaults } {
        let list = match admin.get::<OperatorList>(PATH) {
            Ok(list) => list,
            Err(error) => {
                last_error = Some(error.into());
                continue;
            }
        };
        let Some((name, token)) = list.own.zip(admin.token()?) else { continue };
        let secret = random_bytes().map_err(context("cannot create a login"))?;
        let Some(login) = SignedRequest::sign_login(&token, &list.service, &secret, clock::wall_ms()) else {
            continue;
        };
        note(printable(&format!(
            "for one hour, this shows the dashboard as `{name}`; open it, or paste it into the page:"
        )));
        print_text(&format!("{}/ui#login={login}\n", admin.browser_address()));
        return Ok(());
    }
    Err(last_error.unwrap_or_else(|| {
        Failure::new(exit::DENIED, "a login needs the token of an operator")
            .with_hint("pass it with --token-file; `outrigger operators ls` lists the operators")
    }))
}

fn parse_ttl(text: &str) -> Result<Duration, String> {
    let ttl = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if ttl <= MAX_TTL {
        Ok(ttl)
    } else {
        Err("at most 100 years; without --ttl, the operator never expires".to_owned())
    }
}

fn format_list(list: &OperatorList) -> String {
    let rows = list.items.iter().map(|item| {
        let until = item.ended_at.as_deref().or(item.expires_at.as_deref()).unwrap_or("-");
        let key: String = item.key.chars().take(SHOWN_KEY).collect();
        [&*item.name, &item.role, &item.state, until, &key].map(printable)
    });
    format_columns(["NAME", "ROLE", "STATE", "UNTIL", "KEY"], rows)
}

fn format_report(report: &OperatorReport, done: &str) -> String {
    let mut lines = vec![format!("{done}; enforced by {}", counted(report.done.len(), "sidecar"))];
    lines.extend(report.failed.iter().map(|one| format!("  {}: {}", one.node, one.reason)));
    if !report.missed.is_empty() {
        lines.push(format!("last seen stopped, and informed when they return: {}", report.missed.join(", ")));
    }
    if !report.older.is_empty() {
        let names = report.older.join(", ");
        lines.push(format!(
            "of release 0.5 or earlier, and still accepting the token of `{INITIAL_OPERATOR}`: {names}"
        ));
    }
    lines.iter().map(|line| printable(line) + "\n").collect()
}

const PATH: &str = "/v1/operators";
/// The server waits for the record at its start, for its spread, and for two rounds of answers.
const SURVEY_TIME: Duration = Duration::from_secs(20);
const MAX_TTL: Duration = Duration::from_secs(100 * 366 * 24 * 3600);
/// `ed25519:` and eight digits.
const SHOWN_KEY: usize = 16;
