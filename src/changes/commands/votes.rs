//! The votes of the sidecars on a change of shared configuration: how long to wait for them, and how to print them.

use std::time::Duration;

use outrigger_api::shared::SharedChange;
use outrigger_console::admin::printable;
use outrigger_console::columns::cell;

/// Extra time for the votes of the other sidecars.
pub(super) const VOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Lists conflicts and rejections with their reasons.
pub(super) fn objections(change: &SharedChange) -> String {
    let mut text = String::new();
    for conflict in &change.conflicts {
        text.push_str(&format!("{}: {}\n", cell(&conflict.key), cell(&conflict.reason)));
    }
    for vote in change.votes().iter().filter(|vote| !vote.is_yes()) {
        let reason = vote
            .reason
            .as_deref()
            .map_or_else(|| "the sidecar runs an older version without votes".to_owned(), printable);
        text.push_str(&format!("{} votes {}: {}\n", cell(&vote.node), cell(&vote.vote), reason.trim()));
    }
    text
}
