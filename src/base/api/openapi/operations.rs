//! The operations of the admin API, with the types of their bodies. A test of `admin` compares them with its paths.

use super::{JSON, Operation, parameters::*};
use crate::{explain::*, mesh::*, shared::*, sidecar::*, store::*};

pub(super) fn all() -> impl Iterator<Item = Operation> {
    [sidecar(), mesh(), entries(), changes(), store()].into_iter().flatten()
}

fn sidecar() -> Vec<Operation> {
    vec![
        get("/", "List all paths").returns::<Index>(),
        get("/livez", "Check liveness").parameters(&[VERBOSE]).returns::<HealthReport>(),
        get("/readyz", "Check readiness").parameters(&[VERBOSE]).returns::<HealthReport>(),
        get("/metrics", "Read the metrics")
            .returns_other("text/plain")
            .returns_other("application/openmetrics-text"),
        get("/v1/openapi.json", "Read this document").returns_other(JSON),
        get("/v1/status", "Read the status").returns::<Status>(),
        get("/v1/config", "Read the current configuration, without secrets").returns::<EffectiveConfig>(),
        get("/v1/services", "List services and their endpoints").returns::<ServiceList>(),
        get("/v1/certificates", "Read the certificates").returns::<Certificates>(),
        post("/v1/certificates/renew", "Renew the certificates").returns::<Renewal>(),
        get("/v1/members", "List the members of the mesh").returns::<MemberList>(),
        get("/v1/members/targets", "List the members as targets for Prometheus").returns::<ScrapeTargets>(),
        post("/v1/members/remove", "Remove a machine from the mesh")
            .takes::<RemovalRequest>()
            .returns::<RemovalReport>(),
        get("/v1/keyring", "List the gossip keys").returns::<GossipKeyList>(),
        post("/v1/keyring", "Change the gossip keys of all members")
            .takes::<KeyringChange>()
            .returns::<KeyringReport>(),
        get("/v1/operators", "List the operators").returns::<OperatorList>(),
        post("/v1/operators", "Add or end an operator").takes::<OperatorChange>().returns::<OperatorReport>(),
        post("/v1/reload", "Reload the configuration").parameters(&[DRY_RUN]).returns::<ReloadReport>(),
        post("/v1/drain", "Ask callers to use other instances, and wait until they do")
            .returns::<DrainReport>(),
        delete("/v1/drain", "End the drain, as soon as the application listens").returns::<DrainReport>(),
        get("/v1/log", "Read the log level").returns::<LogLevel>(),
        put("/v1/log", "Set the log level").takes::<LogChange>().returns::<LogLevel>(),
    ]
}

fn mesh() -> Vec<Operation> {
    vec![
        get("/v1/mesh/status", "Read the problems of all members, and their causes")
            .parameters(&[OBSERVATIONS])
            .returns::<MeshStatus>(),
        get("/v1/mesh/traffic", "Read rates, failures and latencies")
            .parameters(&[BY, CALLER, CALLED])
            .returns::<Traffic>(),
        get("/v1/mesh/tap", "Read the requests that are new since the previous call with the same `session`")
            .parameters(&TAP)
            .returns::<RequestList>(),
        get("/v1/mesh/requests", "List the latest failed and slow requests")
            .parameters(&TAP[1..])
            .returns::<RequestList>(),
        get("/v1/mesh/requests/{name}", "Follow a request by its request ID or trace ID")
            .returns::<RequestTree>(),
        get("/v1/mesh/access", "Read who may call whom").returns::<MeshAccess>(),
        post("/v1/explain", "Explain a request without sending it")
            .takes::<ExplainRequest>()
            .returns::<Explanation>(),
    ]
}

fn entries() -> Vec<Operation> {
    let mut operations = vec![
        get("/v1/routes", "List the routes in the order of evaluation").returns::<RouteList>(),
        get("/v1/intentions", "List the access rules").returns::<IntentionList>(),
        post("/v1/intentions", "Evaluate the access rules for a request")
            .takes::<DryRunRequest>()
            .returns::<DryRunReport>(),
        get("/v1/policies", "List the policies of upstream services").returns::<PolicyList>(),
        get("/v1/ratelimits", "List the rate limits").returns::<RateLimitList>(),
    ];
    for path in ["/v1/routes/{name}", "/v1/intentions/{name}", "/v1/policies/{name}", "/v1/ratelimits/{name}"]
    {
        let write = put(path, "Write a shared entry, as in the configuration file").parameters(&[
            IF_MATCH,
            IF_REVISION,
            FORCE,
            DRY_RUN,
            MESSAGE,
        ]);
        operations.push(write.takes_text("application/yaml").takes_text(JSON).returns::<SharedEntry>());
        operations.push(
            delete(path, "Remove a shared entry")
                .parameters(&[IF_MATCH, IF_REVISION, FORCE, DRY_RUN, MESSAGE])
                .returns::<SharedEntry>(),
        );
    }
    operations
}

