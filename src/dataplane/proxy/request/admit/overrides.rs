//! Removes the fields with which a caller could make the application serve another path or host than the rules and the
//! authorizer have judged. Where nothing judges that part, they pass: the caller may be a proxy that needs them. Visitors
//! lose them earlier, in `record::forwarded`.

use http::{HeaderValue, request::Parts};

use super::ext_authz;
use crate::{context::Carriage, message::headers, request::client_request::Client};
use outrigger_policy::overrides::{overrides_host, overrides_path};
use outrigger_snapshot::MeshSnapshot;

/// Whether [`remove`] may change an inbound request.
#[inline]
pub(crate) fn may_matter(snapshot: &MeshSnapshot) -> bool {
    let judged = snapshot.inbound.authz.judged_parts();
    judged.path || judged.host || snapshot.inbound.ext_authz.is_some()
}

/// Leaves in the head of an inbound request for `host` what all judges and the application get.
#[inline(never)]
pub(crate) fn remove(snapshot: &MeshSnapshot, client: &Client<'_>, head: &mut Parts, host: &HeaderValue) {
    let policy = &snapshot.inbound.authz;
    let authorizer = snapshot.inbound.ext_authz.as_ref().filter(|_| client.carriage != Carriage::ToProgram);
    if let Some(authorizer) = authorizer {
        ext_authz::prepare_head(authorizer, client, &mut head.headers, host);
    }

    let trusted = client.trusted_headers();
    let is_path_judged = || authorizer.is_some() || policy.reads_path(client.id);
    headers::remove_all(&mut head.headers, |name| {
        overrides_path(name.as_str()) && !trusted.contains(name) && is_path_judged()
    });

    if policy.judged_parts().host {
        // An entry point repeats the host in `X-Forwarded-Host`, which is harmless.
        let others = head.headers.iter().filter(|(name, value)| {
            overrides_host(name.as_str()) && *value != host && !trusted.contains(name)
        });
        let names: Vec<_> = others.map(|(name, _)| name.clone()).collect();
        for name in names {
            head.headers.remove(name);
        }
    }
}
