//! `outrigger status`: shows the status of a running sidecar.

use std::time::Duration;

use serde_json::Value;

use outrigger_console::{
    admin::{AdminArgs, printable},
    columns::{elements, format_columns, or_dash, text_cell},
    exit,
    failure::{Failure, ensure},
    output::Output,
};

/// Show the status of a running sidecar: problems, since when, and how to fix them
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: 0 no problems, 1 cannot read the token, 2 usage error, 4 cannot reach the sidecar, 6\n\
                  access denied, 9 an error or a warning is reported (with --fail: only if the sidecar is not\n\
                  ready)."
)]
pub(super) struct StatusArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// For probes: exit with 9 if the sidecar is not ready and with 0 if it is, regardless of other problems
    #[arg(long)]
    fail: bool,
    /// Print nothing
    #[arg(short, long)]
    quiet: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

/// Prints the status.
pub(super) fn status(args: &StatusArgs) -> Result<(), Failure> {
    let quiet = |failure: Failure| if args.quiet { Failure::silent(failure.code) } else { failure };
    let status = args.admin.get("/v1/status").map_err(|error| quiet(error.into()))?;
    if !args.quiet {
        args.output.print(&status, text);
    }
    let is_healthy = if args.fail { status["state"] == "ready" } else { !has_problems(&status) };
    ensure(is_healthy, exit::UNHEALTHY)
}

/// Returns whether there is an error or a warning.
fn has_problems(status: &Value) -> bool {
    elements(&status["conditions"]).iter().any(|one| one["severity"] != "note")
}

/// Answers the three most important questions.
fn answers(status: &Value) -> String {
    let questions = [
        ("can the application be called?", "inbound"),
        ("can it call its services?", "outbound"),
        ("is the shared state safe?", "shared"),
    ];
    let answer = |(question, name): (&str, &str)| {
        let answer = match status["answers"][name].as_str()? {
            "no" => "NO",
            "partly" => "partly",
            answer => answer,
        };
        Some(format!("{question:<31} {answer}\n"))
    };
    questions.into_iter().filter_map(answer).collect()
}

/// Formats each problem with its start and a remedy.
fn format_problems(status: &Value) -> String {
    let line = |text: &str| text.lines().map(printable).collect::<Vec<_>>().join("\n         ");
    let format_problem = |one: &Value| {
        let field = |key: &str| one[key].as_str().unwrap_or_default();
        format!(
            "\n{:<8} {}\n         since {} ({})\n         -> {}\n",
            field("severity").to_uppercase(),
            line(field("text")),
            field("since"),
            field("name"),
            line(field("remedy")),
        )
    };
    elements(&status["conditions"]).iter().map(format_problem).collect()
}

/// Lists the services that the application may call, as seen by this sidecar.
fn services(status: &Value) -> String {
    let calls = elements(&status["calls"]);
    if calls.is_empty() {
        return String::new();
    }
    let row = |call: &Value| {
        let latency = call["median_ms"].as_f64().map(|millis| format!("{millis:.0} ms"));
        [
            printable(call["service"].as_str().unwrap_or_default()),
            format!("{} of {}", call["usable"], call["endpoints"]),
            or_dash(latency),
            format!("{} of {}", call["failed"], call["attempts"]),
        ]
    };
    let table = format_columns(["SERVICE", "USABLE", "LATENCY", "FAILED LATELY"], calls.iter().map(row));
    match status["services"].as_u64().unwrap_or_default().saturating_sub(calls.len() as u64) {
        0 => format!("\n{table}"),
        more => format!("\n{table}... and {more} more: GET /v1/services\n"),
    }
}

/// Counts by state: `3 healthy, 1 open`. The first state is named even if there are none.
fn format_counts(counts: &Value, first: &str, others: &[&str]) -> String {
    let mut text = format!("{} {first}", counts[first]);
    for state in others.iter().filter(|state| counts[**state].as_u64().is_some_and(|count| count > 0)) {
        text.push_str(&format!(", {} {}", counts[*state], state.replace('_', "-")));
    }
    text
}

