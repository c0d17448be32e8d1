//! Detects that a service needs more instances, from the requests that wait for it at this sidecar.

use crate::diagnosis::{
    catalogue::{Concern, Kind::InstancesNeeded, Severity},
    finding::{Fact, Findings, Shortage},
    observations::*,
};

impl Failures {
    /// Whether the queue of this sidecar has rejected them.
    pub(crate) fn is_from_queue(&self) -> bool {
        matches!(&*self.reason, "queue_overload" | "queue_full" | "queue_timeout")
    }
}

impl Queue {
    /// Whether requests keep joining it, and wait longer than they work. `slack` divides the limits.
    fn is_lasting(&self, slack: u64) -> bool {
        let is_long = self.wait_millis.saturating_mul(slack) >= self.work_millis.max(MIN_WAIT_MILLIS);
        self.seconds >= MIN_SECONDS && (is_long || self.ended == 0)
    }

    /// Whether requests spend more time in it than at an instance.
    pub(crate) fn delays(&self) -> bool {
        self.wait_millis >= self.work_millis.max(MIN_WAIT_MILLIS) || self.ended == 0
    }
}

/// The clients that wait at this instance.
pub(super) fn at_application<'a>(found: &mut Findings<'a>, own: &'a Application) {
    let service = &found.seen.member.service;
    if let Some(shortage) = shortage(found.seen, service, &own.traffic, |group| group.is_inbound) {
        found.add(InstancesNeeded, Fact::Shortage(shortage)).subject(service).concerns = &[Concern::Inbound];
    }
}

/// The requests of the application that wait for a slot of `call`.
pub(super) fn for_slots<'a>(found: &mut Findings<'a>, call: &'a Call) {
    let is_of_call = |group: &Failures| !group.is_inbound && group.peer == call.service;
    if let Some(shortage) = shortage(found.seen, &call.service, &call.traffic, is_of_call) {
        found.add(InstancesNeeded, Fact::Shortage(shortage)).service = &call.service;
    }
}

/// The requests that wait for a first instance of `call`. Returns whether there are any, or have just been.
pub(super) fn for_first_instance<'a>(found: &mut Findings<'a>, call: &'a Call) -> bool {
    let Some(queue) = call.traffic.queue else { return false };
    let has_failed = harmed(&call.traffic.requests) > 0;
    if queue.waiting == 0 && !has_failed {
        return false;
    }
    let finding =
        found.add(InstancesNeeded, Fact::Shortage(Shortage { queue, rejected: 0, has_instance: false }));
    finding.service = &call.service;
    if call.traffic.requests.failed > 0 {
        finding.severity = Severity::Error;
    }
    true
}

fn shortage(
    seen: &Observations,
    service: &str,
    traffic: &Traffic,
    selects: impl Fn(&Failures) -> bool,
) -> Option<Shortage> {
    let groups = seen.failures.iter().filter(|group| selects(group) && group.is_from_queue());
    let rejected = groups.map(|group| group.count).fold(0, u32::saturating_add);
    let queue = traffic.queue.unwrap_or_default();
    // It ends only below half of the limits, so that it does not come and go with the window.
    let has_held = seen.held.iter().any(|held| held.0 == InstancesNeeded.entry().name && held.1 == service);
    let holds = queue.is_lasting(1 + u64::from(has_held)) || rejected >= Trouble::MIN_REQUESTS;
    holds.then_some(Shortage { queue, rejected, has_instance: true })
}

/// A shorter queue is a burst.
const MIN_SECONDS: u64 = 15;
/// Nobody would start an instance for less, however short the jobs are.
const MIN_WAIT_MILLIS: u64 = 100;
