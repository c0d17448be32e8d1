//! Evaluates a request against the authorization rules without sending it: here, and on all sidecars of the target
//! service.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};

use outrigger_admin::Problem;
use outrigger_api::shared::{
    DryRunDecision, DryRunItem, DryRunOutcome, DryRunReport, DryRunRequest, DryRunSidecar,
};
use outrigger_config::{
    self as config, CombinedConfig, Config, Record, RecordKind, RecordStatus, Succession,
};
use outrigger_membership::{Member, MemberId, MemberState};
use outrigger_policy::authz::{Action, Decision, EnforcementMode, Policy, Port, Reason, Request};
use outrigger_process::{
    calls::MemberCalls,
    queries::{Asker, Question},
    records::{SharedRecord, SharedView},
    reload::ReloadHandle,
    state::ProcessState,
};
use outrigger_proxy::path;
use outrigger_rpc::Refusal;
use outrigger_rt::run_blocking;
use outrigger_snapshot::{Protocol, listeners::MtlsMode};
use outrigger_types::{Claims, SpiffeId};

/// Question to a member: evaluate a request.
pub const METHOD: &str = "rules/try";

/// Evaluates requests.
#[derive(Clone)]
pub struct RequestEvaluator {
    /// The state of the process.
    pub state: Arc<ProcessState>,
    /// Access to the current file and shared configuration.
    pub reload: ReloadHandle,
}

/// A request in the form that the rules are evaluated on.
struct TrialRequest {
    source: Option<SpiffeId>,
    port: Port,
    method: Method,
    target: Uri,
    headers: HeaderMap,
    host: HeaderValue,
    upgrade: Option<HeaderValue>,
    claims: Option<Claims>,
}

/// Parses the body of a request.
///
/// # Errors
/// 400 if the body is invalid.
pub fn parse_dry_run(body: &[u8]) -> Result<DryRunRequest, Problem> {
    serde_json::from_slice(body).map_err(|error| {
            let example = "{\"from\": \"batch\", \"to\": \"shop\", \"method\": \"GET\", \"path\": \"/\", \"headers\": [[\"x-a\", \"1\"]]}";
            Problem::new(StatusCode::BAD_REQUEST, format!("expected a body like {example}: {error}"))
        })
}

fn to_request(trial: &DryRunRequest, bundle: &Config) -> Result<TrialRequest, String> {
    let domain = &bundle.directory.trust_domain;
    let source = match trial.from.as_str() {
        "anonymous" => None,
        id if id.contains("://") => {
            Some(domain.resolve_service(id.parse().map_err(|error| format!("`{id}`: {error}"))?))
        }
        name => Some(domain.service(name).map_err(|error| format!("`{name}`: {error}"))?),
    };
    let method = trial.method.parse().map_err(|_| format!("`{}` is not a valid method", trial.method))?;
    let normalised = path::normalise(&trial.path, &bundle.listeners.normalisation)
        .map_err(|_| format!("`{}` is rejected before any rule is evaluated", trial.path))?;
    let text = normalised.as_deref().and_then(|path| std::str::from_utf8(path).ok()).unwrap_or(&trial.path);
    let target = text.parse().map_err(|_| format!("`{}` is not a valid path", trial.path))?;
    let mut headers = HeaderMap::new();
    for (name, value) in &trial.headers {
        let pair = name.parse::<HeaderName>().ok().zip(HeaderValue::from_bytes(value.as_bytes()).ok());
        let (name, value) = pair.ok_or_else(|| format!("`{name}: {value}` is not a valid header"))?;
        headers.try_append(name, value).map_err(|_| "too many headers".to_owned())?;
    }
    let default_host = HeaderValue::from_str(&bundle.directory.local.name);
    let host =
        headers.remove(header::HOST).or(default_host.ok()).unwrap_or(HeaderValue::from_static("localhost"));
    let upgrade = headers.remove(header::UPGRADE);
    let pairs = trial.claims.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into()));
    let claims = (!trial.claims.is_empty()).then(|| pairs.collect());
    Ok(TrialRequest {
        source,
        port: bundle.port_at(trial.port),
        method,
        target,
        headers,
        host,
        upgrade,
        claims,
    })
}

