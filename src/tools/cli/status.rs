//! `outrigger status`: shows the status of a running sidecar.

use std::{path::PathBuf, time::Duration};

use outrigger_api::{
    Received,
    sidecar::{
        CaptureStatus, CapturedPort, Condition, ConditionKey, ConnectionCounts, HealthReport, IdentityStatus,
        KeyspaceUsage, RunningStatus, ServiceCalls, Status, StoreSummary, WaitingStatus,
    },
};
use outrigger_console::{
    admin::{AdminArgs, AdminError, printable},
    columns::{cell, format_columns, optional_cell, or_dash},
    exit,
    failure::{Failure, ensure},
    output::Output,
};
use outrigger_types::{counted, short_duration};

/// Show the status of a running sidecar: problems, since when, and how to fix them
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: 0 no problems, 1 cannot use the token or FILE, 2 usage error, 4 cannot reach the sidecar, 6\n\
                  access denied, 9 an error or a warning is reported, or the sidecar waits for its certificate\n\
                  (with --fail: only if the sidecar is not ready; with --streams: if any is open)."
)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Ask all members of the mesh, and show causes before their effects
    #[arg(long, conflicts_with = "fail")]
    all: bool,
    /// Like --all, and write what the members have observed to this file, for a bug report. It has names and addresses, but no
    /// secrets
    #[arg(long, value_name = "FILE", conflicts_with = "fail")]
    save: Option<PathBuf>,
    /// Ask nobody, and make the diagnosis from a file of --save
    #[arg(long, value_name = "FILE", conflicts_with_all = ["fail", "save"])]
    replay: Option<PathBuf>,
    /// For probes: exit with 9 if the sidecar is not ready and with 0 if it is, regardless of other problems
    #[arg(long)]
    fail: bool,
    /// Only list the open TCP connections, WebSockets and tunnels, which a restart would cut. With the metrics address as --admin, this
    /// needs no token
    #[arg(long, conflicts_with_all = ["all", "save", "replay", "fail", "output"])]
    streams: bool,
    /// Print nothing. With --fail, asks only /readyz, which needs no token
    #[arg(short, long)]
    quiet: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// Prints the status.
pub(super) fn status(args: &StatusArgs) -> Result<(), Failure> {
    let quiet = |failure: Failure| if args.quiet { Failure::silent(failure.code) } else { failure };
    let output = (!args.quiet).then_some(args.output);
    if let Some(file) = &args.replay {
        return crate::observe::replay_status(file, output).map_err(quiet);
    }
    if args.all || args.save.is_some() {
        return crate::observe::status_all(&args.admin, args.save.as_deref(), output).map_err(quiet);
    }
    if args.streams {
        return crate::status_streams::status_streams(&args.admin, args.quiet).map_err(quiet);
    }
    if args.fail && args.quiet {
        return match args.admin.get::<HealthReport>("/readyz") {
            Ok(report) => ensure(report.ok, exit::UNHEALTHY),
            Err(AdminError::Rejected(503, _)) => Err(Failure::silent(exit::UNHEALTHY)),
            Err(error) => Err(quiet(error.into())),
        };
    }
    let status: Received<Status> = args.admin.get("/v1/status").map_err(|error| quiet(error.into()))?;
    if !args.quiet {
        args.output.print(&status, |status| text(status) + &other_version(status, &args.admin));
    }
    let is_healthy = match &status.document {
        Status::Waiting(_) => false,
        Status::Running(status) if args.fail => status.state == "ready",
        Status::Running(status) => !has_problems(status),
    };
    ensure(is_healthy, exit::UNHEALTHY)
}

/// Stands in for the condition `restart-due`, which a sidecar of release 0.5 does not have.
fn other_version(status: &Status, admin: &AdminArgs) -> String {
    const OWN: &str = env!("CARGO_PKG_VERSION");
    match status {
        Status::Running(status) if status.version.starts_with("0.5.") && admin.is_local() => format!(
            "\nThis program has version {OWN}. If it is the installed one, a restart is due; {}\n",
            printable(&ConnectionCounts::cut_by_restart(&status.connections))
        ),
        Status::Running(_) | Status::Waiting(_) => String::new(),
    }
}

/// Returns whether there is an error or a warning.
fn has_problems(status: &RunningStatus) -> bool {
    status.conditions.iter().any(|one| one.severity != "note")
}

