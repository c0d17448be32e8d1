//! Registers the handlers for the members of the mesh and for their gossip keys.

use std::sync::Arc;

use crate::{
    Handlers, Problem, command_mark, key_list, keyring_report, member_list, missed_by,
    targets::scrape_targets,
};
use outrigger_api::sidecar::KeyringReport;
use outrigger_membership::Handle;
use outrigger_process::state::ProcessState;
use outrigger_rt::clock;

/// Most members that one request for the targets has checked.
const MAX_HANDSHAKES: usize = 32;

/// Registers the handlers. They answer 404 if `mesh` is `None`.
pub fn register_mesh(handlers: &mut Handlers, mesh: Option<Handle>, state: Arc<ProcessState>) {
    let mesh = &Arc::new(mesh);
    handlers
        .members
        .register(mesh, |mesh| Ok(member_list(&require_mesh(mesh.as_ref())?.view(), clock::now())));
    handlers.scrape_targets.register(mesh, move |mesh| {
        let mesh = require_mesh(mesh.as_ref())?;
        let view = mesh.view();
        // Nothing else makes a member prove its service if it takes no requests and has no store.
        let unproved = view.members.iter().filter(|one| one.state.is_live() && !one.is_identified);
        mesh.request_handshakes(unproved.map(|one| one.id).take(MAX_HANDSHAKES));
        Ok(scrape_targets(&view, &state.running().absent_targets))
    });
    handlers.keyring.register(mesh, |mesh| Ok(key_list(&require_mesh(mesh.as_ref())?.keys())));
    handlers.keyring_command.register(mesh, |mesh, (command, token)| async move {
        let mesh = require_mesh(Option::as_ref(&mesh))?;
        let (mark, missed) = (command_mark(&command), missed_by(&command, &mesh.view()));
        let report = mesh.keyring_as(command, token).await?;
        Ok(KeyringReport { missed, ..keyring_report(mark, &report) })
    });
}

/// Returns the mesh, for a path that needs one.
///
/// # Errors
/// 404 without a mesh.
pub fn require_mesh(mesh: Option<&Handle>) -> Result<&Handle, Problem> {
    mesh.ok_or_else(|| Problem::not_found("this sidecar has no mesh; its configuration has no `mesh`"))
}
