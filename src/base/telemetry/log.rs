//! The structured log of the sidecar: to standard error, as JSON or text. The level can be changed at runtime.
//! A thread of `output` writes the lines, so that whoever logs never waits for their reader.

mod json;
mod targets;
mod text;

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    io::{self, Write},
    panic::PanicHookInfo,
    sync::{
        Arc, LazyLock, Mutex, OnceLock, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tracing::{Level, Metadata};
use tracing_subscriber::{
    EnvFilter, Layer, Registry,
    filter::LevelFilter,
    fmt::MakeWriter,
    layer::{Layered, SubscriberExt},
    reload,
    util::{SubscriberInitExt, TryInitError},
};

use super::{
    LogFormat, LogParams,
    output::{Destination, Output, Pace},
};
use outrigger_types::sanitise_json;

/// Target of the audit log (who changed what); no level disables it.
pub const AUDIT: &str = "outrigger::audit";

/// Target of panics; no level disables it.
const PANIC: &str = "outrigger::panic";

/// The longest wait for the last lines, before the process may end.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The output of the process, once its log is started.
static OUTPUT: OnceLock<Output> = OnceLock::new();
/// Lines that it has dropped. The log is older than the registry of the metrics.
static DROPPED: LazyLock<Arc<AtomicU64>> = LazyLock::new(Arc::default);

/// The crate that implements Raft.
const RAFT_TARGET: &str = "openraft";

/// Why the log could not be configured.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// Neither a level nor a list of directives.
    #[error(
        "invalid log level `{0}`: expected error, warn, info, debug, trace or directives like `info,outrigger::proxy=debug`"
    )]
    Level(String),
    /// The process already has a log.
    #[error("the log is already initialised")]
    AlreadySet(#[source] TryInitError),
    /// Standard error is not available, or the thread that writes to it cannot be started.
    #[error("standard error cannot be used")]
    Output(#[source] io::Error),
    /// The log was shut down.
    #[error("the log is shut down")]
    ShutDown,
}

/// Changes the level of the running log.
#[derive(Debug)]
pub struct LogHandle {
    filter: reload::Handle<EnvFilter, Registry>,
    /// Current level; the lock also keeps it consistent with the filter.
    level: Mutex<String>,
}

/// Starts the log of the process. From then on, panics are reported in it. Call [`flush`] before the process ends.
///
/// # Errors
/// `level` is invalid, the process already has a log, or it lacks the resources for one. Nothing changes then.
pub fn init(params: &LogParams) -> Result<LogHandle, LogError> {
    let (subscriber, handle) = build(params, Queued)?;
    let dropped = metrics::Counter::from_arc(DROPPED.clone());
    let output = Destination::standard(io::stderr())
        .and_then(|stderr| Output::start("log", stderr, Pace::AtOnce, dropped))
        .map_err(LogError::Output)?;
    subscriber.try_init().map_err(LogError::AlreadySet)?;
    OUTPUT.get_or_init(|| output);
    // The default hook writes to standard error itself, and would block with it.
    std::panic::set_hook(Box::new(|panic| {
        log_panic(panic);
        // The process may abort next.
        flush();
    }));
    Ok(handle)
}

/// Waits until the lines so far are written: at most for a second, and not for a reader that has stalled.
pub fn flush() {
    if let Some(output) = OUTPUT.get() {
        output.flush(FLUSH_TIMEOUT);
    }
}

/// Returns the number of lines that were dropped so far.
pub(crate) fn dropped() -> u64 {
    DROPPED.load(Relaxed)
}

fn log_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = Some(Backtrace::capture()).filter(|trace| trace.status() == BacktraceStatus::Captured);
    let (thread, backtrace) = (std::thread::current(), backtrace.map(tracing::field::display));
    tracing::error!(target: PANIC, backtrace, "thread '{}' {panic}", thread.name().unwrap_or("<unnamed>"));
}

/// Which lines are dropped first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Importance {
    Minor,
    /// Errors and the audit log.
    Major,
}

/// Passes each write, which is one line, to the output of the process.
struct Queued(Importance);

