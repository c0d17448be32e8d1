//! The configuration file as last loaded, with the values of the command line.

use std::sync::Arc;

use super::startup::{RunError, RunParams};
use outrigger_config::{
    Base, CombinedConfig, Config, FileSource, Findings, Fingerprint, ProcessEnvironment, Style,
};
use outrigger_identity::{CertificateInfo, IdentitySource};
use outrigger_membership::core::names::Certified;
use outrigger_process::{
    records::{SharedRecords, SharedView},
    state::ProcessState,
};

/// A valid configuration file, as last loaded.
pub(super) struct LoadedFile {
    /// Its path, and values of the command line, which override it after a reload, too.
    pub(super) params: RunParams,
    pub(super) fingerprint: Fingerprint,
    pub(super) base: Arc<Base>,
    /// The name in the certificate, if that overrides `mesh.node`.
    node: Option<Arc<str>>,
}

impl LoadedFile {
    /// Reads and validates the file.
    pub(super) fn read(params: &RunParams) -> Result<Self, RunError> {
        let unreadable = |source| RunError::Unreadable { path: params.config.clone(), source };
        let text = FileSource::new(&params.config).read().map_err(unreadable)?;
        let invalid = |findings: Findings| RunError::Invalid(findings.render_text(Style::Plain));
        let base = Arc::new(Base::load(&text, &ProcessEnvironment).map_err(invalid)?);
        Ok(Self { params: params.clone(), fingerprint: text.fingerprint(), base, node: None })
    }

    /// The initial configuration, with the last known shared configuration over the file.
    pub(super) fn bundle(&self, shared: &SharedRecords) -> (Arc<Config>, SharedView) {
        let CombinedConfig { bundle, statuses } = self.base.overlay(&shared.records());
        (Arc::new(self.override_with_command_line(bundle)), SharedView::new(shared, &statuses))
    }

    /// Gives the sidecar of `state` the name in its `certificate`, if it has got that name when it joined.
    pub(super) fn take_name(&mut self, certificate: &CertificateInfo, state: &ProcessState) {
        let bundle = state.running().bundle;
        let source = bundle.identity.as_ref().map(|identity| &identity.source);
        let (Some(IdentitySource::Builtin(builtin)), Some(mesh), Some(Certified { node, .. })) =
            (source, &bundle.mesh, Certified::of(certificate))
        else {
            return;
        };
        // Without `mtls.ca.node`, the next certificate has `mesh.node`.
        if node == mesh.node || builtin.node.is_none() {
            return;
        }
        tracing::warn!(
            configured = %mesh.node,
            certified = %node,
            "mesh.node is not the name in the certificate, which counts for the other members"
        );
        if !builtin.follows_mesh_node() {
            self.node = Some(node);
            let renamed = Arc::new(self.override_with_command_line(Config::clone(&bundle)));
            state.update(|running| running.bundle = renamed);
        }
    }

    /// Replaces values of `bundle` by those of the command line, and its name by that of the certificate.
    pub(super) fn override_with_command_line(&self, mut bundle: Config) -> Config {
        bundle.workers = self.params.workers.or(bundle.workers);
        if let Some(level) = &self.params.log_level {
            bundle.telemetry.log.level.clone_from(level);
        }
        if let Some((mesh, node)) = bundle.mesh.as_mut().zip(self.node.clone()) {
            mesh.node = node;
        }
        bundle
    }
}
