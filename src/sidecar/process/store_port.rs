//! Questions on the port of the store, where release 0.3 and earlier ones ask and answer about changes. This file serves
//! only a mesh that is being upgraded from such a release; `queries.rs` has the way of later ones.

use http::StatusCode;

use crate::{
    queries::{Asker, Question},
    state::ProcessState,
    tenants::NOT_FOR_PODS,
};
use outrigger_membership::Facts;
use outrigger_rpc::{Call, Refusal};
use outrigger_rt::clock;
use outrigger_types::SpiffeId;

/// Whether a member answers about changes only on the port of the store. Release 0.3 calls itself 0.2.0.
pub fn is_needed_for(facts: &Facts) -> bool {
    ["0.1.", "0.2.", "0.3."].iter().any(|release| facts.version.starts_with(release))
}

/// Returns the question in `call`.
///
/// # Errors
/// For a pod of another namespace, unless the operator has signed the call.
pub fn admit(state: &ProcessState, call: &Call) -> Result<Question, Refusal> {
    let (bundle, service) = (state.running().bundle, call.caller.as_ref().and_then(SpiffeId::service));
    let signed = bundle.admin.access.operator.zip(call.operator_signature.as_ref());
    let is_operator = signed.is_some_and(|(key, signature)| signature.is_signed_by(&key, clock::wall_ms()));
    if !is_operator
        && service.is_some_and(|asker| !state.tenants.may_ask(asker, &bundle.directory.local.name))
    {
        return Err(Refusal::new(StatusCode::FORBIDDEN, NOT_FOR_PODS));
    }
    let asker = Asker { service: service.unwrap_or_default().into(), is_operator };
    Ok(Question { body: call.body.clone(), asker, member: call.from, deadline: call.deadline })
}
