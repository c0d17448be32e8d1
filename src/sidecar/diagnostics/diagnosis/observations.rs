//! What a sidecar has seen, as one value that can be sent and saved. It has no secret and no single request. Texts of errors are
//! only quoted; whatever a decision needs has a type.

/// Declares structs in which every field may be left out, so that other releases and short tests can be read.
macro_rules! observed {
    ($($(#[$doc:meta])* struct $name:ident { $($(#[$field_doc:meta])* $field:ident: $type:ty,)* })*) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        #[cfg_attr(test, serde(deny_unknown_fields))]
        pub(crate) struct $name { $($(#[$field_doc])* pub(crate) $field: $type,)* }
    )*};
}

mod calls;

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

pub(crate) use self::calls::*;
use outrigger_api::{
    mesh::MemberStatus,
    sidecar::{Condition, ConnectionCounts},
};
use outrigger_identity::Expiring;
use outrigger_journal::RejectedClient;
use outrigger_membership::JoinObstacle;
use outrigger_net::{Link, capture::report::Fault};
use outrigger_process::{changes::Change, state::AbsentMachine};
use outrigger_store::{DiskProblem, Warnings};
use outrigger_trust::core::meetings::{LockedOut, WrongClock};

/// Seconds since 1970, by the clock of the observer.
pub(crate) type Time = u64;

observed! {
    /// The observations of all members, as one of them has collected them.
    struct Survey {
        asker: String,
        members: Vec<Observations>,
        silent: Vec<Silent>,
    }

    /// A member without an answer.
    struct Silent {
        node: String,
        service: String,
        address: Option<String>,
        is_server: bool,
        is_disposable: bool,
        cause: Silence,
        error: String,
        /// When gossip began to miss it.
        since: Option<Time>,
    }

    /// The observations of one sidecar.
    struct Observations {
        at: Time,
        member: MemberStatus,
        /// Where members call it.
        address: Option<String>,
        process: Process,
        /// `None` without an inbound listener.
        application: Option<Application>,
        certificates: Certificates,
        mesh: Mesh,
        store: Option<Store>,
        /// Only on a server that expects backups.
        backups: Option<Backups>,
        calls: Vec<Call>,
        failures: Vec<Failures>,
        connections: Vec<ConnectionCounts>,
        denied_callers: Vec<DeniedCaller>,
        rejected_clients: Vec<RejectedClient>,
        /// Those of their addresses that are members'.
        rejected_members: Vec<String>,
        hosts: Option<Hosts>,
        /// Newest first.
        changes: Vec<Change>,
        /// The conditions of the last check: name, subject, and when each began.
        held: Vec<(String, String, Time)>,
        /// The keys of the rejected entries that have a setting of a later release. The asker fills this in.
        unreadable_entries: Vec<String>,
        /// What a sidecar of another release has found by itself.
        reported: Vec<Condition>,
    }

    /// An error, with what it is about.
    struct Error {
        subject: String,
        text: String,
        since: Option<Time>,
    }

    struct Process {
        started: Time,
        is_pod: bool,
        inbound_port: Option<u16>,
        outbound_port: Option<u16>,
        /// What it waits for before it is ready.
        awaited: Option<String>,
        awaits_application: bool,
        awaits_rules: bool,
        drained_since: Option<Time>,
        is_stopping: bool,
        is_overloaded: bool,
        lacks_descriptors: bool,
        has_full_listener: bool,
        capture_gap: Option<CaptureGap>,
        /// What test connections have found wrong.
        capture_faults: Vec<Fault>,
        /// A rule of the firewall that a list of hosts defeats, or would defeat.
        missed_rule: Option<outrigger_net::capture::MissedRule>,
        /// The port of an application that listens, and does not answer the connections for members.
        silent_application: Option<u16>,
        /// The entries in the kernel's table of connections, and their limit.
        tracked_connections: Option<(u64, u64)>,
        container_stopped_at: Option<Time>,
        /// Where other machines can call the application past the sidecar.
        exposed_at: Option<SocketAddr>,
        disks: Vec<Disk>,
        unsaved_files: Vec<Error>,
        refused_configuration: Option<Error>,
        pending_restart: Vec<String>,
        /// What a restart would cut, if another program has replaced the one that runs.
        restart_due: Option<String>,
        rejected_entries: Vec<Error>,
        /// Shared entries that are in use, but could not be written today.
        faulty_entries: Vec<Error>,
        /// The number of its shared entries, and the revision of the newest.
        entries: (usize, u64),
        kubernetes_errors: Vec<String>,
        pods_outside: Vec<String>,
        crowded_servers: Option<String>,
        /// A Service whose ClusterIP the node replaces before the sidecar sees it.
        bypassed_service: Option<String>,
        span_export: Option<Error>,
    }

    struct Disk {
        directory: String,
        free: u64,
        size: u64,
        has_only_logs: bool,
    }

    struct Certificates {
        /// Start and end of the sidecar's own.
        validity: Option<(Time, Time)>,
        invalid: Option<String>,
        is_revoked: bool,
        is_untrusted: bool,
        /// Whether no server renews it.
        lacks_authority: bool,
        /// Whether the servers answer, and refuse that.
        is_refused: bool,
        /// On a server: for how many seconds after its end a certificate is renewed.
        renew_after_expiry: Option<u64>,
        has_exposed_root: bool,
        renewal: Option<Error>,
        /// Everything else that expires.
        others: Vec<Expiry>,
        unusable_files: Vec<Error>,
        /// Issuers of JWTs whose keys cannot be read, without and with older keys.
        missing_token_keys: Vec<Error>,
        stale_token_keys: Vec<Error>,
    }

    struct Expiry {
        /// `None` from release 0.5.
        kind: Option<Expiring>,
        /// The key of the configuration that names it; `None` for those of the mesh.
        key: Option<String>,
        /// That of a certificate, the ID of an invitation, or the name of a machine.
        subject: String,
        /// Of an invitation or a machine.
        service: String,
        role: String,
        is_root: bool,
        warn_from: Time,
        ends: Time,
        /// The uses that are left and all uses, if they run out.
        uses: Option<(u32, u32)>,
    }

    struct Mesh {
        is_server: bool,
        /// Why it is outside its mesh.
        join_error: Option<(JoinObstacle, String)>,
        /// Why it lacks the gossip key.
        missing_key: Option<String>,
        /// Whether the members turn it away as revoked.
        is_shut_out: bool,
        has_lost_most: bool,
        has_lost_only_servers: bool,
        hears_nobody: bool,
        /// Whether it was without a network during some of the recent requests.
        was_cut_off: bool,
        unanswered_probes: usize,
        /// Other members that are alive or suspected, and the servers among them.
        live: usize,
        live_servers: usize,
        /// Members that are alive at other addresses: on other machines, and in pods that may share this one.
        elsewhere: usize,
        fellow_pods: usize,
        can_call_others: bool,
        gone_addresses: Vec<IpAddr>,
        /// A caller, and the address of this machine that it has called in plaintext.
        unannounced_call: Option<(String, String)>,
        /// Called addresses of strict members that are away, each with that member's node and service.
        closed_addresses: Vec<(IpAddr, String, String)>,
        /// The member of which this is a copy.
        original: Option<SocketAddr>,
        /// Copies of this member. Those that have only its certificate have a name.
        copies: Vec<(SocketAddr, Option<String>)>,
        blocked_in: Vec<BlockedPort>,
        blocked_out: Vec<BlockedPort>,
        /// Links to live members on which TCP has lost segments.
        links: Vec<(Peer, Link)>,
        absent: Vec<AbsentMachine>,
        /// Machines that this server has not heard from since its start, until they count as absent.
        unheard: Vec<AbsentMachine>,
        own_clock: Option<WrongClock>,
        wrong_clocks: Vec<WrongClock>,
        locked_out: Vec<LockedOut>,
        /// Shared rate limits that miss half of their instances, each with the share of this one in percent.
        cut_off_limits: Vec<(String, u8)>,
    }

    struct Peer {
        node: String,
        service: String,
    }

    struct BlockedPort {
        /// The member at the other end.
        peer: Peer,
        port: Port,
        /// Such as `UDP 7946`.
        name: String,
    }

    struct Store {
        is_external: bool,
        external_error: Option<String>,
        /// Since the last contact with a quorum, or since the start.
        silent_seconds: u64,
        /// Only a replica knows.
        has_quorum: Option<bool>,
        voters: Vec<String>,
        /// Those that gossip has as alive.
        live_voters: Vec<String>,
        failure: Option<String>,
        disk: Option<(DiskProblem, String)>,
        /// Why it starts no store.
        obstacle: Option<String>,
        /// Whether the certificate authority does not list its service among those of servers.
        is_unlisted: bool,
        /// The stores that members use, by ID; empty if all use the same.
        stores: Vec<(u64, Vec<String>)>,
        /// The keys of the shared entries in which this sidecar does not follow the store.
        kept_entries: Vec<String>,
        /// Whether the store has lost writes without a restore, and no operator has reviewed that yet.
        has_lost_writes: bool,
        warnings: Warnings,
        keyspaces: Keyspaces,
    }

    /// What the history says about the backups of the mesh.
    struct Backups {
        interval_seconds: u64,
        saved: Option<Time>,
        restored: Option<Time>,
        /// Of the last attempt.
        failure: Option<Error>,
    }

    struct Keyspaces {
        percent: usize,
        bytes: usize,
        removed_bytes: usize,
        max_bytes: usize,
    }
}

/// Why a member gives no answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Silence {
    #[default]
    Unreachable,
    Dead,
    /// It is stopping, or its release cannot answer.
    Expected,
    Revoked,
    Expired,
    BadCertificate,
}

/// What capture lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum CaptureGap {
    AllRules,
    /// The calls of a program in the pod that has the sidecar's user.
    SameUser,
    /// The addresses of some members.
    Members,
    /// The hosts outside the mesh, although there is a list of allowed ones.
    Hosts,
    /// The rules that let the machine's own firewall see where the calls to those hosts go.
    Destinations,
    /// A rule of the machine's own firewall for the outbound listener at this port. Only from release 0.5.
    OutboundRule(u16),
    Capability,
    SourceRules,
    /// The filter of the interface with this index.
    Interface(u32),
    Gate,
}

/// What a port is for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Port {
    GossipUdp,
    GossipTcp,
    #[default]
    Requests,
    Store,
    Authority,
}

impl Port {
    /// Whether requests to the member depend on it.
    pub(crate) fn carries_calls(self) -> bool {
        matches!(self, Self::GossipUdp | Self::GossipTcp | Self::Requests)
    }
}

impl Expiry {
    pub(crate) fn kind(&self) -> Expiring {
        self.kind.unwrap_or(if self.is_root { Expiring::Root } else { Expiring::Certificate })
    }
}

impl Observations {
    /// The seconds since `time`.
    pub(crate) fn age(&self, time: Time) -> u64 {
        self.at.saturating_sub(time)
    }
}
