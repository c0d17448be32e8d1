//! Describes what a change would do to recent requests and to running rollouts, in the same words for the admin API, the
//! log and the command line. The sidecars do the counting.

use std::time::Duration;

use outrigger_api::shared::{
    AccessEffect, AccessShift, ClosingRule, EndedRollout, HiddenPart, LowRateLimit, Poll, RouteCapture,
    SharedChange, ShortTimeout, TrafficShift,
};
use outrigger_types::{counted, sanitise_char, short_duration};

outrigger_types::text_enum! {
    /// Why an entry has no effect, the most specific cause first.
    pub(crate) enum Cause {
        /// It applies to no sidecar.
        NoSidecar = "no_sidecar",
        /// Other routes or rules leave it no request.
        Shadowed = "shadowed",
        /// Its list of hosts is at sidecars that capture no connections.
        Uncaptured = "uncaptured",
        /// It denies only at ports that the rules do not protect.
        Unprotected = "unprotected",
        /// The requests that it is for get their timeout elsewhere.
        Overridden = "overridden",
        /// The requests arrive at a listener to which it does not apply.
        OtherListener = "other_listener",
        /// The effective configuration stays as it is.
        Same = "same",
    }
}

/// What its author must know about a change: the calls that it would deny or send elsewhere, and its [`side_effects`]. Each
/// line is a warning.
pub fn warnings(change: &SharedChange) -> String {
    without_effect(change) + &risks(change)
}

/// The [`warnings`] that a person must confirm.
pub fn risks(change: &SharedChange) -> String {
    let poll = change.poll.as_ref();
    let denied =
        poll.and_then(|poll| poll.access.as_ref()).into_iter().flat_map(|access| &access.items).flat_map(
            |item| [access_line(item, item.denied, DENIED), access_line(item, item.undecided, UNDECIDED)],
        );
    // Requests that have no route now can only gain.
    let moved = poll.and_then(|poll| poll.effect.as_ref()).into_iter().flat_map(|effect| &effect.items);
    let missing = poll.and_then(|poll| poll.access.as_ref()).map(|access| access.missing.join(", "));
    let unknown = (missing.filter(|nodes| !nodes.is_empty())).map(|nodes| {
        format!("the effect on calls to {} is unknown, because no report has arrived\n", printable(&nodes))
    });
    let lines =
        denied.flatten().chain(unknown).chain(moved.filter(|item| item.from != "no_route").filter_map(line));
    other_risks(change) + &lines.map(|line| format!("warning: {line}")).collect::<String>()
}

/// The warnings that [`format_effect`] does not have: entries without effect, routes that would take the calls of other
/// services, timeouts and rate limits that recent requests exceed, and the rollouts that the change would end.
pub fn side_effects(change: &SharedChange) -> String {
    without_effect(change) + &other_risks(change)
}

fn without_effect(change: &SharedChange) -> String {
    let Some(poll) = &change.poll else { return String::new() };
    // The check of the entry itself finds unknown names, and what shadows it at the queried sidecar.
    let has_finding = |key: &str| change.findings.iter().any(|found| found.file == key);
    let line = |(key, cause): (&String, &String)| {
        let (part, why) = match Cause::ALL.into_iter().find(|one| one.as_str() == cause)? {
            Cause::NoSidecar | Cause::Shadowed if has_finding(key) => return None,
            // The line of the hidden part says more.
            _ if poll.hidden.iter().any(|part| (&part.key, &part.cause) == (key, cause)) => return None,
            Cause::OtherListener => return None,
            Cause::NoSidecar => ("", "it applies to no running sidecar"),
            Cause::Shadowed => ("", "other routes or rules decide all of its requests"),
            Cause::Uncaptured => ("`egress` in ", "none of its sidecars captures connections"),
            Cause::Unprotected => (
                "",
                "its ports stay open; rules protect another port than the application's only with capture and strict \
                 mutual TLS, and not port 22 or those in `mtls.open_ports`",
            ),
            Cause::Overridden => {
                ("`timeout` in ", "recent requests get their timeout from a route or a more specific setting")
            }
            Cause::Same => ("the change of ", "all sidecars have these settings already, or override them"),
        };
        Some(format!("warning: {part}`{}` has no effect: {why}\n", printable(key)))
    };
    let is_news = |part: &&HiddenPart| part.cause != Cause::Shadowed.as_str() || !has_finding(&part.key);
    poll.no_effect
        .iter()
        .filter_map(line)
        .chain(poll.hidden.iter().filter(is_news).map(hidden_line))
        .collect()
}

