//! The clients of the listeners, as far as start and shutdown depend on them. Workers write once per connection.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
};

use outrigger_rt::clock;
use outrigger_types::{Direction, Mono};

/// Shared by the workers and the control plane. Clients of an edge listener count as inbound.
#[derive(Debug, Default)]
pub struct Clients {
    /// Whether the application is a child of this process and runs. It can call others for that long.
    pub has_child: AtomicBool,
    /// Whether callers are asked to use other instances. Those without a certificate learn it from a closed connection.
    pub is_leaving: AtomicBool,
    is_held: [AtomicBool; 2],
    round: AtomicU32,
    /// Open connections by side, and by whether their round is odd.
    open: [[AtomicU32; 2]; 2],
    /// The sums of what the workers report in a shutdown; see [`Remaining`].
    with_requests: AtomicU32,
    with_streams: AtomicU32,
    /// Byte streams by side, and by whether their round is odd. Tunnels are not among them.
    byte_streams: [[AtomicU32; 2]; 2],
    /// HTTP connections of earlier rounds that have only streams, as the workers report them.
    older_with_streams: AtomicU32,
    /// In nanoseconds; 0 for never.
    last_outbound_close: AtomicU64,
    has_anonymous: AtomicBool,
    identified: Mutex<BTreeSet<(IpAddr, String)>>,
}

/// Counts a connection until it is dropped.
#[derive(Debug)]
pub struct OpenConnection {
    clients: Arc<Clients>,
    side: Direction,
    /// The round in which it was accepted.
    pub round: u32,
}

/// Counts a connection that is forwarded as bytes, and that a drain does not close, until it is dropped.
#[derive(Debug)]
pub struct OpenStream<'a>(&'a AtomicU32);

/// The HTTP connections that remain after their listeners have closed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Remaining {
    /// Those that have requests which end by themselves, or that are about to close.
    pub with_requests: u32,
    /// Those that have only tunnels and event streams of the application.
    pub with_streams: u32,
}

impl Clients {
    /// Leaves connections on `side` in the kernel's queue until [`Self::release`]. Only before the workers start.
    pub fn hold(&self, side: Direction) {
        self.is_held[side as usize].store(true, Relaxed);
    }

    /// Lets the workers accept connections on `side`.
    pub fn release(&self, side: Direction) {
        self.is_held[side as usize].store(false, Relaxed);
    }

    /// Whether connections on `side` have to wait.
    pub fn is_held(&self, side: Direction) -> bool {
        self.is_held[side as usize].load(Relaxed)
    }

    /// Counts an accepted connection.
    pub fn enter(self: &Arc<Self>, side: Direction) -> OpenConnection {
        let round = self.round();
        self.counter(side, round).fetch_add(1, Relaxed);
        OpenConnection { clients: Arc::clone(self), side, round }
    }

    /// Number of open connections on `side`.
    pub fn open(&self, side: Direction) -> u32 {
        self.open[side as usize].iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Counts a connection as a byte stream too.
    pub fn enter_stream(&self, side: Direction) -> OpenStream<'_> {
        let count = &self.byte_streams[side as usize][self.round() as usize % 2];
        count.fetch_add(1, Relaxed);
        OpenStream(count)
    }

    /// Number of byte streams on `side`.
    pub fn byte_streams(&self, side: Direction) -> u32 {
        self.byte_streams[side as usize].iter().map(|count| count.load(Relaxed)).sum()
    }

    /// Replaces the `old` report of a worker: how many of its HTTP connections of earlier rounds have only streams.
    pub fn report_older_streams(&self, old: u32, new: u32) {
        self.older_with_streams.fetch_add(new.wrapping_sub(old), Relaxed);
    }

    /// Whether a connection of the previous round is open that may never end: a byte stream, a tunnel, an event stream or a
    /// gRPC call. Workers report the last three with their next sweep.
    pub fn has_older_streams(&self) -> bool {
        let older = (self.round() as usize + 1) % 2;
        self.older_with_streams.load(Relaxed) > 0
            || self.byte_streams.iter().any(|rounds| rounds[older].load(Relaxed) > 0)
    }

    /// Replaces the `old` report of a worker.
    pub fn report_remaining(&self, old: Remaining, new: Remaining) {
        self.with_requests.fetch_add(new.with_requests.wrapping_sub(old.with_requests), Relaxed);
        self.with_streams.fetch_add(new.with_streams.wrapping_sub(old.with_streams), Relaxed);
    }

    /// The sum of the last reports of the workers.
    pub fn remaining(&self) -> Remaining {
        Remaining {
            with_requests: self.with_requests.load(Relaxed),
            with_streams: self.with_streams.load(Relaxed),
        }
    }

    /// When the application last closed a connection.
    pub fn last_outbound_close(&self) -> Option<Mono> {
        Some(Mono::from_nanos(self.last_outbound_close.load(Relaxed))).filter(|at| *at > Mono::ZERO)
    }

    /// The current round. HTTP connections of earlier rounds close after their requests.
    pub fn round(&self) -> u32 {
        self.round.load(Relaxed)
    }

    /// Starts a round. What is still open from the one before the current then counts as new.
    pub fn start_round(&self) {
        self.round.fetch_add(1, Relaxed);
    }

    /// Whether a connection of the previous round is open.
    pub fn has_older(&self) -> bool {
        Direction::ALL.into_iter().any(|side| self.counter(side, self.round() + 1).load(Relaxed) > 0)
    }

    /// Records a caller that cannot be matched with a member of the mesh.
    pub fn record_anonymous(&self) {
        self.has_anonymous.store(true, Relaxed);
    }

    /// Whether there ever was such a caller.
    pub fn has_anonymous(&self) -> bool {
        self.has_anonymous.load(Relaxed)
    }

    /// Records a caller with a certificate for `service`.
    pub fn record_identified(&self, address: IpAddr, service: &str) {
        let mut identified = self.identified.lock().unwrap_or_else(PoisonError::into_inner);
        if identified.len() < MAX_IDENTIFIED {
            identified.insert((address.to_canonical(), service.to_owned()));
        } else {
            self.record_anonymous();
        }
    }

    /// Addresses and services of all such callers since the start.
    pub fn identified(&self) -> BTreeSet<(IpAddr, String)> {
        self.identified.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn counter(&self, side: Direction, round: u32) -> &AtomicU32 {
        &self.open[side as usize][round as usize % 2]
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        if self.side == Direction::Outbound {
            self.clients.last_outbound_close.store(clock::now().as_nanos(), Relaxed);
        }
        self.clients.counter(self.side, self.round).fetch_sub(1, Relaxed);
    }
}

impl Drop for OpenStream<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

/// Further callers count as anonymous, which only costs the grace period at shutdown.
const MAX_IDENTIFIED: usize = 1024;