/// Formats the identity with the remaining lifetime of its certificate: `spiffe://mesh/service/web (expires in 17h)`.
fn identity(identity: &Value) -> String {
    let Some(id) = identity["spiffe_id"].as_str() else {
        return "none (mTLS is disabled)".to_owned();
    };
    let left = match identity["remaining_seconds"].as_u64().unwrap_or_default() {
        0 => "EXPIRED".to_owned(),
        seconds => format!("expires in {}", format_age(seconds)),
    };
    format!("{id} ({left})")
}

/// Summarizes the store: `3 voters, led by shop-1`.
fn store(store: &Value) -> String {
    let voters = elements(&store["voters"]).len();
    match (store["role"].as_str(), store["leader"].as_str()) {
        (Some("watcher"), _) => "on other sidecars".to_owned(),
        (Some("searching"), _) => "not found yet".to_owned(),
        (_, Some(leader)) if store["has_quorum"] != false => format!("{voters} voters, led by {leader}"),
        _ => format!("{voters} voters, no leader"),
    }
}

/// Summarizes the quorum keyspaces: `120 values, 30 removals, 12 of 256 MiB`; `None` if they are empty.
fn keyspaces(usage: &Value) -> Option<String> {
    let number = |key: &str| usage[key].as_u64();
    let (values, removals) = (number("values")?, number("removals")?);
    let (bytes, capacity) = (number("bytes")?, number("room_bytes")?);
    let text = format!("{values} values, {removals} removals, {} of {} MiB", bytes >> 20, capacity >> 20);
    (values + removals > 0).then_some(text)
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
    humantime::format_duration(Duration::from_secs(seconds / unit * unit)).to_string()
}

fn text(status: &Value) -> String {
    if status["state"] == "waiting" {
        return format_waiting(status);
    }
    let config = &status["config"];
    let reload = match &config["last_reload"] {
        Value::Null => "none since startup".to_owned(),
        last if last["successful"] == true => {
            format!("{} at {}", text_cell(&last["trigger"]), text_cell(&last["at"]))
        }
        last => format!("REJECTED at {} ({})", text_cell(&last["at"]), text_cell(&last["trigger"])),
    };
    let mut lines = vec![
        ("state", text_cell(&status["state"])),
        ("service", text_cell(&status["service"])),
        ("identity", identity(&status["identity"])),
        ("version", text_cell(&status["version"])),
        ("started", text_cell(&status["started_at"])),
        ("inbound", text_cell(&status["listeners"]["inbound"])),
        ("outbound", text_cell(&status["listeners"]["outbound"])),
        ("routes", status["routes"].to_string()),
        (
            "endpoints",
            format_counts(&status["endpoints"], "healthy", &["unhealthy", "ejected", "open", "half_open"]),
        ),
    ];
    if status["members"].is_object() {
        lines.push(("members", format_counts(&status["members"], "alive", &["suspect", "dead"])));
    }
    if status["store"].is_object() {
        lines.push(("store", store(&status["store"])));
    }
    if let Some(summary) = keyspaces(&status["keyspaces"]) {
        lines.push(("keyspaces", summary));
    }
    lines.extend([
        ("config", format!("{} (generation {})", text_cell(&config["hash"]), config["generation"])),
        ("last reload", reload),
    ]);
    format!("{}{}\n{}\n{}", answers(status), format_problems(status), table(&lines), services(status))
}

/// Formats the status of a sidecar that is still waiting for its certificate.
fn format_waiting(status: &Value) -> String {
    let known = table(&[
        ("state", text_cell(&status["state"])),
        ("reason", text_cell(&status["reason"])),
        ("service", text_cell(&status["service"])),
        ("version", text_cell(&status["version"])),
        ("started", text_cell(&status["started_at"])),
        ("config", text_cell(&status["config"]["hash"])),
    ]);
    known + "\n"
}

