//! Shows which sidecars have applied the shared configuration: a summary after a write, and a table.

use std::time::Duration;

use outrigger_api::{
    Received,
    shared::{SidecarList, SidecarStanding},
};
use outrigger_console::{
    admin::{AdminArgs, AdminError, percent_encode, printable},
    columns::{cell, format_columns, or_dash, section, state_cell, words},
};

/// Maximum number of sidecars named per state in the summary.
const MAX_NAMED: usize = 5;

/// Like [`query`], and asks only the sidecars that the change at `revision` concerns.
pub(super) fn query_concerned(
    admin: &AdminArgs,
    key: Option<&str>,
    revision: u64,
    wait: Duration,
) -> Result<Received<SidecarList>, AdminError> {
    admin.with_extra_timeout(wait).get(&(path(key, Some(revision), wait) + "&concerned"))
}

/// Queries all sidecars about `key`, or about all shared entries, at `revision`. They have `wait` to reach that
/// revision.
///
/// # Errors
/// See [`AdminError`].
pub(super) fn query(
    admin: &AdminArgs,
    key: Option<&str>,
    revision: Option<u64>,
    wait: Duration,
) -> Result<Received<SidecarList>, AdminError> {
    admin.with_extra_timeout(wait).get(&path(key, revision, wait))
}

fn path(key: Option<&str>, revision: Option<u64>, wait: Duration) -> String {
    let key = key.map(|key| format!("&key={}", percent_encode(key))).unwrap_or_default();
    let revision = revision.map(|revision| format!("&revision={revision}")).unwrap_or_default();
    format!("/v1/state/sidecars?wait={}ms{key}{revision}", wait.as_millis())
}

/// Returns a summary: `applied by 5 of 6; rejected by web-2: OR201: …`.
pub(super) fn summary(response: &SidecarList) -> String {
    let items = &response.items;
    let in_states = |states: &[&str]| -> Vec<&SidecarStanding> {
        items.iter().filter(|item| states.contains(&&*item.state)).collect()
    };
    let applied = in_states(&["applied", "absent", "current"]);
    let total = items.len() - in_states(&["elsewhere", "no_store"]).len();
    let mut text = match total {
        0 => "no live sidecar is affected".to_owned(),
        total => format!("applied by {} of {total}", applied.len()),
    };
    let mut append = |what: &str, states: &[&str], detail: fn(&SidecarStanding) -> String| {
        let matching = in_states(states);
        let shown: Vec<String> =
            matching.iter().take(MAX_NAMED).map(|item| cell(&item.node) + &detail(item)).collect();
        if !shown.is_empty() {
            let more = matching.len() - shown.len();
            let more = if more == 0 { String::new() } else { format!(" and {more} more") };
            text.push_str(&format!("; {what} {}{more}", shown.join(", ")));
        }
    };
    append("rejected by", &["quarantined"], reason);
    append("pending on", &["behind"], |item| {
        format!(" (at revision {}){}", or_dash(item.revision), reason(item))
    });
    append("not followed by", &["differs"], reason);
    append("no response from", &["silent"], reason);
    append("unknown (older version):", &["untold"], |_| String::new());
    append("without this store:", &["no_store"], |_| String::new());
    match response.not_asked {
        more @ 1.. => text + &format!("; {more} more not queried"),
        0 => text,
    }
}

fn reason(item: &SidecarStanding) -> String {
    item.reason.as_deref().map_or(String::new(), |message| format!(": {}", printable(message)))
}

/// Returns a table with one line per sidecar, and the entries that each has rejected.
pub(super) fn table(response: &SidecarList) -> String {
    let items = &response.items;
    let row = |item: &SidecarStanding| {
        let rejected = words(item.left_out.iter().flatten().map(|rejected| cell(&rejected.key)));
        let state = state_cell(&item.state);
        [cell(&item.node), cell(&item.service), state, or_dash(item.revision), rejected]
    };
    let rejected = items.iter().flat_map(|item| {
        item.left_out.iter().flatten().map(move |rejected| {
            [cell(&item.node), cell(&rejected.key), rejected.revision.to_string(), cell(&rejected.reason)]
        })
    });
    let unenforced = items.iter().flat_map(|item| {
        let reasons = item.unenforced.iter().chain(&item.outbound_bypass);
        reasons.map(move |reason| [cell(&item.node), printable(reason)])
    });
    format_columns(["NODE", "SERVICE", "STATE", "REVISION", "REJECTED"], items.iter().map(row))
        + &section("rejected entries", ["NODE", "KEY", "REVISION", "REASON"], rejected)
        + &section("not enforced", ["NODE", "REASON"], unenforced)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::change::json::parsed;

    fn response() -> Value {
        let rejected = json!({ "key": "routes/a", "revision": 7, "reason": "OR201: no `x`" });
        json!({ "key": "routes/a", "revision": 7, "not_asked": 0, "items": [
            { "node": "api-1", "service": "api", "state": "applied", "revision": 7, "left_out": [] },
            { "node": "api-2", "service": "api", "state": "elsewhere", "revision": 7, "left_out": [] },
            { "node": "old", "service": "api", "state": "untold" },
            { "node": "slow", "service": "api", "state": "behind", "revision": 3, "left_out": [] },
            { "node": "web-1", "service": "web", "state": "quarantined", "revision": 7, "reason": "OR201: no `x`",
              "left_out": [rejected] },
        ] })
    }

    #[test]
    fn the_summary_names_sidecars_that_have_not_applied_an_entry_and_why() {
        assert_eq!(
            summary(&parsed(&response())),
            "applied by 1 of 4; rejected by web-1: OR201: no `x`; pending on slow (at revision 3); unknown (older version): \
             old"
        );
        let many: Vec<Value> =
            (0..7).map(|number| json!({ "node": format!("n{number}"), "state": "no_store" })).collect();
        assert_eq!(
            summary(&parsed(&json!({ "items": many, "not_asked": 2 }))),
            "no live sidecar is affected; without this store: n0, n1, n2, n3, n4 and 2 more; 2 more not queried"
        );
    }

    #[test]
    fn the_table_lists_sidecars_and_their_rejected_entries() {
        let text = table(&parsed(&response()));
        let states: Vec<_> = text.lines().take(6).filter_map(|line| line.split_whitespace().nth(2)).collect();
        assert_eq!(states, ["STATE", "applied", "not-applicable", "older-version", "behind", "rejected"]);
        assert!(text.contains("slow   api      behind          3         -\n"), "{text}");
        assert!(
            text.ends_with(
                "\nrejected entries:\nNODE   KEY       REVISION  REASON\nweb-1  routes/a  7         OR201: no `x`\n"
            ),
            "{text}"
        );
    }
}
