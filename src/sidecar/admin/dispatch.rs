//! Routes requests of the admin API to their handlers.

use std::sync::Arc;

use http::{Request, StatusCode};

use super::{
    Handlers, OperatorOrder, Problem, ReloadMode, ReportFuture, Scope,
    audit::Audit,
    author, backup,
    body::{Body, parse, read_body},
    caller::Caller,
    client::Client,
    context::Context,
    dashboard,
    endpoints::{
        ENDPOINTS, EXPLAIN, Handler, INTENTIONS, TARGETS, is_for_server, matches_pattern, path_param,
    },
    guard, inspect, keyring, kv, local_users, masking, operators,
    query::parse_flag,
    raft, relay,
    response::{self, AdminResponse, Author},
    scrapers, signed,
    token_auth::no_operator,
};
use crate::changes::ChangeRequest;
use outrigger_api::Document as _;
use outrigger_api::sidecar::{
    Index, IndexEntry, LogChange, LogLevel, NewOperator, OperatorChange, OperatorReport, RemovalReport,
    RemovalRequest,
};
use outrigger_store::Store;
use outrigger_telemetry::metrics::{AdminResult, OPENMETRICS};
use outrigger_types::operator::SignedRequest;

/// Handles one request.
pub(super) async fn handle(context: &Context, caller: &Caller, request: Request<Body>) -> AdminResponse {
    let mut audit = changes_something(&request).then(|| Audit::begin(caller, &request));
    let response =
        route(context, caller, audit.as_mut(), request).await.unwrap_or_else(|problem| problem.to_response());
    let result = match response.status() {
        StatusCode::UNAUTHORIZED => AdminResult::Unauthenticated,
        status if status.is_client_error() => AdminResult::Refused,
        status if status.is_server_error() => AdminResult::Failed,
        _ => AdminResult::Ok,
    };
    if context.scope == Scope::Full {
        context.metrics.record_request(result);
    }
    if let Some(audit) = audit {
        audit.end(&response, result);
    }
    response
}

fn changes_something<B>(request: &Request<B>) -> bool {
    guard::is_change(request.method()) && ![INTENTIONS, EXPLAIN].contains(&request.uri().path())
}

async fn route(
    context: &Context,
    caller: &Caller,
    audit: Option<&mut Audit>,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    guard::check_caller(&request, context.scope, caller, &context.hosts)?;
    if context.scope == Scope::MetricsOnly && scrapers::is_stranger(context, caller).await {
        return scrapers::answer_stranger(context, &request);
    }
    // A browser cannot send a token for a page. The files contain no data.
    if context.scope == Scope::Full
        && !guard::is_change(request.method())
        && let Some(file) = dashboard::file(request.uri().path())
    {
        return Ok(response::content(file.content_type, file.text));
    }
    // Probes have no token, and health contains no secrets.
    let (method, path) = (request.method(), request.uri().path());
    let is_probe = matches!(path, "/livez" | "/readyz") && !guard::is_change(method);
    let is_public = context.scope == Scope::MetricsOnly || matches!(path, "/" | "/metrics");
    let client = &if is_probe || (is_public && !context.auth.requires_token()) {
        Client::anonymous(caller)
    } else {
        match context.auth.authenticate(&request, caller, context.handlers.service.read().as_deref()).await {
            Ok(client) => client,
            Err(denied) => return Ok(denied),
        }
    };
    if let Some(audit) = audit {
        audit.author = Some(author::of_change(context, client, request.headers()).await);
    }
    let scope = if context.has_public_targets && request.uri().path() == TARGETS {
        Scope::Full
    } else {
        context.scope
    };
    let matched = endpoints_in(scope).find(|(path, ..)| matches_pattern(path, request.uri().path()));
    let Some((pattern, handler, methods, _)) = matched else {
        return Err(Problem::not_found("path not found; GET / lists all paths"));
    };
    if !methods.split(", ").any(|method| method == request.method().as_str()) {
        return Ok(response::method_not_allowed(methods));
    }
    if guard::is_change(request.method()) {
        guard::check_change(request.headers())?;
    }
    let name = path_param(pattern, request.uri().path()).unwrap_or_default().to_owned();
    let is_for_admins = changes_something(&request) || matches!(handler, Handler::Snapshot);
    if let Some(refusal) = client.role_refusal(method, path, is_for_admins) {
        return Ok(refusal);
    }
    // There, a client that is not trusted has the keys of its service.
    let is_of_keys = matches!(handler, Handler::Kv | Handler::Leases | Handler::Lease);
    if is_for_admins && !is_of_keys && !local_users::is_trusted(context, client).await {
        return Err(local_users::refusal());
    }
    let is_masked = masking::applies_to(pattern) && !local_users::is_trusted(context, client).await;
    let response = match &client.signed {
        Some(signature) => {
            Box::pin(handle_signed(context, client, signature, (handler, name), request)).await
        }
        None => call_handler(context, client, (handler, name), request).await,
    }?;
    if is_masked { masking::mask(response).await } else { Ok(response) }
}

