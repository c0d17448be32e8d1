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

/// Registers the handlers. They answer 404 if `mesh` is `None`.
pub fn register_mesh(handlers: &mut Handlers, mesh: Option<Handle>, state: Arc<ProcessState>) {
    let mesh = &Arc::new(mesh);
    handlers.members.register(mesh, |mesh, ()| async move {
        let view = require_mesh(Option::as_ref(&mesh))?.proved_view().await;
        Ok(member_list(&view, clock::now()))
    });
    handlers.scrape_targets.register(mesh, move |mesh, ()| {
        let state = Arc::clone(&state);
        async move {
            let view = require_mesh(Option::as_ref(&mesh))?.proved_view().await;
            Ok(scrape_targets(&view, state.running().absent_targets.as_deref()))
        }
    });
    handlers.has_member_at.register(mesh, |mesh, ip| async move {
        let Some(mesh) = Option::as_ref(&mesh) else { return Ok(false) };
        Ok(mesh.has_member_at(ip).await)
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
