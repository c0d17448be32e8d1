//! Canaries and rollouts over HTTP: lists, starts, pauses, promotes, aborts and removes them. `state::rollout` starts
//! rollouts. Their steps are advanced elsewhere.

mod instances;
mod reply;
mod start;
mod write;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use self::{instances::Instances, write::Run};
use crate::{
    backend::SharedBackend,
    core::{
        canary::{Canary, CanaryState},
        rollout::{Rollout, RolloutState},
    },
    stored::{read_all, shortened},
};
use outrigger_admin::{
    Problem,
    body::{Body, parse, read_body},
    kv,
    query::{Query, parse_flag, percent_decode},
    response::{self, AdminResponse},
};
use outrigger_api::shared::{
    CanaryItem, CanaryList, ControlAction as Action, ControlRequest, RolloutItem, RolloutList, StartRequest,
    StepProgress,
};
use outrigger_api::store::WriteReport;
use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Store};
use outrigger_store_core::{key::Key, outcome::Versioned};
use outrigger_types::{RecordKind, UnknownNames};

/// Prefix of the keys of rollouts.
pub const ROLLOUTS: &str = "rollouts/";

/// Progress of canaries by service, and of rollouts by key.
type ProgressByName = BTreeMap<String, StepProgress>;

/// Lists all canaries with the progress of their steps.
pub(super) async fn canaries(backend: &Arc<dyn SharedBackend>) -> Result<AdminResponse, Problem> {
    Ok(response::document(&CanaryList {
        items: list_of(backend, RecordKind::Canary.prefix(), canary).await?,
    }))
}

/// Lists all rollouts with the progress of their rings.
pub(super) async fn rollouts(backend: &Arc<dyn SharedBackend>) -> Result<AdminResponse, Problem> {
    Ok(response::document(&RolloutList { items: list_of(backend, ROLLOUTS, rollout).await? }))
}

/// Lists the entries whose keys have this prefix. `item` describes one, given the progress of all.
async fn list_of<T>(
    backend: &Arc<dyn SharedBackend>,
    prefix: &str,
    item: fn(&Key, &Versioned, &ProgressByName) -> Option<T>,
) -> Result<Vec<T>, Problem> {
    let store = kv::require_store(backend.store())?;
    let entries = kv::with_timeout(read_all(&store, prefix, Level::Strong)).await?;
    let progress = Arc::clone(backend).canary_progress().await?;
    Ok(entries.iter().filter_map(|(key, entry)| item(key, entry, &progress)).collect())
}

fn canary(key: &Key, entry: &Versioned, progress: &ProgressByName) -> Option<CanaryItem> {
    let service = key.as_str().strip_prefix(RecordKind::Canary.prefix())?;
    let mut stored: Map<String, Value> = read(entry).unwrap_or_default();
    stored.retain(|field, _| !INTERNAL_FIELDS.contains(&&**field));
    Some(CanaryItem {
        stored,
        service: service.to_owned(),
        revision: entry.modified.0,
        progress: progress.get(service).cloned(),
    })
}

fn rollout(key: &Key, entry: &Versioned, progress: &ProgressByName) -> Option<RolloutItem> {
    let rollout: Rollout = serde_json::from_slice(&entry.value).ok()?;
    let name = key.as_str().strip_prefix(ROLLOUTS)?;
    Some(rollout.to_item(name, entry.modified.0, progress.get(key.as_str()).cloned()))
}

