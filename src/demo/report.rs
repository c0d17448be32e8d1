//! Output of the demo: plain lines for any terminal or file. Pure: formats numbers as text.

use std::{fmt::Write as _, time::Duration};

use super::{
    fleet::{CLIENTS, NAMES, OTHER, SPARE},
    rotation::MemberEvent,
    sidecar::{NEW_VERSION, ROUTE},
    store::{Canary, StoreEvent},
    tally::{Latencies, Tally},
};

/// An event, for the closing table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DemoEvent {
    /// Time since the start of the load.
    pub(super) at: Duration,
    /// Description.
    pub(super) description: String,
}

impl DemoEvent {
    /// The line that is printed when it happens.
    pub(super) fn line(&self) -> String {
        format!("{:>5.1}s  ** {}", self.at.as_secs_f64(), self.description)
    }
}

/// Describes a change of the member `node`, as seen by a client's sidecar. `since_killed` is the time since it was
/// killed, if it was.
pub(super) fn turn(node: &str, turn: &MemberEvent, since_killed: Option<Duration>) -> String {
    match turn {
        MemberEvent::Joined => format!("{node} joined the mesh"),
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
            "the store was bootstrapped {:.1} s after the last sidecar had started; its servers are {}",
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
        StoreEvent::Route(client, revision) => {
            let client = CLIENTS.get(*client).copied().unwrap_or_default();
            let of_store = |revision| format!("of the store, revision {revision}");
            let source = revision.map_or_else(|| "of its file".to_owned(), of_store);
            format!("{client} uses the route `{ROUTE}` {source}")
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
        "{:>5.0}s  {:>3} req/s  {failures_so_far} failed  p50 {}  p99 {}",
        at.as_secs_f64(),
        tally.requests,
        millis(&tally.latencies, 50),
        millis(&tally.latencies, 99),
    );
    for (name, responses) in instance_responses(tally) {
        // Writing to a string cannot fail.
        let _ = write!(line, "  {name} {responses:>3}");
    }
    let _ = write!(line, "  to {NEW_VERSION}:");
    for (sender, client) in CLIENTS.iter().enumerate() {
        let percent = percent(tally.share(sender, OTHER).per_mille());
        let _ = write!(line, " {client} {percent:>2} %");
    }
    let _ = write!(line, "  leader {}", leader.unwrap_or("-"));
    line
}

fn percent(per_mille: u64) -> u64 {
    (per_mille + 5) / 10
}

/// The instances with their responses. The one that is started by hand appears after its first response.
fn instance_responses(tally: &Tally) -> impl Iterator<Item = (&str, u64)> {
    let all = NAMES.iter().enumerate().map(|(index, name)| (index, *name, tally.responses(index)));
    all.filter(|(index, _, responses)| *index != SPARE || *responses > 0)
        .map(|(_, name, responses)| (name, responses))
}

/// The closing table.
pub(super) fn table(length: Duration, total: &Tally, events: &[DemoEvent]) -> String {
    let seconds = length.as_secs_f64();
    let mut text = format!("{seconds:.1} s, {} requests, {} failed", total.requests, total.failures);
    // Writing to a string cannot fail.
    if total.errors > 0 {
        let _ = write!(text, ", {} expected errors from {}", total.errors, NAMES[OTHER]);
    }
    text.push_str("\n\n");
    let rows = [
        ("requests", total.requests.to_string()),
        ("failed", total.failures.to_string()),
        ("p50", millis(&total.latencies, 50)),
        ("p99", millis(&total.latencies, 99)),
    ];
    for (name, value) in rows {
        let _ = writeln!(text, "  {name:<10} {value:>10}");
    }
    let succeeded = (total.requests - total.failures - total.errors).max(1);
    for (name, responses) in instance_responses(total) {
        let percent = (responses * 100 + succeeded / 2) / succeeded;
        let _ = writeln!(text, "  {name:<10} {responses:>10}  {percent:>3} %");
    }
    for (sender, client) in CLIENTS.iter().enumerate() {
        let share = total.share(sender, OTHER);
        let percent = percent(share.per_mille());
        let _ = writeln!(text, "  {client:<10} {:>10}  {percent:>3} % to {NEW_VERSION}", share.whole);
    }
    if !events.is_empty() {
        text.push('\n');
    }
    for event in events {
        let _ = writeln!(text, "{}", event.line());
    }
    text
}

fn millis(latencies: &Latencies, percent: u8) -> String {
    let text = latencies.percentile(percent).map(|latency| format!("{:.1} ms", latency.as_secs_f64() * 1e3));
    text.unwrap_or_else(|| "-".to_owned())
}

#[cfg(test)]
mod tests {
    use super::{super::store::Leader, *};

    fn tally() -> Tally {
        let mut tally = Tally::new(CLIENTS.len(), NAMES.len());
        for (sender, instance) in [(0, 0), (1, 1), (0, OTHER), (0, 0)] {
            tally.count(sender, Some(instance), Duration::from_millis(2));
        }
        tally
    }

    #[test]
    fn each_second_is_reported_on_one_line() {
        let line = second_line(Duration::from_secs(12), &tally(), 0, Some("api-2"));
        assert_eq!(
            line,
            "   12s    4 req/s  0 failed  p50 2.0 ms  p99 2.0 ms  api-1   2  api-2   1  api-3   0  api-v2   1  \
             to v2: client-1 33 % client-2  0 %  leader api-2"
        );
        assert!(second_line(Duration::ZERO, &tally(), 0, None).ends_with("  leader -"));
    }

    #[test]
    fn the_table_has_totals_shares_and_events() {
        let mut total = tally();
        total.count(0, None, Duration::ZERO);
        let left = DemoEvent {
            at: Duration::from_millis(7_420),
            description: "api-2 is out of rotation".to_owned(),
        };
        let expected = "\
20.0 s, 5 requests, 1 failed

  requests            5
  failed              1
  p50            2.0 ms
  p99            2.0 ms
  api-1               2   50 %
  api-2               1   25 %
  api-3               0    0 %
  api-v2              1   25 %
  client-1            3   33 % to v2
  client-2            1    0 % to v2

  7.4s  ** api-2 is out of rotation
";
        assert_eq!(table(Duration::from_secs(20), &total, &[left]), expected);
    }

    #[test]
    fn store_events_are_printed_with_a_hint_on_how_to_trigger_more() {
        let format_event = |event: &StoreEvent| store_event(event, Duration::from_millis(2_140), Some(42));
        let voters = ["api-1", "api-2", "api-3"].map(str::to_owned).to_vec();
        assert_eq!(
            format_event(&StoreEvent::Bootstrapped(voters)),
            "the store was bootstrapped 2.1 s after the last sidecar had started; its servers are api-1, api-2, api-3"
        );
        let leads = StoreEvent::LeaderElected(Leader { node: "api-2".to_owned(), term: 3 });
        assert_eq!(format_event(&leads), "api-2 leads the store, term 3 (kill -9 42 kills its sidecar)");
        assert_eq!(
            format_event(&StoreEvent::Route(1, Some(4))),
            "client-2 uses the route `api` of the store, revision 4"
        );
    }

    #[test]
    fn an_added_instance_gets_a_column_after_its_first_response() {
        let mut tally = tally();
        assert!(!second_line(Duration::ZERO, &tally, 0, None).contains("api-4"));
        tally.count(0, Some(SPARE), Duration::from_millis(2));
        assert!(second_line(Duration::ZERO, &tally, 0, None).contains("  api-4   1"));
    }

    #[test]
    fn without_responses_no_latency_is_shown() {
        let text = table(Duration::ZERO, &Tally::new(CLIENTS.len(), NAMES.len()), &[]);
        assert!(text.starts_with("0.0 s, 0 requests, 0 failed\n") && text.contains("p99                 -"));
    }
}
