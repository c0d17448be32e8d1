//! Leaves what a command has done on the files of a server for the history of the mesh. `store::events` takes it from there.

use std::path::Path;

use super::on_server::operator_at_hand;
use outrigger_console::output::note;
use outrigger_identity::ca::Authority;
use outrigger_rt::users;
use outrigger_store::events::{Action, Event};
use outrigger_types::operator::OPERATOR_AUTHOR;

/// Records a change of `authority`, if a sidecar with a store serves it.
pub fn record(authority: &Authority, action: Action, key: &str, detail: &str) {
    if authority.replica_note().is_some() || authority.has_copies() {
        record_in(authority.directory(), action, key, detail);
    }
}

/// Records a change in `directory`, which is that of a server's authority or store. The change has been made, so an error is a warning.
pub fn record_in(directory: &Path, action: Action, key: &str, detail: &str) {
    let sudo_user = std::env::var("SUDO_USER").ok();
    let mut author = outrigger_rt::uid()
        .map_or_else(|| "unknown".to_owned(), |uid| users::author(uid, sudo_user.as_deref()));
    if let Some(operator) = operator_at_hand(directory) {
        author = format!("{author} as {OPERATOR_AUTHOR}{}", operator.name);
    }
    if let Err(error) = Event::new(&author, action, key, detail).leave_in(directory) {
        note(format!(
            "warning: the history will lack this change: cannot write to {}: {error}",
            directory.display()
        ));
    }
}
