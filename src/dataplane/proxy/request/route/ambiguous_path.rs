//! Paths that servers read in different ways, such as `/a/../b`, `/a\b` and `/50%off`. They are forwarded as they were
//! sent, unless a decision depends on them. proxy/message/path.rs recognises and normalises them.

use http::request::Parts;

use crate::{
    context::{Carriage, intercepted::Intercepted},
    message::{
        error::Refused,
        headers::{self, RequestInfo},
    },
    request::{
        client_request::{Client, view},
        route::by_name::routed_view,
    },
};
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::Direction;

/// Normalises the path of a cleaned head if a setting asks for that, or if `snapshot` has a rule or route that reads it.
/// Then `info.has_ambiguous_path` is cleared. Each sidecar decides this for its own rules and routes.
///
/// # Errors
/// If the path must be normalised and has no normal form.
pub(crate) fn resolve(
    snapshot: &MeshSnapshot,
    client: &Client<'_>,
    head: &mut Parts,
    info: &mut RequestInfo,
) -> Result<(), Refused> {
    let normalisation = &client.limits.normalisation;
    if normalisation.applies_to_all_paths() || is_read(snapshot, client, head, info) {
        headers::normalise_target(head, normalisation)?;
        info.has_ambiguous_path = false;
    }
    Ok(())
}

/// Whether a decision about the request may depend on its path.
fn is_read(snapshot: &MeshSnapshot, client: &Client<'_>, head: &Parts, info: &RequestInfo) -> bool {
    match client.side {
        Direction::Inbound => {
            client.only_probes
                || (snapshot.inbound.ext_authz.is_some() && client.carriage != Carriage::ToProgram)
                || snapshot.inbound.authz.reads_path(client.id)
        }
        Direction::Outbound => {
            let sent = view(head, info);
            client.intercepted.is_none_or(Intercepted::is_routed)
                && client.table(snapshot).is_some_and(|table| {
                    table.reads_path_for(routed_view(snapshot, client, sent, info).host, &sent)
                })
        }
    }
}
