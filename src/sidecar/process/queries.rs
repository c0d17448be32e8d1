//! Questions to members and their answers, in JSON. An operator signs a question, or the request that leads to it.
//! `membership` has the connections.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use http::{HeaderValue, StatusCode};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{state::ProcessState, tenants::NOT_FOR_PODS};
use outrigger_api::mesh::Unanswered;
use outrigger_identity::{ca::MachineId, operators::Signatory};
use outrigger_membership::{Handle, Member, MembershipView, Query, QueryError};
use outrigger_rpc::{OperatorSignature, Refusal, sign_call};
use outrigger_rt::clock;
use outrigger_types::{Credential, Mono, operator::SignedRequest};

/// How long members have for an answer. It leaves time to respond within two seconds.
pub const ANSWER_TIMEOUT: Duration = Duration::from_millis(1500);

/// The reason for which a member refuses a question that it cannot read.
pub(crate) const UNKNOWN_QUESTION: &str = "it does not know this question";
/// The topic with which a member hands an operator's request to a server. Pods may do so too: the server checks the request.
pub const RELAY_METHOD: &str = "operators/relay";
/// How long a sidecar may go on asking for one signed request. Following a request takes several rounds.
const QUESTION_TIME: Duration = Duration::from_secs(5);
/// The longest time that a member is believed to wait for an answer.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// The member that asks.
#[derive(Clone, Debug)]
pub struct Asker {
    /// Its service.
    pub service: Arc<str>,
    /// The machine in its certificate, if that names one.
    pub machine: Option<MachineId>,
    /// Whether an operator of either role has signed the question, or a request that leads to questions about its topic.
    pub is_operator: bool,
    /// That request.
    pub request: Option<Arc<SignedRequest>>,
}

/// A question of a member that may ask it.
#[derive(Debug)]
pub struct Question {
    /// JSON.
    pub body: Bytes,
    /// Who asks.
    pub asker: Asker,
    /// The ID that the member claims. Only its service is proved.
    pub member: u64,
    /// When the member stops waiting.
    pub deadline: Mono,
}

impl Question {
    /// Parses the body.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, Refusal> {
        serde_json::from_slice(&self.body)
            .map_err(|_| Refusal::new(StatusCode::BAD_REQUEST, UNKNOWN_QUESTION))
    }
}

