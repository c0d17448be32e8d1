//! Output of the demo: plain lines for any terminal or file. Pure: formats numbers as text.

use std::{fmt::Write as _, time::Duration};

use super::{
    fleet::{CARTS, NAMES, OTHER, SPARE},
    rotation::MemberEvent,
    sidecar::{NEW_VERSION, ROUTE},
    store::{Canary, StoreEvent},
    tally::{Latencies, Tally},
};

/// Columns of the output.
const WIDTH: usize = 100;

/// The line of an event, `at` after the start of the load.
pub(super) fn event_line(at: Duration, description: &str) -> String {
    wrap(&format!("{:>7.1} s ", at.as_secs_f64()), description)
}

/// `text` after `label`. What does not fit continues below. Control characters become spaces, since the text may be from
/// a response.
pub(super) fn wrap(label: &str, text: &str) -> String {
    let (mut lines, mut column) = (label.to_owned(), label.len());
    for word in text.split(|c: char| c == ' ' || c.is_control()).filter(|word| !word.is_empty()) {
        let length = 1 + word.chars().count();
        if column + length > WIDTH && column > label.len() {
            lines.extend(["\n", &" ".repeat(label.len())]);
            column = label.len();
        }
        lines.extend([" ", word]);
        column += length;
    }
    lines
}

/// Describes a change of the member `node`, as seen by a cart's sidecar. `since_killed` is the time since it was
/// killed, if it was.
pub(super) fn turn(node: &str, turn: &MemberEvent, since_killed: Option<Duration>) -> String {
    match turn {
        MemberEvent::Joined => format!("{node} joined the mesh"),
        MemberEvent::Suspected(accusers) if accusers.is_empty() => format!("{node} is suspected"),
        MemberEvent::Suspected(accusers) => {
            format!("{node} is suspected: it does not respond to {}", accusers.join(", "))
        }
        MemberEvent::Refuted => format!("{node} refuted the suspicion"),
        MemberEvent::Died => {
            let after = since_killed.map_or_else(String::new, |after| {
                format!(", {:.1} s after it was killed", after.as_secs_f64())
            });
            format!("{node} was declared dead{after}")
        }
        MemberEvent::Left => format!("{node} left the mesh"),
        MemberEvent::OutOfRotation(reason) => format!("{node} is out of rotation: {reason}"),
        MemberEvent::InRotation => format!("{node} is back in rotation"),
    }
}

/// Describes a change of the store. `since_started` is the time since the last sidecar was ready, `pid` the process of
/// the leader.
pub(super) fn store_event(event: &StoreEvent, since_started: Duration, pid: Option<u32>) -> String {
    match event {
        StoreEvent::Bootstrapped(voters) => format!(
            "the store was bootstrapped after {:.1} s; its servers are {}",
            since_started.as_secs_f64(),
            voters.join(", ")
        ),
        StoreEvent::LeaderElected(leader) => {
            let hint = pid.map_or_else(String::new, |pid| format!(" (kill -9 {pid} kills its sidecar)"));
            format!("{} leads the store, term {}{hint}", leader.node, leader.term)
        }
        StoreEvent::Leaderless => {
            "the store has no leader: writes fail, and all sidecars keep their last configuration".to_owned()
        }
        StoreEvent::Route(cart, revision) => {
            let cart = CARTS.get(*cart).copied().unwrap_or_default();
            let of_store = |revision| format!("of the store, revision {revision}");
            let source = revision.map_or_else(|| "of its file".to_owned(), of_store);
            format!("{cart} uses the route `{ROUTE}` {source}")
        }
        StoreEvent::Canary(Canary { percent, state, reason }) => {
            let because = reason.as_ref().map_or_else(String::new, |reason| format!(" ({reason})"));
            let state = state.replace('_', " ");
            format!("the canary is {state}: {percent} % of the traffic to {NEW_VERSION}{because}")
        }
    }
}

/// One line with the numbers of the last second, and the total of failures.
pub(super) fn second_line(at: Duration, tally: &Tally, failures_so_far: u64, leader: Option<&str>) -> String {
    let mut line = format!(
        "{:>7.0} s  {:>3} req/s  {failures_so_far} failed  p50 {}  p99 {}",
        at.as_secs_f64(),
        tally.requests,
        millis(&tally.latencies, 50),
        millis(&tally.latencies, 99),
    );
    for (name, responses) in instance_responses(tally) {
        // Writing to a string cannot fail.
        let _ = write!(line, "  {name} {responses:>3}");
    }
    let _ = write!(line, "  leader {}", leader.unwrap_or("-"));
    line
}

/// The instances with their responses. The one that is started by hand appears after its first response.
fn instance_responses(tally: &Tally) -> impl Iterator<Item = (&str, u64)> {
    let all = NAMES.iter().enumerate().map(|(index, name)| (index, *name, tally.responses(index)));
    all.filter(|(index, _, responses)| *index != SPARE || *responses > 0)
        .map(|(_, name, responses)| (name, responses))
}