/// Answers the three most important questions. An older sidecar has no answers.
fn answers(RunningStatus { answers, listeners, .. }: &RunningStatus) -> String {
    let is_plain_proxy =
        listeners.inbound.is_none() && (listeners.outbound.is_some() || !listeners.http.is_empty());
    let questions = [
        ("can the application be called?", if is_plain_proxy { "" } else { &*answers.inbound }),
        ("can it call its services?", &*answers.outbound),
        ("does the store work?", answers.shared.as_deref().unwrap_or_default()),
    ];
    let line = |(question, answer): (&str, &str)| match answer {
        "" => String::new(),
        "no" => format!("{question:<31} NO\n"),
        answer => format!("{question:<31} {answer}\n"),
    };
    questions.into_iter().map(line).collect()
}

/// Formats each cause with its start, its effects and a remedy.
fn format_problems(conditions: &[Condition]) -> String {
    let line = |text: &str| text.lines().map(printable).collect::<Vec<_>>().join("\n         ");
    let has_cause = |effect: &&Condition| conditions.iter().any(|cause| follows(effect, cause));
    let (mut effects, causes): (Vec<_>, Vec<_>) = conditions.iter().partition(has_cause);
    let mut text = String::new();
    for cause in causes {
        let Condition { severity, since, name, .. } = cause;
        text += &format!(
            "\n{:<8} {}\n         since {since} ({name})\n",
            severity.to_uppercase(),
            line(&cause.text)
        );
        let mut remedies = vec![&cause.remedy];
        for effect in effects.extract_if(.., |effect| follows(effect, cause)) {
            text += &format!("         therefore {} ({})\n", line(&effect.text), effect.name);
            // The store can be repaired even if the cause stays.
            if effect.concerns == ["shared"] {
                remedies.push(&effect.remedy);
            }
        }
        text.extend(remedies.iter().map(|remedy| format!("         -> {}\n", line(remedy))));
    }
    text
}

fn follows(effect: &Condition, cause: &Condition) -> bool {
    let is_it = |other: &ConditionKey| other.name == cause.name && other.subject == cause.subject;
    cause.follows_from.is_none() && effect.follows_from.as_ref().is_some_and(is_it)
}

/// Lists the services that the application may call, as seen by this sidecar.
fn services(status: &RunningStatus) -> String {
    if status.calls.is_empty() {
        return String::new();
    }
    let row = |call: &ServiceCalls| {
        let requests = &call.requests;
        // Older sidecars count only attempts.
        let (failed, total) = match requests.total {
            0 => (call.failed, call.attempts),
            total => (requests.failed.into(), total.into()),
        };
        [
            printable(&call.service),
            format!("{} of {}", call.usable, call.endpoints),
            or_dash(call.median_ms.map(|millis| format!("{millis:.0} ms"))),
            format!("{failed} of {total}"),
            requests.denied.to_string(),
            requests.limited.to_string(),
            requests.cancelled.to_string(),
            requests.stuck.to_string(),
        ]
    };
    let table = format_columns(
        ["SERVICE", "USABLE", "LATENCY", "FAILED", "DENIED", "RATE-LIMITED", "CANCELLED", "STUCK"],
        status.calls.iter().map(row),
    );
    match status.services.saturating_sub(status.calls.len()) {
        0 => format!("\n{table}"),
        more => format!("\n{table}... and {more} more: GET /v1/services\n"),
    }
}

/// Says when the rules were tested, and what became of a call.
fn capture_summary(CaptureStatus { tested_at, not_verified, outbound, .. }: &CaptureStatus) -> String {
    let tested = tested_at
        .iter()
        .map(|at| format!("tested at {}; calls to members: {}", cell(at), printable(outbound)));
    let gaps = not_verified.iter().map(|reason| format!("not verified: {}", printable(reason)));
    tested.chain(gaps).collect::<Vec<_>>().join("; ")
}

/// Lists what test connections have found at each captured port.
fn captured_ports(capture: &CaptureStatus) -> String {
    if capture.ports.is_empty() {
        return String::new();
    }
    let row = |one: &CapturedPort| [one.port.to_string(), printable(&one.outsiders), printable(&one.members)];
    format!("\n{}", format_columns(["PORT", "OUTSIDERS", "MEMBERS"], capture.ports.iter().map(row)))
}

/// Counts by state: `3 healthy, 1 open`. The first state is named even if there are none.
fn format_counts(counts: &[(usize, &str)]) -> String {
    let shown = counts.iter().enumerate().filter(|(at, (count, _))| *at == 0 || *count > 0);
    shown.map(|(_, (count, state))| format!("{count} {state}")).collect::<Vec<_>>().join(", ")
}

/// Formats the identity with the remaining lifetime of its certificate: `spiffe://mesh/service/web (expires in 17h)`.
fn identity(identity: Option<&IdentityStatus>) -> String {
    let Some(identity) = identity else {
        return "none (mTLS is disabled)".to_owned();
    };
    let left = match identity.remaining_seconds {
        0 => "EXPIRED".to_owned(),
        seconds => format!("expires in {}", format_age(seconds)),
    };
    format!("{} ({left})", identity.spiffe_id)
}

