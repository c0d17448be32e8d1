//! `outrigger tap`: prints requests as they end, and connections as they open and end.

use std::{num::NonZero, time::Duration};

use super::{
    LOCAL_ONLY, connections, get_as_operator, outcome, query, stream, terminal_size, unanswered_lines,
};
use outrigger_api::mesh::{RequestHop, RequestList};
use outrigger_console::{
    admin::{QueryArgs, printable},
    columns::cell,
    failure::Failure,
    output::{Output, note, note_text},
};
use outrigger_diagnostics::observe::{format_millis, parse_status};
use outrigger_journal::LEASE;
use outrigger_rt::clock;
use outrigger_types::counted;

/// Show requests and TCP connections as they happen, without headers, bodies and queries
#[derive(clap::Args, Debug)]
#[command(
    after_help = "A request has a line for each sidecar that it passes; with `-o json`, each line is a JSON object. To\n\
                  see the requests of other sidecars, you need the operator token."
)]
pub(crate) struct TapArgs {
    /// Only calls from this service
    #[arg(long, value_name = "SERVICE")]
    from: Option<String>,
    /// Only calls to this service
    #[arg(long, value_name = "SERVICE")]
    to: Option<String>,
    /// Only at this member
    #[arg(long)]
    node: Option<String>,
    /// Only requests seen by the called sidecar (inbound) or by the calling sidecar (outbound)
    #[arg(long, value_parser = ["inbound", "outbound"])]
    direction: Option<String>,
    /// Only this route
    #[arg(long)]
    route: Option<String>,
    /// Only this method; `TCP` selects connections
    #[arg(long)]
    method: Option<String>,
    /// Only paths that begin like this
    #[arg(long, value_name = "PREFIX")]
    path: Option<String>,
    /// Only this status, such as 503 or 5xx
    #[arg(long, value_parser = |text: &str| parse_status(text).map(|_| text.to_owned()).ok_or("expected a status such as 503 or 5xx"))]
    status: Option<String>,
    /// Only requests that failed, were rejected or were cancelled
    #[arg(long)]
    failed: bool,
    /// Only requests that took at least this long
    #[arg(long, value_name = "DURATION")]
    slower: Option<humantime::Duration>,
    /// Show the latest failed and slow requests instead, and exit
    #[arg(long)]
    recent: bool,
    /// Exit after this many lines
    #[arg(long, value_name = "NUMBER")]
    max: Option<NonZero<usize>>,
    #[command(flatten)]
    query: QueryArgs,
}

/// Prints requests until it is stopped.
///
/// # Errors
/// The sidecar does not answer.
pub(crate) fn tap(args: &TapArgs) -> Result<(), Failure> {
    let path = format!("/v1/mesh/{}?{}", if args.recent { "requests" } else { "tap" }, filter(args));
    let (admin, mut list) = get_as_operator(&args.query.admin, &path, |list: &RequestList| list.local_only)?;
    if list.local_only {
        note(format!("note: {LOCAL_ONLY}"));
    }
    let (mut left, mut missing) = (args.max.map_or(usize::MAX, NonZero::get), String::new());
    if args.recent {
        list.items.drain(..list.items.len().saturating_sub(left));
    }
    if list.items.is_empty() {
        note(if args.recent {
            "no failed or slow request matches"
        } else {
            "waiting for requests; Ctrl-C ends"
        });
    }
    loop {
        let (received, missing_now) = (clock::now(), unanswered_lines(&list.unanswered));
        if missing_now != missing {
            note_text(&missing_now);
            missing = missing_now;
        }
        stream(&list.items.iter().take(left).map(|hop| line(hop, args.query.output)).collect::<String>())?;
        left = left.saturating_sub(list.items.len());
        if list.skipped > 0 && left > 0 {
            note(format!("{} left out; narrow the filter", counted(list.skipped, "request")));
        }
        let Some(session) = list.session.filter(|_| left > 0) else { return Ok(()) };
        std::thread::sleep(INTERVAL);
        if clock::now().since(received) >= LEASE {
            note("requests are missing here, because the output was not read");
        }
        list = admin.get(&format!("{path}{}", query(&[("session", Some(&session))])))?;
    }
}

fn filter(args: &TapArgs) -> String {
    query(&[
        ("from", args.from.as_deref()),
        ("to", args.to.as_deref()),
        ("node", args.node.as_deref()),
        ("direction", args.direction.as_deref()),
        ("route", args.route.as_deref()),
        ("method", args.method.as_deref()),
        ("path", args.path.as_deref()),
        ("status", args.status.as_deref()),
        ("failed", args.failed.then_some("true")),
        ("slower", args.slower.map(|time| time.to_string()).as_deref()),
    ])
}

fn line(hop: &RequestHop, output: Output) -> String {
    if output == Output::Json {
        return serde_json::to_string(hop).unwrap_or_default() + "\n";
    }
    let RequestHop { node, from, method, .. } = hop;
    let path = hop.connection.as_ref().map_or_else(|| hop.path.clone(), connections::describe);
    let time = hop.at.split_once('T').map_or("", |(_, time)| time);
    // A name or an address says more than `passthrough` does.
    let address = hop.attempts.last().map(|attempt| &attempt.endpoint);
    let outside =
        Some(&hop.host).filter(|host| !host.is_empty()).or(address).filter(|_| hop.to == "passthrough");
    let to = hop.attempts.last().and_then(|attempt| attempt.node.as_ref());
    let to = to.or(outside).unwrap_or(&hop.to);
    let call = if hop.direction == "inbound" {
        format!("{} ← {from}", super::with_version(node, hop.version.as_ref()))
    } else {
        let version = hop.attempts.last().and_then(|attempt| attempt.version.as_ref());
        format!("{node} → {}", super::with_version(&cell(to), version))
    };
    let queued =
        if hop.queue_ms > 0.0 { format!(" (queued {})", format_millis(hop.queue_ms)) } else { String::new() };
    let duration = format_millis(hop.duration_ms);
    let text = format!("{time} {call:<18} {duration:>6} {} {method} {path}{queued}", outcome(hop));
    let (text, id) = (printable(&text), printable(&hop.request_id));
    // The ID stays in one piece, to be copied.
    let fits = terminal_size().is_none_or(|(_, columns)| text.chars().count() + 2 + id.len() <= columns);
    format!("{text}{}{id}\n", if fits { "  " } else { "\n              " })
}

const INTERVAL: Duration = Duration::from_secs(1);
