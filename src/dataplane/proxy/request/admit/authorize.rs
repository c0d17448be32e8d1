//! Checks inbound requests against the authorization rules. policy/authz evaluates the rules; proxy/request/record/permit.rs
//! counts and logs the decisions.

use std::sync::Arc;

use http::{HeaderMap, request::Parts};

use crate::{
    context::authz_state::{AccessSubject, DEFAULT_RULE, rule_name},
    message::headers::RequestInfo,
    request::{
        client_request::ClientRequest,
        record::{
            RequestRecord,
            permit::{self, AuthorizedRequest},
        },
        respond::reply::Reason,
    },
};
use outrigger_policy::{
    authz::{Action, Decision, EnforcementMode, Policy, Port, Request},
    overrides::methods_in_head,
};
use outrigger_snapshot::MeshSnapshot;
use outrigger_telemetry::metrics::{AuthzAction, AuthzReason};
use outrigger_types::{Claims, Direction, SpiffeId};

/// Keeps the fields of a head that is not cleaned yet, so that a rule denies a header also if the sidecar removes or
/// replaces it. With JWTs they are kept for a rule about the token that may come while the request runs.
pub(crate) fn keep_sent_headers(snapshot: &MeshSnapshot, head: &Parts, record: &mut RequestRecord) {
    let inbound = &snapshot.inbound;
    if record.downstream.side == Direction::Inbound
        && (inbound.authz.denies_by_header() || inbound.jwt.is_some())
    {
        record.sent_headers = Some(Box::new(head.headers.clone()));
    }
}

/// Checks whether the caller may send this request. Its head must be cleaned, and an ambiguous path resolved, so that the
/// path is the one that the application receives. Outbound requests are always allowed.
///
/// # Errors
/// The reason for the reply; the rule is stored in the record.
pub(crate) fn check(snapshot: &MeshSnapshot, request: &mut ClientRequest) -> Result<(), Reason> {
    let ClientRequest { head, info, record, .. } = request;
    let (policy, downstream) = (&snapshot.inbound.authz, &record.downstream);
    if downstream.side == Direction::Outbound {
        return Ok(());
    }
    if downstream.worker.authz.is_awaiting_rules(policy) {
        return Err(Reason::unavailable(RULES_UNREAD));
    }
    let samples = &downstream.worker.authz.samples;
    let sampler = downstream.decisions.sampler.get_or_init(|| samples.sampler(downstream.caller_id()));
    let caller = || (downstream.caller_id(), downstream.port(&snapshot.inbound));
    if sampler.is_due(record.started) {
        samples.take(sampler, caller(), Some((&head.method, head.uri.path())), record.started);
    }
    // Stored for another check if the rules change before the request ends.
    let sent = record.sent_headers.take();
    record.permit = Some(AuthorizedRequest::new(downstream, head, info, sent, record.verified.clone()));
    if policy.allows_all() {
        return Ok(());
    }
    let request = rule_view(caller(), head, info, record.claims());
    let sent = record.permit.as_ref().and_then(|permit| permit.sent.as_deref());
    let decision = permit::decide(downstream, policy, &request, sent);
    let decision = with_named_methods(decision, policy, &request, head, sent);
    enforce(policy, decision, AccessSubject::Request(head), record)
}

/// Returns the denial of a method that `head` names, if `decision` allows the request with its own. Otherwise `decision`.
#[inline]
pub(crate) fn with_named_methods(
    decision: Decision,
    policy: &Policy,
    request: &Request<'_>,
    head: &Parts,
    sent: Option<&HeaderMap>,
) -> Decision {
    if decision.action == Action::Deny || !policy.judged_parts().method {
        return decision;
    }
    policy.deny_named(request, sent, methods_in_head(head)).map_or(decision, |(_, denial)| denial)
}

/// The parts of a cleaned request that rules read.
pub(crate) fn rule_view<'a>(
    (source, port): (Option<&'a SpiffeId>, Port),
    head: &'a Parts,
    info: &'a RequestInfo,
    claims: Option<&'a Claims>,
) -> Request<'a> {
    Request {
        source,
        port,
        method: &head.method,
        path: head.uri.path(),
        headers: Some(&head.headers),
        host: &info.authority,
        upgrade: info.upgrade.as_ref().map(|upgrade| &upgrade.protocol),
        claims,
    }
}

/// Checks whether the caller may open a tunnel, of which only the caller is known.
///
/// # Errors
/// The reason for the reply; the rule is stored in `record`.
pub(crate) fn check_tunnel(snapshot: &MeshSnapshot, record: &mut RequestRecord) -> Result<(), Reason> {
    let (policy, downstream) = (&snapshot.inbound.authz, &record.downstream);
    if downstream.side == Direction::Outbound {
        return Ok(());
    }
    if downstream.worker.authz.is_awaiting_rules(policy) {
        return Err(Reason::unavailable(RULES_UNREAD));
    }
    let port = downstream.port(&snapshot.inbound);
    downstream.worker.authz.samples.count_connection(downstream.caller_id(), port, record.started);
    if policy.allows_all() {
        return Ok(());
    }
    enforce(policy, policy.decide_connection(downstream.caller_id(), port), AccessSubject::Tunnel, record)
}

