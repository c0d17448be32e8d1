//! `outrigger members`: lists the mesh members as seen by one sidecar.

mod remove;

use std::{
    io::{IsTerminal as _, Write as _},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::status::format_age;
use outrigger_api::{
    Document, Received,
    sidecar::{MemberList, MeshMember},
};
use outrigger_console::{
    admin::{AdminArgs, AdminError, printable},
    columns::{cell, format_columns, optional_cell, or_dash, state_cell, words},
    failure::Failure,
    output::print_text,
};
use outrigger_membership::MemberState;
use outrigger_types::VERSION_TAG;

/// List the members of the mesh, or remove a machine
#[derive(clap::Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Exit codes: 0 success, 1 cannot read the token, 2 usage error, 4 cannot reach the sidecar, 5 the\n\
                  sidecar is not in a mesh, 6 access denied.\n\n\
                  Examples:\n  \
                  outrigger members\n  \
                  outrigger members --status suspect,dead -o wide\n  \
                  outrigger members --watch\n  \
                  outrigger members remove web-3"
)]
pub(super) struct MembersArgs {
    #[command(subcommand)]
    command: Option<MembersCommand>,
    #[command(flatten)]
    admin: AdminArgs,
    /// Show only members in these states: alive, suspect, dead, left, or draining (a subset of alive)
    #[arg(long, value_name = "STATE,...", value_delimiter = ',', value_parser = parse_filter)]
    status: Vec<MemberFilter>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = ListFormat::Text)]
    output: ListFormat,
    /// Refresh the list every second until interrupted; with `-o json` prints one line each time
    #[arg(long)]
    watch: bool,
}

#[derive(clap::Subcommand, Debug)]
enum MembersCommand {
    /// Remove a machine from the mesh, whether it is dead or still runs
    Remove(remove::RemoveArgs),
}

/// Output format.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
enum ListFormat {
    /// Human-readable text
    Text,
    /// Human-readable, with more columns
    Wide,
    /// One JSON document
    Json,
}

/// Filter for members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum MemberFilter {
    State(MemberState),
    Draining,
}

/// A [`MemberList`] that keeps the JSON of each member, so that a filtered list still has the fields of a newer sidecar.
#[derive(Serialize, Deserialize)]
struct ReceivedList {
    #[serde(default)]
    items: Vec<Received<MeshMember>>,
    /// All other fields.
    #[serde(flatten)]
    head: Received<MemberList>,
}

impl Document for ReceivedList {
    // `head` has the kind.
    const KIND: Option<&'static str> = None;
}

/// State of a member that is alive and does not accept new requests.
const DRAINING: &str = "draining";

fn parse_filter(text: &str) -> Result<MemberFilter, String> {
    if text == DRAINING {
        return Ok(MemberFilter::Draining);
    }
    let found = MemberState::ALL.into_iter().find(|state| state.as_str() == text);
    found.map(MemberFilter::State).ok_or_else(|| {
        let states = MemberState::ALL.map(MemberState::as_str);
        format!("expected one of {}, {DRAINING}", states.join(", "))
    })
}

/// Returns whether the member is alive and shutting down.
fn is_draining(item: &MeshMember) -> bool {
    item.draining == Some(true) && item.state == MemberState::Alive.as_str()
}

/// Why no request reaches a member that still answers probes, which need no certificate.
fn certificate_problem(item: &MeshMember) -> Option<&str> {
    item.certificate_problem.as_deref().filter(|_| item.state == MemberState::Alive.as_str())
}

/// Prints the members, once or repeatedly.
pub(super) fn members(args: &MembersArgs) -> Result<(), Failure> {
    if let Some(MembersCommand::Remove(args)) = &args.command {
        return remove::remove(args);
    }
    if args.watch {
        return watch(args);
    }
    let list = args.list()?;
    print_text(&if args.output == ListFormat::Json {
        format!("{:#}\n", list.to_json())
    } else {
        text(&list, args.output)
    });
    Ok(())
}

/// Prints the members until interrupted, or until standard output is closed.
fn watch(args: &MembersArgs) -> Result<(), Failure> {
    let mut stdout = std::io::stdout();
    let is_terminal = stdout.is_terminal() && args.output != ListFormat::Json;
    let mut has_succeeded = false;
    loop {
        let output = match args.list() {
            Ok(list) if args.output == ListFormat::Json => format!("{}\n", list.to_json()),
            Ok(list) => text(&list, args.output),
            // After a first success, an error probably means that the sidecar is restarting. Without one, it is a usage
            // problem.
            Err(error) if !has_succeeded => return Err(error.into()),
            Err(error) if is_terminal => format!("error: {error}\n"),
            Err(error) => {
                let _ = Failure::from(error).report();
                String::new()
            }
        };
        has_succeeded = true;
        let begin = if is_terminal { CLEAR_SCREEN } else { "" };
        write!(stdout, "{begin}{output}").and_then(|()| stdout.flush()).map_err(Failure::stdout_closed)?;
        std::thread::sleep(REFRESH_INTERVAL);
    }
}

