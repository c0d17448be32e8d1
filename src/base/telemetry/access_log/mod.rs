//! The access log: one line per request, written outside the request path. Each worker filters and formats lines in its
//! own buffer and passes them to `output`.

mod field;
mod fields;
mod format;
mod headers;
mod record;
mod tcp;
#[cfg(test)]
mod tests;

use std::{
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use http::HeaderMap;

use self::format::Formatter;
pub use self::{
    field::{Field, LoggedField, LoggedHeader, MessageKind, SECRET_HEADERS, is_secret},
    headers::CapturedHeaders,
    record::{AccessRecord, Failure},
    tcp::TcpRecord,
};
use super::{
    AccessLogFilter, AccessLogParams, AccessLogSink,
    output::{Destination, Output, Pace},
};
use outrigger_types::{Flag, GrpcStatus, Live};

/// The access log. Clones write to the same sink.
#[derive(Clone, Debug)]
pub struct AccessLog {
    params: Arc<Live<AccessLogParams>>,
    /// Whether any headers are logged.
    logs_headers: Arc<AtomicBool>,
    /// `None` if the log is disabled.
    queue: Option<Arc<Output>>,
}

/// Controls the writer thread.
#[derive(Debug)]
pub struct AccessLogOwner {
    queue: Option<Arc<Output>>,
}

impl AccessLog {
    /// Opens the sink and starts the writer thread, unless the log is disabled. `dropped` counts lines that could not
    /// be written.
    ///
    /// # Errors
    /// The sink cannot be opened, or the thread cannot be started. Nothing keeps running then.
    pub fn start(params: AccessLogParams, dropped: metrics::Counter) -> io::Result<(Self, AccessLogOwner)> {
        let sink = match &params.sink {
            _ if !params.enabled => None,
            AccessLogSink::Stdout => Some(Destination::standard(io::stdout())?),
            AccessLogSink::File(path) => Some(Destination::file(path.clone())),
        };
        Self::start_with(params, dropped, sink)
    }

    fn start_with(
        params: AccessLogParams,
        dropped: metrics::Counter,
        sink: Option<Destination>,
    ) -> io::Result<(Self, AccessLogOwner)> {
        let start = |sink| Output::start("access log", sink, Pace::Polling, dropped).map(Arc::new);
        let queue = sink.map(start).transpose()?;
        let owner = AccessLogOwner { queue: queue.clone() };
        let logs_headers = Arc::new(AtomicBool::new(logs_headers(&params)));
        Ok((Self { params: Arc::new(Live::new(Arc::new(params))), logs_headers, queue }, owner))
    }

    /// Applies a new filter and new fields. Sink and format do not change, and a log that was disabled at the start
    /// stays disabled.
    pub fn configure(&self, params: &AccessLogParams) {
        drop(self.params.swap(Arc::new(params.clone())));
        self.logs_headers.store(logs_headers(params), Ordering::Relaxed);
    }

    /// Returns a writer for one worker. `rng` is used for sampling.
    pub fn writer(&self, rng: fastrand::Rng) -> AccessLogWriter {
        AccessLogWriter { log: self.clone(), formatter: Formatter::new(self.params.peek().format), rng }
    }
}

impl AccessLogOwner {
    /// Reopens the log file by its name, for log rotation. Takes effect shortly afterwards; if the file cannot be
    /// opened, the old one stays in use. Has no effect on standard output.
    pub fn reopen(&self) {
        if let Some(queue) = &self.queue {
            queue.reopen();
        }
    }

    /// Waits until all lines recorded so far are written: at most for `timeout`, and not for a stalled sink. Returns
    /// whether they are.
    pub fn flush(&self, timeout: Duration) -> bool {
        self.queue.as_ref().is_none_or(|queue| queue.flush(timeout))
    }

    /// Like [`Self::flush`], and ends the thread. Later lines are dropped.
    pub fn stop(self, timeout: Duration) -> bool {
        self.queue.is_none_or(|queue| queue.stop(timeout))
    }
}

/// Access log writer of one worker.
#[derive(Debug)]
pub struct AccessLogWriter {
    log: AccessLog,
    formatter: Formatter,
    rng: fastrand::Rng,
}

impl AccessLogWriter {
    /// Logs a request, unless the configuration filters it out. Never blocks. A filtered request costs two comparisons;
    /// a logged one costs its formatting and one allocation.
    pub fn record(&mut self, record: &AccessRecord<'_>) {
        let Some(queue) = &self.log.queue else { return };
        let params = self.log.params.peek();
        if should_log(&params, record, &mut self.rng) {
            queue.push(self.formatter.line(record, &params.fields));
        }
    }

    /// Returns storage for the headers of a request, if any headers are logged.
    pub fn header_storage(&self) -> Option<Box<CapturedHeaders>> {
        (self.log.queue.is_some() && self.log.logs_headers.load(Ordering::Relaxed)).then(Box::default)
    }

    /// Copies the logged ones of `headers` to `captured`.
    pub fn capture_headers(&self, captured: &mut CapturedHeaders, kind: MessageKind, headers: &HeaderMap) {
        captured.capture(&self.log.params.peek(), kind, headers);
    }

    /// Logs a TCP connection like [`record`](Self::record). A long connection does not count as slow.
    pub fn record_tcp(&mut self, record: &TcpRecord<'_>) {
        let Some(queue) = &self.log.queue else { return };
        let params = self.log.params.peek();
        let is_logged = match record.is_audited && !record.failed {
            true => params.sample >= 1.0 || self.rng.f64() < params.sample,
            false => passes_filter(&params, record.failed, Duration::ZERO, &mut self.rng),
        };
        if is_logged {
            queue.push(self.formatter.tcp_line(record, &params.fields));
        }
    }
}

fn logs_headers(params: &AccessLogParams) -> bool {
    params.fields.iter().any(|field| matches!(field, LoggedField::Header(_)))
}

/// Whether to log a request. Failed requests are always logged, others if they pass the filter and are sampled.
/// Requests that only audit mode allowed pass every filter, because the audit is about them; they are only sampled.
fn should_log(params: &AccessLogParams, record: &AccessRecord<'_>, rng: &mut fastrand::Rng) -> bool {
    // A reply configured in a route is no failure.
    let failed = record.failure.is_some()
        || record.status >= 500
        || !matches!(record.flag, Flag::None | Flag::Direct)
        || record.grpc_status.is_some_and(GrpcStatus::is_server_fault);
    if record.is_audited && !failed {
        return params.sample >= 1.0 || rng.f64() < params.sample;
    }
    passes_filter(params, failed, record.duration, rng)
}

fn passes_filter(
    params: &AccessLogParams,
    failed: bool,
    duration: Duration,
    rng: &mut fastrand::Rng,
) -> bool {
    let is_selected = match params.only {
        AccessLogFilter::All => true,
        AccessLogFilter::Errors => false,
        AccessLogFilter::Slow => duration > params.slow,
    };
    failed || (is_selected && (params.sample >= 1.0 || rng.f64() < params.sample))
}
