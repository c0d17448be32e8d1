//! What a request was allowed for, so that it can be checked again when the access rules change. Requests, streams and
//! tunnels in progress are aborted if they are denied then.

use std::{cell::Cell, rc::Rc, sync::Arc};

use http::{HeaderMap, HeaderValue, Method, Uri, request::Parts};

use crate::{
    context::{Carriage, Downstream, authz_state::AccessSubject},
    message::headers::RequestInfo,
    request::record::field_copy::FieldCopy,
};
use outrigger_identity::jwt::Verified;
use outrigger_policy::authz::{Decision, Policy, Request};
use outrigger_telemetry::metrics::AuthzMetrics;

/// What an inbound request was authorized with.
pub(crate) struct AuthorizedRequest {
    generation: Cell<u32>,
    method: Method,
    target: Uri,
    host: HeaderValue,
    upgrade: Option<HeaderValue>,
    headers: FieldCopy,
    /// The fields before they were cleaned, if a rule may need them.
    pub(crate) sent: Option<Box<HeaderMap>>,
    verified: Option<Arc<Verified>>,
}

impl AuthorizedRequest {
    pub(crate) fn new(
        downstream: &Downstream,
        head: &Parts,
        info: &RequestInfo,
        sent: Option<Box<HeaderMap>>,
        verified: Option<Arc<Verified>>,
    ) -> Self {
        Self {
            generation: Cell::new(downstream.worker.policy_changes.generation.get()),
            method: head.method.clone(),
            target: head.uri.clone(),
            host: info.authority.clone(),
            upgrade: info.upgrade.as_ref().map(|upgrade| upgrade.protocol.clone()),
            headers: FieldCopy::new(&head.headers),
            sent,
            verified,
        }
    }

    /// Makes the next [`Self::is_forbidden`] read the rules, without the grace period of a request that is running.
    pub(crate) fn expire(&self) {
        self.generation.set(self.generation.get().wrapping_sub(1));
    }

    /// Whether the request is denied by the current rules. Costs one comparison unless the rules have changed.
    pub(crate) fn is_forbidden(&self, downstream: &Downstream) -> bool {
        let current = downstream.worker.policy_changes.generation.get();
        self.generation.replace(current) != current && !self.is_allowed(downstream)
    }

    fn is_allowed(&self, downstream: &Downstream) -> bool {
        let snapshot = downstream.worker.snapshot.load();
        let policy = &snapshot.inbound.authz;
        if policy.allows_all() {
            return true;
        }
        let headers = self.headers.to_headers();
        let request = Request {
            source: downstream.caller_id(),
            port: downstream.port(&snapshot.inbound),
            method: &self.method,
            path: self.target.path(),
            headers: Some(&headers),
            host: &self.host,
            upgrade: self.upgrade.as_ref(),
            claims: self.verified.as_deref().map(|verified| &*verified.claims),
        };
        let subject = AccessSubject::InFlight { method: request.method, path: request.path };
        enforce(downstream, policy, decide(downstream, policy, &request, self.sent.as_deref()), subject)
    }
}

/// Completes when the tunnel that `permit` was given for is denied.
pub(crate) async fn wait_until_denied(downstream: &Downstream, permit: Option<&AuthorizedRequest>) {
    let Some(permit) = permit else { return std::future::pending().await };
    loop {
        let changed = downstream.worker.policy_changes.changed.notified();
        if permit.is_forbidden(downstream) {
            return;
        }
        changed.await;
    }
}

/// Applies the rules to a request on this connection. `sent` is as in [`Policy::decide_as_sent`].
#[inline]
pub(crate) fn decide(
    downstream: &Downstream,
    policy: &Policy,
    request: &Request<'_>,
    sent: Option<&HeaderMap>,
) -> Decision {
    match downstream.carriage {
        // The application may take any line of the request for a command.
        Carriage::ToBytes => policy.decide_connection(request.source, request.port),
        Carriage::Listener | Carriage::AsSent | Carriage::ToProgram => policy.decide_as_sent(request, sent),
    }
}

/// Counts and logs a decision. Returns whether the request may continue, which it also does in audit mode.
pub(crate) fn enforce(
    downstream: &Downstream,
    policy: &Policy,
    decision: Decision,
    subject: AccessSubject<'_>,
) -> bool {
    let (metrics, has_identity) = (metrics(downstream, policy), downstream.caller.is_some());
    downstream.worker.authz.enforce(policy, decision, metrics, has_identity, subject)
}

/// Returns the counters for the caller on this connection.
pub(crate) fn metrics<'d>(downstream: &'d Downstream, policy: &Policy) -> &'d Rc<AuthzMetrics> {
    downstream
        .decisions
        .metrics
        .get_or_init(|| downstream.worker.authz.metrics_for(downstream.caller_id(), policy))
}
