//! Where the lines of an output go. Keeps them whole, also in a shared pipe and on a full disk. Its calls may block.

use std::{
    fs::{File, OpenOptions},
    io::{self, ErrorKind, Seek as _, SeekFrom, Write},
    os::{fd::AsFd, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    thread,
    time::Duration,
};

/// A write of at most this size to a pipe is not mixed with those of others, and never done in part (pipe(7)).
const PIPE_BUF: usize = 4096;
/// Pause before a full destination is tried again. Any process that shares a pipe can make it non-blocking.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A file or a standard stream.
pub(crate) struct Destination {
    /// `None` until the file at `path` is open.
    out: Option<Out>,
    path: Option<PathBuf>,
    /// The end of a line whose start was written. It comes before all further lines.
    owed: Vec<u8>,
}

enum Out {
    Regular(File),
    /// A pipe, a socket or a terminal.
    Stream(Box<dyn Write + Send>),
}

/// Lines that were not written.
#[derive(Debug)]
pub(super) struct Lost {
    pub(super) lines: u64,
    pub(super) error: io::Error,
}

impl Destination {
    /// Standard output or standard error, without the lock and the buffer of the standard library.
    pub(crate) fn standard(stream: impl AsFd) -> io::Result<Self> {
        let file = File::from(stream.as_fd().try_clone_to_owned()?);
        Ok(Self { out: Some(Out::new(file)), path: None, owed: Vec::new() })
    }

    /// The end of the file at `path`, which is not opened yet.
    pub(crate) fn file(path: PathBuf) -> Self {
        Self { out: None, path: Some(path), owed: Vec::new() }
    }

    #[cfg(test)]
    pub(crate) fn to(out: impl Write + Send + 'static) -> Self {
        Self { out: Some(Out::Stream(Box::new(out))), path: None, owed: Vec::new() }
    }

    pub(super) fn path(&self) -> Option<&Path> {
        self.path.as_deref()
    }

    /// Opens the file by its name, if it has one. After an error, the old file stays in use. `calls` advances before and
    /// after whatever may block.
    pub(super) fn open(&mut self, calls: &AtomicU64) -> io::Result<()> {
        let Some(path) = &self.path else { return Ok(()) };
        counted(calls, || {
            let out = Out::new(OpenOptions::new().create(true).append(true).open(path)?);
            // An earlier process may have ended within a line.
            let is_torn = matches!(out, Out::Regular(_)) && last_byte(path).is_some_and(|last| last != b'\n');
            self.owed = if is_torn { vec![b'\n'] } else { Vec::new() };
            self.out = Some(out);
            Ok(())
        })
    }

    /// Writes `lines`, of which each ends with a newline. `calls` is as for [`Self::open`].
    pub(super) fn write(&mut self, lines: &[u8], calls: &AtomicU64) -> Result<(), Lost> {
        let lost = |rest: &[u8], error| Lost {
            lines: rest.iter().filter(|byte| **byte == b'\n').count() as u64,
            error,
        };
        if self.out.is_none() {
            self.open(calls).map_err(|error| lost(lines, error))?;
        }
        let Some(out) = &mut self.out else { return Ok(()) };
        if let Err((written, error)) = out.write_all(&self.owed, calls) {
            self.owed.drain(..written);
            return Err(lost(lines, error));
        }
        self.owed.clear();
        let Err((written, error)) = out.write_all(lines, calls) else { return Ok(()) };
        let torn = lines[..written].iter().rev().take_while(|byte| **byte != b'\n').count();
        let mut rest = &lines[written..];
        if torn > 0 && counted(calls, || out.take_back(torn as u64)).is_err() {
            let (end_of_line, others) = rest.split_at(first_line(rest));
            (self.owed, rest) = (end_of_line.to_vec(), others);
        }
        Err(lost(rest, error))
    }
}

impl Out {
    fn new(file: File) -> Self {
        let is_regular = file.metadata().is_ok_and(|metadata| metadata.is_file());
        if is_regular { Self::Regular(file) } else { Self::Stream(Box::new(file)) }
    }

    /// An error comes with the number of bytes that were written.
    fn write_all(&mut self, lines: &[u8], calls: &AtomicU64) -> Result<(), (usize, io::Error)> {
        let mut written = 0;
        while written < lines.len() {
            let rest = &lines[written..];
            let result = counted(calls, || match self {
                Self::Regular(file) => write_some(file, rest),
                Self::Stream(stream) => write_some(stream, &rest[..atomic_length(rest)]),
            });
            written += result.map_err(|error| (written, error))?;
        }
        Ok(())
    }

    /// Removes the last `count` bytes that were written, if they are still the end of a file. To complete their line
    /// later would be wrong if somebody empties the file to free the disk.
    fn take_back(&mut self, count: u64) -> io::Result<()> {
        let Self::Regular(file) = self else { return Err(ErrorKind::Unsupported.into()) };
        let end = file.stream_position()?;
        if end != file.metadata()?.len() || end < count {
            return Err(ErrorKind::InvalidData.into());
        }
        file.set_len(end - count)?;
        // A shell opens a file for `>` without O_APPEND.
        file.seek(SeekFrom::Start(end - count)).map(drop)
    }
}

/// Writes at least one byte, however long that takes.
fn write_some(out: &mut impl Write, bytes: &[u8]) -> io::Result<usize> {
    loop {
        match out.write(bytes) {
            Ok(0) => return Err(ErrorKind::WriteZero.into()),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => thread::sleep(RETRY_INTERVAL),
            result => return result,
        }
    }
}

/// The length of as many of `lines` as fit into one atomic write, and of at least one.
fn atomic_length(lines: &[u8]) -> usize {
    let last = lines[..lines.len().min(PIPE_BUF)].iter().rposition(|byte| *byte == b'\n');
    last.map_or_else(|| first_line(lines), |last| last + 1)
}

/// The length of the first of `lines`, with its newline.
fn first_line(lines: &[u8]) -> usize {
    lines.iter().position(|byte| *byte == b'\n').map_or(lines.len(), |end| end + 1)
}

fn last_byte(path: &Path) -> Option<u8> {
    let (file, mut last) = (File::open(path).ok()?, [0]);
    file.read_exact_at(&mut last, file.metadata().ok()?.len().checked_sub(1)?).ok()?;
    Some(last[0])
}

fn counted<T>(calls: &AtomicU64, call: impl FnOnce() -> T) -> T {
    calls.fetch_add(1, Relaxed);
    let result = call();
    calls.fetch_add(1, Relaxed);
    result
}
