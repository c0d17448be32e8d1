//! Asks members about changes of the shared configuration, and tells which of them share this sidecar's store. The
//! questions are those of `queries.rs`.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use serde::{Serialize, de::DeserializeOwned};
use tokio::sync::Semaphore;

use crate::queries::{UNKNOWN_QUESTION, envelope};
use outrigger_config::Config;
use outrigger_identity::TlsRefusal;
use outrigger_membership::{
    Facts, Handle, MAX_QUERY, Member, MemberState, MembershipView, QueryError, UNKNOWN_TOPIC,
};
use outrigger_store::{Backend, Store};
use outrigger_types::{Credential, FEATURES};

/// How long a member has for an answer that is little work. It includes the five round trips of a new connection, also
/// between continents.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Most large questions on their way at a time, because each connection encrypts its own copy.
const MAX_LARGE_IN_FLIGHT: usize = 16;

/// Asks the members of the mesh; clones are cheap.
#[derive(Clone)]
pub struct MemberCalls {
    mesh: Option<Handle>,
    store: Option<Store>,
    /// Set if this sidecar uses etcd.
    etcd: Option<Arc<str>>,
    token: Option<Credential>,
    large: Arc<Semaphore>,
    takes_large_answers: bool,
}

/// Why a member has not answered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// Its release does not know the question.
    #[error("the version of the node does not support this request")]
    Unknown,
    /// One of the two has only just joined, or they have not reached each other yet.
    #[error("the identity of the node is not verified yet")]
    Unverified,
    /// It cannot take part in the mesh.
    #[error("its certificate is revoked or has expired")]
    LockedOut,
    /// It did not respond, or refused the question.
    #[error("{0}")]
    Failed(String),
}

/// The feature by which sidecars that use the same keys in etcd know each other; `None` for other stores.
pub fn etcd_feature(bundle: &Config) -> Option<String> {
    let Backend::Etcd(etcd) = &bundle.store.as_ref()?.backend else { return None };
    // FNV-1a: the tag has little room, and all releases must compute the same.
    let hash = etcd
        .prefix
        .bytes()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(byte)).wrapping_mul(0x0100_0193));
    Some(format!("etcd-{hash:08x}"))
}

impl MemberCalls {
    /// Without a `mesh` there is nobody to ask.
    pub fn new(bundle: &Config, mesh: Option<Handle>, store: Option<Store>) -> Self {
        let (etcd, large) =
            (etcd_feature(bundle).map(Arc::from), Arc::new(Semaphore::new(MAX_LARGE_IN_FLIGHT)));
        Self { mesh, store, etcd, token: None, large, takes_large_answers: false }
    }

    /// Signs the questions with the operator's `token`, if there is one.
    pub fn with_token(self, token: Option<Credential>) -> Self {
        let Some(token) = token else { return self };
        Self { token: Some(token), ..self }
    }

    /// For questions to a single member, whose answers may be as large as a change.
    pub fn with_large_answers(self) -> Self {
        Self { takes_large_answers: true, ..self }
    }

    /// The members as they are now.
    pub fn view(&self) -> Arc<MembershipView> {
        self.mesh.as_ref().map(Handle::view).unwrap_or_default()
    }

    /// The same, after the members that have not proved their identity were asked to. Cancel-safe.
    pub async fn proved_view(&self) -> Arc<MembershipView> {
        let Some(mesh) = &self.mesh else { return Arc::default() };
        mesh.proved_view().await
    }

    /// Whether the member with `facts` says that it uses the store of this sidecar.
    pub fn shares_store(&self, facts: &Facts) -> bool {
        match &self.etcd {
            Some(own) => facts.tags.get(FEATURES).is_some_and(|all| all.split(' ').any(|one| one == &**own)),
            None => self.store.is_some() && facts.store.is_some(),
        }
    }

    /// The other members of `view` that are alive, use the store, and for whose facts `is_concerned` holds.
    pub fn store_users(
        &self,
        view: &MembershipView,
        is_concerned: impl Fn(&Facts) -> bool,
    ) -> Vec<Arc<Member>> {
        let alive =
            view.members.iter().filter(|one| view.own != Some(one.id) && one.state == MemberState::Alive);
        let is_asked = |facts: &Arc<Facts>| self.shares_store(facts) && is_concerned(facts);
        alive.filter(|one| one.facts.as_ref().is_some_and(is_asked)).cloned().collect()
    }

    /// Asks all `members` at the same time, each within [`CALL_TIMEOUT`]. Returns their names, IDs and answers. Cancel-safe.
    pub async fn ask_all<A: DeserializeOwned>(
        &self,
        members: Vec<Arc<Member>>,
        topic: &'static str,
        question: &(impl Serialize + Sync + ?Sized),
    ) -> Vec<(Arc<str>, u64, Result<A, CallError>)> {
        let question = &Bytes::from(serde_json::to_vec(question).unwrap_or_default());
        let ask = |member: Arc<Member>| async move {
            let node = Arc::clone(&member.facts.as_ref()?.node);
            Some((node, member.id.0, self.ask(&member, topic, question, CALL_TIMEOUT).await))
        };
        let asked: Vec<_> = members.into_iter().map(ask).collect();
        join_all(asked).await.into_iter().flatten().collect()
    }

    /// Puts `question`, which is JSON, to `member`. It gets the question only if it proves the service in its facts. `limit`
    /// begins when a large question has its turn. Cancel-safe.
    pub async fn ask<A: DeserializeOwned>(
        &self,
        member: &Member,
        topic: &'static str,
        question: &Bytes,
        limit: Duration,
    ) -> Result<A, CallError> {
        let (Some(mesh), Some(facts)) = (&self.mesh, &member.facts) else {
            return Err(CallError::Unverified);
        };
        let embedded = self.store.as_ref().and_then(Store::embedded);
        if embedded.is_some_and(|store| store.is_impostor(member.id.0, &facts.service)) {
            return Err(CallError::Unverified);
        }
        let _turn = if question.len() > MAX_QUERY { self.large.acquire().await.ok() } else { None };
        let body = envelope(member, (topic, question), self.token.as_ref(), limit);
        let queries =
            if self.takes_large_answers { mesh.queries().with_large_answers() } else { mesh.queries() };
        // Boxed, so that the futures of all callers stay small.
        let answer = Box::pin(queries.ask_as_known(member, topic, body, limit)).await.map_err(|error| {
            CallError::of_query(error, !member.is_identified && mesh.view().follows(member))
        })?;
        serde_json::from_slice(&answer).map_err(|error| CallError::Failed(error.to_string()))
    }
}

impl CallError {
    fn of_query(error: QueryError, lacks_proof: bool) -> Self {
        match error {
            QueryError::Refused(reason) if [UNKNOWN_TOPIC, UNKNOWN_QUESTION].contains(&&*reason) => {
                Self::Unknown
            }
            QueryError::Certificate(TlsRefusal::Revoked | TlsRefusal::Expired) => Self::LockedOut,
            QueryError::TimedOut | QueryError::Unreachable(_) if lacks_proof => Self::Unverified,
            error => Self::Failed(error.to_string()),
        }
    }
}
