//! The replicated store over HTTP: reads, pages, long polls, writes and transactions. `parse` parses the requests,
//! `json` formats the responses. Authentication happens before.

pub(super) mod json;
mod leaderless;
pub(super) mod leases;
mod parse;
mod repeat;

#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use http::{Method, Request, StatusCode};
use hyper::body::Incoming;
use serde_json::Value;

use self::{
    parse::{Ask, KvRead, KvWrite},
    repeat::Repeatable,
};
use super::{
    API, Backend, Problem,
    answer::{self, AdminResponse},
    await_applied,
    body::{body, escaped_body},
    entry_warnings,
    query::Query,
    timeouts::PATIENCE,
};
use crate::rt::clock;
use crate::store::{
    Readable as _, Store, StoreError, Transactional as _, Watch as _, Watchable as _,
    core::{
        command::{RequestError, Transaction},
        key::{Key, OpId, Revision},
        outcome::{CommandResult, OperationResult, Outcome},
    },
    time_for,
};

/// Status of the store.
pub(super) fn raft(store: Option<Store>) -> Result<Value, Problem> {
    let status = present(store)?.status();
    let status = status.and_then(|status| serde_json::to_value(status).ok());
    let Some(Value::Object(mut told)) = status else {
        let detail = "this sidecar does not use the embedded store; its store is an etcd or in memory";
        return Err(Problem::not_found(detail));
    };
    told.insert("apiVersion".to_owned(), API.into());
    told.insert("kind".to_owned(), "StoreStatus".into());
    Ok(Value::Object(told))
}

/// Handles a request to the store.
pub(super) async fn answer(
    backend: &Arc<dyn Backend>,
    store: &Store,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    let mut query = Query::parse(request.uri().query())?;
    let repeatable = Repeatable::of(request.headers())?;
    let asked = format!("{} {}", request.method(), request.uri().query().unwrap_or_default());
    let op = |body: &[u8]| repeatable.op(&[asked.as_bytes(), body]);
    match *request.method() {
        Method::GET | Method::HEAD => match leaderless::of_query(store, &query) {
            Some(quorum) => leaderless::read(quorum, query).await,
            None => read(store, parse::read(query)?).await,
        },
        Method::DELETE => {
            if let Some(quorum) = leaderless::of_query(store, &query) {
                body(request).await?;
                return leaderless::delete(quorum, query, op(b"")?).await;
            }
            leaderless::only_strong(&mut query)?;
            let change = parse::delete(query);
            body(request).await?;
            write(backend, store, op(b"")?, change).await
        }
        Method::PUT => {
            let body = escaped_body(request).await?;
            if let Some(quorum) = leaderless::of_body(store, &body) {
                return leaderless::put(quorum, query, &body, op(&body)?).await;
            }
            leaderless::only_strong(&mut query)?;
            query.end()?;
            write(backend, store, op(&body)?, parse::put(&body)).await
        }
        _ => {
            query.end()?;
            let body = escaped_body(request).await?;
            write(backend, store, op(&body)?, parse::transaction(&body)).await
        }
    }
}

/// Returns the store, or 404 without one.
pub(super) fn present(store: Option<Store>) -> Result<Store, Problem> {
    let none = "this sidecar has no store (`store` in its configuration)";
    store.ok_or_else(|| Problem::not_found(none))
}

/// Writes or deletes one key, on condition that its last change was at `if_revision`, if given. Returns the result for
/// the response and for the audit log.
pub(super) async fn write_key(
    store: &Store,
    key: &Key,
    value: Option<Bytes>,
    if_revision: Option<u64>,
) -> Result<(Value, String), Problem> {
    let change = parse::change(key, value, if_revision);
    let done = execute(store, Store::next_op()?, change).await?;
    Ok((done.told, done.came))
}

async fn read(store: &Store, read: KvRead) -> Result<AdminResponse, Problem> {
    let told = match read {
        KvRead::Key(key, level) => match in_time(store.get(&key, level)).await? {
            Some(found) => json::entry(&key, &found),
            None => return Err(parse::no_key(&key)),
        },
        KvRead::Scan(scan, level) => json::page(&in_time(store.scan(&scan, level)).await?),
        KvRead::Watch { prefix, after, wait } => watch(store, &prefix, after, wait).await?,
    };
    Ok(answer::ok(&told))
}

/// Returns changes as soon as there are any, or none after `wait`.
async fn watch(store: &Store, prefix: &str, after: Revision, wait: Duration) -> Result<Value, Problem> {
    let mut watch = store.watch(prefix, after);
    let changes = match tokio::time::timeout(wait, watch.next()).await {
        Ok(changes) => changes?,
        Err(_) => Vec::new(),
    };
    Ok(json::changes(&changes, after.max(watch.seen())))
}

