//! Connections that are forwarded as bytes. They may stay open for days, so they are always counted, in groups with the same
//! ends. Each worker has its own groups, so that no two threads write to one counter.

use std::{
    collections::VecDeque,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::{
        Arc, Mutex, Weak,
        atomic::{AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use rustc_hash::FxHashMap;

use crate::{ANONYMOUS, Attempt, Call, Entry, OTHERS, Texts, Transfer, lock};
use outrigger_telemetry::{
    access_log::Failure,
    metrics::{PeerMetrics, Registry, TcpResult},
    truncate_str,
};
use outrigger_types::{Direction, Flag, Hop, Mono};

/// How long a group is kept after its last connection.
pub const CONNECTION_MEMORY: Duration = Duration::from_secs(60);

/// The two ends of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Ends<'a> {
    /// The listener.
    pub direction: Direction,
    /// The verified caller of an inbound connection, or the service of an outbound one; empty if there is none.
    pub peer: &'a str,
    /// The name of a host outside the mesh; empty if the client has sent none.
    pub host: &'a str,
    /// The called port; 0 if it is not known.
    pub port: u16,
    /// Address of the endpoint; empty if none was tried.
    pub endpoint: &'a str,
    /// Whether it came or left with the mutual TLS of the mesh.
    pub is_mutual: bool,
    /// If a request has become this connection, the route of that request.
    pub tunnel: Option<&'a str>,
}

impl<'a> Ends<'a> {
    /// What stands for its route in the figures: a host outside the mesh, or the route of a tunnel. May be empty.
    pub fn route(&self) -> &'a str {
        if self.host.is_empty() { self.tunnel.unwrap_or_default() } else { self.host }
    }

    /// Who called whom.
    pub fn call(&self) -> Call<'a> {
        match self.direction {
            Direction::Inbound => Call { direction: self.direction, source: self.peer, service: "" },
            Direction::Outbound => Call { direction: self.direction, source: "", service: self.peer },
        }
    }
}

/// How a connection has ended.
#[derive(Clone, Copy, Debug)]
pub struct Ending {
    /// Its result.
    pub result: TcpResult,
    /// Details of a failure; may be empty.
    pub reason: &'static str,
    /// Whether it was counted as open before.
    pub was_open: bool,
    /// Bytes from the client, and to it.
    pub bytes: [u64; 2],
    /// When it was accepted.
    pub started: Mono,
}

impl Ending {
    pub(crate) fn failure(&self) -> Option<Failure> {
        let hop = match self.result {
            TcpResult::UpstreamConnect | TcpResult::UpstreamReset => Hop::Upstream,
            TcpResult::BadRequest | TcpResult::DownstreamTimeout | TcpResult::Http => Hop::Client,
            _ => Hop::Sidecar,
        };
        let reason = if self.reason.is_empty() { self.result.as_str() } else { self.reason };
        self.result.is_failure().then_some(Failure { hop, reason })
    }
}

/// Sums over the connections of a group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Totals {
    /// Connections that were opened or refused.
    pub connections: u64,
    /// Those that failed, without the denied ones.
    pub failed: u64,
    /// Those of the failed ones whose client got no byte, although it did nothing wrong.
    pub unserved: u64,
    /// Those that were denied.
    pub denied: u64,
    /// Bytes from clients, and to them.
    pub bytes: [u64; 2],
}

/// The state of one group at one worker.
#[derive(Clone, Debug)]
pub struct ConnectionRow {
    group: Arc<Group>,
    /// Connections that are open now.
    pub open: u32,
    /// What happened during `span`.
    pub recent: Totals,
    /// The time that was asked for, or up to a second more.
    pub span: Duration,
    /// Bytes from clients and to them, since the first connection of the group.
    pub bytes: [u64; 2],
    /// Why a connection last failed; denials do not count.
    pub failure: Option<&'static str>,
    /// When and why a connection was last denied.
    pub denial: Option<(Mono, &'static str)>,
}

impl ConnectionRow {
    /// The ends of its connections. Beyond the limits, some of their names are summed up.
    pub fn ends(&self) -> Ends<'_> {
        self.group.ends()
    }

