//! The votes of the sidecars on a change of shared configuration: how long to wait for them, and how to print them.

use std::time::Duration;

use serde_json::Value;

use outrigger_console::{
    admin::printable,
    columns::{elements, text_cell},
};

/// Extra time for the votes of the other sidecars.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Lists conflicts and rejections with their reasons.
pub(super) fn objections(response: &Value) -> String {
    let mut text = String::new();
    for conflict in elements(&response["conflicts"]) {
        text.push_str(&format!("{}: {}\n", text_cell(&conflict["key"]), text_cell(&conflict["reason"])));
    }
    for vote in elements(&response["votes"]).iter().filter(|vote| vote["vote"] != "yes") {
        let reason = vote["reason"]
            .as_str()
            .map_or_else(|| "the sidecar runs an older version without votes".to_owned(), printable);
        text.push_str(&format!(
            "{} votes {}: {}\n",
            text_cell(&vote["node"]),
            text_cell(&vote["vote"]),
            reason.trim()
        ));
    }
    text
}