pub(crate) fn hidden_line(HiddenPart { key, setting, reason, services, .. }: &HiddenPart) -> String {
    let setting = setting.as_ref().map(|setting| format!("`{setting}` in ")).unwrap_or_default();
    let place = match services.len() {
        0 => String::new(),
        1..=3 => format!(" at {}", services.join(", ")),
        count => format!(" at {}", counted(count, "service")),
    };
    format!(
        "warning: {}\n",
        printable(&format!("{setting}`{key}` has no effect on some or all requests{place}: {reason}"))
    )
}

fn other_risks(change: &SharedChange) -> String {
    let effect = change.poll.as_ref().and_then(|poll| poll.effect.as_ref());
    let captures = effect.into_iter().flat_map(|effect| &effect.captures).map(capture_line);
    let timeouts = change.poll.iter().flat_map(|poll| &poll.timeouts).map(timeout_line);
    let rates = change.poll.iter().flat_map(|poll| &poll.rate_limits).map(rate_line);
    let closing = change.poll.iter().flat_map(|poll| &poll.closing_rules).map(closing_line);
    captures.chain(timeouts).chain(rates).chain(closing).chain(change.ends.iter().map(ended_line)).collect()
}

fn closing_line(ClosingRule { key, from, to }: &ClosingRule) -> String {
    let [key, from, to] = [key, from, to].map(|text| printable(text));
    format!(
        "warning: `{key}` would close all connections {from} → {to}: it is about requests, and {to} has `protocol: tcp`\n"
    )
}

fn timeout_line(ShortTimeout { from, to, setting, timeout_ms, requests, slower }: &ShortTimeout) -> String {
    let [from, to, setting] = [from, to, setting].map(|text| printable(text));
    format!(
        "warning: {}{slower} of the last {} {from} → {to} took longer than the new `{setting}` of {}\n",
        if slower < requests { "at least " } else { "" },
        counted(requests, "request"),
        short_duration(Duration::from_millis(*timeout_ms))
    )
}

fn rate_line(LowRateLimit { name, service, limit_per_second, recent_per_second }: &LowRateLimit) -> String {
    let is_whole = |(seconds, _): &(f64, &str)| (limit_per_second * seconds + 1e-9).fract() < 1e-6;
    let (seconds, unit) = [(1.0, "s"), (60.0, "m")].into_iter().find(is_whole).unwrap_or((3600.0, "h"));
    format!(
        "warning: recent requests at {} have reached {:.0}/{unit}, but the rate limit `{}` allows {:.0}/{unit}\n",
        printable(service),
        (recent_per_second * seconds).ceil(),
        printable(name),
        limit_per_second * seconds
    )
}

fn capture_line(RouteCapture { route, services }: &RouteCapture) -> String {
    let (named, more) = services.split_at(services.len().min(MAX_NAMED));
    let more = if more.is_empty() { String::new() } else { format!(" and {} more", more.len()) };
    format!(
        "warning: the route `{}` would take the calls of other services: {}{more}; limit it with `match.hosts`\n",
        printable(route),
        printable(&named.join(", "))
    )
}

pub(crate) fn ended_line(EndedRollout { name, key }: &EndedRollout) -> String {
    format!(
        "warning: this change of `{}` would end the running rollout `{}`\n",
        printable(key),
        printable(name)
    )
}

