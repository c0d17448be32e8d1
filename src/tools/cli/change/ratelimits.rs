//! `outrigger ratelimits`: lists and changes the rate limits of services that all sidecars share.

use super::shared::{self, PutArgs, RmArgs, notes, origin};
use outrigger_api::shared::{RateLimitItem, RateLimitKey, RateLimitList};
use outrigger_config::RecordKind;
use outrigger_console::{
    admin::QueryArgs,
    columns::{cell, format_columns, optional_cell},
    failure::Failure,
};

/// List and change the rate limits that all sidecars share
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Rate limits in the store are added to those in the files; a request must pass all of them. Each\n\
                  instance of a service counts separately, unless the limit has `scope: mesh`.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid limit, 4 cannot reach the sidecar, 5 no\n\
                  such limit, or no store, 6 access denied, 7 a sidecar rejected the change, or --cas does not match,\n\
                  8 callers can go around a sidecar with the limit, or timeout: the write may have happened.\n\n\
                  Examples:\n  \
                  outrigger ratelimits ls\n  \
                  echo '{ rate: 100/s, key: source_address, destination: shop }' | outrigger ratelimits put shop -f -\n  \
                  outrigger ratelimits rm shop"
)]
pub(crate) enum RateLimitsCommand {
    /// List the rate limits of this service, those of other services, and the rejected ones
    Ls(QueryArgs),
    /// Write a shared rate limit
    #[command(
        after_help = "The file contains one item of `service.rate_limit`, as in the configuration, in YAML or JSON.\n\
                      `destination` selects the services (`shop`, `batch-*`, `*`); the default is all services:\n\n  \
                      name: tenants\n  \
                      rate: 100/s\n  \
                      key: { header: x-tenant }\n  \
                      destination: shop"
    )]
    Put(PutArgs),
    /// Remove a shared rate limit
    Rm(RmArgs),
}

/// Runs the command.
pub(crate) fn rate_limits(command: &RateLimitsCommand) -> Result<(), Failure> {
    match command {
        RateLimitsCommand::Ls(args) => {
            super::elsewhere::show(args, (API_PATH, RecordKind::Limit), format_table, |list| {
                list.items.iter_mut().map(|item| (&mut item.entry, Some(&*item.destination))).collect()
            })
        }
        RateLimitsCommand::Put(args) => shared::put(args, API_PATH),
        RateLimitsCommand::Rm(args) => shared::remove(args, API_PATH),
    }
}

/// Formats the rate limits as a table.
fn format_table(response: &RateLimitList) -> String {
    format_columns(["NAME", "FROM", "RATE", "KEY", "TO", "STATE", "SCOPE"], response.items.iter().map(row))
        + &notes(response.items.iter().map(|item| &item.entry), response.status.as_ref())
}

fn row(
    RateLimitItem { entry, rate, key, destination, scope, share, settings }: &RateLimitItem,
) -> [String; 7] {
    let key = match key {
        Some(RateLimitKey::Header { header }) => format!("header {}", cell(header)),
        Some(RateLimitKey::Property(name)) => cell(name),
        Some(RateLimitKey::Other(_)) | None => "-".to_owned(),
    };
    let (rate, state) = (optional_cell(rate.as_ref()), shared::entry_state(entry));
    let scope = match share {
        Some(share) if share.cut_off => format!("mesh (here {:.0}%, cut off)", share.fraction * 100.0),
        Some(share) => format!("mesh (here {:.0}%, instances: {})", share.fraction * 100.0, share.instances),
        None => cell(scope.as_deref().unwrap_or("instance")),
    };
    let scope =
        if settings.get("shadow").is_some_and(|is_on| *is_on == true) { scope + ", shadow" } else { scope };
    [cell(&entry.name), origin(entry), rate, key, cell(destination), state, scope]
}

const API_PATH: &str = "/v1/ratelimits";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn limits_are_listed_with_their_key_and_destination() {
        let response = json!({
            "items": [
                { "name": "inbound#1", "from": "file", "rate": "9/s", "key": "route", "destination": "web",
                  "state": "applied" },
                { "name": "tenants", "from": "store", "revision": 4, "rate": "5/m", "key": { "header": "x-tenant" },
                  "destination": "*", "state": "applied", "scope": "mesh", "share": { "fraction": 0.8, "instances": 3 } },
                { "name": "far", "from": "store", "revision": 5, "rate": "1/h", "destination": "shop",
                  "state": "elsewhere", "shadow": true },
            ],
            "quarantined": [{ "name": "bad", "revision": 9, "reason": "OR110: no rate" }],
        });
        assert_eq!(
            format_table(&parsed(&response)),
            "NAME       FROM     RATE  KEY              TO    STATE           SCOPE\n\
             inbound#1  file     9/s   route            web   applied         instance\n\
             tenants    store@4  5/m   header x-tenant  *     applied         mesh (here 80%, instances: 3)\n\
             far        store@5  1/h   -                shop  not-applicable  instance, shadow\n\
             \nrejected entries:\nNAME  REVISION  REASON\nbad   9         OR110: no rate\n"
        );
    }
}