impl RequestEvaluator {
    /// Decision of this sidecar. Names of rules in its file are only included if the client `show_local_rules` them.
    async fn decide_locally(&self, trial: &DryRunRequest, show_local_rules: bool) -> DryRunItem {
        let running = self.state.running();
        let (bundle, shared) = (&running.bundle, &running.shared);
        let request = match to_request(trial, bundle) {
            Ok(request) => request,
            Err(error) => return failed_item(error),
        };
        let evaluate = |bundle: &Config| {
            decide(
                bundle,
                &bundle.directory.policy(self.state.tenants.has_namespaces()),
                shared,
                &request,
                show_local_rules,
            )
        };
        let outcome = if self.state.opening.is_open() { evaluate(bundle) } else { denied("rules_unread") };
        let with = match &trial.with {
            Some(text) => {
                Some(self.bundle_with_rules(text).await.map_or_else(failed, |bundle| evaluate(&bundle)))
            }
            None => None,
        };
        let node = bundle.mesh.as_ref().map(|mesh| mesh.node.to_string());
        let sidecar = Some(DryRunSidecar { node, service: bundle.directory.local.name.to_string() });
        let open_port = match request.port {
            Port::Application(port) if bundle.listeners.mtls.open_ports.contains(&port) => Some(port),
            Port::Application(_) | Port::Program(_) | Port::Socket | Port::Undecided => None,
        };
        DryRunItem { sidecar, outcome, with, bypass: run_blocking(|| running.inbound_bypass()), open_port }
    }

    /// The configuration with these additional rules, which replace existing ones with the same name.
    async fn bundle_with_rules(&self, text: &str) -> Result<Config, String> {
        let new = config::parse_rules(text)?;
        let (base, shared) = self.reload.current().await.map_err(|error| error.to_string())?;
        let is_new = |record: &Record| new.iter().any(|new| new.key() == record.key());
        let mut all: Vec<Record> = shared.records().into_iter().filter(|record| !is_new(record)).collect();
        all.extend(new.iter().cloned());
        let CombinedConfig { bundle, statuses: standings } = run_blocking(|| base.overlay(&all));
        let new_statuses = all.iter().zip(&standings).filter(|(record, _)| is_new(record));
        let reasons: Vec<String> =
            new_statuses.filter_map(|(_, status): (_, &RecordStatus)| status.reason()).collect();
        if reasons.is_empty() { Ok(bundle) } else { Err(reasons.join("; ")) }
    }

    /// Decisions of all sidecars of the target service, and of the services to which a canary sends its requests.
    ///
    /// # Errors
    /// 404 if none is known.
    pub async fn query_all(
        &self,
        trial: DryRunRequest,
        calls: &MemberCalls,
    ) -> Result<DryRunReport, Problem> {
        let running = self.state.running();
        let own_service = Arc::clone(&running.bundle.directory.local.name);
        let to = trial.to.clone().unwrap_or_else(|| own_service.to_string());
        let successors = Succession::of(running.shared.records.iter().map(|one| &one.record)).receivers(&to);
        let is_asked = |service: &Arc<str>| **service == *to || successors.contains(service);
        let mut items = Vec::new();
        if is_asked(&own_service) {
            items.push(self.decide_locally(&trial, true).await);
        }
        let view = calls.view();
        let is_concerned = |member: &&Arc<Member>| {
            view.own != Some(member.id)
                && member.state == MemberState::Alive
                && member.facts.as_ref().is_some_and(|facts| is_asked(&facts.service))
        };
        let asked = view.members.iter().filter(is_concerned).cloned().collect();
        for (node, id, answer) in calls.ask_all::<DryRunItem>(asked, METHOD, &trial).await {
            let facts = view.member(MemberId(id)).and_then(|member| member.facts.as_ref());
            let service = facts.map(|facts| facts.service.to_string()).unwrap_or_default();
            let item = answer.unwrap_or_else(|error| failed_item(error.to_string()));
            items.push(DryRunItem {
                sidecar: Some(DryRunSidecar { node: Some(node.to_string()), service }),
                ..item
            });
        }
        if items.is_empty() {
            let detail = format!("no sidecar of `{to}` is known here; send the request to one of them");
            return Err(Problem::new(StatusCode::NOT_FOUND, detail));
        }
        items.sort_by_cached_key(|item| item.sidecar.as_ref().and_then(|sidecar| sidecar.node.clone()));
        Ok(DryRunReport { from: trial.from, to, items })
    }

    /// Responds to another sidecar.
    pub async fn answer(&self, question: &Question) -> Result<Bytes, Refusal> {
        let trial: DryRunRequest = question.parse()?;
        let show_local_rules = may_see_file(&question.asker, &self.state.running().bundle);
        let item = self.decide_locally(&trial, show_local_rules).await;
        Ok(serde_json::to_value(item).unwrap_or_default().to_string().into())
    }
}

