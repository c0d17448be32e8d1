//! `outrigger top`: a live table of who calls whom.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use clap::ValueEnum as _;

use super::{connections::format_bytes, query, stream, terminal_size, unanswered_lines};
use outrigger_api::{
    Received,
    mesh::{Traffic, TrafficRow},
};
use outrigger_console::{
    admin::QueryArgs,
    columns::{cell, format_columns, optional_cell, or_dash},
    failure::Failure,
    output::Output,
};
use outrigger_diagnostics::observe::format_millis;

/// Show rates, failures and latencies of the whole mesh, live
#[derive(clap::Args, Debug)]
#[command(after_help = "Without a terminal, and with `-o json`, it prints one table.")]
pub(crate) struct TopArgs {
    /// What a row stands for
    #[arg(long, value_enum, default_value_t)]
    by: Detail,
    /// Only calls from this service
    #[arg(long, value_name = "SERVICE")]
    from: Option<String>,
    /// Only calls to this service
    #[arg(long, value_name = "SERVICE")]
    to: Option<String>,
    /// Time between two tables, and before the first: 1s to 5s
    #[arg(long, default_value = "2s", value_parser = parse_interval)]
    interval: Duration,
    /// Print one table, and exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    query: QueryArgs,
}

/// What a row stands for.
#[derive(clap::ValueEnum, Clone, Copy, Debug, Default)]
enum Detail {
    /// One row for each caller and service
    #[default]
    Service,
    /// One row for each caller, service and route
    Route,
    /// One row for each caller, service and instance
    Instance,
}

/// Redraws the table until it is stopped.
///
/// # Errors
/// The sidecar does not answer at the start.
pub(crate) fn top(args: &TopArgs) -> Result<(), Failure> {
    let by = args.by.to_possible_value().unwrap_or_default();
    let parameters =
        query(&[("by", Some(by.get_name())), ("from", args.from.as_deref()), ("to", args.to.as_deref())]);
    let fetch = || args.query.admin.get::<Received<Traffic>>(&format!("/v1/mesh/traffic?{parameters}"));
    // The sidecars begin to count.
    fetch()?;
    if args.once || args.query.output == Output::Json || !io::stdout().is_terminal() {
        std::thread::sleep(args.interval);
        args.query.output.print(&fetch()?, |traffic| text(traffic, args.by));
        return Ok(());
    }
    let mut screen = "counting requests; Ctrl-C ends\n".to_owned();
    loop {
        stream(&draw(&screen, terminal_size().unwrap_or((24, 80))))?;
        std::thread::sleep(args.interval);
        // A restart of the sidecar does not end the view.
        screen = fetch().map_or_else(|error| Failure::from(error).text, |traffic| text(&traffic, args.by));
    }
}

fn parse_interval(text: &str) -> Result<Duration, &'static str> {
    let range = Duration::from_secs(1)..=Duration::from_secs(5);
    humantime::parse_duration(text)
        .ok()
        .filter(|interval| range.contains(interval))
        .ok_or("expected 1s to 5s")
}

/// Overwrites the screen from its top. It changes no mode of the terminal, so a signal leaves nothing to restore.
fn draw(text: &str, (rows, columns): (usize, usize)) -> String {
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    if lines.len() >= rows {
        let more = lines.drain(rows - 2..).count();
        lines.push(format!("… {more} more rows: use --from, --to or --once"));
    }
    let fit = |line: &String| match line
        .char_indices()
        .nth(columns - 2)
        .filter(|_| line.chars().count() >= columns)
    {
        Some((end, _)) => format!("{}…\x1b[K\n", &line[..end]),
        None => format!("{line}\x1b[K\n"),
    };
    format!("\x1b[H{}\x1b[J", lines.iter().map(fit).collect::<String>())
}

