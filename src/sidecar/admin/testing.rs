//! For tests: the admin API on a real socket, with a backend that returns what it was asked.

#![expect(missing_docs, reason = "only tests use this module")]
#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::disallowed_methods,
    reason = "code of tests"
)]

use std::{
    future::ready,
    net::SocketAddr,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use http::StatusCode;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{Notify, watch},
    task::JoinHandle,
};

use super::{server::serve_with_head_timeout, *};
use outrigger_api::{
    shared::{DryRunReport, IntentionList, PolicyList, RateLimitList, RouteList},
    sidecar::{
        Certificates, ConditionName, ConfigFindings, DrainReport, EffectiveConfig, GossipKeyList,
        HealthCheck, KeyringReport, MemberList, RejectionFindings, ReloadReport, Renewal, RunningStatus,
        ScrapeTargets, ServiceList, Status,
    },
};
use outrigger_membership::{self as membership, KeyringCommand, KeyringError};
use outrigger_store::{MemoryStore, Store};
use outrigger_store_core::key::Revision;
use outrigger_telemetry::metrics::{AdminMetrics, Registry};
use outrigger_types::{Live, Secret};

pub const SOON: Duration = Duration::from_secs(20);

#[derive(Default)]
pub struct Fake {
    pub unready: AtomicBool,
    pub level: Mutex<String>,
    pub reloads: Mutex<Vec<ReloadMode>>,
    /// A reload waits for `go_on` if `slow`, and signals that through `waiting`.
    pub go_on: Notify,
    pub waiting: Notify,
    pub slow: AtomicBool,
    /// Without a mesh and a store.
    pub alone: AtomicBool,
    pub store: Option<Store>,
    pub orders: Mutex<Vec<KeyringCommand>>,
    /// Does not apply written entries.
    pub behind: AtomicBool,
}

impl Fake {
    fn meshed<T>(&self, told: T) -> Result<T, Problem> {
        let none = || Problem::new(StatusCode::NOT_FOUND, "the sidecar is in no mesh");
        if self.alone.load(Ordering::Relaxed) { Err(none()) } else { Ok(told) }
    }

    pub fn status(&self) -> Status {
        Status::Running(Box::new(RunningStatus { routes: 7, ..RunningStatus::default() }))
    }

    pub fn store(&self) -> Option<Store> {
        self.store.clone().filter(|_| !self.alone.load(Ordering::Relaxed))
    }

    pub fn applied_revision(&self) -> watch::Receiver<Revision> {
        let revision = if self.behind.load(Ordering::Relaxed) { 0 } else { u64::MAX };
        watch::channel(Revision(revision)).1
    }

    pub fn log_level(&self) -> String {
        self.level.lock().unwrap().clone()
    }

    /// Handlers that answer from this state. A change of the mesh gets the name of its path.
    pub fn handlers(self: &Arc<Self>) -> Handlers {
        let mut handlers = Handlers::new(&Arc::new(Live::new(Arc::new("no handler".to_owned()))));
        self.register_views(&mut handlers);
        let name_path = |path: String| ready(Ok(response::ok(&json!({ "path": path }))));
        handlers.change.register(self, move |_, change| name_path(format!("{:?}", change.path)));
        handlers.inspect.register(self, move |_, request| name_path(format!("{:?}", request.path)));
        handlers.evaluate_request.register(self, |_, _| ready(Ok(DryRunReport::default())));
        handlers.check_entry.register(self, |_, entry| ready(Ok(check_entry(&entry))));
        handlers.keyring_command.register(self, |fake, (order, _)| ready(fake.keyring_command(&order)));
        handlers.reload.register(self, Self::reload);
        handlers
            .renew
            .register(self, |_, ()| ready(Ok(Renewal { serial: "4a".into(), ..Renewal::default() })));
        handlers
            .drain
            .register(self, |_, ()| ready(Ok(DrainReport { draining: true, ..DrainReport::default() })));
        handlers.cancel_drain.register(self, |_, ()| ready(Ok(DrainReport::default())));
        handlers.set_log_level.register(self, |fake, level| async move {
            if level == "loud" {
                return Err(Problem::invalid("`loud` is no log level"));
            }
            *fake.level.lock().unwrap() = level;
            Ok(())
        });
        handlers
    }