    /// Whether a connection is open, or anything happened during the span.
    pub fn is_active(&self) -> bool {
        self.open > 0 || self.recent != Totals::default()
    }
}

/// Counts the bytes of one direction of a connection. The connection is open until both of its meters are dropped.
#[derive(Debug)]
pub struct Meter {
    connection: Arc<Open>,
    /// 0 for bytes from the client, 1 for bytes to it.
    side: usize,
}

impl Meter {
    /// Counts bytes that were forwarded.
    #[inline]
    pub fn add(&self, bytes: u64) {
        let Open { group, bytes: own, .. } = &*self.connection;
        // Only the worker of the connection writes these, so they need no atomic addition.
        for counter in [&own[self.side], &group.bytes[self.side]] {
            counter.store(counter.load(Relaxed).wrapping_add(bytes), Relaxed);
        }
        group.metrics.bytes[self.side].add(bytes);
    }

    pub(crate) fn entry(&self, now: Mono) -> Entry {
        self.connection.entry(now)
    }
}

/// The connections of one worker.
#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// By a hash of direction and peer, and then of all ends.
    groups: Mutex<FxHashMap<u64, FxHashMap<u64, Arc<Group>>>>,
    group_count: AtomicU32,
    /// By the address of their allocation.
    open: Mutex<FxHashMap<usize, Weak<Open>>>,
}

impl Connections {
    pub(crate) fn open(self: &Arc<Self>, ends: Ends<'_>, registry: &Registry, started: Mono) -> [Meter; 2] {
        let group = self.group(ends, registry, started);
        lock(&group.history).totals.connections += 1;
        group.open.fetch_add(1, Relaxed);
        group.metrics.open.increment();
        let connection =
            Arc::new(Open { group, owner: Arc::clone(self), started, bytes: Default::default() });
        lock(&self.open).insert(Arc::as_ptr(&connection).addr(), Arc::downgrade(&connection));
        [Meter { connection: Arc::clone(&connection), side: 0 }, Meter { connection, side: 1 }]
    }

    pub(crate) fn end(&self, ends: Ends<'_>, registry: &Registry, ending: &Ending, now: Mono) {
        let group = self.group(ends, registry, now);
        group.metrics.record_end(registry, ending.result);
        let history = &mut *lock(&group.history);
        history.last_used = now;
        history.totals.connections += u64::from(!ending.was_open);
        let Some(Failure { hop, reason }) = ending.failure() else { return };
        if ending.result == TcpResult::Denied {
            history.totals.denied += 1;
            history.denial = Some((now, reason));
        } else {
            history.totals.failed += 1;
            history.totals.unserved += u64::from(hop != Hop::Client && ending.bytes[1] == 0);
            history.failure = Some(reason);
        }
    }

    /// Notes the totals of each group, and forgets the groups that are no longer used.
    pub(crate) fn sample(&self, now: Mono) {
        for group in self.all_groups() {
            let history = &mut *lock(&group.history);
            let totals = group.totals(history);
            if group.open.load(Relaxed) > 0 {
                history.last_used = now;
            }
            if history.samples.len() == MAX_SAMPLES {
                history.samples.pop_front();
            }
            history.samples.push_back((now, totals));
        }
        let is_used = |group: &Arc<Group>| {
            Arc::strong_count(group) > 1 || now.since(lock(&group.history).last_used) < CONNECTION_MEMORY
        };
        let mut peers = lock(&self.groups);
        peers.retain(|_, groups| {
            groups.retain(|_, group| is_used(group));
            !groups.is_empty()
        });
        self.group_count.store(peers.values().map(|groups| groups.len() as u32).sum(), Relaxed);
    }

    pub(crate) fn rows(&self, span: Duration, now: Mono) -> Vec<ConnectionRow> {
        self.all_groups().into_iter().map(|group| Group::row(group, span, now)).collect()
    }

