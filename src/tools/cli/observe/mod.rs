//! The commands that show the whole mesh, one file each, and what they share.

mod connections;
mod explain;
mod status;
mod tap;
mod top;

use std::{
    collections::BTreeMap,
    io::{self, Write as _},
};

use serde::de::DeserializeOwned;

pub(crate) use self::{
    connections::connection_table,
    explain::explain_id,
    status::{replay_status, status_all},
    tap::{TapArgs, tap},
    top::{TopArgs, top},
};
use outrigger_api::mesh::{RequestHop, Unanswered};
use outrigger_console::{
    admin::{AdminArgs, percent_encode, printable},
    columns::{terminal_size, wrap},
    failure::Failure,
};

const LOCAL_ONLY: &str = "only this sidecar was asked; the operator token (--token-file) is missing or wrong";

/// Gets `path`, and tries the tokens of this machine if the sidecar answers only for itself. Returns what worked.
fn get_as_operator<T: DeserializeOwned>(
    admin: &AdminArgs,
    path: &str,
    is_local_only: fn(&T) -> bool,
) -> Result<(AdminArgs, T), Failure> {
    let first = admin.get(path)?;
    let others = if is_local_only(&first) { admin.with_default_tokens() } else { Vec::new() };
    let whole = others.into_iter().find_map(|admin| {
        let document = admin.get(path).ok().filter(|document| !is_local_only(document))?;
        Some((admin, document))
    });
    Ok(whole.unwrap_or_else(|| (admin.clone(), first)))
}

/// The parameters that have a value, each followed by `&`.
fn query(parameters: &[(&str, Option<&str>)]) -> String {
    parameters
        .iter()
        .filter_map(|(name, value)| Some(format!("{name}={}&", percent_encode((*value)?))))
        .collect()
}

/// Prints for a command that runs until it is stopped, or until nobody reads.
fn stream(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes()).and_then(|()| out.flush()).map_err(|error| match error.kind() {
        io::ErrorKind::BrokenPipe => Failure::stdout_closed(error),
        _ => Failure::failed(format!("cannot write the result: {error}")),
    })
}

/// One line for each reason.
fn unanswered_lines(unanswered: &[Unanswered]) -> String {
    let mut by_reason = BTreeMap::<_, Vec<_>>::new();
    unanswered.iter().for_each(|one| by_reason.entry(&one.reason).or_default().push(printable(&one.node)));
    by_reason
        .iter()
        .map(|(reason, nodes)| {
            wrap("no answer from ", &format!("{}: {}", nodes.join(", "), printable(reason)))
        })
        .collect()
}

/// The status of a hop, with the reason of its failure: `503 no_endpoint`.
fn outcome(hop: &RequestHop) -> String {
    if let Some(connection) = &hop.connection {
        return hop.reason.clone().unwrap_or_else(|| connection.state.clone());
    }
    let status = hop.grpc_status.clone().unwrap_or_else(|| hop.status.to_string());
    match hop.reason.as_deref() {
        Some("downstream_closed") if hop.status == 0 => "cancelled".to_owned(),
        None | Some("status" | "grpc_status") => status,
        Some(reason) => format!("{status} {reason}"),
    }
}

/// The name of a service or instance, followed by its version if it has one.
pub(crate) fn with_version(name: &str, version: Option<&String>) -> String {
    version.map_or_else(
        || name.to_owned(),
        |version| format!("{name} ({})", outrigger_console::columns::cell(version)),
    )
}
