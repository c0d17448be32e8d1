//! Tells why a sidecar that starts from variables is still waiting: in its log, on its admin API, and in the events of its pod.
//! The sidecar has no configuration by then, so `app` cannot.

use std::{future::pending, net::SocketAddr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
    time::sleep,
};

use super::{draft, machine::Machine};
use outrigger_admin::{Access, Handlers, Listener, Scope, ServeParams};
use outrigger_api::{
    rfc3339,
    sidecar::{ConfigHash, Status, WaitingState, WaitingStatus},
};
use outrigger_config::{ProcessEnvironment, Text, load_ports};
use outrigger_console::output::note;
use outrigger_probes::Probes;
use outrigger_rt::clock;
use outrigger_telemetry::metrics::{AdminMetrics, Registry};
use outrigger_types::{EndpointAddress, Live};

/// The wait for the servers, or for the node. Does nothing unless the sidecar [is starting](Machine::is_starting).
pub(super) struct Waiting<'a> {
    machine: &'a Machine,
    /// The start of each reason.
    subject: &'static str,
    reason: Arc<Live<String>>,
}

impl<'a> Waiting<'a> {
    pub(super) fn new(machine: &'a Machine) -> Self {
        Self::about(machine, "waiting to join the mesh", "no server has answered yet")
    }

    pub(super) fn about(machine: &'a Machine, subject: &'static str, first: &str) -> Self {
        Self { machine, subject, reason: Arc::new(Live::new(Arc::new(format!("{subject}: {first}")))) }
    }

    /// Replaces the reason, and logs it if it is new.
    pub(super) fn report(&self, why: &str) {
        let reason = format!("{}: {why}", self.subject);
        if self.machine.is_starting && **self.reason.load() != reason {
            note(&reason);
            drop(self.reason.swap(Arc::new(reason)));
        }
    }

    /// Answers on the admin API until `joining` ends, which frees the address for the sidecar.
    pub(super) async fn during<T>(&self, joining: impl Future<Output = T>) -> T {
        let answering = async {
            self.serve().await;
            pending().await
        };
        tokio::select! {
            result = Box::pin(joining) => result,
            never = answering, if self.machine.is_starting => never,
        }
    }

    async fn serve(&self) {
        let started_at = rfc3339(clock::wall());
        sleep(USUAL_WAIT).await;
        let Some((admin, for_kubelet)) = addresses(self.machine) else { return };
        let mut handlers = Handlers::new(&self.reason);
        handlers.status.register(&self.reason, move |reason| {
            Ok(Status::Waiting(Box::new(WaitingStatus {
                version: env!("CARGO_PKG_VERSION").to_owned(),
                service: String::new(),
                state: WaitingState::Waiting,
                reason: reason.load().to_string(),
                started_at: started_at.clone(),
                config: ConfigHash::default(),
            })))
        });
        let handlers = Arc::new(handlers);
        let for_kubelet = async {
            if let Some(address) = for_kubelet {
                let probes = Probes::waiting(Arc::clone(&self.reason));
                answer(&EndpointAddress::Tcp(address), &handlers, Scope::MetricsOnly, probes).await;
            }
        };
        tokio::join!(answer(&admin, &handlers, Scope::Full, Probes::default()), for_kubelet);
    }
}

async fn answer(address: &EndpointAddress, handlers: &Arc<Handlers>, scope: Scope, probes: Probes) {
    // The start of the sidecar reports what is wrong with the address.
    let Some(listener) = listen(address) else { return };
    let params = ServeParams {
        handlers: Arc::clone(handlers),
        scope,
        // Nothing can be changed, and `/readyz` gives such a reason without a token, too.
        access: Access::default(),
        operators: outrigger_identity::operators::Operators::default(),
        probes: Arc::new(probes),
        metrics: AdminMetrics::resolve(&Registry::new(MAX_SERIES, 1)),
    };
    let (_open, shutdown) = watch::channel(false);
    Box::pin(outrigger_admin::serve(listener, params, shutdown)).await;
}

/// The `admin.address` that the sidecar is going to have, and for the sidecar of a pod the address of its probes.
/// `OUTRIGGER_SETTINGS` can change them, but the servers cannot.
fn addresses(machine: &Machine) -> Option<(EndpointAddress, Option<SocketAddr>)> {
    let text = Text::read("", draft::text(machine).as_bytes()).ok()?;
    let admin = load_ports(&text, &ProcessEnvironment).ok()?.admin;
    Some((
        admin.address,
        admin.metrics_address.filter(|_| machine.pod.is_some() && !draft::is_server(machine)),
    ))
}

fn listen(address: &EndpointAddress) -> Option<Listener> {
    match address {
        EndpointAddress::Tcp(address) => {
            let socket = outrigger_net::bind(*address, 1).ok()?.pop()?;
            Some(Listener::Tcp(TcpListener::from_std(socket).ok()?))
        }
        EndpointAddress::Unix(path) => {
            let (socket, file) = outrigger_net::bind_unix(path).ok()?;
            Some(Listener::Unix(UnixListener::from_std(socket).ok()?, Arc::new(file)))
        }
    }
}

/// A start that takes no longer opens its admin API only once.
const USUAL_WAIT: Duration = Duration::from_secs(1);
/// Enough for the counters of the admin API, which nobody reads here.
const MAX_SERIES: usize = 16;
