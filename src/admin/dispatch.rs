//! Routes requests of the admin API to their handlers.

use std::sync::Arc;

use http::{Request, StatusCode};
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    Backend, Problem, ReloadFuture, ReloadMode, Scope,
    answer::{self, AdminResponse, Author, ok},
    audit::Audit,
    author,
    body::{body, parse},
    caller::Caller,
    canary,
    context::Context,
    endpoints::{ENDPOINTS, Handler, INTENTIONS, NAME},
    guard, keyring, kv,
    query::switch,
    raft, shared, state,
};
use crate::{
    store::Store,
    telemetry::metrics::{AdminResult, OPENMETRICS},
};

/// Handles one request.
pub(super) async fn answer(context: &Context, caller: &Caller, request: Request<Incoming>) -> AdminResponse {
    let changes = guard::is_change(request.method()) && request.uri().path() != INTENTIONS;
    let audit = changes.then(|| Audit::begin(caller, &request));
    let answer = route(context, caller, request).await.unwrap_or_else(|problem| problem.answer());
    let result = match answer.status() {
        StatusCode::UNAUTHORIZED => AdminResult::Unauthenticated,
        status if status.is_client_error() => AdminResult::Refused,
        status if status.is_server_error() => AdminResult::Failed,
        _ => AdminResult::Ok,
    };
    if context.scope == Scope::Full {
        context.metrics.answered(result);
    }
    if let Some(audit) = audit {
        audit.end(&answer, result);
    }
    answer
}

async fn route(
    context: &Context,
    caller: &Caller,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    guard::check_caller(&request, context.scope, caller, &context.hosts)?;
    // Probes have no token, and health contains no secrets.
    let is_open = matches!(request.uri().path(), "/livez" | "/readyz") && !guard::is_change(request.method());
    if !is_open && let Err(denied) = context.gate.admit(request.headers(), caller).await {
        return Ok(denied);
    }
    let known = offered(context.scope).find(|(path, ..)| is_at(path, request.uri().path()));
    let Some((place, endpoint, methods, _)) = known else {
        return Err(Problem::not_found("path not found; GET / lists all paths"));
    };
    if !methods.split(", ").any(|method| method == request.method().as_str()) {
        return Ok(answer::method_not_allowed(methods));
    }
    if guard::is_change(request.method()) {
        guard::check_change(request.headers())?;
    }
    let backend = &context.backend;
    let name = name_in(place, request.uri().path()).unwrap_or_default().to_owned();
    match endpoint {
        Handler::Index => Ok(ok(&index(context.scope))),
        Handler::Live => Ok(answer::health(&backend.liveness(), is_verbose(&request)?)),
        Handler::Ready => Ok(answer::readiness(&**backend, is_verbose(&request)?)),
        Handler::Metrics => metrics(backend, answer::takes_openmetrics(request.headers())).await,
        Handler::Document(tell) => context.dump(|| tell(&**backend)).await,
        Handler::Intentions if guard::is_change(request.method()) => try_request(context, request).await,
        Handler::Intentions => context.dump(|| backend.intentions()).await,
        Handler::Shared(_)
        | Handler::Canary
        | Handler::Rollout
        | Handler::State(_)
        | Handler::Kv
        | Handler::Leases
        | Handler::Lease => {
            let store = kv::present(author::store(context, caller, &request).await)?;
            let answered = on_store(backend, &store, (*endpoint, &name), request).await;
            // Rejections have an author, too.
            let mut answer = answered.unwrap_or_else(|problem| problem.answer());
            answer.extensions_mut().insert(Author(store.author().to_owned()));
            Ok(answer)
        }
        Handler::Canaries => canary::canaries(backend).await,
        Handler::Rollouts => canary::rollouts(backend).await,
        Handler::Certificates => backend.certificates().map(|told| ok(&told)),
        Handler::Members => backend.members().map(|told| ok(&told)),
        Handler::Keyring if guard::is_change(request.method()) => {
            context.gate.admit_operator(request.headers())?;
            keyring_order(backend, request).await
        }
        Handler::Keyring => backend.keyring().map(|told| ok(&told)),
        Handler::Raft => kv::raft(backend.store()).map(|told| ok(&told)),
        Handler::Seats => raft::members(backend.store()).await.map(|told| ok(&told)),
        Handler::Order(verb) => {
            context.gate.admit_operator(request.headers())?;
            let store = author::store(context, caller, &request).await;
            raft::order(store, *verb, &body(request).await?).await
        }
        Handler::Snapshot => {
            raft::snapshot(backend.store(), only_switch(request.uri().query(), "stale")?).await
        }
        Handler::Reload => reload(backend, request).await,
        Handler::Renew => renew(backend, request).await,
        Handler::LogLevel if guard::is_change(request.method()) => set_log_level(backend, request).await,
        Handler::LogLevel => Ok(ok(&json!({ "level": backend.log_level() }))),
    }
}

/// Handles requests that read or write the store.
async fn on_store(
    backend: &Arc<dyn Backend>,
    store: &Store,
    (endpoint, name): (Handler, &str),
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    match endpoint {
        Handler::Shared(kind) => shared::answer(backend, store, kind, name, request).await,
        Handler::Canary => canary::answer_canary(backend, store, name, request).await,
        Handler::Rollout => canary::answer_rollout(backend, store, name, request).await,
        Handler::State(look) => state::answer(backend, store, look, request).await,
        Handler::Leases => kv::leases::grant(store, request).await,
        Handler::Lease => kv::leases::one(store, name, request).await,
        _ => kv::answer(backend, store, request).await,
    }
}

