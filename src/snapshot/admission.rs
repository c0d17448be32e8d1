//! One attempt in flight to an endpoint: the resources it holds, and how its outcome is recorded.

use std::{sync::Arc, time::Duration};

use super::Endpoint;
use crate::{
    policy::{
        breaker::Ticket,
        classify::{Outcome, Sample},
    },
    types::{Circuit, Mono},
};

/// An attempt in flight to an endpoint. It is settled once, when its outcome is known (from the response head, from the
/// end of the response, or from a failure), and counts as in flight until it is dropped. An attempt that is dropped
/// unsettled was cancelled and changes no statistics.
#[derive(Debug)]
pub struct Admission {
    endpoint: Arc<Endpoint>,
    /// Returned to the circuit breaker with the outcome, or without one after a cancellation.
    ticket: Option<Ticket>,
    began: Mono,
    settled: bool,
    /// Time to the response head, if the outcome is only known at the end of the response.
    answered: Option<Duration>,
}

impl Admission {
    pub(super) fn new(endpoint: Arc<Endpoint>, ticket: Option<Ticket>, now: Mono) -> Self {
        endpoint.cluster.note_attempt();
        endpoint.live.begin();
        Self { endpoint, ticket, began: now, settled: false, answered: None }
    }

    /// The endpoint of this attempt.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// Records the head of a response whose end decides the outcome. A circuit that is not closed does not wait for the
    /// end.
    pub fn answered(&mut self, now: Mono) {
        let is_awaited = self.ticket.as_ref().is_some_and(Ticket::is_probe);
        if self.settled || is_awaited || self.endpoint.circuit(now) != Circuit::Closed {
            return self.settle(Outcome::Success, None, now);
        }
        let latency = now.since(self.began);
        self.endpoint.live.hear(&Sample { outcome: Outcome::Success, latency, retry_after: None }, now);
        self.answered = Some(latency);
    }

    /// Records the outcome with the policies of the endpoint. Only the first call counts.
    pub fn settle(&mut self, outcome: Outcome, retry_after: Option<Duration>, now: Mono) {
        if std::mem::replace(&mut self.settled, true) {
            return;
        }
        let endpoint = &*self.endpoint;
        let latency = self.answered.unwrap_or_else(|| now.since(self.began));
        let sample = Sample { outcome, latency, retry_after };
        if self.answered.is_some() && outcome == Outcome::Success {
            endpoint.live.count_outcome(outcome, &endpoint.safeguards.consecutive);
        } else {
            endpoint.live.learn(&sample, &endpoint.safeguards.consecutive, now);
        }
        let (Some(params), Some(ticket)) = (&endpoint.safeguards.breaker, self.ticket.take()) else { return };
        if let Some(transition) = endpoint
            .live
            .breaker()
            .settle(ticket, &sample, params, now, || endpoint.cluster.may_open_circuit())
        {
            endpoint.note(transition, now);
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        if let Some(ticket) = self.ticket.take() {
            self.endpoint.live.breaker().cancel(ticket);
        }
        if !self.settled {
            self.endpoint.cluster.cancel();
        }
        self.endpoint.live.end();
    }
}