impl MembersArgs {
    /// Gets the members that match the filter.
    fn list(&self) -> Result<ReceivedList, AdminError> {
        let mut list: ReceivedList = self.admin.get("/v1/members")?;
        list.items.retain(|item| matches_filters(item, &self.status));
        Ok(list)
    }
}

fn matches_filters(item: &MeshMember, filters: &[MemberFilter]) -> bool {
    let is_match = |filter: &MemberFilter| match filter {
        MemberFilter::State(state) => item.state == state.as_str(),
        MemberFilter::Draining => is_draining(item),
    };
    filters.is_empty() || filters.iter().any(is_match)
}

fn text(list: &ReceivedList, shape: ListFormat) -> String {
    let [node, service, address, state, since, zone, version, sidecar, ..] = COLUMNS;
    let mut text = match shape {
        ListFormat::Text | ListFormat::Json => {
            table(list, [node, service, address, state, since, zone, version, sidecar])
        }
        ListFormat::Wide => table(list, COLUMNS),
    };
    if list.head.isolated {
        text.push_str(
            "WARNING  most members were lost at once: this sidecar may be isolated from the network\n",
        );
    }
    match list.head.health_score {
        0 => {}
        score => text.push_str(&format!(
            "WARNING  degraded health score of this sidecar ({score} of 7): it is slow or loses packets\n"
        )),
    }
    text
}

