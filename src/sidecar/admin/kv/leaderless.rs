//! Leaderless keyspaces over HTTP. The query takes `level` and `session`, and responses have a `stamp` instead of a
//! revision.

use bytes::Bytes;
use http::StatusCode;
use serde::Deserialize;

use super::{
    OwnKeys, json,
    parse::{display_key, key, key_not_found, value},
    with_timeout_or,
};
use crate::{
    Problem,
    body::parse,
    query::{MAX_PAGE_SIZE, Query},
    response::{self, AdminResponse},
};
use outrigger_api::store::{KeyValue, KeyValueList, LeaderlessPut, WriteReport};
use outrigger_store::{Consistency, Quorum, StampedValue, Store, StoreError, Token};
use outrigger_store_core::{
    key::{Key, OpId},
    quorum::clock::Stamp,
    quorum_failure::QuorumFailure,
};

/// The leaderless store, if it keeps the keys of a query.
pub(super) fn of_query<'a>(store: &'a Store, query: &Query) -> Option<&'a Quorum> {
    let text = query.peek("key").or_else(|| query.peek("prefix"))?;
    store.quorum().filter(|quorum| quorum.keyspace(text).is_some())
}

/// The leaderless store, if it keeps the key in a body.
pub(super) fn of_body<'a>(store: &'a Store, body: &[u8]) -> Option<&'a Quorum> {
    #[derive(Deserialize)]
    struct KeyOnly {
        key: String,
    }
    // Invalid bodies are reported when the whole body is parsed.
    let parsed: KeyOnly = serde_json::from_slice(body).ok()?;
    store.quorum().filter(|quorum| quorum.keyspace(&parsed.key).is_some())
}

/// Rejects other levels than `strong` for a write to the Raft store.
pub(super) fn require_strong(query: &mut Query) -> Result<(), Problem> {
    match query.take("level").as_deref() {
        None | Some("strong") => Ok(()),
        Some(_) => {
            Err(Problem::invalid("writes are always `strong`, except in keyspaces of `store.keyspaces`"))
        }
    }
}

/// Handles `?key=K` or `?prefix=P[&limit=N][&after=K]`, with `level` and `session`.
pub(super) async fn read(quorum: &Quorum, mut query: Query) -> Result<AdminResponse, Problem> {
    let text = query.peek("key").or_else(|| query.peek("prefix")).unwrap_or_default().to_owned();
    let consistency = consistency(quorum, &text, &mut query)?;
    let Some(text) = query.take("key") else { return list(quorum, consistency, query).await };
    query.finish()?;
    let key = key(&text)?;
    let got = with_timeout(quorum.get(&key, consistency)).await?;
    let session = got.session.map(|session| session.text());
    let Some(held) = got.value else {
        let problem = key_not_found(&key);
        return Err(match session {
            Some(session) => problem.with_session(session),
            None => problem,
        });
    };
    Ok(response::document(&KeyValue { session, ..entry(&key, &held) }))
}

async fn list(
    quorum: &Quorum,
    consistency: Option<Consistency>,
    mut query: Query,
) -> Result<AdminResponse, Problem> {
    let limit = query.take_limit()?.unwrap_or(MAX_PAGE_SIZE);
    let after = query.take("after").map(|after| key(&after)).transpose()?;
    let prefix = query.take("prefix").unwrap_or_default();
    query.finish()?;
    let page = with_timeout(quorum.list(&prefix, after, limit, consistency)).await?;
    Ok(response::document(&KeyValueList {
        revision: None,
        items: page.entries.iter().map(|(key, held)| entry(key, held)).collect(),
        next: page.next.as_ref().map(Key::to_string),
    }))
}

/// Handles a body that sets one key, with `level` and `session` in the query.
pub(super) async fn put(
    quorum: &Quorum,
    own: Option<&OwnKeys<'_>>,
    mut query: Query,
    body: &[u8],
    op: OpId,
) -> Result<AdminResponse, Problem> {
    let expected = "{\"key\": ..., \"value\" or \"value_base64\": ...}";
    let LeaderlessPut { key: text, value: plain, value_base64, ttl, if_revision } = parse(body, expected)?;
    if let Some(own) = own {
        own.check(&text).await?;
    }
    if ttl.is_some() || if_revision.is_some() {
        return Err(unsupported(quorum, &text, "a write with `--cas` or a time to live").into());
    }
    let consistency = consistency(quorum, &text, &mut query)?;
    query.finish()?;
    let (key, value) = (key(&text)?, value(plain, value_base64.as_deref())?);
    write(quorum, op, (&key, Some(value)), consistency).await
}

