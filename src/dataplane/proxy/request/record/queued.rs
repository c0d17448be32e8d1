//! The times in which one request has waited at this sidecar for a slot or a first instance.

use std::time::Duration;

use outrigger_types::Mono;

/// The waits of a request, in their order. Allocates at the first one.
#[derive(Debug, Default)]
pub(super) struct Queued(Vec<(Mono, Mono)>);

impl Queued {
    /// A wait that touches the last one extends it, so that no time counts twice.
    pub(super) fn add(&mut self, began: Mono, ended: Mono) {
        match self.0.last_mut() {
            Some((_, last)) if began <= *last => *last = ended.max(*last),
            _ => self.0.push((began, ended.max(began))),
        }
    }

    /// Start and end of each wait.
    pub(super) fn periods(&self) -> &[(Mono, Mono)] {
        &self.0
    }

    /// The time of all waits; `None` if there was none.
    #[inline]
    pub(super) fn total(&self) -> Option<Duration> {
        (!self.0.is_empty()).then(|| self.sum())
    }

    /// What is left of `duration`, which includes the waits, without them.
    #[inline]
    pub(super) fn subtract_from(&self, duration: Duration) -> Duration {
        self.total().map_or(duration, |total| duration.saturating_sub(total))
    }

    #[cold]
    fn sum(&self) -> Duration {
        self.0.iter().map(|(began, ended)| ended.since(*began)).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_add_up_and_an_overlap_counts_once() {
        let at = |seconds| Mono::ZERO.after(Duration::from_secs(seconds));
        let mut queued = Queued::default();
        assert_eq!(queued.total(), None);
        for (began, ended) in [(1, 3), (2, 4), (7, 8)] {
            queued.add(at(began), at(ended));
        }
        assert_eq!(queued.periods(), [(at(1), at(4)), (at(7), at(8))]);
        assert_eq!(queued.subtract_from(Duration::from_secs(10)), Duration::from_secs(6));
    }
}