/// Column of the table: heading, and value for a member.
type Column = (&'static str, fn(&MeshMember) -> String);

/// Columns of the wide table; the normal one has the first eight.
const COLUMNS: [Column; 15] = [
    // Members that have not announced their name yet are shown by ID.
    ("NODE", |item| cell(item.node.as_ref().unwrap_or(&item.id))),
    ("SERVICE", |item| optional_cell(item.service.as_deref())),
    ("ADDRESS", |item| cell(&item.address)),
    ("STATE", |item| match certificate_problem(item) {
        Some(problem) => format!("certificate-{}", state_cell(problem)),
        None => cell(if is_draining(item) { DRAINING } else { &item.state }),
    }),
    ("SINCE", |item| format_age(item.since_seconds as u64)),
    ("ZONE", |item| optional_cell(item.zone.as_deref())),
    ("VERSION", |item| optional_cell(item.tags.as_ref().and_then(|tags| tags.get(VERSION_TAG)))),
    ("SIDECAR", |item| optional_cell(item.version.as_deref())),
    ("ENDPOINT", |item| optional_cell(item.endpoint.as_deref())),
    ("INCARNATION", |item| item.incarnation.to_string()),
    ("RTT", |item| or_dash(item.round_trip_seconds.map(|took| format!("{:.1}ms", took * 1e3)))),
    ("ROUTABLE", |item| state_cell(&item.routable)),
    ("SUSPECTED-BY", |item| words(item.accusers.iter().map(cell))),
    ("TAGS", |item| {
        let tags = item.tags.iter().flatten();
        words(tags.map(|(name, value)| printable(&format!("{name}={}", cell(value)))))
    }),
    ("HEALTH", |item| optional_cell(item.health.as_deref())),
];

fn table<const N: usize>(list: &ReceivedList, shown: [Column; N]) -> String {
    let row = |item: &MeshMember| shown.map(|(_, value)| value(item));
    format_columns(shown.map(|(heading, _)| heading), list.items.iter().map(|item| row(item)))
}

/// Escape sequence that clears the screen and moves the cursor to the top left.
const CLEAR_SCREEN: &str = "\u{1b}[H\u{1b}[2J";
/// Refresh interval.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse(list: &Value) -> ReceivedList {
        ReceivedList::deserialize(list).unwrap()
    }

    fn list() -> Value {
        json!({
            "kind": "MemberList",
            "items": [
                {
                    "id": "0000000000000001", "node": "api-1", "service": "api", "address": "10.0.0.1:7946",
                    "endpoint": "10.0.0.1:15006", "state": "alive", "since_seconds": 7_300.5, "incarnation": 0,
                    "routable": "yes", "accusers": [], "round_trip_seconds": null, "zone": "a",
                    "version": "0.1.0", "tags": { "version": "v2", "zone": "a" }, "health": "unhealthy",
                },
                {
                    "id": "0000000000000002", "node": "web-10", "service": "web", "address": "[fd00::2]:7946",
                    "endpoint": null, "state": "suspect", "since_seconds": 0.4, "incarnation": 12,
                    "routable": "last_resort", "accusers": ["api-1", "0000000000000003"],
                    "round_trip_seconds": 0.00123, "zone": null, "version": "0.1.0", "tags": {},
                },
                {
                    "id": "0000000000000003", "node": null, "service": null, "address": "10.0.0.3:7946",
                    "endpoint": null, "state": "dead", "since_seconds": 61, "incarnation": 1, "routable": "no",
                    "accusers": [], "round_trip_seconds": null, "zone": null, "version": null, "tags": null,
                },
            ],
            "health_score": 0,
            "isolated": false,
        })
    }

    #[test]
    fn members_are_printed_as_a_table() {
        let expected = "\
NODE              SERVICE  ADDRESS         STATE    SINCE  ZONE  VERSION  SIDECAR
api-1             api      10.0.0.1:7946   alive    2h     a     v2       0.1.0
web-10            web      [fd00::2]:7946  suspect  0s     -     -        0.1.0
0000000000000003  -        10.0.0.3:7946   dead     1m     -     -        -
";
        assert_eq!(text(&parse(&list()), ListFormat::Text), expected);
    }

    #[test]
    fn json_output_keeps_the_fields_of_a_newer_sidecar() {
        let mut list = list();
        (list["newer"], list["items"][1]["newer"]) = (1.into(), 2.into());
        assert_eq!(parse(&list).to_json(), list);
    }

    #[test]
    fn wide_output_adds_the_remaining_columns() {
        let output = text(&parse(&list()), ListFormat::Wide);
        let ends: Vec<_> =
            output.lines().map(|line| line.split("  SIDECAR").last().unwrap_or_default()).collect();
        assert_eq!(
            ends[0],
            "  ENDPOINT        INCARNATION  RTT    ROUTABLE     SUSPECTED-BY            TAGS               HEALTH"
        );
        let end = |at: usize, from: &str| {
            let line: &str = ends[at];
            line[line.find(from).unwrap()..].to_owned()
        };
        assert_eq!(
            end(1, "10.0.0.1:15006"),
            "10.0.0.1:15006  0            -      yes          -                       version=v2,zone=a  unhealthy"
        );
        assert_eq!(
            end(2, "-               12"),
            "-               12           1.2ms  last-resort  api-1,0000000000000003  -                  -"
        );
    }

    #[test]
    fn members_are_filtered_by_state() {
        let wanted = |states: &[&str]| {
            let (list, states) =
                (list(), states.iter().map(|text| parse_filter(text).unwrap()).collect::<Vec<_>>());
            let items = parse(&list).items;
            items.iter().filter(|item| matches_filters(item, &states)).count()
        };
        assert_eq!(wanted(&[]), 3);
        assert_eq!(wanted(&["suspect", "dead"]), 2);
        assert_eq!((wanted(&["left"]), wanted(&["draining"])), (0, 0));
        assert_eq!(
            parse_filter("ill"),
            Err("expected one of alive, suspect, dead, left, draining".to_owned())
        );
    }

    #[test]
    fn a_draining_member_is_shown_as_draining_unless_it_is_dead() {
        let mut list = list();
        for at in [0, 2] {
            list["items"][at]["draining"] = true.into();
        }
        let output = text(&parse(&list), ListFormat::Text);
        let state =
            |line: usize| output.lines().nth(line).unwrap().split_whitespace().nth(3).unwrap().to_owned();
        assert_eq!([state(1), state(2), state(3)], ["draining", "suspect", "dead"], "{output}");
        let items = parse(&list).items;
        let count = |wanted| items.iter().filter(|item| matches_filters(item, &[wanted])).count();
        assert_eq!([count(MemberFilter::Draining), count(MemberFilter::State(MemberState::Alive))], [1, 1]);
    }

    #[test]
    fn isolation_and_a_degraded_health_score_print_a_warning() {
        let mut list = json!({ "items": [], "isolated": true, "health_score": 3 });
        let output = text(&parse(&list), ListFormat::Text);
        assert!(output.contains("WARNING  most members") && output.contains("sidecar (3 of 7)"), "{output}");
        list["isolated"] = false.into();
        list["health_score"] = 0.into();
        assert_eq!(text(&parse(&list), ListFormat::Text).lines().count(), 1);
    }
}
