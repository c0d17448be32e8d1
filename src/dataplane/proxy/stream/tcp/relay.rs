//! Copies bytes between two streams until both sides have finished, one fails, or the idle timeout expires. All
//! connections of a worker share one buffer, which is used only while there is data. So an idle connection needs no
//! buffer; a separate one exists only while a side is too slow to take the data that was read (ADR 0012).

use std::{
    cell::{Cell, RefCell},
    future::{Future, poll_fn},
    io,
    pin::{Pin, pin},
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use outrigger_journal::Meter;
use outrigger_rt::clock;
use outrigger_telemetry::metrics::HotCounter;
use outrigger_types::Mono;

/// Maximum bytes per read and write. Larger blocks would not stay in the second-level cache between the two.
const BUFFER_SIZE: usize = 64 * 1024;
/// The largest record of TLS (RFC 8446 §5.1). A read returns at most one, so a read of this size is followed by another
/// before the write.
const TLS_RECORD_SIZE: usize = 16 * 1024;
/// Bytes that one direction reads before the other direction and other connections get their turn.
const BYTES_PER_TURN: usize = 8 * BUFFER_SIZE;
/// Maximum delay of the coarse clock that marks progress; the idle timeout may expire this much later.
const CLOCK_STEP: Duration = Duration::from_millis(100);

thread_local! {
    static WORKER_BUFFER: RefCell<Box<[u8]>> = RefCell::new(vec![0; BUFFER_SIZE].into_boxed_slice());
}

/// Why a relay ended early.
#[derive(Debug)]
pub(crate) enum RelayError {
    /// The client's side failed.
    Client(io::Error),
    /// The endpoint's side failed.
    Endpoint(io::Error),
    /// The idle timeout expired.
    Idle,
}

/// State of one direction.
#[derive(Debug, Default)]
pub(crate) struct Flow {
    /// Data that was read, or added at the start, and not written yet.
    pending: Vec<u8>,
    /// Number of bytes of `pending` that were written.
    pending_written: usize,
    /// Whether the reading side has sent the end of its data.
    read_eof: bool,
    /// An error of the reading side, which is reported when the data before it is written.
    read_error: Option<io::Error>,
    /// Whether the end of the data was passed on to the writing side.
    is_shut_down: bool,
    written: WriteState,
}

/// What was written in one direction.
#[derive(Debug, Default)]
struct WriteState {
    /// Whether some of it may not have been sent yet: TLS buffers what the socket does not accept immediately.
    unflushed: bool,
    total: u64,
    counter: Option<Arc<HotCounter>>,
    meter: Option<Meter>,
}

impl RelayError {
    /// Whether the endpoint reset the connection after one side had closed its direction and the endpoint had
    /// responded. Servers that close as soon as they read a final command reset the connection if more data follows it,
    /// which is always the case with TLS.
    pub(crate) fn is_reset_after_close(&self, up: &Flow, down: &Flow) -> bool {
        let Self::Endpoint(error) = self else { return false };
        let is_gone = matches!(error.kind(), io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe);
        is_gone && (up.read_eof || down.read_eof) && down.total() > 0
    }
}

/// A read or write error, which determines the side that failed.
enum CopyError {
    Read(io::Error),
    Write(io::Error),
}

impl Flow {
    /// Creates a direction that also adds its bytes to `counter`.
    pub(crate) fn new(counter: &Arc<HotCounter>) -> Self {
        let counter = Some(Arc::clone(counter));
        Self { written: WriteState { counter, ..WriteState::default() }, ..Self::default() }
    }

    /// Also reports the bytes of the two directions to their `meters`, which they keep until they are dropped.
    pub(crate) fn attach(up: &mut Self, down: &mut Self, meters: [Meter; 2]) {
        [up.written.meter, down.written.meter] = meters.map(Some);
    }

    /// Whether it has a meter.
    pub(crate) fn is_metered(&self) -> bool {
        self.written.meter.is_some()
    }

    /// Adds data that was already read at the start.
    pub(crate) fn prepend(&mut self, early_data: &[u8]) {
        self.pending = early_data.to_vec();
    }

    /// Returns the number of bytes forwarded so far.
    pub(crate) fn total(&self) -> u64 {
        self.written.total
    }

    /// Moves the available data. Completes when this direction is finished.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        to: &mut (impl AsyncWrite + Unpin),
        buffer: &mut [u8],
    ) -> Poll<Result<(), CopyError>> {
        let mut moved = 0;
        loop {
            while self.pending_written < self.pending.len() {
                self.pending_written +=
                    ready!(self.written.poll_write(cx, to, &self.pending[self.pending_written..]))?;
            }
            if self.pending_written > 0 {
                // Freed, because most connections never need it again.
                self.pending = Vec::new();
                self.pending_written = 0;
            }
            if self.is_shut_down {
                return Poll::Ready(Ok(()));
            }
            if self.read_eof {
                // A side that has closed completely needs no end of data.
                let _ = ready!(Pin::new(&mut *to).poll_shutdown(cx));
                self.is_shut_down = true;
                continue;
            }
            if moved >= BYTES_PER_TURN {
                outrigger_rt::end_turn(cx);
                return Poll::Pending;
            }
            let length = match self.poll_read(cx, from, buffer) {
                Poll::Ready(read) => read.map_err(CopyError::Read)?,
                Poll::Pending => {
                    if self.written.unflushed {
                        ready!(Pin::new(&mut *to).poll_flush(cx)).map_err(CopyError::Write)?;
                        self.written.unflushed = false;
                    }
                    return Poll::Pending;
                }
            };
            if length == 0 {
                continue;
            }
            let read = &buffer[..length];
            moved += read.len();
            let count = match self.written.poll_write(cx, to, read) {
                Poll::Ready(count) => count?,
                Poll::Pending => 0,
            };
            self.pending.extend_from_slice(&read[count..]);
        }
    }

    /// Reads the available data into `buffer`, and returns its length. Notes the end of the data.
    fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (impl AsyncRead + Unpin),
        buffer: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(error) = self.read_error.take() {
            return Poll::Ready(Err(error));
        }
        let mut length = 0;
        while length < buffer.len() {
            let mut rest = ReadBuf::new(&mut buffer[length..]);
            match Pin::new(&mut *from).poll_read(cx, &mut rest) {
                Poll::Ready(Ok(())) => self.read_eof = rest.filled().is_empty(),
                failed_or_pending if length == 0 => return failed_or_pending.map_ok(|()| 0),
                Poll::Ready(Err(error)) => self.read_error = Some(error),
                Poll::Pending => {}
            }
            length += rest.filled().len();
            if rest.filled().len() < TLS_RECORD_SIZE {
                break;
            }
        }
        Poll::Ready(Ok(length))
    }
}