    fn register_views(self: &Arc<Self>, handlers: &mut Handlers) {
        handlers.readiness.register(self, |fake| {
            let ok = !fake.unready.load(Ordering::Relaxed);
            vec![HealthCheck { name: "listeners".into(), ok, detail: "inbound on 127.0.0.1:1".into() }]
        });
        handlers.conditions.register(self, |_| {
            let name = "application-unreachable".into();
            vec![ConditionName { name, severity: "error".into(), since: String::new() }]
        });
        handlers.metrics.register(self, |_| "# TYPE up gauge\nup 1\n".into());
        handlers.status.register(self, |fake| Ok(fake.status()));
        handlers.config.register(self, |_| Ok(EffectiveConfig(json!({ "token": "***" }))));
        handlers.certificates.register(self, |_| Ok(Certificates::default()));
        handlers.members.register(self, |fake, ()| async move { fake.meshed(MemberList::default()) });
        handlers
            .scrape_targets
            .register(self, |fake, ()| async move { fake.meshed(ScrapeTargets::default()) });
        handlers.keyring.register(self, |fake| fake.meshed(GossipKeyList::default()));
        handlers.services.register(self, |_| Ok(ServiceList::default()));
        handlers.routes.register(self, |_| Ok(RouteList::default()));
        handlers.intentions.register(self, |_| Ok(IntentionList::default()));
        handlers.policies.register(self, |_| Ok(PolicyList::default()));
        handlers.rate_limits.register(self, |_| Ok(RateLimitList::default()));
        handlers.store.register(self, |fake| Ok(fake.store()));
        handlers.applied_revision.register(self, Self::applied_revision);
        handlers.log_level.register(self, Self::log_level);
    }

    fn keyring_command(&self, order: &KeyringCommand) -> Result<KeyringReport, Problem> {
        self.orders.lock().unwrap().push(order.clone());
        match order {
            KeyringCommand::Remove(mark) => {
                Err(KeyringError::InUse { id: *mark, names: "web-1".into() }.into())
            }
            KeyringCommand::Install(_) | KeyringCommand::Use(_) => {
                self.meshed(keyring_report(command_mark(order), &membership::KeyringReport::default()))
            }
        }
    }

    async fn reload(self: Arc<Self>, mode: ReloadMode) -> Result<ReloadReport, Problem> {
        if self.slow.load(Ordering::Relaxed) {
            self.waiting.notify_one();
            self.go_on.notified().await;
        }
        self.reloads.lock().unwrap().push(mode);
        if self.unready.load(Ordering::Relaxed) {
            let problem = Problem::new(StatusCode::UNPROCESSABLE_ENTITY, "the file has 1 problem");
            let findings = ConfigFindings { errors: 1, ..ConfigFindings::default() };
            return Err(problem.with_findings(RejectionFindings::One(Box::new(findings))));
        }
        Ok(ReloadReport { applied: mode == ReloadMode::Apply, ..ReloadReport::default() })
    }
}

fn check_entry(entry: &EntryText) -> EntryCheck {
    match &entry.text[..] {
        b"nobody" => EntryCheck::Valid(Some("nobody is called so".to_owned())),
        b"wrong" => EntryCheck::Invalid { effect: "ignored".to_owned(), detail: "wrong".to_owned() },
        _ => EntryCheck::Valid((entry.kind == RecordKind::Intention).then(|| "beware".to_owned())),
    }
}