/// Creates the body of an answer.
pub fn reply(body: &impl Serialize) -> Result<Bytes, Refusal> {
    let body = serde_json::to_vec(body).map(Bytes::from);
    body.map_err(|error| Refusal::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
}

#[derive(Serialize, Deserialize)]
struct Envelope {
    /// JSON as a string, since the signature covers its bytes.
    question: String,
    signature: Option<String>,
    /// How long the member waits for the answer.
    #[serde(default)]
    wait_ms: Option<u64>,
}

/// The other members that may answer: those that are alive or suspected, and have described themselves.
pub fn live_members(view: &MembershipView) -> impl Iterator<Item = &Arc<Member>> {
    view.members.iter().filter(|one| view.own != Some(one.id) && one.state.is_live() && one.facts.is_some())
}

/// Asks all `members` at the same time. Cancel-safe.
pub async fn ask_members<A: DeserializeOwned>(
    mesh: &Handle,
    members: Vec<Arc<Member>>,
    topic: &'static str,
    question: &(impl Serialize + Sync),
    token: Option<&Credential>,
    deadline: Mono,
) -> Vec<(Arc<Member>, Result<A, QueryError>)> {
    let question = Bytes::from(serde_json::to_vec(question).unwrap_or_default());
    let queries = &mesh.queries();
    let ask = |member: Arc<Member>| {
        let body = envelope(&member, (topic, &question), token, deadline.since(clock::now()));
        async move {
            let answer = queries.ask_as_known(&member, topic, body, deadline.since(clock::now())).await;
            let unreadable = |_| QueryError::Refused("its answer cannot be read".to_owned());
            (member, answer.and_then(|answer| serde_json::from_slice(&answer).map_err(unreadable)))
        }
    };
    let asked: Vec<_> = members.into_iter().map(ask).collect();
    join_all(asked).await
}

/// Wraps a question about a topic for `member`, which has `limit` for its answer.
pub(crate) fn envelope(
    member: &Member,
    (topic, question): (&str, &Bytes),
    token: Option<&Credential>,
    limit: Duration,
) -> Vec<u8> {
    let signature = token.and_then(|token| sign_call(token, member.id.0, topic, question, clock::wall_ms()));
    let envelope = Envelope {
        question: String::from_utf8_lossy(question).into_owned(),
        signature: signature.and_then(|value| value.to_str().ok().map(str::to_owned)),
        wait_ms: u64::try_from(limit.as_millis()).ok(),
    };
    serde_json::to_vec(&envelope).unwrap_or_default()
}

/// Answers the questions about `topic`, one after the other, until the membership ends.
pub async fn answer_members<Q: DeserializeOwned, A: Serialize, F: Future<Output = Result<A, String>>>(
    mesh: Handle,
    state: Arc<ProcessState>,
    topic: &'static str,
    answer: impl Fn(Q, Asker) -> F,
) {
    let mut queries = mesh.queries().subscribe(topic);
    while let Some(mut query) = queries.recv().await {
        let parsed = admit(&mut query, topic, &mesh, &state)
            .and_then(|question| Ok((question.parse().map_err(|refusal| refusal.text)?, question.asker)));
        let result = match parsed {
            Ok((question, asker)) => answer(question, asker).await,
            Err(reason) => Err(reason),
        };
        query
            .answer(result.and_then(|answer| serde_json::to_vec(&answer).map_err(|error| error.to_string())));
        // Health checks and the admin API share this thread.
        tokio::task::yield_now().await;
    }
}

/// Answers the questions about `topic` side by side, so that one may wait for something, until the membership ends. They
/// may be large. An answer is dropped when its member stops waiting, so the connections of the gossip port limit their
/// number.
pub fn answer_concurrently<F: Future<Output = Result<Bytes, Refusal>>>(
    mesh: Handle,
    state: Arc<ProcessState>,
    topic: &'static str,
    answer: impl Fn(Question) -> F,
) -> impl Future<Output = ()> {
    // Before the task first runs, since a member takes a topic without a subscriber for one of another release.
    let mut queries = mesh.queries().subscribe_large(topic);
    async move {
        let mut answers = FuturesUnordered::new();
        loop {
            tokio::select! {
                query = queries.recv() => {
                    let Some(mut query) = query else { return };
                    match admit(&mut query, topic, &mesh, &state) {
                        Ok(question) => answers.push(answer_unless_abandoned(query, answer(question))),
                        Err(reason) => query.answer(Err(reason)),
                    }
                }
                // Health checks and the admin API share this thread.
                Some(()) = answers.next() => tokio::task::yield_now().await,
            }
        }
    }
}

async fn answer_unless_abandoned(mut query: Query, answer: impl Future<Output = Result<Bytes, Refusal>>) {
    let answer = tokio::select! {
        biased;
        () = query.abandoned() => return,
        answer = answer => answer,
    };
    query.answer(answer.map(Vec::from).map_err(|refusal| refusal.text));
}

/// Takes the question out of `query`, or says why the member gets no answer.
fn admit(query: &mut Query, topic: &str, mesh: &Handle, state: &ProcessState) -> Result<Question, String> {
    let Envelope { question, signature, wait_ms } =
        serde_json::from_slice(&std::mem::take(&mut query.body)).map_err(|_| UNKNOWN_QUESTION)?;
    let body = Bytes::from(question);
    let signatory = signature.and_then(|signature| signatory(&signature, (topic, &body), mesh, state));
    let signatory = signatory.filter(|signatory| {
        signatory.request.as_ref().is_none_or(|request| {
            leads_to(request, topic) && state.operators.admits(request, Some(&query.service), QUESTION_TIME)
        })
    });
    let (is_operator, request) = (signatory.is_some(), signatory.and_then(|one| one.request).map(Arc::from));
    if !is_operator
        && topic != RELAY_METHOD
        && !state.tenants.may_ask(&query.service, &state.running().bundle.directory.local.name)
    {
        return Err(NOT_FOR_PODS.to_owned());
    }
    let deadline = clock::now().after(wait_ms.map_or(ANSWER_TIMEOUT, Duration::from_millis).min(MAX_WAIT));
    let asker = Asker { service: Arc::clone(&query.service), machine: query.machine, is_operator, request };
    Ok(Question { body, asker, member: query.from.0, deadline })
}

/// Names a member whose answer is missing.
pub fn unanswered(member: &Member, reason: &impl ToString) -> Unanswered {
    let (node, service) = match &member.facts {
        Some(facts) => (facts.node.to_string(), facts.service.to_string()),
        None => (member.address.to_string(), String::new()),
    };
    Unanswered { node, service, reason: reason.to_string() }
}

/// Whether the path of `request` makes a sidecar ask about `topic`.
fn leads_to(request: &SignedRequest, topic: &str) -> bool {
    let paths: &[&str] = match topic {
        "observe/status" => &["/v1/mesh/status"],
        "observe/traffic" => &["/v1/mesh/traffic"],
        "observe/requests" => &["/v1/mesh/tap", "/v1/mesh/requests"],
        "explain/access" => &["/v1/mesh/access"],
        "explain/inbound" | "explain/outbound" => &["/v1/explain"],
        "rules/try" => return request.path() == "/v1/intentions",
        _ => return false,
    };
    request.is_login() || paths.iter().any(|path| request.path().starts_with(path))
}

fn signatory(
    signature: &str,
    (topic, body): (&str, &Bytes),
    mesh: &Handle,
    state: &ProcessState,
) -> Option<Signatory> {
    let value = HeaderValue::from_str(signature).ok()?;
    let signature = OperatorSignature::parse(&value, mesh.view().own?.0, topic, body)?;
    signature.signatory(&state.operators)
}
