//! Finds the machines that a server adds to the record of trust as servers of the store (ADR 0103).
//!
//! Release 0.6 let every instance of a server's service keep a replica, also without the key of the authority. The first list that
//! is signed ends that, so it must have each machine that is a server at that time, also one that is down.

use std::{collections::BTreeSet, sync::Arc};

use crate::replica::with_authority;
use outrigger_identity::ca::{Authority, Leaf, MachineId, NodeName};
use outrigger_rt::clock;
use outrigger_store::{EmbeddedStore, OtherServer};
use outrigger_trust::core::record::Record;

/// Returns the machines of the other servers; `None` if `record` has no list yet, and one of them is unknown. Call it after a
/// read of the store.
pub(super) async fn present_machines(
    store: &EmbeddedStore,
    authority: &Arc<Authority>,
    record: &Record,
) -> Option<BTreeSet<MachineId>> {
    let mut machines = BTreeSet::new();
    for OtherServer { name, machine } in store.other_servers()? {
        let runs_authority = || record.servers.values().any(|server| server.node == name);
        if let Some(machine) = machine {
            machines.insert(machine);
        } else if record.store_servers.is_none() && !runs_authority() {
            machines.insert(holder_of(&name, authority).await?);
        }
    }
    Some(machines)
}

/// The machine that has the latest certificate for `name`.
async fn holder_of(name: &str, authority: &Arc<Authority>) -> Option<MachineId> {
    let name: NodeName = name.parse().ok()?;
    let holders = with_authority(authority, move |authority| authority.holders(&name, clock::wall())).await;
    holders.ok()?.iter().find_map(Leaf::machine)
}
