//! All paths of the admin API with their purpose, methods and scope.

use http::Method;
use serde_json::Value;

use self::Handler::*;
use super::{
    Handlers, Problem, Scope,
    changes::StateOperation::*,
    inspect::{
        InspectPath::{self, Observe},
        View,
    },
    raft::Verb::{self, *},
};
use crate::changes::ChangePath::{self, *};
use outrigger_api::Document as _;
use outrigger_types::RecordKind;

/// Handler of a path.
#[derive(Clone, Copy, Debug)]
pub(super) enum Handler {
    Index,
    Live,
    Ready,
    Metrics,
    OpenApi,
    /// A document whose size grows with the configuration.
    Document(fn(&Handlers) -> Result<Value, Problem>),
    Intentions,
    Change(ChangePath),
    Inspect(InspectPath),
    Certificates,
    Members,
    Targets,
    RemoveMember,
    Keyring,
    Operators,
    Kv,
    Leases,
    Lease,
    Raft,
    RaftMembers,
    RaftCommand(Verb),
    Snapshot,
    Drain,
    Reload,
    Renew,
    LogLevel,
}

impl Handler {
    /// The smallest scope that includes the path.
    pub(super) const fn scope(self) -> Scope {
        let is_for_monitoring = matches!(self, Index | Live | Ready | Metrics);
        if is_for_monitoring { Scope::MetricsOnly } else { Scope::Full }
    }
}

/// Whether a server carries out the request if an operator has signed it: it changes the store, the operators or the gossip keys.
pub(super) fn is_for_server(method: &Method, path: &str) -> bool {
    let handler =
        ENDPOINTS.iter().find(|(pattern, ..)| matches_pattern(pattern, path)).map(|(_, handler, ..)| handler);
    super::guard::is_change(method)
        && matches!(handler, Some(Change(_) | Kv | Leases | Lease | RaftCommand(_) | Operators | Keyring))
}

/// Whether `path` matches the entry `pattern` of the list of paths.
pub(super) fn matches_pattern(pattern: &str, path: &str) -> bool {
    pattern == path || path_param(pattern, path).is_some()
}

/// The part of `path` that matches `{name}` in `pattern`. It may contain slashes.
pub(super) fn path_param<'p>(pattern: &str, path: &'p str) -> Option<&'p str> {
    pattern.strip_suffix(NAME).and_then(|before| path.strip_prefix(before)).filter(|name| !name.is_empty())
}

