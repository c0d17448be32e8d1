//! Formats the shared state and its changes: removed lines start with `-`, added lines with `+`.

use serde_json::Value;

use crate::commands::votes::objections;
use outrigger_console::{
    admin::printable,
    columns::{elements, format_columns, text_cell},
};

/// Formats the changes, entry by entry.
pub(super) fn diff(response: &Value) -> String {
    let changes =
        if elements(&response["items"]).is_empty() { "no changes\n".to_owned() } else { entries(response) };
    format!("from revision {} to {}\n{changes}", response["from"], response["to"])
}

/// Formats the history. For changes of one transaction, the first row has the reason and the votes of the sidecars.
pub(super) fn log(response: &Value) -> String {
    let items = elements(&response["items"]);
    let row = |(index, item): (usize, &Value)| {
        let [at, change, key, author] = ["at", "change", "key", "author"].map(|name| text_cell(&item[name]));
        let is_same = index > 0 && items[index - 1]["revision"] == item["revision"];
        let bundle = if is_same { "\"".to_owned() } else { bundle(&item["bundle"]) };
        [item["revision"].to_string(), at, change, key, author, bundle]
    };
    let heading = ["REVISION", "AT", "CHANGE", "KEY", "AUTHOR", "BUNDLE"];
    format_columns(heading, items.iter().enumerate().map(row))
}

/// Formats the origin of a change: `apply for shop-team (new limits): 3 of 4 agreed, not web-2`.
fn bundle(bundle: &Value) -> String {
    if bundle.is_null() {
        return "-".to_owned();
    }
    let mut text = text_cell(&bundle["order"]);
    if let Some(owner) = bundle["owner"].as_str() {
        text.push_str(&format!(" for {}", printable(owner)));
    }
    if let Some(to) = bundle["to"].as_u64() {
        text.push_str(&format!(" to {to}"));
    }
    if let Some(message) = bundle["message"].as_str() {
        text.push_str(&format!(" ({})", printable(message)));
    }
    let votes = |name: &str| bundle["votes"][name].as_u64().unwrap_or_default();
    let all: u64 = ["yes", "no", "silent", "untold"].into_iter().map(votes).sum();
    if all > 0 {
        text.push_str(&format!(": {} of {all} agreed", votes("yes")));
    }
    let against: Vec<String> = elements(&bundle["votes"]["against"]).iter().map(text_cell).collect();
    if !against.is_empty() {
        text.push_str(&format!(", not {}", against.join(", ")));
    }
    for when in ["before", "after"] {
        text.push_str(&figures(when, &bundle["numbers"][when]));
    }
    text + &rollout(&bundle["rollout"])
}

/// Formats request statistics: `; before: 120 requests, 0 % failed, p99 5 ms`.
fn figures(label: &str, figures: &Value) -> String {
    let Some(requests) = figures["requests"].as_u64() else { return String::new() };
    let p99 = figures["p99_ms"].as_f64().map_or_else(String::new, |p99| format!(", p99 {p99} ms"));
    format!("; {label}: {requests} requests, {} % failed{p99}", figures["error_percent"])
}

/// Formats the result of a rollout: `; rollout done: before 120 requests, 0 % failed, p99 5 ms; ring 1: ...`.
fn rollout(rollout: &Value) -> String {
    if rollout.is_null() {
        return String::new();
    }
    let mut text = format!("; rollout {}", text_cell(&rollout["state"]));
    if let Some(reason) = rollout["reason"].as_str() {
        text.push_str(&format!(" ({})", printable(reason)));
    }
    text.push_str(&figures("before", &rollout["before"]));
    for passed in elements(&rollout["passed"]) {
        text.push_str(&figures(&format!("ring {}", text_cell(&passed["ring"])), &passed["figures"]));
    }
    text
}

/// Formats the result of a revert, or of its dry run.
pub(super) fn revert(response: &Value) -> String {
    let to = &response["to"];
    if elements(&response["items"]).is_empty() {
        return format!("nothing to do: the state equals revision {to}\n");
    }
    let last = match response["written"].as_u64() {
        Some(written) => format!("\nreverted to revision {to}: revision {written}\n"),
        None => format!("\nwould be reverted to revision {to}; current revision {}\n", response["revision"]),
    };
    entries(response) + &last + &objections(response)
}

/// Formats the change of each entry.
pub(crate) fn entries(response: &Value) -> String {
    elements(&response["items"]).iter().map(entry).collect()
}

