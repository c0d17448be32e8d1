//! Finds the hop at which a request failed or lost its time, and says why.

use std::time::UNIX_EPOCH;

use super::tree::is_inbound;
use crate::{diagnosis::words::first_of, observe::figures::format_millis};
use outrigger_api::mesh::{RequestHop, TreeHop};
use outrigger_journal::SLOW;
use outrigger_types::{counted, short_duration};

/// Marks the hop at fault, and returns the sentence about it.
pub(super) fn judge(tree: &mut [TreeHop], id: &str) -> String {
    let roots = (0..tree.len()).filter(|at| tree[*at].depth == 0);
    let Some(root) = roots.max_by_key(|at| (tree[*at].hop.request_id == id, has_failed(&tree[*at].hop)))
    else {
        let slow = short_duration(SLOW);
        return format!(
            "no sidecar has this request; each keeps its latest that failed, were retried or took {slow}, once they have ended"
        );
    };
    let mut path = vec![root];
    while let Some(next) = culprit(tree, path[path.len() - 1]) {
        path.push(next);
    }
    let last = path[path.len() - 1];
    let how = if has_failed(&tree[root].hop) { "failed" } else { "was delayed" };
    if let Some(calls) = slow_calls(tree, last) {
        calls.iter().for_each(|call| tree[*call].is_cause = true);
        let doubt = if path.iter().chain(&calls).any(|at| tree[*at].is_inferred) { "probably " } else { "" };
        let place = instance(&tree[last].hop.node, tree[last].hop.version.as_ref());
        return format!("the request {how} {doubt}at {place}: {}", why_calls(tree, last, &calls));
    }
    tree[last].is_cause = true;
    let hop = &tree[last].hop;
    let doubt = if path.iter().any(|at| tree[*at].is_inferred) { "probably " } else { "" };
    // The sidecars further on learn of a timeout as the deadline of their caller.
    let timer = path
        .iter()
        .map(|at| &tree[*at].hop)
        .find_map(|hop| Some(format!("; the timer at {} fired: {}", hop.node, hop.timer.as_ref()?)));
    // The member that answered has not told its part.
    let is_relayed = matches!(hop.failed_at.as_deref(), None | Some("application" | "remote_sidecar"));
    let place =
        match hop.attempts.last().and_then(|last| Some(instance(last.node.as_ref()?, last.version.as_ref())))
        {
            Some(next) if is_relayed && has_failed(hop) => format!("at or behind {next}"),
            _ => format!("at {}", instance(&hop.node, hop.version.as_ref())),
        };
    let what = if tree[root].hop.connection.is_some() { "connection" } else { "request" };
    format!("the {what} {how} {doubt}{place}: {}{}", why(hop), timer.unwrap_or_default())
}

fn has_failed(hop: &RequestHop) -> bool {
    hop.reason.is_some() || hop.status >= 400 || hop.grpc_status.as_ref().is_some_and(|status| status != "OK")
}

fn instance(name: &str, version: Option<&String>) -> String {
    version.map_or_else(|| name.to_owned(), |version| format!("{name} ({version})"))
}

fn children(tree: &[TreeHop], at: usize) -> impl Iterator<Item = usize> + Clone {
    let below = (at + 1..tree.len()).take_while(move |child| tree[*child].depth > tree[at].depth);
    below.filter(move |child| tree[*child].depth == tree[at].depth + 1)
}

/// The calls of the application at the hop `at`, if together they took most of its time, and none did so alone.
fn slow_calls(tree: &[TreeHop], at: usize) -> Option<Vec<usize>> {
    let hop = &tree[at].hop;
    let is_own_error = has_failed(hop) && hop.timer.is_none() && hop.failed_at.as_deref() != Some("client");
    let calls: Vec<_> = children(tree, at).collect();
    let longest = calls.iter().map(|call| tree[*call].hop.duration_ms).fold(0.0, f64::max);
    let busy = busy_millis(tree, &calls);
    let explains = busy * 2.0 >= hop.duration_ms.max(SLOW.as_secs_f64() * 1e3) && longest * 1.5 < busy;
    (is_inbound(hop) && !is_own_error && explains).then_some(calls)
}

