//! Decides which disposable members are absent, and which are gone for good. Reads and writes nothing.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use outrigger_identity::ca::Holder;
use outrigger_membership::core::tuning::FORGET_AFTER;
use outrigger_types::Mono;

/// Since when this process has missed each disposable member.
#[derive(Default)]
pub(super) struct Departures(BTreeMap<Holder, Mono>);

/// The result of a check.
#[derive(Default)]
pub(super) struct Missed {
    /// A rotation does not wait for these.
    pub(super) absent: BTreeSet<Holder>,
    /// These are to be forgotten.
    pub(super) gone: BTreeSet<Holder>,
}

impl Departures {
    /// Compares the `recorded` members with those that gossip `knows`, each with whether it is live.
    pub(super) fn check(
        &mut self,
        recorded: &BTreeSet<Holder>,
        knows: &[(Holder, bool)],
        now: Mono,
    ) -> Missed {
        let with_state = |wanted: bool| -> BTreeSet<&Holder> {
            knows.iter().filter(|(_, is_live)| *is_live == wanted).map(|(holder, _)| holder).collect()
        };
        let (live, ended) = (with_state(true), with_state(false));
        let (mut before, mut missed) = (std::mem::take(&mut self.0), Missed::default());
        for holder in recorded.iter().filter(|holder| !live.contains(holder)) {
            let since = before.remove(holder).unwrap_or(now);
            self.0.insert(holder.clone(), since);
            if ended.contains(holder) || now.since(since) >= ARRIVAL {
                missed.absent.insert(holder.clone());
            }
            if now.since(since) >= FORGET_AFTER {
                missed.gone.insert(holder.clone());
            }
        }
        missed
    }
}

/// Until gossip knows a member that has just joined, or a server that has just started knows all.
const ARRIVAL: Duration = Duration::from_secs(20);

#[cfg(test)]
mod tests {
    use super::*;

    /// How many are absent and gone, after checks at these seconds in which gossip knows the only member as live, as ended, or not.
    fn after(checks: &[(u64, Option<bool>)]) -> (usize, usize) {
        let (holder, mut departures) = (Holder::Named("web".into(), "web-1".into()), Departures::default());
        let mut missed = Missed::default();
        for (second, is_live) in checks {
            let knows = Vec::from_iter(is_live.map(|is_live| (holder.clone(), is_live)));
            missed = departures.check(
                &[holder.clone()].into(),
                &knows,
                Mono::ZERO.after(Duration::from_secs(*second)),
            );
        }
        (missed.absent.len(), missed.gone.len())
    }

    #[test]
    fn a_member_that_has_ended_is_absent_at_once_and_gone_after_five_minutes() {
        assert_eq!(after(&[(0, Some(true)), (1, Some(false))]), (1, 0));
        assert_eq!(after(&[(0, Some(true)), (1, Some(false)), (300, None)]), (1, 0));
        assert_eq!(after(&[(0, Some(true)), (1, Some(false)), (301, None)]), (1, 1));
    }

    #[test]
    fn the_time_counts_from_the_start_of_the_server_and_from_each_return() {
        assert_eq!(after(&[(9000, None), (9019, None)]), (0, 0));
        assert_eq!(after(&[(9000, None), (9020, None)]), (1, 0));
        assert_eq!(after(&[(0, Some(false)), (290, Some(true)), (291, Some(false)), (500, None)]), (1, 0));
        assert_eq!(after(&[(0, Some(false)), (900, None), (901, Some(true))]), (0, 0));
    }
}
