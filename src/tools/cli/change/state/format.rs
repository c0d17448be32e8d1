//! Formats the shared state and its changes: removed lines start with `-`, added lines with `+`.

use std::collections::HashMap;

use crate::change::json::sorted;
use crate::change::votes::{objections, reason};
use outrigger_api::shared::{
    BeforeRestore, ChangeNote, EntryDifference, RequestFigures, RolloutNote, SharedDiff, SharedLog,
    SharedLogItem, SharedRevert,
};
use outrigger_changes::preview;
use outrigger_config::Record;
use outrigger_console::{
    admin::printable,
    columns::{cell, format_columns, optional_cell, wrap},
};
use outrigger_types::counted;

/// Formats the changes, entry by entry.
pub(super) fn diff(diff: &SharedDiff) -> String {
    let changes = if diff.items.is_empty() { "no changes\n".to_owned() } else { entries(&diff.items) };
    format!("from revision {} to {}\n{changes}", diff.from, diff.to)
}

/// Formats the history. Below the rows of one transaction are its reason, the votes and its effect on requests.
pub(super) fn log(SharedLog { items, .. }: &SharedLog) -> String {
    let table = format_columns(["REVISION", "AT", "CHANGE", "KEY", "AUTHOR"], items.iter().map(log_row));
    let mut lines = table.split_inclusive('\n');
    let mut text: String = lines.next().into_iter().collect();
    for transaction in items.chunk_by(|a, b| a.change.revision == b.change.revision) {
        for (item, line) in transaction.iter().zip(lines.by_ref()) {
            text += line;
            text.extend(detail(item).map(|detail| wrap("  ", &detail)));
        }
        let note = transaction.iter().find_map(|item| item.change.bundle.as_ref()).map(bundle);
        text.extend(note.unwrap_or_default().lines().map(|line| wrap("  ", line)));
    }
    text
}

pub(super) fn log_row(SharedLogItem { key, change, action, .. }: &SharedLogItem) -> [String; 5] {
    let (at, what) = (optional_cell(change.at.as_ref()), action.as_ref().unwrap_or(&change.change));
    [change.revision.to_string(), at, cell(what), cell(key), cell(&change.author)]
}

/// Of a change that is no shared entry.
pub(super) fn detail(item: &SharedLogItem) -> Option<String> {
    item.action.as_ref().and(item.values.first()).map(|text| printable(text).to_string())
}

/// Formats the origin of a change: `apply for shop-team (new limits): 3 of 4 agreed, not web-2`.
fn bundle(note: &ChangeNote) -> String {
    let mut text = cell(&note.order);
    if let Some(owner) = &note.owner {
        text.push_str(&format!(" for {}", printable(owner)));
    }
    if let Some(to) = note.to {
        text.push_str(&format!(" to {to}"));
    }
    if let Some(message) = &note.message {
        text.push_str(&format!(" ({})", printable(message)));
    }
    let votes = &note.votes;
    let all = [votes.yes, votes.no, votes.silent, votes.untold].into_iter().fold(0, usize::saturating_add);
    if all > 0 {
        text.push_str(&format!(": {} of {all} agreed", votes.yes));
    }
    let against: Vec<String> = votes.against.iter().map(cell).collect();
    if !against.is_empty() {
        text.push_str(&format!(", not {}", against.join(", ")));
    }
    if let Some(numbers) = &note.numbers {
        text.push_str(&figures("before", numbers.before.as_ref()));
        text.push_str(&figures("after", numbers.after.as_ref()));
    }
    text + &note.rollout.as_ref().map(rollout).unwrap_or_default()
}

/// Formats request statistics on a new line: `before: 120 requests, 0.0 % failed, p99 5 ms`.
fn figures(label: &str, figures: Option<&RequestFigures>) -> String {
    let Some(RequestFigures { requests, error_percent, p99_ms }) = figures else { return String::new() };
    let p99 = p99_ms.map_or_else(String::new, |p99| format!(", p99 {p99} ms"));
    // As in the JSON, a whole percentage has a decimal place.
    format!("\n{label}: {}, {} % failed{p99}", counted(requests, "request"), sorted(error_percent))
}

/// Formats the result of a rollout on new lines, one for each ring.
fn rollout(rollout: &RolloutNote) -> String {
    let mut text = format!("\nrollout {}", cell(&rollout.state));
    if let Some(reason) = &rollout.reason {
        text.push_str(&format!(" ({})", printable(reason)));
    }
    text.push_str(&figures("before", rollout.before.as_ref()));
    for passed in &rollout.passed {
        text.push_str(&figures(&format!("ring {}", cell(&passed.ring)), Some(&passed.figures)));
    }
    text
}

