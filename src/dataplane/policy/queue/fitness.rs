//! Whether an instance expects to fail the next request of a caller. Its sidecar sees the requests of all callers, so a caller
//! with few requests need not lose them to find out.

use std::time::Duration;

use outrigger_types::Mono;

/// The failures of an application since its last success. A success replaces it with a new one.
#[derive(Debug, Default)]
pub struct Fitness {
    /// Calling services with their failures.
    failures: Vec<(u64, u32)>,
    first_at: Mono,
    last_at: Mono,
    /// For each of those services, and for all others: until then none of its requests tests the application.
    rests_until: [Mono; MAX_SERVICES + 1],
}

impl Fitness {
    /// The application has failed a request of `service`.
    pub fn note_failure(&mut self, service: u64, now: Mono) {
        if self.failures.is_empty() || now.since(self.last_at) >= MEMORY {
            *self = Self { first_at: now, ..Self::default() };
        }
        self.last_at = now;
        if self.place(service) == MAX_SERVICES && self.failures.len() < MAX_SERVICES {
            self.failures.push((service, 0));
            self.rest(MAX_SERVICES, now);
        }
        let place = self.place(service);
        if let Some((_, count)) = self.failures.get_mut(place) {
            *count = count.saturating_add(1);
        }
        self.rest(place, now);
    }

    /// Whether a request of `service` should go elsewhere.
    pub fn expects_failure(&self, service: u64, now: Mono) -> bool {
        self.is_evident(service, now) && now < self.rests_until[self.place(service)]
    }

    /// Like [`Self::expects_failure`], for a request that is sent if this is false. After a rest, one is let through as a test.
    pub fn declines(&mut self, service: u64, now: Mono) -> bool {
        let declines = self.expects_failure(service, now);
        if !declines && self.is_evident(service, now) {
            self.rest(self.place(service), now);
        }
        declines
    }

    /// The failures of one other service never suffice: its requests may be their cause.
    fn is_evident(&self, service: u64, now: Mono) -> bool {
        match self.failures[..] {
            _ if now.since(self.last_at) >= MEMORY => false,
            [] => false,
            [(only, count)] => only == service && count >= 2,
            [..] => true,
        }
    }

    fn place(&self, service: u64) -> usize {
        self.failures.iter().position(|(known, _)| *known == service).unwrap_or(MAX_SERVICES)
    }

    fn rest(&mut self, place: usize, now: Mono) {
        let rest = (2 * self.last_at.since(self.first_at)).clamp(MIN_REST, MAX_REST);
        self.rests_until[place] = now.after(rest);
    }
}

/// A rest takes twice as long as the application has been failing, within these limits.
const MIN_REST: Duration = Duration::from_secs(1);
const MAX_REST: Duration = Duration::from_secs(60);
/// Failures that are further apart have nothing to do with each other.
const MEMORY: Duration = Duration::from_secs(300);
/// Two would be evidence enough.
const MAX_SERVICES: usize = 2;

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Mono {
        Mono::ZERO.after(Duration::from_secs(1000 + seconds))
    }

    #[test]
    fn the_failures_of_one_caller_turn_no_other_away() {
        let mut fitness = Fitness::default();
        (0..100).for_each(|_| fitness.note_failure(1, at(0)));
        assert!(fitness.declines(1, at(0)) && !fitness.declines(2, at(0)));
        fitness.note_failure(2, at(0));
        assert!(fitness.declines(2, at(0)) && fitness.declines(3, at(0)));
    }

    #[test]
    fn a_caller_with_few_requests_loses_few() {
        let mut fitness = Fitness::default();
        let mut fails = |second: &u64| {
            let is_sent = !fitness.declines(1, at(*second));
            is_sent.then(|| fitness.note_failure(1, at(*second))).is_some()
        };
        let lost: Vec<u64> = (0..250).step_by(15).filter(&mut fails).collect();
        assert_eq!(lost, [0, 15, 45, 105, 165, 225]);
    }

    #[test]
    fn one_request_tests_the_application_after_a_rest() {
        let mut fitness = Fitness::default();
        (0..2).for_each(|_| fitness.note_failure(1, at(0)));
        assert_eq!([0, 1, 1].map(|second| fitness.declines(1, at(second))), [true, false, true]);
    }
}