fn text(traffic: &Traffic, by: Detail) -> String {
    let (seconds, missing) =
        (traffic.window_seconds, waiting_line(traffic) + &unanswered_lines(&traffic.unanswered));
    if traffic.items.is_empty() {
        return format!("no requests in the last {seconds:.0}s\n{missing}");
    }
    // Failures first; otherwise by name, so that rows keep their place.
    let mut items: Vec<_> = traffic.items.iter().collect();
    items.sort_by_key(|row| row.failed == 0);
    let rows: Vec<_> = items.into_iter().flat_map(with_versions).collect();
    let (wide, narrow): (&[usize], &[usize]) = match by {
        Detail::Service => (&[0, 1, 4, 5, 6, 7, 8], &[0, 1, 4, 5, 7]),
        Detail::Route => (&[0, 1, 2, 4, 5, 6, 7, 8], &[0, 1, 2, 4, 5, 7]),
        Detail::Instance => (&[0, 1, 2, 3, 4, 5, 6, 7, 8], &[0, 2, 3, 4, 5, 7]),
    };
    let has_versions = traffic.items.iter().any(|row| row.version.is_some() || !row.versions.is_empty());
    let [wide, narrow] = [wide, narrow].map(|shown| {
        let (names, figures) = shown.split_at(shown.partition_point(|column| *column < RATE));
        [names, if has_versions { &[VERSION] } else { &[] }, figures].concat()
    });
    let (wide, narrow) = (&wide[..], &narrow[..]);
    let has_connections = traffic.items.iter().any(has_connections);
    let (bytes, open): (&[usize], &[usize]) = if has_connections { (&[9, 10, 11], &[9]) } else { (&[], &[]) };
    let has_waits = traffic.items.iter().any(|row| row.mean_queue_ms.is_some());
    let times: &[usize] = if has_waits { &[13, 14] } else { &[] };
    let table = columns(&[wide, times, bytes, &[12]].concat(), &rows);
    // In a narrow terminal, the reason of a failure matters more than median, padlock and bytes.
    let fits =
        terminal_size().is_none_or(|(_, width)| table.lines().all(|line| line.chars().count() < width));
    let table = if fits { table } else { columns(&[narrow, times, open, &[12]].concat(), &rows) };
    let what = if has_connections { "requests and connections" } else { "requests" };
    format!("{what} of the last {seconds:.0}s\n{missing}\n{table}")
}

/// What has not ended yet is in no row.
fn waiting_line(traffic: &Traffic) -> String {
    let queues = traffic.queues.iter().map(|queue| format!("{} for {}", queue.waiting, cell(&queue.service)));
    match queues.collect::<Vec<_>>().join(", ") {
        all if all.is_empty() => all,
        all => format!("waiting now: {all}\n"),
    }
}

fn has_connections(row: &TrafficRow) -> bool {
    row.tcp || row.open > 0
}

fn columns(shown: &[usize], rows: &[[String; 16]]) -> String {
    // Columns without any text at the end of a line take no room.
    let at = |column: usize| shown.get(column).copied();
    let heading: [&str; 16] = std::array::from_fn(|column| at(column).map_or("", |at| HEADING[at]));
    let row = |row: &[String; 16]| {
        std::array::from_fn(|column| at(column).map_or_else(String::new, |at| row[at].clone()))
    };
    format_columns(heading, rows.iter().map(row))
}

/// The line of `row`, and below it those of its versions.
fn with_versions(row: &TrafficRow) -> Vec<[String; 16]> {
    let mut lines: Vec<_> = [row].into_iter().chain(&row.versions).map(cells).collect();
    if !row.versions.is_empty() {
        "(all)".clone_into(&mut lines[0][VERSION]);
    }
    lines
}