/// The time in which at least one of `calls` was running. They are from one sidecar, and sorted by their start.
fn busy_millis(tree: &[TreeHop], calls: &[usize]) -> f64 {
    let (mut busy, mut until) = (0.0, 0.0_f64);
    for hop in calls.iter().map(|call| &tree[*call].hop) {
        let start = humantime::parse_rfc3339(&hop.at).ok().and_then(|at| at.duration_since(UNIX_EPOCH).ok());
        let start = start.unwrap_or_default().as_secs_f64() * 1e3;
        let end = until.max(start + hop.duration_ms);
        busy += end - until.max(start);
        until = end;
    }
    busy
}

fn why_calls(tree: &[TreeHop], at: usize, calls: &[usize]) -> String {
    let each = calls.iter().map(|call| &tree[*call].hop).map(|hop| {
        let to = if hop.to.is_empty() { &hop.host } else { &hop.to };
        let timer = hop.timer.as_ref().map(|timer| format!(" ({timer})")).unwrap_or_default();
        format!("to {to}, {}{timer}", why(hop))
    });
    let [busy, all] = [busy_millis(tree, calls), tree[at].hop.duration_ms].map(format_millis);
    format!("{} calls of the application took {busy} of its {all}: {}", calls.len(), first_of(each, 3, "; "))
}

/// The child that explains the hop `at`: the last that failed, or else one that took most of the time.
fn culprit(tree: &[TreeHop], at: usize) -> Option<usize> {
    if slow_calls(tree, at).is_some() {
        return None;
    }
    let (hop, children) = (&tree[at].hop, children(tree, at));
    let failed = children
        .clone()
        .filter(|child| has_failed(&tree[*child].hop) && (has_failed(hop) || !is_inbound(hop)));
    let is_long =
        |child: &usize| tree[*child].hop.duration_ms * 2.0 >= hop.duration_ms.max(SLOW.as_secs_f64() * 1e3);
    let is_own_error =
        has_failed(hop) && matches!(hop.failed_at.as_deref(), None | Some("application" | "sidecar"));
    failed
        .max_by_key(|child| tree[*child].hop.reason.is_some())
        .or_else(|| children.filter(|_| !is_own_error).find(is_long))
}

fn why(hop: &RequestHop) -> String {
    let RequestHop { from, to, status, .. } = hop;
    if let Some(limit) = &hop.rate_limit {
        return format!("{from} → {to} exceeded the rate limit `{limit}`");
    }
    let last = hop.attempts.last();
    let target = match last {
        _ if is_inbound(hop) => "the application".to_owned(),
        Some(attempt) => {
            let name = attempt.node.clone().unwrap_or_else(|| format!("{to} at {}", attempt.endpoint));
            instance(&name, attempt.version.as_ref())
        }
        None => to.clone(),
    };
    if let Some(text) = why_injected(hop).or_else(|| why_queued(hop, &target)) {
        return text;
    }
    let (waited, address) = (format_millis(hop.wait_ms), last.map_or("", |attempt| &attempt.endpoint));
    let answer = hop.grpc_status.clone().unwrap_or_else(|| status.to_string());
    match (hop.reason.as_deref().unwrap_or_default(), hop.failed_at.as_deref().unwrap_or_default()) {
        (reason @ ("host_not_allowed" | "wrong_address"), _) => {
            let host = if hop.host.is_empty() { address } else { &hop.host };
            format!(
                "the list of allowed hosts denies {from} → {host} ({reason}); `outrigger status` says how to allow it"
            )
        }
        ("denied", _) if hop.connection.is_some() => {
            format!("{from} → {to} was denied; `outrigger explain --from {from} tcp://{to}` shows why")
        }
        (reason, "sidecar" | "client") if hop.connection.is_some() => {
            format!("the sidecar closed the connection ({reason})")
        }
        ("" | "status", _) if last.is_none() => format!("the sidecar answered {answer}, as configured"),
        ("", _) if !has_failed(hop) && hop.attempts.len() > 1 => format!(
            "it took {}; the first got {}",
            counted(hop.attempts.len(), "attempt"),
            hop.attempts[0].result
        ),
        ("", _) if !has_failed(hop) && hop.send_ms > hop.wait_ms => {
            format!("it waited {} before it was sent", format_millis(hop.send_ms))
        }
        ("", _) if !has_failed(hop) => format!("{target} took {waited}"),
        ("" | "status" | "grpc_status", _) => format!("{target} answered {answer}"),
        // The called sidecar was the first to notice that a timeout of this one has expired.
        ("deadline", "remote_sidecar") if hop.timer.is_some() => {
            format!("{target} did not finish within {waited}")
        }
        (reason, "remote_sidecar") => format!("the sidecar of {target} answered {answer} ({reason})"),
        ("intentions", _) => match hop.rule.as_deref() {
            Some("default_action") => format!("no rule allows this call of {from} → {to}"),
            Some(rule) => format!("the rule `{rule}` denies {from} → {to}"),
            None => format!("a new rule denies {from} → {to}"),
        },
        ("no_route", _) => format!("no route matches the host `{}` with the path `{}`", hop.host, hop.path),
        ("no_endpoint", _) => format!("`{to}` has no endpoints"),
        ("connection_refused", _) if is_inbound(hop) => {
            format!("{target} refused the connection at {address}")
        }
        ("connection_refused", _) => format!("{target} refused the connection"),
        ("answer_broke_off", _) => format!("the response of {target} broke off"),
        ("downstream_closed", _) if *status != 0 => {
            format!(
                "{target} had not finished its response when the caller gave up, after {}",
                format_millis(hop.duration_ms)
            )
        }
        ("downstream_closed", _) if last.is_some() => {
            format!("{target} had not answered when the caller gave up, after {waited}")
        }
        ("request_timeout" | "try_timeout" | "callers_deadline" | "silence_timeout", _) if last.is_some() => {
            format!("{target} did not finish within {}", format_millis(hop.wait_ms + hop.body_ms))
        }
        (reason, "upstream") => format!("the connection to {target} failed ({reason})"),
        (reason, "client") => format!("the client's request was invalid or incomplete ({reason})"),
        (reason, _) => format!("the sidecar rejected it with {answer} ({reason})"),
    }
}