/// Checks the rest of a signature, and has the request carried out here or by the server that it names.
async fn handle_signed(
    context: &Context,
    client: &Client,
    signature: &SignedRequest,
    handler: (&Handler, String),
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let (head, body) = signed::accept(context, &client.caller, signature, request).await?.into_parts();
    let request = || Request::from_parts(head.clone(), Body::Read(body.clone()));
    let is_for_server = client.credential.is_some() && is_for_server(&head.method, head.uri.path());
    let ticket = signature.challenge.server_ticket.as_deref();
    if let Some(ticket) = ticket.filter(|_| is_for_server && !matches!(client.caller, Caller::Member { .. }))
    {
        let user = author::user(context, &client.caller, &head.headers).await;
        return match relay::relay(context, (signature, ticket), user, request()).await? {
            Some(response) => Ok(response),
            None if client.operator().is_some() => {
                Err(Problem::new(StatusCode::FORBIDDEN, "the server does not know this operator"))
            }
            None => call_handler(context, &Client::anonymous(&client.caller), handler, request()).await,
        };
    }
    let result = call_handler(context, client, handler, request()).await;
    let response = result.unwrap_or_else(|problem| problem.to_response());
    Ok(if is_for_server && client.may_change() {
        signed::explain_denial(context, response).await
    } else {
        response
    })
}

async fn call_handler(
    context: &Context,
    client: &Client,
    (handler, name): (&Handler, String),
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let handlers = &context.handlers;
    match handler {
        Handler::Index => Ok(response::document(&index(context.scope))),
        Handler::Live => liveness(context, &request).await,
        Handler::Ready => readiness(handlers, &request),
        Handler::Metrics => metrics(handlers, response::prefers_openmetrics(request.headers())).await,
        Handler::OpenApi => Ok(response::content("application/json", outrigger_api::OPENAPI)),
        Handler::Document(build) => context.dump(|| build(handlers)).await,
        Handler::Intentions if guard::is_change(request.method()) => {
            evaluate_request(context, client, request).await
        }
        Handler::Intentions => context.dump(|| Ok(handlers.intentions.read()?.to_json())).await,
        Handler::Change(_) | Handler::Kv | Handler::Leases | Handler::Lease => {
            let store = kv::require_store(author::store_for(context, client, &request).await?)?;
            let result = handle_store_request(context, client, &store, (*handler, &name), request).await;
            // Rejections have an author, too.
            let mut response = result.unwrap_or_else(|problem| problem.to_response());
            response.extensions_mut().insert(Author(store.author().to_owned()));
            Ok(response)
        }
        Handler::Inspect(path) => {
            let token = client.credential.clone();
            handlers.inspect.run(inspect::read(*path, &name, token, request).await?).await
        }
        Handler::Certificates => Ok(response::document(&handlers.certificates.read()?)),
        Handler::Members => Ok(response::document(&handlers.members.run(()).await?)),
        Handler::Targets => Ok(response::document(&handlers.scrape_targets.run(()).await?)),
        Handler::RemoveMember => remove_member(context, client, request).await,
        Handler::Keyring if guard::is_change(request.method()) => {
            context.auth.require_operator(client)?;
            keyring_command(context, client, request).await
        }
        Handler::Keyring => Ok(response::document(&handlers.keyring.read()?)),
        Handler::Operators if guard::is_change(request.method()) => {
            change_operators(context, client, request).await
        }
        // A sidecar that has not started may not have read the record yet.
        Handler::Operators => {
            handlers.store.read().map(|_| response::document(&operators::list(context, client)))
        }
        Handler::Raft => raft::status(handlers.store.read()?).map(|status| response::document(&status)),
        Handler::RaftMembers => {
            raft::members(handlers.store.read()?).await.map(|list| response::document(&list))
        }
        Handler::RaftCommand(verb) => {
            context.auth.require_operator(client)?;
            let store = author::store_for(context, client, &request).await?;
            let (verb, body) = (*verb, read_body(request).await?);
            detached(
                "command for the store",
                Box::pin(async move { raft::execute(store, verb, &body).await }),
            )
            .await
        }
        Handler::Snapshot => {
            context.auth.require_operator(client)?;
            let store = author::store_for(context, client, &request).await?;
            let author = author::of_change(context, client, request.headers()).await;
            backup::download(handlers, store, &author, request.uri().query()).await
        }
        Handler::Drain => drain(handlers, request).await,
        Handler::Reload => reload(handlers, request).await,
        Handler::Renew => renew(handlers, request).await,
        Handler::LogLevel if guard::is_change(request.method()) => set_log_level(handlers, request).await,
        Handler::LogLevel => Ok(response::document(&LogLevel { level: handlers.log_level.read() })),
    }
}

