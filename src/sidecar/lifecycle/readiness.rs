//! The steps from bound listeners to readiness: mesh, rules, endpoints, application, callers. Each is taken once, so a
//! sidecar that serves stays ready when seeds or the store go away.

use std::{future::pending, time::Duration};

use sd_notify::NotifyState;
use tokio::time::sleep;

use crate::{
    Lifecycle,
    application::Application,
    mesh_link::MeshLink,
    systemd::{extend_start, notify},
    wait::{POLL_INTERVAL, until, within},
};
use outrigger_diagnostics::status::health::services_without_endpoints;
use outrigger_membership::{Facts, JoinState, Notice, Receipt};
use outrigger_net::{self as net, SockDiag};
use outrigger_rt::clock;
use outrigger_store::{Store, StoreMode};
use outrigger_types::{Direction, EndpointAddress};

impl Lifecycle {
    /// Becomes ready, and serves until `stop` completes or the `application` ends. Returns the application.
    pub async fn serve(
        &self,
        mut application: Option<Application>,
        stop: impl Future<Output = ()>,
    ) -> Option<Application> {
        let status = || format!("waiting for {}", self.state.running().awaited.unwrap_or_default());
        let serving = async {
            extend_start(status, self.until_mesh_is_usable()).await;
            let ready = async {
                extend_start(status, self.enter_service()).await;
                pending::<()>().await;
            };
            let Some(application) = &mut application else { return ready.await };
            application.start();
            tokio::select! {
                () = application.ended() => {}
                () = ready => {}
            }
        };
        let limit_holds = async {
            sleep(HOLD_TIMEOUT).await;
            self.release_clients();
            pending::<()>().await;
        };
        tokio::select! {
            () = stop => {}
            () = serving => {}
            () = limit_holds => {}
        }
        application
    }

    async fn until_mesh_is_usable(&self) {
        if let Some(mesh) = &self.mesh {
            until(|| self.has_joined(mesh)).await;
        }
        self.waits_for("the authorization rules of the store");
        let since = clock::now();
        until(|| self.state.opening.is_open() || self.precedes_store(clock::now().since(since))).await;
        self.waits_for("the Services of Kubernetes, which the store has");
        until(|| !self.cell.load().awaits_kubernetes()).await;
        if let Some(mesh) = self.mesh.as_ref().filter(|mesh| mesh.view().join_state == JoinState::Joined) {
            self.waits_for("the endpoints of other services");
            within(DISCOVERY_TIMEOUT, || self.knows_endpoints(mesh)).await;
        }
        self.waits_for("the firewall to redirect connections to the members");
        within(DISCOVERY_TIMEOUT, || self.state.running().capture.lacks_members_since.is_none()).await;
    }

    async fn enter_service(&self) {
        let running = self.state.running();
        if running.awaits_application {
            self.state.clients.release(Direction::Outbound);
            self.waits_for("the application to listen at `service.address`");
            self.until_application_listens().await;
            self.state.update(|running| running.awaits_application = false);
            self.state.clients.release(Direction::Inbound);
        }
        self.waits_for("callers to confirm that they use this instance");
        let unconfirmed = self.invite_callers().await;
        if !unconfirmed.is_empty() {
            tracing::info!(members = ?unconfirmed, "some members have not confirmed that they use this instance");
        }
        self.release_clients();
        let snapshot = self.cell.load();
        let missing = services_without_endpoints(&snapshot);
        if !missing.is_empty() {
            tracing::warn!(services = ?missing, "sidecar is ready, but some services have no endpoints yet");
        }
        self.state.update(|running| running.awaited = None);
        notify(&[NotifyState::Ready, NotifyState::Status("serving")]);
    }

