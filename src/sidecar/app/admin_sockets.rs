//! Sockets of the admin API and of the metrics. They are bound before the sidecar serves anything, and duplicated while
//! it waits for its first certificate.

use std::{sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
};

use super::startup::RunError;
use outrigger_admin::{self as admin, Listener, Scope, ServeParams};
use outrigger_api::params::Access;
use outrigger_config::Config;
use outrigger_membership::Handle;
use outrigger_net::{self as net, SocketFile};
use outrigger_probes::{self as probes, Kubelet, Probes};
use outrigger_process::state::Process;
use outrigger_rt::Phase;
use outrigger_store::StoreMode;
use outrigger_telemetry::metrics::AdminMetrics;
use outrigger_types::EndpointAddress;

/// Socket of the admin API, TCP or Unix.
enum AdminSocket {
    Tcp(std::net::TcpListener),
    Unix(std::os::unix::net::UnixListener, Arc<SocketFile>),
}

/// Sockets of the admin API and of the metrics, bound before the sidecar serves anything.
pub(super) struct AdminSockets {
    admin: AdminSocket,
    metrics: Option<std::net::TcpListener>,
    probes: Arc<Probes>,
}

impl AdminSockets {
    pub(super) fn bind(bundle: &Config) -> Result<Self, RunError> {
        let variable = |name| std::env::var(name).unwrap_or_default();
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        let kubelet = Kubelet::new(&variable(probes::NODE_VARIABLE), &routes);
        let probes = Probes::parse(&variable(probes::VARIABLE), kubelet);
        let probes = Arc::new(probes.map_err(RunError::start("OUTRIGGER_PROBES is invalid"))?);
        let bind_one =
            |address| net::bind(address, 1).map(|mut sockets| sockets.remove(0)).map_err(bind_error);
        let admin = match &bundle.admin.address {
            EndpointAddress::Tcp(address) => AdminSocket::Tcp(bind_one(*address)?),
            EndpointAddress::Unix(path) => {
                let (socket, socket_file) = net::bind_unix(path).map_err(bind_error)?;
                AdminSocket::Unix(socket, Arc::new(socket_file))
            }
        };
        Ok(Self { admin, metrics: bundle.admin.metrics_address.map(bind_one).transpose()?, probes })
    }

    /// The bound address of the metrics.
    pub(super) fn metrics_address(&self) -> Option<std::net::SocketAddr> {
        self.metrics.as_ref()?.local_addr().ok()
    }

    /// Duplicates the sockets.
    pub(super) fn try_clone(&self) -> Result<Self, RunError> {
        let admin = match &self.admin {
            AdminSocket::Tcp(socket) => AdminSocket::Tcp(socket.try_clone().map_err(bind_error)?),
            AdminSocket::Unix(socket, socket_file) => {
                AdminSocket::Unix(socket.try_clone().map_err(bind_error)?, Arc::clone(socket_file))
            }
        };
        let metrics = self.metrics.as_ref().map(std::net::TcpListener::try_clone);
        Ok(Self {
            admin,
            metrics: metrics.transpose().map_err(bind_error)?,
            probes: Arc::clone(&self.probes),
        })
    }

    /// Serves after `delay`, until the sender of `shutdown` is dropped.
    pub(super) fn serve(
        self,
        handlers: &Arc<admin::Handlers>,
        access: &Access,
        (delay, shutdown): (Duration, &watch::Receiver<bool>),
        process: &mut Process,
    ) -> Result<(), RunError> {
        let tcp = |socket| TcpListener::from_std(socket).map(Listener::Tcp).map_err(bind_error);
        let admin = match self.admin {
            AdminSocket::Tcp(socket) => tcp(socket)?,
            AdminSocket::Unix(socket, socket_file) => {
                Listener::Unix(UnixListener::from_std(socket).map_err(bind_error)?, socket_file)
            }
        };
        let metrics = self.metrics.map(tcp).transpose()?;
        let metrics = metrics.map(|listener| (listener, Scope::MetricsOnly));
        for (listener, scope) in [(admin, Scope::Full)].into_iter().chain(metrics) {
            let serving =
                ServeParams { scope, probes: Arc::clone(&self.probes), ..params(handlers, access, process) };
            let mut shutdown = shutdown.clone();
            process.tasks.spawn("admin", async move {
                if delay.is_zero() || tokio::time::timeout(delay, shutdown.changed()).await.is_err() {
                    admin::serve(listener, serving, shutdown).await;
                }
            });
        }
        Ok(())
    }
}

/// Carries out the signed changes that other members hand to this sidecar, if it is a server of the store.
pub(super) fn serve_members(handlers: &Arc<admin::Handlers>, mesh: Option<Handle>, process: &mut Process) {
    let store = process.state.running().bundle.store.as_ref().map(|store| store.mode);
    let Some(mesh) = mesh.filter(|_| store == Some(StoreMode::Server)) else { return };
    let serving =
        admin::serve_members(params(handlers, &Access::default(), process), mesh, Arc::clone(&process.state));
    process.spawn_until(Phase::Stopped, "relayed changes", serving);
}

fn params(handlers: &Arc<admin::Handlers>, access: &Access, process: &Process) -> ServeParams {
    ServeParams {
        handlers: Arc::clone(handlers),
        scope: Scope::Full,
        access: access.clone(),
        operators: process.state.operators.clone(),
        probes: Arc::default(),
        metrics: AdminMetrics::resolve(&process.registry),
    }
}

fn bind_error(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> RunError {
    RunError::start("cannot open the admin listener")(error)
}