/// Handles `?key=K`, with `level` and `session`.
pub(super) async fn delete(quorum: &Quorum, mut query: Query, op: OpId) -> Result<AdminResponse, Problem> {
    let text = query.take("key").ok_or_else(|| Problem::bad_request("missing `?key=`"))?;
    if query.peek("if_revision").is_some() {
        return Err(unsupported(quorum, &text, "a write with `--cas`").into());
    }
    let consistency = consistency(quorum, &text, &mut query)?;
    query.finish()?;
    write(quorum, op, (&key(&text)?, None), consistency).await
}

/// Writes or deletes a key, and describes the change for the audit log.
async fn write(
    quorum: &Quorum,
    op: OpId,
    (key, value): (&Key, Option<Bytes>),
    consistency: Option<Consistency>,
) -> Result<AdminResponse, Problem> {
    let verb = if value.is_some() { "put" } else { "delete" };
    let is_delete = value.is_none();
    let written = with_timeout(quorum.put(op, key, value, consistency)).await;
    let result = written.map(|written| {
        let stamp = format_stamp(written.value.stamp);
        let report = WriteReport {
            stamp: Some(stamp.clone()),
            deleted: is_delete.then_some(written.value.existed),
            session: written.session.map(|session| session.text()),
            ..WriteReport::default()
        };
        (response::document(&report), stamp)
    });
    Ok(response::with_outcome(&format!("{verb} {}", display_key(key)), result))
}

/// Parses `level` and `session`; `None` if both are missing. A session without a level implies the level `session`, and
/// the level `session` without a session starts a new one.
fn consistency(quorum: &Quorum, text: &str, query: &mut Query) -> Result<Option<Consistency>, Problem> {
    let session = query.take("session").filter(|session| !session.is_empty());
    let session = session.map(|text| Token::parse(&text).map_err(Problem::invalid)).transpose()?;
    let level = query.take("level");
    Ok(Some(match (level.as_deref(), session) {
        (None, None) => return Ok(None),
        (None | Some("session"), session) => Consistency::Session(session.unwrap_or_default()),
        (Some(_), Some(_)) => return Err(Problem::bad_request("`session` requires `level=session`")),
        (Some("quorum"), None) => Consistency::Quorum,
        (Some("eventual"), None) => Consistency::Eventual,
        (Some(other), None)
            if matches!(other, "strong" | "lease")
                || other.starts_with("at_least:")
                || other.starts_with("within:") =>
        {
            return Err(unsupported(quorum, text, "a read by `strong`, `lease`, age or revision").into());
        }
        (Some(_), None) => return Err(Problem::bad_request("`level` must be quorum, session or eventual")),
    }))
}

fn unsupported(quorum: &Quorum, text: &str, what: &'static str) -> StoreError {
    let keyspace = quorum.keyspace(text).map_or(String::new(), |(name, _)| name.to_owned());
    StoreError::Keyspace { keyspace, what }
}

async fn with_timeout<T>(future: impl Future<Output = Result<T, StoreError>>) -> Result<T, Problem> {
    with_timeout_or(StoreError::Quorum(QuorumFailure::TimedOut), future).await
}

/// HTTP status of a failed operation.
pub(super) fn status(failure: QuorumFailure) -> StatusCode {
    match failure {
        QuorumFailure::NoQuorum | QuorumFailure::Behind | QuorumFailure::Returning | QuorumFailure::Busy => {
            StatusCode::SERVICE_UNAVAILABLE
        }
        QuorumFailure::TimedOut | QuorumFailure::Clock => StatusCode::GATEWAY_TIMEOUT,
        QuorumFailure::Full => StatusCode::INSUFFICIENT_STORAGE,
    }
}

fn entry(key: &Key, held: &StampedValue) -> KeyValue {
    KeyValue {
        key: key.to_string(),
        content: json::value(&held.value),
        stamp: Some(format_stamp(held.stamp)),
        ..KeyValue::default()
    }
}

/// Formats a stamp. Its numbers order the writes of one key by time.
fn format_stamp(Stamp { ms, count, writer }: Stamp) -> String {
    format!("{ms}-{count}-{writer:016x}")
}