impl WriteState {
    /// Writes some of `bytes`, at least one; returns their number.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut (impl AsyncWrite + Unpin),
        bytes: &[u8],
    ) -> Poll<Result<usize, CopyError>> {
        let count = ready!(Pin::new(to).poll_write(cx, bytes)).map_err(CopyError::Write)?;
        if count == 0 {
            return Poll::Ready(Err(CopyError::Write(io::ErrorKind::WriteZero.into())));
        }
        self.unflushed = true;
        self.total += count as u64;
        if let Some(counter) = &self.counter {
            counter.add(count as u64);
        }
        if let Some(meter) = &self.meter {
            meter.add(count as u64);
        }
        Poll::Ready(Ok(count))
    }
}

/// Copies in both directions. The end of one direction is forwarded (half-close), and the other continues. `now` is the
/// worker's coarse clock. Cancel-safe: the state is in the flows.
///
/// # Errors
/// [`RelayError`] says which side failed; the streams stay open, and the caller closes them.
pub(crate) async fn relay(
    client: &mut (impl AsyncRead + AsyncWrite + Unpin),
    endpoint: &mut (impl AsyncRead + AsyncWrite + Unpin),
    (up, down): (&mut Flow, &mut Flow),
    idle_timeout: Duration,
    now: &Cell<Mono>,
) -> Result<(), RelayError> {
    let mut last_progress = clock::now();
    let mut timer = pin!(tokio::time::sleep_until(clock::instant(last_progress.after(idle_timeout))));
    poll_fn(|cx| {
        let before = up.total() + down.total();
        let copied = WORKER_BUFFER.with_borrow_mut(|buffer| {
            let sent = up.poll(cx, client, endpoint, buffer);
            let received = down.poll(cx, endpoint, client, buffer);
            match (sent, received) {
                (Poll::Ready(Err(CopyError::Read(error))), _)
                | (_, Poll::Ready(Err(CopyError::Write(error)))) => {
                    Poll::Ready(Err(RelayError::Client(error)))
                }
                (Poll::Ready(Err(CopyError::Write(error))), _)
                | (_, Poll::Ready(Err(CopyError::Read(error)))) => {
                    Poll::Ready(Err(RelayError::Endpoint(error)))
                }
                (Poll::Ready(Ok(())), Poll::Ready(Ok(()))) => Poll::Ready(Ok(())),
                _ => Poll::Pending,
            }
        });
        if copied.is_ready() {
            return copied;
        }
        if up.total() + down.total() > before {
            last_progress = now.get();
        }
        while timer.as_mut().poll(cx).is_ready() {
            let end = last_progress.after(idle_timeout + CLOCK_STEP);
            if clock::now() >= end {
                return Poll::Ready(Err(RelayError::Idle));
            }
            timer.as_mut().reset(clock::instant(end));
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests;
