//! Finds the members that count as dead, but may still run behind a broken network, and serve with the rules that they have.

use std::{io::ErrorKind, sync::Arc, time::Duration};

use futures_util::future::join_all;

use outrigger_membership::{Facts, Member, MemberState, MembershipView};
use outrigger_net::{DialError, dial};
use outrigger_types::EndpointAddress;

/// What is known of such a member.
pub const REASON: &str = "it counts as dead, but may only be cut off";

/// Returns those for whose facts `is_concerned` holds, and that are not revoked. A sidecar has certainly ended if it has left, if another has its name
/// or its address, or if its machine refuses a connection to its gossip port. Cancel-safe.
pub async fn members(view: &MembershipView, is_concerned: impl Fn(&Facts) -> bool) -> Vec<Arc<Facts>> {
    let has_successor = |dead: &Member| {
        view.is_replaced(dead)
            || view.members.iter().any(|one| one.state.is_live() && one.address == dead.address)
    };
    let dead = view
        .members
        .iter()
        .filter(|one| one.state == MemberState::Dead && !view.is_revoked(one) && !has_successor(one));
    let concerned =
        dead.filter_map(|one| Some((one.address, one.facts.clone().filter(|facts| is_concerned(facts))?)));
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
    join_all(probes).await.into_iter().flatten().collect()
}

/// A round trip between continents.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// Each takes a descriptor. Further members count as cut off.
const MAX_PROBES: usize = 256;
