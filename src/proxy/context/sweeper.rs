//! Checks what is open on a worker, ten times a second: timeouts, so that requests need no timers of their own for
//! these, and whether the clients still have access. A connection closes if its client's certificate was revoked or has
//! expired, or if plaintext is no longer permitted: first gracefully, and immediately after a grace period. After a
//! change of the access rules, everything in progress is checked.

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    rc::{Rc, Weak},
    time::{Duration, SystemTime},
};

use tokio::sync::Notify;

use super::{
    Worker,
    security::{Caller, MeshTlsAcceptor, PresentedCertificate},
};
use crate::{
    identity::CertificateStatus,
    proxy::{
        message::{
            framing::{ConnState, TimeLimits},
            stall_watchdog::Flows,
        },
        params::ListenersParams,
    },
    rt::clock,
    types::{Direction, Mono},
};

/// Precision of all timeouts that are not about responses.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Ticks between two sweeps of the connection pools.
const POOL_TICKS: u32 = 10;
/// Grace period for requests in progress.
const GRACE: Duration = Duration::from_secs(3);

/// Sweeps the connections of `worker` in each tick, and its connection pools once a second. Runs until it is dropped
/// with its worker, which has this index.
pub(crate) async fn run(worker: Rc<Worker>, index: usize) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let mut count: u32 = 0;
    loop {
        ticks.tick().await;
        let now = clock::now();
        worker.clock.set(now);
        worker.epoch.set(clock::epoch());
        worker.pressure.tick(index, now);
        worker.sweeper.sweep(&worker, now);
        if worker.reviews.tick(worker.snapshot.peek().inbound.callers.mark(), now) {
            worker.sweeper.wake_all();
        }
        count = count.wrapping_add(1);
        if count.is_multiple_of(POOL_TICKS) {
            worker.pools.sweep(now);
        }
    }
}

/// All client connections of one worker.
#[derive(Default)]
pub(crate) struct Sweeper {
    connections: RefCell<Vec<Watched>>,
    /// Connections that are forwarded as bytes, with the signal that closes them.
    unread: RefCell<Vec<(Weak<Notify>, ConnectionPermission)>>,
    /// Bodies that wait for HTTP/2 flow control.
    pub(crate) flows: Rc<Flows>,
}

struct Watched {
    state: Weak<ConnState>,
    limits: TimeLimits,
    side: Direction,
    standing: Option<ConnectionPermission>,
}

impl Sweeper {
    /// Watches a connection until it closes. It is closed if `standing` is no longer valid.
    pub(crate) fn watch(
        &self,
        state: &Rc<ConnState>,
        limits: &ListenersParams,
        side: Direction,
        standing: Option<ConnectionPermission>,
    ) {
        let watched = Watched { state: Rc::downgrade(state), limits: limits.time_limits(), side, standing };
        self.connections.borrow_mut().push(watched);
    }

    /// Watches a connection that is forwarded as bytes. `cut` is notified when it has to close.
    pub(crate) fn watch_unread(&self, cut: &Rc<Notify>, standing: ConnectionPermission) {
        self.unread.borrow_mut().push((Rc::downgrade(cut), standing));
    }

    /// Closes every connection on `side` gracefully.
    pub(crate) fn ask_to_leave(&self, side: Direction) {
        for watched in self.connections.borrow().iter().filter(|watched| watched.side == side) {
            if let Some(state) = watched.state.upgrade() {
                state.request_graceful();
            }
        }
    }

    /// Wakes everything in progress to check whether it is still authorized.
    pub(crate) fn wake_all(&self) {
        self.flows.wake_all();
        for state in self.connections.borrow().iter().filter_map(|watched| watched.state.upgrade()) {
            state.wake();
        }
    }

    /// Closes connections that exceeded a timeout or lost their access.
    fn sweep(&self, worker: &Worker, now: Mono) {
        let security = worker.security.as_deref();
        if let Some(security) = security {
            security.verdicts.tick();
        }
        let takes_plaintext = !worker.limits.peek().mtls.is_strict();
        let wall = worker.wall_at(now);
        let look = |standing: &ConnectionPermission| standing.look(security, takes_plaintext, wall, now);
        self.flows.sweep(now);
        self.unread.borrow_mut().retain(|(cut, standing)| {
            let Some(cut) = cut.upgrade() else { return false };
            if look(standing) == Next::Cut {
                cut.notify_one();
            }
            true
        });
        self.connections.borrow_mut().retain(|watched| {
            let Some(state) = watched.state.upgrade() else { return false };
            match watched.standing.as_ref().map_or(Next::Stay, look) {
                Next::Stay => {}
                Next::Leave => state.request_graceful(),
                Next::Cut => state.cut(),
            }
            if let Some(expired) = state.sweep(now, &watched.limits) {
                tracing::debug!(limit = expired.as_str(), "client connection timed out");
            }
            true
        });
    }
}

/// What to do with a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// Keep it open.
    Stay,
    /// Close it after the requests in progress.
    Leave,
    /// Close it immediately.
    Cut,
}

/// The permission of one inbound connection.
pub(crate) struct ConnectionPermission {
    /// The verified caller; `None` for plaintext.
    caller: Option<Rc<Caller>>,
    peer: IpAddr,
    /// Expiry of the caller's newest certificate.
    until: Cell<SystemTime>,
    /// Trust epoch in which the certificate was last verified.
    trust: Cell<u64>,
    was_told: Cell<bool>,
    lapsed: Cell<Option<Mono>>,
}

