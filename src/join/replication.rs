//! Commands on the directory of a replicated authority wait here for the sidecar, which connects it with the store.

use std::time::Duration;

use outrigger_console::{exit, failure::Failure};
use outrigger_identity::ca::{Authority, CaError};
use outrigger_rt::clock;

/// Waits until the directory has all changes that other servers have confirmed so far; false if it may not after some
/// seconds. For commands whose effect depends on the state.
///
/// # Errors
/// The directory cannot be written.
pub fn catch_up(authority: &Authority) -> Result<bool, CaError> {
    let Some(request) = authority.request_sync()? else { return Ok(true) };
    wait_until(|| Ok(authority.replica_note().is_none_or(|note| note.answered >= request)))
}

/// Waits until the changes in the directory have reached the store.
///
/// # Errors
/// They have not after some seconds.
pub fn confirm_replication(authority: &Authority) -> Result<(), Failure> {
    if wait_until(|| Ok(!authority.is_ahead_of_store()?))? {
        return Ok(());
    }
    Err(Failure::new(exit::TIMED_OUT, "the change is saved here, but the mesh does not know it yet").with_hint(
        "do not repeat it; it follows when this sidecar runs and the store has a quorum: see `outrigger status`",
    ))
}

fn wait_until(is_done: impl Fn() -> Result<bool, CaError>) -> Result<bool, CaError> {
    let deadline = clock::now().after(TIMEOUT);
    while !is_done()? {
        if clock::now() >= deadline {
            return Ok(false);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(true)
}

/// Covers an election.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
