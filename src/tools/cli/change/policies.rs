//! `outrigger policies`: lists and changes the shared policies for calls to services.

use serde::Deserialize;

use super::{
    elsewhere,
    policy_keys::{self, SetArgs, UnsetArgs},
    shared::{self, PutArgs, RmArgs, notes, origin},
};
use outrigger_api::shared::{PolicyItem, PolicyList};
use outrigger_config::RecordKind;
use outrigger_console::{
    admin::QueryArgs,
    columns::{cell, format_columns, optional_cell, words},
    failure::Failure,
};

/// List and change the timeouts, retries, balancing and protection of calls to a service
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Each key of a policy in the store overrides the same key of `services.NAME` in the files. The\n\
                  policy for `*` overrides `defaults`. A route wins over its service, and a service over `*`.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid policy, 4 cannot reach the sidecar, 5 no\n\
                  such policy, or no store, 6 access denied, 7 a sidecar rejected the change, or --cas does not match,\n\
                  8 timeout: the write may have happened.\n\n\
                  Examples:\n  \
                  outrigger policies ls\n  \
                  outrigger policies set api timeout=1s retry.attempts=1\n  \
                  outrigger policies set api concurrency.limit=4\n  \
                  outrigger policies set '*' timeout=10s\n  \
                  outrigger policies unset api timeout\n  \
                  outrigger policies put api -f api.yaml\n  \
                  outrigger policies rm api"
)]
pub(crate) enum PoliciesCommand {
    /// List the services with their shared settings, and the rejected policies
    Ls(QueryArgs),
    /// Set some keys of the shared policy of a service, and keep the others
    Set(SetArgs),
    /// Remove some keys from the shared policy of a service, and keep the others
    Unset(UnsetArgs),
    /// Replace the whole shared policy of a service
    #[command(
        after_help = "The file contains keys of `services.NAME`, as in the configuration, in YAML or JSON:\n\n  \
                      load_balancer: { policy: least_request }\n  \
                      circuit_breaker: { consecutive_errors: 3, open_time: 5s }\n\n\
                      The address and protocol of a service (`endpoints`, `dns`, `dns_refresh`, `instances_of`, `subset`,\n\
                      `protocol`, `tls`, `send_proxy_protocol`) can only be set in the configuration file. NAME is the service, or `*`."
    )]
    Put(PutArgs),
    /// Remove the shared policy of a service
    Rm(RmArgs),
}

/// Runs the command.
pub(crate) fn policies(command: &PoliciesCommand) -> Result<(), Failure> {
    match command {
        PoliciesCommand::Ls(args) => {
            elsewhere::show(args, (API_PATH, RecordKind::Policy), format_table, |list| {
                list.items.iter_mut().map(|item| (&mut item.entry, None)).collect()
            })
        }
        PoliciesCommand::Set(args) => policy_keys::set(args, API_PATH),
        PoliciesCommand::Unset(args) => policy_keys::unset(args, API_PATH),
        PoliciesCommand::Put(args) => shared::put(args, API_PATH),
        PoliciesCommand::Rm(args) => shared::remove(args, API_PATH),
    }
}

/// Formats the policies as a table.
fn format_table(response: &PolicyList) -> String {
    format_columns(
        ["SERVICE", "FROM", "BALANCER", "SHARED", "STATE", "TIMEOUT"],
        response.items.iter().map(row),
    ) + &notes(response.items.iter().map(|item| &item.entry), response.status.as_ref())
}

fn row(PolicyItem { entry, applied, .. }: &PolicyItem) -> [String; 6] {
    let shared = applied.iter().flat_map(|applied| applied.shared.iter().flatten()).map(cell);
    let shown = applied.as_ref().and_then(|applied| ShownPolicy::deserialize(&applied.policy).ok());
    let balancer = optional_cell(shown.map(|shown| shown.load_balancer.policy));
    let timeout = applied.as_ref().and_then(|applied| applied.policy.get("timeout")?.as_str());
    let timeout = timeout.map(|timeout| if timeout == "0s" { "none" } else { timeout });
    [
        cell(&entry.name),
        origin(entry),
        balancer,
        words(shared),
        shared::entry_state(entry),
        optional_cell(timeout),
    ]
}

/// The keys of a policy that the table shows.
#[derive(Deserialize)]
struct ShownPolicy {
    load_balancer: ShownBalancer,
}

#[derive(Deserialize)]
struct ShownBalancer {
    policy: String,
}

const API_PATH: &str = "/v1/policies";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn policies_are_listed_with_which_keys_are_shared() {
        let response = json!({
            "items": [
                { "name": "api", "from": "store", "revision": 4, "state": "applied",
                  "policy": { "load_balancer": { "policy": "maglev" }, "timeout": "1s" }, "shared": ["load_balancer", "limits"] },
                { "name": "db", "from": "file", "state": "applied", "policy": {}, "shared": null },
                { "name": "far", "from": "store", "revision": 5, "state": "elsewhere" },
            ],
        });
        assert_eq!(
            format_table(&parsed(&response)),
            "SERVICE  FROM     BALANCER  SHARED                STATE           TIMEOUT\n\
             api      store@4  maglev    load_balancer,limits  applied         1s\n\
             db       file     -         -                     applied         -\n\
             far      store@5  -         -                     not-applicable  -\n"
        );
    }
}
