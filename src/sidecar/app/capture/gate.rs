//! Lets the application of a captured pod start again after a reboot: opens the gate that the sidecar's hook has shut (ADR 0100).

use std::{sync::Arc, time::Duration};

use outrigger_net::capture::gate::Gate;
use outrigger_process::state::{Process, ProcessState};
use outrigger_rt::{Phase, clock, run_blocking};

/// Shorter than the kubelet needs from a passed startup probe to the next container.
const READINESS_PAUSE: Duration = Duration::from_millis(20);
/// The kubelet itself tries a container only about every 10 s.
const RULES_PAUSE: Duration = Duration::from_secs(5);

/// Starts the task in the sidecar of a pod, which is known by `service.all_ports`.
pub(super) fn start(process: &mut Process) {
    if process.state.running().bundle.directory.local.all_ports {
        process.spawn_until(Phase::Draining, "gate of the pod", open_when_ready(Arc::clone(&process.state)));
    }
}

async fn open_when_ready(state: Arc<ProcessState>) {
    // The first call of the application must find a sidecar that serves it.
    while state.running().awaited.is_some() {
        tokio::time::sleep(READINESS_PAUSE).await;
    }

    let gate = run_blocking(Gate::of_pod);
    let mut has_warned = false;
    loop {
        let cause = match run_blocking(|| gate.open_if_captured()) {
            Ok(true) => return,
            Ok(false) => "the container `outrigger-rules` has not written the rules since the pod's network was created".to_owned(),
            Err(error) => error.to_string(),
        };

        // A pod without capture never gets rules, and has no hook that shuts its gate.
        if !has_warned && run_blocking(|| gate.is_shut()) {
            has_warned = true;
            tracing::warn!(cause, "the application is waiting for capture; if that stays so, delete the pod");
        }
        clock::next_tick(RULES_PAUSE).await;
    }
}
