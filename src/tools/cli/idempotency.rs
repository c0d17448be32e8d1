//! `outrigger idempotency`: shows the records of a key, and releases one. It reads and deletes them as keys of the
//! store, which decides who may.

use std::{
    collections::BTreeSet,
    time::{Duration, UNIX_EPOCH},
};

use data_encoding::BASE64;
use serde::Serialize;

use outrigger_api::{
    Document as _,
    sidecar::{MemberList, RunningStatus},
    store::{ComparisonBody, KeyValue, KeyValueList, OperationBody, TransactionBody, TransactionReport},
};
use outrigger_console::{
    admin::{AdminArgs, AdminError, QueryArgs, percent_encode},
    columns::{format_columns, optional_cell, or_dash},
    exit,
    failure::Failure,
};
use outrigger_idempotency::{
    flat::FlatEntry,
    guard, names,
    record::{Record, State},
    versions::{CANARIES, Versions},
};
use outrigger_membership::MemberId;

/// Show what happened to a request with an `Idempotency-Key`, or let it run again
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "Exit codes: 0 success, 1 failed, 2 usage error, 4 cannot reach the sidecar, 5 no record of the key,\n\
                  6 access denied, 7 not released, 8 timeout of the store: the key may have been released.\n\n\
                  Examples:\n  \
                  outrigger idempotency show order-4711\n  \
                  outrigger idempotency release order-4711"
)]
pub enum IdempotencyCommand {
    /// Show the records of a key: one for each caller and user that sent it
    Show(KeyArgs),
    /// Remove the record of a key whose outcome is unknown, so that the next request with it runs
    Release(ReleaseArgs),
}

/// Selects records.
#[derive(clap::Args, Debug)]
pub struct KeyArgs {
    /// The value of `Idempotency-Key`
    key: String,
    /// The service whose sidecars have `idempotency`. Default: that of the sidecar
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
    /// Only requests to this host; applies if `idempotency` is set in a route
    #[arg(long)]
    host: Option<String>,
    /// Only the record with this ID, which is in the output of `show` and in the error response to the client
    #[arg(long, value_name = "ID")]
    record: Option<String>,
    #[command(flatten)]
    query: QueryArgs,
}

/// Selects the record to release.
#[derive(clap::Args, Debug)]
pub struct ReleaseArgs {
    #[command(flatten)]
    key: KeyArgs,
    /// Release the key even if the request is running or has run; the request may then run twice
    #[arg(long)]
    force: bool,
}

/// Runs the command.
///
/// # Errors
/// With the exit codes in its help.
pub fn run(command: &IdempotencyCommand) -> Result<(), Failure> {
    match command {
        IdempotencyCommand::Show(args) => {
            args.query.output.print(&find(args)?, table);
            Ok(())
        }
        IdempotencyCommand::Release(args) => release(args),
    }
}

/// The records of a key.
#[derive(Serialize)]
struct Report {
    key: String,
    items: Vec<Item>,
}

/// A record, without its response. Release 0.2.0 noted only state and status.
#[derive(Default, Serialize)]
struct Item {
    record: String,
    service: String,
    caller: Option<String>,
    host: Option<String>,
    state: &'static str,
    status: Option<u16>,
    started_at: Option<String>,
    request_id: Option<String>,
    /// Its guards, and its record: several if the service is the new version of several others.
    #[serde(skip)]
    entries: Vec<KeyValue>,
    /// The names of its markers.
    #[serde(skip)]
    markers: BTreeSet<String>,
}

const UNKNOWN: &str = "unknown";

fn release(ReleaseArgs { key: args, force }: &ReleaseArgs) -> Result<(), Failure> {
    let (admin, mut report) = (&args.query.admin, find(args)?);
    let refuse = |text: String, hint| Err(Failure::new(exit::CONFLICT, text).with_hint(hint));
    if !force && report.items.iter().any(|item| item.state == UNKNOWN) {
        report.items.retain(|item| item.state == UNKNOWN);
    }
    let [item] = &report.items[..] else {
        let text = format!("several clients have sent this key\n{}", table(&report).trim_end());
        return refuse(text, "choose one with --record");
    };
    if !force && item.state != UNKNOWN {
        let state = if item.state == "running" { "is still running" } else { "has run" };
        return refuse(
            format!("the request {state}"),
            "--force releases the key, and the request may run twice",
        );
    }
    if !delete(admin, &item.entries)? {
        return refuse(
            "the record has just changed".to_owned(),
            "look at it again with `outrigger idempotency show`",
        );
    }
    // A marker that stays only makes other versions of the service reject the key.
    // One without a response may stand for others too.
    for marker in item.markers.iter().filter_map(|name| get(admin, name).ok().flatten()) {
        let entry = FlatEntry::decode(&value(&marker)).filter(FlatEntry::is_marker);
        if entry.is_some_and(|entry| !matches!(entry.into_state(), State::NotKept(_))) {
            let _ = delete(admin, &[marker]);
        }
    }
    args.query
        .output
        .print(&report, |_| format!("released {}: the next request with this key runs\n", item.record));
    Ok(())
}

