//! Decides which hosts below `mesh` exist, from the snapshot, and whether their addresses may be given out.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use tokio::time::sleep;

use super::{addresses::AddressBook, message::Answer};
use outrigger_rt::clock;
use outrigger_snapshot::{MESH_DOMAIN, MeshSnapshot, MissingServices, SnapshotCell};
use outrigger_types::Mono;

/// The names of the services.
pub(crate) struct Zone {
    cell: SnapshotCell,
    book: AddressBook,
    missing: Arc<MissingServices>,
    /// The port of the DNS server.
    port: u16,
    /// Until when the last successful probe counts, in nanoseconds.
    redirected_until: AtomicU64,
    is_failure_logged: AtomicBool,
}

impl Zone {
    /// `port` is that of the DNS server.
    pub(crate) fn new(
        cell: SnapshotCell,
        book: AddressBook,
        missing: Arc<MissingServices>,
        port: u16,
    ) -> Self {
        Self {
            cell,
            book,
            missing,
            port,
            redirected_until: AtomicU64::new(0),
            is_failure_logged: AtomicBool::new(false),
        }
    }

    /// What `host` means. Takes a few seconds at most.
    pub(crate) async fn find(&self, host: String) -> Answer {
        loop {
            let (snapshot, uptime) = (self.cell.load(), clock::now().since(Mono::ZERO));
            let awaits_members =
                snapshot.passthrough.as_ref().is_some_and(|known| known.sidecars.is_discovering);
            // A restart, or the loss of all other members, says nothing about a service that has existed.
            let is_remembered = (awaits_members || uptime < START_TIME) && self.book.find(&host).is_some();
            if is_remembered || exists(&snapshot, &host) {
                break;
            }
            if !awaits_members || uptime >= MEMBERS_TIMEOUT {
                // With the search domain `mesh`, clients also ask for names that were never meant to be services.
                if let Some(name) = host.strip_suffix(MESH_DOMAIN)
                    && self.book.find(&host).is_some()
                {
                    self.missing.count_call(name, snapshot.has_routes_for_name(name), clock::now());
                }
                return if is_parent(&snapshot, &host) { Answer::Parent } else { Answer::Unknown };
            }
            sleep(POLL_INTERVAL).await;
        }
        if !self.is_redirected().await {
            return Answer::Unavailable;
        }
        self.book.assign(&host).await.map_or(Answer::Unavailable, Answer::Address)
    }

    /// Whether the firewall redirects virtual addresses. If not, a client of `db.mesh` would reach a database on this machine.
    async fn is_redirected(&self) -> bool {
        if clock::now().as_nanos() < self.redirected_until.load(Relaxed) {
            return true;
        }
        let is_redirected = outrigger_net::redirects_virtual_addresses(self.port).await == Some(true);
        if is_redirected {
            self.redirected_until.store(clock::now().after(PROBE_INTERVAL).as_nanos(), Relaxed);
        }
        if !self.is_failure_logged.swap(!is_redirected, Relaxed) && !is_redirected {
            tracing::warn!(
                "names of the mesh do not resolve, because their addresses are not redirected to the sidecar: run \
                 `outrigger iptables apply` with the configuration of this sidecar"
            );
        }
        is_redirected
    }
}

/// Whether `host` names a service, or has routes.
fn exists(snapshot: &MeshSnapshot, host: &str) -> bool {
    let Some((names, name)) = snapshot.names.as_ref().zip(host.strip_suffix(MESH_DOMAIN)) else {
        return false;
    };
    names.services.contains_key(name)
        || names.tcp_services.contains_key(name)
        || snapshot.kubernetes.as_ref().is_some_and(|services| services.has_ports(name))
        || snapshot.table.has_host(host)
}

/// Whether `host` is like `prod.mesh` for the service `api.prod`.
fn is_parent(snapshot: &MeshSnapshot, host: &str) -> bool {
    let Some((names, name)) = snapshot.names.as_ref().zip(host.strip_suffix(MESH_DOMAIN)) else {
        return false;
    };
    let mut all = names.services.keys().chain(names.tcp_services.keys());
    // The name of a port of a Kubernetes Service ends with its number.
    all.any(|service| {
        is_below(service, name) || service.rsplit_once('_').is_some_and(|(rest, _)| is_below(rest, name))
    })
}

fn is_below(service: &str, name: &str) -> bool {
    service.strip_suffix(name).is_some_and(|rest| rest.ends_with('.'))
}

/// Maximum wait after the start for the other members. Resolvers wait 5 s.
const MEMBERS_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// After this time, even a large mesh has proved all its services to a new process.
const START_TIME: Duration = Duration::from_secs(60);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
