//! Other members of the mesh: those that can be asked, and the names that shared configuration may refer to.

use std::sync::Arc;

use outrigger_config::KnownServices;
use outrigger_membership::{Facts, Health, Member, MemberState, MembershipView};
use outrigger_snapshot::{EndpointSource, MeshSnapshot};
use outrigger_types::Tags;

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

/// Tags of the instances of `service` that can take requests: its endpoints if the file of this sidecar says where they
/// are, or else its members.
pub fn instances(snapshot: &MeshSnapshot, view: &MembershipView, service: &str) -> Vec<Tags> {
    let cluster = snapshot.clusters.iter().find(|cluster| *cluster.params.name == *service);
    if let Some(cluster) = cluster.filter(|cluster| cluster.params.source != EndpointSource::Mesh) {
        let available = cluster.endpoints.iter().filter(|one| one.is_usable() && one.live.is_reachable());
        return available.map(|endpoint| endpoint.tags.clone()).collect();
    }
    let alive = view.members.iter().filter(|member| member.state == MemberState::Alive);
    let serving = alive.filter_map(|member| member.facts.as_deref()).filter(|facts| {
        *facts.service == *service
            && facts.endpoint.is_some()
            && !facts.is_draining
            && facts.health != Health::Unhealthy
    });
    serving.map(|facts| facts.tags.clone()).collect()
}

/// All other reachable sidecars. Includes suspected members: they may only be slow, and would
/// apply a change without having voted.
pub(super) fn other_sidecars(view: &MembershipView) -> Vec<(Arc<Member>, Arc<Facts>)> {
    let others = view.members.iter().filter(|one| view.own != Some(one.id) && is_present(one));
    others.filter_map(|one| Some((Arc::clone(one), Arc::clone(one.facts.as_ref()?)))).collect()
}

fn is_present(member: &Member) -> bool {
    matches!(member.state, MemberState::Alive | MemberState::Suspect)
}