/// The reason for a request that has spent most of its time in an injected delay, and has not failed for another one.
fn why_injected(hop: &RequestHop) -> Option<String> {
    let is_out_of_time = hop.timer.is_some() || hop.reason.as_deref() == Some("downstream_closed");
    let route = hop.route.as_ref().filter(|_| hop.fault_delay_ms * 2.0 > hop.duration_ms)?;
    (!has_failed(hop) || is_out_of_time)
        .then(|| format!("the route `{route}` injected a delay of {}", format_millis(hop.fault_delay_ms)))
}

/// The reason for a request that the queue has rejected, or that has spent most of its time there.
fn why_queued(hop: &RequestHop, target: &str) -> Option<String> {
    let (to, work) = (&hop.to, hop.wait_ms + hop.body_ms);
    let (queued, worked) = (format_millis(hop.queue_ms), format_millis(work));
    // A request that ends in the queue has next to no time after it.
    let outcome = |ending: &str| match work < 1.0 {
        true => format!("{ending} after {queued} in the queue for `{to}`"),
        false => format!("{ending} after {queued} in the queue for `{to}` and {worked} at {target}"),
    };
    Some(match hop.reason.as_deref().unwrap_or_default() {
        "queue_full" => format!("the queue for `{to}` was full; it needs more instances"),
        reason @ ("queue_overload" | "queue_timeout") => {
            format!("it got no slot of `{to}` in {queued} ({reason}); the service needs more instances")
        }
        _ if hop.queue_ms <= work => return None,
        "" if !has_failed(hop) => {
            format!("it waited {queued} in the queue for `{to}`; then {target} worked {worked}")
        }
        "no_endpoint" => format!("`{to}` still had no instance after {queued}"),
        "downstream_closed" => outcome("the caller gave up"),
        "request_timeout" | "callers_deadline" => outcome("its time was over"),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// The verdict on a chain of hops, which begins with an outbound one.
    fn verdict(chain: &[Value]) -> String {
        let place = |(depth, hop): (usize, &Value)| {
            let mut hop: RequestHop = serde_json::from_value(hop.clone()).unwrap();
            (hop.node, hop.direction) = (format!("n{depth}"), ["outbound", "inbound"][depth % 2].to_owned());
            (hop.attempts, hop.wait_ms) = (vec![Default::default()], hop.duration_ms);
            TreeHop { depth, hop, ..TreeHop::default() }
        };
        judge(&mut chain.iter().enumerate().map(place).collect::<Vec<_>>(), "")
    }

    #[test]
    fn a_timeout_is_blamed_on_the_slow_application_and_names_its_timer() {
        let chain = [
            json!({ "status": 504, "failed_at": "upstream", "reason": "try_timeout", "timer": "t", "duration_ms": 500 }),
            json!({ "status": 200, "duration_ms": 900 }),
        ];
        assert_eq!(
            verdict(&chain),
            "the request failed at n1: the application took 900ms; the timer at n0 fired: t"
        );
    }

    /// The verdict on a page of 1.1 s whose calls, each with its start and duration, have timed out.
    fn page(calls: &[(u32, u32)]) -> (String, Vec<bool>) {
        let page = json!({ "node": "web-1", "direction": "inbound", "status": 200, "duration_ms": 1100, "wait_ms": 1100, "attempts": [{}] });
        let call = |(start, millis): &(u32, u32)| {
            json!({ "depth": 1, "hop": {
                "at": format!("2027-01-01T00:00:00.{start:03}Z"), "node": "web-1", "to": "pay", "status": 504,
                "reason": "request_timeout", "duration_ms": millis, "wait_ms": millis, "attempts": [{ "node": "pay-1" }],
            } })
        };
        let hops = [json!({ "hop": page })].into_iter().chain(calls.iter().map(call));
        let mut tree: Vec<TreeHop> = serde_json::from_value(hops.collect()).unwrap();
        (judge(&mut tree, ""), tree.iter().map(|hop| hop.is_cause).collect())
    }

    #[test]
    fn calls_that_take_most_of_the_time_together_are_all_named() {
        let (text, causes) = page(&[(20, 500), (530, 500)]);
        let call = "to pay, pay-1 did not finish within 500ms";
        let lead = "the request was delayed at web-1: 2 calls of the application took 1s of its 1.1s";
        assert_eq!((text, causes), (format!("{lead}: {call}; {call}"), vec![false, true, true]));
        assert_eq!(page(&[(0, 560), (570, 500)]).1, [false, true, true], "one takes just over half");
        assert_eq!(page(&[(0, 900), (910, 100)]).1, [false, true, false], "one takes nearly all");
        assert_eq!(page(&[(0, 400), (1, 400), (2, 400)]).1, [true, false, false, false], "they overlap");
    }

    #[test]
    fn an_injected_delay_is_blamed_on_its_route() {
        let hop = json!({ "route": "slow", "status": 200, "duration_ms": 7010, "fault_delay_ms": 7000 });
        assert_eq!(verdict(&[hop]), "the request was delayed at n0: the route `slow` injected a delay of 7s");
    }

    #[test]
    fn time_in_the_queue_is_not_blamed_on_the_instance() {
        let judged = |reason: Option<&str>, status: u16, wait_ms: u32| {
            let hop = json!({
                "to": "pay", "status": status, "reason": reason, "queue_ms": 900, "wait_ms": wait_ms,
                "attempts": if wait_ms > 0 { json!([{ "node": "pay-1" }]) } else { json!([]) },
            });
            why(&serde_json::from_value(hop).unwrap())
        };
        assert_eq!(judged(None, 200, 200), "it waited 900ms in the queue for `pay`; then pay-1 worked 200ms");
        assert_eq!(judged(None, 200, 950), "pay-1 took 950ms");
        assert_eq!(
            judged(Some("downstream_closed"), 0, 0),
            "the caller gave up after 900ms in the queue for `pay`"
        );
        assert_eq!(judged(Some("no_endpoint"), 503, 0), "`pay` still had no instance after 900ms");
        assert!(judged(Some("queue_overload"), 503, 0).starts_with("it got no slot of `pay` in 900ms"));
    }

    #[test]
    fn a_rejection_by_a_rate_limit_names_the_limit() {
        let hop = json!({ "from": "web", "to": "pay", "status": 429, "reason": "rate_limit", "rate_limit": "pay/all" });
        let expected = "the request failed at n1: web → pay exceeded the rate limit `pay/all`";
        assert_eq!(verdict(&[hop.clone(), hop]), expected);
    }

    #[test]
    fn a_slow_call_that_succeeded_does_not_excuse_an_error() {
        let error =
            json!({ "status": 500, "failed_at": "application", "reason": "status", "duration_ms": 500 });
        let chain = [error.clone(), error, json!({ "status": 200, "duration_ms": 490 })];
        assert_eq!(verdict(&chain), "the request failed at n1: the application answered 500");
    }

    #[test]
    fn a_quick_failure_that_the_application_handled_does_not_explain_a_delay() {
        let slow = json!({ "status": 200, "duration_ms": 800 });
        let chain = [slow.clone(), slow, json!({ "status": 404, "duration_ms": 1 })];
        assert_eq!(verdict(&chain), "the request was delayed at n1: the application took 800ms");
    }
}
