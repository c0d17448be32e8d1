//! `outrigger invite --make-disposable`, and what a mesh needs before it can have disposable invitations.

use crate::replication::{TIMEOUT, catch_up, confirm_replication, is_unstarted_founder, wait_until};
use outrigger_console::{
    exit,
    failure::Failure,
    output::{note, print_text},
};
use outrigger_identity::ca::{Authority, Conversion, NodeName, ReplicaNote, TokenId};
use outrigger_rt::clock;
use outrigger_store::events::Action;
use outrigger_types::counted;

/// Makes an invitation and its members disposable, and the machines of earlier releases that match `earlier`.
pub(super) fn make_disposable(authority: &Authority, id: TokenId, earlier: &[String]) -> Result<(), Failure> {
    if !catch_up(authority)? {
        return Err(Failure::new(exit::CONFLICT, "nothing was changed: this server cannot read the store")
            .with_hint("this sidecar must run, and the store must have a quorum: see `outrigger status`"));
    }
    check_servers(authority)?;
    let Some(Conversion { service, converted, earlier }) =
        authority.make_disposable(id, earlier, clock::wall())?
    else {
        return Err(Failure::new(exit::NOT_FOUND, "no such invitation, or it is one for servers").with_hint(
            "`outrigger invite --list` has the IDs; for --earlier, a new invitation of the same service does as well",
        ));
    };
    let machines = counted(converted.len(), "machine");
    let detail = format!("made disposable, with {machines} of `{service}`{}", listed(&converted));
    crate::history::record(authority, Action::Changed, &format!("invitations/{id}"), &detail);
    confirm_replication(authority)?;
    print_text(&format!(
        "invitation {id} is disposable; converted {machines} of `{service}`{}\n",
        listed(&converted)
    ));
    if !earlier.is_empty() {
        note(format!(
            "these machines of `{service}` stay lasting, because the release with which they have joined did not record their \
             invitation{}\nto convert them, add --earlier NAME,NAME or --earlier '*'",
            listed(&earlier)
        ));
    }
    Ok(())
}

/// Refuses if a server could not read a disposable invitation, or none would forget its members.
pub(super) fn check_servers(authority: &Authority) -> Result<(), Failure> {
    // A server that has just started does not know the others yet.
    let is_settled =
        |note: ReplicaNote| is_unstarted_founder(authority, &note) || note.older == Some(Vec::new());
    wait_until(TIMEOUT, || Ok(authority.replica_note().is_none_or(is_settled)))?;
    let Some(note) = authority.replica_note() else {
        return Err(Failure::new(
            exit::CONFLICT,
            "disposable members need a replicated certificate authority",
        )
        .with_hint("set `mtls.ca.authority.replicated: true` here, and restart the sidecar"));
    };
    let older = match &note.older {
        _ if is_unstarted_founder(authority, &note) => return Ok(()),
        Some(older) if older.is_empty() => return Ok(()),
        Some(older) => older.join(", "),
        None => "this one".to_owned(),
    };
    let problem = format!("these servers run a release without disposable members, or do not run: {older}");
    Err(Failure::new(exit::CONFLICT, problem)
        .with_hint("upgrade, start or remove them first; nothing was changed"))
}

/// Reads a value of `--earlier`.
pub(super) fn pattern(text: &str) -> Result<String, String> {
    let start = text.trim().strip_suffix('*').unwrap_or(text.trim());
    if text.trim() == "*" || start.parse::<NodeName>().is_ok() {
        Ok(text.trim().to_owned())
    } else {
        Err("expected the name of a machine, or its start and a *".to_owned())
    }
}

fn listed(names: &[NodeName]) -> String {
    let names: Vec<&str> = names.iter().map(NodeName::as_str).collect();
    if names.is_empty() { String::new() } else { format!(": {}", names.join(", ")) }
}
