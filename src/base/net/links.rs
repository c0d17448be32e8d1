//! Measures how many packets get lost on the way to other machines, from the kernel's counters of a sample of this process's
//! connections. Reads and writes take no part. Does not judge a link.

#[cfg(test)]
mod tests;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, VecDeque},
    io, mem,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use serde::{Deserialize, Serialize};

use super::{SockDiag, Stream, canonical, sock_diag::Delivery};
use outrigger_types::Mono;

/// What has happened to the data for another machine in the last 20 seconds.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Link {
    /// The address of that machine; always `Some`.
    pub peer: Option<IpAddr>,
    /// TCP segments with data, including `resent`. They count once the peer acknowledges something on their connection, so a
    /// dead machine or a blocked port adds none.
    pub sent: u32,
    /// Segments that were sent again, without those that the peer got twice.
    pub resent: u32,
    /// The most connections at one time whose data was unacknowledged after three retransmission timeouts.
    pub stalled: u32,
    /// Whether small segments have arrived while a large one was repeated in vain, and repeating a large one has never helped.
    pub only_large: bool,
}

/// Follows the connections of this process, which must have only one monitor.
#[derive(Debug, Default)]
pub struct LinkMonitor {
    peers: BTreeMap<IpAddr, Peer>,
}

impl LinkMonitor {
    /// Returns the 32 worst links with retransmissions or stalls; none without sock_diag, or before Linux 4.19. Call it once a
    /// second. Blocks for at most about 300 questions to the kernel, of a few microseconds each.
    pub fn sample(&mut self, now: Mono) -> Vec<Link> {
        let opened = mem::take(&mut *OPENED.lock().unwrap_or_else(PoisonError::into_inner));
        self.follow(opened, now);
        let mut kernel = None;
        self.measure(now, |ends| {
            kernel.get_or_insert_with(|| SockDiag::new().ok()).as_ref()?.delivery(ends.local, ends.peer)
        })
    }

    fn follow(&mut self, opened: Vec<Ends>, now: Mono) {
        let mut total: usize = self.peers.values().map(|peer| peer.connections.len()).sum();
        for ends in opened {
            let peer = self.peers.entry(ends.peer.ip()).or_default();
            let known = &mut peer.connections;
            if known.iter().any(|one| one.ends == ends) {
                continue;
            }
            let new = Connection::new(ends, now);
            if known.len() < MAX_PER_PEER && total < MAX_CONNECTIONS {
                known.push(new);
                total += 1;
            } else if let Some(quiet) = known.iter_mut().find(|one| now.since(one.progressed) > WINDOW) {
                *quiet = new;
            }
            peer.due = peer.due.min(Some(now));
        }
    }

    fn measure(&mut self, now: Mono, mut ask: impl FnMut(Ends) -> Option<Delivery>) -> Vec<Link> {
        let mut due: Vec<_> = self.peers.values_mut().filter(|peer| peer.due <= Some(now)).collect();
        due.sort_by_key(|peer| peer.due);
        let mut queries = 0;
        for peer in due {
            queries += peer.connections.len();
            peer.measure(now, &mut ask);
            if queries >= MAX_QUERIES {
                break;
            }
        }
        self.peers.retain(|_, peer| {
            peer.rounds.retain(|(at, _)| now.since(*at) < WINDOW);
            !(peer.connections.is_empty() && peer.rounds.is_empty())
        });
        let all = self.peers.iter().map(|(ip, peer)| peer.link(*ip));
        let mut links: Vec<_> = all.filter(|link| link.resent > 0 || link.stalled > 0).collect();
        links.sort_by_key(|link| Reverse((link.only_large, link.resent, link.stalled)));
        links.truncate(MAX_LINKS);
        links
    }
}

/// The addresses of a connection to another machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Ends {
    pub(super) local: SocketAddr,
    pub(super) peer: SocketAddr,
}

impl Ends {
    /// `None` if `stream` stays on this machine.
    pub(super) fn of(stream: &Stream) -> Option<Self> {
        let socket = stream.tcp()?;
        let remote = |end: io::Result<_>| end.ok().map(canonical).filter(|end| !end.ip().is_loopback());
        let local = remote(socket.local_addr())?;
        let peer = remote(socket.peer_addr()).filter(|peer| peer.ip() != local.ip())?;
        Some(Self { local, peer })
    }

    /// Offers a new connection to the monitor. Never waits.
    pub(super) fn offer(self) {
        if let Ok(mut opened) = OPENED.try_lock()
            && opened.len() < MAX_OPENED
        {
            opened.push(self);
        }
    }
}

#[derive(Debug, Default)]
struct Peer {
    connections: Vec<Connection>,
    rounds: VecDeque<(Mono, Round)>,
    due: Option<Mono>,
}

/// What one look at the connections of a peer has found.
#[derive(Debug, Default, PartialEq)]
struct Round {
    sent: u32,
    resent: u32,
    duplicates: u32,
    stalled: u32,
    has_lost_large: bool,
    has_repaired_large: bool,
}