fn changes() -> Vec<Operation> {
    let (canary, rollout) = ("/v1/canaries/{name}", "/v1/rollouts/{name}");
    let control = |path| {
        post(path, "Pause, resume, promote or abort")
            .parameters(&[DRY_RUN])
            .takes::<ControlRequest>()
            .returns::<SharedEntry>()
    };
    vec![
        get("/v1/state", "Read the shared configuration, current or past")
            .parameters(&[AT])
            .returns::<SharedState>(),
        get("/v1/state/diff", "Compare two revisions").parameters(&[FROM, TO]).returns::<SharedDiff>(),
        get("/v1/state/log", "List the latest changes")
            .parameters(&[LIMIT, AFTER_REVISION])
            .returns::<SharedLog>(),
        get("/v1/state/sidecars", "List which revision of the shared configuration each sidecar uses")
            .parameters(&[ENTRY, REVISION, WAIT, CONCERNED])
            .returns::<SidecarList>(),
        post("/v1/state/apply", "Change several entries atomically")
            .takes::<ApplyRequest>()
            .returns::<SharedChange>(),
        post("/v1/state/revert", "Revert to a revision").takes::<RevertRequest>().returns::<SharedRevert>(),
        get("/v1/canaries", "List the canaries").returns::<CanaryList>(),
        put(canary, "Start the canary of a service")
            .parameters(&[DRY_RUN])
            .takes::<StartRequest>()
            .returns::<SharedEntry>(),
        control(canary),
        delete(canary, "Remove a canary").parameters(&[FORCE_REMOVAL, DRY_RUN]).returns::<SharedEntry>(),
        get("/v1/rollouts", "List the rollouts").returns::<RolloutList>(),
        control(rollout),
        delete(rollout, "Remove a rollout").parameters(&[DRY_RUN]).returns::<SharedEntry>(),
    ]
}

fn store() -> Vec<Operation> {
    let (kv, lease) = ("/v1/kv", "/v1/kv/leases/{name}");
    let order = |path, summary| post(path, summary).takes::<NodeBody>().returns::<StoreOrder>();
    vec![
        get(kv, "Read a key, list keys, or wait for changes")
            .parameters(&[KEY, PREFIX, WATCH, AFTER, LIMIT, WAIT, LEVEL, SESSION])
            .returns::<KeyValue>()
            .returns::<KeyValueList>()
            .returns::<KeyChangeList>(),
        put(kv, "Write a key; needs `value` or `value_base64`")
            .parameters(&[WRITE_LEVEL, SESSION, IDEMPOTENCY_KEY])
            .takes::<Put>()
            .returns::<WriteReport>(),
        delete(kv, "Delete a key")
            .parameters(&[KEY.required(), IF_REVISION, WRITE_LEVEL, SESSION, IDEMPOTENCY_KEY])
            .returns::<WriteReport>(),
        post(kv, "Run a transaction")
            .parameters(&[IDEMPOTENCY_KEY])
            .takes::<TransactionBody>()
            .returns::<TransactionReport>(),
        post("/v1/kv/leases", "Grant a lease")
            .parameters(&[IDEMPOTENCY_KEY])
            .takes::<Grant>()
            .returns::<Lease>(),
        put(lease, "Keep a lease alive").returns::<Lease>(),
        delete(lease, "Revoke a lease, and delete its keys").returns::<Lease>(),
        get("/v1/raft", "Read the status of the store").returns::<StoreStatus>(),
        get("/v1/raft/members", "List the servers of the store").returns::<StoreMemberList>(),
        order("/v1/raft/add", "Add the server `node` as a learner"),
        order("/v1/raft/remove", "Remove the server `node` permanently"),
        order("/v1/raft/transfer-leader", "Transfer the leadership to `node`, or to any other voter"),
        get(
            "/v1/raft/snapshot",
            "Download a backup of the store, encrypted with age; 409 without a recovery key",
        )
        .parameters(&[STALE, RECIPIENT])
        .returns_other("application/octet-stream"),
    ]
}

fn get(path: &'static str, summary: &'static str) -> Operation {
    Operation::new("get", path, summary)
}

fn put(path: &'static str, summary: &'static str) -> Operation {
    Operation::new("put", path, summary)
}

fn post(path: &'static str, summary: &'static str) -> Operation {
    Operation::new("post", path, summary)
}

fn delete(path: &'static str, summary: &'static str) -> Operation {
    Operation::new("delete", path, summary)
}
