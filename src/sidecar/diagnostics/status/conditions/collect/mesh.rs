//! Collects what the sidecar sees of the other members and of the store.

use std::{
    cmp::Reverse,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use super::Collector;
use crate::{
    diagnosis::observations::*,
    status::ports::{PortChecks, is_server},
};
use outrigger_identity::IdentitySource;
use outrigger_journal::CONNECTION_MEMORY;
use outrigger_membership::{Facts, JoinState, Member, MemberId, MemberState, Routable, Whereabouts};
use outrigger_net::Link;
use outrigger_store::{Quorum, QuorumStatus, Replicated as _, StoreStatus, core::bootstrap::StoreId};
use outrigger_trust::{Trust, core::meetings::Verdict};
use outrigger_types::kubernetes::is_of_cluster;

impl Collector<'_> {
    pub(super) fn mesh(&self) -> Mesh {
        /// As long as requests count.
        const OUTAGE_MEMORY: Duration = Duration::from_secs(20);
        let view = &*self.view;
        let troubles = &self.history.troubles;
        let own = view.own.and_then(|own| view.member(own));
        let others = || view.members.iter().filter(|member| view.own != Some(member.id));
        let live = || others().filter(|member| member.state.is_live());
        let alive = || others().filter(|member| member.state == MemberState::Alive);
        let remote =
            || alive().filter(|member| own.is_some_and(|own| own.address.ip() != member.address.ip()));
        let fellow_pods =
            if own.is_some_and(is_pod) { remote().filter(|member| is_pod(member)).count() } else { 0 };
        let is_outside = alive().next().is_none() || view.join_state == JoinState::Trying;
        let join_error = view.join_problem.as_ref().map(|text| (view.join_obstacle, text.to_string()));
        let unannounced = self.snapshot.passthrough.as_ref().and_then(|all| all.sidecars.unannounced_call());
        let unannounced = unannounced.filter(|call| self.is_within(call.at, CONNECTION_MEMORY));
        let gossips =
            |member: &Member| member.state == MemberState::Alive && !view.unanswered.contains(&member.id);
        let links = self.history.links.iter().flat_map(|link| {
            let there = live().filter(|member| Some(member.address.ip()) == link.peer);
            there.filter_map(|member| {
                // The connections to a lost machine stall, too.
                let stalled = if link.only_large || gossips(member) { link.stalled } else { 0 };
                Some((peer(member.facts.as_ref()?), Link { stalled, ..*link }))
            })
        });
        let routes = self.snapshot.built_routes().chain([&self.snapshot.inbound.route]);
        let cut_off_limits = routes.flat_map(|route| &route.traffic.limits).filter_map(|limit| {
            let share = limit.shares().filter(|shares| shares.is_cut_off())?.share();
            Some((limit.params.name.to_string(), (share.fraction * 100.0).round() as u8))
        });
        let trust = self.parts.identity.as_ref().and_then(|identity| identity.trust.as_ref());
        let Verdict { own_clock, clocks, locked_out } = trust.map(Trust::verdict).unwrap_or_default();
        Mesh {
            own_clock,
            wrong_clocks: clocks,
            locked_out,
            is_server: own.is_some_and(is_server),
            join_error: if is_outside { join_error } else { None },
            missing_key: view.stranding.as_deref().map(str::to_owned),
            is_shut_out: view.is_shut_out,
            has_lost_most: view.is_isolated,
            has_lost_only_servers: others().filter(|member| member.state == MemberState::Dead).all(is_server),
            hears_nobody: view.hears_nobody || troubles.is_cut_off,
            was_cut_off: troubles.is_cut_off
                || troubles.reconnected_at.is_some_and(|at| self.is_within(at, OUTAGE_MEMORY)),
            unanswered_probes: view.unanswered.len(),
            live: live().count(),
            live_servers: live().chain(own).filter(|member| is_server(member)).count(),
            elsewhere: remote().count() - fellow_pods,
            fellow_pods,
            can_call_others: others().any(|member| member.routable != Routable::No),
            gone_addresses: view.gone_addresses.clone(),
            unannounced_call: unannounced.map(|call| (call.caller.to_string(), call.destination.to_string())),
            closed_addresses: self.closed_addresses(),
            original: view.original,
            copies: view
                .copies
                .iter()
                .map(|address| (*address, None))
                .chain(self.with_same_certificate())
                .collect(),
            blocked_in: self.blocked(PortChecks::incoming, own),
            blocked_out: self.blocked(PortChecks::outgoing, None),
            links: links.collect(),
            absent: self.running.absent_machines.to_vec(),
            unheard: self.running.unheard_machines.to_vec(),
            cut_off_limits: cut_off_limits.collect(),
        }
    }

    fn closed_addresses(&self) -> Vec<(IpAddr, String, String)> {
        /// Longer than a restart.
        const AWAY_FOR: Duration = Duration::from_secs(30);
        let Some(known) = self.snapshot.passthrough.as_ref().map(|all| &all.sidecars) else {
            return Vec::new();
        };
        let mut found = Vec::new();
        for holding in self.view.addresses.iter().filter(|one| one.hold.is_closed()) {
            let Whereabouts::Away(Reverse(since)) = holding.whereabouts else { continue };
            let is_present = |ip: IpAddr| {
                let mut here = self.view.addresses.iter().filter(|one| one.whereabouts == Whereabouts::Here);
                here.any(|one| one.addresses().any(|other| other == ip))
            };
            let is_called = |ip: &IpAddr| {
                let mut calls = known.at(*ip).iter().filter_map(|sidecar| sidecar.live.called_at());
                calls.any(|at| at.since(since) >= AWAY_FOR && self.is_within(at, CONNECTION_MEMORY))
                    && !is_present(*ip)
            };
            let Facts { node, service, .. } = &*holding.facts;
            found.extend(
                holding.addresses().find(is_called).map(|ip| (ip, node.to_string(), service.to_string())),
            );
        }
        found
    }

    fn with_same_certificate(&self) -> Vec<(SocketAddr, Option<String>)> {
        // Only the built-in authority gives each machine a certificate of its own.
        let source = self.running.bundle.identity.as_ref().map(|identity| &identity.source);
        let Some(IdentitySource::Builtin(_)) = source else { return Vec::new() };
        let members = self.view.same_certificate.iter().filter_map(|id| self.view.member(*id));
        members
            .filter_map(|member| Some((member.address, Some(member.facts.as_ref()?.node.to_string()))))
            .collect()
    }

    /// `receiver` has the port, or else the other member.
    fn blocked(
        &self,
        list: fn(&PortChecks) -> Vec<(MemberId, Port)>,
        receiver: Option<&Arc<Member>>,
    ) -> Vec<BlockedPort> {
        let blocked = self.ports.into_iter().flat_map(list).filter_map(|(id, port)| {
            let other = self.view.member(id)?;
            Some(BlockedPort {
                peer: peer(other.facts.as_ref()?),
                port,
                name: port.name_at(receiver.unwrap_or(other))?,
            })
        });
        blocked.collect()
    }

    pub(super) fn store(&self, status: Option<&StoreStatus>) -> Option<Store> {
        let store = self.parts.store.as_ref()?;
        let (checked, age) =
            self.history.store_contact.unwrap_or((self.parts.state.started_mono, Duration::ZERO));
        let silence = store.progress().since_contact.unwrap_or(self.now.since(checked) + age);
        let kept = self.running.memory.differences().map(|(key, _)| key.to_owned());
        let mut seen = Store {
            is_external: store.embedded().is_none(),
            external_error: store.external_failure().map(|errors| errors.to_string()),
            silent_seconds: silence.as_secs(),
            kept_entries: kept.take(super::MAX_ITEMS).collect(),
            has_lost_writes: self.running.memory.knows_of_loss(),
            ..Store::default()
        };
        if let Some(usage) = store.quorum().and_then(Quorum::status) {
            let usage = usage.borrow();
            let QuorumStatus { bytes, removed_bytes, max_bytes, .. } = *usage;
            seen.keyspaces = Keyspaces { percent: usage.percent_full(), bytes, removed_bytes, max_bytes };
        }
        let Some((status, embedded)) = status.zip(store.embedded()) else { return Some(seen) };
        let services = embedded.server_services();
        seen.voters = status.voters.iter().map(|voter| voter.node.clone()).collect();
        let mut stores = Vec::<(u64, Vec<&str>)>::new();
        for member in self.view.members.iter().filter(|member| member.state.is_live()) {
            let Some(facts) = &member.facts else { continue };
            if member.state == MemberState::Alive {
                seen.live_voters.extend(seen.voters.iter().find(|voter| **voter == *facts.node).cloned());
            }
            let Some(id) = facts.store.and_then(|role| role.founded) else { continue };
            // Any member can claim a store, so a client with another one reports that by itself.
            if self.view.own == Some(member.id) || (member.is_identified && services.admits_node(member.id.0))
            {
                match stores.iter_mut().find(|(known, _)| StoreId(*known).is_same_store(StoreId(id))) {
                    Some((_, nodes)) => nodes.push(&facts.node),
                    None => stores.push((id, vec![&facts.node])),
                }
            }
        }
        if stores.len() > 1 {
            seen.stores.extend(
                stores.into_iter().map(|(id, nodes)| (id, nodes.into_iter().map(str::to_owned).collect())),
            );
        }
        let own = &self.running.bundle.directory.local.name;
        let machine =
            self.parts.identity.as_ref().and_then(|identity| identity.mesh.material().leaf.info.machine);
        Some(Store {
            has_quorum: status.has_quorum,
            failure: status.failure.clone(),
            disk: status.away.as_ref().map(|away| (away.trouble, away.why.to_string())),
            obstacle: status.obstacle.clone(),
            is_unlisted: services.is_unlisted(own, machine),
            warnings: status.warnings.clone(),
            ..seen
        })
    }
}

fn peer(facts: &Facts) -> Peer {
    Peer { node: facts.node.to_string(), service: facts.service.to_string() }
}

fn is_pod(member: &Arc<Member>) -> bool {
    member.facts.as_ref().is_some_and(|facts| is_of_cluster(&facts.service))
}