impl Peer {
    fn measure(&mut self, now: Mono, ask: &mut impl FnMut(Ends) -> Option<Delivery>) {
        let mut round = Round::default();
        let mut working = Vec::new();
        self.connections.retain_mut(|connection| {
            let Some(delivery) = ask(connection.ends) else { return false };
            if connection.update(delivery, now, &mut round) {
                working.push(connection.ends);
            }
            true
        });
        // Only at the same listener, because a firewall may block one port.
        for stuck in self.connections.iter_mut().filter(|one| one.looks_while_stuck > 1) {
            let Ends { local, peer } = stuck.ends;
            stuck.is_overtaken |= working.iter().any(|other| other.local == local || other.peer == peer);
        }
        let is_troubled = round.resent > 0 || self.connections.iter().any(|one| one.last.timeouts > 0);
        self.due = Some(now.after(if is_troubled { TROUBLED_INTERVAL } else { INTERVAL }));
        if round != Round::default() {
            self.rounds.push_back((now, round));
        }
    }

    fn link(&self, ip: IpAddr) -> Link {
        let rounds = || self.rounds.iter().map(|(_, round)| round);
        let sum = |count: fn(&Round) -> u32| rounds().map(count).fold(0, u32::saturating_add);
        Link {
            peer: Some(ip),
            sent: sum(|round| round.sent),
            resent: sum(|round| round.resent).saturating_sub(sum(|round| round.duplicates)),
            stalled: rounds().map(|round| round.stalled).max().unwrap_or(0),
            only_large: rounds().any(|round| round.has_lost_large)
                && !rounds().any(|round| round.has_repaired_large),
        }
    }
}

#[derive(Debug)]
struct Connection {
    ends: Ends,
    last: Delivery,
    /// The counters when the peer last acknowledged something, and when that was seen.
    counted: Delivery,
    progressed: Mono,
    is_new: bool,
    looks_while_stuck: u8,
    /// Whether packets of another connection have arrived since this one got stuck.
    is_overtaken: bool,
}

impl Connection {
    fn new(ends: Ends, now: Mono) -> Self {
        let zero = Delivery::default();
        Self {
            ends,
            last: zero,
            counted: zero,
            progressed: now,
            is_new: true,
            looks_while_stuck: 0,
            is_overtaken: false,
        }
    }

    /// Returns whether packets have arrived since the last look, if only those that opened the connection.
    fn update(&mut self, mut new: Delivery, now: Mono, round: &mut Round) -> bool {
        let last = mem::replace(&mut self.last, new);
        let has_progressed = new.bytes_acked != last.bytes_acked;
        if has_progressed || new.timeouts == 0 {
            (self.looks_while_stuck, self.is_overtaken) = (0, false);
        }
        if new.timeouts > 0 {
            self.looks_while_stuck = self.looks_while_stuck.saturating_add(1);
        }
        // After a fault has ended, a connection may wait for two minutes before it tries again.
        if new.timeouts >= STALL_TIMEOUTS && new.since_sent < WINDOW / 4 {
            round.stalled += 1;
            round.has_lost_large |= has_resent_large(last, new) && (self.is_overtaken || new.has_gap);
        }
        if has_progressed {
            let counted = self.counted;
            if new.timeouts > 0 {
                // These may never arrive.
                (new.resent, new.bytes_resent) = (counted.resent, counted.bytes_resent);
            }
            round.sent = round.sent.saturating_add(new.sent.saturating_sub(counted.sent));
            round.resent = round.resent.saturating_add(new.resent.saturating_sub(counted.resent));
            round.duplicates =
                round.duplicates.saturating_add(new.duplicates.saturating_sub(counted.duplicates));
            round.has_repaired_large |= new.is_repaired && has_resent_large(counted, new);
            (self.counted, self.progressed) = (new, now);
        }
        mem::take(&mut self.is_new) || has_progressed
    }
}

fn has_resent_large(before: Delivery, after: Delivery) -> bool {
    let bytes = after.bytes_resent.saturating_sub(before.bytes_resent);
    bytes.checked_div(after.resent.saturating_sub(before.resent).into()) >= Some(LARGE_BYTES)
}

/// New connections since the last sample. Those beyond the limit are not measured.
static OPENED: Mutex<Vec<Ends>> = Mutex::new(Vec::new());
const MAX_OPENED: usize = 1024;
const MAX_PER_PEER: usize = 32;
/// All of them get their turn within the window.
const MAX_CONNECTIONS: usize = 4096;
const MAX_QUERIES: usize = 256;
const MAX_LINKS: usize = 32;
const WINDOW: Duration = Duration::from_secs(20);
const INTERVAL: Duration = Duration::from_millis(2500);
/// A stalled connection is closed within seconds, and takes its counters with it.
const TROUBLED_INTERVAL: Duration = Duration::from_millis(500);
const STALL_TIMEOUTS: u8 = 3;
/// Tunnels leave room for at least 1,280 bytes, so a wrong MTU spares smaller segments.
const LARGE_BYTES: u64 = 1000;