impl ConnectionPermission {
    pub(crate) fn new(caller: Option<Rc<Caller>>, peer: IpAddr) -> Self {
        let shown = caller.as_ref().map(|caller| (caller.shown.until, caller.epoch));
        let (until, trust) = shown.unwrap_or((SystemTime::UNIX_EPOCH, 0));
        Self {
            caller,
            peer,
            until: Cell::new(until),
            trust: Cell::new(trust),
            was_told: Cell::default(),
            lapsed: Cell::default(),
        }
    }

    /// Checks the connection; called in each tick of the worker. Costs two comparisons unless something has changed.
    fn look(
        &self,
        security: Option<&MeshTlsAcceptor>,
        takes_plaintext: bool,
        wall: SystemTime,
        now: Mono,
    ) -> Next {
        let stands = match &self.caller {
            None => Some(takes_plaintext),
            Some(caller) => security.and_then(|security| self.judge(caller, security, wall)),
        };
        let lapsed = self.lapsed.get();
        match (stands, lapsed) {
            (Some(false) | None, Some(since)) if now.since(since) >= GRACE => Next::Cut,
            (Some(false) | None, Some(_)) => Next::Leave,
            (Some(false), None) => {
                self.lapsed.set(Some(now));
                let source = self.caller.as_ref().map_or("anonymous", |caller| caller.name());
                tracing::warn!(
                    source, peer = %self.peer, grace = ?GRACE,
                    "closing connection: the client's certificate or plaintext access is no longer valid"
                );
                Next::Leave
            }
            (Some(true) | None, _) => {
                // The caller has a new certificate, or the clock was corrected.
                self.lapsed.set(None);
                if self.was_told.get() { Next::Leave } else { Next::Stay }
            }
        }
    }

    /// Verifies the caller's certificate; `None` if it has to wait for a later tick.
    fn judge(&self, caller: &Caller, security: &MeshTlsAcceptor, wall: SystemTime) -> Option<bool> {
        let trust = security.mesh.epoch();
        let judged = |shown: &PresentedCertificate| security.verdicts.of(shown, &security.mesh, trust, wall);
        if trust != self.trust.get() {
            // Callers that are still trusted are asked to reconnect as well, after their current requests.
            self.was_told.set(true);
            let belief = match judged(&caller.shown)? {
                // The root was removed from the mesh. The caller may have presented a certificate of another root
                // since.
                CertificateStatus::Unfounded => match security.proofs.newest(&caller.id, self.peer) {
                    Some(newest) => judged(&newest)?,
                    None => CertificateStatus::Unfounded,
                },
                belief => belief,
            };
            if belief != CertificateStatus::Good {
                return Some(false);
            }
            self.trust.set(trust);
        }
        if wall > self.until.get() {
            self.was_told.set(true);
            // With a newer certificate the connection stays open, unless that one was revoked.
            if let Some(newest) = security.proofs.newest(&caller.id, self.peer)
                && newest.until > self.until.get()
                && judged(&newest)? == CertificateStatus::Good
            {
                self.until.set(newest.until);
            }
        }
        Some(wall <= self.until.get())
    }
}

/// Number of rule changes, as known by one worker.
#[derive(Default)]
pub(crate) struct PolicyChanges {
    pub(crate) number: Cell<u32>,
    pub(crate) changed: Notify,
    /// Fingerprint of the current rules.
    mark: Cell<u64>,
    due: Cell<Option<Mono>>,
}

impl PolicyChanges {
    /// Starts with the current rules.
    pub(crate) fn new(mark: u64) -> Self {
        Self { mark: Cell::new(mark), ..Self::default() }
    }

    /// Returns whether everything in progress must be checked. This happens with a delay after a rule change, so that
    /// short requests can end by themselves.
    fn tick(&self, mark: u64, now: Mono) -> bool {
        if self.mark.replace(mark) != mark && self.due.get().is_none() {
            self.due.set(Some(now.after(GRACE)));
        }
        if self.due.get().is_none_or(|due| now < due) {
            return false;
        }
        self.due.set(None);
        self.number.set(self.number.get().wrapping_add(1));
        self.changed.notify_waiters();
        true
    }

    /// Completes when a connection that is forwarded as bytes is denied: by the rules, or because `cut` was notified.
    /// `seen` is the number of reviews at the last check of the rules.
    pub(crate) async fn connection_forbidden(
        &self,
        mut seen: u32,
        may_stay: impl Fn() -> bool,
        cut: &Notify,
    ) {
        let by_rules = async {
            loop {
                let changed = self.changed.notified();
                let number = self.number.get();
                if std::mem::replace(&mut seen, number) != number && !may_stay() {
                    return;
                }
                changed.await;
            }
        };
        tokio::select! {
            () = by_rules => {}
            () = cut.notified() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_under_way_is_judged_once_some_time_after_a_change() {
        let (reviews, start) = (PolicyChanges::new(1), Mono::from_nanos(1_000_000_000));
        assert!(!reviews.tick(1, start) && !reviews.tick(2, start));
        assert!(!reviews.tick(3, start.after(GRACE / 2)), "another change does not delay it");
        assert!(reviews.tick(3, start.after(GRACE)));
        assert!(!reviews.tick(3, start.after(2 * GRACE)));
        assert!(!reviews.tick(4, start.after(2 * GRACE)) && reviews.tick(4, start.after(3 * GRACE)));
        assert_eq!(reviews.number.get(), 2);
    }
}
