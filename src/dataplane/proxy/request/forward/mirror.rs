//! Mirroring: sends copies of requests to other services, in separate tasks with limits on number and time. A copy
//! with a body is sent after the attempts of the original request. Responses to copies are discarded, and errors only
//! appear in the metrics.

use std::{future::poll_fn, pin::Pin, rc::Rc, sync::Arc, task::Poll, time::Duration};

use http::HeaderValue;
use http_body::Body;

use crate::{
    context::{Downstream, Worker},
    message::{
        body::RequestBody,
        deadline::{Deadline, SpareTimers, Timeouts},
        incoming::Incoming,
        upgrade::Upgrade,
    },
    request::record::{RequestRecord, attempt_outcome},
    upstream::{
        attempt::{self, Lease, UpstreamRequest},
        pool::ConnectionOptions,
    },
};
use outrigger_policy::{classify::Outcome, percent::Percent};
use outrigger_rt::clock;
use outrigger_snapshot::{Mirror, Route};
use outrigger_telemetry::metrics::MirrorOutcome;

/// Maximum body size of a mirrored request.
pub(crate) const MAX_BODY: u32 = 64 * 1024;
/// Maximum number of mirrored requests in flight per worker; further ones are dropped.
const MAX_IN_FLIGHT: usize = 128;
/// Maximum duration of a mirrored request, whatever the route permits.
const MAX_TIMEOUT: Duration = Duration::from_secs(15);

thread_local! {
    /// Each mirrored request in flight on this worker has a clone.
    static IN_FLIGHT: Rc<()> = Rc::new(());
}

/// Returns the indices of the mirrors that get a copy of this request. Upgrade requests cannot be mirrored.
pub(crate) fn select(downstream: &Downstream, route: &Route, upgrade: Option<&Upgrade>) -> Vec<usize> {
    let mirrors = &route.traffic.mirrors;
    if mirrors.is_empty() || upgrade.is_some() {
        return Vec::new();
    }
    let rng = &mut *downstream.worker.rng.borrow_mut();
    (0..mirrors.len()).filter(|index| mirrors[*index].percent.includes(rng.u32(0..Percent::ROLLS))).collect()
}

/// A mirrored request that waits for the original's body.
pub(crate) struct MirrorRequest {
    route: Arc<Route>,
    /// Index in the mirrors of `route`.
    index: usize,
    worker: Rc<Worker>,
    outgoing: UpstreamRequest,
}

/// Prepares copies of `original` for the `selected` mirrors, before its first attempt. Without a body they are sent
/// immediately; otherwise the caller sends them after the attempts of the original, when the body has been received.
pub(crate) fn begin(
    route: &Arc<Route>,
    selected: Vec<usize>,
    original: &UpstreamRequest,
    record: &RequestRecord,
) -> Vec<MirrorRequest> {
    let mut waiting = Vec::new();
    for index in selected {
        let mut outgoing = original.fork();
        outgoing.body = original.body.clone();
        outgoing.connection.max_idle = ConnectionOptions::SAFE_IDLE;
        outgoing.attempt = 1;
        outgoing.authority = shadow_host(&original.authority);
        outgoing.trace = record.next_hop();
        let worker = Rc::clone(&record.downstream.worker);
        let copy = MirrorRequest { route: Arc::clone(route), index, worker, outgoing };
        if matches!(original.body, RequestBody::Empty) { copy.send() } else { waiting.push(copy) }
    }
    waiting
}

