//! Checks what is open on a worker, ten times a second: timeouts, so that requests need no timers of their own for
//! these, and whether the clients still have access. A connection closes if the certificate of either side was revoked or
//! has expired, or if plaintext is no longer permitted: first gracefully, and immediately after a grace period. After a
//! change of the access rules, everything in progress is checked.

mod room;

use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    rc::{Rc, Weak},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::{Duration, SystemTime},
};

use tokio::{sync::Notify, task::JoinSet};

use super::{
    Worker,
    entry_point::{ClientGroup, EntryPoint},
    security::{Caller, MeshTlsAcceptor, PresentedCertificate},
};
use crate::message::{
    framing::{ConnState, TimeLimits, Work},
    stall_watchdog::StallWatchdog,
};
use outrigger_identity::{CertificateStatus, MeshTls};
use outrigger_net::peer_watch::{self, Cut};
use outrigger_rt::clock;
use outrigger_snapshot::{Remaining, listeners::ListenersParams};
use outrigger_types::{Direction, Mono};

/// Precision of all timeouts that are not about responses.
pub(crate) const TICK: Duration = Duration::from_millis(100);
/// Ticks between two sweeps of the connection pools.
const POOL_TICKS: u32 = 10;
/// Grace period for requests in progress.
const GRACE_PERIOD: Duration = Duration::from_secs(3);

/// How long after a member has gone its machine is tested. The kernel's verdict takes no longer.
const GONE_MEMBER_TIME: Duration = Duration::from_secs(60);

/// A worker that has had no client for this long rests, and sweeps only at the second interval.
const REST_AFTER: Duration = Duration::from_secs(60);
const REST_TICK: Duration = Duration::from_secs(2);

/// Sweeps the connections of `worker` in each tick, and its connection pools once a second. Runs until it is dropped
/// with its worker.
pub(crate) async fn run(worker: Rc<Worker>, has_clients: impl Fn() -> bool) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    let mut count: u32 = 0;
    let mut tests = JoinSet::new();
    loop {
        let is_resting = worker.sweeper.is_resting(worker.clock.get());
        if is_resting {
            worker.pressure.tick(worker.index, Mono::ZERO);
            tokio::select! {
                () = clock::next_tick(REST_TICK) => {}
                () = worker.sweeper.woken.notified() => {}
            }
        } else {
            ticks.tick().await;
        }
        let now = clock::now();
        if has_clients() {
            worker.sweeper.last_client.set(Some(now));
        }
        worker.clock.set(now);
        worker.epoch.set(clock::epoch());
        worker.pressure.tick(worker.index, now);
        worker.sweeper.sweep(&worker, now);
        worker.sweeper.relieve(&worker, now);
        peer_watch::sweep(now);
        if worker.is_draining(Direction::Inbound) {
            worker.sweeper.report_remaining(&worker);
        }
        if worker.policy_changes.tick(worker.snapshot.peek().access_fingerprint(), now) {
            worker.sweeper.wake_all();
        }
        if worker.pools.check_members(now) {
            worker.sweeper.wake_all();
        }
        count = count.wrapping_add(1);
        if is_resting || count.is_multiple_of(POOL_TICKS) {
            worker.pools.sweep(now);
            test_gone_members(&worker, &mut tests, now);
            let snapshot = worker.snapshot.peek();
            worker.pod_watch.sweep(|service, address| {
                let port = snapshot.kubernetes.as_ref().and_then(|services| services.named(service));
                port.is_some_and(|port| port.service.pods.iter().any(|pod| pod.ip == address.ip()))
            });
        }
    }
}

/// Begins to test the servers on machines whose member has gone since they were called, unless the last `tests` still run.
/// Gossip alone does not decide: the machine may still serve its connections.
fn test_gone_members(worker: &Worker, tests: &mut JoinSet<()>, now: Mono) {
    while tests.try_join_next().is_some() {}
    let snapshot = worker.snapshot.peek();
    let Some(known) = snapshot.passthrough.as_ref().map(|passthrough| &passthrough.sidecars) else { return };
    let has_gone = |ip, opened| {
        let since = known.vacancies.get(&ip).map(|vacancy| vacancy.since);
        since.is_some_and(|since| since > opened && now.since(since) < GONE_MEMBER_TIME)
    };
    if tests.is_empty() && !known.vacancies.is_empty() {
        for server in peer_watch::servers(has_gone) {
            tests.spawn_local(peer_watch::test(server));
        }
    }
}

impl Cut for ConnState {
    fn cut(&self) {
        self.abort();
    }
}

