//! Canaries and rollouts over HTTP: lists, starts, pauses, promotes, aborts and removes them. `state::rollout` starts
//! rollouts. Their steps are advanced elsewhere.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;

use super::shared;
use crate::core::{
    canary::{Canary, CanaryState},
    rollout::{Rollout, RolloutState},
};
use outrigger_admin::{
    Backend, Problem,
    body::{parse, read_body},
    kv,
    query::{MAX_PAGE_SIZE, Query, percent_decode},
    response::{self, AdminResponse},
};
use outrigger_api::shared::{
    CanaryItem, CanaryList, ControlAction as Action, ControlRequest, RolloutItem, RolloutList, StartRequest,
    StepProgress,
};
use outrigger_rt::clock;
use outrigger_store::{Level, Readable as _, Scan, Store};
use outrigger_store_core::{key::Key, outcome::Versioned};
use outrigger_types::{RecordKind, UnknownNames};

/// Prefix of the keys of rollouts.
pub const ROLLOUTS: &str = "rollouts/";

/// Progress of canaries by service, and of rollouts by key.
type ProgressByName = BTreeMap<String, StepProgress>;

/// Lists all canaries with the progress of their steps.
pub(super) async fn canaries(backend: &Arc<dyn Backend>) -> Result<AdminResponse, Problem> {
    Ok(response::document(&CanaryList {
        items: list_of(backend, RecordKind::Canary.prefix(), canary).await?,
    }))
}

/// Lists all rollouts with the progress of their rings.
pub(super) async fn rollouts(backend: &Arc<dyn Backend>) -> Result<AdminResponse, Problem> {
    Ok(response::document(&RolloutList { items: list_of(backend, ROLLOUTS, rollout).await? }))
}

/// Lists the entries whose keys have this prefix. `item` describes one, given the progress of all.
async fn list_of<T>(
    backend: &Arc<dyn Backend>,
    prefix: &str,
    item: fn(&Key, &Versioned, &ProgressByName) -> Option<T>,
) -> Result<Vec<T>, Problem> {
    let store = kv::require_store(backend.store())?;
    let scan = Scan { prefix: prefix.to_owned(), after: None, limit: MAX_PAGE_SIZE };
    let page = kv::with_timeout(store.scan(&scan, Level::Strong)).await?;
    let progress = Arc::clone(backend).canary_progress().await?;
    Ok(page.entries.iter().filter_map(|(key, entry)| item(key, entry, &progress)).collect())
}