    /// The open connections, each as an entry without an end.
    pub(crate) fn entries(&self, now: Mono) -> impl Iterator<Item = Entry> + use<> {
        // Upgraded without the lock, which the last owner of a connection takes.
        let open: Vec<_> = lock(&self.open).values().take(MAX_LISTED).cloned().collect();
        open.into_iter().filter_map(move |connection| Some(connection.upgrade()?.entry(now)))
    }

    fn all_groups(&self) -> Vec<Arc<Group>> {
        lock(&self.groups).values().flat_map(|groups| groups.values()).cloned().collect()
    }

    /// A client chooses ports and addresses. One that tries many fills only the share of its own peer.
    fn group(&self, mut ends: Ends<'_>, registry: &Registry, now: Mono) -> Arc<Group> {
        let hasher = BuildHasherDefault::<DefaultHasher>::default();
        let mut peers = lock(&self.groups);
        (ends.peer, ends.host) = (truncate_str(ends.peer, MAX_NAME), truncate_str(ends.host, MAX_NAME));
        if peers.len() >= MAX_PEERS && !peers.contains_key(&hasher.hash_one(ends.call())) {
            ends.peer = OTHERS;
        }
        let groups = peers.entry(hasher.hash_one(ends.call())).or_default();
        let share = if self.group_count.load(Relaxed) < MAX_GROUPS { MAX_SHARE } else { MIN_SHARE };
        if groups.len() >= share && !groups.contains_key(&hasher.hash_one(ends)) {
            ends = Ends { host: "", port: 0, endpoint: OTHERS, tunnel: ends.tunnel.map(|_| OTHERS), ..ends };
        }
        let create = || {
            self.group_count.fetch_add(1, Relaxed);
            Arc::new(Group::new(ends, registry, now))
        };
        Arc::clone(groups.entry(hasher.hash_one(ends)).or_insert_with(create))
    }
}

/// The entry of a connection for taps and the ring; `ending` is `None` while it is open.
pub(crate) fn entry(
    ends: Ends<'_>,
    ending: Option<&Ending>,
    started: Mono,
    bytes: [u64; 2],
    now: Mono,
) -> Entry {
    let (call, failure) = (ends.call(), ending.and_then(Ending::failure));
    let texts = Texts {
        source: call.source,
        service: call.service,
        route: ends.tunnel.unwrap_or_default(),
        host: ends.host,
        method: if ends.tunnel.is_some() { "TUNNEL" } else { "TCP" },
        request_id: &format!("tcp-{:x}", started.as_nanos()),
        ..Texts::default()
    };
    let result = Err(failure.map_or("connected", |failure| failure.reason));
    let attempt = || Attempt { endpoint: ends.endpoint.into(), started, ended: Some((now, result)) };
    let state = ending.map_or("open", |ending| ending.result.as_str());
    Entry {
        texts: texts.pack(),
        direction: ends.direction,
        trace: None,
        has_inherited_id: false,
        status: 0,
        grpc_status: None,
        flag: match ending.map(|ending| ending.result) {
            Some(TcpResult::Denied) => Flag::Denied,
            Some(TcpResult::UpstreamConnect) => Flag::UpstreamConnect,
            _ => Flag::None,
        },
        failure,
        attempts: (!ends.endpoint.is_empty()).then(attempt).into_iter().collect(),
        not_retried: None,
        is_mutual: ends.is_mutual,
        started,
        queued: Duration::ZERO,
        fault_delay_millis: 0,
        is_from_visitor: false,
        sent: started,
        answered: started,
        ended: now,
        transfer: Some(Box::new(Transfer { port: ends.port, state, bytes })),
    }
}

/// The connections of one worker that have the same ends.
#[derive(Debug)]
struct Group {
    /// Without its texts.
    ends: Ends<'static>,
    peer: Box<str>,
    host: Box<str>,
    endpoint: Box<str>,
    tunnel: Option<Box<str>>,
    open: AtomicU32,
    bytes: [AtomicU64; 2],
    metrics: PeerMetrics,
    history: Mutex<History>,
}

