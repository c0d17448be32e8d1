//! Exports the spans of this sidecar to a collector. One task collects them into batches and sends one batch at a time;
//! spans that the collector does not accept in time are dropped and counted. `telemetry::spans` selects the requests,
//! `connection` has the protocol.

mod connection;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use self::connection::{CollectorConnection, ExportRejection};
use outrigger_rt::{DrainWatch, Phase, clock};
use outrigger_telemetry::{
    metrics::{SpanMetrics, SpanResult},
    spans::{BatchParams, CollectorParams, EncodedSpan, SpanReceiver, SpanSource, encode_request},
};
use outrigger_types::{Backoff, Mono};

/// Wait before a batch is sent again, unless the collector asks for a longer one.
const BACKOFF: Backoff = Backoff { first: Duration::from_secs(1), max: Duration::from_secs(10) };
/// Time limit for the remaining spans after the workers have ended. The process waits a little longer for its tasks.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(1500);

/// Destination and origin of the spans.
#[derive(Debug)]
pub struct ExportTarget {
    /// The collector.
    pub collector: CollectorParams,
    /// This sidecar.
    pub source: SpanSource,
}

/// The task that exports spans.
#[derive(Debug)]
pub struct Exporter {
    queue: SpanReceiver,
    batches: BatchParams,
    target: watch::Receiver<Option<Arc<ExportTarget>>>,
    metrics: SpanMetrics,
    rng: fastrand::Rng,
    connection: Option<CollectorConnection>,
    /// The last attempt failed. Avoids logging every failure.
    is_failing: bool,
}

impl Exporter {
    /// Exports the spans in `queue` to the current `target`; without a target, spans are dropped.
    pub fn new(
        queue: SpanReceiver,
        batches: BatchParams,
        target: watch::Receiver<Option<Arc<ExportTarget>>>,
        metrics: SpanMetrics,
        rng: fastrand::Rng,
    ) -> Self {
        Self { queue, batches, target, metrics, rng, connection: None, is_failing: false }
    }

    /// Runs until the workers have ended, and then for at most 1.5 seconds to send the remaining spans.
    pub async fn run(mut self, mut drain: DrainWatch) {
        let mut unsent = Vec::new();
        while unsent.is_empty() {
            tokio::select! {
                () = drain.reached(Phase::Stopped) => break,
                () = self.queue.batch_ready() => {}
                () = sleep(self.batches.delay) => {}
            }
            loop {
                let spans = self.queue.take(self.batches.size);
                if spans.is_empty() {
                    break;
                }
                let deadline = clock::now().after(self.batches.timeout);
                tokio::select! {
                    () = self.deliver(&spans, deadline) => {}
                    () = drain.reached(Phase::Stopped) => {
                        unsent = spans;
                        break;
                    }
                }
                if self.queue.len() < self.batches.size {
                    break;
                }
            }
        }
        self.finish(unsent).await;
    }

    /// Sends `unsent` and all remaining spans.
    async fn finish(mut self, mut unsent: Vec<EncodedSpan>) {
        let deadline = clock::now().after(FLUSH_TIMEOUT);
        loop {
            if unsent.is_empty() {
                let last =
                    timeout(deadline.since(clock::now()), self.queue.recv_batch(self.batches.size)).await;
                unsent = last.unwrap_or_default();
            }
            if unsent.is_empty() {
                break;
            }
            self.deliver(&unsent, deadline).await;
            unsent.clear();
        }
        let left = self.queue.len();
        self.count(SpanResult::Undelivered, left);
    }

    /// Sends one batch, with retries until `deadline`. If the future is dropped, the collector may or may not have received
    /// the batch.
    async fn deliver(&mut self, spans: &[EncodedSpan], deadline: Mono) {
        let mut retries = 0_u32;
        loop {
            let target = self.target.borrow_and_update().clone();
            let Some(target) = target else {
                self.connection = None;
                return self.count(SpanResult::Undelivered, spans.len());
            };
            let limit = target.collector.timeout.min(deadline.since(clock::now()));
            let was_open = self.connection.as_ref().is_some_and(|connection| connection.is_for(&target));
            let sent = timeout(limit, self.send(&target, spans)).await;
            let rejection = match sent
                .unwrap_or_else(|_| Err(ExportRejection::retryable(format!("no response within {limit:?}"))))
            {
                Ok(rejected) => return self.record_delivery(&target, spans.len(), rejected),
                Err(rejection) => rejection,
            };
            self.connection = None;
            if was_open && rejection.is_disconnected {
                // A collector closes idle connections, and may have been restarted.
                continue;
            }
            self.log_failure(&target, &rejection);
            if rejection.is_final {
                return self.count(SpanResult::Refused, spans.len());
            }
            let jittered = BACKOFF.jittered(retries, 0.5..1.5, self.rng.f64());
            let wait = rejection.retry_after.unwrap_or_default().max(jittered);
            if clock::now().after(wait) >= deadline {
                return self.count(SpanResult::Undelivered, spans.len());
            }
            tokio::select! {
                () = sleep(wait) => {}
                // The wait does not apply to a new collector. It also ends if the target cannot change any more.
                _ = self.target.changed() => {}
            }
            retries = retries.saturating_add(1);
        }
    }

    /// Makes one attempt. Returns the number of spans that the collector rejected.
    async fn send(
        &mut self,
        target: &Arc<ExportTarget>,
        spans: &[EncodedSpan],
    ) -> Result<usize, ExportRejection> {
        let connection = match self.connection.take().filter(|connection| connection.is_for(target)) {
            Some(connection) => connection,
            None => CollectorConnection::open(target).await?,
        };
        let connection = self.connection.insert(connection);
        connection.send(encode_request(&target.source, spans, connection.prefix_len())).await
    }

    fn record_delivery(&mut self, target: &ExportTarget, count: usize, rejected: usize) {
        let rejected = rejected.min(count);
        self.count(SpanResult::Sent, count - rejected);
        self.count(SpanResult::Refused, rejected);
        if self.is_failing {
            tracing::info!(endpoint = %target.collector.endpoint, "span export recovered");
            self.is_failing = false;
        }
    }

    fn log_failure(&mut self, target: &ExportTarget, rejection: &ExportRejection) {
        if !self.is_failing {
            let (endpoint, reason) = (&target.collector.endpoint, &*rejection.reason);
            tracing::warn!(%endpoint, reason, "span export failed; spans that do not fit into the queue are dropped");
            self.is_failing = true;
        }
    }

    fn count(&self, result: SpanResult, spans: usize) {
        self.metrics.counter(result).increment(spans as u64);
    }
}