/// Starts, changes or removes the canary of the service in `path`, which is percent-encoded.
pub(super) async fn handle_canary(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    path: &str,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let started = clock::now();
    if store.embedded().is_none() {
        let detail = "canaries require the embedded store; this sidecar uses another one";
        return Err(Problem::conflict(detail));
    }
    let (service, key) = name_and_key(RecordKind::Canary.prefix(), path)?;
    let (method, mut query) = (request.method().clone(), Query::parse(request.uri().query())?);
    let is_forced = method == Method::DELETE
        && query.take_as("force", "`true`, `false` or empty", parse_flag)?.unwrap_or(false);
    let run = Run::from_query(&mut query)?;
    query.finish()?;
    let text = read_body(request).await?;
    let not_found = || Problem::not_found(format!("`{service}` has no canary"));
    let (written, warnings) = match method {
        Method::PUT => {
            let found = kv::with_timeout(store.get(&key, Level::Strong)).await?;
            let request: StartRequest = parse(&text, EXPECTED_START)?;
            let unknown = if request.force { UnknownNames::Accepted } else { UnknownNames::Refused };
            let (canary, notes) =
                start::canary(backend, store, &service, found.as_ref().and_then(read), request).await?;
            let text = Bytes::from(serde_json::to_vec(&canary).map_err(Problem::bad_request)?);
            let checking =
                Arc::clone(backend).check_shared(RecordKind::Canary, service, text.clone(), unknown);
            let found_here = match checking.await {
                Ok(found) => found.unwrap_or_default(),
                Err(problem) => return Ok(reply::invalid_entry(&key, &problem)),
            };
            let hidden = start::hidden_parts(backend, store, &key, &text).await?;
            let warnings = Some(notes + &found_here + &hidden).filter(|all| !all.is_empty());
            let revision = found.map_or(0, |entry| entry.modified.0);
            ((run.write(store, &key, Some(text), revision).await?, describe(&canary)), warnings)
        }
        Method::DELETE => {
            let found = kv::with_timeout(store.get(&key, Level::Strong)).await?.ok_or_else(not_found)?;
            if let Some(canary) =
                read::<Canary>(&found).filter(|one| !is_forced || one.state.is_in_progress())
            {
                Instances::of(backend, &service, &canary).await?.check_removal()?;
            }
            ((run.write(store, &key, None, found.modified.0).await?, DELETED.to_owned()), None)
        }
        _ => {
            let ControlRequest { action, force } = parse(&text, EXPECTED_ACTION)?;
            let service = &service;
            let next = |canary: Canary| async move {
                if !force {
                    Instances::of(backend, service, &canary).await?.check_action(action)?;
                }
                apply_canary_action(canary, action, store.author())
            };
            let (report, next) = control(store, run, &key, action, next).await?.ok_or_else(not_found)?;
            ((report, describe(&next)), None)
        }
    };
    Ok(reply::respond_when_applied(backend, started, run, &key, written, warnings).await)
}

fn describe(canary: &Canary) -> String {
    format!("{}, {} %", canary.state, canary.percent)
}

/// Changes or removes the rollout in `path`, which is percent-encoded.
pub(super) async fn handle_rollout(
    backend: &Arc<dyn SharedBackend>,
    store: &Store,
    path: &str,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let started = clock::now();
    let (name, key) = name_and_key(ROLLOUTS, path)?;
    let mut query = Query::parse(request.uri().query())?;
    let run = Run::from_query(&mut query)?;
    query.finish()?;
    let not_found = || Problem::not_found(format!("rollout `{name}` not found"));
    let written = if request.method() == Method::DELETE {
        let found = kv::with_timeout(store.get(&key, Level::Strong)).await?.ok_or_else(not_found)?;
        if read::<Rollout>(&found).is_some_and(|rollout| rollout.state.is_in_progress()) {
            return Err(Problem::conflict(format!("rollout `{name}` is running; abort it first")));
        }
        (run.write(store, &key, None, found.modified.0).await?, DELETED.to_owned())
    } else {
        let ControlRequest { action, .. } = parse(&read_body(request).await?, EXPECTED_ACTION)?;
        let next = |rollout| async move { apply_rollout_action(rollout, action, store.author()) };
        let (report, next) = control(store, run, &key, action, next).await?.ok_or_else(not_found)?;
        (report, next.state.to_string())
    };
    Ok(reply::respond_when_applied(backend, started, run, &key, written, None).await)
}

/// Replaces the canary or rollout at `key` by what `next` makes of it; `None` if there is none. An abort is also written
/// if the store is full, or if the leader has taken a step meanwhile.
async fn control<T: Serialize + DeserializeOwned, F: Future<Output = Result<T, Problem>>>(
    store: &Store,
    run: Run,
    key: &Key,
    action: Action,
    next: impl Fn(T) -> F,
) -> Result<Option<(WriteReport, T)>, Problem> {
    let (mut attempts, mut is_full) = (if action == Action::Abort { ABORT_ATTEMPTS } else { 1 }, false);
    loop {
        let Some(found) = kv::with_timeout(store.get(key, Level::Strong)).await? else { return Ok(None) };
        let Some(entry) = read(&found) else { return Ok(None) };
        let entry = next(entry).await?;
        let text = if is_full {
            shortened(&entry, found.value.len())
        } else {
            serde_json::to_vec(&entry).map_err(Problem::bad_request)?.into()
        };
        let problem = match run.write(store, key, Some(text), found.modified.0).await {
            Ok(report) => return Ok(Some((report, entry))),
            Err(problem) => problem,
        };
        attempts -= 1;
        match problem.to_response().status() {
            StatusCode::INSUFFICIENT_STORAGE if attempts > 0 => is_full = true,
            StatusCode::CONFLICT | StatusCode::PRECONDITION_FAILED if attempts > 0 => {}
            _ => return Err(problem),
        }
    }
}