async fn try_request(context: &Context, request: Request<Incoming>) -> Result<AdminResponse, Problem> {
    let token = context.gate.offered(request.headers());
    let asked = body(request).await?;
    Arc::clone(&context.backend).try_request(asked, token).await.map(|told| ok(&told))
}

/// Whether `path` matches the entry `place` of the list of paths.
fn is_at(place: &str, path: &str) -> bool {
    place == path || name_in(place, path).is_some()
}

/// The part of `path` that matches `{name}` in `place`. It may contain slashes.
fn name_in<'p>(place: &str, path: &'p str) -> Option<&'p str> {
    place.strip_suffix(NAME).and_then(|before| path.strip_prefix(before)).filter(|name| !name.is_empty())
}

/// The paths that a listener serves.
fn offered(
    scope: Scope,
) -> impl Iterator<Item = &'static (&'static str, Handler, &'static str, &'static str)> {
    ENDPOINTS.iter().filter(move |(_, endpoint, ..)| scope == Scope::Full || endpoint.scope() == scope)
}

fn index(scope: Scope) -> Value {
    let endpoints: Vec<Value> = offered(scope)
        .map(|(path, _, methods, purpose)| {
            json!({ "path": path, "methods": methods.split(", ").collect::<Vec<_>>(), "purpose": purpose })
        })
        .collect();
    json!({ "name": "outrigger", "version": env!("CARGO_PKG_VERSION"), "endpoints": endpoints })
}

fn is_verbose<B>(request: &Request<B>) -> Result<bool, Problem> {
    only_switch(request.uri().query(), "verbose")
}

async fn metrics(backend: &Arc<dyn Backend>, takes_openmetrics: bool) -> Result<AdminResponse, Problem> {
    let backend = Arc::clone(backend);
    let render = move || {
        let openmetrics = if takes_openmetrics { backend.openmetrics() } else { None };
        match openmetrics {
            Some(text) => answer::content(OPENMETRICS, text),
            None => answer::content("text/plain; version=0.0.4; charset=utf-8", backend.metrics()),
        }
    };
    tokio::task::spawn_blocking(render).await.map_err(|error| internal("metrics", &error))
}

async fn reload(backend: &Arc<dyn Backend>, request: Request<Incoming>) -> Result<AdminResponse, Problem> {
    let dry_run = only_switch(request.uri().query(), "dry_run")?;
    let mode = if dry_run { ReloadMode::DryRun } else { ReloadMode::Apply };
    body(request).await?;
    let report = detached("reload", Arc::clone(backend).reload(mode)).await?;
    Ok(answer::with_detail(ok(&report), format!("changed: {}", report["changed"])))
}

async fn renew(backend: &Arc<dyn Backend>, request: Request<Incoming>) -> Result<AdminResponse, Problem> {
    body(request).await?;
    // A token is valid once, so the certificates that it pays for must be installed.
    detached("renewal", Arc::clone(backend).renew()).await.map(|report| ok(&report))
}

async fn keyring_order(
    backend: &Arc<dyn Backend>,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    if request.uri().query().is_some() {
        return Err(Problem::bad_request("this path takes no query; use the body"));
    }
    let order = keyring::order(&body(request).await?)?;
    let named = keyring::named(&order);
    // A command must not stop half way.
    let ordered = tokio::spawn(Arc::clone(backend).keyring_order(order));
    let done = ordered.await.map_err(|error| internal("keyring command", &error))?;
    Ok(answer::outcome(&named, done.map(|report| (ok(&report), keyring::outcome(&report)))))
}

/// Runs `work` to its end, even if the client disconnects and the future of its request is dropped.
async fn detached(what: &str, work: ReloadFuture) -> Result<Value, Problem> {
    tokio::spawn(work).await.map_err(|error| internal(what, &error))?
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LogChange {
    level: String,
}

async fn set_log_level(
    backend: &Arc<dyn Backend>,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let change: LogChange = parse(&body(request).await?, "a body like {\"level\": \"debug\"}")?;
    backend.set_log_level(&change.level).map_err(Problem::invalid)?;
    let level = backend.log_level();
    Ok(answer::with_detail(ok(&json!({ "level": level })), format!("level: {level}")))
}

/// Parses a query that may only contain one switch: `name`, `name=true` or `name=false`. Anything else is rejected,
/// because a misspelt `dry_run` would otherwise reload.
fn only_switch(query: Option<&str>, name: &str) -> Result<bool, Problem> {
    let Some(query) = query.filter(|query| !query.is_empty()) else { return Ok(false) };
    let (key, value) = query.split_once('=').unwrap_or((query, ""));
    let value = switch(value).filter(|_| key == name);
    value.ok_or_else(|| Problem::bad_request(format!("the query must be `?{name}` or `?{name}=false`")))
}

fn internal(what: &str, error: &tokio::task::JoinError) -> Problem {
    tracing::error!(what, %error, "admin request failed");
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal error; see the log of the sidecar")
}