/// Decision of the rules in `bundle`.
fn decide(
    bundle: &Config,
    policy: &Policy,
    shared: &SharedView,
    request: &TrialRequest,
    show_local_rules: bool,
) -> DryRunOutcome {
    let TrialRequest { source, port, method, target, headers, host, upgrade, claims } = request;
    match *port {
        Port::Undecided if !policy.ports().is_empty() => {
            return failed("its rules name ports, so the request needs one (--port)".to_owned());
        }
        port if bundle.is_unprotected(port) => return decided(without_rule("allow", "open_port")),
        Port::Program(_) if bundle.closes_other_ports() => return denied("passthrough_off"),
        _ if source.is_none() && bundle.listeners.mtls.mode == MtlsMode::Strict => return denied("mtls"),
        Port::Application(_) | Port::Program(_) | Port::Socket | Port::Undecided => {}
    }
    let request = &Request {
        source: source.as_ref(),
        port: *port,
        method,
        path: target.path(),
        headers: Some(headers),
        host,
        upgrade: upgrade.as_ref(),
        claims: claims.as_ref(),
    };
    let describe = |decision: Decision, other_checks: &[Option<&str>]| {
        let (rule, reason) = match decision.reason {
            Reason::Default => (None, "default_action"),
            Reason::Rule(index) => (policy.name(index).map(ToString::to_string), "rule"),
        };
        let mode = if policy.mode() == EnforcementMode::Audit { "audit" } else { "enforce" };
        DryRunDecision {
            action: if decision.action == Action::Allow { "allow" } else { "deny" }.to_owned(),
            rule: rule.filter(|name| show_local_rules || shared_rule(shared, name).is_some()),
            reason: reason.to_owned(),
            mode: Some(mode.to_owned()),
            also_asked: Some(other_checks.iter().flatten().map(|check| (*check).to_owned()).collect()),
        }
    };
    let (directory, is_application) = (&bundle.directory, !matches!(port, Port::Program(_)));
    let jwt = directory.jwt.as_ref().filter(|_| is_application);
    let has_ext_authz = is_application && directory.ext_authz.is_some();
    let of_request = describe(
        policy.decide(request),
        &[jwt.map(|_| "jwt"), (has_ext_authz && !policy.is_exempt(request)).then_some("ext_authz")],
    );
    let needs_requests = jwt.is_some_and(|jwt| jwt.issuers.iter().any(|issuer| issuer.required))
        || (has_ext_authz && !policy.is_exempt_source(request.source));
    let of_connection = match needs_requests {
        true => without_rule("deny", "request_checks"),
        false => describe(policy.decide_connection(request.source, *port), &[]),
    };
    match directory.local.protocol {
        // There, a request is only bytes of a connection.
        Protocol::Tcp if is_application => decided(of_connection),
        Protocol::Http1 | Protocol::Http2 if is_application => decided(of_request),
        _ => DryRunOutcome {
            connection: (of_connection.action != of_request.action).then_some(of_connection),
            ..decided(of_request)
        },
    }
}

/// The shared entry behind the rule `name`; `None` for a rule of the file, whose name only its own service and operators
/// may see.
pub fn shared_rule<'a>(shared: &'a SharedView, name: &str) -> Option<&'a SharedRecord> {
    // An invalid rule that denies is applied under its key.
    let widened = || shared.find(RecordKind::Intention, name.strip_prefix(RecordKind::Intention.prefix())?);
    shared.applied(RecordKind::Intention, name).or_else(widened)
}

/// Whether `asker` is this service or an operator. Without certificates, anybody could claim to be this service.
pub(crate) fn may_see_file(asker: &Asker, config: &Config) -> bool {
    asker.is_operator || asker.service == config.directory.local.name || config.identity.is_none()
}

/// A denial before any rule is evaluated.
fn denied(reason: &str) -> DryRunOutcome {
    decided(without_rule("deny", reason))
}

fn without_rule(action: &str, reason: &str) -> DryRunDecision {
    DryRunDecision { action: action.to_owned(), reason: reason.to_owned(), ..DryRunDecision::default() }
}

fn decided(decision: DryRunDecision) -> DryRunOutcome {
    DryRunOutcome { decision: Some(decision), connection: None, error: None }
}

fn failed(error: String) -> DryRunOutcome {
    DryRunOutcome { decision: None, connection: None, error: Some(error) }
}

fn failed_item(error: String) -> DryRunItem {
    DryRunItem { outcome: failed(error), ..DryRunItem::default() }
}
