//! Queue of spans from the workers to the exporter. Workers never block: if the queue is full, the span is dropped and
//! counted. The exporter is woken once per batch, not for each span.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering::Relaxed},
};

use tokio::sync::{Notify, mpsc};

use super::{
    AttemptSpan, BatchParams, QueueSpan, ServerSpan,
    encode::{EncodedSpan, SpanMessage},
};

/// The sending side of the queue; clones share the queue.
#[derive(Clone, Debug)]
pub struct SpanQueue {
    sender: mpsc::Sender<EncodedSpan>,
    batch: usize,
    signal: Arc<BatchSignal>,
    dropped: metrics::Counter,
}

/// Signals a complete batch to the exporter.
#[derive(Debug, Default)]
struct BatchSignal {
    is_signalled: AtomicBool,
    notify: Notify,
}

/// The receiving side of the queue.
#[derive(Debug)]
pub struct SpanReceiver {
    receiver: mpsc::Receiver<EncodedSpan>,
    signal: Arc<BatchSignal>,
}

/// Creates a queue with the capacity in `params`. `dropped` counts spans that do not fit.
pub fn span_queue(params: &BatchParams, dropped: metrics::Counter) -> (SpanQueue, SpanReceiver) {
    let (sender, receiver) = mpsc::channel(params.queue);
    let signal = Arc::<BatchSignal>::default();
    let queue =
        SpanQueue { sender, batch: params.size.min(params.queue), signal: Arc::clone(&signal), dropped };
    (queue, SpanReceiver { receiver, signal })
}

impl SpanQueue {
    /// Returns a writer for one worker.
    pub fn writer(&self) -> SpanWriter {
        SpanWriter { queue: self.clone(), message: SpanMessage::default() }
    }

    /// Queues raw bytes, for tests of the exporter.
    #[doc(hidden)]
    pub fn put(&self, bytes: &[u8]) {
        self.push(EncodedSpan(bytes::Bytes::copy_from_slice(bytes)));
    }

    fn push(&self, span: EncodedSpan) {
        if self.sender.try_send(span).is_err() {
            self.dropped.increment(1);
            return;
        }
        let queued = self.sender.max_capacity() - self.sender.capacity();
        if queued >= self.batch
            && !self.signal.is_signalled.load(Relaxed)
            && !self.signal.is_signalled.swap(true, Relaxed)
        {
            self.signal.notify.notify_one();
        }
    }
}

impl SpanReceiver {
    /// Waits until a batch is complete. Cancel-safe.
    pub async fn batch_ready(&self) {
        self.signal.notify.notified().await;
    }

    /// Returns the number of queued spans.
    #[expect(clippy::len_without_is_empty, reason = "not needed")]
    pub fn len(&self) -> usize {
        self.receiver.len()
    }

    /// Returns the queued spans, at most `max`.
    pub fn take(&mut self, max: usize) -> Vec<EncodedSpan> {
        // Reset before reading the queue, so that later spans notify again.
        self.signal.is_signalled.store(false, Relaxed);
        let mut spans = Vec::with_capacity(self.receiver.len().min(max));
        while spans.len() < max
            && let Ok(span) = self.receiver.try_recv()
        {
            spans.push(span);
        }
        spans
    }

    /// Waits for spans and returns at most `max`; none if all workers have stopped. Cancel-safe.
    pub async fn recv_batch(&mut self, max: usize) -> Vec<EncodedSpan> {
        let mut spans = Vec::new();
        self.receiver.recv_many(&mut spans, max).await;
        spans
    }
}

/// Writes the spans of one worker to the queue.
#[derive(Debug)]
pub struct SpanWriter {
    queue: SpanQueue,
    message: SpanMessage,
}

impl SpanWriter {
    /// Records a received request. Never blocks.
    pub fn record_request(&mut self, span: &ServerSpan<'_>) {
        span.write(&mut self.message);
        self.push();
    }

    /// Records an attempt to send a request to an endpoint. Never blocks.
    pub fn record_attempt(&mut self, span: &AttemptSpan<'_>) {
        span.write(&mut self.message);
        self.push();
    }

    /// Records a wait for a slot or a first instance. Never blocks.
    pub fn record_wait(&mut self, span: &QueueSpan<'_>) {
        span.write(&mut self.message);
        self.push();
    }

    fn push(&self) {
        self.queue.push(EncodedSpan(self.message.encoded()));
    }
}
