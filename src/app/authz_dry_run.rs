//! Evaluates a request against the authorization rules without sending it: here, and on all sidecars of the target
//! service.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::join_all;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    health::MAX_ASKED, reload::ReloadHandle, rpc_methods::question, shared::SharedView, state::ProcessState,
};
use crate::{
    admin::{API, Problem},
    config::{self, Bundle, CombinedConfig, Record, RecordKind, RecordStatus},
    membership::{Facts, MemberState, MembershipView},
    peer::rpc::{Call, OperatorSignature, Refusal},
    policy::authz::{Action, EnforcementMode, Policy, Reason, Request},
    proxy::{MtlsMode, path},
    rt::{clock, long_work},
    store::Store,
    types::{Claims, SpiffeId},
};

/// RPC method: evaluate a request.
pub(crate) const METHOD: &str = "rules/try";
/// Timeout for the response of one sidecar.
const LIMIT: Duration = Duration::from_secs(3);

/// A hypothetical request.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Trial {
    /// Client: a service, a SPIFFE ID, or `anonymous`.
    from: String,
    /// Target service; defaults to the service of this sidecar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    #[serde(default = "usual_method")]
    method: String,
    #[serde(default = "usual_path")]
    path: String,
    #[serde(default)]
    headers: Vec<(String, String)>,
    /// Claims of the end user's JWT.
    #[serde(default)]
    claims: Vec<(String, String)>,
    /// Additional rules to evaluate, as text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    with: Option<String>,
}

fn usual_method() -> String {
    "GET".to_owned()
}

fn usual_path() -> String {
    "/".to_owned()
}

/// Evaluates requests.
#[derive(Clone)]
pub(crate) struct RequestEvaluator {
    pub(crate) state: Arc<ProcessState>,
    pub(crate) reload: ReloadHandle,
}

/// A request in the form that the rules are evaluated on.
struct TrialRequest {
    source: Option<SpiffeId>,
    method: Method,
    target: Uri,
    headers: HeaderMap,
    host: HeaderValue,
    upgrade: Option<HeaderValue>,
    claims: Option<Claims>,
}

impl Trial {
    /// Parses the body of a request.
    ///
    /// # Errors
    /// 400 if the body is invalid.
    pub(crate) fn read(body: &[u8]) -> Result<Self, Problem> {
        serde_json::from_slice(body).map_err(|error| {
            let example = "{\"from\": \"batch\", \"to\": \"shop\", \"method\": \"GET\", \"path\": \"/\", \"headers\": [[\"x-a\", \"1\"]]}";
            Problem::new(StatusCode::BAD_REQUEST, format!("expected a body like {example}: {error}"))
        })
    }

    fn asked(&self, bundle: &Bundle) -> Result<TrialRequest, String> {
        let domain = &bundle.directory.trust_domain;
        let source = match self.from.as_str() {
            "anonymous" => None,
            id if id.contains("://") => {
                Some(domain.read(id.parse().map_err(|error| format!("`{id}`: {error}"))?))
            }
            name => Some(domain.service(name).map_err(|error| format!("`{name}`: {error}"))?),
        };
        let method = self.method.parse().map_err(|_| format!("`{}` is not a valid method", self.method))?;
        let normal = path::normalise(&self.path, &bundle.listeners.normalisation)
            .map_err(|_| format!("`{}` is rejected before any rule is evaluated", self.path))?;
        let text = normal.as_deref().and_then(|path| std::str::from_utf8(path).ok()).unwrap_or(&self.path);
        let target = text.parse().map_err(|_| format!("`{}` is not a valid path", self.path))?;
        let mut headers = HeaderMap::new();
        for (name, value) in &self.headers {
            let pair = name.parse::<HeaderName>().ok().zip(HeaderValue::from_str(value).ok());
            let (name, value) = pair.ok_or_else(|| format!("`{name}: {value}` is not a valid header"))?;
            headers.try_append(name, value).map_err(|_| "too many headers".to_owned())?;
        }
        let named = HeaderValue::from_str(&bundle.directory.local.name);
        let host =
            headers.remove(header::HOST).or(named.ok()).unwrap_or(HeaderValue::from_static("localhost"));
        let upgrade = headers.remove(header::UPGRADE);
        let pairs = self.claims.iter().map(|(name, value)| (name.as_str().into(), value.as_str().into()));
        let claims = (!self.claims.is_empty()).then(|| pairs.collect());
        Ok(TrialRequest { source, method, target, headers, host, upgrade, claims })
    }
}

impl RequestEvaluator {
    /// Decision of this sidecar. Names of rules in its file are only included if the client `may_know` them.
    async fn decide_locally(&self, trial: &Trial, may_know: bool) -> Value {
        let running = self.state.running();
        let (bundle, shared) = (&running.bundle, &running.shared);
        let asked = match trial.asked(bundle) {
            Ok(asked) => asked,
            Err(error) => return json!({ "error": error }),
        };
        let telling = |bundle: &Bundle| verdict(bundle, shared, &asked, may_know);
        let mut told = telling(bundle);
        if !self.state.opening.is_open() {
            told = json!({ "action": "deny", "rule": Value::Null, "reason": "rules_unread" });
        }
        if let Some(text) = &trial.with {
            told["with"] = match self.overlaid(text).await {
                Ok(bundle) => telling(&bundle),
                Err(error) => json!({ "error": error }),
            };
        }
        told["node"] = bundle.mesh.as_ref().map_or(Value::Null, |mesh| (*mesh.node).into());
        told["service"] = (*bundle.directory.local.name).into();
        told
    }

