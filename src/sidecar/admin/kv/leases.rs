//! Leases over HTTP: grant, keep-alive, revoke.

use std::time::Duration;

use http::{Method, Request};

use super::{OwnKeys, idempotency::IdempotencyKey, own_keys::LeaseOrigin, parse::parse_ttl, with_timeout_or};
use crate::{
    Problem,
    body::{Body, parse, read_body},
    query::{Query, number},
    response::{self, AdminResponse},
};
use outrigger_api::store::{Grant, Lease};
use outrigger_store::{APPLICATION_AUTHOR, Leasable as _, Store, StoreError};
use outrigger_store_core::key::LeaseId;
use outrigger_types::counted;

/// Grants a lease.
pub(crate) async fn grant(
    store: &Store,
    own: Option<&OwnKeys<'_>>,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    Query::parse(request.uri().query())?.finish()?;
    let idempotency = IdempotencyKey::from_headers(request.headers())?;
    let body = read_body(request).await?;
    let parsed: Grant = parse(&body, "{\"ttl\": \"30s\"}")?;
    let ttl = parse_ttl(&parsed.ttl)?;
    let lease = with_timeout(store.grant(idempotency.op_id(&[b"grant", &body])?, ttl)).await?;
    own.inspect(|own| own.record_lease(lease, LeaseOrigin::Granted));
    Ok(ok_with_detail(&live_lease(lease, ttl), format!("granted lease {}", lease.0)))
}

/// Keeps alive or revokes the lease whose ID is `name`.
pub(crate) async fn keep_alive_or_revoke(
    store: &Store,
    own: Option<&OwnKeys<'_>>,
    name: &str,
    request: Request<Body>,
) -> Result<AdminResponse, Problem> {
    Query::parse(request.uri().query())?.finish()?;
    let lease = number(name).map(LeaseId);
    let lease = lease.ok_or_else(|| Problem::bad_request("the lease ID must be a number"))?;
    let is_revoke = *request.method() == Method::DELETE;
    read_body(request).await?;
    // Only the servers know all keys of a lease. Whoever binds a key to an application's lease wants it kept alive.
    let is_checked = match own {
        Some(own) => own.check_lease(lease).await? == LeaseOrigin::Found || is_revoke,
        None => false,
    };
    let store = if is_checked { store.on_behalf_of(APPLICATION_AUTHOR) } else { store.clone() };
    if is_revoke {
        let keys = with_timeout(store.revoke(Store::next_op()?, lease)).await?;
        let document = Lease { lease: lease.0, ttl_seconds: None, keys: Some(keys) };
        return Ok(ok_with_detail(&document, format!("revoked, {} deleted", counted(keys, "key"))));
    }
    let ttl = with_timeout(store.keep_alive(lease)).await?;
    Ok(ok_with_detail(&live_lease(lease, ttl), "kept alive".to_owned()))
}

fn live_lease(lease: LeaseId, ttl: Duration) -> Lease {
    Lease { lease: lease.0, ttl_seconds: Some(ttl.as_secs_f64()), keys: None }
}

fn ok_with_detail(document: &Lease, detail: String) -> AdminResponse {
    response::with_detail(response::document(document), detail)
}

async fn with_timeout<T>(future: impl Future<Output = Result<T, StoreError>>) -> Result<T, Problem> {
    with_timeout_or(StoreError::TimedOut, future).await
}
