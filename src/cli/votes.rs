//! The votes of the sidecars on a change of shared configuration: how long to wait for them, and how to print them.

use std::time::Duration;

use serde_json::Value;

use super::{
    admin::printable,
    columns::{elements, word},
};

/// Extra time for the votes of the other sidecars.
pub(super) const VOTES: Duration = Duration::from_secs(3);

/// Lists conflicts and rejections with their reasons.
pub(super) fn objections(told: &Value) -> String {
    let mut text = String::new();
    for conflict in elements(&told["conflicts"]) {
        text.push_str(&format!("{}: {}\n", word(&conflict["key"]), word(&conflict["reason"])));
    }
    for vote in elements(&told["votes"]).iter().filter(|vote| vote["vote"] != "yes") {
        let why = vote["reason"]
            .as_str()
            .map_or_else(|| "the sidecar runs an older version without votes".to_owned(), printable);
        text.push_str(&format!("{} votes {}: {}\n", word(&vote["node"]), word(&vote["vote"]), why.trim()));
    }
    text
}
