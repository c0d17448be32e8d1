//! Canaries and rollouts over HTTP: lists, starts, pauses, promotes, aborts and removes them. `state::rollout` starts
//! rollouts. Their steps are advanced elsewhere.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    API, Backend, Problem, SharedKind, UnknownNames,
    answer::{self, AdminResponse},
    body::{body, parse},
    kv,
    query::{LARGEST_PAGE, Query, decoded},
    shared,
};
use crate::{
    policy::{
        canary::{Canary, CanaryState},
        rollout::{Rollout, RolloutState},
    },
    rt::clock,
    store::{
        Level, Readable as _, Scan, Store,
        core::{key::Key, outcome::Versioned},
    },
};

/// Prefix of the keys of rollouts.
pub const ROLLOUTS: &str = "rollouts/";

/// Body that starts a canary.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Start {
    to: String,
    #[serde(default = "usual_steps")]
    steps: Vec<u8>,
    /// Shortest time of a step, such as `5m`.
    #[serde(default = "usual_time")]
    every: String,
    #[serde(default = "usual_errors")]
    max_error_percent: f64,
    /// A duration, such as `300ms`.
    max_p99: Option<String>,
    #[serde(default = "usual_requests")]
    min_requests: u64,
}

/// Body that changes a canary or a rollout.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ControlRequest {
    action: Action,
}

/// Action on a canary or a rollout.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Pause,
    Resume,
    Promote,
    Abort,
}

/// Lists all canaries with the progress of their steps.
pub(super) async fn canaries(backend: &Arc<dyn Backend>) -> Result<AdminResponse, Problem> {
    list_of(backend, SharedKind::Canary.prefix(), "CanaryList", canary).await
}

/// Lists all rollouts with the progress of their rings.
pub(super) async fn rollouts(backend: &Arc<dyn Backend>) -> Result<AdminResponse, Problem> {
    list_of(backend, ROLLOUTS, "RolloutList", rollout).await
}

/// Lists the entries whose keys have this prefix. `item` describes one, given the progress of all.
async fn list_of(
    backend: &Arc<dyn Backend>,
    prefix: &str,
    kind: &str,
    item: fn(&Key, &Versioned, &Value) -> Option<Value>,
) -> Result<AdminResponse, Problem> {
    let store = kv::present(backend.store())?;
    let scan = Scan { prefix: prefix.to_owned(), after: None, limit: LARGEST_PAGE };
    let page = kv::in_time(store.scan(&scan, Level::Strong)).await?;
    let progress = Arc::clone(backend).canary_progress().await?;
    let items: Vec<Value> = page.entries.iter().filter_map(|(key, has)| item(key, has, &progress)).collect();
    Ok(answer::ok(&json!({ "apiVersion": API, "kind": kind, "items": items })))
}

fn canary(key: &Key, has: &Versioned, progress: &Value) -> Option<Value> {
    let service = key.as_str().strip_prefix(SharedKind::Canary.prefix())?;
    let mut told =
        serde_json::from_slice(&has.value).ok().filter(Value::is_object).unwrap_or_else(|| json!({}));
    told["service"] = service.into();
    told["revision"] = has.modified.0.into();
    told["progress"] = progress[service].clone();
    Some(told)
}

fn rollout(key: &Key, has: &Versioned, progress: &Value) -> Option<Value> {
    let rollout: Rollout = serde_json::from_slice(&has.value).ok()?;
    Some(json!({
        "name": key.as_str().strip_prefix(ROLLOUTS)?,
        "revision": has.modified,
        "state": rollout.state,
        "reason": rollout.reason,
        "rings": rollout.rings,
        "ring": rollout.rings.get(rollout.ring),
        // `null` means all sidecars.
        "sidecars": if rollout.state.is_under_way() { json!(rollout.reached()) } else { json!([]) },
        "keys": rollout.changes.keys().collect::<Vec<_>>(),
        "before": rollout.before.figures(),
        "passed": rollout.passed,
        "progress": progress[key.as_str()],
        "author": rollout.author,
        "owner": rollout.note["owner"],
        "message": rollout.note["message"],
    }))
}

