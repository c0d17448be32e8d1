//! Puts a question to several sidecars, of which this one may be one, also without a mesh.

use std::sync::Arc;

use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout_at;

use crate::status::{
    conditions::{Conditions, Parts},
    node_names::NodeNames,
};
use outrigger_api::mesh::Unanswered;
use outrigger_membership::{Member, MemberState, QueryError};
use outrigger_process::{
    queries::{ANSWER_TIMEOUT, Asker, answer_members, ask_members, live_members},
    reload::ReloadHandle,
    state::Process,
};
use outrigger_rt::{Phase, clock};
use outrigger_types::{Credential, Mono};

/// A question between members. It and its answer are JSON that other releases read: add fields only with defaults.
pub(crate) trait Question: Serialize + DeserializeOwned + Send + Sync + 'static {
    const TOPIC: &'static str;
    type Answer: Serialize + DeserializeOwned + Send;

    /// Answers it for this sidecar.
    fn answer(
        &self,
        sidecar: &Sidecar,
        role: Role,
    ) -> impl Future<Output = Result<Self::Answer, String>> + Send;
}

/// Who asks.
pub(crate) enum Role {
    /// An operator, at this sidecar's admin API.
    LocalOperator,
    /// Another client of that API.
    Local,
    Member(Asker),
}

/// This sidecar.
#[derive(Clone)]
pub(crate) struct Sidecar {
    pub(crate) parts: Arc<Parts>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) reload: ReloadHandle,
}

/// A sidecar that can be asked. Its names are those that it has proved, not those that its answers claim.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) service: String,
    /// `None` for this sidecar.
    pub(crate) member: Option<Arc<Member>>,
}

/// The result of a question, sorted by name.
pub(crate) struct Answers<A> {
    pub(crate) given: Vec<(Node, A)>,
    pub(crate) missing: Vec<(Node, QueryError)>,
}

impl Sidecar {
    /// This sidecar, then the live members, then the dead ones whose name no later member has.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let view = self.parts.view();
        let dead = view.members.iter().filter(|one| one.state == MemberState::Dead && !view.is_replaced(one));
        let own = Node { name: self.node(), service: self.service().to_string(), member: None };
        [own].into_iter().chain(live_members(&view).chain(dead).filter_map(Node::of)).collect()
    }

    /// The nodes without those of other namespaces. They would refuse a pod, which is no problem of theirs.
    pub(crate) fn audience(&self, token: Option<&Credential>) -> Vec<Node> {
        let (mut nodes, own) = (self.nodes(), self.service());
        nodes.retain(|node| {
            token.is_some() || node.member.is_none() || self.parts.state.tenants.may_ask(&own, &node.service)
        });
        nodes
    }

    /// Asks all `nodes` at the same time. Dead ones are missing without being asked. Cancel-safe.
    pub(crate) async fn ask<Q: Question>(
        &self,
        nodes: Vec<Node>,
        question: &Q,
        token: Option<&Credential>,
        deadline: Mono,
    ) -> Answers<Q::Answer> {
        let (own, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| node.member.is_none());
        let (live, dead): (Vec<_>, Vec<_>) =
            others.into_iter().filter_map(|node| node.member).partition(|member| member.state.is_live());
        let here = async {
            let node = own.into_iter().next()?;
            let role = if token.is_some() { Role::LocalOperator } else { Role::Local };
            let answer = timeout_at(clock::instant(deadline), question.answer(self, role)).await;
            Some((
                node,
                answer.map_or(Err(QueryError::TimedOut), |answer| answer.map_err(QueryError::Refused)),
            ))
        };
        let there = async {
            let Some(mesh) = &self.parts.membership else { return Vec::new() };
            ask_members(mesh, live, Q::TOPIC, question, token, deadline).await
        };
        let (here, mut there) = tokio::join!(here, there);
        let death = || QueryError::Unreachable("the mesh takes it for dead".to_owned());
        there.extend(dead.into_iter().map(|member| (member, Err(death()))));
        let there = there.into_iter().filter_map(|(member, answer)| Some((Node::of(&member)?, answer)));
        let mut all: Vec<_> = here.into_iter().chain(there).collect();
        all.sort_by(|one, other| one.0.name.cmp(&other.0.name));
        let (mut given, mut missing) = (Vec::new(), Vec::new());
        for (node, answer) in all {
            match answer {
                Ok(answer) => given.push((node, answer)),
                Err(error) => missing.push((node, error)),
            }
        }
        Answers { given, missing }
    }

    /// Starts to answer `Q`, if there is a mesh.
    pub(crate) fn serve<Q: Question>(&self, process: &mut Process) {
        let Some(mesh) = self.parts.membership.clone() else { return };
        let (sidecar, state) = (self.clone(), Arc::clone(&self.parts.state));
        let answer = move |question: Q, asker| {
            let sidecar = sidecar.clone();
            async move { question.answer(&sidecar, Role::Member(asker)).await }
        };
        process.spawn_until(Phase::Stopped, Q::TOPIC, answer_members(mesh, state, Q::TOPIC, answer));
    }

    pub(crate) fn service(&self) -> Arc<str> {
        Arc::clone(&self.parts.cell.load().inbound.cluster.params.name)
    }

    pub(crate) fn node(&self) -> String {
        self.parts.state.running().bundle.node().to_string()
    }

    pub(crate) fn node_names(&self) -> NodeNames {
        NodeNames::of(self.parts.membership.as_ref(), &self.parts.cell.load())
    }
}

/// The deadline for a question that is put now, and that no other follows.
pub(crate) fn usual_deadline() -> Mono {
    clock::now().after(ANSWER_TIMEOUT)
}

impl<A> Answers<A> {
    pub(crate) fn unanswered(&self) -> Vec<Unanswered> {
        let named = self.missing.iter().map(|(node, error)| Unanswered {
            node: node.name.clone(),
            service: node.service.clone(),
            reason: match (error, &node.member) {
                (QueryError::Refused(reason), None) => reason.clone(),
                _ => error.to_string(),
            },
        });
        named.collect()
    }
}

impl Node {
    fn of(member: &Arc<Member>) -> Option<Self> {
        let facts = member.facts.as_ref()?;
        let (name, service) = (facts.node.to_string(), facts.service.to_string());
        Some(Self { name, service, member: Some(Arc::clone(member)) })
    }
}
