//! Finds endpoints whose machine has vanished, and ends their connections. Neither silence nor gossip alone decides that: an
//! endpoint that is slow, dead or has left may still finish its requests. So its machine is asked for a new connection, and
//! any reply is a sign of life.

use std::{
    cell::{Cell, RefCell},
    io,
    rc::{Rc, Weak},
    sync::Arc,
    time::Duration,
};

use super::EndpointPool;
use crate::message::lifeline::Lifeline;
use outrigger_identity::{Alpn, TlsRefusal};
use outrigger_net::{
    DialError, dial,
    tls::{self, TlsTarget},
};
use outrigger_policy::usual::PROMPT;
use outrigger_snapshot::UpstreamTls;
use outrigger_types::Mono;

/// Long enough for the kernel to send a lost SYN again.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1250);
/// From the start of one probe to the next.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// The same after a sign of life, if only the silence of the endpoint has raised the doubt.
const PROBE_PAUSE: Duration = Duration::from_secs(10);
/// The connections to a sidecar are closed after probes have failed for this long. TCP gets over a shorter outage.
const SIDECAR_GRACE: Duration = Duration::from_secs(8);
/// The same for the only endpoint, and for other servers: one with a full backlog ignores new connections, too, but
/// finishes its requests.
const LONG_GRACE: Duration = Duration::from_secs(60);

/// All connections of a worker to one endpoint.
#[derive(Default)]
pub(super) struct Lifelines {
    lines: RefCell<Vec<Weak<Lifeline>>>,
    /// Whether the service has other endpoints.
    pub(super) has_alternatives: Cell<bool>,
    last_probe: Cell<Mono>,
    /// When the first and the last of the probes in a row have failed.
    lost: Cell<Option<(Mono, Mono)>>,
    /// Whether a probe has failed since the last check.
    has_news: Cell<bool>,
}

impl Lifelines {
    pub(super) fn add(&self, line: &Rc<Lifeline>) {
        let mut lines = self.lines.borrow_mut();
        // Closed connections are only removed when the buffer would grow.
        if lines.len() == lines.capacity() {
            lines.retain(|line| line.strong_count() > 0);
            let open = lines.len();
            lines.reserve(open);
        }
        lines.push(Rc::downgrade(line));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lines.borrow().iter().all(|line| line.strong_count() == 0)
    }

    /// Whether the machine has given no sign of life to a probe that began after `time`.
    #[inline]
    pub(super) fn was_lost_after(&self, time: Mono) -> bool {
        self.lost.get().is_some_and(|(_, last)| last >= time)
    }
}

/// Probes the endpoint if requests are in progress, and it is silent or the mesh has given it up. Returns whether a probe has
/// failed since the last call.
#[expect(
    clippy::disallowed_methods,
    reason = "one per endpoint at a time on the worker's runtime, with a timeout"
)]
pub(super) fn check(pool: &Rc<EndpointPool>, now: Mono) -> bool {
    let (lifelines, live) = (&pool.lifelines, &pool.endpoint.borrow().live);
    let has_news = lifelines.has_news.take();
    if live.in_flight() == 0 {
        lifelines.lost.set(None);
        return false;
    }
    let is_given_up = has_lost_member(pool);
    let (unanswered, silence) = live.track_record().silence(now);
    let is_silent = unanswered > 0 && silence >= PROMPT && lifelines.has_alternatives.get();
    let pause = if is_given_up
        || lifelines.lost.get().is_some()
        || (is_sidecar(pool) && !pool.h2.silent(PROMPT, now).is_empty())
    {
        PROBE_INTERVAL
    } else if is_silent {
        PROBE_PAUSE
    } else {
        return has_news;
    };
    let last_probe = lifelines.last_probe.get();
    if (last_probe == Mono::ZERO || now.since(last_probe) >= pause) && !lifelines.is_empty() {
        lifelines.last_probe.set(now);
        tokio::task::spawn_local(probe(Rc::clone(pool), is_given_up, now));
    }
    has_news
}