/// Formats the result of a revert, or of its dry run.
pub(super) fn revert(SharedRevert { to, change }: &SharedRevert) -> String {
    let effect = change.poll.as_ref().map(preview::format_effect).unwrap_or_default();
    let differences = entries(&change.items) + &effect;
    let last = match (&change.before_restore, change.written) {
        (None, _) if change.items.is_empty() => {
            return format!("nothing to do: the state equals revision {to}\n");
        }
        (None, Some(written)) => format!("\nreverted to revision {to}: revision {written}\n"),
        (None, None) => {
            format!("\nwould be reverted to revision {to}; current revision {}\n", change.revision)
        }
        (Some(told), _) if change.items.is_empty() && told.given_up.is_empty() && told.missing_rules == 0 => {
            format!("nothing to do: the members know of no change that the store lacks\n{}", witnesses(told))
        }
        (Some(told), Some(written)) => format!("\nwritten: revision {written}\n{}", witnesses(told)),
        (Some(told), None) => {
            format!("\nnot written; current revision {}\n{}", change.revision, witnesses(told))
        }
    };
    differences + &last + &objections(change, reason)
}

/// Says on whose word the state before a restore rests.
fn witnesses(told: &BeforeRestore) -> String {
    let BeforeRestore { known_by, differing, unanswered, changed_since, given_up, missing_rules } = told;
    let line = |(what, names): (&str, &Vec<String>)| {
        (!names.is_empty()).then(|| format!("{what}: {}\n", abridged(names)))
    };
    let lines = [
        ("known to", known_by),
        ("had another state", differing),
        ("could not be asked", unanswered),
        ("changed since the restore, and left alone", changed_since),
        ("members give up their newer version of", given_up),
    ];
    let missing = (*missing_rules > 0).then(|| {
        format!("lost access rules that no member has, and that you must write again: {missing_rules}\n")
    });
    lines.into_iter().filter_map(line).chain(missing).collect()
}

fn abridged(names: &[String]) -> String {
    const MAX_NAMED: usize = 10;
    let shown = names.iter().take(MAX_NAMED).map(cell).collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_NAMED) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Formats the change of each entry.
pub(crate) fn entries(items: &[EntryDifference]) -> String {
    items.iter().map(entry).collect()
}

/// Formats one entry: the change, its authors, and the values that differ.
fn entry(item: &EntryDifference) -> String {
    let mut text = format!("\n{} {}\n", cell(&item.what), cell(&item.key));
    for change in item.changes.iter().flatten() {
        let (at, author, what) =
            (optional_cell(change.at.as_ref()), cell(&change.author), cell(&change.change));
        text.push_str(&format!("  {what} at revision {}, {at}, by {author}\n", change.revision));
    }
    let texts =
        [&item.before, &item.after].map(|side| side.as_ref().and_then(|side| side.content.value.as_deref()));
    for (sign, line) in by_key(&item.key, texts).unwrap_or_else(|| by_line(texts)) {
        text.push_str(&format!("  {sign} {}\n", printable(&line)));
    }
    text
}

/// The values that differ, with the paths of their keys. `None` if a text is no valid mapping, or only its form differs.
fn by_key(key: &str, texts: [Option<&str>; 2]) -> Option<Vec<(char, String)>> {
    let [before, after] = texts.map(|text| match text {
        Some(text) => Record::from_any_key(key, text.to_owned().into())?.values_by_path(),
        None => Some(Vec::new()),
    });
    let (before, after) = (before?, after?);
    let mut unmatched: HashMap<&String, &String> = after.iter().map(|(path, value)| (path, value)).collect();
    let mut lines = Vec::new();
    for (path, old) in &before {
        let new = unmatched.remove(path);
        if new != Some(old) {
            lines.push(('-', format!("{path}: {old}")));
            lines.extend(new.map(|new| ('+', format!("{path}: {new}"))));
        }
    }
    let added = after.iter().filter(|(path, _)| unmatched.contains_key(path));
    lines.extend(added.map(|(path, new)| ('+', format!("{path}: {new}"))));
    Some(lines).filter(|lines| !lines.is_empty())
}

