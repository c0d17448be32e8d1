//! Detects the problems with the membership, the network and the store.

use crate::diagnosis::{
    catalogue::{Concern::*, Kind::*, Severity},
    finding::{Fact, Findings},
    observations::{Observations, Port, Store},
};
use outrigger_store::DiskProblem;

pub(super) fn detect(found: &mut Findings<'_>) {
    membership(found);
    meetings(found);
    network(found);
    if let Some(seen) = &found.seen.store {
        store(found, seen);
    }
}

fn membership(found: &mut Findings<'_>) {
    let seen = found.seen;
    let mesh = &seen.mesh;
    if let Some(reason) = &mesh.missing_key {
        let has_quorum = seen.store.as_ref().is_some_and(|store| store.has_quorum == Some(true));
        found.add(MeshNotJoined, Fact::MissingKey(reason)).concerns = match mesh.can_call_others {
            // A restored server works with all that have its older key.
            _ if has_quorum => &[],
            true => &[Inbound, Shared],
            false => &[Outbound, Inbound, Shared],
        };
    } else if let Some((obstacle, text)) = &mesh.join_error {
        found.add(MeshNotJoined, Fact::JoinError(*obstacle, text));
    }
    if is_cut_off(seen) {
        let has_store = seen.store.as_ref().is_some_and(|store| store.silent_seconds < CUT_OFF_SECONDS);
        let finding = found.add(MeshCutOff, Fact::None);
        if mesh.hears_nobody {
            finding.concerns = &[Inbound, Outbound];
        } else if mesh.elsewhere > 0 || (has_store && mesh.fellow_pods > 0) {
            // One machine with many sidecars may have failed.
            finding.concerns = &[];
        }
    } else if mesh.was_cut_off {
        found.add(MeshCutOff, Fact::Reconnected).severity = Severity::Hidden;
    }
    if let Some(original) = mesh.original {
        found.add(MemberIsCopy, Fact::Original(original));
    }
    for (address, node) in &mesh.copies {
        let fact = node.as_deref().map_or(Fact::None, Fact::SameCertificate);
        found.add(MemberCopied, fact).subject(&address.to_string());
    }
    for machine in &mesh.absent {
        let finding = found.add(MemberAbsent, Fact::Absent(machine)).subject(&machine.node);
        finding.about(&machine.node, &machine.service).since = Some(machine.since);
    }
    for (name, percent) in &mesh.cut_off_limits {
        found.add(RateLimitCutOff, Fact::LimitShare(*percent)).subject(name);
    }
}

/// A member reports only what concerns it: its own clock, and those of the servers.
fn meetings(found: &mut Findings<'_>) {
    let seen = found.seen;
    let is_authority = seen.certificates.renew_after_expiry.is_some();
    if let Some(clock) = &seen.mesh.own_clock {
        found.add(ClockWrong, Fact::Clock(clock));
    }
    for clock in seen.mesh.wrong_clocks.iter().filter(|clock| is_authority || clock.is_server) {
        found.add(ClockWrong, Fact::Clock(clock)).subject(&clock.node).about(&clock.node, &clock.service);
    }
    for machine in seen.mesh.locked_out.iter().filter(|_| is_authority) {
        let finding = found.add(MemberLockedOut, Fact::LockedOut(machine));
        finding.subject(&machine.node).about(&machine.node, &machine.service);
    }
}

/// A sidecar that hears nobody is slow to declare members dead. The silence of the store shows that more than UDP is affected.
fn is_cut_off(seen: &Observations) -> bool {
    let mesh = &seen.mesh;
    let is_silent = |store: &Store| !store.is_external && store.silent_seconds >= CUT_OFF_SECONDS;
    let hears_nothing = mesh.hears_nobody && seen.store.as_ref().is_some_and(is_silent);
    mesh.has_lost_most || (hears_nothing && mesh.unanswered_probes > 1 && mesh.live > 0)
}