/// Summarizes the store: `3 voters, led by shop-1`.
fn store(store: &StoreSummary) -> String {
    let voters = counted(store.voters.len(), "voter");
    match (&*store.role, &store.leader) {
        ("watcher", _) => "on other sidecars".to_owned(),
        ("searching", _) => "not found yet".to_owned(),
        (_, Some(leader)) if store.has_quorum != Some(false) => format!("{voters}, led by {leader}"),
        _ => format!("{voters}, no leader"),
    }
}

/// Summarizes the quorum keyspaces: `120 values, 30 removals, 12 of 256 MiB`; `None` if they are empty.
fn keyspaces(usage: &KeyspaceUsage) -> Option<String> {
    let KeyspaceUsage { values, removals, bytes, room_bytes, .. } = *usage;
    let text = format!(
        "{}, {}, {} of {} MiB",
        counted(values, "value"),
        counted(removals, "removal"),
        bytes >> 20,
        room_bytes >> 20
    );
    (values > 0 || removals > 0).then_some(text)
}

/// Formats a duration in its largest unit, rounded down.
pub(super) fn format_age(seconds: u64) -> String {
    const MINUTE: u64 = 60;
    const HOUR: u64 = 60 * MINUTE;
    const DAY: u64 = 24 * HOUR;
    let unit = match seconds {
        0..MINUTE => 1,
        MINUTE..HOUR => MINUTE,
        HOUR..DAY => HOUR,
        _ => DAY,
    };
    short_duration(Duration::from_secs(seconds / unit * unit))
}

fn text(status: &Status) -> String {
    match status {
        Status::Waiting(status) => format_waiting(status),
        Status::Running(status) => format_running(status),
    }
}

fn format_running(status: &RunningStatus) -> String {
    let RunningStatus { config, listeners, endpoints, .. } = status;
    let reload = match &config.last_reload {
        None => "none since startup".to_owned(),
        Some(last) if last.successful => format!("{} at {}", cell(&last.trigger), cell(&last.at)),
        Some(last) => format!("REJECTED at {} ({})", cell(&last.at), cell(&last.trigger)),
    };
    let endpoints = [
        (endpoints.healthy, "healthy"),
        (endpoints.unhealthy, "unhealthy"),
        (endpoints.ejected, "ejected"),
        (endpoints.open, "open"),
        (endpoints.half_open, "half-open"),
    ];
    let mut lines = vec![
        ("state", cell(&status.state)),
        ("service", super::observe::with_version(&cell(&status.service), status.app_version.as_ref())),
        ("identity", identity(status.identity.as_ref())),
        ("version", cell(&status.version)),
        ("started", cell(&status.started_at)),
        ("inbound", optional_cell(listeners.inbound.as_deref())),
        ("outbound", optional_cell(listeners.outbound.as_deref())),
    ];
    lines.extend(
        listeners.http.iter().map(|(name, address)| ("listener", cell(format!("{address} ({name})")))),
    );
    lines.extend([("routes", status.routes.to_string()), ("endpoints", format_counts(&endpoints))]);
    if let Some(members) = &status.members {
        let counts = [(members.alive, "alive"), (members.suspect, "suspect"), (members.dead, "dead")];
        lines.push(("members", format_counts(&counts)));
    }
    if let Some(summary) = &status.store {
        lines.push(("store", store(summary)));
    }
    if let Some(summary) = status.keyspaces.as_ref().and_then(keyspaces) {
        lines.push(("keyspaces", summary));
    }
    lines.extend(status.capture.iter().map(|capture| ("capture", capture_summary(capture))));
    lines.extend([
        ("config", format!("{} (generation {})", cell(&config.hash), config.generation)),
        ("last reload", reload),
    ]);
    let problems = format_problems(&status.conditions);
    let connections = crate::observe::connection_table(&status.connections);
    let ports = status.capture.as_ref().map(captured_ports).unwrap_or_default();
    format!("{}{problems}\n{}\n{ports}{}{connections}", answers(status), table(&lines), services(status))
}

/// Formats the status of a sidecar that is still waiting for its certificate.
fn format_waiting(status: &WaitingStatus) -> String {
    let mut known = vec![
        ("state", "waiting".to_owned()),
        ("reason", cell(&status.reason)),
        ("service", cell(&status.service)),
        ("version", cell(&status.version)),
        ("started", cell(&status.started_at)),
        ("config", cell(&status.config.hash)),
    ];
    known.retain(|(_, value)| *value != cell(""));
    table(&known) + "\n"
}

