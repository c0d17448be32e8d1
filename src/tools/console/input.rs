//! Reads files and standard input, up to a size limit.

use std::{
    fs::File,
    io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Stdin},
    path::Path,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
};

use super::output::{note, note_text};

/// Reads at most `max_bytes` bytes of `source`.
pub fn read_bounded(source: impl Read, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut content = Vec::new();
    source.take(max_bytes).read_to_end(&mut content)?;
    Ok(content)
}

/// Reads at most `max_bytes` bytes of a file, or of standard input for `-`.
pub fn read_file_or_stdin(file: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    if file == Path::new("-") {
        read_bounded(stdin_for_input(), max_bytes)
    } else {
        read_bounded(File::open(file)?, max_bytes)
    }
}

/// Returns standard input, for a command that reads its input there. A [`Terminal`] is then found in another way.
pub fn stdin_for_input() -> Stdin {
    IS_STDIN_USED.store(true, Relaxed);
    io::stdin()
}

/// Returns standard input. Prints `prompt` if the user has to type there.
pub fn prompted_stdin(prompt: &str) -> Stdin {
    let stdin = io::stdin();
    if stdin.is_terminal() {
        note(prompt);
    }
    stdin
}

/// Asks a question on the terminal; false if the answer is not yes, or if there is no terminal.
pub fn confirmed(question: &str) -> bool {
    let (stdin, mut answer) = (io::stdin(), String::new());
    if !stdin.is_terminal() {
        return false;
    }
    note_text(&format!("{question} [y/N] "));
    stdin.read_line(&mut answer).is_ok() && is_yes(&answer)
}

/// The terminal of a person who watches this command.
#[derive(Debug)]
pub struct Terminal(File);

impl Terminal {
    /// Finds it, also if standard input was a pipe with the input of the command. `None` if the command is part of a script:
    /// any of its other streams is redirected, or it runs in the background.
    pub fn find() -> Option<Self> {
        let has_input = io::stdin().is_terminal() || IS_STDIN_USED.load(Relaxed);
        let is_watched = has_input && io::stdout().is_terminal() && io::stderr().is_terminal();
        let status = || std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        if !is_watched || is_in_background(&status()) {
            return None;
        }
        // A process without a controlling terminal has no `/dev/tty`.
        File::open("/dev/tty").or_else(|_| File::open("/dev/stderr")).ok().map(Self)
    }

    /// Asks a question; false unless the answer is yes.
    pub fn confirms(self, question: &str) -> bool {
        note_text(&format!("{question} [y/N] "));
        let mut answer = String::new();
        BufReader::new(self.0).read_line(&mut answer).is_ok() && is_yes(&answer)
    }
}

fn is_yes(answer: &str) -> bool {
    matches!(&*answer.trim().to_ascii_lowercase(), "y" | "yes")
}

/// Whether another process group has the terminal, by the text of proc_pid_stat(5). A read would then stop this process.
fn is_in_background(status: &str) -> bool {
    let fields: Vec<&str> = status.rsplit(')').next().unwrap_or_default().split_whitespace().collect();
    matches!(fields[..], [_, _, group, _, _, foreground, ..] if foreground != "-1" && foreground != group)
}

/// Whether the command has read its input from standard input.
static IS_STDIN_USED: AtomicBool = AtomicBool::new(false);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_in_the_background_if_another_group_has_its_terminal() {
        let status = |foreground: i32| format!("12 (a) b) R 1 12 9 34816 {foreground} 4194304");
        assert_eq!([12, 9, -1].map(|foreground| is_in_background(&status(foreground))), [false, true, false]);
        assert!(!is_in_background(""));
    }
}
