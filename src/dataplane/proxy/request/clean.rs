//! Cleans the head of a request, and says in it who the client is.

use http::{HeaderMap, HeaderValue, header, request::Parts};

use super::{
    client_request::Client,
    record::forwarded::{self, ClientOrigin},
    route::{ambiguous_path, passed_on},
};
use crate::message::{
    error::Refused,
    headers::{self, AbsoluteForm, RequestInfo},
    hints::{self, Hints},
    upgrade::Upgrade,
};
use outrigger_policy::authz::is_header_alias;
use outrigger_snapshot::{MeshSnapshot, listeners::EntryPointParams};
use outrigger_telemetry::request_id::REQUEST_ID;

/// Leaves in `head` what routes, rules and the application may rely on. `caller` has the fields that describe a verified client,
/// and `websocket` is what an extended CONNECT has asked for.
///
/// # Errors
/// If the head is not acceptable. It then still has its `Host`, for the access log.
#[inline]
pub(super) fn head(
    snapshot: &MeshSnapshot,
    client: &Client<'_>,
    caller: Option<[&HeaderValue; 2]>,
    websocket: Option<Box<Upgrade>>,
    head: &mut Parts,
) -> Result<RequestInfo, Refused> {
    let mut info = match client.carriage.is_as_sent() {
        true => clean_as_sent(head, client)?,
        false => headers::clean_request(head, &client.limits.normalisation)?,
    };
    info.upgrade = websocket.or(info.upgrade);
    if info.has_ambiguous_path
        && let Err(refused) = ambiguous_path::resolve(snapshot, client, head, &mut info)
    {
        head.headers.insert(header::HOST, info.authority);
        return Err(refused);
    }
    if let Some([certificate, service]) = caller {
        hints::set_caller(&mut head.headers, certificate, service);
    } else if let Some(hops) = client.trusted_hops() {
        let peer = ClientOrigin { ip: client.ip.to_canonical(), is_https: client.is_https };
        forwarded::set_headers(&mut head.headers, peer, &info.authority, hops, client.trusted_headers());
    }
    Ok(info)
}

/// Removes the fields with which a visitor of `entry` could steer this sidecar or a later one. Must run before anything reads
/// them, also for a request that is rejected.
#[inline(never)]
pub(super) fn drop_hints(entry: &EntryPointParams, fields: &mut HeaderMap) {
    if !entry.ignores_hints() {
        return;
    }
    // A proxy in front may give requests the IDs that its own log has.
    let keeps_id = entry.trusted_hops > 0;
    headers::remove_all(fields, |name| {
        let name = name.as_str();
        headers::is_reserved(name)
            || HINTS.iter().any(|hint| is_header_alias(name, hint))
            || name.get(..B3_PREFIX.len()).is_some_and(|start| is_header_alias(start, B3_PREFIX))
            || (!keeps_id && is_header_alias(name, REQUEST_ID.as_str()))
    });
    passed_on::forget_rounds(fields);
}

/// Deadlines, and trace contexts with their decisions about sampling.
const HINTS: [&str; 5] = ["x-request-timeout-ms", "grpc-timeout", "traceparent", "tracestate", "b3"];
const B3_PREFIX: &str = "x-b3-";

/// Cleans the head of a client that does not know of the sidecar. If it takes the server for a forward proxy, that gets its target
/// and its credentials.
#[inline(never)]
fn clean_as_sent(head: &mut Parts, client: &Client<'_>) -> Result<RequestInfo, Refused> {
    let absolute_form = AbsoluteForm::of(head);
    let credentials = absolute_form.and_then(|_| head.headers.get(header::PROXY_AUTHORIZATION).cloned());
    let mut info = headers::clean_request(head, &client.limits.normalisation)?;
    if let Some(credentials) = credentials {
        let _ = head.headers.try_insert(header::PROXY_AUTHORIZATION, credentials);
    }
    if client.id.is_some() {
        // A sidecar has carried them, but not written them.
        info.hints = Hints::default();
    }
    Ok(RequestInfo { absolute_form, ..info })
}