fn canary(key: &Key, entry: &Versioned, progress: &ProgressByName) -> Option<CanaryItem> {
    let service = key.as_str().strip_prefix(RecordKind::Canary.prefix())?;
    Some(CanaryItem {
        stored: serde_json::from_slice(&entry.value).unwrap_or_default(),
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
    backend: &Arc<dyn Backend>,
    store: &Store,
    path: &str,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let started = clock::now();
    if store.embedded().is_none() {
        let detail = "canaries require the embedded store; this sidecar uses another one";
        return Err(Problem::conflict(detail));
    }
    let (service, key) = name_and_key(RecordKind::Canary.prefix(), path, &request)?;
    let found = kv::with_timeout(store.get(&key, Level::Strong)).await?;
    let revision = found.as_ref().map_or(0, |entry| entry.modified.0);
    let current = found.and_then(|entry| serde_json::from_slice::<Canary>(&entry.value).ok());
    let method = request.method().clone();
    let text = read_body(request).await?;
    let next = match (method, current) {
        (Method::PUT, current) => Some(start(&service, current, parse(&text, EXPECTED_START)?)?),
        (Method::DELETE, Some(canary)) if canary.percent > 0 => {
            let percent = canary.percent;
            let detail =
                format!("the canary of `{service}` gets {percent} % of the requests; abort it first");
            return Err(Problem::conflict(detail));
        }
        (Method::DELETE, _) if revision > 0 => None,
        (Method::POST, Some(canary)) => {
            let ControlRequest { action } = parse(&text, EXPECTED_ACTION)?;
            Some(apply_canary_action(canary, action, store.author())?)
        }
        _ => return Err(Problem::not_found(format!("`{service}` has no canary"))),
    };
    let mut warnings = None;
    let text = match &next {
        Some(next) => {
            let text = Bytes::from(serde_json::to_vec(next).map_err(Problem::bad_request)?);
            let unknown = if next.percent > 0 { UnknownNames::Refused } else { UnknownNames::Accepted };
            let checking =
                Arc::clone(backend).check_shared(RecordKind::Canary, service.clone(), text.clone(), unknown);
            match checking.await {
                Ok(found) => warnings = found,
                Err(problem) => return Ok(shared::invalid_entry(&key, &problem)),
            }
            Some(text)
        }
        None => None,
    };
    let (document, detail) = kv::write_key(store, &key, text, Some(revision)).await?;
    let detail = next.map_or(detail, |next| format!("{}, {} %", next.state, next.percent));
    Ok(shared::respond_when_applied(backend, started, &key, (document, detail), warnings).await)
}

/// Changes or removes the rollout in `path`, which is percent-encoded.
pub(super) async fn handle_rollout(
    backend: &Arc<dyn Backend>,
    store: &Store,
    path: &str,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let started = clock::now();
    let (name, key) = name_and_key(ROLLOUTS, path, &request)?;
    let found = kv::with_timeout(store.get(&key, Level::Strong)).await?;
    let not_found = || Problem::not_found(format!("rollout `{name}` not found"));
    let found = found.ok_or_else(not_found)?;
    let rollout: Option<Rollout> = serde_json::from_slice(&found.value).ok();
    let method = request.method().clone();
    let text = read_body(request).await?;
    let next = match (method, rollout) {
        (Method::DELETE, Some(rollout)) if rollout.state.is_in_progress() => {
            return Err(Problem::conflict(format!("rollout `{name}` is running; abort it first")));
        }
        (Method::DELETE, _) => None,
        (_, Some(rollout)) => {
            let ControlRequest { action } = parse(&text, EXPECTED_ACTION)?;
            Some(apply_rollout_action(rollout, action, store.author())?)
        }
        (_, None) => return Err(not_found()),
    };
    let state = next.as_ref().map(|next| next.state);
    let text = next.map(|next| serde_json::to_vec(&next)).transpose();
    let text = text.map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    let (document, detail) = kv::write_key(store, &key, text.map(Into::into), Some(found.modified.0)).await?;
    let detail = state.map_or(detail, |state| state.to_string());
    Ok(shared::respond_when_applied(backend, started, &key, (document, detail), None).await)
}

/// The name in `path`, which is percent-encoded, and its key. The request must have no query.
fn name_and_key<B>(prefix: &str, path: &str, request: &Request<B>) -> Result<(String, Key), Problem> {
    let name =
        percent_decode(path).ok_or_else(|| Problem::bad_request("the name is not percent-encoded UTF-8"))?;
    Query::parse(request.uri().query())?.finish()?;
    let key = Key::new(&format!("{prefix}{name}")).map_err(Problem::invalid)?;
    Ok((name, key))
}

fn start(service: &str, current: Option<Canary>, start: StartRequest) -> Result<Canary, Problem> {
    if let Some(current) =
        current.filter(|current| matches!(current.state, CanaryState::Running | CanaryState::Paused))
    {
        let Canary { to, percent, .. } = current;
        let detail = format!("the canary of `{service}` to `{to}` is at {percent} %; abort it first");
        return Err(Problem::conflict(detail));
    }
    let canary = Canary {
        percent: start.steps.first().copied().unwrap_or_default(),
        every_ms: parse_millis("every", &start.every)?,
        max_p99_ms: start.max_p99.as_deref().map(|text| parse_millis("max_p99", text)).transpose()?,
        to: start.to,
        steps: start.steps,
        max_error_percent: start.max_error_percent,
        min_requests: start.min_requests,
        state: CanaryState::Running,
        reason: None,
    };
    canary.validate().map_err(Problem::bad_request)?;
    Ok(canary)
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

const EXPECTED_START: &str = "{\"to\": \"shop-v2\"}, optionally with `steps`, `every`, `max_error_percent`, `max_p99` and `min_requests`";
const EXPECTED_ACTION: &str = "{\"action\": \"pause\"}, `resume`, `promote` or `abort`";
const MAX_DURATION: Duration = Duration::from_secs(30 * 24 * 3600);
