//! Reads the YAML configuration, reports all problems with their positions, and creates the params of the other
//! modules. No lower module imports this one.
//!
//! `yaml` parses the text into a `tree` with positions, `sections` create the params, `lint` and `no_effect` add
//! warnings, `diagnostic` formats the findings. This module does not use sockets or tasks.
//!
//! `keys!` declares each key once, in the file of its section: in most cases with its place in the params and a kind of
//! value from `codec`. Where the params have another form than the file, the section reads its keys by `fields` and
//! `value`, and shows them by `show`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod codec;
mod codes;
mod dead_conditions;
mod dead_rules;
mod defaults;
mod diagnostic;
mod diff;
mod effective;
mod environment;
mod fields;
pub mod form;
mod inherited;
mod json_schema;
mod keys;
mod lint;
mod lookalikes;
mod mask;
mod no_effect;
mod overlay;
mod parse;
mod patterns;
mod ports_only;
mod precedence;
mod protected_ports;
mod redact;
mod report;
mod reuse;
mod role;
mod schema;
mod sections;
mod settings;
mod shape;
mod show;
mod source;
mod span;
mod suggest;
mod surrogates;
mod syntax_help;
mod tree;
mod value;
mod yaml;

use std::time::Duration;

pub use codes::Code;
pub use diagnostic::{Diagnostic, Findings, Related, Style};
pub use diff::Diff;
pub use effective::{effective_json, effective_yaml};
pub use environment::{Environment, ProcessEnvironment};
pub use form::is_name;
pub use inherited::{BACKUP_RECIPIENTS, common_settings};
pub use json_schema::json_schema;
pub use mask::{MASK, is_secret_header, mask_all_headers, mask_rule_headers, mask_secret_headers};
pub use overlay::{
    ALL_SERVICES, Approval, Base, CLUSTER_FACTOR, CONSUMER_ROUTES, CanaryTarget, CombinedConfig, Document,
    KnownServices, MAX_RECORD_BYTES, MAX_RECORDS, Place, PodNeeds, Record, RecordKind, RecordStatus,
    SharedFile, Succession, UnknownNames, findings_of, is_policy, is_version_of, parse_document, parse_rules,
    shared_yaml,
};
pub use parse::{load, obsolete_keys, parse};
pub use ports_only::load_ports;
pub use precedence::{masked_targets, precedence, route_of, routes_in_order, side_effects};
pub use report::Severity;
pub use sections::otel_variables::span_batches;
pub use settings::SETTINGS_VARIABLE;
pub use source::{Debounce, FileSource, Fingerprint, Text};
pub use suggest::closest;

/// A parsed and validated configuration file.
#[derive(Clone, Debug)]
pub struct Config {
    /// Number of data-plane threads; `None` means one per core.
    pub workers: Option<usize>,
    /// Identity of the sidecar and the source of its certificates; `None` without mTLS.
    pub identity: Option<outrigger_identity::IdentityParams>,
    /// Gossip settings; `None` if the sidecar is not in a mesh.
    pub mesh: Option<outrigger_membership::Params>,
    /// Store settings; `None` if the sidecar does not use the store.
    pub store: Option<outrigger_store_core::params::Params>,
    /// Set on a server that admits the pods of its cluster.
    pub kubernetes: Option<KubernetesParams>,
    /// Listeners.
    pub listeners: outrigger_snapshot::listeners::ListenersParams,
    /// Routes and services.
    pub directory: outrigger_directory::DirectoryParams,
    /// Admin API and metrics.
    pub admin: outrigger_api::params::AdminParams,
    /// Logs, access log, trace headers, spans.
    pub telemetry: outrigger_telemetry::TelemetryParams,
    /// Automatic reload of the file.
    pub reload: ReloadParams,
    /// Protection against overload of the process.
    pub overload: outrigger_policy::overload::OverloadParams,
    /// Shutdown of the process.
    pub shutdown: outrigger_rt::ShutdownParams,
    /// JSON pointers to values from `${env:…}` or `${file:…}`, which must be masked in output.
    pub masked: Vec<String>,
}

impl Config {
    /// Returns the name of this sidecar in the mesh, or of its service if it is not in a mesh.
    pub fn node(&self) -> &std::sync::Arc<str> {
        self.mesh.as_ref().map_or(&self.directory.local.name, |mesh| &mesh.node)
    }

    /// Returns where this sidecar's certificate authority listens, if it has one.
    pub fn authority_address(&self) -> Option<std::net::SocketAddr> {
        self.hosted_authority().map(|hosted| hosted.address)
    }

    /// The certificate authority that this sidecar runs.
    pub fn hosted_authority(&self) -> Option<&outrigger_identity::HostedAuthority> {
        match &self.identity.as_ref()?.source {
            outrigger_identity::IdentitySource::Builtin(builtin) => builtin.authority.as_ref(),
            _ => None,
        }
    }

    /// Returns the address of the application, if nothing keeps callers from passing the sidecar, and `mtls.open_ports` does not say
    /// that they may.
    pub fn uncaptured_application(&self) -> Option<std::net::SocketAddr> {
        let Some(outrigger_types::EndpointAddress::Tcp(address)) = self.directory.local.address else {
            return None;
        };
        let listeners = &self.listeners;
        let is_open = listeners.mtls.open_ports.contains(&address.port());
        (listeners.inbound.is_some() && !listeners.transparent && !is_open).then_some(address)
    }
}

/// What to do about an application that other machines can call at `port`, past its sidecar.
pub fn exposure_remedy(port: u16) -> String {
    format!(
        "let the application listen only on 127.0.0.1, or turn on capture; if the port may be open, or a firewall closes it, say so \
         with `mtls: {{ open_ports: [{port}] }}`"
    )
}

/// The ServiceAccount of the servers in Kubernetes. Its pods, and no others, become servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KubernetesParams {
    /// Its namespace.
    pub namespace: std::sync::Arc<str>,
    /// Its name.
    pub account: std::sync::Arc<str>,
}

/// Detection of changes to the file. SIGHUP and the admin API always work.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReloadParams {
    /// Whether the file is watched.
    pub watch: bool,
    /// Interval between checks.
    pub interval: Duration,
}
