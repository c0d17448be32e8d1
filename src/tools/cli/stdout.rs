//! Standard output for a reader that waits for each line.

use std::io::{self, Write as _};

use outrigger_console::failure::Failure;

/// Writes and flushes `text`.
pub(crate) fn write_stdout(text: &[u8]) -> Result<(), Failure> {
    let mut stdout = io::stdout();
    stdout.write_all(text).and_then(|()| stdout.flush()).map_err(Failure::stdout_closed)
}
