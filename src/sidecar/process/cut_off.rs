//! Finds the members that are out of reach, but may still run behind a broken network, and serve with the rules that they have.

use std::{collections::HashSet, io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use serde::Deserialize;
use tokio::time::timeout;

use super::machine_list;
use outrigger_membership::{AppProtocol, Facts, Health, MemberId, MemberState, MembershipView};
use outrigger_net::{DialError, dial};
use outrigger_store::{Level, Store};
use outrigger_types::{EndpointAddress, Tags};

/// What is known of such a member.
pub const REASON: &str = "it counts as dead, but may only be cut off";

/// Returns those for whose facts `is_concerned` holds, and that are not revoked: the dead ones, and the [`unseen`]. A sidecar has
/// certainly ended if it has left, if another has its name or its address, or if its machine refuses a connection to its gossip port.
/// Cancel-safe.
pub async fn members(
    view: &MembershipView,
    store: Option<&Store>,
    is_concerned: impl Fn(&Facts) -> bool,
) -> Vec<Arc<Facts>> {
    let dead = view.members.iter().filter(|one| one.state == MemberState::Dead);
    let dead = dead.filter(|one| !view.is_revoked(one) && !view.is_replaced(one));
    let mut concerned: Vec<_> = dead.filter_map(|one| Some((one.address, one.facts.clone()?))).collect();
    let unseen = unseen(view, store).await;
    let unknown = unseen.is_none().then(|| facts(UNKNOWN, "", None));
    concerned.extend(unseen.into_iter().flatten());
    concerned.retain(|(address, facts)| {
        is_concerned(facts)
            && !view
                .members
                .iter()
                .any(|one| one.state.is_live() && one.address == *address && one.facts.is_some())
    });
    let probes: Vec<_> = (0..)
        .zip(concerned)
        .map(|(number, (address, facts))| async move {
            let has_ended = number < MAX_PROBES
                && matches!(
                    dial(&EndpointAddress::Tcp(address), PROBE_TIMEOUT).await,
                    Err(DialError::Refused(error)) if error.kind() == ErrorKind::ConnectionRefused
                );
            (!has_ended).then_some(facts)
        })
        .collect();
    join_all(probes).await.into_iter().flatten().chain(unknown).collect()
}

/// The machines on the list in `store` of which gossip has not told this sidecar, as after its restart or a restore, with their
/// gossip addresses. Of their facts, only the names are true. `None` if the list cannot be read. Cancel-safe.
pub async fn unseen(view: &MembershipView, store: Option<&Store>) -> Option<Vec<(SocketAddr, Arc<Facts>)>> {
    let Some(store) = store.filter(|store| store.embedded().is_some()) else { return Some(Vec::new()) };
    let read =
        async |level| timeout(READ_TIMEOUT, machine_list::read::<Listed>(store, level)).await.ok()?.ok();
    // After a start, the replica may be empty until there is a leader.
    let listed = match read(Level::Strong).await {
        Some(listed) => listed,
        None => read(Level::Eventual).await.filter(|listed| !listed.is_empty())?,
    };
    let named = view.members.iter().filter_map(|one| Some(&*one.facts.as_ref()?.node));
    let named: HashSet<&str> = named.collect();
    let is_unseen = |(node, machine): &(String, Listed)| {
        !named.contains(node.as_str())
            && view.member(MemberId(machine.id)).is_none_or(|one| one.facts.is_none())
            && view.removed.iter().all(|one| one.id.0 != machine.id)
    };
    let unseen = listed.into_iter().filter(is_unseen);
    Some(unseen.map(|(node, one)| (one.address, facts(&node, &one.service, Some(one.address)))).collect())
}

/// The part of an entry of the list that is needed here.
#[derive(Deserialize)]
struct Listed {
    service: String,
    id: u64,
    address: SocketAddr,
}

/// With an `endpoint` if it may have an application.
fn facts(node: &str, service: &str, endpoint: Option<SocketAddr>) -> Arc<Facts> {
    Arc::new(Facts {
        node: node.into(),
        service: service.into(),
        endpoint,
        speaks: AppProtocol::Auto,
        secured: true,
        weight: 1,
        tags: Tags::default(),
        health: Health::Healthy,
        is_draining: false,
        load: 0,
        version: "".into(),
        store: None,
        keys: Vec::new(),
    })
}

/// Stands for the machines of a list that cannot be read.
const UNKNOWN: &str = "any member that the store cannot list now";
/// Longer than the election of a server that has just started.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// A round trip between continents.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Each takes a descriptor. Further members count as cut off.
const MAX_PROBES: usize = 256;