fn table(lines: &[(&str, String)]) -> String {
    let lines: Vec<String> = lines.iter().map(|(name, value)| format!("{name:<12} {value}")).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse<T: serde::de::DeserializeOwned>(json: &Value) -> T {
        T::deserialize(json).unwrap()
    }

    #[test]
    fn an_identity_is_shown_with_its_remaining_lifetime() {
        let mut body = json!({ "spiffe_id": "spiffe://m/service/web", "remaining_seconds": 62_345 });
        assert_eq!(identity(Some(&parse(&body))), "spiffe://m/service/web (expires in 17h)");
        body["remaining_seconds"] = 0.into();
        assert_eq!(identity(Some(&parse(&body))), "spiffe://m/service/web (EXPIRED)");
        assert_eq!(identity(None), "none (mTLS is disabled)");
    }

    #[test]
    fn problems_are_printed_first_with_a_remedy() {
        let problem = json!({
            "name": "store-no-quorum", "severity": "error", "concerns": ["shared"], "subject": null,
            "text": "the store has NO QUORUM\nand \u{1b}[31mcolours", "remedy": "start the others",
            "since": "2026-01-01T00:00:00Z",
        });
        let status = json!({
            "state": "ready",
            "answers": { "inbound": "yes", "outbound": "partly", "shared": "no" },
            "conditions": [problem],
        });
        let output = text(&parse(&status));
        let expected = "can the application be called?  yes\n\
                        can it call its services?       partly\n\
                        does the store work?            NO\n\
                        \n\
                        ERROR    the store has NO QUORUM\n";
        assert!(output.starts_with(expected), "{output}");
        assert!(output.contains(
            "\n         since 2026-01-01T00:00:00Z (store-no-quorum)\n         -> start the others\n"
        ));
        assert!(!output.contains('\u{1b}'), "{output}");
        assert!(has_problems(&parse(&status)));
    }

    #[test]
    fn a_note_does_not_count_as_a_problem() {
        assert!(!has_problems(&parse(&json!({ "conditions": [{ "severity": "note" }] }))));
        assert!(
            !has_problems(&parse(&json!({ "state": "ready" }))),
            "a status without `conditions` (older sidecar) has no problems"
        );
    }

    #[test]
    fn services_are_shown_with_usable_endpoints_latency_and_failures() {
        let call = json!({
            "service": "api", "endpoints": 3, "usable": 2, "median_ms": 11.6, "attempts": 100, "failed": 4,
            "requests": { "total": 97, "failed": 1, "denied": 9, "cancelled": 2, "stuck": 18 },
        });
        let output = services(&parse(&json!({ "services": 5, "calls": [call] })));
        let expected = "\nSERVICE  USABLE  LATENCY  FAILED   DENIED  RATE-LIMITED  CANCELLED  STUCK\n\
             api      2 of 3  12 ms    1 of 97  9       0             2          18\n... and 4 more";
        assert!(output.starts_with(expected), "{output}");
    }

    #[test]
    fn a_waiting_sidecar_shows_the_reason_and_omits_unknown_fields() {
        let output = text(&parse(&json!({ "state": "waiting", "reason": "no token", "service": "web" })));
        assert!(
            output.starts_with("state        waiting\nreason       no token\nservice      web\n"),
            "{output}"
        );
        assert!(!output.contains("identity") && !output.contains("null"), "{output}");
    }

    #[test]
    fn members_are_counted_where_there_is_a_mesh() {
        let counts = json!({ "alive": 5, "suspect": 0, "dead": 2, "left": 1, "isolated": false });
        assert_eq!(format_counts(&[(5, "alive"), (0, "suspect"), (2, "dead")]), "5 alive, 2 dead");
        assert!(text(&parse(&json!({ "members": counts }))).contains("\nmembers      5 alive, 2 dead\n"));
        assert!(!text(&parse(&json!({ "members": null }))).contains("members"));
    }

    #[test]
    fn keyspace_usage_is_shown_only_when_keyspaces_have_data() {
        let mut usage =
            json!({ "values": 5, "removals": 900_000, "bytes": 150 << 20, "room_bytes": 256 << 20 });
        let output = text(&parse(&json!({ "keyspaces": usage })));
        assert!(output.contains("\nkeyspaces    5 values, 900000 removals, 150 of 256 MiB\n"), "{output}");
        (usage["values"], usage["removals"]) = (0.into(), 0.into());
        assert!(!text(&parse(&json!({ "keyspaces": usage }))).contains("keyspaces"));
        assert!(!text(&parse(&json!({ "keyspaces": null }))).contains("keyspaces"));
    }

    #[test]
    fn a_duration_is_shown_in_its_largest_unit() {
        for (seconds, expected) in [(59, "59s"), (61, "1m"), (7_199, "1h"), (86_400, "1d"), (200_000, "2d")] {
            assert_eq!(format_age(seconds), expected);
        }
    }
}