/// Formats `effect` and `not_asked` of a response to `outrigger apply`, with one line per service whose requests would
/// be routed differently.
pub fn format_effect(poll: &Poll) -> String {
    let mut text = match poll.not_asked {
        0 => String::new(),
        more => format!("{} not queried\n", counted(more, "more sidecar")),
    };
    text.extend(poll.access.as_ref().map(format_access));
    let Some(effect) = &poll.effect else { return text };
    for name in effect.unseen.iter().map(|name| printable(name)) {
        text.push_str(&format!(
            "no route has matched on `{name}` so far; recent requests are evaluated without it\n"
        ));
    }
    let items = effect.items.as_slice();
    let lines: Vec<String> = items.iter().filter_map(line).collect();
    text.push_str(&match (items, lines.as_slice()) {
        ([], _) => "no recent requests are known that could be affected\n".to_owned(),
        (_, []) => "no recent request would be routed differently\n".to_owned(),
        (_, lines) => lines.concat(),
    });
    text
}

/// Formats lines such as `50 % of recent calls cart → pay would be denied`.
fn format_access(AccessEffect { items, missing }: &AccessEffect) -> String {
    let lines = items.iter().flat_map(|item| {
        let fates = [(item.denied, DENIED), (item.allowed, "be allowed"), (item.undecided, UNDECIDED)];
        fates.into_iter().filter_map(move |(calls, fate)| access_line(item, calls, fate))
    });
    let mut text: String = lines.collect();
    if items.is_empty() {
        text.push_str("no recent calls are known that the rules could affect\n");
    } else if text.is_empty() {
        text.push_str("no sampled call would be decided differently\n");
    }
    if !missing.is_empty() {
        text.push_str(&format!("not included: calls to {}\n", printable(&missing.join(", "))));
    }
    text
}

fn access_line(item: &AccessShift, calls: u64, fate: &str) -> Option<String> {
    let share = percent(calls as f64, item.calls as f64)?;
    Some(format!(
        "{share} of recent calls {} → {} would {fate}\n",
        printable(&item.from),
        printable(&item.to)
    ))
}

/// Formats a line such as `12 % of recent requests to shop would go to shop-v2; 0 would find no route`; `None` if
/// nothing changes.
fn line(item: &TrafficShift) -> Option<String> {
    let from = &*item.from;
    let share = |requests: f64| percent(requests, item.requests);
    let mut moved = Vec::new();
    for (service, requests) in &item.to {
        if item.service.as_ref() != Some(service) {
            moved.extend(share(*requests).map(|share| (share, format!("go to {}", printable(service)))));
        }
    }
    for (kind, requests, what) in [
        ("answered", item.answered, "get a response from their sidecar"),
        ("passed_on", item.passed_on, "pass through without a route"),
    ] {
        if from != kind {
            moved.extend(share(requests).map(|share| (share, what.to_owned())));
        }
    }
    let lost = share(item.no_route).filter(|_| from != "no_route");
    let which = match from {
        "service" => format!("to {}", printable(item.service.as_deref().unwrap_or("-"))),
        "answered" => "with a response from their sidecar".to_owned(),
        "passed_on" => "that pass through without a route".to_owned(),
        _ => "that match no route".to_owned(),
    };
    let mut end = String::new();
    if moved.is_empty() {
        moved.extend(lost.map(|share| (share, "match no route".to_owned())));
    } else if from != "no_route" {
        end = format!("; {} would match no route", lost.unwrap_or_else(|| "0".to_owned()));
    }
    let ((share, what), others) = moved.split_first()?;
    let others: String = others.iter().map(|(share, what)| format!(", {share} would {what}")).collect();
    Some(format!("{share} of recent requests {which} would {what}{others}{end}\n"))
}

/// Formats a percentage; `None` for zero. A part that is neither zero nor everything is never rounded to 0 % or 100 %.
fn percent(part: f64, total: f64) -> Option<String> {
    let percent = 100.0 * part / total;
    match percent {
        _ if part <= 0.0 || total <= 0.0 => None,
        ..1.0 => Some("less than 1 %".to_owned()),
        99.0..100.0 => Some("99 %".to_owned()),
        _ => Some(format!("{percent:.0} %")),
    }
}

/// Names come from other machines, and must not send commands to a terminal.
fn printable(text: &str) -> String {
    text.chars().map(sanitise_char).take(MAX_CHARS).collect()
}

