//! Common code of `outrigger routes`, `intentions`, `policies` and `ratelimits`: entries that all sidecars share,
//! written through the admin API of one sidecar.

use std::{io, path::Path, time::Duration};

use serde_json::Value;

use super::{
    access_change::AccessChange,
    apply::{self, SharedFiles},
    enforcement::ensure_enforced,
    outcome::{Confirmed, check_applied, format_revision, print_warnings},
    question::QuestionArgs,
    state,
    votes::VOTE_TIMEOUT,
};
use crate::change::json::sorted;
use outrigger_api::{
    Received,
    shared::{ListStatus, ListedEntry, QuarantinedEntry, SharedChange, SharedEntry},
};
use outrigger_changes::preview;
use outrigger_config::{Record, Style};
use outrigger_console::{
    admin::{AdminArgs, AdminError, percent_encode, printable, printable_lines},
    columns::{cell, optional_cell, section, state_cell},
    exit,
    failure::{Failure, context},
    input::read_file_or_stdin,
    output::{Output, note_text, print_text},
};
use outrigger_types::decode_text;

/// Arguments of `rm`.
#[derive(clap::Args, Debug)]
pub(crate) struct RmArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    writing: WriteArgs,
    /// Remove the entry even if a sidecar rejects the change
    #[arg(long)]
    force: bool,
    /// Name of the entry
    name: String,
}

/// Arguments of `put`.
#[derive(clap::Args, Debug)]
pub(crate) struct PutArgs {
    #[command(flatten)]
    admin: AdminArgs,
    #[command(flatten)]
    writing: WriteArgs,
    #[command(flatten)]
    insisting: ForceArgs,
    /// File with the entry, `-` for standard input; `only: { zones: [eu-1] }` in the entry limits it to these zones
    #[arg(short, long)]
    file: String,
    /// Name of the entry, if it is not in the file
    name: Option<String>,
}

/// Whether to write an entry despite objections.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(super) struct ForceArgs {
    /// Write the entry even if a sidecar rejects it, or if it refers to a service or instances that are not in the mesh
    #[arg(long)]
    pub(super) force: bool,
}

/// Options for writing an entry.
#[derive(clap::Args, Clone, Debug)]
pub(super) struct WriteArgs {
    /// Show the change, its effect on recent calls, and whether the sidecars would accept it, without making it
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    question: QuestionArgs,
    /// Reason for the change, shown by `outrigger state log`
    #[arg(short, long, value_name = "TEXT")]
    message: Option<String>,
    /// Time to wait for sidecars to confirm the change; 0s: do not wait. Default: 2s; 10s for a change of access
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    wait: Option<Duration>,
    /// Write only if the last change of the entry has this revision; 0: only if the entry does not exist
    #[arg(long, value_name = "REVISION")]
    cas: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

impl WriteArgs {
    /// The revision that the user expects the entry to have.
    pub(super) fn cas(&self) -> Option<u64> {
        self.cas
    }

    /// Returns these options for a write that holds only if the entry has `revision`.
    pub(super) fn with_cas(&self, revision: u64) -> Self {
        Self { cas: Some(revision), ..self.clone() }
    }

    /// Returns the path and query for writing an entry; `base_path` is the path of its list.
    pub(super) fn path(&self, base_path: &str, name: &str, force_args: Option<ForceArgs>) -> String {
        let revision = self.cas.map(|revision| format!("if_revision={revision}"));
        let force = force_args.filter(|force_args| force_args.force).map(|_| "force".to_owned());
        let message = self.message.as_ref().map(|text| format!("message={}", percent_encode(text)));
        let query: Vec<String> = revision.into_iter().chain(force).chain(message).collect();
        let separator = if query.is_empty() { "" } else { "?" };
        format!("{base_path}/{}{separator}{}", percent_encode(name), query.join("&"))
    }

