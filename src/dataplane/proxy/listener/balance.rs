//! Counts the connections of a listener, and chooses the worker with the fewest for a new one. Does not accept or
//! serve them; `worker` does.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
};

use tokio::sync::mpsc;

/// Connections of one listener: per worker, to hand new ones to the worker with the fewest, and in total, for the
/// limit.
pub(super) struct Load {
    per_worker: Vec<AtomicU32>,
    total: AtomicU32,
    balance: bool,
    handovers: Vec<mpsc::Sender<Handover>>,
}

/// An accepted connection on its way to another worker, with its peer.
pub(super) type Handover = (std::net::TcpStream, SocketAddr);

impl Load {
    /// Returns the counters, and for each worker the queue of the connections that others hand to it.
    pub(super) fn new(workers: usize, balance: bool) -> (Arc<Self>, Vec<mpsc::Receiver<Handover>>) {
        let (handovers, receivers) = (0..workers).map(|_| mpsc::channel(HANDOVER_QUEUE)).unzip();
        let per_worker = (0..workers).map(|_| AtomicU32::new(0)).collect();
        let balance = balance && workers > 1;
        (Arc::new(Self { per_worker, total: AtomicU32::new(0), balance, handovers }), receivers)
    }

    /// Returns the number of workers.
    pub(super) fn workers(&self) -> usize {
        self.per_worker.len()
    }

    /// Whether any connection is open.
    pub(super) fn is_in_use(&self) -> bool {
        self.total.load(Relaxed) > 0
    }

    /// Whether `max` connections are open.
    pub(super) fn is_full(&self, max: u32) -> bool {
        self.total.load(Relaxed) >= max
    }

    /// Counts a connection of `worker` until the guard is dropped; `None` at the limit.
    pub(super) fn try_acquire(self: &Arc<Self>, worker: usize, max: u32) -> Option<ConnectionGuard> {
        if self.total.fetch_add(1, Relaxed) >= max {
            self.total.fetch_sub(1, Relaxed);
            return None;
        }
        self.per_worker[worker].fetch_add(1, Relaxed);
        Some(ConnectionGuard { load: Arc::clone(self), worker })
    }

    /// Returns a place in the queue of the worker that should get the next connection, which is `chosen` if there is one.
    /// `None` if `own` keeps it.
    pub(super) fn reserve_handover(
        &self,
        own: usize,
        chosen: Option<usize>,
    ) -> Option<mpsc::Permit<'_, Handover>> {
        let target = chosen.or_else(|| self.rebalance_target(own)).filter(|target| *target != own)?;
        self.handovers.get(target)?.try_reserve().ok()
    }

    /// Returns the worker that should get the next connection, if it is not `own`.
    fn rebalance_target(&self, own: usize) -> Option<usize> {
        if !self.balance {
            return None;
        }
        // With those on their way, or a whole burst would go to one worker.
        let count = |worker: &usize| {
            self.per_worker[*worker].load(Relaxed) as usize + HANDOVER_QUEUE
                - self.handovers[*worker].capacity()
        };
        (0..self.per_worker.len()).min_by_key(count).filter(|other| count(other) < count(&own))
    }
}

/// One open connection; dropping it ends the count.
pub(super) struct ConnectionGuard {
    load: Arc<Load>,
    worker: usize,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.load.total.fetch_sub(1, Relaxed);
        self.load.per_worker[self.worker].fetch_sub(1, Relaxed);
    }
}

/// Maximum accepted sockets in the queue to another worker. If it is full, the connection stays with this worker.
const HANDOVER_QUEUE: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_burst_is_spread_although_the_other_workers_have_not_run() {
        let (load, _receivers) = Load::new(3, true);
        let (mut kept, mut handed, mut counts) = (Vec::new(), Vec::new(), [0; 3]);
        for _ in 0..60 {
            let target = load.rebalance_target(0);
            counts[target.unwrap_or(0)] += 1;
            match target {
                Some(other) => handed.push(load.handovers[other].try_reserve().unwrap()),
                None => kept.push(load.try_acquire(0, u32::MAX)),
            }
        }
        assert_eq!(counts, [20; 3]);
    }
}