    /// Tells the callers that this instance takes requests, if it does. Returns those that have not confirmed it.
    pub(crate) async fn invite_callers(&self) -> Vec<String> {
        let takes_requests = self.state.running().inbound.is_some() && self.state.opening.is_open();
        let Some(mesh) = self.mesh.as_ref().filter(|_| takes_requests) else { return Vec::new() };
        let (view, is_offered) =
            (mesh.view(), |facts: &Facts| facts.endpoint.is_some() && !facts.is_draining);
        let callers = mesh.callers();
        let receipts = mesh.announce(callers.clone(), Notice::Change, is_offered).await;
        let asked = callers.into_iter().filter_map(|id| view.member(id));
        let silent = asked.filter(|member| !matches!(receipts.get(&member.id), Some(Receipt::Confirmed(_))));
        silent.filter_map(|member| Some(member.facts.as_ref()?.node.to_string())).collect()
    }

    /// Waits until the application listens and does not fail its health check, if there is an inbound listener and
    /// one port to look at.
    pub(crate) async fn until_application_listens(&self) {
        let kernel = SockDiag::new().ok();
        while self.state.running().inbound.is_some() && !self.cell.load().inbound.has_all_ports {
            let Some(endpoint) = self.cell.load().inbound.cluster.endpoints.first().cloned() else { return };
            // Some applications log an empty connection as an error, so the kernel is asked first.
            let is_seen = matches!((&endpoint.address, &kernel), (EndpointAddress::Tcp(address), Some(kernel))
                if address.ip().is_loopback() && kernel.has_listener(*address) == Some(true));
            if endpoint.live.is_healthy()
                && (is_seen || net::dial(&endpoint.address, CONNECT_TIMEOUT).await.is_ok())
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Whether the sidecar has joined, or need not.
    fn has_joined(&self, mesh: &MeshLink) -> bool {
        let view = mesh.view();
        let problem = view.join_problem.as_deref().unwrap_or("no response yet");
        self.waits_for(&format!("a seed of the mesh (`mesh.join`): {problem}"));
        match view.join_state {
            JoinState::Joined | JoinState::First => true,
            JoinState::Unanswered => self.has_saved_rules || self.founders().is_some(),
            JoinState::Trying | JoinState::Rejected => false,
        }
    }

    /// The number of servers that found a store, if this sidecar can be one of them.
    fn founders(&self) -> Option<usize> {
        let bundle = self.state.running().bundle;
        let server = bundle.store.as_ref().filter(|store| store.mode == StoreMode::Server)?;
        Some(server.bootstrap_expect).filter(|count| *count > 0)
    }

    /// Whether there is no store yet, and its servers may be started only once this sidecar is ready.
    fn precedes_store(&self, waited: Duration) -> bool {
        let store = self.store.as_ref().filter(|store| store.embedded().is_some());
        let (Some(mesh), Some(_)) = (&self.mesh, store) else { return false };
        // The rules may be on a disk that is unusable for now.
        if self.has_saved_rules || store.and_then(Store::status).is_some_and(|status| status.away.is_some()) {
            return false;
        }
        let view = mesh.view();
        let roles =
            || view.members.iter().filter_map(|member| Some((member.id, member.facts.as_ref()?.store?)));
        if roles().any(|(id, role)| role.founded.is_some() && view.own != Some(id)) {
            return false;
        }
        match self.founders() {
            Some(needed) => {
                roles().filter(|(_, role)| role.is_server).count() < needed || waited >= FOUNDING_TIMEOUT
            }
            None => self.state.running().bundle.mesh.as_ref().is_some_and(|mesh| mesh.join.is_empty()),
        }
    }

    fn knows_endpoints(&self, mesh: &MeshLink) -> bool {
        let view = mesh.view();
        !view.awaits_proofs()
            && mesh.has_applied(&view)
            && services_without_endpoints(&self.cell.load()).is_empty()
    }

    fn waits_for(&self, what: &str) {
        self.state.update(|running| running.awaited = Some(what.to_owned()));
    }

    fn release_clients(&self) {
        Direction::ALL.into_iter().for_each(|side| self.state.clients.release(side));
    }
}

/// Running instances are discovered within this time after joining. Others may be down.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);
/// Enough servers found their store within this time, unless they wait for a seed that has not been started.
const FOUNDING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long connections wait for a start. After that an error is more useful than silence.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit of a test connection to the application.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