fn read<T: DeserializeOwned>(entry: &Versioned) -> Option<T> {
    serde_json::from_slice(&entry.value).ok()
}

/// The name in `path`, which is percent-encoded, and its key.
fn name_and_key(prefix: &str, path: &str) -> Result<(String, Key), Problem> {
    let name =
        percent_decode(path).ok_or_else(|| Problem::bad_request("the name is not percent-encoded UTF-8"))?;
    let key = Key::new(&format!("{prefix}{name}")).map_err(Problem::invalid)?;
    Ok((name, key))
}

/// Parses the duration `text` of the key `name`.
pub(super) fn parse_millis(name: &str, text: &str) -> Result<u64, Problem> {
    let time = humantime::parse_duration(text).ok().filter(|time| *time <= MAX_DURATION);
    time.and_then(|time| u64::try_from(time.as_millis()).ok()).ok_or_else(|| {
        let expected = "a duration of at most 30 days, such as `5m` or `300ms`";
        Problem::bad_request(format!("`{name}` must be {expected}"))
    })
}

fn apply_canary_action(canary: Canary, action: Action, author: &str) -> Result<Canary, Problem> {
    let by = |what: &str| format!("{what} by {author}");
    match (action, canary.state) {
        (Action::Pause, CanaryState::Running) => {
            Ok(Canary { state: CanaryState::Paused, reason: Some(by("paused")), ..canary })
        }
        (Action::Resume, CanaryState::Paused) => {
            Ok(Canary { state: CanaryState::Running, reason: None, ..canary })
        }
        (Action::Promote, _) => Ok(canary.promote(&by("promoted"))),
        // Keeps the reason.
        (Action::Abort, CanaryState::RolledBack) => Ok(canary),
        (Action::Abort, _) => Ok(canary.roll_back(&by("aborted"))),
        (Action::Pause | Action::Resume, state) => {
            Err(Problem::conflict(format!("the canary is {}", state.as_str().replace('_', " "))))
        }
    }
}

fn apply_rollout_action(rollout: Rollout, action: Action, author: &str) -> Result<Rollout, Problem> {
    let by = |what: &str| format!("{what} by {author}");
    match (action, rollout.state) {
        (Action::Pause, RolloutState::Running) => {
            Ok(Rollout { state: RolloutState::Paused, reason: Some(by("paused")), ..rollout })
        }
        (Action::Resume, RolloutState::Paused) => {
            Ok(Rollout { state: RolloutState::Running, reason: None, ..rollout })
        }
        (Action::Promote, RolloutState::Running | RolloutState::Paused) => {
            Ok(rollout.promote(&by("promoted")))
        }
        (Action::Abort, RolloutState::Running | RolloutState::Paused) => Ok(rollout.withdraw(&by("aborted"))),
        (_, state) => Err(Problem::conflict(format!("the rollout is {}", state.as_str()))),
    }
}

const DELETED: &str = "deleted";
const EXPECTED_START: &str = "{\"to\": \"version=v2\"}, optionally with `steps`, `every`, `max_error_percent`, `max_p99`, `min_requests` and `force`";
const EXPECTED_ACTION: &str = "{\"action\": \"pause\"}, `resume`, `promote` or `abort`";
/// Fields of a canary that only sidecars need.
const INTERNAL_FIELDS: [&str; 4] = ["approved_by", "started_ms", "awaits_instances", "before"];
/// The leader takes at most one step a second, so an abort hardly meets two.
const ABORT_ATTEMPTS: u32 = 4;
const MAX_DURATION: Duration = Duration::from_secs(30 * 24 * 3600);
