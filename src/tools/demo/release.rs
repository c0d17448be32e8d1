//! Actions of the scenario `canary`, performed with regular commands. `rollout` decides on their order.

use std::{ffi::OsStr, net::SocketAddr, process::Output};

use super::{
    DemoError,
    application::AppBehaviour,
    client::DemoConnection,
    commands::{self, stderr_text},
    fleet::{Fleet, NAMES, OTHER, Operator, REJECTING},
    rollout::{ReleaseAction, STEPS},
    sidecar::{NEW_VERSION, OWN_RULE, ROUTE, SERVICE},
    store::{fetch_json, shared_route_revision},
};
use outrigger_api::shared::RouteList;

/// Performs the action. Returns a description of the result, or why it failed.
pub(super) async fn perform(
    action: ReleaseAction,
    fleet: &Fleet<'_>,
) -> Result<Result<String, String>, DemoError> {
    let operator = fleet.operator();
    Ok(match action {
        ReleaseAction::Change => {
            let file =
                fleet.settings.workspace.write("change.yaml", &change()).map_err(DemoError::Workspace)?;
            match commands::run(
                &[OsStr::new("apply"), OsStr::new("-f"), file.as_os_str()],
                operator,
                rejection,
            )
            .await
            {
                Ok(reason) => check_not_applied(fleet).await.map(|()| reason),
                Err(reason) => Err(reason),
            }
        }
        ReleaseAction::Start => start(&STEPS.map(|step| format!("{step}%")).join(","), operator).await,
        ReleaseAction::Clear => clear(operator).await,
        ReleaseAction::StartBad => {
            // In this order, because without a canary the instance gets its full share.
            let started = start("5%,100%", operator).await;
            fleet.set_behaviour(OTHER, AppBehaviour::Failing).await?;
            started.map(|description| format!("{} now fails; {description}", NAMES[OTHER]))
        }
    })
}

/// A change with a route that sends all requests to the new version, and a rule whose name is already used in the file
/// of one sidecar.
fn change() -> String {
    format!(
        "routes:\n  \
           {ROUTE}: {{ match: {{ hosts: [{SERVICE}] }}, service: {SERVICE}, subset: {{ version: {NEW_VERSION} }} }}\n\
         intentions:\n  \
           {OWN_RULE}: {{ source: cart, action: allow, destination: {SERVICE} }}\n"
    )
}

/// The reason given by the expected sidecar. Timeouts of others are ignored.
fn rejection(output: &Output) -> Option<String> {
    let stderr = stderr_text(output);
    let (_, reason) = stderr.split_once(&format!("{}: ", NAMES[REJECTING]))?;
    // Remove the place in the entry, which follows the reason.
    let reason = reason.split("-->").next()?.trim();
    // Remove the error code, which precedes the reason.
    let reason = reason.split_once("]: ").map_or(reason, |(_, reason)| reason);
    let is_expected = output.status.code() == Some(CONFLICT) && reason.contains(OWN_RULE);
    let node = NAMES[REJECTING];
    let message = || format!("{node} rejects `outrigger apply`, so no sidecar gets it: {reason}");
    is_expected.then(message)
}

/// Checks that all sidecars use the routes of their files.
async fn check_not_applied(fleet: &Fleet<'_>) -> Result<(), String> {
    for (name, admin) in fleet.sidecars() {
        let Some(routes) = fetch_routes(admin).await else {
            return Err(format!("cannot read the routes of {name}"));
        };
        if shared_route_revision(&routes).is_some() {
            return Err(format!("the change was rejected, but {name} applies a part of it"));
        }
    }
    Ok(())
}

/// The routes of a sidecar. Retried, because it may be busy.
async fn fetch_routes(admin: SocketAddr) -> Option<RouteList> {
    let mut admin = DemoConnection::new(admin);
    for _ in 0..MAX_ATTEMPTS {
        if let Some(routes) = fetch_json(&mut admin, "/v1/routes").await {
            return Some(routes);
        }
    }
    None
}

async fn start(steps: &str, operator: Operator<'_>) -> Result<String, String> {
    let to = format!("version={NEW_VERSION}");
    let args = [
        "canary",
        "start",
        SERVICE,
        "--to",
        &to,
        "--steps",
        steps,
        "--every",
        "3s",
        "--min-requests",
        "50",
        // All processes share one machine, whose pauses are not the fault of the new version.
        "--max-p99",
        "5s",
    ];
    // A conflict means that an earlier attempt has started the canary, but its response was lost.
    let is_started = |output: &Output| matches!(output.status.code(), Some(0 | CONFLICT)).then_some(());
    commands::run(&args.map(OsStr::new), operator, is_started).await?;
    Ok(format!("`outrigger canary start {SERVICE} --to {to} --steps {steps}`"))
}

async fn clear(operator: Operator<'_>) -> Result<String, String> {
    let is_done = |output: &Output| matches!(output.status.code(), Some(0 | NOT_FOUND)).then_some(());
    commands::run(&["canary", "abort", SERVICE].map(OsStr::new), operator, is_done).await?;
    commands::run(&["canary", "rm", "--force", SERVICE].map(OsStr::new), operator, is_done).await?;
    Ok(format!("`outrigger canary abort` and `rm` returned the requests to all instances of {SERVICE}"))
}

/// Attempts to read the routes of one sidecar.
const MAX_ATTEMPTS: usize = 20;

/// Exit codes of the commands: not found, and conflict.
const NOT_FOUND: i32 = 5;
/// See [`NOT_FOUND`].
const CONFLICT: i32 = 7;

#[cfg(test)]
mod tests {
    use std::{os::unix::process::ExitStatusExt as _, process::ExitStatus};

    use super::*;
    use outrigger_config::{self as config};

    fn stderr(code: i32, stderr: &str) -> Output {
        // The exit code is in the second byte.
        let status = ExitStatus::from_raw(code << 8);
        Output { status, stdout: Vec::new(), stderr: stderr.as_bytes().to_vec() }
    }

    #[test]
    fn only_the_expected_rule_name_conflict_is_shown_as_the_rejection() {
        let reason = "error: the sidecar rejected the request (409): not all would take it: pay-v2: error[OR250]: a rule is called `carts`, too  --> intentions/carts:1:1\n";
        assert_eq!(
            rejection(&stderr(CONFLICT, reason)).as_deref(),
            Some("pay-v2 rejects `outrigger apply`, so no sidecar gets it: a rule is called `carts`, too")
        );
        let late = "error: the sidecar rejected the request (409): not all would take it: pay-v2: no answer in time\n";
        assert_eq!(rejection(&stderr(CONFLICT, late)), None);
        assert_eq!(rejection(&stderr(0, "applied at revision 1")), None);
    }

    #[test]
    fn the_change_consists_of_one_intention_and_one_route() {
        let records = config::parse_document("change.yaml", &change()).unwrap().records;
        let keys: Vec<_> = records.iter().map(config::Record::key).collect();
        assert_eq!(keys, ["intentions/carts", "routes/pay"]);
    }
}
