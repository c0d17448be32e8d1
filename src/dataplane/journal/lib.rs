//! What workers note about single requests, in bounded memory: a ring of failed and slow ones, and, only while somebody
//! watches, taps and live figures. Also the counts of connections that are forwarded as bytes. `diagnostics::observe` reads it.

mod by_address;
mod connections;
mod entry;
mod figures;
mod filter;
mod hosts;
mod rejected;
mod ring;
mod taps;
#[cfg(test)]
mod tests;

use std::{
    net::SocketAddr,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use self::{
    by_address::ByAddress, connections::Connections, figures::Figures, hosts::DeniedHosts,
    rejected::RejectedClients, ring::Ring, taps::Taps,
};
pub use self::{
    by_address::{OTHER_ADDRESSES, RequestsByAddress},
    connections::{CONNECTION_MEMORY, ConnectionRow, Ending, Ends, Meter, Totals},
    entry::{Attempt, AttemptResult, Call, Entry, PackedTexts, Texts, Transfer},
    figures::{Counts, Row, Sample, TimeSum},
    filter::{ANONYMOUS, Filter},
    hosts::{DeniedHost, HostDenial},
    rejected::{RejectedCall, RejectedClient},
    ring::Kept,
    taps::{TapOwner, TapPage, TapRequest},
};
use outrigger_telemetry::metrics::{Registry, TcpResult};
use outrigger_types::Mono;

/// A request whose response takes this long to begin is kept.
pub const SLOW: Duration = Duration::from_millis(250);
/// How long after the last question taps and figures go on.
pub const LEASE: Duration = Duration::from_secs(10);
/// Stands for the names beyond a limit.
const OTHERS: &str = "(others)";

/// The journal of a sidecar.
#[derive(Debug, Default)]
pub struct Journal {
    ring: Mutex<Ring>,
    taps: Mutex<Taps>,
    /// One for each worker.
    figures: Mutex<Vec<Arc<Mutex<Figures>>>>,
    /// One for each worker.
    connections: Mutex<Vec<Arc<Connections>>>,
    /// One for each worker.
    by_address: Mutex<Vec<Arc<Mutex<ByAddress>>>>,
    denied_hosts: Mutex<DeniedHosts>,
    rejected_clients: Mutex<RejectedClients>,
    tapped_until: AtomicU64,
    counted_since: AtomicU64,
    counted_until: AtomicU64,
}

impl Journal {
    /// Returns the access of one worker.
    pub fn writer(self: &Arc<Self>) -> Writer {
        let figures = Arc::default();
        lock(&self.figures).push(Arc::clone(&figures));
        let connections = Arc::default();
        lock(&self.connections).push(Arc::clone(&connections));
        let by_address = Arc::default();
        lock(&self.by_address).push(Arc::clone(&by_address));
        Writer { journal: Arc::clone(self), figures, connections, by_address }
    }

    /// The requests in the ring, in any order.
    pub fn kept(&self) -> Vec<Arc<Entry>> {
        lock(&self.ring).entries().cloned().collect()
    }

    /// The latest request in the ring of each caller, service and kind of failure.
    pub fn latest_kept(&self) -> Vec<Arc<Entry>> {
        lock(&self.ring).latest().cloned().collect()
    }

    /// Starts or extends a tap, and takes what it has caught; `None` if its owner has too many. A new tap has caught the
    /// connections that are open.
    pub fn tap(&self, request: TapRequest, now: Mono) -> Option<TapPage> {
        let new = (!lock(&self.taps).has(&request, now)).then(|| request.clone());
        let mut page = lock(&self.taps).take(request, now)?;
        self.tapped_until.fetch_max(now.after(LEASE).as_nanos(), Relaxed);
        if let Some(request) = new {
            for entry in self.workers().iter().flat_map(|worker| worker.entries(now)) {
                page.offer(&request, &Arc::new(entry));
            }
        }
        Some(page)
    }

    /// The groups of connections of all workers, with what happened in the last `span`, of at most 18 seconds. Several rows
    /// may have the same ends.
    pub fn connections(&self, span: Duration, now: Mono) -> Vec<ConnectionRow> {
        self.workers().iter().flat_map(|worker| worker.rows(span, now)).collect()
    }

    /// Removes and returns the counts of the requests that have passed through to an address of the mesh or the cluster. An
    /// address occurs once for each worker.
    pub fn take_requests_by_address(&self) -> Vec<(SocketAddr, RequestsByAddress)> {
        lock(&self.by_address).iter().flat_map(|worker| lock(worker).take()).collect()
    }

    /// The hosts that a list of allowed hosts has denied last, sorted by name.
    pub fn denied_hosts(&self) -> Vec<DeniedHost> {
        lock(&self.denied_hosts).all()
    }

    /// At most 64 clients that were rejected in the last 70 seconds for lack of a certificate, the most frequent first.
    pub fn rejected_clients(&self, now: Mono) -> Vec<RejectedClient> {
        lock(&self.rejected_clients).recent(now)
    }

    /// Notes the counts of connections, from which [`Self::connections`] subtracts. Call it once a second.
    pub fn sample_connections(&self, now: Mono) {
        self.workers().iter().for_each(|worker| worker.sample(now));
    }

    /// Starts or extends the counting. Returns the rows, and the time that they cover.
    pub fn figures(&self, now: Mono) -> (Duration, Vec<Row>) {
        self.expire(now);
        if self.counted_until.fetch_max(now.after(LEASE).as_nanos(), Relaxed) <= now.as_nanos() {
            self.counted_since.store(now.as_nanos(), Relaxed);
        }
        let since = Mono::from_nanos(self.counted_since.load(Relaxed)).max(figures::window_start(now));
        let slots: Vec<_> = lock(&self.figures).iter().flat_map(|figures| lock(figures).slots(now)).collect();
        (now.since(since), figures::merge(&slots))
    }

    /// Frees the memory of views that nobody has open any more.
    pub fn expire(&self, now: Mono) {
        lock(&self.taps).expire(now);
        if self.counted_until.load(Relaxed) <= now.as_nanos() {
            lock(&self.figures).iter().for_each(|figures| *lock(figures) = Figures::default());
        }
    }

    fn workers(&self) -> Vec<Arc<Connections>> {
        lock(&self.connections).clone()
    }
}

/// The access of one worker to the journal.
#[derive(Debug)]
pub struct Writer {
    journal: Arc<Journal>,
    figures: Arc<Mutex<Figures>>,
    connections: Arc<Connections>,
    by_address: Arc<Mutex<ByAddress>>,
}

impl Writer {
    /// Whether somebody wants to know of every request.
    #[inline]
    pub fn is_watched(&self, now: Mono) -> bool {
        self.is_counting(now) || self.is_tapped(now)
    }

    /// Whether there is a tap.
    #[inline]
    pub fn is_tapped(&self, now: Mono) -> bool {
        now.as_nanos() < self.journal.tapped_until.load(Relaxed)
    }

    /// Counts a request or connection, if somebody has asked for figures.
    pub fn count(&self, sample: &Sample<'_>, now: Mono) {
        if self.is_counting(now) {
            lock(&self.figures).add(sample, now);
        }
    }

    /// Counts a request that has passed through `to` an address and its service, in the `counter` of its result.
    pub fn count_by_address(&self, to: (SocketAddr, &str), counter: fn(&mut RequestsByAddress) -> &mut u32) {
        lock(&self.by_address).count(to, counter);
    }

    /// Offers a request to the taps, and puts it into the ring if there is a reason to keep it.
    pub fn write(&self, entry: Entry, kept: Option<Kept>) {
        let entry = Arc::new(entry);
        if self.is_tapped(entry.ended) {
            lock(&self.journal.taps).offer(&entry);
        }
        if let Some(kept) = kept {
            lock(&self.journal.ring).push(entry, kept);
        }
    }

    /// Notes that the list of allowed hosts has denied a host, or would have.
    pub fn deny_host(&self, denied: DeniedHost) {
        lock(&self.journal.denied_hosts).insert(denied);
    }

    /// Notes that a client was rejected because it has no certificate of the mesh.
    pub fn reject_client(&self, call: RejectedCall, now: Mono) {
        lock(&self.journal.rejected_clients).insert(call, now);
    }

    /// Counts a connection as open until both meters are dropped. The first is for bytes from the client.
    pub fn open_connection(&self, ends: Ends<'_>, registry: &Registry, started: Mono) -> [Meter; 2] {
        let meters = self.connections.open(ends, registry, started);
        if self.is_tapped(started) {
            self.write(meters[0].entry(started), None);
        }
        meters
    }

    /// Counts the end of a connection, and keeps it if it has failed. Not for a tunnel, which ends as a request.
    pub fn end_connection(&self, ends: Ends<'_>, registry: &Registry, ending: &Ending, now: Mono) {
        self.connections.end(ends, registry, ending, now);
        let failure = ending.failure();
        let sample = Sample {
            call: ends.call(),
            route: ends.route(),
            endpoint: ends.endpoint,
            port: Some(ends.port),
            reason: failure.map(|failure| (failure.reason, 0)),
            is_denied: ending.result == TcpResult::Denied,
            is_mutual: ends.is_mutual,
            latency: None,
            queued: None,
            work: None,
        };
        self.count(&sample, now);
        if failure.is_some() || self.is_tapped(now) {
            let entry = connections::entry(ends, Some(ending), ending.started, ending.bytes, now);
            self.write(entry, failure.map(|_| Kept::Failed));
        }
    }

    #[inline]
    fn is_counting(&self, now: Mono) -> bool {
        now.as_nanos() < self.journal.counted_until.load(Relaxed)
    }
}

/// After a panic elsewhere, at worst a count is wrong.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
