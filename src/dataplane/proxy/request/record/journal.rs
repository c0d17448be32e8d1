//! What the journal gets of a request. One that succeeds in time at its first attempt costs no allocation, unless
//! somebody watches.

use std::{borrow::Cow, net::SocketAddr, sync::Arc, time::Duration};

use http::{HeaderMap, HeaderValue};

use super::RequestRecord;
use crate::{
    context::Carriage,
    context::authz_state::{DEFAULT_RULE, rule_name},
    message::{deadline::Deadline, error::ProxyError},
    stream::observed,
    upstream::attempt::UpstreamResponse,
};
use outrigger_journal::{Attempt, AttemptResult, Call, Ends, Entry, Kept, Meter, SLOW, Sample, Texts};
use outrigger_policy::authz::Decision;
use outrigger_rt::clock;
use outrigger_snapshot::{Endpoint, MeshSnapshot, RequestResult};
use outrigger_telemetry::{access_log::Failure, request_id::RequestId};
use outrigger_types::{Direction, Flag, Hop, Mono, RetryDenied};

/// The part of a record that only the journal needs.
#[derive(Default)]
pub(crate) struct Trail {
    /// The fingerprint of the access rules, and their decision.
    pub(crate) decision: Option<(u64, Decision)>,
    pub(super) not_retried: Option<RetryDenied>,
    /// Whether the response ended in a long wait for a part of its announced length.
    pub(crate) has_stalled: bool,
    /// The delay that its route has injected.
    pub(crate) fault_delay_millis: u32,
    /// Whether the current attempt uses the mutual TLS of the mesh.
    pub(super) is_mutual: bool,
    /// Start and end of the current attempt.
    started: Mono,
    ended: Option<(Mono, AttemptResult)>,
    earlier: Vec<Attempt>,
    response_id: Option<Box<str>>,
    /// The rate limit that rejected the request, here or at the called sidecar.
    limit: Option<Box<str>>,
}

impl Trail {
    #[inline]
    pub(super) fn begin_attempt(&mut self, previous: Option<&Endpoint>, now: Mono) {
        if let Some(previous) = previous {
            self.earlier.push(self.current(previous));
        }
        (self.started, self.ended) = (now, None);
    }

    /// The first of two hedged attempts has won, and becomes the current one again.
    pub(super) fn select_earlier_attempt(&mut self, later: Option<&Endpoint>) {
        if let (Some(later), Some(first)) = (later, self.earlier.pop()) {
            self.earlier.push(self.current(later));
            self.started = first.started;
        }
    }

    pub(super) fn set_response_id(&mut self, id: &HeaderValue) {
        self.response_id = id.to_str().ok().map(Box::from);
    }

    /// Takes the name of a rate limit from the `headers` of its 429, such as `ratelimit: "shop";r=0;t=1`.
    #[cold]
    pub(crate) fn note_limit(&mut self, headers: &HeaderMap) {
        let quoted = headers.get("ratelimit").and_then(|value| value.to_str().ok()?.split('"').nth(1));
        let is_name =
            |name: &&str| name.chars().all(|one| one.is_ascii_alphanumeric() || "._-/#".contains(one));
        self.limit = quoted.filter(is_name).map(Box::from);
    }

    fn current(&self, endpoint: &Endpoint) -> Attempt {
        Attempt { endpoint: Arc::clone(&endpoint.label), started: self.started, ended: self.ended }
    }
}

impl RequestRecord {
    /// Records the result of the current attempt, while `deadline` still has its timeout.
    #[inline]
    pub(crate) fn end_attempt(
        &mut self,
        result: &Result<Box<UpstreamResponse>, ProxyError>,
        deadline: &Deadline,
    ) {
        self.trail.ended = Some(match result {
            Ok(upstream) => {
                // The endpoint's sidecar may be the first to notice that our time is over.
                let timeout =
                    if self.reported == Some(Flag::Deadline) { deadline.announced_timeout() } else { None };
                (upstream.head_received_at, timeout.map_or(Ok(self.status), |timeout| Err(timeout.reason())))
            }
            Err(error) => (clock::now(), Err(error.reason)),
        });
    }

