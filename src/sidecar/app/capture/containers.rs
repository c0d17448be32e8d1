//! The addresses to which the containers of this machine must not send plaintext. The firewall stops them without asking the sidecar,
//! so an address that a member only claims is checked after a call was stopped there.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use outrigger_membership::{Hold, Holding};
use outrigger_process::state::ProcessState;
use outrigger_proxy::sidecar_tunnel;
use outrigger_rt::clock;
use outrigger_snapshot::{AnnouncedPorts, Sidecars, SnapshotCell};
use outrigger_telemetry::metrics::Registry;
use outrigger_types::PORTS_TAG;

/// For how long after a stopped call its address is checked, and how often. The member is met first, and then its claim is tested.
const CHECKED_SECONDS: u64 = 60;
const INTERVAL: Duration = Duration::from_secs(1);

/// The addresses of the strict members that say which of their ports take plaintext, with those ports. As for the calls of the machine
/// itself, an address counts until it is refuted.
pub(super) fn closed_addresses(holdings: &[Arc<Holding>], known: &Sidecars) -> BTreeMap<IpAddr, Vec<u16>> {
    let proved = holdings.iter().filter(|holding| holding.hold == Hold::Proved);
    let proved: BTreeSet<IpAddr> = proved.map(|holding| holding.address.ip()).collect();
    let mut closed = BTreeMap::<IpAddr, Vec<u16>>::new();
    for holding in holdings.iter().filter(|holding| holding.hold != Hold::Refuted) {
        let Some(exempt) = exempt_ports(holding) else { continue };
        let is_unrefuted = |ip: &IpAddr| {
            known.announcing(*ip).is_none()
                || known.at(*ip).iter().any(|one| one.service == holding.facts.service)
        };
        // A claim neither closes nor opens a port of the member that has proved the address.
        let main =
            Some(holding.address.ip()).filter(|ip| holding.hold == Hold::Proved || !proved.contains(ip));
        let further = holding.further_addresses().filter(|ip| !proved.contains(ip)).filter(is_unrefuted);
        for ip in further.chain(main) {
            closed.entry(ip.to_canonical()).or_default().extend(&exempt);
        }
    }
    closed
}

/// Checks the addresses at which calls were stopped, so that a false claim does not cut containers off from a host outside the mesh.
pub(super) async fn check_stopped(state: Arc<ProcessState>, cell: SnapshotCell, registry: Arc<Registry>) {
    loop {
        let capture = state.running().capture;
        if capture
            .container_stopped_at
            .is_some_and(|at| at.abs_diff(clock::wall_ms() / 1000) < CHECKED_SECONDS)
        {
            for ip in capture.stopped_addresses {
                let snapshot = cell.load();
                let Some(known) = &snapshot.passthrough else { break };
                sidecar_tunnel::check_address(&known.sidecars, ip, &registry).await;
            }
        }
        clock::next_tick(INTERVAL).await;
    }
}

fn exempt_ports(holding: &Holding) -> Option<Vec<u16>> {
    let announced = holding.facts.tags.get(PORTS_TAG).filter(|_| holding.is_kept())?;
    Some(AnnouncedPorts::parse(announced)?.unguarded?.into_iter().chain(holding.facts.open_ports()).collect())
}