/// Returns the selected records: at least one.
fn find(args: &KeyArgs) -> Result<Report, Failure> {
    let (admin, key) = (
        &args.query.admin,
        args.key.strip_prefix('"').and_then(|key| key.strip_suffix('"')).unwrap_or(&args.key),
    );
    let host = args.host.as_deref().map(str::to_lowercase);
    let service = match &args.service {
        Some(service) => service.clone(),
        None => admin.get::<RunningStatus>("/v1/status")?.service,
    };
    let mut versions = Versions::default();
    for canary in list(admin, CANARIES)? {
        versions.add(&canary.key, &value(&canary));
    }
    // Without a mesh, a request counts as running until it is settled.
    let members: MemberList = admin.get("/v1/members").unwrap_or_default();
    let mut items: Vec<Item> = Vec::new();
    let mut guards = Vec::new();
    for owner in versions.originals(&service).into_iter().chain([&*service]).collect::<BTreeSet<_>>() {
        for entry in list(admin, &names::records_of(owner, key))? {
            if let Some(item) = items.iter_mut().find(|item| item.record == names::id(&entry.key)) {
                item.entries.push(entry);
            } else if let Some(record) = Record::decode(&value(&entry)) {
                let marker = |version| names::flat(version, record.host.as_deref(), key);
                let markers = versions.all(&service).into_iter().map(marker).collect();
                items.push(Item {
                    markers,
                    ..Item::new(owner, entry, &record.state, &members).with_request(record)
                });
            } else if let Some(id) = guard::record_id(&value(&entry)) {
                guards.push((id.to_owned(), entry));
            }
        }
    }
    for (id, guard) in guards {
        if let Some(item) = items.iter_mut().find(|item| item.record == id) {
            item.entries.push(guard);
        }
    }
    let mut hint = "keys expire after `ttl`; --service names another service";
    let flat = versions.all(&service).into_iter().map(|version| names::flat(version, host.as_deref(), key));
    for name in flat.collect::<BTreeSet<_>>() {
        let entry = match get(admin, &name) {
            Err(AdminError::Rejected(403, _)) => {
                hint = "keys expire after `ttl`; records of release 0.2.0 are only shown with the operator token";
                continue;
            }
            result => result?,
        };
        let Some(entry) = entry else { continue };
        if let Some(old) = FlatEntry::decode(&value(&entry)).filter(|old| !old.is_marker()) {
            items
                .push(Item { host: host.clone(), ..Item::new(&service, entry, &old.into_state(), &members) });
        }
    }
    items.retain(|item| {
        (host.is_none() || item.host == host) && args.record.as_ref().is_none_or(|id| *id == item.record)
    });
    if items.is_empty() {
        return Err(Failure::new(exit::NOT_FOUND, format!("`{service}` has no such record")).with_hint(hint));
    }
    Ok(Report { key: key.to_owned(), items })
}

impl Item {
    fn new(service: &str, entry: KeyValue, state: &State, members: &MemberList) -> Self {
        let name = match state {
            State::Running(instance) => {
                let id = MemberId(instance.member).to_string();
                let member = members.items.iter().find(|member| member.id == id);
                let known =
                    member.map(|member| (member.generation, ["dead", "left"].contains(&&*member.state)));
                if known.is_some_and(|known| instance.is_gone(known)) { UNKNOWN } else { "running" }
            }
            State::Unknown => UNKNOWN,
            State::NotKept(_) => "not_kept",
            State::Answered(_) => "answered",
        };
        let (record, service) = (names::id(&entry.key).to_owned(), service.to_owned());
        Self { record, service, state: name, status: state.status(), entries: vec![entry], ..Self::default() }
    }

    fn with_request(self, Record { caller, host, request_id, started, .. }: Record) -> Self {
        let started = UNIX_EPOCH + Duration::from_secs(started.min(u32::MAX.into()));
        let [caller, request_id] = [caller, request_id].map(|text| (!text.is_empty()).then_some(text));
        Self {
            caller,
            host,
            request_id,
            started_at: Some(humantime::format_rfc3339_seconds(started).to_string()),
            ..self
        }
    }
}

fn table(report: &Report) -> String {
    let row = |item: &Item| {
        let [caller, host, started, request] = [&item.caller, &item.host, &item.started_at, &item.request_id]
            .map(|text| optional_cell(text.as_ref()));
        [item.record.clone(), item.state.to_owned(), or_dash(item.status), caller, host, started, request]
    };
    format_columns(
        ["RECORD", "STATE", "STATUS", "CALLER", "HOST", "STARTED", "REQUEST"],
        report.items.iter().map(row),
    )
}

fn list(admin: &AdminArgs, prefix: &str) -> Result<Vec<KeyValue>, AdminError> {
    let (mut items, mut after) = (Vec::new(), String::new());
    loop {
        let page: KeyValueList = admin.get(&format!("/v1/kv?prefix={}{after}", percent_encode(prefix)))?;
        items.extend(page.items);
        let Some(next) = page.next else { return Ok(items) };
        after = format!("&after={}", percent_encode(&next));
    }
}

fn get(admin: &AdminArgs, name: &str) -> Result<Option<KeyValue>, AdminError> {
    match admin.get(&format!("/v1/kv?key={}", percent_encode(name))) {
        Err(AdminError::Rejected(404, _)) => Ok(None),
        result => result.map(Some),
    }
}

/// Deletes `entries` unless one of them has changed. Returns whether it did.
fn delete(admin: &AdminArgs, entries: &[KeyValue]) -> Result<bool, AdminError> {
    let is_unchanged = |entry: &KeyValue| ComparisonBody {
        key: entry.key.clone(),
        revision: entry.revision,
        ..ComparisonBody::default()
    };
    let body = TransactionBody {
        compare: entries.iter().map(is_unchanged).collect(),
        then: entries.iter().map(|entry| OperationBody::Delete(entry.key.clone())).collect(),
        otherwise: Vec::new(),
    };
    Ok(admin.send::<TransactionReport>("POST", "/v1/kv", body.to_json())?.held)
}

fn value(entry: &KeyValue) -> Vec<u8> {
    match (&entry.content.value, &entry.content.value_base64) {
        (Some(text), _) => text.clone().into_bytes(),
        (None, encoded) => {
            BASE64.decode(encoded.as_deref().unwrap_or_default().as_bytes()).unwrap_or_default()
        }
    }
}
