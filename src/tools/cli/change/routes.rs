//! `outrigger routes`: lists and changes the routes that all sidecars share.

use super::shared::{self, PutArgs, RmArgs, notes, origin, tag};
use outrigger_api::shared::{RouteItem, RouteItemAction, RouteList, RouteTarget};
use outrigger_config::RecordKind;
use outrigger_console::{
    admin::{QueryArgs, printable},
    columns::{cell, format_columns},
    failure::Failure,
};

/// List and change the shared routes, which choose the service for a request
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "A route in the store replaces the route with the same name in the file, on every sidecar.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid route, 4 cannot reach the sidecar, 5 no\n\
                  such route, or no store, 6 access denied, 7 a sidecar rejected the change, or --cas does not match,\n\
                  8 timeout: the write may have happened.\n\n\
                  Examples:\n  \
                  outrigger routes ls\n  \
                  outrigger routes put -f canary.yaml\n  \
                  echo '{ name: api, service: api }' | outrigger routes put -f - --cas 0\n  \
                  outrigger routes rm canary"
)]
pub(crate) enum RoutesCommand {
    /// List the routes in matching order, and the rejected routes
    #[command(
        after_help = "HITS HERE counts the requests of this sidecar. `outrigger top --by route` shows the whole mesh."
    )]
    Ls(QueryArgs),
    /// Write a shared route
    #[command(
        after_help = "The file contains one item of `routes`, as in the configuration, in YAML or JSON:\n\n  \
                      name: canary\n  \
                      match: { path_prefix: /api }\n  \
                      split:\n  \
                      - { service: api, weight: 90 }\n  \
                      - { service: api-v2, weight: 10 }"
    )]
    Put(PutArgs),
    /// Remove a shared route
    Rm(RmArgs),
}

/// Runs the command.
pub(crate) fn routes(command: &RoutesCommand) -> Result<(), Failure> {
    match command {
        RoutesCommand::Ls(args) => {
            super::elsewhere::show(args, (API_PATH, RecordKind::Route), format_table, |list| {
                list.elsewhere.iter_mut().flatten().map(|item| (&mut item.entry, None)).collect()
            })
        }
        RoutesCommand::Put(args) => shared::put(args, API_PATH),
        RoutesCommand::Rm(args) => shared::remove(args, API_PATH),
    }
}

/// Formats the routes as a table.
fn format_table(response: &RouteList) -> String {
    // Most lists need neither of these columns.
    let heading = |name, has: fn(&RouteItem) -> bool| if response.items.iter().any(has) { name } else { "" };
    let only_if = heading("ONLY IF", |item| !item.conditions.is_empty());
    let also = heading("ALSO", |item| !item.side_effects.is_empty());
    let rows = response.items.iter().map(row);
    format_columns(["NAME", "FROM", "HOST", "PATH", "TO", "HITS HERE", only_if, also], rows)
        + &route_notes(response)
}

/// Returns the notes below the table; they include the routes for other sidecars.
pub(super) fn route_notes(list: &RouteList) -> String {
    let elsewhere = list.elsewhere.iter().flatten().map(|item| &item.entry);
    notes(list.items.iter().map(|item| &item.entry).chain(elsewhere), list.status.as_ref())
}

fn row(item: &RouteItem) -> [String; 8] {
    [
        cell(&item.entry.name),
        origin(&item.entry),
        cell(&item.host),
        cell(&item.path),
        action(&item.action),
        item.hits.to_string(),
        printable(&item.conditions),
        printable(&item.side_effects.join(", ")),
    ]
}

/// Formats the action of a route: `api`, `api 90%, api (version=v2) 10%`, `redirect 302`, `reply 200`.
fn action(action: &RouteItemAction) -> String {
    match (action.forward.as_deref(), action.redirect, action.direct_response) {
        (Some([one]), ..) => target(one),
        (Some(shares), ..) => {
            let total: f64 = shares.iter().map(|share| f64::from(share.weight)).sum();
            let share =
                |share: &RouteTarget| format!("{} {}", target(share), percent(share.weight.into(), total));
            shares.iter().map(share).collect::<Vec<_>>().join(", ")
        }
        (None, Some(status), _) => format!("redirect {status}"),
        (None, None, Some(status)) => format!("reply {status}"),
        (None, None, None) => "-".to_owned(),
    }
}

/// Formats a share of the requests. Only none is 0%, and only all is 100%.
fn percent(weight: f64, total: f64) -> String {
    match (10_000.0 * weight / total.max(1.0)).round() {
        ..1.0 if weight > 0.0 => "<0.01%".to_owned(),
        10_000.0.. if weight < total => ">99.99%".to_owned(),
        hundredths => format!("{}%", hundredths / 100.0),
    }
}

/// Formats a service with its subset.
fn target(share: &RouteTarget) -> String {
    let tags: Vec<String> = share.subset.iter().map(|(name, value)| tag(name, Some(value))).collect();
    let subset = if tags.is_empty() { String::new() } else { format!(" ({})", tags.join(" ")) };
    cell(&share.service) + &subset
}

const API_PATH: &str = "/v1/routes";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn routes_are_listed_with_where_they_are_from() {
        let response = json!({
            "items": [
                { "name": "api", "from": "store", "revision": 17, "host": "*", "path": "/api*", "hits": 3,
                  "action": { "forward": [{ "service": "api", "weight": 90 }, { "service": "api-v2", "weight": 10 }] } },
                { "name": "old", "from": "file", "host": "*", "path": "*", "hits": 0,
                  "action": { "redirect": 302 } },
                { "name": "v2", "from": "file", "host": "*", "path": "*", "hits": 0,
                  "action": { "forward": [{ "service": "api", "weight": 90, "subset": { "version": "v1" } },
                                          { "service": "api", "weight": 10, "subset": { "version": "v2" } }] } },
            ],
            "quarantined": [{ "name": "bad", "revision": 9, "reason": "OR201: route sends to nobody" }],
        });
        assert_eq!(
            format_table(&parsed(&response)),
            "NAME  FROM      HOST  PATH   TO                                          HITS HERE\n\
             api   store@17  *     /api*  api 90%, api-v2 10%                         3\n\
             old   file      *     *      redirect 302                                0\n\
             v2    file      *     *      api (version=v1) 90%, api (version=v2) 10%  0\n\
             \nrejected entries:\nNAME  REVISION  REASON\nbad   9         OR201: route sends to nobody\n"
        );
    }

    #[test]
    fn conditions_and_faults_are_listed() {
        let route = json!({ "name": "a", "conditions": "header end-user", "side_effects": ["delay 7s", "abort 503"] });
        let table = format_table(&parsed(&json!({ "items": [route] })));
        assert!(table.contains("ONLY IF          ALSO\n"), "{table}");
        assert!(table.ends_with("header end-user  delay 7s, abort 503\n"), "{table}");
    }

    #[test]
    fn weights_are_shown_as_shares() {
        let shares = [(0.0, 1e4), (1e4, 1e4), (1.0, 3.0), (1.0, 1e6), (999_999.0, 1e6), (0.0, 0.0)];
        assert_eq!(
            shares.map(|(weight, total)| percent(weight, total)),
            ["0%", "100%", "33.33%", "<0.01%", ">99.99%", "0%"]
        );
    }
}