/// Must be called for each new client, before anything reads the clock of `worker`. Ends its rest.
pub(crate) fn on_client(worker: &Worker) {
    let sweeper = &worker.sweeper;
    if sweeper.is_resting(worker.clock.get()) {
        worker.clock.set(clock::now());
        worker.epoch.set(clock::epoch());
        sweeper.woken.notify_one();
    }
    sweeper.last_client.set(Some(worker.clock.get()));
}

/// All client connections of one worker.
#[derive(Default)]
pub(crate) struct Sweeper {
    connections: RefCell<Vec<Watched>>,
    /// Connections that are forwarded as bytes, with the signal that closes them.
    opaque: RefCell<Vec<(Weak<Notify>, ConnectionPermission)>>,
    /// Bodies that wait for HTTP/2 flow control.
    pub(crate) flows: Rc<StallWatchdog>,
    /// Requests that have a slot of the application.
    pub(crate) holders: super::slots::Holders,
    /// Trust epoch in which the certificate of this sidecar was last found not to be revoked.
    own_epoch: Cell<u64>,
    room: room::Room,
    /// The last report to the shutdown.
    remaining: Cell<Remaining>,
    older_streams: Cell<u32>,
    /// When the worker last had a client.
    last_client: Cell<Option<Mono>>,
    woken: Notify,
}

struct Watched {
    state: Weak<ConnState>,
    limits: Arc<ListenersParams>,
    group: ClientGroup,
    entry: Option<Arc<EntryPoint>>,
    permission: Option<Box<ConnectionPermission>>,
    round: u32,
}

impl Watched {
    /// A caller without a sidecar does not hear of a drain. A load balancer of connections, such as kube-proxy, can send it
    /// to another instance only when it connects again.
    fn may_stay(&self, round: u32, is_leaving: bool) -> bool {
        let is_plaintext = self.permission.as_ref().is_some_and(|permission| permission.caller.is_none());
        let is_replaced = self.entry.as_ref().is_some_and(|entry| entry.is_replaced.load(Relaxed));
        self.round == round && !(is_leaving && is_plaintext) && !is_replaced
    }
}

impl Sweeper {
    fn is_resting(&self, now: Mono) -> bool {
        self.last_client.get().is_none_or(|at| now.since(at) >= REST_AFTER)
    }

    /// Watches a connection until it closes. It is closed if `permission` is no longer valid, or when `round` is over.
    pub(crate) fn watch(
        &self,
        state: &Rc<ConnState>,
        limits: &Arc<ListenersParams>,
        (side, entry): (Direction, Option<Arc<EntryPoint>>),
        permission: Option<ConnectionPermission>,
        round: u32,
    ) {
        let (state, group) = (Rc::downgrade(state), ClientGroup::of(side, entry.as_deref()));
        let (limits, permission) = (Arc::clone(limits), permission.map(Box::new));
        let watched = Watched { state, limits, group, entry, permission, round };
        self.connections.borrow_mut().push(watched);
    }

    /// Watches a connection that is forwarded as bytes. `abort` is notified when it has to close.
    pub(crate) fn watch_opaque(&self, abort: &Rc<Notify>, permission: ConnectionPermission) {
        self.opaque.borrow_mut().push((Rc::downgrade(abort), permission));
    }

