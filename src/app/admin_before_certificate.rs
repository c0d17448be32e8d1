//! The admin API while the sidecar waits for its first certificate.

mod shared;

use std::{collections::HashSet, sync::Arc};

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::sync::watch;

use outrigger_admin::{Backend, Check, Problem, ReloadMode, ReportFuture, SidecarsQuery};
use outrigger_api::API;
use outrigger_config::{self as config};
use outrigger_membership::KeyringCommand;
use outrigger_process::state::ProcessState;
use outrigger_rt::clock;
use outrigger_store::Store;
use outrigger_store_core::key::Revision;
use outrigger_telemetry::{log::LogHandle, metrics::Registry};
use outrigger_types::{Live, RecordKind, Secret, UnknownNames};

/// A sidecar without a certificate.
pub(crate) struct WaitingBackend {
    pub(crate) state: Arc<ProcessState>,
    pub(crate) registry: Arc<Registry>,
    pub(crate) log: Arc<LogHandle>,
    /// What it waits for.
    pub(crate) reason: Arc<Live<String>>,
}

impl Backend for WaitingBackend {
    fn liveness(&self) -> Vec<Check> {
        vec![Check { name: "control", ok: true, detail: "answering".to_owned() }]
    }

    fn readiness(&self) -> Vec<Check> {
        vec![Check { name: "certificate", ok: false, detail: self.reason.load().to_string() }]
    }

    fn conditions(&self) -> Value {
        // The reason is reported as a check; there is no other state yet.
        json!([])
    }

    fn metrics(&self) -> String {
        self.registry.render(clock::now())
    }

    fn openmetrics(&self) -> Option<String> {
        self.registry.render_openmetrics(clock::now())
    }

    fn status(&self) -> Value {
        let running = self.state.running();
        json!({
            "apiVersion": API,
            "kind": "Status",
            "version": env!("CARGO_PKG_VERSION"),
            "service": &*running.bundle.directory.local.name,
            "state": "waiting",
            "reason": &**self.reason.load(),
            "started_at": humantime::format_rfc3339_seconds(self.state.started).to_string(),
            "config": { "hash": running.hash },
        })
    }

    fn config(&self) -> Value {
        config::effective_json(&self.state.running().bundle)
    }

    fn services(&self) -> Value {
        json!({ "apiVersion": API, "kind": "ServiceList", "items": [] })
    }

    fn certificates(&self) -> Result<Value, Problem> {
        Err(self.unavailable())
    }

    fn members(&self) -> Result<Value, Problem> {
        Err(self.unavailable())
    }

    fn keyring(&self) -> Result<Value, Problem> {
        Err(self.unavailable())
    }

    fn keyring_command(self: Arc<Self>, _: KeyringCommand) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn store(&self) -> Option<Store> {
        None
    }

    fn applied_revision(&self) -> watch::Receiver<Revision> {
        self.state.served()
    }

    fn reload(self: Arc<Self>, _: ReloadMode) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn renew(self: Arc<Self>) -> ReportFuture {
        Box::pin(async move { Err(self.unavailable()) })
    }

    fn log_level(&self) -> String {
        self.log.level()
    }

    fn set_log_level(&self, level: &str) -> Result<(), String> {
        self.log.set(level).map_err(|error| error.to_string())
    }
}

impl WaitingBackend {
    fn unavailable(&self) -> Problem {
        Problem::new(StatusCode::SERVICE_UNAVAILABLE, self.reason.load().to_string())
    }
}
