//! Paths that servers read in different ways, such as `/a/../b`, `/a\b` and `/50%off`. They are forwarded as they were
//! sent, unless a decision depends on them. proxy/message/path.rs recognises and normalises them.

use http::request::Parts;

use super::by_name::routed_view;
use crate::{
    context::{Downstream, intercepted::Intercepted},
    message::{
        error::Refused,
        headers::{self, RequestInfo},
    },
};
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::Direction;

/// Normalises the path of a cleaned head if a setting asks for that, or if `snapshot` has a rule or route that reads it.
/// Then `info.has_ambiguous_path` is cleared. Each sidecar decides this for its own rules and routes.
///
/// # Errors
/// If the path must be normalised and has no normal form.
pub(super) fn resolve(
    snapshot: &MeshSnapshot,
    downstream: &Downstream,
    head: &mut Parts,
    info: &mut RequestInfo,
) -> Result<(), Refused> {
    let normalisation = &downstream.limits.normalisation;
    if normalisation.applies_to_all_paths() || is_read(snapshot, downstream, head, info) {
        headers::normalise_target(head, normalisation)?;
        info.has_ambiguous_path = false;
    }
    Ok(())
}

/// Whether a decision about the request may depend on its path.
fn is_read(snapshot: &MeshSnapshot, downstream: &Downstream, head: &Parts, info: &RequestInfo) -> bool {
    match downstream.side {
        Direction::Inbound => {
            downstream.only_probes
                || snapshot.inbound.ext_authz.is_some()
                || snapshot.inbound.authz.reads_path(downstream.caller_id())
        }
        Direction::Outbound => {
            downstream.intercepted.as_ref().is_none_or(Intercepted::is_routed)
                && snapshot.table.reads_path(&routed_view(snapshot, downstream, head, info))
        }
    }
}
