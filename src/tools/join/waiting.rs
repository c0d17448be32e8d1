//! Tells why a sidecar that starts from variables has not joined yet: in its log, and on its admin API. The sidecar has no
//! configuration by then, so `app` cannot.

use std::{collections::BTreeMap, future::pending, net::Ipv4Addr, sync::Arc, time::Duration};

use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
    time::sleep,
};

use super::{
    file::ConfigFile,
    machine::{Machine, PodRole},
};
use outrigger_admin::{Access, Handlers, Listener, Scope, ServeParams};
use outrigger_api::{
    rfc3339,
    sidecar::{ConfigHash, Status, WaitingState, WaitingStatus},
};
use outrigger_authority::joining::{Role, Settings};
use outrigger_config::{ProcessEnvironment, Text, load_ports};
use outrigger_console::output::note;
use outrigger_rt::clock;
use outrigger_telemetry::metrics::{AdminMetrics, Registry};
use outrigger_types::{EndpointAddress, Live};

/// The wait for the servers. Does nothing unless the sidecar [is starting](Machine::is_starting).
pub(super) struct Waiting<'a> {
    machine: &'a Machine,
    reason: Arc<Live<String>>,
}

impl<'a> Waiting<'a> {
    pub(super) fn new(machine: &'a Machine) -> Self {
        Self {
            machine,
            reason: Arc::new(Live::new(Arc::new(format!("{WAITING}: no server has answered yet")))),
        }
    }

    /// Replaces the reason, and logs it if it is new.
    pub(super) fn report(&self, why: &str) {
        let reason = format!("{WAITING}: {why}");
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
        // The start of the sidecar reports what is wrong with the address.
        let Some(listener) = admin_address(self.machine).as_ref().and_then(listen) else { return };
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
        let params = ServeParams {
            handlers: Arc::new(handlers),
            scope: Scope::Full,
            // Nothing can be changed, and `/readyz` gives such a reason without a token, too.
            access: Access::default(),
            operators: outrigger_identity::operators::Operators::default(),
            probes: Arc::default(),
            metrics: AdminMetrics::resolve(&Registry::new(MAX_SERIES, 1)),
        };
        let (_open, shutdown) = watch::channel(false);
        outrigger_admin::serve(listener, params, shutdown).await;
    }
}

/// The `admin.address` that the sidecar is going to have. `OUTRIGGER_SETTINGS` can change it, but the servers cannot.
fn admin_address(machine: &Machine) -> Option<EndpointAddress> {
    let is_server = machine.pod.as_ref().is_some_and(|pod| matches!(pod.role, PodRole::Server { .. }));
    let settings = Settings {
        service: "unknown".to_owned(),
        node: "unknown".to_owned(),
        trust_domain: "unknown".to_owned(),
        seeds: vec!["unknown:1".to_owned()],
        servers: vec!["unknown:1".to_owned()],
        operator_key: None,
        role: if is_server { Role::Server } else { Role::Client },
        encrypts_store: false,
        common: BTreeMap::new(),
        tags: BTreeMap::new(),
    };
    let file = ConfigFile {
        settings: &settings,
        machine,
        layout: &machine.layout(),
        ip: Ipv4Addr::UNSPECIFIED.into(),
    };
    let text = Text::read("", file.text("").as_bytes()).ok()?;
    Some(load_ports(&text, &ProcessEnvironment).ok()?.admin.address)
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

const WAITING: &str = "waiting to join the mesh";
/// A start that takes no longer opens its admin API only once.
const USUAL_WAIT: Duration = Duration::from_secs(1);
/// Enough for the counters of the admin API, which nobody reads here.
const MAX_SERIES: usize = 16;