#[derive(Debug)]
struct History {
    /// Without the bytes.
    totals: Totals,
    /// Earlier totals, the oldest first.
    samples: VecDeque<(Mono, Totals)>,
    last_used: Mono,
    failure: Option<&'static str>,
    denial: Option<(Mono, &'static str)>,
}

impl Group {
    fn new(ends: Ends<'_>, registry: &Registry, now: Mono) -> Self {
        let Ends { direction, peer, host, port, endpoint, is_mutual, tunnel } = ends;
        let label = match (peer, direction) {
            ("", Direction::Inbound) => ANONYMOUS,
            ("", Direction::Outbound) => "none",
            _ => peer,
        };
        let history = History {
            totals: Totals::default(),
            samples: VecDeque::new(),
            last_used: now,
            failure: None,
            denial: None,
        };
        Self {
            ends: Ends { direction, peer: "", host: "", port, endpoint: "", is_mutual, tunnel: None },
            peer: peer.into(),
            host: host.into(),
            endpoint: endpoint.into(),
            tunnel: tunnel.map(Box::from),
            open: AtomicU32::new(0),
            bytes: Default::default(),
            metrics: PeerMetrics::resolve(registry, direction, label),
            history: Mutex::new(history),
        }
    }

    fn ends(&self) -> Ends<'_> {
        Ends {
            peer: &self.peer,
            host: &self.host,
            endpoint: &self.endpoint,
            tunnel: self.tunnel.as_deref(),
            ..self.ends
        }
    }

    fn totals(&self, history: &History) -> Totals {
        Totals { bytes: self.bytes.each_ref().map(|bytes| bytes.load(Relaxed)), ..history.totals }
    }

    fn row(group: Arc<Self>, span: Duration, now: Mono) -> ConnectionRow {
        let history = lock(&group.history);
        let totals = group.totals(&history);
        // A group without such a sample is younger than the span.
        let old_enough = history.samples.iter().rfind(|(at, _)| now.since(*at) >= span);
        let (span, before) =
            old_enough.map_or((span, Totals::default()), |(at, totals)| (now.since(*at), *totals));
        let recent = Totals {
            connections: totals.connections - before.connections,
            failed: totals.failed - before.failed,
            unserved: totals.unserved - before.unserved,
            denied: totals.denied - before.denied,
            bytes: [0, 1].map(|side| totals.bytes[side].wrapping_sub(before.bytes[side])),
        };
        let (open, failure, denial) = (group.open.load(Relaxed), history.failure, history.denial);
        drop(history);
        ConnectionRow { group, open, recent, span, bytes: totals.bytes, failure, denial }
    }
}

/// An open connection.
#[derive(Debug)]
struct Open {
    group: Arc<Group>,
    owner: Arc<Connections>,
    started: Mono,
    bytes: [AtomicU64; 2],
}

impl Open {
    fn entry(&self, now: Mono) -> Entry {
        entry(
            self.group.ends(),
            None,
            self.started,
            self.bytes.each_ref().map(|bytes| bytes.load(Relaxed)),
            now,
        )
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        lock(&self.owner.open).remove(&std::ptr::from_ref::<Self>(self).addr());
        self.group.open.fetch_sub(1, Relaxed);
        self.group.metrics.open.decrement();
    }
}

/// One for each second of the longest span.
const MAX_SAMPLES: usize = 20;
/// Peers of one worker with groups of their own.
const MAX_PEERS: usize = 512;
/// Groups of one peer with their ports and endpoints: while the worker has fewer than `MAX_GROUPS`, and afterwards.
pub(crate) const MAX_SHARE: usize = 128;
const MIN_SHARE: usize = 4;
const MAX_GROUPS: u32 = 1024;
/// Longest name of a peer in bytes, as for requests. A SPIFFE ID may have 2,048.
const MAX_NAME: usize = 250;
/// Open connections of one worker that a new tap looks at. The worker may wait while they are listed.
const MAX_LISTED: usize = 10_000;