/// The totals, for the end of the output.
pub(super) fn summary(length: Duration, total: &Tally) -> String {
    let text =
        format!("{:.1} s, {} requests, {} failed", length.as_secs_f64(), total.requests, total.failures);
    match total.errors {
        0 => text,
        errors => format!("{text}, {errors} expected errors from {}", NAMES[OTHER]),
    }
}

/// The closing table: a row for each period with requests, a column for each instance with responses in `total`.
pub(super) fn table(periods: &[(String, Tally)], total: &Tally) -> String {
    let instances = || (0..NAMES.len()).filter(|instance| total.responses(*instance) > 0);
    let mut text = format!("{:<16}{:>9}{:>8}{:>11}{:>11}", "WHILE", "REQUESTS", "FAILED", "P50", "P99");
    text.extend(instances().map(|instance| format!("{:>8}", NAMES[instance])));
    for (name, tally) in periods.iter().filter(|(_, tally)| tally.requests > 0) {
        let Tally { requests, failures, latencies, .. } = tally;
        let (p50, p99) = (millis(latencies, 50), millis(latencies, 99));
        // Writing to a string cannot fail.
        let _ = write!(text, "\n{name:<16}{requests:>9}{failures:>8}{p50:>11}{p99:>11}");
        let percent = |instance| (tally.responses(instance) * 100 + requests / 2) / requests;
        text.extend(instances().map(|instance| format!("{:>6} %", percent(instance))));
    }
    text + "\n"
}

pub(super) fn millis(latencies: &Latencies, percent: u8) -> String {
    let text = latencies.percentile(percent).map(|latency| format!("{:.1} ms", latency.as_secs_f64() * 1e3));
    text.unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
mod tests {
    use super::{super::store::Leader, *};

    fn tally() -> Tally {
        let mut tally = Tally::new(CARTS.len(), NAMES.len());
        for (sender, instance) in [(0, 0), (1, 1), (0, OTHER), (0, 0)] {
            tally.count(sender, Some(instance), Duration::from_millis(2));
        }
        tally
    }

    #[test]
    fn each_second_is_reported_on_one_line() {
        let line = second_line(Duration::from_secs(12), &tally(), 0, Some("pay-2"));
        assert_eq!(
            line,
            "     12 s    4 req/s  0 failed  p50 2.0 ms  p99 2.0 ms  pay-1   2  pay-2   1  pay-3   0  pay-v2   1  \
             leader pay-2"
        );
        assert!(second_line(Duration::ZERO, &tally(), 0, None).ends_with("  leader -"));
    }

    #[test]
    fn the_table_has_the_periods_and_instances_with_requests() {
        let empty = Tally::new(CARTS.len(), NAMES.len());
        let mut failed = empty.clone();
        failed.count(0, None, Duration::ZERO);
        let periods = [("all is well", tally()), ("never", empty), ("pay-1 fails", failed)];
        let expected = "\
WHILE            REQUESTS  FAILED        P50        P99   pay-1   pay-2  pay-v2
all is well             4       0     2.0 ms     2.0 ms    50 %    25 %    25 %
pay-1 fails             1       1          -          -     0 %     0 %     0 %
";
        assert_eq!(table(&periods.map(|(name, tally)| (name.to_owned(), tally)), &tally()), expected);
    }

    #[test]
    fn store_events_are_printed_with_a_hint_on_how_to_trigger_more() {
        let format_event = |event: &StoreEvent| store_event(event, Duration::from_millis(2_140), Some(42));
        let voters = ["pay-1", "pay-2", "pay-3"].map(str::to_owned).to_vec();
        assert_eq!(
            format_event(&StoreEvent::Bootstrapped(voters)),
            "the store was bootstrapped after 2.1 s; its servers are pay-1, pay-2, pay-3"
        );
        let leads = StoreEvent::LeaderElected(Leader { node: "pay-2".to_owned(), term: 3 });
        assert_eq!(format_event(&leads), "pay-2 leads the store, term 3 (kill -9 42 kills its sidecar)");
        assert_eq!(
            format_event(&StoreEvent::Route(1, Some(4))),
            "cart-2 uses the route `pay` of the store, revision 4"
        );
    }

    #[test]
    fn an_added_instance_gets_a_column_after_its_first_response() {
        let mut tally = tally();
        assert!(!second_line(Duration::ZERO, &tally, 0, None).contains("pay-4"));
        tally.count(0, Some(SPARE), Duration::from_millis(2));
        assert!(second_line(Duration::ZERO, &tally, 0, None).contains("  pay-4   1"));
    }

    #[test]
    fn a_long_event_continues_below_without_control_characters() {
        let long = "x".repeat(87);
        let text = event_line(Duration::from_secs(3), &format!("{long} a b\n\x1bc"));
        assert_eq!(text, format!("    3.0 s  {long} a\n           b c"));
    }
}