    /// Counts the request for its service, and passes it to the journal if that wants it.
    #[inline]
    pub(super) fn write_journal(&self, failure: Option<Failure>, now: Mono) {
        // A client may end a stream at any time, and a configured response is no failure.
        let is_intended = self.flag == Flag::Direct
            || (self.flag == Flag::DownstreamClosed
                && self.head_sent_at.is_some()
                && !self.trail.has_stalled);
        let failure = failure.filter(|_| !is_intended || self.status >= 500);
        if let Some(permit) = &self.service_permit {
            let result = failure.map_or(RequestResult::Served, |failure| self.result(failure));
            // Visitors leave when they like. If they have waited for long, their endpoint has noted that.
            if failure.is_none() || result != RequestResult::Cancelled || !self.is_from_visitor() {
                permit.service().count(result);
            }
            if failure.is_none() && self.queued.total().is_some() {
                permit.service().count_work_after_wait(self.queued.subtract_from(now.since(self.started)));
            }
            if self.service.as_deref() == Some(observed::OUTSIDE) {
                self.count_by_address(result);
            }
        }
        let latency = self.head_sent_at.unwrap_or(now).since(self.started);
        let kept = if failure.is_some() {
            Some(Kept::Failed)
        } else if latency >= SLOW || self.attempts > 1 {
            Some(Kept::Delayed)
        } else {
            self.has_error_status().then_some(Kept::Refused)
        };
        if kept.is_some() || self.downstream.worker.journal.is_watched(now) {
            self.write_entry(kept, failure, latency, now);
        }
    }

    /// Counts a request that has passed through, unless it was for a host outside the mesh and the cluster.
    #[inline(never)]
    fn count_by_address(&self, result: RequestResult) {
        let (worker, Some(address)) = (&self.downstream.worker, self.original_destination()) else { return };
        let snapshot = worker.snapshot.peek();
        let text = self.endpoint.as_ref().map_or("", |endpoint| &endpoint.label);
        let peer = match self.called_service(&snapshot) {
            observed::OUTSIDE => snapshot.name_in_cluster(address, text),
            member => Some(member),
        };
        let Some(peer) = peer.filter(|peer| !peer.is_empty()) else { return };
        worker.journal.count_by_address(
            (address, peer),
            match result {
                RequestResult::Served | RequestResult::Limited => |all| &mut all.served,
                RequestResult::Failed => |all| &mut all.failed,
                RequestResult::Denied => |all| &mut all.denied,
                RequestResult::Cancelled => |all| &mut all.cancelled,
            },
        );
    }

    fn is_from_visitor(&self) -> bool {
        self.downstream.entry.as_ref().is_some_and(|entry| entry.params.ignores_hints())
    }

    fn original_destination(&self) -> Option<SocketAddr> {
        self.route.as_ref()?.original_destination()
    }

    /// Counts the tunnel that the request has become as open, until both meters are dropped.
    pub(in crate::request) fn open_tunnel(&self) -> [Meter; 2] {
        let (downstream, snapshot) = (&self.downstream, self.downstream.worker.snapshot.peek());
        let caller = downstream.caller.as_deref();
        let host = self.outside_host(&snapshot);
        let ends = Ends {
            direction: downstream.side,
            peer: match downstream.side {
                Direction::Inbound => caller.map_or("", |caller| caller.name()),
                Direction::Outbound => self.called_service(&snapshot),
            },
            host: &host,
            port: 0,
            endpoint: self.endpoint.as_ref().map_or("", |endpoint| &endpoint.label),
            is_mutual: caller.is_some() || self.trail.is_mutual,
            tunnel: Some(self.route_name()),
        };
        observed::open(&downstream.worker, ends, self.started)
    }

    /// The service of the request. One that passes through to the address of a member is for the service of that member.
    fn called_service<'a>(&'a self, snapshot: &'a MeshSnapshot) -> &'a str {
        let service = self.service.as_deref().unwrap_or_default();
        match (self.original_destination(), &snapshot.passthrough) {
            _ if self.downstream.carriage == Carriage::ToProgram => &snapshot.inbound.cluster.params.name,
            (Some(called), Some(passthrough)) if service == observed::OUTSIDE => {
                observed::called_service(passthrough.sidecars.in_front_of(called), called).0
            }
            _ => service,
        }
    }