async fn liveness(context: &Context, request: &Request<Body>) -> Result<AdminResponse, Problem> {
    let response = response::health(context.handlers.liveness.read(), is_verbose(request)?);
    Ok(match context.scope {
        Scope::Full => {
            let response =
                context.auth.announce(response, context.handlers.store.read().ok().flatten().as_ref());
            signed::challenge(context, request.headers(), response).await
        }
        Scope::MetricsOnly => response,
    })
}

fn readiness(handlers: &Handlers, request: &Request<Body>) -> Result<AdminResponse, Problem> {
    let verbose = is_verbose(request)?;
    Ok(response::health_report(
        handlers.readiness.read(),
        verbose,
        verbose.then(|| handlers.conditions.read()),
    ))
}

/// Handles requests that read or write the store.
async fn handle_store_request(
    context: &Context,
    client: &Client,
    store: &Store,
    (handler, name): (Handler, &str),
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let Context { handlers, granted_leases, .. } = context;
    if let Handler::Change(path) = handler {
        let (name, store) = (name.to_owned(), store.clone());
        let relayed_by = match &client.caller {
            Caller::Member { member, .. } => Some(member.clone()),
            Caller::Tcp { .. } | Caller::Unix { .. } => None,
        };
        return handlers.change.run(ChangeRequest { path, name, request, store, relayed_by }).await;
    }
    let mut own = None;
    if !local_users::is_trusted(context, client).await {
        own = Some(kv::OwnKeys::new(
            &handlers.service.read().ok_or_else(local_users::refusal)?,
            store,
            granted_leases,
        ));
    }
    match handler {
        Handler::Leases => kv::leases::grant(store, own.as_ref(), request).await,
        Handler::Lease => kv::leases::keep_alive_or_revoke(store, own.as_ref(), name, request).await,
        _ => kv::handle(handlers, store, own.as_ref(), request).await,
    }
}

async fn remove_member(
    context: &Context,
    client: &Client,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    context.auth.require_operator(client)?;
    // In a mesh without an operator, it needs the right to the files of the authority, as `ca revoke` does.
    if !context.auth.has_operator() && !local_users::is_privileged(context, client).await {
        return Err(local_users::refusal());
    }
    let (store, token) = (author::store_for(context, client, &request).await?, client.credential.clone());
    let removal: RemovalRequest = parse(&read_body(request).await?, "a body like {\"node\": \"web-1\"}")?;
    let description = format!("remove {}", removal.node);
    let unchanged = if removal.dry_run { "dry run" } else { "not confirmed" };
    let result = detached("removal", context.handlers.remove_member.run((removal, store, token))).await;
    let describe = |report: &RemovalReport| {
        if report.removed { report.steps.join("; ") } else { unchanged.to_owned() }
    };
    Ok(response::with_outcome(
        &description,
        result.map(|report| (response::document(&report), describe(&report))),
    ))
}

async fn change_operators(
    context: &Context,
    client: &Client,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let store = author::store_for(context, client, &request).await?;
    let change = parse(&read_body(request).await?, "a body like {\"end\": \"ada\"}")?;
    let operator = client.operator().filter(|_| client.may_change()).cloned();
    if operator.is_none()
        && !matches!(change, OperatorChange::Add(NewOperator { root_signature: Some(_), .. }))
    {
        return Err(no_operator());
    }
    let description = operators::describe(&change);
    let order = OperatorOrder { change, operator, store };
    let result = detached("change of the operators", context.handlers.change_operators.run(order)).await;
    let describe = |report: &OperatorReport| {
        format!("enforced by {}, not by {}", report.done.len(), report.failed.len())
    };
    Ok(response::with_outcome(
        &description,
        result.map(|report| (response::document(&report), describe(&report))),
    ))
}

async fn evaluate_request(
    context: &Context,
    client: &Client,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let token = client.credential.clone();
    let payload = read_body(request).await?;
    context
        .handlers
        .evaluate_request
        .run((payload, token))
        .await
        .map(|document| response::document(&document))
}

/// The paths that a listener serves.
fn endpoints_in(
    scope: Scope,
) -> impl Iterator<Item = &'static (&'static str, Handler, &'static str, &'static str)> {
    ENDPOINTS.iter().filter(move |(_, handler, ..)| scope == Scope::Full || handler.scope() == scope)
}

