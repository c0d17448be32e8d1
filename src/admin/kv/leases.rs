//! Leases over HTTP: grant, keep-alive, revoke.

use std::time::Duration;

use http::{Method, Request};
use hyper::body::Incoming;
use serde::Deserialize;
use serde_json::{Value, json};

use super::{in_time_or, parse::lifetime, repeat::Repeatable};
use crate::{
    admin::{
        API, Problem,
        answer::{self, AdminResponse},
        body::{body, parse},
        query::{Query, number},
    },
    store::{Leasable as _, Store, StoreError, core::key::LeaseId},
};

/// Body of a grant.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Grant {
    ttl: String,
}

/// Grants a lease.
pub(in crate::admin) async fn grant(
    store: &Store,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    Query::parse(request.uri().query())?.end()?;
    let repeatable = Repeatable::of(request.headers())?;
    let body = body(request).await?;
    let written: Grant = parse(&body, "{\"ttl\": \"30s\"}")?;
    let ttl = lifetime(&written.ttl)?;
    let lease = in_time(store.grant(repeatable.op(&[b"grant", &body])?, ttl)).await?;
    Ok(done(&lease_json(lease, ttl), format!("granted lease {}", lease.0)))
}

/// Keeps alive or revokes the lease whose ID is `name`.
pub(in crate::admin) async fn one(
    store: &Store,
    name: &str,
    request: Request<Incoming>,
) -> Result<AdminResponse, Problem> {
    Query::parse(request.uri().query())?.end()?;
    let lease = number(name).map(LeaseId);
    let lease = lease.ok_or_else(|| Problem::bad_request("the lease ID must be a number"))?;
    let is_revoked = *request.method() == Method::DELETE;
    body(request).await?;
    if is_revoked {
        let keys = in_time(store.revoke(Store::next_op()?, lease)).await?;
        let told = json!({ "apiVersion": API, "kind": "Lease", "lease": lease, "keys": keys });
        return Ok(done(&told, format!("revoked, {keys} keys deleted")));
    }
    let ttl = in_time(store.keep_alive(lease)).await?;
    Ok(done(&lease_json(lease, ttl), "kept alive".to_owned()))
}

fn lease_json(lease: LeaseId, ttl: Duration) -> Value {
    json!({ "apiVersion": API, "kind": "Lease", "lease": lease, "ttl_seconds": ttl.as_secs_f64() })
}

fn done(told: &Value, came: String) -> AdminResponse {
    answer::with_detail(answer::ok(told), came)
}

async fn in_time<T>(asking: impl Future<Output = Result<T, StoreError>>) -> Result<T, Problem> {
    in_time_or(StoreError::TimedOut, asking).await
}
