//! RPC methods of this sidecar on the port of the store, besides those of the store itself. Bodies are JSON.

use std::{future::ready, sync::Arc};

use outrigger_changes::{
    leader::{
        Leader, canary, health, judges, progress,
        touched::{self, TrafficSurvey},
    },
    shared::{self, Voter},
};
use outrigger_diagnostics::status::authz_dry_run::RequestEvaluator;
use outrigger_process::{
    reload::ReloadHandle,
    rpc::{admit_tenant, reply},
};
use outrigger_rt::clock;
use outrigger_store::EmbeddedStore;

/// Registers the methods.
pub(super) fn register(store: &EmbeddedStore, leader: &Leader, reload: &ReloadHandle) {
    let (state, registry) = (Arc::clone(&leader.state), Arc::clone(&leader.registry));
    let observations = Arc::clone(&leader.observations);
    let evaluator = RequestEvaluator { state: Arc::clone(&state), reload: reload.clone() };
    let voter = Voter::new(Arc::clone(&state), reload.clone());
    let survey = TrafficSurvey {
        state: Arc::clone(&state),
        reload: reload.clone(),
        registry: Arc::clone(&registry),
        observations: Arc::clone(&observations),
    };
    store.set_other_handler(Box::new(move |call| {
        if let Err(refusal) = admit_tenant(&state, &call) {
            return Box::pin(ready(Err(refusal)));
        }
        match call.method.as_str() {
            shared::STATUS_METHOD => Box::pin(shared::handle_status_rpc(Arc::clone(&state), call)),
            shared::VOTE_METHOD => Box::pin(voter.clone().handle_rpc(call)),
            canary::COUNTS_METHOD => {
                observations.progress.record_query(clock::now());
                Box::pin(ready(canary::handle_counts_rpc(&registry, &call)))
            }
            health::HEALTH_METHOD => {
                Box::pin(ready(health::handle_rpc(&state, &registry, &observations, &call)))
            }
            judges::CALLERS_METHOD => {
                Box::pin(ready(judges::handle_callers_rpc(&state, &observations.callers, &call)))
            }
            touched::TOUCHED_METHOD => Box::pin(survey.clone().handle_rpc(call)),
            progress::PROGRESS_METHOD => Box::pin(ready(reply(&*observations.progress.steps()))),
            _ => Box::pin(evaluator.clone().handle_rpc(call)),
        }
    }));
}