/// Path, handler, methods, purpose.
pub(super) const ENDPOINTS: [(&str, Handler, &str, &str); 52] = [
    ("/", Index, READ, "list of all paths"),
    ("/livez", Live, READ, "liveness probe; ?verbose"),
    ("/readyz", Ready, READ, "readiness probe; ?verbose"),
    ("/metrics", Metrics, READ, "metrics in the Prometheus text format"),
    ("/v1/openapi.json", OpenApi, READ, "description of this API in OpenAPI 3.1"),
    ("/v1/status", Document(|own| Ok(own.status.read()?.to_json())), READ, "status of the sidecar"),
    (
        "/v1/config",
        Document(|own| Ok(own.config.read()?.to_json())),
        READ,
        "current configuration, without secrets",
    ),
    (
        "/v1/services",
        Document(|own| Ok(own.services.read()?.to_json())),
        READ,
        "services and their endpoints",
    ),
    (
        "/v1/routes",
        Document(|own| Ok(own.routes.read()?.to_json())),
        READ,
        "routes in the order of evaluation",
    ),
    (
        "/v1/routes/{name}",
        Change(Shared(RecordKind::Route)),
        "PUT, DELETE",
        "a shared route: the body is an item of `routes`, in YAML or JSON; ?if_revision= or If-Match; ?force",
    ),
    (
        INTENTIONS,
        Intentions,
        "GET, HEAD, POST",
        "authorization rules of this service; POST {\"from\", \"to\", \"method\", \"path\"} evaluates a request",
    ),
    (
        "/v1/intentions/{name}",
        Change(Shared(RecordKind::Intention)),
        "PUT, DELETE",
        "a shared authorization rule: the body is an item of `intentions.rules`, optionally with a `destination`",
    ),
    (
        "/v1/policies",
        Document(|own| Ok(own.policies.read()?.to_json())),
        READ,
        "policies of upstream services",
    ),
    (
        "/v1/policies/{name}",
        Change(Shared(RecordKind::Policy)),
        "PUT, DELETE",
        "a shared policy of an upstream service: the body has keys of `services.NAME`",
    ),
    (
        "/v1/ratelimits",
        Document(|own| Ok(own.rate_limits.read()?.to_json())),
        READ,
        "rate limits of this service",
    ),
    (
        "/v1/ratelimits/{name}",
        Change(Shared(RecordKind::Limit)),
        "PUT, DELETE",
        "a shared rate limit: the body is an item of `service.rate_limit`, optionally with a `destination`",
    ),
    ("/v1/state", Change(State(At)), READ, "shared configuration, current or past; ?at=REVISION or a time"),
    (
        "/v1/state/diff",
        Change(State(Diff)),
        READ,
        "differences between two revisions, with authors; ?from=&to=",
    ),
    ("/v1/state/log", Change(State(Log)), READ, "latest changes; ?limit=&after="),
    (
        "/v1/state/sidecars",
        Change(State(Sidecars)),
        READ,
        "sidecars that apply it, and rejected entries; ?key=&revision=&wait=",
    ),
    (
        "/v1/state/revert",
        Change(State(Revert)),
        "POST",
        "revert to a revision; POST {\"revision\": 17}, {\"before_restore\": true} or {\"restored\": true}, optionally with `only`, `if_revision`, `dry_run`",
    ),
    (
        "/v1/state/apply",
        Change(State(Apply)),
        "POST",
        "change several entries atomically; POST {\"entries\": {\"routes/shop\": text}}, optionally with `owner`, `rollout`, `dry_run`, `force`",
    ),
    ("/v1/canaries", Change(Canaries), READ, "canaries: new versions that get a share of the requests"),
    (
        "/v1/canaries/{name}",
        Change(Canary),
        "PUT, POST, DELETE",
        "canary of a service: PUT {\"to\": \"version=v2\"} starts it, POST {\"action\": \"pause\", `resume`, `promote` or `abort`}, DELETE removes it",
    ),
    ("/v1/rollouts", Change(Rollouts), READ, "rollouts of changes, running and finished"),
    (
        "/v1/rollouts/{name}",
        Change(Rollout),
        "POST, DELETE",
        "POST {\"action\": \"pause\", `resume`, `promote` or `abort`}, DELETE removes it",
    ),
    ("/v1/certificates", Certificates, READ, "certificates, without the private key"),
    ("/v1/mesh/status", Inspect(Observe(View::Status)), READ, "problems of all members, and their causes"),
    (
        "/v1/mesh/traffic",
        Inspect(Observe(View::Traffic)),
        READ,
        "rates, failures and latencies; ?by=&from=&to=",
    ),
    ("/v1/mesh/tap", Inspect(Observe(View::Tap)), "GET", "live requests; ?session= and filters"),
    (
        "/v1/mesh/requests",
        Inspect(Observe(View::Requests)),
        READ,
        "latest failed and slow requests; with filters",
    ),
    (
        "/v1/mesh/requests/{name}",
        Inspect(Observe(View::Request)),
        READ,
        "the hops of a request, by its request ID or trace ID",
    ),
    ("/v1/mesh/access", Inspect(InspectPath::Access), READ, "who may call whom"),
    (
        EXPLAIN,
        Inspect(InspectPath::Explain),
        "POST",
        "what would happen to the request {\"from\", \"method\", \"url\", \"headers\"}",
    ),
    ("/v1/members", Members, READ, "members of the mesh"),
    (TARGETS, Targets, READ, "members as targets for Prometheus"),
    (
        "/v1/members/remove",
        RemoveMember,
        "POST",
        "{\"node\": name}: remove a machine from the mesh; for a server also \"confirm\": true",
    ),
    (
        KEYRING,
        Keyring,
        "GET, HEAD, POST",
        "gossip keys, by their marks; POST {\"install\": key}, {\"use\": mark} or {\"remove\": mark}",
    ),
    (
        "/v1/operators",
        Operators,
        "GET, HEAD, POST",
        "the operators; POST {\"add\": {\"name\", \"role\", \"key\"}} or {\"end\": name}",
    ),
    (
        KV,
        Kv,
        "GET, HEAD, PUT, DELETE, POST",
        "the replicated store; ?key=, ?prefix=, ?watch=&after=; PUT {\"key\", \"value\"}, DELETE ?key=, POST a transaction",
    ),
    ("/v1/kv/leases", Leases, "POST", "grant a lease of the store; POST {\"ttl\": \"30s\"}"),
    (
        "/v1/kv/leases/{name}",
        Lease,
        "PUT, DELETE",
        "PUT keeps a lease alive, DELETE revokes it and deletes its keys",
    ),
    ("/v1/raft", Raft, READ, "store status: leader, voters and progress of each"),
    ("/v1/raft/members", RaftMembers, READ, "servers of the store and candidates, from the leader"),
    (
        "/v1/raft/add",
        RaftCommand(Add),
        "POST",
        "{\"node\": name or id}: add a server to the store as a learner",
    ),
    (
        "/v1/raft/remove",
        RaftCommand(Remove),
        "POST",
        "{\"node\": name or id}: remove a server from the store permanently",
    ),
    (
        "/v1/raft/transfer-leader",
        RaftCommand(Transfer),
        "POST",
        "{\"node\": name or id}, or an empty body: transfer the leadership to another voter",
    ),
    (
        "/v1/raft/snapshot",
        Snapshot,
        "GET",
        "backup of the whole store, encrypted for the recovery keys; ?stale: from this server's replica",
    ),
    ("/v1/drain", Drain, "POST, DELETE", "POST sends callers to other instances, DELETE brings them back"),
    ("/v1/reload", Reload, "POST", "reload the configuration; ?dry_run"),
    ("/v1/certificates/renew", Renew, "POST", "renew the certificates, or reload their files"),
    ("/v1/log", LogLevel, "GET, HEAD, PUT", "log level; PUT {\"level\": \"debug\"}"),
];

/// Methods of a path that changes nothing.
const READ: &str = "GET, HEAD";

/// Authorization rules. A POST evaluates a request against them and changes nothing.
pub(super) const INTENTIONS: &str = "/v1/intentions";
/// Its POST changes nothing either.
pub(super) const EXPLAIN: &str = "/v1/explain";

/// `admin.public_targets` opens it on the metrics listener.
pub(super) const TARGETS: &str = "/v1/members/targets";

/// Placeholder for a name in the list of paths.
pub(super) const NAME: &str = "{name}";

/// Requests to this path have a key in the body.
pub(super) const KEYRING: &str = "/v1/keyring";

/// Requests to this path have values in the body.
pub(super) const KV: &str = "/v1/kv";