fn cells(row: &TrafficRow) -> [String; 16] {
    // Rounded down: 100 % means all.
    let success =
        (row.requests.saturating_sub(row.failed) as f64 * 1000.0 / row.requests.max(1) as f64).floor() / 10.0;
    let port = row.port.map(|port| format!(":{port}")).unwrap_or_default();
    let of_connections = |text: String| or_dash(has_connections(row).then_some(text));
    [
        cell(&row.from),
        cell(&row.to) + &port + if row.tcp { " (TCP)" } else { "" },
        optional_cell(row.route.as_ref()),
        optional_cell(row.instance.as_ref()),
        format!("{:.1}/s", row.rate),
        or_dash((row.requests > 0).then(|| format!("{success} %"))),
        or_dash(row.p50_ms.map(format_millis)),
        or_dash(row.p99_ms.map(format_millis)),
        if row.mtls { "yes" } else { "no" }.to_owned(),
        of_connections(row.open.to_string()),
        of_connections(format_bytes(row.bytes_in_per_second) + "/s"),
        of_connections(format_bytes(row.bytes_out_per_second) + "/s"),
        optional_cell(row.reason.as_ref()),
        or_dash(row.mean_queue_ms.map(format_millis)),
        or_dash(row.mean_work_ms.map(format_millis)),
        optional_cell(row.version.as_ref()),
    ]
}

const HEADING: [&str; 16] = [
    "CALLER",
    "SERVICE",
    "ROUTE",
    "INSTANCE",
    "RATE",
    "SUCCESS",
    "P50",
    "P99",
    "MTLS",
    "OPEN",
    "UP",
    "DOWN",
    "TOP FAILURE",
    "QUEUE",
    "WORK",
    "VERSION",
];
/// Places in `HEADING`.
const RATE: usize = 4;
const VERSION: usize = 15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_failure_comes_first_and_is_not_rounded_away() {
        let row = |to: &str, failed| TrafficRow {
            to: to.to_owned(),
            requests: 100_000,
            failed,
            ..TrafficRow::default()
        };
        let output = text(
            &Traffic { items: vec![row("a", 0), row("b\u{1b}[2J", 1)], ..Traffic::default() },
            Detail::Service,
        );
        let lines: Vec<_> = output.lines().skip(3).collect();
        assert!(
            lines[0].contains("b [2J") && lines[0].contains("99.9 %") && lines[1].contains("100 %"),
            "{output}"
        );
    }

    #[test]
    fn waiting_and_working_get_columns_only_if_a_request_has_waited() {
        let row = TrafficRow { mean_work_ms: Some(200.0), ..TrafficRow::default() };
        let mut traffic = Traffic { items: vec![row], ..Traffic::default() };
        assert!(!text(&traffic, Detail::Service).contains("WORK"));
        traffic.items[0].mean_queue_ms = Some(900.0);
        traffic.queues.push(outrigger_api::mesh::ServiceQueue { service: "pay".to_owned(), waiting: 7 });
        let output = text(&traffic, Detail::Service).split_whitespace().collect::<Vec<_>>().join(" ");
        for part in ["waiting now: 7 for pay", "QUEUE WORK TOP FAILURE", "900ms 200ms"] {
            assert!(output.contains(part), "{output}");
        }
    }

    #[test]
    fn versions_stand_below_their_sum() {
        let row = |version: Option<&str>, rate| TrafficRow {
            to: "pay".to_owned(),
            version: version.map(str::to_owned),
            rate,
            ..TrafficRow::default()
        };
        let table = |row| text(&Traffic { items: vec![row], ..Traffic::default() }, Detail::Service);
        assert!(!table(row(None, 1.0)).contains("VERSION"));
        let output =
            table(TrafficRow { versions: vec![row(None, 1.0), row(Some("v2"), 2.0)], ..row(None, 3.0) });
        let lines =
            output.lines().skip(2).map(|line| line.split_whitespace().skip(1).take(3).collect::<Vec<_>>());
        let lines: Vec<_> = lines.map(|words| words.join(" ")).collect();
        assert_eq!(lines, ["SERVICE VERSION RATE", "pay (all) 3.0/s", "pay - 1.0/s", "pay v2 2.0/s"]);
    }

    #[test]
    fn what_does_not_fit_the_screen_is_marked() {
        let screen = draw("äbcdefghijklmnopqrstuvwxyz\n2\n3\n4\n5\n", (4, 16)).replace("\x1b[K", "");
        assert_eq!(screen, "\x1b[Häbcdefghijklmn…\n2\n… 3 more rows:…\n\x1b[J");
    }
}
