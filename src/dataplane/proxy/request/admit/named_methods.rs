//! Judges the methods that a request names in place of its own, as in `_method=DELETE`. The application may or may not
//! obey, so the request must be allowed with its own method and with each named one: by the routes of a listener for
//! visitors, by the rules, and by the authorizer.

use std::{cell::Cell, rc::Rc, sync::Arc};

use http::{HeaderValue, Method, request::Parts};
use http_body::Body as _;

use super::ext_authz;
use crate::{
    context::{Carriage, Downstream, authz_state::AccessSubject},
    message::{
        body::UploadFault,
        body_guard::{Form, Verdict},
    },
    request::{
        client_request::ClientRequest,
        record::{forwarded::ClientOrigin, permit},
        respond::reply::Reason,
    },
};
use outrigger_identity::jwt::Verified;
use outrigger_policy::{
    authz::{self, EnforcementMode},
    overrides::{FormScanner, MethodSet, methods_in_head},
    route::{RequestView, RouteTable, host_without_port},
};
use outrigger_snapshot::MeshSnapshot;
use outrigger_types::Direction;

/// No client names more methods than one. The limit keeps a request from causing dozens of checks.
const MAX_QUESTIONS: u8 = 3;

/// A copy of a request, which can be judged with other methods while its body streams. It holds no snapshot, because an
/// upload may take long.
pub(super) struct Judge {
    downstream: Rc<Downstream>,
    client: ClientOrigin,
    head: Parts,
    authority: HeaderValue,
    upgrade: Option<HeaderValue>,
    verified: Option<Arc<Verified>>,
    /// How often the authorizer was asked.
    questions: Cell<u8>,
}

/// Whether a decision about the requests of this connection may depend on their method.
#[inline]
pub(super) fn may_matter(snapshot: &MeshSnapshot, downstream: &Downstream) -> bool {
    match downstream.side {
        Direction::Inbound => {
            snapshot.inbound.authz.judged_parts().method || snapshot.inbound.ext_authz.is_some()
        }
        // The routes of the application itself protect nothing.
        Direction::Outbound => {
            downstream.trusted_hops().is_some()
                && downstream.client().table(snapshot).is_some_and(RouteTable::reads_methods)
        }
    }
}

/// Lets the body of `request` be judged when it is read. Returns what [`Judge::check_head`] needs, if the head names a
/// method. Call it before the authorizer adds its fields to the head.
#[inline(never)]
pub(super) fn watch(request: &mut ClientRequest) -> Option<Rc<Judge>> {
    let in_head = methods_in_head(&request.head);
    let scanner = if request.body.is_end_stream() { None } else { FormScanner::for_request(&request.head) };
    if in_head.is_empty() && scanner.is_none() {
        return None;
    }

    let judge = Rc::new(Judge {
        downstream: Rc::clone(&request.record.downstream),
        client: request.record.client,
        head: request.head.clone(),
        authority: request.info.authority.clone(),
        upgrade: request.info.upgrade.as_ref().map(|upgrade| upgrade.protocol.clone()),
        verified: request.record.verified.clone(),
        questions: Cell::new(0),
    });

    if let Some(scanner) = scanner {
        let mut judged = in_head;
        judged |= MethodSet::of(&request.head.method);

        let shared = Rc::clone(&judge);
        let judge = Box::new(move |methods: MethodSet| -> Verdict {
            let judge = Rc::clone(&shared);
            Box::pin(async move { judge.allows(methods).await })
        });
        request.body.judge_form(Form { scanner, judged, judge });
    }

    (!in_head.is_empty()).then_some(judge)
}

impl Judge {
    /// Judges the methods that the head names.
    ///
    /// # Errors
    /// The reason for the reply.
    pub(super) async fn check_head(&self) -> Result<(), Reason> {
        if self.allows(methods_in_head(&self.head)).await {
            return Ok(());
        }
        Err(Reason::bad_body(UploadFault::ForbiddenMethod))
    }

    async fn allows(&self, methods: MethodSet) -> bool {
        let snapshot = self.downstream.worker.snapshot.load();
        if self.downstream.side == Direction::Outbound {
            return self.routes_allow(&snapshot, methods);
        }
        if !self.rules_allow(&snapshot, methods) {
            return false;
        }

        for method in methods.methods() {
            if !self.authorizer_allows(&snapshot, &method).await {
                return false;
            }
        }
        true
    }

    fn routes_allow(&self, snapshot: &MeshSnapshot, methods: MethodSet) -> bool {
        let request = RequestView {
            host: host_without_port(self.authority.to_str().unwrap_or_default()),
            path: self.head.uri.path(),
            query: self.head.uri.query(),
            method: &self.head.method,
            headers: &self.head.headers,
            upgrade: self.upgrade.as_ref(),
        };
        let table = self.downstream.client().table(snapshot);
        table.is_some_and(|table| table.forwards_alike(&request, methods))
    }

    fn rules_allow(&self, snapshot: &MeshSnapshot, methods: MethodSet) -> bool {
        let policy = &snapshot.inbound.authz;
        let request = self.rule_view(snapshot, &self.head.method);
        let Some((method, denial)) = policy.deny_named(&request, None, methods) else { return true };

        let subject = AccessSubject::InFlight { method: &method, path: request.path };
        permit::enforce(&self.downstream, policy, denial, subject)
    }

    async fn authorizer_allows(&self, snapshot: &MeshSnapshot, method: &Method) -> bool {
        let policy = &snapshot.inbound.authz;
        let Some(authorizer) = &snapshot.inbound.ext_authz else { return true };
        if self.downstream.carriage == Carriage::ToProgram
            || policy.mode() == EnforcementMode::Audit
            || policy.is_exempt(&self.rule_view(snapshot, method))
        {
            return true;
        }

        if self.questions.get() >= MAX_QUESTIONS {
            return false;
        }
        self.questions.update(|count| count + 1);

        let question = ext_authz::Question {
            downstream: &self.downstream,
            client: self.client,
            method,
            head: &self.head,
            authority: &self.authority,
            trace: None,
        };
        ext_authz::allows(authorizer, question).await
    }

    fn rule_view<'a>(&'a self, snapshot: &MeshSnapshot, method: &'a Method) -> authz::Request<'a> {
        authz::Request {
            source: self.downstream.caller_id(),
            port: self.downstream.port(&snapshot.inbound),
            method,
            path: self.head.uri.path(),
            headers: Some(&self.head.headers),
            host: &self.authority,
            upgrade: self.upgrade.as_ref(),
            claims: self.verified.as_deref().map(|verified| &*verified.claims),
        }
    }
}