fn network(found: &mut Findings<'_>) {
    let mesh = &found.seen.mesh;
    for address in &mesh.gone_addresses {
        found.add(AddressGone, Fact::None).subject(&address.to_string());
    }
    for (address, node, service) in &mesh.closed_addresses {
        found.add(AddressClosed, Fact::None).subject(&address.to_string()).about(node, service);
    }
    if let Some((caller, address)) = &mesh.unannounced_call {
        found.add(AddressUnannounced, Fact::Unannounced(caller, address));
    }
    for blocked in &mesh.blocked_in {
        let finding = found.add(PortBlockedIn, Fact::Port(blocked)).subject(&blocked.name);
        if !blocked.port.carries_calls() {
            finding.concerns = &[];
        }
    }
    for blocked in &mesh.blocked_out {
        let finding = found.add(PortBlockedOut, Fact::Port(blocked)).subject(&blocked.name);
        finding.about(&blocked.peer.node, &blocked.peer.service);
        // Whether this sidecar calls that member at all shows in the conditions of its service.
        if !matches!(blocked.port, Port::GossipUdp | Port::GossipTcp) {
            finding.concerns = &[];
        }
    }
    for (peer, link) in &mesh.links {
        // A busy link loses a percent or two.
        let loses_many = link.resent >= 10 && link.resent >= link.sent / 10;
        let (fact, severity) = match link.stalled {
            _ if loses_many => (Fact::Link(link), Severity::Warning),
            1.. if link.only_large => (Fact::Link(link), Severity::Warning),
            // A member whose own large packets are lost cannot report that.
            1.. => (Fact::Stalled(link.stalled), Severity::Hidden),
            0 => continue,
        };
        found.add(LinkLossy, fact).subject(&peer.node).about(&peer.node, &peer.service).severity = severity;
    }
}

fn store<'a>(found: &mut Findings<'a>, store: &'a Store) {
    let seen = found.seen;
    let last_contact = Some(seen.at.saturating_sub(store.silent_seconds));
    let patience = match is_cut_off(seen) && !store.is_external {
        false => UNREACHABLE_SECONDS,
        true if seen.mesh.live_servers > 0 => CUT_OFF_SECONDS,
        true => 0,
    };
    if store.has_quorum == Some(false) {
        let most_run = store.live_voters.len() * 2 > store.voters.len();
        let fact = if most_run { Fact::VotersRunning(store) } else { Fact::VotersLost(store) };
        found.add(StoreNoQuorum, fact).since = last_contact;
    } else if store.has_quorum.is_none() && store.silent_seconds >= patience {
        let fact = store.external_error.as_deref().map_or(Fact::None, Fact::ExternalStore);
        found.add(StoreUnreachable, fact).since = last_contact;
    }
    found.add_quote(StoreStopped, store.failure.as_deref());
    found.add_quote(StoreNotStarted, store.obstacle.as_deref());
    if let Some((problem, text)) = &store.disk {
        let kind = match problem {
            DiskProblem::Joining | DiskProblem::Lost if store.is_unlisted => StoreNotStarted,
            DiskProblem::Joining | DiskProblem::Lost | DiskProblem::Damaged | DiskProblem::Replaced => {
                StoreLogLost
            }
            DiskProblem::RolledBack => StoreRolledBack,
            DiskProblem::Full => StoreDiskFull,
            DiskProblem::OtherRelease => StoreOtherRelease,
            DiskProblem::InUse | DiskProblem::Unusable => StoreDiskUnusable,
        };
        found.add(kind, if kind == StoreNotStarted { Fact::Unlisted } else { Fact::Quote(text) });
    }
    found.add_if(StoreWritesLost, store.has_lost_writes);
    found.add_names(SharedKept, &store.kept_entries);
    if store.stores.len() > 1 {
        found.add(StoreSplit, Fact::Stores(store));
    }
    if store.warnings.voters.is_some() {
        found.add(StoreFewVoters, Fact::FewVoters(store));
    }
    for quota in &store.warnings.quotas {
        let kind = if quota.is_full() { StoreQuotaFull } else { StoreQuotaLow };
        found.add(kind, Fact::Quota(quota)).subject(&quota.name);
    }
    if store.keyspaces.percent >= 80 {
        let kind = if store.keyspaces.percent >= 99 { KeyspacesFull } else { KeyspacesLow };
        found.add(kind, Fact::Keyspaces(&store.keyspaces));
    }
}

/// How long no server of the store may respond. An election is shorter.
const UNREACHABLE_SECONDS: u64 = 15;
/// The same if most members were lost. A sidecar asks a server every two seconds.
const CUT_OFF_SECONDS: u64 = 5;
