//! Tells `outrigger iptables watch` which destinations to capture, and finds out whether it has done so (ADR 0014).

mod containers;
mod gate;

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use tokio::sync::watch;

use outrigger_directory::Publisher;
use outrigger_membership::MembershipView;
use outrigger_net::{
    self as net,
    capture::{self, Applied, REQUEST_FILE, Request, Scope},
};
use outrigger_process::state::{CaptureState, Process, ProcessState};
use outrigger_rt::{Phase, clock, run_blocking, unsaved};
use outrigger_snapshot::{SnapshotCell, listeners::CaptureScope};
use outrigger_types::Mono;

/// How long an address stays after its member has given it up. A floating address has no member for a moment.
const KEPT_SECONDS: u64 = 60;
/// The same for an address from before the start, whose member may be down: as long as the mesh remembers such a member.
const KEPT_SECONDS_AT_START: u64 = 24 * 60 * 60;
/// The pause between two rounds.
const PAUSE: Duration = Duration::from_millis(20);
/// The pause while nothing changes.
const ROUTINE: Duration = Duration::from_secs(1);

struct Follower {
    state: Arc<ProcessState>,
    cell: SnapshotCell,
    members: watch::Receiver<Arc<MembershipView>>,
    published: watch::Receiver<u64>,
    file: PathBuf,
    dns_port: u16,
}

/// Starts the task on a machine with `--capture`. It also runs while everything is captured, so that the addresses are there when
/// the scope changes. In a pod, starts the task that opens its gate.
pub(super) fn start(
    cell: &SnapshotCell,
    publisher: &Publisher,
    members: Option<watch::Receiver<Arc<MembershipView>>>,
    process: &mut Process,
) {
    gate::start(process);

    let bundle = process.state.running().bundle;
    let directory = bundle.mesh.as_ref().and_then(|mesh| mesh.data_dir.as_deref());
    let (Some(dns), Some(directory), Some(members)) = (bundle.listeners.dns, directory, members) else {
        return;
    };
    let follower = Follower {
        state: Arc::clone(&process.state),
        cell: Arc::clone(cell),
        members,
        published: publisher.published.clone(),
        file: directory.join(REQUEST_FILE),
        dns_port: dns.port(),
    };
    process.spawn_until(Phase::Stopped, "capture", follower.run());
    let (state, registry) = (Arc::clone(&process.state), Arc::clone(&process.registry));
    let checks = containers::check_stopped(state, Arc::clone(cell), registry);
    process.spawn_until(Phase::Draining, "calls of containers", checks);
}

impl Follower {
    async fn run(mut self) {
        // A damaged file is written anew. Until then, the rules capture everything.
        let mut saved: Option<Request> = run_blocking(|| capture::read(&self.file)).ok().flatten();
        let mut request = saved.clone().unwrap_or_default();
        let (mut kept, mut changed_at, mut has_failed) = (KEPT_SECONDS_AT_START, Mono::ZERO, false);
        loop {
            update(&mut request, self.addresses(), clock::wall_ms() / 1000, kept);
            kept = KEPT_SECONDS;
            if let Some(known) = &self.cell.load().passthrough {
                request.strict =
                    containers::closed_addresses(&self.members.borrow().addresses, &known.sidecars);
            }
            request.scope.everything = self.cell.load().egress().is_some();
            if saved.as_ref() != Some(&request) {
                match run_blocking(|| save(&self.file, &request)) {
                    Ok(()) => (saved, changed_at, has_failed) = (Some(request.clone()), clock::now(), false),
                    Err(_) if has_failed => {}
                    Err(error) => {
                        has_failed = true;
                        tracing::warn!(%error, file = %self.file.display(), "cannot save the addresses to capture");
                    }
                }
            }
            let capture = self.compare(&request.scope).await;
            let is_pending =
                capture.lacks_members_since.is_some() || capture.takes_hosts != request.scope.everything;
            self.state.update(|running| running.capture = capture);
            tokio::time::sleep(PAUSE).await;
            if !is_pending || clock::now().since(changed_at) > ROUTINE {
                tokio::select! {
                    Ok(()) = self.members.changed() => {}
                    Ok(()) = self.published.changed() => {}
                    () = clock::next_tick(ROUTINE) => {}
                }
            }
        }
    }

    /// The addresses of all members, also of those that are down, and of the configured endpoints that have a sidecar.
    fn addresses(&self) -> BTreeSet<IpAddr> {
        let (view, snapshot) = (Arc::clone(&self.members.borrow()), self.cell.load());
        let members = view.members.iter().chain(&view.restarting).flat_map(|member| member.addresses());
        let sidecars = snapshot.passthrough.iter().flat_map(|known| known.sidecars.machines());
        let held = view.addresses.iter().flat_map(|holding| holding.addresses());
        let all = members.chain(held).chain(sidecars).map(|ip| ip.to_canonical());
        all.filter(|ip| !ip.is_loopback() && !ip.is_unspecified()).collect()
    }

    async fn compare(&self, wanted: &Scope) -> CaptureState {
        let running = self.state.running();
        let applied = run_blocking(|| capture::read(&capture::applied_file())).ok().flatten();
        // In a container, the sidecar cannot see the file.
        let Applied {
            scope,
            open_ports,
            container_stopped_at,
            stopped_addresses,
            output_filter,
            missed_rule,
        } = applied.unwrap_or_else(|| match running.bundle.listeners.capture {
            CaptureScope::All => Applied { scope: Scope::EVERYTHING, ..Applied::default() },
            CaptureScope::Mesh => Applied::default(),
        });
        let lacks_members = !scope.everything && !wanted.members.is_subset(&scope.members);
        CaptureState {
            takes_hosts: wanted.everything
                && scope.everything
                && net::redirects_virtual_addresses(self.dns_port).await != Some(false),
            lacks_members_since: lacks_members
                .then(|| running.capture.lacks_members_since.unwrap_or_else(clock::now)),
            open_ports,
            container_stopped_at,
            stopped_addresses,
            holds_hosts_back: wanted.everything && output_filter == capture::OutputFilter::Blind,
            missed_rule: missed_rule.filter(|_| wanted.everything),
        }
    }
}

/// Adds the `known` addresses to `request`. The others that it has stay for `kept` seconds.
fn update(request: &mut Request, mut known: BTreeSet<IpAddr>, now: u64, kept: u64) {
    for missing in request.scope.members.difference(&known) {
        request.expiring.entry(*missing).or_insert(now + kept);
    }
    request.expiring.retain(|ip, until| *until > now && !known.contains(ip));
    known.extend(request.expiring.keys());
    request.scope.members = known;
}

fn save(file: &Path, request: &Request) -> io::Result<()> {
    unsaved::save(file, serde_json::to_vec(request)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_outlasts_its_member_and_a_restart_does_not_prolong_that() {
        let set = |hosts: &[u8]| hosts.iter().map(|host| IpAddr::from([10, 0, 0, *host])).collect();
        let mut request = Request::default();
        let steps: [(u64, u64, &[u8], &[u8]); 7] = [
            (0, 60, &[1, 2, 3], &[1, 2, 3]),
            (10, 1000, &[], &[1, 2, 3]),
            (11, 60, &[1, 2], &[1, 2, 3]),
            (20, 60, &[1], &[1, 2, 3]),
            (80, 60, &[1], &[1, 3]),
            (500, 1000, &[], &[1, 3]),
            (1010, 60, &[1], &[1]),
        ];
        for (now, kept, known, captured) in steps {
            update(&mut request, set(known), now, kept);
            assert_eq!(request.scope.members, set(captured), "at {now}");
        }
    }
}
