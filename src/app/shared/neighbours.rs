//! Other members of the mesh: those that can be asked, and the names that shared configuration may refer to.

use std::sync::Arc;

use crate::{
    config::KnownServices,
    membership::{Facts, Member, MemberState, MembershipView},
};

/// Returns no names without a mesh.
pub(crate) fn neighbours(view: Option<&MembershipView>) -> KnownServices {
    let mut around = KnownServices::default();
    let Some(view) = view else { return around };
    let (mut others, mut silent) = (0, 0);
    for member in &view.members {
        let is_there = is_present(member);
        others += usize::from(is_there && view.own != Some(member.id));
        match &member.facts {
            Some(facts) if is_there => {
                around.present.entry(facts.service.clone()).or_default().push(facts.tags.clone());
            }
            Some(facts) => drop(around.gone.insert(facts.service.clone())),
            None => silent += usize::from(is_there),
        }
    }
    around.gone.retain(|service| !around.present.contains_key(service));
    around.is_complete = others > 0 && silent == 0 && !view.is_isolated;
    around
}

/// Member IDs and facts of all other reachable sidecars. Includes suspected members: they may only be slow, and would
/// apply a change without having voted.
pub(super) fn others(view: &MembershipView) -> Vec<(u64, Arc<Facts>)> {
    let others = view.members.iter().filter(|one| view.own != Some(one.id) && is_present(one));
    others.filter_map(|one| Some((one.id.0, Arc::clone(one.facts.as_ref()?)))).collect()
}

fn is_present(member: &Member) -> bool {
    matches!(member.state, MemberState::Alive | MemberState::Suspect)
}