fn enforce(
    policy: &Policy,
    decision: Decision,
    subject: AccessSubject<'_>,
    record: &mut RequestRecord,
) -> Result<(), Reason> {
    let is_allowed = permit::enforce(&record.downstream, policy, decision, subject);
    record.trail.decision = Some((policy.fingerprint(), decision));
    if decision.action == Action::Deny {
        record.rule = Some(rule_name(policy, decision).map_or_else(|| DEFAULT_RULE.into(), Arc::clone));
        record.is_audited |= is_allowed;
    }
    // The rule's name is only for the operator.
    if is_allowed { Ok(()) } else { Err(Reason::denied("intentions")) }
}

/// Whether a request continues although it is denied for a reason other than a rule, because of `mode: audit`. Counts,
/// logs and marks it.
pub(crate) fn audit_only(snapshot: &MeshSnapshot, reason: AuthzReason, request: &mut ClientRequest) -> bool {
    let ClientRequest { head, record, .. } = request;
    let (policy, downstream) = (&snapshot.inbound.authz, &record.downstream);
    if downstream.side == Direction::Outbound || policy.mode() == EnforcementMode::Enforce {
        return false;
    }
    let metrics = permit::metrics(downstream, policy);
    metrics.record_decision(AuthzAction::AuditDeny, reason);
    downstream.worker.authz.log_denial(
        AuthzAction::AuditDeny,
        metrics.source(),
        reason.as_str(),
        AccessSubject::Request(head),
    );
    record.rule = Some(reason.as_str().into());
    record.is_audited = true;
    true
}

/// The reason for rejecting a request before the shared rules are known.
const RULES_UNREAD: &str = "rules_unread";

#[cfg(test)]
mod tests {
    use http::{Method, Uri};
    use proptest::prelude::*;

    use crate::message::headers;
    use outrigger_policy::{
        authz::{
            Action, EnforcementMode, Intentions, IntentionsParams, Permission, Policy, Port, Request,
            RuleParams, RuleSource, Scope,
        },
        route::PathPattern,
    };
    use outrigger_snapshot::listeners::message::Normalisation;
    use outrigger_types::TrustDomain;

    fn under_admin(action: Action, otherwise: Action) -> Policy {
        let path = PathPattern::Prefix("/admin".into());
        let params = IntentionsParams {
            mode: EnforcementMode::Enforce,
            default_action: otherwise,
            roles: Vec::new(),
            rules: vec![RuleParams {
                scope: Scope::Permissions([Permission { path, ..Permission::default() }].into()),
                ..RuleParams::unlimited("admin".into(), RuleSource::Anonymous, action)
            }],
        };
        Policy::compile(&Intentions::Configured(params), &TrustDomain::default())
    }

    /// Whether a server that decodes escapes, and removes path parameters before or after that, serves a path under
    /// `/admin`.
    fn is_admin(path: &str) -> bool {
        let cut = |segment: &str| segment.split(';').next().unwrap_or_default().to_owned();
        let decode = |text: &str| {
            let escapes = [
                ("%61", "a"),
                ("%2f", "/"),
                ("%2F", "/"),
                ("%5c", "/"),
                ("%3b", ";"),
                ("%2e", "."),
                ("%2E", "."),
            ];
            escapes.iter().fold(text.to_owned(), |text, (escape, clear)| text.replace(escape, clear))
        };
        let whole = |segments: Vec<String>| segments.join("/");
        let each = |path: &str, change: &dyn Fn(&str) -> String| whole(path.split('/').map(change).collect());
        let readings = [
            path.to_owned(),
            each(path, &cut),
            decode(path),
            decode(&each(path, &cut)),
            each(&decode(path), &cut),
        ];
        readings.iter().any(|path| {
            let mut kept = Vec::new();
            for segment in path.split('/') {
                match segment {
                    "" | "." => {}
                    ".." => {
                        kept.pop();
                    }
                    name => kept.push(name),
                }
            }
            kept.first() == Some(&"admin")
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(5000) })]

        #[test]
        fn a_denied_path_cannot_be_reached_by_spelling_it_differently(
            parts in prop::collection::vec(
                prop::sample::select(vec![
                    "/", "/", "admin", "%61dmin", "x", ";", "%3b", "..", ".", "%2e", "%2f", "%5c", "?", "%2E.", "b=1",
                ]),
                0..8,
            ),
            merge_slashes: bool,
            is_normalised: bool,
        ) {
            let target = format!("/{}", parts.concat());
            let (mut head, ()) = http::Request::new(()).into_parts();
            head.headers.insert("host", http::HeaderValue::from_static("web"));
            head.uri = target.parse::<Uri>().unwrap();
            let how = Normalisation { merge_slashes, ..Normalisation::default() };
            if headers::clean_request(&mut head, &how).is_err() {
                return Ok(());
            }
            // The rule may also arrive while the request runs with its path as it was sent.
            if is_normalised && headers::normalise_target(&mut head, &how).is_err() {
                return Ok(());
            }
            let path = head.uri.path();
            let headers = Some(&head.headers);
            let host = &http::HeaderValue::from_static("web");
            let method = &Method::GET;
            let subject = Request { source: None, port: Port::Socket, method, path, headers, host, upgrade: None, claims: None };
            let decide = |policy: Policy| policy.decide(&subject).action;
            if is_admin(path) {
                prop_assert_eq!(decide(under_admin(Action::Deny, Action::Allow)), Action::Deny, "{} sent", path);
            } else {
                prop_assert_eq!(decide(under_admin(Action::Allow, Action::Deny)), Action::Deny, "{} sent", path);
            }
        }
    }
}