fn index(scope: Scope) -> Index {
    let endpoints = endpoints_in(scope).map(|&(path, _, methods, purpose)| IndexEntry {
        path: path.to_owned(),
        methods: methods.split(", ").map(str::to_owned).collect(),
        purpose: purpose.to_owned(),
    });
    Index {
        name: "outrigger".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        endpoints: endpoints.collect(),
    }
}

fn is_verbose<B>(request: &Request<B>) -> Result<bool, Problem> {
    parse_only_flag(request.uri().query(), "verbose")
}

async fn metrics(handlers: &Arc<Handlers>, prefers_openmetrics: bool) -> Result<AdminResponse, Problem> {
    let handlers = Arc::clone(handlers);
    let render = move || {
        let openmetrics = if prefers_openmetrics { handlers.openmetrics.read() } else { None };
        match openmetrics {
            Some(text) => response::content(OPENMETRICS, text),
            None => response::content("text/plain; version=0.0.4; charset=utf-8", handlers.metrics.read()),
        }
    };
    outrigger_rt::spawn_blocking(render).await.map_err(|error| internal("metrics", &error))
}

async fn reload(handlers: &Handlers, request: Request<Body>) -> Result<AdminResponse, Problem> {
    let dry_run = parse_only_flag(request.uri().query(), "dry_run")?;
    let mode = if dry_run { ReloadMode::DryRun } else { ReloadMode::Apply };
    read_body(request).await?;
    let report = detached("reload", handlers.reload.run(mode)).await?;
    let changed = serde_json::to_string(&report.changed).unwrap_or_default();
    Ok(response::with_detail(response::document(&report), format!("changed: {changed}")))
}

async fn drain(handlers: &Handlers, request: Request<Body>) -> Result<AdminResponse, Problem> {
    let action =
        if request.method() == http::Method::DELETE { &handlers.cancel_drain } else { &handlers.drain };
    read_body(request).await?;
    Ok(response::document(&action.run(()).await?))
}

async fn renew(handlers: &Handlers, request: Request<Body>) -> Result<AdminResponse, Problem> {
    read_body(request).await?;
    // A token is valid once, so the certificates that it pays for must be installed.
    detached("renewal", handlers.renew.run(())).await.map(|report| response::document(&report))
}

async fn keyring_command(
    context: &Context,
    client: &Client,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    if request.uri().query().is_some() {
        return Err(Problem::bad_request("this path takes no query; use the body"));
    }
    let store = author::store_for(context, client, &request).await.ok().flatten();
    let command = keyring::parse_command(&read_body(request).await?)?;
    let description = keyring::describe_command(&command);
    let work = keyring::execute(Arc::clone(&context.handlers), command, client.credential.clone(), store);
    let result = detached("keyring command", Box::pin(work)).await;
    Ok(response::with_outcome(
        &description,
        result.map(|report| (response::document(&report), keyring::describe_report(&report))),
    ))
}

/// Runs `work` to its end, even if the client disconnects and the future of its request is dropped.
#[expect(
    clippy::disallowed_methods,
    reason = "continues if the client disconnects; the control runtime ends it"
)]
async fn detached<T: Send + 'static>(what: &str, work: ReportFuture<T>) -> Result<T, Problem> {
    tokio::spawn(work).await.map_err(|error| internal(what, &error))?
}

async fn set_log_level(handlers: &Handlers, request: Request<Body>) -> Result<AdminResponse, Problem> {
    let change: LogChange = parse(&read_body(request).await?, "a body like {\"level\": \"debug\"}")?;
    handlers.set_log_level.run(change.level).await?;
    let current = LogLevel { level: handlers.log_level.read() };
    Ok(response::with_detail(response::document(&current), format!("level: {}", current.level)))
}

/// Parses a query that may only contain one switch: `name`, `name=true` or `name=false`. Anything else is rejected,
/// because a misspelt `dry_run` would otherwise reload.
fn parse_only_flag(query: Option<&str>, name: &str) -> Result<bool, Problem> {
    let Some(query) = query.filter(|query| !query.is_empty()) else { return Ok(false) };
    let (key, value) = query.split_once('=').unwrap_or((query, ""));
    let value = parse_flag(value).filter(|_| key == name);
    value.ok_or_else(|| Problem::bad_request(format!("the query must be `?{name}` or `?{name}=false`")))
}

fn internal(what: &str, error: &tokio::task::JoinError) -> Problem {
    tracing::error!(what, %error, "admin request failed");
    Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "internal error; see the log of the sidecar")
}