impl Write for Queued {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        match (OUTPUT.get(), self.0) {
            (Some(output), Importance::Major) => output.push(line),
            (Some(output), Importance::Minor) => output.push_minor(line),
            (None, _) => {}
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

type Built = Layered<Box<dyn Layer<Filtered> + Send + Sync>, Filtered>;
type Filtered = Layered<reload::Layer<EnvFilter, Registry>, Registry>;

fn build<W, F>(params: &LogParams, make: F) -> Result<(Built, LogHandle), LogError>
where
    W: Write,
    F: Fn(Importance) -> W + Send + Sync + 'static,
{
    let (filter, handle) = reload::Layer::new(parse(&params.level)?);
    let writer = OneLine(make, params.format);
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_writer(writer);
    let lines = match params.format {
        LogFormat::Json => lines.json().event_format(json::JsonLine).boxed(),
        LogFormat::Text => lines.event_format(text::TextLine).boxed(),
    };
    let subscriber = tracing_subscriber::registry().with(filter).with(lines);
    Ok((subscriber, LogHandle { filter: handle, level: Mutex::new(params.level.clone()) }))
}

/// Checks whether [`LogHandle::set`] accepts `level`.
///
/// # Errors
/// [`LogError::Level`] if it is invalid.
pub fn validate(level: &str) -> Result<(), LogError> {
    parse(level).map(drop)
}

fn parse(level: &str) -> Result<EnvFilter, LogError> {
    let invalid = || LogError::Level(level.to_owned());
    // A word that is not a level would be parsed as a module name, and disable all other modules.
    let mut limited = Vec::new();
    for directive in level.split(',') {
        let last = directive.rsplit('=').next().unwrap_or(directive).trim();
        // The parser also accepts numbers, and an empty value as `error`.
        let is_word = last.starts_with(|first: char| first.is_ascii_alphabetic());
        if !is_word || last.parse::<LevelFilter>().is_err() {
            return Err(invalid());
        }
        // A release has no events below `debug`, and the filter would say so on stderr, outside of the log's format.
        limited.push(match directive.rsplit_once(last) {
            Some((target, _)) if last.eq_ignore_ascii_case("trace") => format!("{target}debug"),
            _ => directive.to_owned(),
        });
    }
    // This crate logs every message it receives at a high level. It has to be enabled by name.
    let quiet = if level.contains(RAFT_TARGET) { String::new() } else { format!(",{RAFT_TARGET}=error") };
    // These log each failed attempt; the crate `kubernetes` reports each cause once.
    let kube = if level.contains("kube_") { "" } else { ",kube_client=off,kube_runtime=off" };
    let directives = format!("{},{AUDIT}=info,{PANIC}=error{quiet}{kube}", limited.join(","));
    EnvFilter::builder().parse(targets::translate(&directives)).map_err(|_| invalid())
}

impl LogHandle {
    /// Changes the level or the directives immediately.
    ///
    /// # Errors
    /// `level` is invalid. The old one stays in effect.
    pub fn set(&self, level: &str) -> Result<(), LogError> {
        let filter = parse(level)?;
        let mut current = self.level.lock().unwrap_or_else(PoisonError::into_inner);
        self.filter.reload(filter).map_err(|_| LogError::ShutDown)?;
        level.clone_into(&mut current);
        Ok(())
    }

    /// Returns the current level.
    pub fn level(&self) -> String {
        self.level.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Creates writers that keep each event on one line.
struct OneLine<F>(F, LogFormat);

impl<'a, W: Write, F: Fn(Importance) -> W> MakeWriter<'a> for OneLine<F> {
    type Writer = OneLineWriter<W>;

    fn make_writer(&'a self) -> OneLineWriter<W> {
        OneLineWriter((self.0)(Importance::Minor), self.1)
    }

    fn make_writer_for(&'a self, event: &Metadata<'_>) -> OneLineWriter<W> {
        let is_major = *event.level() == Level::ERROR || event.target() == AUDIT;
        OneLineWriter((self.0)(if is_major { Importance::Major } else { Importance::Minor }), self.1)
    }
}

/// Receives a whole event and escapes misleading characters in it: an error message from a peer must neither start a
/// new line nor send control sequences to the terminal.
struct OneLineWriter<W>(W, LogFormat);

impl<W: Write> Write for OneLineWriter<W> {
    fn write(&mut self, event: &[u8]) -> io::Result<usize> {
        let text = String::from_utf8_lossy(event);
        let line = match self.1 {
            LogFormat::Json => sanitise_json(&text),
            LogFormat::Text => text::escape(&text),
        };
        self.0.write_all(line.as_bytes())?;
        Ok(event.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

#[cfg(test)]
mod tests;