/// Formats one entry: the change, its authors, and its lines.
fn entry(item: &Value) -> String {
    let mut text = format!("\n{} {}\n", text_cell(&item["what"]), text_cell(&item["key"]));
    for change in elements(&item["changes"]) {
        let [at, author, what] = ["at", "author", "change"].map(|name| text_cell(&change[name]));
        text.push_str(&format!("  {what} at revision {}, {at}, by {author}\n", change["revision"]));
    }
    let side = |name: &str| item[name]["value"].as_str().unwrap_or_default().lines().collect::<Vec<_>>();
    let (before, after) = (side("before"), side("after"));
    let same = |pairs: &mut dyn Iterator<Item = (&&str, &&str)>| pairs.take_while(|(a, b)| a == b).count();
    let head = same(&mut before.iter().zip(&after));
    let max_tail = before.len().min(after.len()) - head;
    let tail = same(&mut before.iter().rev().zip(after.iter().rev())).min(max_tail);
    for (sign, lines) in [('-', &before), ('+', &after)] {
        for line in &lines[head..lines.len() - tail] {
            text.push_str(&format!("  {sign} {}\n", printable(line)));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_diff_shows_the_author_and_the_changed_lines() {
        let response = json!({
            "from": 3, "to": 9,
            "items": [
                {
                    "key": "routes/a", "what": "changed",
                    "before": { "value": "name: a\nservice: api\ntimeout: 1s\n" },
                    "after": { "value": "name: a\nservice: api-v2\nretry: {}\ntimeout: 1s\n" },
                    "changes": [{ "revision": 7, "change": "put", "at": "2026-01-31T14:02:00.000Z",
                                  "author": "user/alice via node/web-1" }],
                },
                { "key": "routes/b", "what": "removed", "before": { "value": "service: x" }, "after": null,
                  "changes": [] },
                { "key": "routes/c", "what": "same", "before": { "value": "x\nx" }, "after": { "value": "x\nx" } },
            ],
        });
        assert_eq!(
            diff(&response),
            "from revision 3 to 9\n\
             \nchanged routes/a\n  put at revision 7, 2026-01-31T14:02:00.000Z, by user/alice via node/web-1\n  \
             - service: api\n  + service: api-v2\n  + retry: {}\n\
             \nremoved routes/b\n  - service: x\n\nsame routes/c\n"
        );
        assert!(diff(&json!({ "from": 3, "to": 3, "items": [] })).ends_with("no changes\n"));
    }

    #[test]
    fn the_log_shows_the_purpose_and_dissenting_votes_of_a_bundle() {
        let votes = json!({ "yes": 3, "no": 1, "silent": 0, "untold": 0, "against": ["web-2"] });
        let note = json!({ "order": "apply", "owner": "team", "message": "more", "votes": votes });
        let item = |revision: u64, bundle: &Value| json!({ "revision": revision, "key": "routes/a", "bundle": bundle });
        let text = log(&json!({ "items": [item(9, &note), item(9, &note), item(8, &Value::Null)] }));
        let ends = ["BUNDLE", "  apply for team (more): 3 of 4 agreed, not web-2", "  \"", "  -"];
        assert!(text.lines().zip(ends).all(|(line, end)| line.ends_with(end)), "{text}");
        assert_eq!(bundle(&json!({ "order": "revert", "to": 17 })), "revert to 17");
        let figures = |requests: u64| json!({ "requests": requests, "error_percent": 0.5, "p99_ms": 5.0 });
        let numbers = json!({ "before": figures(9), "after": figures(8) });
        assert_eq!(
            bundle(&json!({ "order": "apply", "numbers": numbers })),
            "apply; before: 9 requests, 0.5 % failed, p99 5 ms; after: 8 requests, 0.5 % failed, p99 5 ms"
        );
        let passed = json!([{ "ring": "1", "figures": figures(7) }]);
        let going = json!({ "state": "withdrawn", "reason": "late", "before": figures(9), "passed": passed });
        let text = bundle(&json!({ "order": "apply", "rollout": going }));
        assert!(
            text.starts_with("apply; rollout withdrawn (late); before: 9") && text.contains("; ring 1: 7"),
            "{text}"
        );
    }

    #[test]
    fn a_diff_of_repeated_lines_shows_only_the_added_or_removed_copies() {
        let item = |before: &str, after: &str| json!({ "key": "k", "what": "changed", "before": { "value": before }, "after": { "value": after } });
        assert_eq!(entry(&item("x\nx", "x\nx\nx")), "\nchanged k\n  + x\n");
        assert_eq!(entry(&item("x\nx\nx", "x")), "\nchanged k\n  - x\n  - x\n");
        assert_eq!(entry(&item("", "a\u{1b}b")), "\nchanged k\n  + a b\n");
    }

    #[test]
    fn a_revert_says_whether_it_was_done() {
        let item = json!({ "key": "routes/a", "what": "added", "before": null, "after": { "value": "a" } });
        let tried = json!({ "to": 3, "revision": 9, "applied": false, "items": [item] });
        let would = "\nadded routes/a\n  + a\n\nwould be reverted to revision 3; current revision 9\n";
        assert_eq!(revert(&tried), would);
        let mut done = tried.clone();
        done["written"] = 10.into();
        assert!(revert(&done).ends_with("\nreverted to revision 3: revision 10\n"));
        assert!(revert(&json!({ "to": 3, "items": [] })).starts_with("nothing to do"));
    }
}
