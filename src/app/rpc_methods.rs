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
pub(super) fn question<T: DeserializeOwned>(call: &Call) -> Result<T, Refusal> {
    serde_json::from_slice(&call.body)
        .map_err(|error| Refusal::new(StatusCode::BAD_REQUEST, error.to_string()))
}

/// Creates the body of a response.
pub(super) fn reply(told: &impl Serialize) -> Result<Bytes, Refusal> {
    let told = serde_json::to_vec(told).map(Bytes::from);
    told.map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

/// Registers the methods.
pub(super) fn answer(store: &EmbeddedStore, leader: &Leader, reload: &ReloadHandle) {
    let (state, registry) = (Arc::clone(&leader.state), Arc::clone(&leader.registry));
    let judge = RequestEvaluator { state: Arc::clone(&state), reload: reload.clone() };
    let voter = Voter::new(Arc::clone(&state), reload.clone());
    store.answer_others_by(Box::new(move |call| match call.method.as_str() {
        shared::STANDING => Box::pin(shared::answer_standing(Arc::clone(&state), call)),
        shared::VOTE => Box::pin(voter.clone().answer(call)),
        canary::NUMBERS => {
            state.canaries.asked(clock::now());
            Box::pin(ready(canary::answer_numbers(&registry, &call)))
        }
        health::HEALTH => Box::pin(ready(reply(&health::own(&state, &registry)))),
        canary::PROGRESS => Box::pin(ready(reply(&*state.canaries.steps()))),
        _ => Box::pin(judge.clone().answer(call)),
    }));
}
