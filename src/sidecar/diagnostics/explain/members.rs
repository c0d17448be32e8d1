//! Puts a question to several sidecars, of which this one may be one, also without a mesh.

use std::{net::SocketAddr, sync::Arc};

use serde::{Serialize, de::DeserializeOwned};
use tokio::time::timeout_at;

use crate::{
    explain::settings::Local,
    status::conditions::{Conditions, Parts},
};
use outrigger_api::mesh::Unanswered;
use outrigger_membership::{Facts, Handle, Member, MemberState, MembershipView, QueryError};
use outrigger_process::{
    queries::{Asker, answer_members, ask_members},
    reload::ReloadHandle,
    state::Process,
};
use outrigger_rt::{Phase, clock};
use outrigger_types::{ADDRESS_TAGS, ALT_ADDRESS, Mono, Secret};

/// A question between members. It and its answer are JSON that other releases read: add fields only with defaults.
pub(crate) trait Question: Serialize + DeserializeOwned + Send + Sync + 'static {
    const TOPIC: &'static str;
    type Answer: Serialize + DeserializeOwned + Send;

    /// Answers it for this sidecar.
    fn answer(&self, local: &Local) -> Result<Self::Answer, String>;
}

/// This sidecar.
#[derive(Clone)]
pub(crate) struct Sidecar {
    pub(crate) parts: Arc<Parts>,
    pub(crate) conditions: Arc<Conditions>,
    pub(crate) reload: ReloadHandle,
}

/// A sidecar that can be asked.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) name: Arc<str>,
    pub(crate) service: Arc<str>,
    /// Its inbound listener, as the mesh knows it.
    pub(crate) inbound: Option<SocketAddr>,
    /// The same at the other addresses that it announces.
    pub(crate) also_at: Vec<SocketAddr>,
    /// `None` for this sidecar.
    member: Option<Arc<Member>>,
}

/// The result of a question.
pub(crate) struct Answers<A> {
    /// Sorted by name.
    pub(crate) given: Vec<(Node, A)>,
    pub(crate) missing: Vec<Unanswered>,
}

impl Sidecar {
    /// This sidecar, then the live members, then the dead ones that have not come back.
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let (running, view) = (self.parts.state.running(), self.view());
        let facts = view.own.and_then(|own| view.member(own)?.facts.as_deref());
        let also_at = facts.map(other_listeners).unwrap_or_default();
        let inbound = facts.and_then(|facts| facts.endpoint).or(running.inbound);
        let (name, service) =
            (Arc::clone(running.bundle.node()), Arc::clone(&running.bundle.directory.local.name));
        let mut nodes = vec![Node { name, service, inbound, also_at, member: None }];
        // A question may have credentials, so it goes only to members that have proved their service.
        let live = view
            .members
            .iter()
            .filter(|one| view.own != Some(one.id) && one.state.is_live() && one.is_identified);
        nodes.extend(live.filter_map(Node::of));
        for dead in view.members.iter().filter(|one| one.state == MemberState::Dead).filter_map(Node::of) {
            if nodes.iter().all(|node| node.name != dead.name) {
                nodes.push(dead);
            }
        }
        nodes
    }

    /// Asks all `nodes` at the same time. Cancel-safe.
    pub(crate) async fn ask<Q: Question>(
        &self,
        nodes: Vec<Node>,
        question: &Q,
        token: Option<&Secret>,
        deadline: Mono,
    ) -> Answers<Q::Answer> {
        let (own, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(|node| node.member.is_none());
        let (live, dead): (Vec<_>, Vec<_>) =
            others.into_iter().filter_map(|node| node.member).partition(|member| member.state.is_live());
        let here = async {
            let node = own.into_iter().next()?;
            let answer = timeout_at(clock::instant(deadline), self.answer(question, None)).await;
            Some((node, answer.unwrap_or_else(|_| Err(QueryError::TimedOut.to_string()))))
        };
        let there = async {
            let Some(mesh) = &self.parts.membership else { return Vec::new() };
            ask_members(mesh, live, Q::TOPIC, question, token, deadline).await
        };
        let (here, there) = tokio::join!(here, there);
        let there =
            there.into_iter().map(|(member, answer)| (member, answer.map_err(|error| error.to_string())));
        let there = there.chain(dead.into_iter().map(|member| (member, Err("it is dead".to_owned()))));
        let mut all: Vec<_> =
            there.filter_map(|(member, answer)| Some((Node::of(&member)?, answer))).chain(here).collect();
        all.sort_by(|one, other| one.0.name.cmp(&other.0.name));
        let (mut given, mut missing) = (Vec::new(), Vec::new());
        for (node, answer) in all {
            match answer {
                Ok(answer) => given.push((node, answer)),
                Err(reason) => missing.push(Unanswered {
                    node: node.name.to_string(),
                    service: node.service.to_string(),
                    reason,
                }),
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
            async move { sidecar.answer(&question, Some(asker)).await }
        };
        process.spawn_until(Phase::Stopped, Q::TOPIC, answer_members(mesh, state, Q::TOPIC, answer));
    }

    /// `asker` is `None` for a client of this sidecar's admin API.
    async fn answer<Q: Question>(&self, question: &Q, asker: Option<Asker>) -> Result<Q::Answer, String> {
        let (file, _) = self.reload.current().await.map_err(|error| error.to_string())?;
        let (parts, running) = (Arc::clone(&self.parts), self.parts.state.running());
        let (config, shared) = (running.bundle, running.shared);
        // Without certificates, anybody could claim to be this service.
        let is_trusted = config.identity.is_none()
            || asker.is_none_or(|asker| asker.is_operator || asker.service == config.directory.local.name);
        question.answer(&Local {
            conditions: Arc::clone(&self.conditions),
            snapshot: parts.cell.load(),
            view: self.view(),
            parts,
            file,
            config,
            shared,
            is_trusted,
        })
    }

    fn view(&self) -> Arc<MembershipView> {
        self.parts.membership.as_ref().map(Handle::view).unwrap_or_default()
    }
}

fn other_listeners(facts: &Facts) -> Vec<SocketAddr> {
    let listener =
        |name: &str| Some(SocketAddr::new(facts.tags.get(name)?.parse().ok()?, facts.endpoint?.port()));
    ADDRESS_TAGS.into_iter().chain([ALT_ADDRESS]).filter_map(listener).collect()
}

impl Node {
    fn of(member: &Arc<Member>) -> Option<Self> {
        let facts = member.facts.as_ref()?;
        let (name, service) = (Arc::clone(&facts.node), Arc::clone(&facts.service));
        Some(Self {
            name,
            service,
            inbound: facts.endpoint,
            also_at: other_listeners(facts),
            member: Some(Arc::clone(member)),
        })
    }
}
