//! Answers the paths of the admin API about health and status, and those that ask other members.

use std::sync::Arc;

use bytes::Bytes;

use crate::{
    explain,
    members::Sidecar,
    observe::Observer,
    status::{
        authz_dry_run::{RequestEvaluator, parse_dry_run},
        conditions::{Conditions, Parts},
        health, services, summary,
    },
};
use outrigger_admin::{
    Handlers, Problem,
    inspect::{InspectPath, InspectRequest},
    response::{AdminResponse, document},
};
use outrigger_api::shared::DryRunReport;
use outrigger_process::{
    calls::MemberCalls,
    reload::ReloadHandle,
    state::{Process, ProcessState},
};
use outrigger_rt::clock;
use outrigger_types::{Credential, Live};

/// Starts the tasks that check the conditions and answer other members, and registers the handlers of a running sidecar.
pub fn start(handlers: &mut Handlers, parts: Parts, reload: ReloadHandle, process: &mut Process) {
    let parts = Arc::new(parts);
    let conditions = Conditions::start(Arc::clone(&parts), process);
    let own = &Arc::new(Sidecar { parts, conditions, reload });
    explain::serve(own, process);
    let observer = Observer::start(Arc::clone(own), process);
    handlers.liveness.register(own, |_| health::liveness());
    handlers.readiness.register(own, |own| health::readiness(&own.parts));
    handlers.conditions.register(own, |own| own.conditions.names());
    handlers.status.register(own, |own| Ok(summary::running(&own.parts, &own.conditions)));
    handlers.services.register(own, |own| Ok(services::list(&own.parts.cell.load(), clock::now())));
    handlers.evaluate_request.register(own, evaluate_request);
    handlers.inspect.register(&observer, inspect);
}

/// Registers the handlers of a sidecar that waits for its first certificate. `reason` says why it has none.
pub fn register_waiting(handlers: &mut Handlers, state: Arc<ProcessState>, reason: &Arc<Live<String>>) {
    handlers.liveness.register(reason, |_| health::liveness());
    handlers.readiness.register(reason, |reason| health::readiness_without_certificate(&reason.load()));
    handlers.status.register(reason, move |reason| Ok(summary::waiting(&state, &reason.load())));
}

async fn evaluate_request(
    sidecar: Arc<Sidecar>,
    (body, token): (Bytes, Option<Credential>),
) -> Result<DryRunReport, Problem> {
    let trial = parse_dry_run(&body)?;
    let Parts { state, membership, store, .. } = &*sidecar.parts;
    let calls =
        MemberCalls::new(&state.running().bundle, membership.clone(), store.clone()).with_token(token);
    let evaluator = RequestEvaluator { state: Arc::clone(state), reload: sidecar.reload.clone() };
    evaluator.query_all(trial, &calls).await
}

async fn inspect(observer: Arc<Observer>, request: InspectRequest) -> Result<AdminResponse, Problem> {
    let (sidecar, token) = (&observer.sidecar, request.token.as_ref());
    match request.path {
        InspectPath::Observe(view) => observer.respond(view, request).await,
        InspectPath::Explain => Ok(document(&explain::explain(sidecar, &request.body, token).await?)),
        InspectPath::Access => Ok(document(&explain::access::collect(sidecar, token).await)),
    }
}
