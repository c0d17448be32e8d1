//! `outrigger explain ID`: the hops of a request as a tree.

use super::{LOCAL_ONLY, connections, get_as_operator, outcome, unanswered_lines, with_version, wrap};
use outrigger_api::{
    Received,
    mesh::{RequestHop, RequestTree, TreeHop},
};
use outrigger_console::{
    admin::{QueryArgs, percent_encode, printable},
    columns::cell,
    exit,
    failure::{Failure, ensure},
    output::note,
};
use outrigger_diagnostics::observe::format_millis;

/// Prints the way of the request with this request ID, trace ID or `traceparent`.
///
/// # Errors
/// The sidecar does not answer, or no sidecar has kept the request.
pub(crate) fn explain_id(args: &QueryArgs, id: &str) -> Result<(), Failure> {
    // What is cut from a response ends with a carriage return.
    let id = match id.trim().split('-').collect::<Vec<_>>()[..] {
        [""] => return Err(Failure::new(exit::USAGE, "the ID is empty")),
        ["00", trace, span, _] if trace.len() == 32 && span.len() == 16 => trace,
        _ => id.trim(),
    };
    let path = format!("/v1/mesh/requests/{}", percent_encode(id));
    let (_, tree) = get_as_operator(&args.admin, &path, |tree: &Received<RequestTree>| tree.local_only)?;
    args.output.print(&tree, |tree| text(tree));
    if tree.local_only {
        note(format!("note: {LOCAL_ONLY}"));
    }
    ensure(!tree.hops.is_empty(), exit::NOT_FOUND)
}

fn text(tree: &RequestTree) -> String {
    let hops: String = tree.hops.iter().map(lines).collect();
    format!("{}{hops}{}", wrap("", &printable(&tree.verdict)), unanswered_lines(&tree.unanswered))
}

fn lines(TreeHop { depth, is_cause, is_inferred, hop }: &TreeHop) -> String {
    let is_inbound = hop.direction == "inbound";
    let what = if is_inbound {
        format!("serves {}", hop.from)
    } else {
        format!(
            "calls {}: {} {}",
            cell(if hop.to.is_empty() { &hop.host } else { &hop.to }),
            hop.method,
            hop.path
        )
    };
    let mark = if *is_cause { "  <- here" } else { "" };
    let node = with_version(&hop.node, hop.version.as_ref());
    let head = format!("{node} {what} → {} in {}{mark}", outcome(hop), format_millis(hop.duration_ms));
    let not_retried = hop.not_retried.as_deref().map(|reason| retry_obstacle(reason).to_owned());
    let settings = [
        ("route", &hop.route),
        ("access rule", &hop.rule),
        ("rate limit", &hop.rate_limit),
        ("timer:", &hop.timer),
        (if hop.attempts.len() > 1 { "no further retry:" } else { "no retry:" }, &not_retried),
    ];
    let mut details: Vec<_> =
        settings.iter().filter_map(|(name, value)| Some(format!("{name} {}", value.as_ref()?))).collect();
    for (number, attempt) in (1..).zip(&hop.attempts) {
        let name = attempt.node.as_deref().unwrap_or(if is_inbound { "application" } else { "endpoint" });
        let name = with_version(name, attempt.version.as_ref());
        details.push(match hop.attempts.len() {
            1 => format!("{name} at {}", attempt.endpoint),
            _ => format!(
                "attempt {number}: {name} at {}, {} in {}",
                attempt.endpoint,
                attempt.result,
                format_millis(attempt.duration_ms)
            ),
        });
    }
    details.extend(hop.connection.as_ref().map(connections::describe));
    details.extend(times(hop));
    details.extend(is_inferred.then(|| "matched by time, since the application passed no ID on".to_owned()));
    let indent = "  ".repeat((*depth).min(MAX_INDENT));
    let mut text = match indent.get(2..) {
        None => format!(
            "\n{}\n{}",
            printable(&format!("{}  {} {}{}", hop.at, hop.method, hop.host, hop.path)),
            wrap("", &printable(&head))
        ),
        Some(outer) => wrap(&format!("{outer}└ "), &printable(&head)),
    };
    if !details.is_empty() {
        text += &wrap(&format!("{indent}    "), &printable(&details.join("; ")));
    }
    text
}

/// Where the time of `hop` went.
fn times(hop: &RequestHop) -> Vec<String> {
    let was_queued = hop.queue_ms > 0.0;
    let mut parts = Vec::from_iter(was_queued.then_some(("in the queue", hop.queue_ms)));
    parts.extend((hop.fault_delay_ms > 0.0).then_some(("of injected delay", hop.fault_delay_ms)));
    if hop.connection.is_none() && !hop.attempts.is_empty() {
        // A small part is not where the time went, but a wait is only understood beside the work.
        let is_large = |millis: f64| millis * 10.0 >= hop.duration_ms;
        let before = hop.send_ms - hop.queue_ms - hop.fault_delay_ms;
        parts.extend(is_large(before).then_some(("before sending", before)));
        parts.extend(
            (is_large(hop.wait_ms) || (was_queued && hop.wait_ms >= 1.0))
                .then_some(("for the response", hop.wait_ms)),
        );
        parts.extend(is_large(hop.body_ms).then_some(("for the body", hop.body_ms)));
    }
    parts.into_iter().map(|(name, millis)| format!("{} {name}", format_millis(millis))).collect()
}

fn retry_obstacle(reason: &str) -> &str {
    match reason {
        "attempts" => "no attempt is left, or an earlier hop retries",
        "budget" => "the retry budget is used up",
        "overflow" => "too many retries are running",
        "body" => "the body cannot be sent again",
        "not_idempotent" => "it may have been processed",
        "deadline" => "too little time is left",
        other => other,
    }
}

/// Leaves half of a line for the text.
const MAX_INDENT: usize = 24;

#[cfg(test)]
mod tests {
    use super::*;
    use outrigger_api::mesh::RequestAttempt;

    #[test]
    fn a_wait_in_the_queue_is_shown_beside_the_work_however_small_that_is() {
        let waited =
            RequestHop { duration_ms: 920.0, send_ms: 900.0, queue_ms: 899.0, ..RequestHop::default() };
        assert_eq!(times(&waited), ["899ms in the queue"]);
        let served = RequestHop { wait_ms: 20.0, attempts: vec![RequestAttempt::default()], ..waited };
        assert_eq!(times(&served), ["899ms in the queue", "20ms for the response"]);
    }
}
