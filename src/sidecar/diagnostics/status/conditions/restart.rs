//! Notices that the program on disk is no longer the one that runs, as after the upgrade of a package.

use std::path::Path;

/// Returns whether another file has taken the place of the running program.
pub(super) fn is_program_replaced() -> bool {
    // Linux appends this to the path of a file that has lost its name (proc_pid_exe(5)).
    let path = std::env::current_exe().unwrap_or_default();
    path.to_str()
        .and_then(|path| path.strip_suffix(" (deleted)"))
        .is_some_and(|path| Path::new(path).exists())
}