    /// The configuration with these additional rules, which replace existing ones with the same name.
    async fn overlaid(&self, text: &str) -> Result<Bundle, String> {
        let new = config::rules_in(text)?;
        let (base, shared) = self.reload.in_force().await.map_err(|error| error.to_string())?;
        let is_new = |record: &Record| new.iter().any(|new| new.key() == record.key());
        let mut all: Vec<Record> = shared.records().into_iter().filter(|record| !is_new(record)).collect();
        all.extend(new.iter().cloned());
        let CombinedConfig { bundle, standings } = long_work(|| base.overlay(&all));
        let wrong = all.iter().zip(&standings).filter(|(record, _)| is_new(record));
        let reasons: Vec<String> =
            wrong.filter_map(|(_, standing): (_, &RecordStatus)| standing.reason()).collect();
        if reasons.is_empty() { Ok(bundle) } else { Err(reasons.join("; ")) }
    }

    /// Decisions of all sidecars of the target service.
    ///
    /// # Errors
    /// 404 if none is known.
    pub(crate) async fn ask_all(
        &self,
        trial: Trial,
        members: Option<Arc<MembershipView>>,
        store: Option<&Store>,
    ) -> Result<Value, Problem> {
        let own = Arc::clone(&self.state.running().bundle.directory.local.name);
        let to = trial.to.clone().unwrap_or_else(|| own.to_string());
        let mut items = Vec::new();
        if *own == *to {
            items.push(self.decide_locally(&trial, true).await);
        }
        let view = members.unwrap_or_default();
        let others =
            view.members.iter().filter(|one| view.own != Some(one.id) && one.state == MemberState::Alive);
        let others = others.filter_map(|one| Some((one.id.0, one.facts.as_ref()?))).take(MAX_ASKED);
        let body = Bytes::from(serde_json::to_vec(&trial).unwrap_or_default());
        let ask = |(id, facts): (u64, &Arc<Facts>)| {
            let (facts, body) = (Arc::clone(facts), body.clone());
            async move {
                let mut told = ask(store, id, body).await.unwrap_or_else(|error| json!({ "error": error }));
                told["node"] = (*facts.node).into();
                told["service"] = (*facts.service).into();
                told
            }
        };
        let asking: Vec<_> = others.filter(|(_, facts)| *facts.service == *to).map(ask).collect();
        items.extend(join_all(asking).await);
        if items.is_empty() {
            let detail = format!("no sidecar of `{to}` is known here; send the request to one of them");
            return Err(Problem::new(StatusCode::NOT_FOUND, detail));
        }
        items.sort_by_key(|item| item["node"].as_str().unwrap_or_default().to_owned());
        Ok(json!({ "apiVersion": API, "kind": "Trial", "from": trial.from, "to": to, "items": items }))
    }

    /// Responds to another sidecar.
    pub(crate) async fn answer(self, call: Call) -> Result<Bytes, Refusal> {
        let trial: Trial = question(&call)?;
        let bundle = self.state.running().bundle;
        let is_operator = |vouched: &OperatorSignature| {
            bundle.admin.access.operator.is_some_and(|key| vouched.is_by(&key, clock::wall_ms()))
        };
        let is_own = call.caller.as_ref().and_then(SpiffeId::service) == Some(&bundle.directory.local.name);
        let may_know = is_own || call.vouched.as_ref().is_some_and(is_operator) || bundle.identity.is_none();
        Ok(self.decide_locally(&trial, may_know).await.to_string().into())
    }
}

async fn ask(store: Option<&Store>, id: u64, body: Bytes) -> Result<Value, String> {
    let store = store.and_then(Store::embedded);
    let store = store.ok_or("other sidecars can only be queried through a shared store")?;
    let answer = store.ask_node(id, METHOD, body, LIMIT).await.map_err(|error| error.to_string())?;
    serde_json::from_slice(&answer).map_err(|error| error.to_string())
}

/// Decision of the rules in `bundle`.
fn verdict(bundle: &Bundle, shared: &SharedView, asked: &TrialRequest, may_know: bool) -> Value {
    let TrialRequest { source, method, target, headers, host, upgrade, claims } = asked;
    if source.is_none() && bundle.listeners.mtls.mode == MtlsMode::Strict {
        return json!({ "action": "deny", "rule": Value::Null, "reason": "mtls" });
    }
    let policy = Policy::compile(&bundle.directory.intentions, &bundle.directory.trust_domain);
    let decision = policy.decide(&Request {
        source: source.as_ref(),
        method,
        path: target.path(),
        headers: Some(headers),
        host,
        upgrade: upgrade.as_ref(),
        claims: claims.as_ref(),
    });
    let (rule, reason) = match decision.reason {
        Reason::Default => (None, "default_action"),
        Reason::Rule(index) => (policy.name(index).map(ToString::to_string), "rule"),
    };
    let is_shared = |name: &str| {
        let name = name.strip_prefix(RecordKind::Intention.prefix()).unwrap_or(name);
        shared.find(RecordKind::Intention, name).is_some()
    };
    let rule = rule.filter(|name| may_know || is_shared(name));
    let action = if decision.action == Action::Allow { "allow" } else { "deny" };
    let also = [
        bundle.directory.jwt.as_ref().map(|_| "jwt"),
        bundle.directory.ext_authz.as_ref().map(|_| "ext_authz"),
    ];
    json!({
        "action": action,
        "rule": rule,
        "reason": reason,
        "mode": if policy.mode() == EnforcementMode::Audit { "audit" } else { "enforce" },
        "also_asked": also.into_iter().flatten().collect::<Vec<_>>(),
    })
}
