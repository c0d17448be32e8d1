//! The votes of the sidecars on a change of shared configuration: how to wait for them, and how to print them.

use std::time::Duration;

use serde::de::DeserializeOwned;
use serde_json::Value;

use outrigger_api::{
    Received,
    shared::{SharedChange, Vote},
    sidecar::ProblemDocument,
};
use outrigger_changes::MAX_VOTE_WAIT;
use outrigger_console::{
    admin::{AdminArgs, AdminError, printable},
    columns::cell,
    exit,
    failure::Failure,
};

/// Extra time for a change: the wait for a silent sidecar, the last attempt to ask it, and a large write.
pub(super) const VOTE_TIMEOUT: Duration = MAX_VOTE_WAIT.saturating_add(Duration::from_secs(30));

/// Why a change has failed.
#[derive(Debug)]
pub(super) struct Rejection {
    pub(super) error: AdminError,
    pub(super) problem: Box<ProblemDocument>,
}

impl From<Rejection> for Failure {
    fn from(rejection: Rejection) -> Self {
        rejection.error.into()
    }
}

/// Sends a change, and waits for the votes and the result.
pub(super) fn propose<T: DeserializeOwned>(
    admin: &AdminArgs,
    path: &str,
    body: &Value,
) -> Result<Received<T>, Rejection> {
    admin
        .with_extra_timeout(VOTE_TIMEOUT)
        .post(path, body)
        .map_err(|(error, problem)| Rejection { error, problem })
}

/// Fails a dry run whose votes or conflicts would make the real run fail. They have been printed.
pub(super) fn ensure_accepted(change: &SharedChange, is_forced: bool) -> Result<(), Failure> {
    match change.has_objections() && !is_forced {
        true => Err(Failure::new(exit::CONFLICT, "the change would be rejected without --force")),
        false => Ok(()),
    }
}

/// Lists conflicts, and the votes other than yes with their reasons.
pub(super) fn objections(change: &SharedChange, reason: impl Fn(&Vote) -> String) -> String {
    let mut text = String::new();
    for conflict in &change.conflicts {
        text.push_str(&format!("{}: {}\n", cell(&conflict.key), cell(&conflict.reason)));
    }
    for vote in change.votes().iter().filter(|vote| !vote.is_yes()) {
        let what = match &*vote.vote {
            "silent" => "does not respond".to_owned(),
            "untold" => "cannot vote".to_owned(),
            other => format!("votes {}", cell(other)),
        };
        text.push_str(&format!("{} {what}: {}\n", cell(&vote.node), reason(vote)));
    }
    text
}

/// The reason of a vote, in one line.
pub(super) fn reason(vote: &Vote) -> String {
    printable(vote.reason.as_deref().unwrap_or("the sidecar runs an older version without votes"))
        .trim()
        .to_owned()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn a_dry_run_fails_for_what_prevents_the_real_run() {
        let code = |change: &Value, is_forced| {
            ensure_accepted(&parsed(change), is_forced).map_or_else(|failure| failure.code, |()| 0)
        };
        let voted = |vote: &str| json!({ "items": [{}], "votes": [{ "vote": "yes" }, { "vote": vote }] });
        assert_eq!(["untold", "no", "silent"].map(|vote| code(&voted(vote), false)), [0, 7, 7]);
        assert_eq!(code(&voted("no"), true), 0);
        assert_eq!(code(&json!({ "items": [{}], "conflicts": [{}] }), false), 7);
    }
}
