//! Cleans the head of a request, and says in it who the client is.

use http::{HeaderValue, header, request::Parts};

use super::{client_request::Client, record::forwarded, route::ambiguous_path};
use crate::message::{
    error::Refused,
    headers::{self, AbsoluteForm, RequestInfo},
    hints::{self, Hints},
    upgrade::Upgrade,
};
use outrigger_snapshot::MeshSnapshot;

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
    } else if let Some(hops) = client.limits.trusted_hops(client.side) {
        let peer = client.ip.to_canonical();
        forwarded::set_headers(&mut head.headers, peer, client.is_https, &info.authority, hops);
    }
    Ok(info)
}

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