    /// Writes an entry, and prints the result and the sidecars that have applied it.
    pub(super) fn write(
        &self,
        admin: &AdminArgs,
        (method, path): (&str, &str),
        body: impl std::fmt::Display,
    ) -> Result<(), Failure> {
        let (voting, body) = (admin.with_extra_timeout(VOTE_TIMEOUT), body.to_string());
        let query = path.split_once('?').map(|(_, query)| query);
        let is_forced = query.is_some_and(|query| query.split('&').any(|parameter| parameter == "force"));
        let dry_run = format!("{path}{}dry_run", if query.is_some() { '&' } else { '?' });
        let is_rejected =
            |change: &SharedChange| !is_forced && change.votes().iter().any(|vote| vote.vote == "no");
        if self.dry_run {
            let tried: Received<SharedEntry> = voting.send(method, &dry_run, &body)?;
            let change = tried.change.clone().unwrap_or_default();
            return self.print_dry_run(&tried, &change, is_rejected(&change));
        }
        let shown =
            self.question.ask(self.output, || match voting.send::<SharedEntry>(method, &dry_run, &body) {
                // The real request fails in the same way, and explains why.
                Err(AdminError::Rejected(400, _)) => Ok(None),
                tried => Ok(tried?.change.filter(|change| !is_rejected(change))),
            })?;
        let written: Received<SharedEntry> = voting.send(method, path, &body).map_err(explain)?;
        let warnings = written.warnings.as_deref().unwrap_or_default();
        print_warnings(Some(warnings.strip_suffix(&shown).unwrap_or(warnings)), written.pending.as_deref());
        if self.output == Output::Text {
            print_text(&format_revision(&written));
        }
        let access = AccessChange::of_entry(&written, &body);
        let applied_by = Some(check_applied(
            admin,
            Some(&written.key),
            written.revision,
            (self.wait, &access),
            self.output,
        ));
        let enforced = ensure_enforced(applied_by.as_ref(), &access);
        if self.output == Output::Json {
            self.output.print(&sorted(&Confirmed { response: &written, applied_by }), |_| String::new());
        }
        enforced
    }

    fn print_dry_run(
        &self,
        tried: &Received<SharedEntry>,
        change: &SharedChange,
        is_rejected: bool,
    ) -> Result<(), Failure> {
        print_warnings(change.warnings.as_deref(), None);
        note_text(&preview::side_effects(change));
        self.output.print(tried, |_| match change.items.is_empty() {
            true => "nothing to do: the entry is up to date\n".to_owned(),
            false => {
                state::entries(&change.items) + &apply::summary(change, &SharedFiles::default(), !is_rejected)
            }
        });
        match is_rejected {
            true => Err(Failure::new(exit::CONFLICT, "the change would be rejected without --force")),
            false => Ok(()),
        }
    }
}

/// Adds the remedy to a rejection by other sidecars.
fn explain(error: AdminError) -> Failure {
    let summary = outrigger_changes::refusal_summary(["no"].into_iter());
    match matches!(&error, AdminError::Rejected(409, detail) if detail.starts_with(&summary)) {
        true => Failure::from(error)
            .with_hint("--force makes the change anyway; a sidecar that cannot read the entry then ignores it, or if it is a rule that \
                 denies, denies everything to its source"),
        false => error.into(),
    }
}

/// Writes an entry.
pub(super) fn put(args: &PutArgs, base_path: &str) -> Result<(), Failure> {
    let text = read(&args.file)?;
    let name = args.name.clone().map_or_else(|| entry_name(&args.file, &text), Ok)?;
    let path = args.writing.path(base_path, &name, Some(args.insisting));
    args.writing.write(&args.admin, ("PUT", &path), text)
}

/// Returns the name in an entry. If the entry is invalid, the error has the positions of the problems.
fn entry_name(file: &str, text: &str) -> Result<String, Failure> {
    let name = Record::parse_name(if file == "-" { "<stdin>" } else { file }, text);
    let name = name.map_err(|findings| {
        let findings = printable_lines(&findings.render_text(Style::Plain));
        Failure::new(exit::INVALID, format!("the entry is invalid\n{}", findings.trim_end()))
    })?;
    name.ok_or_else(|| Failure::failed("the entry has no `name`, and no name was given"))
}

/// Reads entries from a file, or from standard input for `-`.
pub(super) fn read(file: &str) -> Result<String, Failure> {
    let text = read_file_or_stdin(Path::new(file), MAX_TEXT + 1).and_then(|text| {
        if text.len() as u64 > MAX_TEXT {
            let message = "larger than 512 KiB, the maximum size of an entry";
            return Err(io::Error::new(io::ErrorKind::FileTooLarge, message));
        }
        let text = decode_text(&text).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        Ok(text.into_owned())
    });
    text.map_err(context(format!("cannot read {file}")))
}

/// Maximum size of an entry: the limit of a value in the store.
const MAX_TEXT: u64 = 512 << 10;

/// Removes an entry.
pub(super) fn remove(args: &RmArgs, base_path: &str) -> Result<(), Failure> {
    args.writing.write(
        &args.admin,
        ("DELETE", &args.writing.path(base_path, &args.name, Some(ForceArgs { force: args.force }))),
        "",
    )
}

/// Returns the notes below a list: entries that apply to some sidecars only, and rejected entries.
pub(super) fn notes<'e>(
    entries: impl Iterator<Item = &'e ListedEntry>,
    status: Option<&ListStatus>,
) -> String {
    scoped_section(entries) + &status.map(rejected_section).unwrap_or_default()
}

