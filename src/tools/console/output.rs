//! What commands print: results to standard output, notes to standard error.

use std::{
    fmt,
    io::{self, Write as _},
    process,
};

use serde::Serialize;

use super::exit;
use outrigger_types::{sanitise_char, sanitise_json, sanitise_lines};

/// Output format.
#[derive(clap::ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum Output {
    /// Human-readable text
    Text,
    /// One JSON document
    Json,
}

impl Output {
    /// Formats a document; `text` formats it for people.
    pub fn format<T: Serialize>(self, document: &T, text: impl FnOnce(&T) -> String) -> String {
        match self {
            Self::Text => text(document),
            Self::Json => {
                let json = format!("{:#}\n", serde_json::to_value(document).unwrap_or_default());
                sanitise_json(&json).into_owned()
            }
        }
    }

    /// Prints a report; `text` formats it for people.
    pub fn print<T: Serialize>(self, document: &T, text: impl FnOnce(&T) -> String) {
        print_text(&self.format_report(document, text));
    }

    /// Like [`Output::format`]. A report repeats names and errors from other machines, so its text keeps no control
    /// character but the newline.
    fn format_report<T: Serialize>(self, document: &T, text: impl FnOnce(&T) -> String) -> String {
        let sanitise = |character| if character == '\n' { character } else { sanitise_char(character) };
        self.format(document, |document| text(document).chars().map(sanitise).collect())
    }
}

/// Prints a part of the result. It is no error if the reader has seen enough, as in `outrigger members | head -1`; the
/// command still ends with its own exit code.
pub fn print_text(text: &str) {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            note(format!("error: cannot write the result: {error}"));
            process::exit(exit::FAILED.into());
        }
        Ok(()) | Err(_) => {}
    }
}

/// Prints a line to standard error, which keeps standard output for the result.
pub fn note(line: impl fmt::Display) {
    note_text(&format!("{line}\n"));
}

/// Like [`note`], for a text with its newlines. Notes repeat arguments and the words of other machines, so they keep no character
/// that a terminal would obey.
pub fn note_text(text: &str) {
    // There is no other place to report a failure. `eprint!` would panic, and so change the exit code.
    let _ = io::stderr().write_all(sanitise_lines(text).as_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_cannot_send_commands_to_the_terminal() {
        let leader = "web-1\u{1b}[2J\u{9b}";
        let format =
            |output: Output| output.format_report(&leader, |leader| format!("led by {leader}\nready\n"));
        assert_eq!(format(Output::Text), "led by web-1 [2J \nready\n");
        assert_eq!(serde_json::from_str::<String>(&format(Output::Json)).unwrap(), leader);
        assert!(format(Output::Json).is_ascii());
    }
}