pub struct Running {
    pub address: SocketAddr,
    pub backend: Arc<Fake>,
    pub drain: watch::Sender<bool>,
    pub server: JoinHandle<()>,
    pub registry: Arc<Registry>,
}

pub async fn start(scope: Scope) -> Running {
    start_within(scope, SOON).await
}

pub async fn start_within(scope: Scope, head_timeout: Duration) -> Running {
    start_for(Access::default(), scope, head_timeout).await
}

/// A listener that requires [`TOKEN`].
pub async fn start_guarded(scope: Scope) -> Running {
    start_for(Access { token: Some(Secret::new(TOKEN)), ..Access::default() }, scope, SOON).await
}

pub const TOKEN: &str = "0123456789abcdef";

pub async fn start_for(access: Access, scope: Scope, head_timeout: Duration) -> Running {
    listen(|_, _| (), access, scope, head_timeout).await
}

/// Registers the handlers of a feature under test, in place of those of the fake.
pub type Register = fn(&mut Handlers, &Arc<Fake>);

pub async fn start_with(register: Register) -> Running {
    listen(register, Access::default(), Scope::Full, SOON).await
}

async fn listen(register: Register, access: Access, scope: Scope, head_timeout: Duration) -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let store = Some(Store::Memory(MemoryStore::new("admin of shop")));
    let backend = Arc::new(Fake { store, ..Fake::default() });
    let registry = Registry::new(100, 1);
    let (drain, draining) = watch::channel(false);
    let mut handlers = backend.handlers();
    register(&mut handlers, &backend);
    let serving = ServeParams {
        handlers: Arc::new(handlers),
        scope,
        operators: outrigger_identity::operators::Operators::new(access.operator),
        access,
        probes: Arc::default(),
        metrics: AdminMetrics::resolve(&registry),
    };
    let server =
        tokio::spawn(serve_with_head_timeout(Listener::Tcp(listener), serving, draining, head_timeout));
    Running { address, backend, drain, server, registry }
}

pub struct Reply {
    pub status: u16,
    pub head: String,
    pub body: String,
}

impl Reply {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error} in {:?}", self.body))
    }

    pub fn has(&self, field: &str) -> bool {
        self.head.lines().any(|line| line.eq_ignore_ascii_case(field))
    }
}

impl Running {
    /// Sends bytes and reads until the server closes.
    pub async fn raw(&self, bytes: &[u8]) -> String {
        converse(TcpStream::connect(self.address).await.unwrap(), bytes).await
    }

    /// Requests with this result.
    pub fn counted(&self, result: &str) -> f64 {
        let line = format!("outrigger_admin_requests_total{{result=\"{result}\"}} ");
        let text = self.registry.render(outrigger_types::Mono::ZERO);
        text.lines().find_map(|text| text.strip_prefix(&line)).unwrap().parse().unwrap()
    }

    pub async fn send(&self, line: &str, fields: &str, body: &str) -> Reply {
        let length =
            if body.is_empty() { String::new() } else { format!("Content-Length: {}\r\n", body.len()) };
        let head = format!("{line} HTTP/1.1\r\nHost: {}\r\nConnection: close\r\n", self.address);
        let all = self.raw(format!("{head}{fields}{length}\r\n{body}").as_bytes()).await;
        let (head, body) =
            all.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no complete response head in {all:?}"));
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Reply { status, head: head.into(), body: body.into() }
    }

    pub async fn get(&self, path: &str) -> Reply {
        self.send(&format!("GET {path}"), "", "").await
    }
}

/// Sends bytes and reads until the server closes.
pub async fn converse(mut stream: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) -> String {
    // The server may reply and close before it has read everything.
    let _ = stream.write_all(bytes).await;
    let mut all = Vec::new();
    let _ = tokio::time::timeout(SOON, stream.read_to_end(&mut all))
        .await
        .expect("the server must close the connection");
    String::from_utf8(all).unwrap()
}

pub const JSON: &str = "Content-Type: application/json\r\n";