/// Starts, changes or removes the canary of the service in `path`, which is percent-encoded.
pub(super) async fn answer_canary(
    backend: &Arc<dyn Backend>,
    store: &Store,
    path: &str,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let began = clock::now();
    if store.embedded().is_none() {
        let detail = "canaries require the embedded store; this sidecar uses another one";
        return Err(Problem::conflict(detail));
    }
    let (service, key) = named(SharedKind::Canary.prefix(), path, &request)?;
    let found = kv::in_time(store.get(&key, Level::Strong)).await?;
    let revision = found.as_ref().map_or(0, |has| has.modified.0);
    let now = found.and_then(|has| serde_json::from_slice::<Canary>(&has.value).ok());
    let method = request.method().clone();
    let text = body(request).await?;
    let next = match (method, now) {
        (Method::PUT, now) => Some(start(&service, now, parse(&text, START)?)?),
        (Method::DELETE, Some(canary)) if canary.percent > 0 => {
            let percent = canary.percent;
            let detail =
                format!("the canary of `{service}` gets {percent} % of the requests; abort it first");
            return Err(Problem::conflict(detail));
        }
        (Method::DELETE, _) if revision > 0 => None,
        (Method::POST, Some(canary)) => {
            let ControlRequest { action } = parse(&text, ORDER)?;
            Some(changed_canary(canary, action, store.author())?)
        }
        _ => return Err(Problem::not_found(format!("`{service}` has no canary"))),
    };
    let mut warnings = Value::Null;
    let text = match &next {
        Some(next) => {
            let text = Bytes::from(serde_json::to_vec(next).map_err(Problem::bad_request)?);
            let unknown = if next.percent > 0 { UnknownNames::Refused } else { UnknownNames::Accepted };
            let checking =
                Arc::clone(backend).check_shared(SharedKind::Canary, service.clone(), text.clone(), unknown);
            match checking.await {
                Ok(mut checked) => warnings = checked["warnings"].take(),
                Err(problem) => return Ok(shared::not_written(&key, &problem)),
            }
            Some(text)
        }
        None => None,
    };
    let (told, came) = kv::write_key(store, &key, text, Some(revision)).await?;
    let came = next.map_or(came, |next| format!("{}, {} %", next.state, next.percent));
    Ok(shared::done(backend, began, &key, (told, came), warnings).await)
}

/// Changes or removes the rollout in `path`, which is percent-encoded.
pub(super) async fn answer_rollout(
    backend: &Arc<dyn Backend>,
    store: &Store,
    path: &str,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let began = clock::now();
    let (name, key) = named(ROLLOUTS, path, &request)?;
    let found = kv::in_time(store.get(&key, Level::Strong)).await?;
    let none = || Problem::not_found(format!("rollout `{name}` not found"));
    let found = found.ok_or_else(none)?;
    let rollout: Option<Rollout> = serde_json::from_slice(&found.value).ok();
    let method = request.method().clone();
    let text = body(request).await?;
    let next = match (method, rollout) {
        (Method::DELETE, Some(rollout)) if rollout.state.is_under_way() => {
            return Err(Problem::conflict(format!("rollout `{name}` is running; abort it first")));
        }
        (Method::DELETE, _) => None,
        (_, Some(rollout)) => {
            let ControlRequest { action } = parse(&text, ORDER)?;
            Some(changed_rollout(rollout, action, store.author())?)
        }
        (_, None) => return Err(none()),
    };
    let state = next.as_ref().map(|next| next.state);
    let text = next.map(|next| serde_json::to_vec(&next)).transpose();
    let text = text.map_err(|error| Problem::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))?;
    let (told, came) = kv::write_key(store, &key, text.map(Into::into), Some(found.modified.0)).await?;
    let came = state.map_or(came, |state| state.to_string());
    Ok(shared::done(backend, began, &key, (told, came), Value::Null).await)
}

