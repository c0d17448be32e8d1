//! Whose token is this? For a pod, the crate `kubernetes` asks its API server. For a task, the crate `certificates` asks the
//! shared entries.

use std::{collections::BTreeMap, pin::Pin, sync::Arc};

use crate::joining::Explanation;
use outrigger_identity::ca::TokenId;

/// What a server needs to admit pods.
pub struct PodAdmission {
    /// Tells whose a token is.
    pub reviewer: Arc<dyn TokenReviewer>,
    /// The namespace of the servers.
    pub namespace: Arc<str>,
    /// Their ServiceAccount.
    pub account: Arc<str>,
}

/// The pod that a token is bound to, as the API server names it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodIdentity {
    /// Its namespace.
    pub namespace: String,
    /// Its ServiceAccount.
    pub account: String,
    /// Its name.
    pub pod: String,
}

/// Why a token names no pod. The texts are logged and sent to the bearer, so they must not contain the token.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReviewError {
    /// The token is invalid, for another audience, not bound to a pod, or its pod is gone.
    #[error("{0}")]
    Rejected(String),
    /// There is no verdict; the bearer may try again.
    #[error("{0}")]
    Unavailable(String),
}

/// Reviews tokens.
pub trait TokenReviewer: Send + Sync {
    /// Accepts only a token for the audience `outrigger` that is bound to an existing pod. The caller limits the time, the
    /// rate and the number of open reviews, and may drop the future.
    fn review<'a>(
        &'a self,
        token: &'a str,
    ) -> Pin<Box<dyn Future<Output = Result<PodIdentity, ReviewError>> + Send + 'a>>;
}

/// What the entry that admits a task says about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TaskIdentity {
    /// Its service, which runs no server.
    pub service: String,
    /// The ID of the entry.
    pub entry: TokenId,
    /// Its tags.
    pub tags: BTreeMap<String, String>,
}

/// Why no entry admits a task. The texts are logged and sent to it, so they must not contain its token.
#[derive(Debug)]
pub enum TaskRefusal {
    /// The same token would fail again.
    Rejected(Explanation),
    /// There is no verdict; the task may try again.
    Unavailable(String),
}

/// Reviews the tokens of platforms.
pub trait TaskReviewer: Send + Sync {
    /// Accepts only a valid token that fits the entries of one service, which must be `service` if the task names one. Takes a
    /// few seconds at most. The caller limits the rate and the number of open reviews, and may drop the future.
    fn review<'a>(
        &'a self,
        token: &'a str,
        service: Option<&'a str>,
    ) -> Pin<Box<dyn Future<Output = Result<TaskIdentity, TaskRefusal>> + Send + 'a>>;
}
