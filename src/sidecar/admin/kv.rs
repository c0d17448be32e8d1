//! The replicated store over HTTP: reads, pages, long polls, writes and transactions. `parse` parses the requests,
//! `json` formats the responses. Authentication happens before.

mod idempotency;
pub mod json;
mod leaderless;
pub mod leases;
mod own_keys;
mod parse;

#[cfg(test)]
mod tests;

use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, StatusCode};

pub(crate) use self::own_keys::GrantedLeases;
pub use self::own_keys::OwnKeys;
use self::{
    idempotency::IdempotencyKey,
    parse::{KvRead, KvWrite, WriteKind},
};
use super::{
    Handlers, Problem, await_applied,
    body::{Body, read_body, read_escaped_body},
    entry_warnings,
    query::Query,
    response::{self, AdminResponse},
    timeouts::STORE_TIMEOUT,
};
use outrigger_api::store::{KeyChangeList, TransactionReport, WriteReport};
use outrigger_rt::clock;
use outrigger_store::{
    Readable as _, Store, StoreError, Transactional as _, Watch as _, Watchable as _, transfer_time,
};
use outrigger_store_core::{
    command::{Operation, RequestError, Transaction},
    key::{Key, OpId, Revision},
    outcome::{CommandResult, OperationResult, Outcome},
};

/// Handles a request to the store. A client that is confined has `own`.
pub async fn handle(
    handlers: &Handlers,
    store: &Store,
    own: Option<&OwnKeys<'_>>,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    let mut query = Query::parse(request.uri().query())?;
    let idempotency = IdempotencyKey::from_headers(request.headers())?;
    let request_line = format!("{} {}", request.method(), request.uri().query().unwrap_or_default());
    let op = |body: &[u8]| idempotency.op_id(&[request_line.as_bytes(), body]);
    if let Some(own) = own.filter(|_| !matches!(*request.method(), Method::PUT | Method::POST)) {
        let named: Vec<&str> =
            ["key", "prefix", "watch"].into_iter().filter_map(|name| query.peek(name)).collect();
        // Without any of them, all keys are listed.
        own.check(named.first().unwrap_or(&"")).await?;
        for key in named {
            own.check(key).await?;
        }
    }
    match *request.method() {
        Method::GET | Method::HEAD => match leaderless::of_query(store, &query) {
            Some(quorum) => leaderless::read(quorum, query).await,
            None => read(store, parse::read(query)?).await,
        },
        Method::DELETE => {
            if let Some(quorum) = leaderless::of_query(store, &query) {
                read_body(request).await?;
                return leaderless::delete(quorum, query, op(b"")?).await;
            }
            leaderless::require_strong(&mut query)?;
            let change = parse::delete(query);
            read_body(request).await?;
            write(handlers, store, own, op(b"")?, change).await
        }
        Method::PUT => {
            let body = read_escaped_body(request).await?;
            if let Some(quorum) = leaderless::of_body(store, &body) {
                return leaderless::put(quorum, own, query, &body, op(&body)?).await;
            }
            leaderless::require_strong(&mut query)?;
            query.finish()?;
            write(handlers, store, own, op(&body)?, parse::put(&body)).await
        }
        _ => {
            query.finish()?;
            let body = read_escaped_body(request).await?;
            write(handlers, store, own, op(&body)?, parse::transaction(&body)).await
        }
    }
}

/// Returns the store, or 404 without one.
pub fn require_store(store: Option<Store>) -> Result<Store, Problem> {
    let detail = "this sidecar has no store (`store` in its configuration)";
    store.ok_or_else(|| Problem::not_found(detail))
}

/// Writes or deletes one key, on condition that its last change was at `if_revision`, if given. Returns the result for
/// the response and for the audit log.
pub async fn write_key(
    store: &Store,
    key: &Key,
    value: Option<Bytes>,
    if_revision: Option<u64>,
) -> Result<(WriteReport, String), Problem> {
    let KvWrite { transaction, kind, .. } = parse::change(key, value, if_revision);
    execute(store, Store::next_op()?, transaction).await?.write_report(kind)
}

async fn read(store: &Store, read: KvRead) -> Result<AdminResponse, Problem> {
    Ok(match read {
        KvRead::Key(key, level) => match with_timeout(store.get(&key, level)).await? {
            Some(found) => response::document(&json::item(&key, &found)),
            None => return Err(parse::key_not_found(&key)),
        },
        KvRead::Scan(scan, level) => {
            response::document(&json::page(&with_timeout(store.scan(&scan, level)).await?))
        }
        KvRead::Watch { prefix, after, wait } => {
            response::document(&watch(store, &prefix, after, wait).await?)
        }
    })
}

/// Returns changes as soon as there are any, or none after `wait`.
async fn watch(
    store: &Store,
    prefix: &str,
    after: Revision,
    wait: Duration,
) -> Result<KeyChangeList, Problem> {
    let mut watch = store.watch(prefix, after);
    let changes = match tokio::time::timeout(wait, watch.next()).await {
        Ok(changes) => changes?,
        Err(_) => Vec::new(),
    };
    Ok(json::changes(&changes, after.max(watch.seen())))
}