const DENIED: &str = "be denied";
const UNDECIDED: &str = "depend on their headers or claims";
const MAX_NAMED: usize = 10;
const MAX_CHARS: usize = 1000;

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::json::parsed;

    fn item(from: &str, service: Option<&str>, to: &Value, others: [f64; 3]) -> Value {
        let [answered, passed_on, no_route] = others;
        json!({
            "from": from, "service": service, "requests": 200.0, "to": to,
            "answered": answered, "passed_on": passed_on, "no_route": no_route,
        })
    }

    #[test]
    fn an_effect_line_shows_the_share_of_requests_and_its_new_destination() {
        for (item, expected) in [
            (
                item("service", Some("shop"), &json!({ "shop": 176.0, "shop-v2": 24.0 }), [0.0; 3]),
                Some("12 % of recent requests to shop would go to shop-v2; 0 would match no route\n"),
            ),
            (
                item("service", Some("shop"), &json!({ "a": 1.0, "b": 99.0 }), [50.0, 0.0, 50.0]),
                Some(
                    "less than 1 % of recent requests to shop would go to a, 50 % would go to b, 25 % would get a \
                     response from their sidecar; 25 % would match no route\n",
                ),
            ),
            (
                item("service", Some("shop"), &json!({ "shop": 199.0 }), [0.0, 0.0, 1.0]),
                Some("less than 1 % of recent requests to shop would match no route\n"),
            ),
            (
                item("no_route", None, &json!({ "shop": 199.5 }), [0.0, 0.0, 0.5]),
                Some("99 % of recent requests that match no route would go to shop\n"),
            ),
            (item("service", Some("shop"), &json!({ "shop": 200.0 }), [0.0; 3]), None),
            (item("no_route", None, &json!({}), [0.0, 0.0, 200.0]), None),
            (item("passed_on", None, &json!({}), [0.0, 200.0, 0.0]), None),
        ] {
            assert_eq!(line(&parsed(&item)).as_deref(), expected, "{item}");
        }
    }

    #[test]
    fn only_calls_that_may_be_lost_or_moved_and_ended_rollouts_are_warnings() {
        let calls = |from: &str, fate: &str| json!({ "from": from, "to": "pay", "calls": 4, fate: 2 });
        let mut change = json!({
            "access": { "items": [calls("web", "allowed")] },
            "effect": { "items": [item("no_route", None, &json!({ "pay": 200.0 }), [0.0; 3])] },
        });
        assert_eq!(warnings(&parsed(&change)), "");
        change["access"]["items"][0] = calls("cart", "denied");
        change["effect"]["items"][0] = item("service", Some("shop"), &json!({ "pay": 200.0 }), [0.0; 3]);
        change["effect"]["captures"] = json!([{ "route": "pay", "services": ["cart", "shop"] }]);
        change["ends"] = json!([{ "name": "team", "key": "routes/pay" }]);
        assert_eq!(
            warnings(&parsed(&change)),
            "warning: the route `pay` would take the calls of other services: cart, shop; limit it with `match.hosts`\n\
             warning: this change of `routes/pay` would end the running rollout `team`\n\
             warning: 50 % of recent calls cart → pay would be denied\n\
             warning: 100 % of recent requests to shop would go to pay; 0 would match no route\n"
        );
    }

    #[test]
    fn no_effect_is_printed_if_none_was_requested() {
        assert_eq!(format_effect(&parsed(&json!({ "effect": null, "not_asked": 0 }))), "");
        let no_requests = json!({ "effect": { "items": [], "unseen": ["x-canary"] }, "not_asked": 3 });
        assert_eq!(
            format_effect(&parsed(&no_requests)),
            "3 more sidecars not queried\nno route has matched on `x-canary` so far; recent requests are evaluated without \
             it\nno recent requests are known that could be affected\n"
        );
        let stays = item("service", Some("shop"), &json!({ "shop": 200.0 }), [0.0; 3]);
        let stays = json!({ "effect": { "items": [stays], "unseen": [] } });
        assert_eq!(format_effect(&parsed(&stays)), "no recent request would be routed differently\n");
    }
}