/// Waits for a response of the store.
pub(super) async fn in_time<T, E: Into<Problem>>(
    asking: impl Future<Output = Result<T, E>>,
) -> Result<T, Problem> {
    in_time_or(Problem::new(StatusCode::GATEWAY_TIMEOUT, "the store did not respond in time"), asking).await
}

/// Waits for a response of the store; without one it returns `late`.
pub(super) async fn in_time_or<T, E: Into<Problem>>(
    late: impl Into<Problem>,
    asking: impl Future<Output = Result<T, E>>,
) -> Result<T, Problem> {
    match tokio::time::timeout(PATIENCE, asking).await {
        Ok(answered) => answered.map_err(Into::into),
        Err(_) => Err(late.into()),
    }
}

/// Makes a change, and describes it for the audit log: by its keys, never by a value.
async fn write(
    backend: &Arc<dyn Backend>,
    store: &Store,
    op: OpId,
    change: Result<KvWrite, Problem>,
) -> Result<AdminResponse, Problem> {
    let began = clock::now();
    let change = match change {
        Ok(change) => change,
        // The error may quote the body.
        Err(problem) => return Ok(answer::with_detail(problem.answer(), "invalid request".to_owned())),
    };
    let doubts = entry_warnings::collect(backend, &change.transaction.then).await;
    let named = change.named.clone();
    let done = match execute(store, op, change).await {
        Ok(WriteResult { mut told, came, served }) => {
            if !doubts.is_empty() {
                told["warnings"] = doubts.join("\n").into();
            }
            if let Some(revision) = served {
                await_applied::wait(backend, revision, began, &mut told).await;
            }
            Ok((answer::ok(&told), came))
        }
        Err(problem) => Err(problem),
    };
    Ok(answer::outcome(&named, done))
}

/// A successful write.
struct WriteResult {
    told: Value,
    /// Result for the audit log.
    came: String,
    /// Its revision, if it changes shared configuration.
    served: Option<Revision>,
}

async fn execute(store: &Store, op: OpId, change: KvWrite) -> Result<WriteResult, Problem> {
    let KvWrite { transaction, ask, .. } = change;
    let asked = transaction.clone();
    let patience = PATIENCE + time_for(transaction.size());
    let written = store.transact(op, transaction);
    let outcome = tokio::time::timeout(patience, written).await.map_err(|_| StoreError::TimedOut)??;
    let Outcome { revision, result: CommandResult::Transacted { held, results } } = outcome else {
        return Err(StoreError::Failed("unexpected result of a transaction".to_owned()).into());
    };
    let branch = if held { &asked.then } else { &asked.otherwise };
    let served = await_applied::is_about_shared(branch, &results).then_some(revision);
    let (told, came) = match ask {
        Ask::Put | Ask::Delete if !held => return Err(conflict(&asked, &results)),
        Ask::Put => (json::put(revision), format!("revision {revision}")),
        Ask::Delete => {
            let deleted = matches!(results.first(), Some(OperationResult::Deleted(1..)));
            let came = if deleted { format!("revision {revision}") } else { "key did not exist".to_owned() };
            (json::deleted(revision, deleted), came)
        }
        Ask::Transaction => {
            let came = if held { "held" } else { "did not hold" };
            (json::transaction(revision, held, branch, &results), format!("{came}, revision {revision}"))
        }
    };
    Ok(WriteResult { told, came, served })
}

/// The condition of a put or a delete failed. The other branch has read the current revision.
fn conflict(asked: &Transaction, results: &[OperationResult]) -> Problem {
    let current = match results.first() {
        Some(OperationResult::Got(Some(found))) => found.modified,
        _ => Revision::default(),
    };
    let key = asked.compare.first().map_or(String::new(), |compare| parse::named(&compare.key));
    let detail = match current {
        Revision(0) => format!("there is no key `{key}`"),
        Revision(current) => format!("the last change of `{key}` was at revision {current}"),
    };
    Problem::conflict(detail).with("revision", current.0.into())
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        let status = match &error {
            StoreError::NoQuorum | StoreError::Unreachable(_) | StoreError::Leaving => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            StoreError::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            StoreError::Request(
                RequestError::Value { .. } | RequestError::Transaction | RequestError::Removed,
            ) => StatusCode::PAYLOAD_TOO_LARGE,
            StoreError::Request(RequestError::Ttl(_) | RequestError::Author)
            | StoreError::Level(_)
            | StoreError::Keyspace { .. } => StatusCode::UNPROCESSABLE_ENTITY,
            StoreError::Quorum(failure) => leaderless::status(*failure),
            StoreError::Denied(_) => StatusCode::FORBIDDEN,
            StoreError::NoLease(_) => StatusCode::NOT_FOUND,
            StoreError::Full => StatusCode::INSUFFICIENT_STORAGE,
            StoreError::Compacted { .. } => StatusCode::GONE,
            StoreError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let problem = Self::new(status, error.to_string());
        match error {
            StoreError::Compacted { oldest } => problem.with("oldest", oldest.0.into()),
            _ => problem,
        }
    }
}
