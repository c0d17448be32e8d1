//! Tells the store which services and machines may run servers. The record of trust says so, which a member cannot imitate.

use std::{collections::BTreeMap, path::Path, time::Duration};

use outrigger_authority::ServerList;
use outrigger_membership::MemberId;
use outrigger_process::Members;
use outrigger_rt::clock;
use outrigger_store::{ServerMachines, ServerServices};
use outrigger_trust::{Trust, core::record::StoreServers};

/// Follows the list for one sidecar.
pub struct ServerListFollower {
    services: ServerServices,
    trust: Trust,
    members: Members,
    /// Members that say that they are servers although the list does not allow it, and whether that is logged.
    refused: BTreeMap<MemberId, bool>,
}

impl ServerListFollower {
    /// Gives `services` the list on disk. Call it before the store hears of other members.
    pub fn open(
        services: ServerServices,
        identity: &crate::identity::Identity,
        members: Members,
    ) -> Option<Self> {
        if !identity.is_builtin {
            return None;
        }
        let trust = identity.trust.clone()?;
        services.set_list(recorded(&trust).or_else(|| identity.server_list.clone()));
        services.set_machines(recorded_machines(&trust));
        Some(Self { services, trust, members, refused: BTreeMap::new() })
    }

    /// Never returns.
    pub async fn run(mut self) {
        let mut changes = self.trust.changes();
        // It may have changed since it was read.
        changes.mark_changed();
        loop {
            tokio::select! {
                Ok(()) = changes.changed() => {
                    if let Some(list) = recorded(&self.trust) {
                        self.services.set_list(Some(list));
                    }
                    self.services.set_machines(recorded_machines(&self.trust));
                }
                () = clock::next_tick(CHECK_INTERVAL) => self.log_refusals(),
            }
        }
    }

    /// Logs a refusal when it is found for the second time: the list may just have been behind.
    fn log_refusals(&mut self) {
        let view = self.members.borrow().clone();
        self.refused.retain(|id, _| view.member(*id).is_some());
        let others = view.members.iter().filter(|member| view.own != Some(member.id));
        for member in others.filter(|member| member.is_identified && member.state.is_live()) {
            let Some(facts) = &member.facts else { continue };
            if facts.store.is_none_or(|role| !role.is_server) || self.services.admits_node(member.id.0) {
                continue;
            }
            let was_found = self.refused.contains_key(&member.id);
            if self.refused.insert(member.id, was_found) == Some(false) {
                tracing::warn!(
                    node = %facts.node,
                    service = %facts.service,
                    "member is not taken for a server of the store, because it has not joined as one: set its \
                     `store.mode` to `client`, or let it join with `outrigger invite --server`"
                );
            }
        }
    }
}

/// Reads the list in `directory`. Blocks.
pub(crate) fn stored_list(directory: &Path) -> Option<ServerList> {
    ServerList::read(directory).unwrap_or_else(|error| {
        tracing::warn!(
            directory = %directory.display(),
            %error,
            "cannot read the list of the servers' services; waiting for that of the certificate authority"
        );
        Some(ServerList::default())
    })
}

fn recorded(trust: &Trust) -> Option<ServerList> {
    trust.held().record().server_services().cloned().map(ServerList)
}

fn recorded_machines(trust: &Trust) -> Option<ServerMachines> {
    let StoreServers { machines, accounts } = trust.held().record().permitted_store_servers()?;
    Some(ServerMachines { machines, accounts })
}

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
