//! Hands a signed change to a server, which carries it out as if the command had asked there (ADR 0092). The store cannot tell
//! which writes follow from a request, so it takes an operator's signed request only from a server.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use data_encoding::BASE64;
use futures_util::future::select_ok;
use http::{Request, StatusCode, header::IF_MATCH};
use serde_json::Value;

use super::{
    Handlers, Problem, await_applied,
    body::{Body, read_escaped_body},
    context::Context,
    relay_messages::{Answer, Question, Relayed},
    response::{self, AdminResponse, Author},
};
use outrigger_membership::Member;
use outrigger_process::{calls::MemberCalls, queries::RELAY_METHOD};
use outrigger_rt::clock;
use outrigger_store::{EmbeddedStore, Replicated as _, Role, Store};
use outrigger_store_core::key::Revision;
use outrigger_types::{IDEMPOTENCY_KEY, Mono, operator::SignedRequest};

/// A member's way to the servers.
struct Servers {
    calls: MemberCalls,
    store: Option<Store>,
    started: Mono,
}

/// Registers the handlers with which this sidecar reaches a server.
pub fn register_relay(handlers: &mut Handlers, calls: MemberCalls, store: Option<Store>) {
    let servers = &Arc::new(Servers { calls: calls.with_large_answers(), store, started: clock::now() });
    handlers.server_ticket.register(servers, |servers, ()| async move { Ok(servers.ticket().await) });
    handlers.relay.register(servers, Servers::send);
}

/// Has the server of `ticket` carry out `request`. Returns `None` if that does not know the key; nothing has happened then.
pub(super) async fn relay(
    context: &Context,
    (signed, ticket): (&SignedRequest, &str),
    user: String,
    request: Request<Body>,
) -> Result<Option<AdminResponse>, Problem> {
    let (started, headers) = (clock::now(), request.headers());
    let text =
        |value: Option<&http::HeaderValue>| value.and_then(|value| value.to_str().ok()).map(str::to_owned);
    let relayed = Relayed {
        ticket: ticket.to_owned(),
        signature: signed.text().to_owned(),
        method: request.method().to_string(),
        target: request.uri().to_string(),
        idempotency_key: text(headers.get(IDEMPOTENCY_KEY)),
        if_match: text(headers.get(IF_MATCH)),
        user,
        body: BASE64.encode(&read_escaped_body(request).await?),
    };
    let Some(answer) = context.handlers.relay.run(relayed).await? else { return Ok(None) };
    let mut document: Value = serde_json::from_str(&answer.body).unwrap_or_default();
    // The client is to read its own write here, not only on the server.
    if let Some((written, applied)) = document["revision"].as_u64().zip(answer.applied)
        && let Some(pending) = await_applied::wait(
            context.handlers.applied_revision.read(),
            Revision(written.min(applied)),
            started,
        )
        .await
    {
        document["pending"] = pending.into();
    }
    let status = StatusCode::from_u16(answer.status).unwrap_or(StatusCode::BAD_GATEWAY);
    let mut response = if status.is_success() {
        response::json(status, &document)
    } else {
        response::problem(status, &document)
    };
    if let Some(author) = answer.author {
        response.extensions_mut().insert(Author(author));
    }
    Ok(Some(response::with_detail(response, answer.detail.unwrap_or_default())))
}

impl Servers {
    /// The ticket of a server, with its ID. There is none if this sidecar can do the job itself, or no server answers.
    async fn ticket(&self) -> Option<String> {
        let store =
            self.store.as_ref().and_then(Store::embedded).filter(|store| store.role() == Role::Watcher)?;
        let deadline = clock::now().after(TICKET_TIMEOUT).min(self.started.after(JOINING_TIME));
        loop {
            if let Some(answer) = self.ask_for_ticket(store).await {
                return answer;
            }
            if clock::now() >= deadline || self.knows_older_server() {
                return None;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Returns `None` if no server answers.
    async fn ask_for_ticket(&self, store: &EmbeddedStore) -> Option<Option<String>> {
        let (leader, question) = (store.status().leader, &encode(&Question::Ticket));
        let ask = async |member: Arc<Member>| {
            let ticket: Option<String> =
                self.calls.ask(&member, RELAY_METHOD, question, TICKET_TIMEOUT).await.map_err(drop)?;
            Ok::<_, ()>(ticket.map(|ticket| format!("{ticket}@{}", member.id)))
        };
        // Another server may be on the wrong side of a partition.
        let (first, rest): (Vec<_>, Vec<_>) =
            self.candidates(store).into_iter().partition(|member| Some(member.id.to_string()) == leader);
        for servers in [first, rest].into_iter().filter(|servers| !servers.is_empty()) {
            if let Ok((ticket, _)) = select_ok(servers.into_iter().map(|one| Box::pin(ask(one)))).await {
                return Some(ticket);
            }
        }
        None
    }

    /// Such a server gives no ticket, however long one waits.
    fn knows_older_server(&self) -> bool {
        let view = self.calls.view();
        let mut all = view.members.iter().filter_map(|member| member.facts.as_ref());
        all.any(|facts| facts.store.as_ref().is_some_and(|role| role.is_server) && !facts.knows_release_0_6())
    }

    fn candidates(&self, store: &EmbeddedStore) -> Vec<Arc<Member>> {
        let view = self.calls.view();
        let is_server = |member: &&Arc<Member>| {
            let facts = member.facts.as_ref().filter(|_| member.state.is_live());
            facts.is_some_and(|facts| facts.knows_release_0_6()) && store.is_server(member.id.0)
        };
        view.members.iter().filter(is_server).take(MAX_ASKED).cloned().collect()
    }

    async fn send(self: Arc<Self>, relayed: Relayed) -> Result<Option<Answer>, Problem> {
        let (view, id) = (self.calls.view(), relayed.ticket.split_once('@').map(|(_, id)| id.to_owned()));
        let server = view.members.iter().find(|member| Some(member.id.to_string()) == id);
        let server = server
            .ok_or_else(|| Problem::new(StatusCode::SERVICE_UNAVAILABLE, "the server has left the mesh"))?;
        let question = encode(&Question::Request(Box::new(relayed)));
        self.calls.ask(server, RELAY_METHOD, &question, REQUEST_TIMEOUT).await.map_err(|error| {
            let detail = format!(
                "no response from the server that carries out the request: {error}; it may have taken effect"
            );
            Problem::new(StatusCode::GATEWAY_TIMEOUT, detail)
        })
    }
}

fn encode(question: &Question) -> Bytes {
    // Cannot fail: the buffer is in memory.
    serde_json::to_vec(question).unwrap_or_default().into()
}

/// Two rounds must fit into the five seconds that a command waits.
const TICKET_TIMEOUT: Duration = Duration::from_millis(1500);
/// For so long after its start, a sidecar may not have met the servers yet.
const JOINING_TIME: Duration = Duration::from_secs(6);
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// Longer than any change takes with its votes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// More than the voters and standbys of the largest store.
const MAX_ASKED: usize = 8;