    /// Closes every connection that closes with `side` gracefully.
    pub(crate) fn drain(&self, side: Direction) {
        for watched in self.connections.borrow().iter().filter(|watched| watched.group.closes_with() == side)
        {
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
        let mesh_tls = worker.mesh_tls.as_deref();
        if let Some(mesh_tls) = mesh_tls {
            mesh_tls.verifications.tick();
        }
        let allows_plaintext = !worker.limits.peek().mtls.is_strict();
        let wall = worker.wall_at(now);
        // Callers that have a connection make no handshake, in which they would reject the certificate.
        let mesh_tls =
            mesh_tls.map(|mesh_tls| (mesh_tls, self.is_own_certificate_valid(&mesh_tls.mesh, wall)));
        let check =
            |permission: &ConnectionPermission| permission.check(mesh_tls, allows_plaintext, wall, now);
        let do_others_wait =
            worker.snapshot.peek().inbound.cluster.live.slots().is_some_and(|slots| slots.tick(now));
        self.holders.sweep(do_others_wait, now);
        self.flows.sweep(now);
        let (round, is_leaving) = (worker.clients.round(), worker.clients.is_leaving.load(Relaxed));
        self.opaque.borrow_mut().retain(|(abort, permission)| {
            let Some(abort) = abort.upgrade() else { return false };
            if check(permission) == Disposition::Abort {
                abort.notify_one();
            }
            true
        });
        let (mut idle_since, mut older_streams) = (self.room.oldest_arriving(), 0);
        self.connections.borrow_mut().retain(|watched| {
            let Some(state) = watched.state.upgrade() else { return false };
            match watched.permission.as_deref().map_or(Disposition::Keep, check) {
                Disposition::Keep if watched.may_stay(round, is_leaving) => {}
                Disposition::Keep | Disposition::Drain => state.request_graceful(),
                Disposition::Abort => state.abort(),
            }
            older_streams += u32::from(watched.round != round && state.work() != Work::Requests);
            if let Some(expired) = state.sweep(now, &TimeLimits::from(&*watched.limits)) {
                tracing::debug!(limit = expired.as_str(), "client connection timed out");
            }
            let longest = &mut idle_since[watched.group as usize];
            *longest = state.idle_since().into_iter().chain(*longest).min();
            true
        });
        worker.clients.report_older_streams(self.older_streams.replace(older_streams), older_streams);
        for (group, since) in idle_since.into_iter().enumerate() {
            worker.pressure.set_idle_since(worker.index, group, since);
        }
    }

    /// Tells the shutdown what the connections are used for that should close.
    fn report_remaining(&self, worker: &Worker) {
        let mut remaining = Remaining::default();
        for watched in
            self.connections.borrow().iter().filter(|watched| worker.is_draining(watched.group.closes_with()))
        {
            match (watched.group, watched.state.upgrade().map(|state| state.work())) {
                // The streams of an edge listener go to other services, so the application would not close them.
                (ClientGroup::Application | ClientGroup::Visitors, Some(_)) | (_, Some(Work::Requests)) => {
                    remaining.with_requests += 1;
                }
                (_, Some(Work::Streams)) => remaining.with_streams += 1,
                (_, Some(Work::Calls) | None) => {}
            }
        }
        worker.clients.report_remaining(self.remaining.replace(remaining), remaining);
    }

    /// Whether the certificate of this sidecar has neither expired nor been revoked.
    fn is_own_certificate_valid(&self, mesh: &MeshTls, wall: SystemTime) -> bool {
        let epoch = mesh.epoch();
        if epoch != self.own_epoch.get() {
            if mesh.verify_own(wall) == CertificateStatus::Revoked {
                return false;
            }
            self.own_epoch.set(epoch);
        }
        wall <= mesh.material().leaf.valid_until
    }
}

/// What to do with a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Disposition {
    /// Keep it open.
    Keep,
    /// Close it after the requests in progress.
    Drain,
    /// Close it immediately.
    Abort,
}

/// The permission of one inbound connection.
pub(crate) struct ConnectionPermission {
    /// The verified caller; `None` for plaintext.
    caller: Option<Rc<Caller>>,
    peer: IpAddr,
    /// Expiry of the caller's newest certificate.
    not_after: Cell<SystemTime>,
    /// Trust epoch in which the certificate was last verified.
    trust_epoch: Cell<u64>,
    must_reconnect: Cell<bool>,
    invalid_since: Cell<Option<Mono>>,
}

impl ConnectionPermission {
    pub(crate) fn new(caller: Option<Rc<Caller>>, peer: IpAddr) -> Self {
        let certificate = caller.as_ref().map(|caller| (caller.certificate.not_after, caller.epoch));
        let (not_after, trust_epoch) = certificate.unwrap_or((SystemTime::UNIX_EPOCH, 0));
        Self {
            caller,
            peer,
            not_after: Cell::new(not_after),
            trust_epoch: Cell::new(trust_epoch),
            must_reconnect: Cell::default(),
            invalid_since: Cell::default(),
        }
    }

    /// Checks the connection; called in each tick of the worker. Costs two comparisons unless something has changed.
    /// `mesh_tls` comes with whether the certificate of this sidecar is valid.
    fn check(
        &self,
        mesh_tls: Option<(&MeshTlsAcceptor, bool)>,
        allows_plaintext: bool,
        wall: SystemTime,
        now: Mono,
    ) -> Disposition {
        let is_valid = match &self.caller {
            None => Some(allows_plaintext),
            Some(caller) => mesh_tls.and_then(|(mesh_tls, is_own_valid)| {
                if is_own_valid { self.verify(caller, mesh_tls, wall) } else { Some(false) }
            }),
        };
        let invalid_since = self.invalid_since.get();
        match (is_valid, invalid_since) {
            (Some(false) | None, Some(since)) if now.since(since) >= GRACE_PERIOD => Disposition::Abort,
            (Some(false) | None, Some(_)) => Disposition::Drain,
            (Some(false), None) => {
                self.invalid_since.set(Some(now));
                let source = self.caller.as_ref().map_or("anonymous", |caller| caller.name());
                if self.caller.is_some() && matches!(mesh_tls, Some((_, false))) {
                    tracing::warn!(
                        source, peer = %self.peer, grace = ?GRACE_PERIOD,
                        "closing connection: the certificate of this sidecar is no longer valid"
                    );
                } else {
                    tracing::warn!(
                        source, peer = %self.peer, grace = ?GRACE_PERIOD,
                        "closing connection: the client's certificate or plaintext access is no longer valid"
                    );
                }
                Disposition::Drain
            }
            (Some(true) | None, _) => {
                // The caller has a new certificate, or the clock was corrected.
                self.invalid_since.set(None);
                if self.must_reconnect.get() { Disposition::Drain } else { Disposition::Keep }
            }
        }
    }

