//! Other members of the mesh: those that can be asked, and the names that shared configuration may refer to.

use std::sync::Arc;

use outrigger_config::KnownServices;
use outrigger_membership::{Facts, Member, MemberState, MembershipView};

/// Returns no names without a mesh.
pub fn known_services(view: Option<&MembershipView>) -> KnownServices {
    let mut services = KnownServices::default();
    let Some(view) = view else { return services };
    let (mut others, mut without_facts) = (0, 0);
    for member in &view.members {
        let present = is_present(member);
        others += usize::from(present && view.own != Some(member.id));
        match &member.facts {
            Some(facts) if present => {
                services.present.entry(facts.service.clone()).or_default().push(facts.tags.clone());
            }
            Some(facts) => drop(services.gone.insert(facts.service.clone())),
            None => without_facts += usize::from(present),
        }
    }
    services.gone.retain(|service| !services.present.contains_key(service));
    services.is_complete = others > 0 && without_facts == 0 && !view.is_isolated;
    services
}

/// Member IDs and facts of all other reachable sidecars. Includes suspected members: they may only be slow, and would
/// apply a change without having voted.
pub(super) fn other_sidecars(view: &MembershipView) -> Vec<(u64, Arc<Facts>)> {
    let others = view.members.iter().filter(|one| view.own != Some(one.id) && is_present(one));
    others.filter_map(|one| Some((one.id.0, Arc::clone(one.facts.as_ref()?)))).collect()
}

fn is_present(member: &Member) -> bool {
    matches!(member.state, MemberState::Alive | MemberState::Suspect)
}
