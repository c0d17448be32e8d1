//! A server's side of `relay.rs`: issues tickets to members, and carries out the signed changes that they hand over.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    Handlers,
    changes::RelayingMember,
    context::{Context, ServeParams},
    dispatch, endpoints,
    relay_messages::{Answer, Question},
    token_auth::TokenAuthenticator,
};
use outrigger_membership::Handle;
use outrigger_process::{
    queries::{self, RELAY_METHOD, answer_concurrently, reply},
    state::ProcessState,
};
use outrigger_rpc::Refusal;
use outrigger_rt::clock;

/// Answers members until the membership ends. The token and the names of the listener in `params` play no part.
pub fn serve_members(
    params: ServeParams,
    mesh: Handle,
    state: Arc<ProcessState>,
) -> impl Future<Output = ()> {
    let auth = TokenAuthenticator::new(None, params.operators.clone());
    let context = Arc::new(Context::new(params, auth));
    answer_concurrently(mesh, state, RELAY_METHOD, move |question| answer(Arc::clone(&context), question))
}

async fn answer(context: Arc<Context>, question: queries::Question) -> Result<Bytes, Refusal> {
    let relayed = match question.parse()? {
        Question::Ticket => {
            return reply(&context.tickets.issue(clock::now()).filter(|_| context.auth.has_operator()));
        }
        Question::Request(relayed) => {
            relayed.into_request(RelayingMember { service: question.asker.service, id: question.member })
        }
    };
    // Nothing may run with the rights of this sidecar alone.
    let admitted = relayed.filter(|(_, request)| {
        endpoints::is_for_server(request.method(), request.uri().path()) && context.auth.knows_signer(request)
    });
    let Some((caller, request)) = admitted else { return reply(&None::<Answer>) };
    let applied = |handlers: &Handlers| *handlers.applied_revision.read().borrow();
    let before = applied(&context.handlers);
    let response = Box::pin(dispatch::handle(&context, &caller, request)).await;
    reply(&Answer::of(response, Some(applied(&context.handlers)).filter(|after| *after != before)).await)
}