/// Lists entries that apply to some sidecars only, with their selectors; empty if there are none.
fn scoped_section<'e>(entries: impl Iterator<Item = &'e ListedEntry>) -> String {
    let rows = entries.filter_map(|entry| {
        let only: Vec<String> = entry.only.as_ref()?.as_object()?.iter().map(format_selector).collect();
        let state = entry.state.as_deref().unwrap_or("applied");
        Some([cell(&entry.name), state_cell(state), only.join("; ")])
    });
    section("limited to some sidecars", ["NAME", "STATE", "ONLY"], rows)
}

/// Formats a selector: `zones: eu-1, eu-2` or `tags: version=v2`.
fn format_selector((key, names): (&String, &Value)) -> String {
    let names = match names {
        Value::Object(tags) => tags.iter().map(|(name, value)| tag(name, value.as_str())).collect(),
        Value::Array(names) => names.iter().map(|name| optional_cell(name.as_str())).collect(),
        _ => Vec::new(),
    };
    format!("{}: {}", printable(key), names.join(", "))
}

/// Formats a tag as `version=v2`.
pub(super) fn tag(name: &str, value: Option<&str>) -> String {
    format!("{}={}", printable(name), optional_cell(value))
}

/// Lists rejected entries with the reasons; empty if there are none.
fn rejected_section(status: &ListStatus) -> String {
    let row = |entry: &QuarantinedEntry| [cell(&entry.name), entry.revision.to_string(), cell(&entry.reason)];
    section("rejected entries", ["NAME", "REVISION", "REASON"], status.quarantined.iter().map(row))
}

/// Returns whether an item is in effect on this sidecar.
pub(super) fn entry_state(entry: &ListedEntry) -> String {
    state_cell(entry.state.as_deref().unwrap_or_default())
}

/// Returns the origin of an item: `file`, or `store@17`.
pub(super) fn origin(entry: &ListedEntry) -> String {
    match entry.revision {
        Some(revision) => format!("{}@{revision}", cell(&entry.from)),
        None => cell(&entry.from),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::change::json::parsed;

    #[test]
    fn the_request_path_has_the_encoded_entry_name_and_write_options() {
        let writing = WriteArgs {
            cas: Some(7),
            output: Output::Text,
            wait: None,
            dry_run: false,
            question: QuestionArgs::default(),
            message: None,
        };
        assert_eq!(writing.path("/v1/routes", "a/b ü", None), "/v1/routes/a/b%20%C3%BC?if_revision=7");
        let forced = Some(ForceArgs { force: true });
        assert_eq!(writing.path("/v1/routes", "a", forced), "/v1/routes/a?if_revision=7&force");
        let always = WriteArgs { cas: None, ..writing };
        assert_eq!(always.path("/v1/routes", "a?b", Some(ForceArgs { force: false })), "/v1/routes/a%3Fb");
    }

    #[test]
    fn entries_limited_to_some_sidecars_are_listed_with_their_selectors() {
        let listing = json!({
            "items": [
                { "name": "all" },
                { "name": "eu", "only": { "zones": ["eu-1", "eu-2"], "tags": { "version": "v2" } } },
            ],
            "elsewhere": [{ "name": "us", "state": "elsewhere", "only": { "zones": ["us-1"] } }],
        });
        assert_eq!(
            crate::change::routes::route_notes(&parsed(&listing)),
            "\nlimited to some sidecars:\n\
             NAME  STATE           ONLY\n\
             eu    applied         tags: version=v2; zones: eu-1, eu-2\n\
             us    not-applicable  zones: us-1\n"
        );
    }

    #[test]
    fn rejected_entries_are_listed_with_the_reason() {
        assert_eq!(rejected_section(&parsed(&json!({ "quarantined": [] }))), "");
        let listing = json!({ "quarantined": [{ "name": "a", "revision": 3, "reason": "OR201: no\u{1b}" }] });
        assert_eq!(
            rejected_section(&parsed(&listing)),
            "\nrejected entries:\nNAME  REVISION  REASON\na     3         OR201: no \n".replace(" \n", "\n")
        );
    }
}