async fn probe(pool: Rc<EndpointPool>, is_given_up: bool, started: Mono) {
    let lifelines = &pool.lifelines;
    let with_reads = |line: &Weak<Lifeline>| Some((Weak::clone(line), line.upgrade()?.reads.get()));
    let lines: Vec<_> = lifelines.lines.borrow().iter().filter_map(with_reads).collect();
    let has_replied = tokio::time::timeout(PROBE_TIMEOUT, replies(&pool)).await == Ok(true);
    if has_replied && is_sidecar(&pool) {
        // A sidecar that takes new connections also answers PINGs. So the network has forgotten these connections.
        cut(&pool, &pool.h2.silent(SIDECAR_GRACE, started), "the endpoint responds only on new ones");
    }
    let open = || lines.iter().filter_map(|(line, reads)| Some((line.upgrade()?, *reads)));
    let has_heard = open().any(|(line, reads)| line.reads.get() != reads);
    if has_replied || (has_heard && !is_given_up) {
        return lifelines.lost.set(None);
    }
    // The verdict of the mesh may have come during this probe. If the one before has failed too, a third adds only delay.
    let is_given_up = is_given_up || (lifelines.lost.get().is_some() && has_lost_member(&pool));
    let since = lifelines.lost.get().map_or(started, |(since, _)| since);
    if !has_heard {
        lifelines.lost.set(Some((since, started)));
        lifelines.has_news.set(true);
    }
    let silent: Vec<_> =
        open().filter(|(line, reads)| line.reads.get() == *reads).map(|(line, _)| line).collect();
    let grace =
        if is_sidecar(&pool) && lifelines.has_alternatives.get() { SIDECAR_GRACE } else { LONG_GRACE };
    if is_given_up {
        cut(&pool, &silent, "the member is gone, and its machine does not respond");
    } else if started.since(since) >= grace {
        cut(&pool, &silent, "the machine of the endpoint does not respond");
    }
}

/// Whether the endpoint is a member that the mesh has given up.
fn has_lost_member(pool: &EndpointPool) -> bool {
    let live = &pool.endpoint.borrow().live;
    pool.is_member && (live.is_retired() || live.is_dead())
}

fn is_sidecar(pool: &EndpointPool) -> bool {
    matches!(*pool.tls.borrow(), UpstreamTls::Mesh(_))
}

/// Ends all connections of `pool`.
pub(super) fn cut_all(pool: &EndpointPool, cause: &str) {
    let open = pool
        .lifelines
        .lines
        .borrow()
        .iter()
        .filter_map(Weak::upgrade)
        .filter(|line| !line.is_cut())
        .collect::<Vec<_>>();
    cut(pool, &open, cause);
}

fn cut(pool: &EndpointPool, lines: &[Rc<Lifeline>], cause: &str) {
    if !lines.is_empty() {
        let endpoint = pool.endpoint.borrow();
        tracing::warn!(service = %endpoint.service, endpoint = %endpoint.label, connections = lines.len(), "closing connections: {cause}");
        lines.iter().for_each(|line| line.cut());
    }
}

/// Whether the endpoint accepts or refuses a connection. With mutual TLS its sidecar has to run, not only its kernel.
async fn replies(pool: &EndpointPool) -> bool {
    let (endpoint, tls) = (Arc::clone(&pool.endpoint.borrow()), pool.tls.borrow().clone());
    match (dial(&endpoint.address, PROBE_TIMEOUT).await, tls) {
        (Ok(stream), UpstreamTls::Mesh(peer)) => {
            let secured = tls::connect(stream, TlsTarget::Peer(&peer), Alpn::Http2, PROBE_TIMEOUT).await;
            !secured.is_err_and(|error| error.reason == TlsRefusal::Timeout)
        }
        (Ok(_), _) => true,
        (Err(DialError::TimedOut(_)), _) => false,
        // Other errors, such as a lack of file descriptors, say nothing about the endpoint.
        (Err(DialError::Refused(error)), _) => {
            !matches!(error.kind(), io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable)
        }
    }
}
