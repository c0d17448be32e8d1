//! `outrigger rollout`: manages changes that are rolled out to a few sidecars first. `outrigger apply` starts a
//! rollout.

use serde_json::Value;

use super::{
    admin::QueryArgs,
    columns::{columns, elements, word},
    failure::Failure,
    steps::{StepwiseOperation, progress},
};

/// Manage changes that are rolled out to a few sidecars first
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "`outrigger apply` starts a rollout if one of its files has a `rollout` section, such as\n\
                  `rollout: { rings: [1, 5%, 50%, 100%], every: 1m }`.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 4 cannot reach the sidecar, 5 no such rollout, or\n\
                  no store, 6 access denied, 7 not possible in the current state, 8 timeout: the change may have\n\
                  been applied.\n\n\
                  Examples:\n  \
                  outrigger rollout status\n  \
                  outrigger rollout abort shop-team\n  \
                  outrigger rollout rm shop-team"
)]
pub(super) enum RolloutCommand {
    /// Show the progress of rollouts
    Status {
        #[command(flatten)]
        asked: QueryArgs,
        /// Show only this rollout
        name: Option<String>,
    },
    /// Pause a rollout at its current ring (group of sidecars); a harmful change is still withdrawn
    Pause(OneArgs),
    /// Resume a paused rollout
    Resume(OneArgs),
    /// Apply the change on all sidecars now
    Promote(OneArgs),
    /// Withdraw the change on all sidecars; the same change is rejected from now on
    Abort(OneArgs),
    /// Delete a finished rollout, so that the same change can be applied again
    Rm(OneArgs),
}

#[derive(clap::Args, Debug)]
pub(super) struct OneArgs {
    #[command(flatten)]
    asked: QueryArgs,
    /// Name of the rollout. Default: the owner of the files
    name: String,
}

/// Runs the command.
pub(super) fn rollout(command: &RolloutCommand) -> Result<(), Failure> {
    let order = |one: &OneArgs, action: &str| ROLLOUTS.order(&one.asked, &one.name, action);
    match command {
        RolloutCommand::Status { asked, name } => ROLLOUTS.status(asked, name.as_deref(), listed),
        RolloutCommand::Pause(one) => order(one, "pause"),
        RolloutCommand::Resume(one) => order(one, "resume"),
        RolloutCommand::Promote(one) => order(one, "promote"),
        RolloutCommand::Abort(one) => order(one, "abort"),
        RolloutCommand::Rm(one) => ROLLOUTS.remove(&one.asked, &one.name),
    }
}

/// Formats the rollouts as a table.
fn listed(told: &Value) -> String {
    let heading = ["NAME", "STATE", "RING", "SIDECARS", "REQUESTS", "ERRORS", "WHY"];
    columns(heading, elements(&told["items"]).iter().map(row))
}

fn row(item: &Value) -> [String; 7] {
    let is_under_way = matches!(item["state"].as_str(), Some("running" | "paused"));
    let ring = if is_under_way { step(item) } else { "-".to_owned() };
    let [requests, errors, why] = progress(item);
    [word(&item["name"]), word(&item["state"]), ring, sidecars(&item["sidecars"]), requests, errors, why]
}

fn step(item: &Value) -> String {
    item["ring"].as_str().map_or_else(|| "all".to_owned(), str::to_owned)
}

/// Returns the names of up to three sidecars, or the number of sidecars.
fn sidecars(named: &Value) -> String {
    match named.as_array().map(Vec::as_slice) {
        None => "all".to_owned(),
        Some([]) => "-".to_owned(),
        Some(few) if few.len() <= 3 => few.iter().map(word).collect::<Vec<_>>().join(", "),
        Some(many) => many.len().to_string(),
    }
}

/// Rollouts, as described by [`StepwiseOperation`].
pub(super) const ROLLOUTS: StepwiseOperation = StepwiseOperation {
    place: "/v1/rollouts",
    noun: "rollout",
    name: "name",
    ends: ("done", "withdrawn"),
    step: |item| format!("{}, {}", step(item), sidecars(&item["sidecars"])),
};

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn rollouts_are_listed_with_who_has_them_and_what_they_wait_for() {
        let told = json!({ "items": [
            { "name": "shop", "state": "running", "ring": "1", "sidecars": ["web-1"], "reason": null,
              "progress": { "new": { "requests": 40, "errors": 1 }, "waits": "40 of 100 requests have come" } },
            { "name": "cart", "state": "withdrawn", "ring": "5%", "sidecars": [], "reason": "at ring 5%: it fails",
              "progress": null },
            { "name": "all", "state": "running", "ring": "100%", "sidecars": null, "reason": null, "progress": null },
        ] });
        assert_eq!(
            listed(&told),
            "NAME  STATE      RING  SIDECARS  REQUESTS  ERRORS  WHY\n\
             shop  running    1     web-1     40        1       40 of 100 requests have come\n\
             cart  withdrawn  -     -         -         -       at ring 5%: it fails\n\
             all   running    100%  all       -         -       -\n"
        );
    }
}