/// Waits for a response of the store.
pub async fn with_timeout<T, E: Into<Problem>>(
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, Problem> {
    with_timeout_or(Problem::new(StatusCode::GATEWAY_TIMEOUT, "the store did not respond in time"), future)
        .await
}

/// Waits for a response of the store; without one it returns `timeout_error`.
pub async fn with_timeout_or<T, E: Into<Problem>>(
    timeout_error: impl Into<Problem>,
    future: impl Future<Output = Result<T, E>>,
) -> Result<T, Problem> {
    match tokio::time::timeout(STORE_TIMEOUT, future).await {
        Ok(result) => result.map_err(Into::into),
        Err(_) => Err(timeout_error.into()),
    }
}

/// Makes a change, and describes it for the audit log: by its keys, never by a value.
async fn write(
    handlers: &Handlers,
    store: &Store,
    own: Option<&OwnKeys<'_>>,
    op: OpId,
    change: Result<KvWrite, Problem>,
) -> Result<AdminResponse, Problem> {
    let started = clock::now();
    let KvWrite { kind, transaction, description } = match change {
        Ok(change) => change,
        // The error may quote the body.
        Err(problem) => {
            return Ok(response::with_detail(problem.to_response(), "invalid request".to_owned()));
        }
    };
    if let Some(own) = own
        && let Err(problem) = own.check_transaction(&transaction).await
    {
        return Ok(response::with_outcome(&description, Err(problem)));
    }
    if let Err(problem) =
        store.embedded().map_or(Ok(()), |_| entry_warnings::check_store_settings(&transaction))
    {
        return Ok(response::with_detail(problem.to_response(), format!("{description}: invalid value")));
    }
    // Before the write, after which the entries would vouch for their own names.
    let if_held = entry_warnings::collect(handlers, &transaction.then).await;
    let otherwise = entry_warnings::collect(handlers, &transaction.otherwise).await;
    let result = async {
        let executed = execute(store, op, transaction).await?;
        let warnings = if executed.held { if_held } else { otherwise };
        let warnings = (!warnings.is_empty()).then(|| warnings.join("\n"));
        let pending = if executed.changes_shared() {
            await_applied::wait(handlers.applied_revision.read(), executed.revision, started).await
        } else {
            None
        };
        Ok(match kind {
            WriteKind::Put | WriteKind::Delete => {
                let (report, detail) = executed.write_report(kind)?;
                (response::document(&WriteReport { warnings, pending, ..report }), detail)
            }
            WriteKind::Transaction => {
                let (report, detail) = executed.transaction_report();
                (response::document(&TransactionReport { warnings, pending, ..report }), detail)
            }
        })
    };
    Ok(response::with_outcome(&description, result.await))
}

/// A transaction that the store has executed.
struct Executed {
    transaction: Transaction,
    revision: Revision,
    held: bool,
    results: Vec<OperationResult>,
}

impl Executed {
    /// The operations that were run.
    fn branch(&self) -> &[Operation] {
        if self.held { &self.transaction.then } else { &self.transaction.otherwise }
    }

    fn changes_shared(&self) -> bool {
        await_applied::changes_shared(self.branch(), &self.results)
    }

    /// The result of a put or a delete, for the response and for the audit log; 409 if its condition failed.
    fn write_report(&self, kind: WriteKind) -> Result<(WriteReport, String), Problem> {
        if !self.held {
            return Err(conflict(&self.transaction, &self.results));
        }
        let existed = matches!(self.results.first(), Some(OperationResult::Deleted(1..)));
        let deleted = (kind == WriteKind::Delete).then_some(existed);
        let detail = match deleted {
            Some(false) => "key did not exist".to_owned(),
            Some(true) | None => format!("revision {}", self.revision),
        };
        Ok((
            WriteReport {
                revision: Some(self.revision.0),
                deleted: deleted.map(Some),
                ..WriteReport::default()
            },
            detail,
        ))
    }

    /// The result of a transaction, for the response and for the audit log.
    fn transaction_report(&self) -> (TransactionReport, String) {
        let Self { revision, held, .. } = *self;
        let detail = if held { "held" } else { "did not hold" };
        (
            json::transaction(revision, held, self.branch(), &self.results),
            format!("{detail}, revision {revision}"),
        )
    }
}

async fn execute(store: &Store, op: OpId, transaction: Transaction) -> Result<Executed, Problem> {
    let original = transaction.clone();
    let timeout = STORE_TIMEOUT + transfer_time(transaction.size());
    let written = store.transact(op, transaction);
    let outcome = tokio::time::timeout(timeout, written).await.map_err(|_| StoreError::TimedOut)??;
    let Outcome { revision, result: CommandResult::Transacted { held, results } } = outcome else {
        return Err(StoreError::Failed("unexpected result of a transaction".to_owned()).into());
    };
    Ok(Executed { transaction: original, revision, held, results })
}

/// The condition of a put or a delete failed. The other branch has read the current revision.
fn conflict(transaction: &Transaction, results: &[OperationResult]) -> Problem {
    let current = match results.first() {
        Some(OperationResult::Got(Some(found))) => found.modified,
        _ => Revision::default(),
    };
    let key = transaction.compare.first().map_or(String::new(), |compare| parse::display_key(&compare.key));
    let detail = match current {
        Revision(0) => format!("there is no key `{key}`"),
        Revision(current) => format!("the last change of `{key}` was at revision {current}"),
    };
    Problem::conflict(detail).with_revision(current.0)
}

impl From<StoreError> for Problem {
    fn from(error: StoreError) -> Self {
        let status = match &error {
            StoreError::NoQuorum | StoreError::Unreachable(_) | StoreError::ShuttingDown => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            StoreError::TimedOut => StatusCode::GATEWAY_TIMEOUT,
            StoreError::Request(
                RequestError::Value { .. }
                | RequestError::Transaction
                | RequestError::Etcd(_)
                | RequestError::Removed,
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
            StoreError::Compacted { oldest } => problem.with_oldest(oldest.0),
            _ => problem,
        }
    }
}
