//! The handlers of the admin API that belong to no feature: metrics, the log level, the configuration and the store.

use std::{future::ready, sync::Arc};

use outrigger_admin::{Handlers, Problem};
use outrigger_api::sidecar::EffectiveConfig;
use outrigger_config as config;
use outrigger_process::state::Process;
use outrigger_rt::clock;
use outrigger_store::Store;
use outrigger_telemetry::log::LogHandle;
use outrigger_types::Live;

/// Returns the handlers that work from the start of the process. All others give `reason` until a feature registers them.
pub(super) fn at_start(process: &Process, log: &Arc<LogHandle>, reason: &Arc<Live<String>>) -> Handlers {
    let mut handlers = Handlers::new(reason);
    handlers.metrics.register(&process.registry, |registry| registry.render(clock::now()));
    handlers.openmetrics.register(&process.registry, |registry| registry.render_openmetrics(clock::now()));
    handlers.config.register(&process.state, |state| {
        Ok(EffectiveConfig(config::effective_json(&state.running().bundle)))
    });
    handlers.log_level.register(log, LogHandle::level);
    handlers.set_log_level.register(log, |log, level| ready(log.set(&level).map_err(Problem::invalid)));
    handlers
}

/// Returns the handlers of a sidecar that has started, before its features register theirs.
pub(super) fn running(process: &Process, log: &Arc<LogHandle>, store: Option<Store>) -> Handlers {
    let reason = Live::new(Arc::new("this sidecar has no handler for the path".to_owned()));
    let mut handlers = at_start(process, log, &Arc::new(reason));
    handlers
        .service
        .register(&process.state, |state| Some(Arc::clone(&state.running().bundle.directory.local.name)));
    handlers.backup_recipients.register(&process.state, |state| {
        let bundle = state.running().bundle;
        bundle.store.as_ref().map(|store| store.backup_recipients.clone()).unwrap_or_default()
    });
    handlers.store.register(&Arc::new(store), |store| Ok(store.clone()));
    handlers
}