fn table(lines: &[(&str, String)]) -> String {
    let lines: Vec<String> = lines.iter().map(|(name, value)| format!("{name:<12} {value}")).collect();
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_identity_is_shown_with_its_remaining_lifetime() {
        let mut body = json!({ "spiffe_id": "spiffe://m/service/web", "remaining_seconds": 62_345 });
        assert_eq!(identity(&body), "spiffe://m/service/web (expires in 17h)");
        body["remaining_seconds"] = 0.into();
        assert_eq!(identity(&body), "spiffe://m/service/web (EXPIRED)");
        assert_eq!(identity(&Value::Null), "none (mTLS is disabled)");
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
        let output = text(&status);
        let expected = "can the application be called?  yes\n\
                        can it call its services?       partly\n\
                        is the shared state safe?       NO\n\
                        \n\
                        ERROR    the store has NO QUORUM\n";
        assert!(output.starts_with(expected), "{output}");
        assert!(output.contains(
            "\n         since 2026-01-01T00:00:00Z (store-no-quorum)\n         -> start the others\n"
        ));
        assert!(!output.contains('\u{1b}'), "{output}");
        assert!(has_problems(&status));
    }

    #[test]
    fn a_note_does_not_count_as_a_problem() {
        assert!(!has_problems(&json!({ "conditions": [{ "severity": "note" }] })));
        assert!(
            !has_problems(&json!({ "state": "ready" })),
            "a status without `conditions` (older sidecar) has no problems"
        );
    }

    #[test]
    fn services_are_shown_with_usable_endpoints_latency_and_failures() {
        let call = json!({
            "service": "api", "endpoints": 3, "usable": 2, "median_ms": 11.6, "attempts": 100, "failed": 4,
        });
        let output = services(&json!({ "services": 5, "calls": [call] }));
        let expected =
            "\nSERVICE  USABLE  LATENCY  FAILED LATELY\napi      2 of 3  12 ms    4 of 100\n... and 4 more";
        assert!(output.starts_with(expected), "{output}");
    }

    #[test]
    fn a_waiting_sidecar_shows_the_reason_and_omits_unknown_fields() {
        let output = text(&json!({ "state": "waiting", "reason": "no token", "service": "web" }));
        assert!(
            output.starts_with("state        waiting\nreason       no token\nservice      web\n"),
            "{output}"
        );
        assert!(!output.contains("identity") && !output.contains("null"), "{output}");
    }

    #[test]
    fn members_are_counted_where_there_is_a_mesh() {
        let counts = json!({ "alive": 5, "suspect": 0, "dead": 2, "left": 1, "isolated": false });
        assert_eq!(format_counts(&counts, "alive", &["suspect", "dead"]), "5 alive, 2 dead");
        assert!(text(&json!({ "members": counts })).contains("\nmembers      5 alive, 2 dead\n"));
        assert!(!text(&json!({ "members": null })).contains("members"));
    }

    #[test]
    fn keyspace_usage_is_shown_only_when_keyspaces_have_data() {
        let mut usage =
            json!({ "values": 5, "removals": 900_000, "bytes": 150 << 20, "room_bytes": 256 << 20 });
        let output = text(&json!({ "keyspaces": usage }));
        assert!(output.contains("\nkeyspaces    5 values, 900000 removals, 150 of 256 MiB\n"), "{output}");
        (usage["values"], usage["removals"]) = (0.into(), 0.into());
        assert!(!text(&json!({ "keyspaces": usage })).contains("keyspaces"));
        assert!(!text(&json!({ "keyspaces": null })).contains("keyspaces"));
    }

    #[test]
    fn a_duration_is_shown_in_its_largest_unit() {
        for (seconds, expected) in
            [(59, "59s"), (61, "1m"), (7_199, "1h"), (86_400, "1day"), (200_000, "2days")]
        {
            assert_eq!(format_age(seconds), expected);
        }
    }
}
