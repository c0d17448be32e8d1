//! The called sidecar's side of one request: declines it if its condition does not hold, and gets it a slot of the application
//! (ADR 0085, 0086).

use std::rc::Rc;

use bytes::Bytes;
use http::StatusCode;
use http_body::Body as _;

use crate::{
    context::{
        Downstream,
        slots::{Holder, caller_id, service_id},
    },
    message::{deadline::Deadline, error::ProxyError, hints, interim::InterimSink},
    request::{
        client_request::ClientRequest,
        record::{RequestRecord, attempt_outcome},
        respond::{rejection::Rejection, reply::Reason},
        send::AttemptResult,
        waiting,
    },
    upstream::attempt::UpstreamRequest,
};
use outrigger_policy::{
    classify::Outcome,
    queue::{Condition, Declined},
    retry::Failure,
    usual::RequestKind,
};
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, InboundApp};
use outrigger_types::{Direction, Flag, Priority};

/// Checks the condition that the sidecar of the caller has sent, and takes a slot if that cannot wait.
///
/// # Errors
/// The reply that declines the request. The request then counts nowhere: it will come again, here or elsewhere.
#[inline]
pub(super) fn check(application: &InboundApp, request: &mut ClientRequest) -> Result<(), Box<Rejection>> {
    let Some(condition) = request.info.hints.condition.filter(|_| request.record.downstream.caller.is_some())
    else {
        return Ok(());
    };
    request.body.promise_go_ahead(&request.record.downstream.state, request.head.version);
    admit(application, condition, request).map_err(|declined| decline(declined, &mut request.record))
}

#[inline]
fn admit(
    application: &InboundApp,
    condition: Condition,
    request: &mut ClientRequest,
) -> Result<(), Declined> {
    let ClientRequest { head, body, record, .. } = request;
    let (now, slots) = (record.started, application.cluster.live.slots());
    let service = || service_id(record.downstream.caller.as_deref());
    if matches!(condition, Condition::Fit | Condition::Idle(_)) && application.declines(service, now) {
        return Err(Declined::Unfit);
    }
    if let Condition::Idle(level) = condition {
        let kind = || {
            attempt_outcome::kind_of(head, body.size_hint(), record.grpc).unwrap_or(RequestKind::CONNECTION)
        };
        let busy_for = application.busy_for(kind, now);
        if busy_for >= level.work() {
            return Err(Declined::Busy(busy_for));
        }
    }
    let Some(slots) = slots.filter(|_| condition != Condition::Wait) else { return Ok(()) };
    let granted =
        if let Condition::Granted(ticket) = condition { slots.claim(ticket, service(), now) } else { None };
    let slot = granted.or_else(|| slots.try_take(service(), now)).ok_or(Declined::Full)?;
    record.admitted.fixed_slot = Some(Rc::new(slot));
    Ok(())
}

#[cold]
fn decline(declined: Declined, record: &mut RequestRecord) -> Box<Rejection> {
    record.mute();
    let reason =
        Reason::new(StatusCode::SERVICE_UNAVAILABLE, Flag::Overload, "http_request_denied", "declined");
    Rejection::unrouted(reason).with_field(hints::QUEUE.clone(), declined.encode()).with_body(Bytes::new())
}

/// Gives `outgoing` the slot that the request has, or a free one. Returns false if `cluster` has a limit, and none is free.
#[inline]
pub(crate) fn try_take(
    cluster: &Cluster,
    record: &mut RequestRecord,
    outgoing: &mut UpstreamRequest,
) -> bool {
    let Some(slots) = cluster.live.slots() else { return true };
    if record.admitted.fixed_slot.is_none() {
        let service = service_id(record.downstream.caller.as_deref());
        let Some(slot) = slots.try_take(service, clock::now()) else { return false };
        record.admitted.fixed_slot = Some(Rc::new(slot));
    }
    hand_over(record, outgoing);
    true
}

/// Lets the connection to the application keep the slot, and watches whether the client stalls.
#[inline]
fn hand_over(record: &RequestRecord, outgoing: &mut UpstreamRequest) {
    outgoing.slot.clone_from(&record.admitted.fixed_slot);
    record.downstream.worker.sweeper.holders.add(Holder {
        slot: outgoing.slot.as_ref().map(Rc::downgrade).unwrap_or_default(),
        upload: record.upload.clone().filter(|_| !record.grpc),
        connection: Rc::clone(&record.downstream.state),
        stream: if let InterimSink::Http2(stream) = &outgoing.interims {
            Some(Rc::clone(stream))
        } else {
            None
        },
    });
}

/// Records whether the application has served a request of the client on `downstream`. One that refuses connections loses
/// none, and a timeout or a broken upload may be due to the client.
#[inline]
pub(crate) fn note_result(application: &Cluster, result: &AttemptResult, downstream: &Downstream) {
    let outcome = match result {
        _ if downstream.side == Direction::Outbound => None,
        Ok(upstream) => upstream.outcome,
        Err(error) => error.outcome().filter(|_| error.failure == Failure::NoResponseByte),
    };
    match outcome {
        Some(Outcome::Success) => application.live.forget_failures(),
        Some(Outcome::ServerError | Outcome::GatewayError | Outcome::LocalOrigin) => {
            application.live.note_failure(service_id(downstream.caller.as_deref()), clock::now());
        }
        Some(_) | None => {}
    }
}

/// Waits for a slot.
///
/// # Errors
/// If the queue rejects the request, or its time is up.
pub(crate) async fn wait(
    cluster: &Cluster,
    outgoing: &mut UpstreamRequest,
    deadline: &mut Deadline,
    record: &mut RequestRecord,
) -> Result<(), ProxyError> {
    let Some(slots) = cluster.live.slots() else { return Ok(()) };
    let caller = caller_id(record.downstream.caller.as_deref(), record.client.ip);
    // A machine whose probes fail is restarted.
    let priority = if record.downstream.only_probes { Priority::Critical } else { outgoing.priority };
    let rules = record.downstream.worker.snapshot.peek().access_fingerprint();
    let slot = waiting::wait(cluster, deadline, record, slots.wait(caller, priority)).await?;
    if let Some(permit) = &record.permit
        && record.downstream.worker.snapshot.peek().access_fingerprint() != rules
    {
        permit.expire();
    }
    record.admitted.fixed_slot = Some(Rc::new(slot.map_err(ProxyError::queue_refused)?));
    hand_over(record, outgoing);
    Ok(())
}