/// The lines between the common start and the common end.
fn by_line(texts: [Option<&str>; 2]) -> Vec<(char, String)> {
    let [before, after] = texts.map(|text| text.unwrap_or_default().lines().collect::<Vec<_>>());
    let same = |pairs: &mut dyn Iterator<Item = (&&str, &&str)>| pairs.take_while(|(a, b)| a == b).count();
    let head = same(&mut before.iter().zip(&after));
    let max_tail = before.len().min(after.len()) - head;
    let tail = same(&mut before.iter().rev().zip(after.iter().rev())).min(max_tail);
    let differing = |sign: char, lines: &[&str]| -> Vec<(char, String)> {
        lines[head..lines.len() - tail].iter().map(|line| (sign, (*line).to_owned())).collect()
    };
    [differing('-', &before), differing('+', &after)].concat()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::change::json::parsed;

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
            diff(&parsed(&response)),
            "from revision 3 to 9\n\
             \nchanged routes/a\n  put at revision 7, 2026-01-31T14:02:00.000Z, by user/alice via node/web-1\n  \
             - service: api\n  + service: api-v2\n  + retry: {}\n\
             \nremoved routes/b\n  - service: x\n\nsame routes/c\n"
        );
        assert!(diff(&parsed(&json!({ "from": 3, "to": 3, "items": [] }))).ends_with("no changes\n"));
    }

    #[test]
    fn the_log_shows_the_purpose_and_dissenting_votes_of_a_bundle() {
        let votes = json!({ "yes": 3, "no": 1, "silent": 0, "untold": 0, "against": ["web-2"] });
        let note = json!({ "order": "apply", "owner": "team", "message": "more", "votes": votes });
        let item = |revision: u64, bundle: &Value| json!({ "revision": revision, "key": "routes/a", "bundle": bundle });
        let text = log(&parsed(&json!({ "items": [item(9, &note), item(9, &note), item(8, &Value::Null)] })));
        let ends = ["AUTHOR", "  -", "  -", "  apply for team (more): 3 of 4 agreed, not web-2", "  -"];
        assert!(text.lines().zip(ends).all(|(line, end)| line.ends_with(end)), "{text}");
        assert_eq!(bundle(&parsed(&json!({ "order": "revert", "to": 17 }))), "revert to 17");
        let figures = |requests: u64| json!({ "requests": requests, "error_percent": 0.5, "p99_ms": 5.0 });
        let numbers = json!({ "before": figures(9), "after": figures(8) });
        assert_eq!(
            bundle(&parsed(&json!({ "order": "apply", "numbers": numbers }))),
            "apply\nbefore: 9 requests, 0.5 % failed, p99 5 ms\nafter: 8 requests, 0.5 % failed, p99 5 ms"
        );
        let passed = json!([{ "ring": "1", "figures": figures(7) }]);
        let going = json!({ "state": "withdrawn", "reason": "late", "before": figures(9), "passed": passed });
        let text = bundle(&parsed(&json!({ "order": "apply", "rollout": going })));
        assert!(
            text.starts_with("apply\nrollout withdrawn (late)\nbefore: 9") && text.contains("\nring 1: 7"),
            "{text}"
        );
    }

    #[test]
    fn a_diff_of_repeated_lines_shows_only_the_added_or_removed_copies() {
        let item = |before: &str, after: &str| json!({ "key": "k", "what": "changed", "before": { "value": before }, "after": { "value": after } });
        assert_eq!(entry(&parsed(&item("x\nx", "x\nx\nx"))), "\nchanged k\n  + x\n");
        assert_eq!(entry(&parsed(&item("x\nx\nx", "x"))), "\nchanged k\n  - x\n  - x\n");
        assert_eq!(entry(&parsed(&item("", "a\u{1b}b"))), "\nchanged k\n  + a b\n");
    }

    #[test]
    fn a_diff_has_only_the_keys_that_differ_however_the_texts_are_written() {
        let before = "match: { path: /a, methods: [GET] }\nsplit:\n- { service: a, weight: 9 }\n- { service: b, weight: 1 }\ntimeout: 1s";
        let after = r#"{"match":{"methods":["GET","7"],"path":"/a"},"split":[{"service":"a","weight":9},{"service":"b","weight":2}]}"#;
        let item = json!({ "key": "routes/a", "what": "changed", "before": { "value": before }, "after": { "value": after } });
        assert_eq!(
            entry(&parsed(&item)),
            "\nchanged routes/a\n  - match.methods: [GET]\n  + match.methods: [GET, '7']\n  - split[1].weight: 1\n  \
             + split[1].weight: 2\n  - timeout: 1s\n"
        );
    }

    #[test]
    fn a_revert_says_whether_it_was_done() {
        let item = json!({ "key": "routes/a", "what": "added", "before": null, "after": { "value": "a" } });
        let tried = json!({ "to": 3, "revision": 9, "applied": false, "items": [item] });
        let would = "\nadded routes/a\n  + a\n\nwould be reverted to revision 3; current revision 9\n";
        assert_eq!(revert(&parsed(&tried)), would);
        let mut done = tried.clone();
        done["written"] = 10.into();
        assert!(revert(&parsed(&done)).ends_with("\nreverted to revision 3: revision 10\n"));
        assert!(revert(&parsed(&json!({ "to": 3, "items": [] }))).starts_with("nothing to do"));
    }
}
