//! Common code for operations that advance step by step and can be followed and controlled: canaries and rollouts.

use std::{thread, time::Duration};

use serde_json::{Value, json};

use super::shared::{format_revision, print_warnings};
use outrigger_console::{
    admin::{AdminArgs, QueryArgs, percent_encode, printable},
    columns::{elements, number_cell, text_cell},
    exit,
    failure::Failure,
    output::note,
};

/// Kind of operation.
pub(super) struct StepwiseOperation {
    /// Path in the admin API.
    pub(super) path: &'static str,
    /// Name of the operation.
    pub(super) noun: &'static str,
    /// Key of an item with its name.
    pub(super) name_key: &'static str,
    /// Final states: success and failure.
    pub(super) final_states: (&'static str, &'static str),
    /// Formats the progress.
    pub(super) format_step: fn(&Value) -> String,
}

impl StepwiseOperation {
    /// Prints all operations, or only the one with this name.
    pub(super) fn status(
        &self,
        args: &QueryArgs,
        name: Option<&str>,
        text: fn(&Value) -> String,
    ) -> Result<(), Failure> {
        let mut response = args.admin.get(self.path)?;
        if let (Some(name), Some(items)) = (name, response["items"].as_array_mut()) {
            items.retain(|item| item[self.name_key] == name);
            if items.is_empty() {
                return Err(Failure::new(exit::NOT_FOUND, format!("no such {}: `{name}`", self.noun)));
            }
        }
        args.output.print(&response, text);
        Ok(())
    }

    /// Requests an `action`, such as `pause`.
    pub(super) fn send_action(&self, args: &QueryArgs, name: &str, action: &str) -> Result<(), Failure> {
        self.change(args, "POST", name, json!({ "action": action })).map(drop)
    }

    /// Deletes the operation.
    pub(super) fn remove(&self, args: &QueryArgs, name: &str) -> Result<(), Failure> {
        self.change(args, "DELETE", name, "").map(drop)
    }

    /// Sends a change and prints the result; returns its revision.
    pub(super) fn change(
        &self,
        args: &QueryArgs,
        method: &str,
        name: &str,
        body: impl std::fmt::Display,
    ) -> Result<Option<u64>, Failure> {
        let written = args.admin.send(method, &format!("{}/{}", self.path, percent_encode(name)), body)?;
        print_warnings(&written);
        args.output.print(&written, format_revision);
        Ok(written["revision"].as_u64())
    }

    /// Prints each step of the operation that started at `revision` until it ends. Retries if the sidecar does not
    /// respond for a while.
    pub(super) fn follow(&self, admin: &AdminArgs, name: &str, revision: u64) -> Result<(), Failure> {
        let (mut last, mut failures) = (revision.saturating_sub(1), 0);
        loop {
            match admin.get(self.path) {
                Ok(response) => {
                    failures = 0;
                    let item = elements(&response["items"]).iter().find(|item| item[self.name_key] == name);
                    let deleted = || Failure::new(exit::CONFLICT, format!("the {} was deleted", self.noun));
                    let item = item.ok_or_else(deleted)?;
                    if let Some(current) = item["revision"].as_u64().filter(|current| *current > last) {
                        last = current;
                        note(format!(
                            "{} {}{}",
                            text_cell(&item["state"]),
                            (self.format_step)(item),
                            reason_suffix(item)
                        ));
                    }
                    match item["state"].as_str() {
                        Some(state) if state == self.final_states.0 => return Ok(()),
                        Some(state) if state == self.final_states.1 => {
                            return Err(Failure::silent(exit::CONFLICT));
                        }
                        _ => {}
                    }
                }
                Err(error) if failures >= MAX_FAILURES => return Err(error.into()),
                Err(_) => failures += 1,
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Returns the requests and errors of the new version in the current step, and the reason of the state.
pub(super) fn progress(item: &Value) -> [String; 3] {
    let progress = &item["progress"];
    let reason = if item["reason"].is_null() { &progress["waits"] } else { &item["reason"] };
    [number_cell(&progress["new"]["requests"]), number_cell(&progress["new"]["errors"]), text_cell(reason)]
}

fn reason_suffix(item: &Value) -> String {
    item["reason"].as_str().map_or_else(String::new, |reason| format!(": {}", printable(reason)))
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of failed requests in a row; a restarting sidecar is back by then.
const MAX_FAILURES: u32 = 60;
