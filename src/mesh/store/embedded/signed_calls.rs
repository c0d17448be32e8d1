//! What an operator's signature lets another node do in the store (ADR 0092). A signature of the call itself counts for that
//! call. A signed request to the admin API counts for all calls of a server, which has checked it. From any other node it
//! counts only for the reads that it names, since no receiver can tell which writes follow from a request.

use std::{sync::Arc, time::Duration};

use super::EmbeddedStore;
use crate::{protocol::Query, raft::Node};
use outrigger_identity::operators::{Signatory, is_recent};
use outrigger_rpc::Call;
use outrigger_store_core::area::{OWN_PREFIX, SHARED_PREFIXES};
use outrigger_types::{
    SpiffeId,
    operator::{OPERATOR_AUTHOR, SignedRequest},
};

/// What a call may do beyond the rights of its sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rights {
    /// Nothing.
    Own,
    /// Read the shared configuration as a member does, although it comes from a pod.
    Reader,
    /// Everything.
    Operator,
}

/// The verified signature of a call, if it has one.
pub(crate) struct SignedCall {
    signatory: Option<Signatory>,
    /// Whether the signature counts whatever the call is.
    is_vouched_for: bool,
}

impl EmbeddedStore {
    /// Checks the signature of `call`, as it was received.
    pub(crate) fn signed_call(&self, call: &Call, node: &Node) -> SignedCall {
        let owners = &self.inner.owners;
        let signatory = call.operator_signature.as_ref().and_then(|one| one.signatory(&owners.operators));
        let is_vouched_for = signatory.as_ref().is_some_and(|signatory| {
            // Without identities anybody can pose as a server.
            signatory.request.as_ref().is_none_or(|request| {
                self.inner.permissions.permits_caller(call, node)
                    && (owners.identity.is_some() || is_recent(request.at_ms))
            })
        });
        #[cfg(feature = "planted-bugs")]
        if crate::planted::is_active(crate::planted::Bug::AnyOperator) && call.operator_signature.is_some() {
            let operator = owners.operators.all().into_iter().next();
            let signatory = operator.map(|operator| Signatory { operator, request: None });
            return SignedCall { signatory, is_vouched_for: true };
        }
        SignedCall { signatory, is_vouched_for }
    }

    /// The rights of a call that asks `query`.
    pub(super) fn rights_to_read(&self, signed: &SignedCall, call: &Call, query: &Query) -> Rights {
        let Some(signatory) = &signed.signatory else { return Rights::Own };
        let request = signatory.request.as_ref().filter(|_| !signed.is_vouched_for);
        let rights = if signatory.may_change() && request.is_none_or(|request| names(request, query)) {
            Rights::Operator
        } else if is_about_mesh(query) && request.is_none_or(|request| shows_state(request)) {
            Rights::Reader
        } else {
            return Rights::Own;
        };
        let sender = call.caller.as_ref().map(SpiffeId::service).map(Option::unwrap_or_default);
        let is_admitted =
            request.is_none_or(|request| self.inner.owners.operators.admits(request, sender, READ_TIME));
        if is_admitted { rights } else { Rights::Own }
    }
}

impl SignedCall {
    /// Whether the call may change everything.
    pub(crate) fn is_operator(&self) -> bool {
        self.is_vouched_for && self.signatory.as_ref().is_some_and(Signatory::may_change)
    }

    /// Returns the author that a node has given, but without a claim to be an operator that it has not proved.
    pub(super) fn checked_author(&self, author: Arc<str>) -> Arc<str> {
        let proved = self.signatory.as_ref().filter(|_| self.is_operator()).map(|one| &*one.operator.name);
        let mut claimed = author.split(OPERATOR_AUTHOR).skip(1).map(|rest| rest.split(' ').next());
        if claimed.all(|name| name == proved) {
            author
        } else {
            author.replace(OPERATOR_AUTHOR, UNPROVED).into()
        }
    }
}

/// Whether `request` reads the very key or prefix of `query`.
fn names(request: &SignedRequest, query: &Query) -> bool {
    let (parameter, name) = match query {
        Query::Get(key) => ("key", key.as_str()),
        Query::Scan { prefix, .. } => ("prefix", &**prefix),
        Query::Changes { prefix, .. } => ("watch", &**prefix),
        Query::Past { .. } | Query::RevisionAt { .. } => return false,
    };
    let lists_all =
        parameter == "prefix" && ["key", "watch"].iter().all(|one| request.parameter(one).is_none());
    let named = request.parameter(parameter).or_else(|| lists_all.then(String::new));
    request.method == "GET" && request.path() == "/v1/kv" && named.as_deref() == Some(name)
}

fn shows_state(request: &SignedRequest) -> bool {
    request.is_login()
        || ["/v1/state", "/v1/canaries", "/v1/rollouts"].iter().any(|path| request.path().starts_with(path))
}

/// Whether `query` reads no keys of applications.
fn is_about_mesh(query: &Query) -> bool {
    query
        .name()
        .is_none_or(|name| SHARED_PREFIXES.iter().chain(&[OWN_PREFIX]).any(|one| name.starts_with(one)))
}

/// As long as [`OPERATOR_AUTHOR`], so that the author stays within its limit.
const UNPROVED: &str = "unproved/";
/// The longest watch of the admin API, and some time for the store.
const READ_TIME: Duration = Duration::from_secs(70);
