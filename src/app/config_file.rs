//! The configuration file as last loaded, with the values of the command line.

use std::sync::Arc;

use super::{
    records::{SharedRecords, SharedView},
    startup::{RunError, RunParams},
};
use crate::config::{
    Base, Bundle, CombinedConfig, FileSource, Findings, Fingerprint, ProcessEnvironment, Style,
};

/// A valid configuration file, as last loaded.
pub(super) struct LoadedFile {
    /// Its path, and values of the command line, which override it after a reload, too.
    pub(super) params: RunParams,
    pub(super) fingerprint: Fingerprint,
    pub(super) base: Arc<Base>,
}

impl LoadedFile {
    /// Reads and validates the file.
    pub(super) fn read(params: &RunParams) -> Result<Self, RunError> {
        let unreadable = |source| RunError::Unreadable { path: params.config.clone(), source };
        let text = FileSource::new(&params.config).read().map_err(unreadable)?;
        let invalid = |findings: Findings| RunError::Invalid(findings.render_text(Style::Plain));
        let base = Arc::new(Base::load(&text, &ProcessEnvironment).map_err(invalid)?);
        Ok(Self { params: params.clone(), fingerprint: text.fingerprint(), base })
    }

    /// The initial configuration, with the last known shared configuration over the file.
    pub(super) fn bundle(&self, shared: &SharedRecords) -> (Arc<Bundle>, SharedView) {
        let CombinedConfig { bundle, statuses } = self.base.overlay(&shared.records());
        (Arc::new(self.override_with_command_line(bundle)), SharedView::new(shared, &statuses))
    }

    /// Replaces values of `bundle` by those of the command line.
    pub(super) fn override_with_command_line(&self, mut bundle: Bundle) -> Bundle {
        bundle.workers = self.params.workers.or(bundle.workers);
        if let Some(level) = &self.params.log_level {
            bundle.telemetry.log.level.clone_from(level);
        }
        bundle
    }
}
