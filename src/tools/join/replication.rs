//! Commands on the directory of a replicated authority wait here for the sidecar, which connects it with the store.

use std::time::Duration;

use crate::history;
use outrigger_console::{exit, failure::Failure, output::note};
use outrigger_identity::ca::{Authority, CaError, ReplicaNote, TokenId};
use outrigger_rt::clock;
use outrigger_store::events::{self, Action};

/// Waits until the directory has all changes that other servers have confirmed so far; false if it may not after some
/// seconds. For commands whose effect depends on the state.
///
/// # Errors
/// The directory cannot be written.
pub fn catch_up(authority: &Authority) -> Result<bool, CaError> {
    catch_up_within(authority, TIMEOUT)
}

/// Runs a command that also works without the store. If the store can be reached, `work` sees what other servers have
/// confirmed, and they can see its changes afterwards; otherwise there is a warning.
///
/// # Errors
/// Those of `work`.
pub fn in_step_with_store<T>(
    authority: &Authority,
    work: impl FnOnce() -> Result<T, Failure>,
) -> Result<T, Failure> {
    if authority.replica_note().is_none_or(|note| is_unstarted_founder(authority, &note)) {
        return work();
    }
    // An error means that the directory is read-only, as a backup may be.
    if !catch_up_within(authority, SHORT_TIMEOUT).unwrap_or(false) {
        note(
            "warning: this server has not heard from the store: it may lack changes of other servers, and they its own",
        );
        return work();
    }
    let before = authority.version()?;
    let done = work()?;
    if authority.version().ok() != Some(before) && confirm_replication(authority).is_err() {
        note("warning: the other servers do not know this change yet; `outrigger status` tells why");
    }
    Ok(done)
}

/// Revokes a join token, also one that another server has just made. Returns whether it exists.
///
/// # Errors
/// It is unknown here and the store cannot be read, or as [`confirm_replication`].
pub fn revoke_token(authority: &Authority, id: TokenId) -> Result<bool, Failure> {
    let remove = || {
        let active =
            authority.tokens()?.into_iter().find(|token| token.id == id && token.revoked_at.is_none());
        let exists = authority.remove_token(id, clock::wall())?;
        if let Some(service) = active.as_ref().map(|token| token.identity.service().unwrap_or_default()) {
            history::record(
                authority,
                Action::Revoked,
                &format!("invitations/{id}"),
                &format!("for `{service}`"),
            );
        }
        Ok::<_, CaError>(exists)
    };
    // At once if it is known: without a quorum, this server at least must reject it.
    if !remove()? {
        if !catch_up(authority)? {
            let problem =
                format!("nothing was changed: this server does not know {id}, and cannot read the store");
            return Err(Failure::new(exit::CONFLICT, problem).with_hint(
                "this sidecar must run, and the store must have a quorum: see `outrigger status`",
            ));
        }
        if !remove()? {
            return Ok(false);
        }
    }
    confirm_replication(authority).map(|()| true)
}

/// Waits until the changes in the directory have reached the store.
///
/// # Errors
/// They have not after some seconds.
pub fn confirm_replication(authority: &Authority) -> Result<(), Failure> {
    if wait_until(TIMEOUT, || Ok(!authority.is_ahead_of_store()?))? {
        // So that the next `state log` has the change. It arrives later otherwise.
        let is_recorded = || Ok(!events::waiting(authority.directory()).is_ok_and(|files| !files.is_empty()));
        if authority.replica_note().is_some() {
            wait_until(HISTORY_TIMEOUT, is_recorded)?;
        }
        return Ok(());
    }
    Err(Failure::new(exit::TIMED_OUT, "the change is saved here, but the mesh does not know it yet").with_hint(
        "do not repeat it; it follows when this sidecar runs and the store has a quorum: see `outrigger status`",
    ))
}

/// Whether `init` has made the directory and its sidecar has not run, so that there is no other server to wait for. The
/// directory of a later server has its own certificate from the start.
pub(crate) fn is_unstarted_founder(authority: &Authority, note: &ReplicaNote) -> bool {
    *note == ReplicaNote::default()
        && authority.status(clock::wall()).is_ok_and(|status| status.leaves.is_empty())
}

fn catch_up_within(authority: &Authority, timeout: Duration) -> Result<bool, CaError> {
    let Some(request) = authority.request_sync()? else { return Ok(true) };
    wait_until(timeout, || Ok(authority.replica_note().is_none_or(|note| note.answered >= request)))
}

pub(crate) fn wait_until(
    timeout: Duration,
    is_done: impl Fn() -> Result<bool, CaError>,
) -> Result<bool, CaError> {
    let deadline = clock::now().after(timeout);
    while !is_done()? {
        if clock::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// Covers an election.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
/// Each command on a stopped server waits so long. Longer than one read of the store may take.
const SHORT_TIMEOUT: Duration = Duration::from_secs(4);
const HISTORY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