/// The name in `path`, which is percent-encoded, and its key. The request must have no query.
fn named<B>(prefix: &str, path: &str, request: &Request<B>) -> Result<(String, Key), Problem> {
    let name = decoded(path).ok_or_else(|| Problem::bad_request("the name is not percent-encoded UTF-8"))?;
    Query::parse(request.uri().query())?.end()?;
    let key = Key::new(&format!("{prefix}{name}")).map_err(Problem::invalid)?;
    Ok((name, key))
}

fn start(service: &str, now: Option<Canary>, start: Start) -> Result<Canary, Problem> {
    if let Some(now) = now.filter(|now| matches!(now.state, CanaryState::Running | CanaryState::Paused)) {
        let Canary { to, percent, .. } = now;
        let detail = format!("the canary of `{service}` to `{to}` is at {percent} %; abort it first");
        return Err(Problem::conflict(detail));
    }
    let canary = Canary {
        percent: start.steps.first().copied().unwrap_or_default(),
        every_ms: milliseconds("every", &start.every)?,
        max_p99_ms: start.max_p99.as_deref().map(|text| milliseconds("max_p99", text)).transpose()?,
        to: start.to,
        steps: start.steps,
        max_error_percent: start.max_error_percent,
        min_requests: start.min_requests,
        state: CanaryState::Running,
        reason: None,
    };
    canary.check().map_err(Problem::bad_request)?;
    Ok(canary)
}

/// Parses the duration `text` of the key `name`.
pub(super) fn milliseconds(name: &str, text: &str) -> Result<u64, Problem> {
    let time = humantime::parse_duration(text).ok().filter(|time| *time <= LONGEST);
    time.and_then(|time| u64::try_from(time.as_millis()).ok()).ok_or_else(|| {
        let expected = "a duration of at most 30 days, such as `5m` or `300ms`";
        Problem::bad_request(format!("`{name}` must be {expected}"))
    })
}

fn changed_canary(canary: Canary, action: Action, author: &str) -> Result<Canary, Problem> {
    let by = |what: &str| format!("{what} by {author}");
    match (action, canary.state) {
        (Action::Pause, CanaryState::Running) => {
            Ok(Canary { state: CanaryState::Paused, reason: Some(by("paused")), ..canary })
        }
        (Action::Resume, CanaryState::Paused) => {
            Ok(Canary { state: CanaryState::Running, reason: None, ..canary })
        }
        (Action::Promote, _) => Ok(canary.promoted(&by("promoted"))),
        (Action::Abort, _) => Ok(canary.back(&by("aborted"))),
        (Action::Pause | Action::Resume, state) => {
            Err(Problem::conflict(format!("the canary is {}", state.as_str().replace('_', " "))))
        }
    }
}

fn changed_rollout(rollout: Rollout, action: Action, author: &str) -> Result<Rollout, Problem> {
    let by = |what: &str| format!("{what} by {author}");
    match (action, rollout.state) {
        (Action::Pause, RolloutState::Running) => {
            Ok(Rollout { state: RolloutState::Paused, reason: Some(by("paused")), ..rollout })
        }
        (Action::Resume, RolloutState::Paused) => {
            Ok(Rollout { state: RolloutState::Running, reason: None, ..rollout })
        }
        (Action::Promote, RolloutState::Running | RolloutState::Paused) => {
            Ok(rollout.promoted(&by("promoted")))
        }
        (Action::Abort, RolloutState::Running | RolloutState::Paused) => {
            Ok(rollout.withdrawn(&by("aborted")))
        }
        (_, state) => Err(Problem::conflict(format!("the rollout is {}", state.as_str()))),
    }
}

fn usual_steps() -> Vec<u8> {
    vec![1, 10, 50, 100]
}

fn usual_time() -> String {
    "5m".to_owned()
}

const fn usual_errors() -> f64 {
    1.0
}

const fn usual_requests() -> u64 {
    100
}

const START: &str = "{\"to\": \"shop-v2\"}, optionally with `steps`, `every`, `max_error_percent`, `max_p99` and `min_requests`";
const ORDER: &str = "{\"action\": \"pause\"}, `resume`, `promote` or `abort`";
const LONGEST: Duration = Duration::from_secs(30 * 24 * 3600);