impl MirrorRequest {
    /// Sends the copy if the complete body was received and buffered.
    #[expect(
        clippy::disallowed_methods,
        reason = "mirrored requests on the worker's runtime, bounded in number and time"
    )]
    pub(crate) fn send(mut self) {
        let mirror = &self.route.traffic.mirrors[self.index];
        let Some(body) = self.outgoing.body.detach() else {
            return mirror.metrics.record_outcome(MirrorOutcome::Body);
        };
        self.outgoing.body = body;
        let permit = IN_FLIGHT.with(Rc::clone);
        // One more is the worker's own.
        if Rc::strong_count(&permit) > MAX_IN_FLIGHT + 1 {
            return mirror.metrics.record_outcome(MirrorOutcome::Overflow);
        }
        tokio::task::spawn_local(async move {
            let _permit = permit;
            let route = Arc::clone(&self.route);
            let mirror = &route.traffic.mirrors[self.index];
            mirror.metrics.record_outcome(self.run(mirror).await);
        });
    }

    async fn run(&mut self, mirror: &Mirror) -> MirrorOutcome {
        let cluster = &mirror.cluster;
        let started = clock::now();
        let Some(_active) = cluster.try_begin_request() else { return MirrorOutcome::Overflow };
        let picked = {
            let rng = &mut *self.worker.rng.borrow_mut();
            cluster.pick(cluster.select_unjudged(mirror.selection, started), &[], None, started, rng)
        };
        let chosen = picked.and_then(|index| Some((index, cluster.endpoints[index].admit(started)?)));
        let Some((index, mut admission)) = chosen else { return MirrorOutcome::Failed };
        let mut copy = cluster.endpoints[index].live.copies.begin();
        let pool = self.worker.pools.for_endpoint(&cluster.endpoints[index], cluster);
        let timeout = mirror.timeout.map_or(MAX_TIMEOUT, |timeout| timeout.min(MAX_TIMEOUT));
        let timeouts = Timeouts { request: Some(timeout), caller: None, idle: timeout, upload: None };
        let mut deadline =
            Deadline::new(timeouts, started, None, Rc::clone(&self.worker.clock), SpareTimers::default());
        admission.send(attempt_outcome::timed_kind(&self.outgoing));
        match attempt::run(&pool, cluster, &mut self.outgoing, &mut deadline, started).await {
            Ok(upstream) => {
                attempt_outcome::record_head(&mut admission, &upstream);
                let of_head = Outcome::of_response(upstream.response.status(), upstream.response.headers());
                if of_head != Outcome::Success {
                    copy.settle(of_head);
                }
                let outcome = discard(upstream.response.into_body(), upstream.lease, &mut deadline).await;
                if outcome == MirrorOutcome::Answered {
                    admission.on_end(Outcome::Success, clock::now());
                    copy.settle(Outcome::Success);
                } else if deadline.check_expired(clock::now()).is_none() {
                    admission.on_broken_off(clock::now());
                    copy.settle(Outcome::LocalOrigin);
                }
                outcome
            }
            Err(error) => {
                attempt_outcome::record_error(admission, &error, clock::now());
                if let Some(outcome) = error.outcome() {
                    copy.settle(outcome);
                }
                tracing::debug!(service = %cluster.params.name, %error, "mirrored request failed");
                MirrorOutcome::Failed
            }
        }
    }
}

/// Reads the response to its end, so that the connection can be reused.
async fn discard(mut incoming: Incoming, lease: Lease, deadline: &mut Deadline) -> MirrorOutcome {
    let is_complete = poll_fn(|cx| {
        while let Poll::Ready(frame) = Pin::new(&mut incoming).poll_frame(cx) {
            match frame {
                Some(Ok(_)) => deadline.record_progress(),
                Some(Err(_)) => return Poll::Ready(false),
                None => return Poll::Ready(true),
            }
        }
        deadline.poll(cx).map(|_| false)
    })
    .await;
    match (is_complete, lease) {
        (true, Lease::Http1(lease)) => lease.release(clock::now()),
        (true, Lease::Http2(_)) => {}
        (false, _) => return MirrorOutcome::Failed,
    }
    MirrorOutcome::Answered
}

/// Returns the host of a mirrored request with Envoy's suffix, so that logs show it is not for the real service.
fn shadow_host(authority: &HeaderValue) -> HeaderValue {
    const SUFFIX: &[u8] = b"-shadow";
    let bytes = authority.as_bytes();
    // A colon inside brackets belongs to an IPv6 address.
    let port = bytes.iter().rposition(|byte| *byte == b':').filter(|at| !bytes[*at..].contains(&b']'));
    let (host, port) = bytes.split_at(port.unwrap_or(bytes.len()));
    HeaderValue::from_bytes(&[host, SUFFIX, port].concat()).unwrap_or_else(|_| authority.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mirrored_request_has_the_shadow_suffix_before_the_port_of_its_host() {
        for (host, shadow) in
            [("api", "api-shadow"), ("api:80", "api-shadow:80"), ("[::1]:80", "[::1]-shadow:80")]
        {
            assert_eq!(shadow_host(&HeaderValue::from_static(host)), shadow);
        }
    }
}
