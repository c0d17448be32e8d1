//! Says why a step of a canary or rollout gets too few requests, if the state of its sidecars explains that.

use super::progress::Progress;
use outrigger_membership::{Facts, Health, MemberState, MembershipView};

impl Progress {
    /// Adds the cause to the reason of a step that has fewer than `min_requests`. `has_change` selects the members that should
    /// get them.
    pub(super) fn explain_idle(
        &mut self,
        min_requests: u64,
        view: &MembershipView,
        has_change: impl Fn(&Facts) -> bool,
    ) {
        let Some(waits) = self.waits.as_mut().filter(|_| self.new.requests < min_requests) else { return };
        let members = view.members.iter().filter(|member| !view.is_replaced(member));
        let causes = members.filter_map(|member| {
            cause(member.state, member.facts.as_deref().filter(|facts| has_change(facts))?)
        });
        causes.take(MAX_NAMED).for_each(|cause| waits.extend(["; ", &cause]));
    }
}

/// Why callers avoid a member.
fn cause(state: MemberState, facts: &Facts) -> Option<String> {
    let what = match state {
        MemberState::Left => "has shut down",
        MemberState::Dead => "is dead",
        MemberState::Alive | MemberState::Suspect if facts.is_draining => "is draining",
        MemberState::Alive | MemberState::Suspect if facts.health == Health::Unhealthy => "is unhealthy",
        MemberState::Alive | MemberState::Suspect => return None,
    };
    Some(format!("{} {what}", facts.node))
}

/// The reason is one line of a table.
const MAX_NAMED: usize = 3;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        audience::tests::facts,
        core::step_analysis::{Decision, VersionTallies},
    };
    use outrigger_membership::{Member, MemberId, Routable};
    use outrigger_types::Mono;

    fn member(state: MemberState, facts: Facts) -> Arc<Member> {
        Arc::new(Member {
            id: MemberId(1),
            generation: 1,
            incarnation: 0,
            address: ([127, 0, 0, 1], 7946).into(),
            state,
            since: Mono::ZERO,
            is_identified: true,
            is_confirmed: true,
            routable: Routable::No,
            facts: Some(Arc::new(facts)),
            accusers: Vec::new(),
            round_trip: None,
        })
    }

    #[test]
    fn a_step_without_requests_names_its_sidecars_that_callers_avoid() {
        let members = vec![
            member(MemberState::Alive, Facts { is_draining: true, ..facts("pay", "ring") }),
            member(MemberState::Alive, Facts { is_draining: true, ..facts("web", "other") }),
            member(MemberState::Alive, facts("shop", "ring")),
            member(MemberState::Left, facts("cart", "ring")),
        ];
        let view = MembershipView { members, ..MembershipView::default() };
        for (min_requests, expected) in [(30, "waits; pay-1 is draining; cart-1 has shut down"), (0, "waits")]
        {
            let mut progress = Progress::new(VersionTallies::default(), &Decision::Wait("waits".to_owned()));
            progress.explain_idle(min_requests, &view, |facts| facts.tags.zone() == Some("ring"));
            assert_eq!(progress.waits.as_deref(), Some(expected));
        }
    }
}