    /// The name of the host, if the request leaves the mesh.
    fn outside_host(&self, snapshot: &MeshSnapshot) -> Cow<'_, str> {
        if self.called_service(snapshot) == observed::OUTSIDE { self.host_name() } else { Cow::Borrowed("") }
    }

    fn result(&self, failure: Failure) -> RequestResult {
        match self.reported.unwrap_or(self.flag) {
            Flag::Denied => RequestResult::Denied,
            Flag::RateLimited => RequestResult::Limited,
            Flag::DownstreamClosed => RequestResult::Cancelled,
            Flag::Unauthenticated | Flag::BadRequest | Flag::DownstreamTimeout => RequestResult::Served,
            _ if failure.hop == Hop::Client => RequestResult::Served,
            _ => RequestResult::Failed,
        }
    }

    #[cold]
    fn write_entry(&self, kept: Option<Kept>, failure: Option<Failure>, latency: Duration, now: Mono) {
        let (downstream, trail) = (&self.downstream, &self.trail);
        let (worker, caller) = (&downstream.worker, downstream.caller.as_deref());
        let snapshot = worker.snapshot.peek();
        let call = Call {
            direction: downstream.side,
            source: caller.map_or("", |caller| caller.name()),
            service: self.called_service(&snapshot),
        };
        let is_mutual = caller.is_some() || trail.is_mutual;
        let reason = |Failure { reason, .. }| (reason, if reason == "status" { self.status } else { 0 });
        let host = self.outside_host(&snapshot);
        let sample = Sample {
            call,
            route: if host.is_empty() { self.route_name() } else { &host },
            endpoint: self.endpoint.as_ref().map_or("", |endpoint| &endpoint.label),
            port: None,
            reason: failure.map(reason),
            is_denied: self.reported.unwrap_or(self.flag) == Flag::Denied,
            is_mutual,
            latency: Some(latency),
            queued: self.queued.total(),
            // What another sidecar rejects has taken no work.
            work: (self.head_received_at.is_some() && self.reported.is_none())
                .then(|| self.queued.subtract_from(latency)),
        };
        worker.journal.count(&sample, now);
        if kept.is_none() && !worker.journal.is_tapped(now) {
            return;
        }
        let rejected = self.rejected_head.as_deref();
        let rules = &snapshot.inbound.authz;
        let decision = trail.decision.filter(|(fingerprint, _)| *fingerprint == rules.fingerprint());
        let allowed_by =
            decision.map(|(_, decision)| rule_name(rules, decision).map_or(DEFAULT_RULE, |name| name));
        let is_limited = self.reported.unwrap_or(self.flag) == Flag::RateLimited;
        let rule = if is_limited { trail.limit.as_deref() } else { self.rule.as_deref().or(allowed_by) };
        let texts = Texts {
            source: call.source,
            service: call.service,
            route: self.route_name(),
            rule: rule.unwrap_or_default(),
            method: rejected.map_or(self.method.as_str(), |head| &head.method),
            host: &String::from_utf8_lossy(self.host()),
            path: rejected.map_or(self.target.path(), |head| &head.path),
            request_id: self.request_id_str(),
            response_id: trail.response_id.as_deref().unwrap_or_default(),
        };
        let last = self.endpoint.as_ref().map(|endpoint| trail.current(endpoint));
        let dequeued = self.queued.periods().last().map_or(self.started, |(_, ended)| *ended);
        let entry = Entry {
            texts: texts.pack(),
            direction: call.direction,
            is_from_visitor: self.is_from_visitor(),
            trace: self.trace,
            has_inherited_id: matches!(self.request_id, Some(RequestId::Received(_))),
            status: if self.flag == Flag::DownstreamClosed && self.head_sent_at.is_none() {
                0
            } else {
                self.status
            },
            grpc_status: self.grpc_status,
            flag: self.flag,
            failure,
            attempts: trail.earlier.iter().cloned().chain(last).collect(),
            not_retried: trail.not_retried,
            is_mutual,
            started: self.started,
            queued: self.queued.total().unwrap_or_default(),
            fault_delay_millis: trail.fault_delay_millis,
            sent: self.request_sent_at.unwrap_or(self.started).max(trail.started).max(dequeued),
            answered: self.head_sent_at.unwrap_or(now),
            ended: now,
            transfer: None,
        };
        worker.journal.write(entry, kept);
    }
}