    /// Verifies the caller's certificate; `None` if it has to wait for a later tick.
    fn verify(&self, caller: &Caller, mesh_tls: &MeshTlsAcceptor, wall: SystemTime) -> Option<bool> {
        let trust_epoch = mesh_tls.mesh.epoch();
        let status_of = |certificate: &PresentedCertificate| {
            mesh_tls.verifications.verify(certificate, &mesh_tls.mesh, trust_epoch, wall)
        };
        if trust_epoch != self.trust_epoch.get() {
            // Callers that are still trusted are asked to reconnect as well, after their current requests.
            self.must_reconnect.set(true);
            let status = match status_of(&caller.certificate)? {
                // The root was removed from the mesh. The caller may have presented a certificate of another root
                // since.
                CertificateStatus::Untrusted => match mesh_tls.certificates.newest(&caller.id, self.peer) {
                    Some(newest) => status_of(&newest)?,
                    None => CertificateStatus::Untrusted,
                },
                status => status,
            };
            if status != CertificateStatus::Good {
                return Some(false);
            }
            self.trust_epoch.set(trust_epoch);
        }
        if wall > self.not_after.get() {
            self.must_reconnect.set(true);
            // With a newer certificate the connection stays open, unless that one was revoked.
            if let Some(newest) = mesh_tls.certificates.newest(&caller.id, self.peer)
                && newest.not_after > self.not_after.get()
                && status_of(&newest)? == CertificateStatus::Good
            {
                self.not_after.set(newest.not_after);
            }
        }
        Some(wall <= self.not_after.get())
    }
}

/// Number of rule changes, as known by one worker.
#[derive(Default)]
pub(crate) struct PolicyChanges {
    pub(crate) generation: Cell<u32>,
    pub(crate) changed: Notify,
    /// Fingerprint of the current rules.
    fingerprint: Cell<u64>,
    due: Cell<Option<Mono>>,
}

impl PolicyChanges {
    /// Starts with the current rules.
    pub(crate) fn new(fingerprint: u64) -> Self {
        Self { fingerprint: Cell::new(fingerprint), ..Self::default() }
    }

    /// Returns whether everything in progress must be checked. This happens with a delay after a rule change, so that
    /// short requests can end by themselves.
    fn tick(&self, fingerprint: u64, now: Mono) -> bool {
        if self.fingerprint.replace(fingerprint) != fingerprint && self.due.get().is_none() {
            self.due.set(Some(now.after(GRACE_PERIOD)));
        }
        if self.due.get().is_none_or(|due| now < due) {
            return false;
        }
        self.due.set(None);
        self.generation.set(self.generation.get().wrapping_add(1));
        self.changed.notify_waiters();
        true
    }

    /// Waits until the number of reviews differs from `seen`, and updates that. Cancel-safe.
    pub(crate) async fn next_review(&self, seen: &mut u32) {
        while *seen == self.generation.get() {
            self.changed.notified().await;
        }
        *seen = self.generation.get();
    }

    /// Completes when a connection that is forwarded as bytes is denied: by the rules, or because `abort` was notified.
    /// `seen` is the number of reviews at the last check of the rules.
    pub(crate) async fn wait_until_denied(
        &self,
        mut seen: u32,
        is_allowed: impl Fn() -> bool,
        abort: &Notify,
    ) {
        let by_rules = async {
            loop {
                self.next_review(&mut seen).await;
                if !is_allowed() {
                    return;
                }
            }
        };
        tokio::select! {
            () = by_rules => {}
            () = abort.notified() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_policy_change_triggers_one_review_after_the_grace_period() {
        let (reviews, start) = (PolicyChanges::new(1), Mono::from_nanos(1_000_000_000));
        assert!(!reviews.tick(1, start) && !reviews.tick(2, start));
        assert!(
            !reviews.tick(3, start.after(GRACE_PERIOD / 2)),
            "a second policy change must not trigger an early review"
        );
        assert!(reviews.tick(3, start.after(GRACE_PERIOD)));
        assert!(!reviews.tick(3, start.after(2 * GRACE_PERIOD)));
        assert!(
            !reviews.tick(4, start.after(2 * GRACE_PERIOD)) && reviews.tick(4, start.after(3 * GRACE_PERIOD))
        );
        assert_eq!(reviews.generation.get(), 2);
    }
}
