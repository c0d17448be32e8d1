//! RPC methods of this sidecar on the port of the store, besides those of the store itself. Bodies are JSON.

use std::{future::ready, sync::Arc};

use bytes::Bytes;
use http::StatusCode;
use serde::{Serialize, de::DeserializeOwned};

use super::{
    authz_dry_run::RequestEvaluator,
    canary::{self, Leader},
    health,
    reload::ReloadHandle,
    shared::{self, Voter},
};
use crate::{
    peer::rpc::{Call, Refusal},
    rt::clock,
    store::EmbeddedStore,
};

/// Parses the body of a call.
pub(super) fn parse_request<T: DeserializeOwned>(call: &Call) -> Result<T, Refusal> {
    serde_json::from_slice(&call.body)
        .map_err(|error| Refusal::new(StatusCode::BAD_REQUEST, error.to_string()))
}

/// Creates the body of a response.
pub(super) fn reply(body: &impl Serialize) -> Result<Bytes, Refusal> {
    let body = serde_json::to_vec(body).map(Bytes::from);
    body.map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Registers the methods.
pub(super) fn register(store: &EmbeddedStore, leader: &Leader, reload: &ReloadHandle) {
    let (state, registry) = (Arc::clone(&leader.state), Arc::clone(&leader.registry));
    let evaluator = RequestEvaluator { state: Arc::clone(&state), reload: reload.clone() };
    let voter = Voter::new(Arc::clone(&state), reload.clone());
    store.set_other_handler(Box::new(move |call| match call.method.as_str() {
        shared::STATUS_METHOD => Box::pin(shared::handle_status_rpc(Arc::clone(&state), call)),
        shared::VOTE_METHOD => Box::pin(voter.clone().handle_rpc(call)),
        canary::COUNTS_METHOD => {
            state.canaries.record_query(clock::now());
            Box::pin(ready(canary::handle_counts_rpc(&registry, &call)))
        }
        health::HEALTH_METHOD => Box::pin(ready(reply(&health::local(&state, &registry)))),
        canary::PROGRESS_METHOD => Box::pin(ready(reply(&*state.canaries.steps()))),
        _ => Box::pin(evaluator.clone().handle_rpc(call)),
    }));
}
