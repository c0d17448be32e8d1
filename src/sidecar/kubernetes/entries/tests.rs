//! Routes and rules, from the API server to the mesh and back.

use std::sync::Mutex;

use serde_json::json;

use super::*;
use crate::{
    objects::text,
    testing::{FakeApi, eventually, object, refused},
};

const ROUTES: &str = "kubernetes/routes/prod/api";
const RULES: &str = "kubernetes/rules/prod/rules";
const ALLOW: &str = "intentions: { web: { source: web.prod, destination: api.prod, action: allow } }";

#[derive(Default)]
struct FakeMesh {
    entries: Mutex<BTreeMap<String, Entries>>,
    /// Why all changes are refused.
    rejection: Mutex<Option<String>>,
    /// The owners of each batch.
    batches: Mutex<Vec<Vec<String>>>,
    /// The keys that some owner had, and then none.
    deleted: Mutex<Vec<String>>,
}

impl Mesh for Arc<FakeMesh> {
    async fn stored(&self) -> Result<BTreeMap<String, Entries>, StoreError> {
        Ok(self.entries.lock().unwrap().clone())
    }

    /// The pods of `slow` never respond. The others reject entries with `unfit`, and tell the effect of those with `deny`.
    async fn vote(self, namespace: Option<String>, changes: Changes) -> Verdict {
        if namespace.as_deref() == Some("slow") {
            std::future::pending::<()>().await;
        }
        let has = |word: &str| changes.values().flatten().any(|text| text.contains(word));
        if has("unfit") {
            return Err(Problem::conflict("a pod rejects it").with_votes(Vec::new()));
        }
        let effect = if has("deny") { "warning: all calls would be denied\n" } else { "" };
        Ok((outrigger_api::shared::VoteCounts::default(), effect.to_owned()))
    }

    async fn apply(&self, changes: &[OwnedChange]) -> Result<Vec<Result<(), Problem>>, Problem> {
        if !changes.is_empty() {
            self.batches.lock().unwrap().push(changes.iter().map(|change| change.owner.clone()).collect());
        }
        let apply = |OwnedChange { owner, entries, .. }: &OwnedChange| {
            if let Some(cause) = &*self.rejection.lock().unwrap() {
                return Err(Problem::invalid(cause));
            }
            let mut all = self.entries.lock().unwrap();
            let before = all.insert(owner.clone(), entries.clone()).unwrap_or_default();
            let gone = before.into_keys().filter(|key| !all.values().any(|one| one.contains_key(key)));
            self.deleted.lock().unwrap().extend(gone);
            all.retain(|_, entries| !entries.is_empty());
            Ok(())
        };
        Ok(changes.iter().map(apply).collect())
    }
}

impl FakeMesh {
    fn names(&self) -> Vec<String> {
        self.entries.lock().unwrap().keys().cloned().collect()
    }

    async fn until(&self, owners: &[&str]) {
        eventually(async || self.names() == owners).await;
    }
}

fn start(owners: &[&str]) -> (Arc<FakeApi>, Arc<FakeMesh>) {
    let (api, mesh) = (Arc::new(FakeApi::default()), Arc::new(FakeMesh::default()));
    let earlier = |owner: &&str| ((*owner).to_owned(), Entries::from([("old".to_owned(), String::new())]));
    mesh.entries.lock().unwrap().extend(owners.iter().map(earlier));
    let spec = json!({ "clusterIPs": ["10.96.0.5"], "ports": [{ "port": 80 }] });
    api.put(object("Service", "prod/api", json!({ "spec": spec })));
    tokio::spawn(keep(api.cluster(), "mesh".into(), Arc::clone(&mesh)));
    (api, mesh)
}

fn route() -> Value {
    let parent = json!({ "group": "", "kind": "Service", "name": "api", "port": 80 });
    let spec =
        json!({ "parentRefs": [parent], "rules": [{ "backendRefs": [{ "name": "api", "port": 80 }] }] });
    object("HTTPRoute", "prod/all", json!({ "metadata": { "resourceVersion": "7" }, "spec": spec }))
}

fn rules(file: &str) -> Value {
    object("ConfigMap", "prod/rules", json!({ "data": { "rules.yaml": file } }))
}

/// The condition `Accepted` in the next status.
async fn accepted(api: &FakeApi) -> Value {
    let (path, patch) = api.writes(1).await.remove(0);
    assert_eq!(path, "/apis/gateway.networking.k8s.io/v1/namespaces/prod/httproutes/all/status");
    assert_eq!(patch["metadata"]["resourceVersion"], "7");
    patch["status"]["parents"][0]["conditions"][0].clone()
}

#[tokio::test(start_paused = true)]
async fn a_route_gets_the_verdict_of_the_mesh_and_is_tried_again() {
    for (cause, reason) in
        [("web-1: no", "RejectedBySidecars"), (outrigger_changes::NO_ROOM, "QuotaExceeded")]
    {
        let (api, mesh) = start(&[]);
        *mesh.rejection.lock().unwrap() = Some(cause.to_owned());
        api.put(route());
        let condition = accepted(&api).await;
        assert!(condition["reason"] == reason && text(&condition["message"]).ends_with(cause), "{condition}");
        *mesh.rejection.lock().unwrap() = None;
        assert_eq!(accepted(&api).await["status"], "True");
        assert_eq!(mesh.names(), [ROUTES]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_route_says_that_its_parent_or_its_backend_is_beyond_the_share() {
    let (api, mesh) = (Arc::new(FakeApi::default()), Arc::new(FakeMesh::default()));
    for name in ["prod/api", "prod/next"] {
        let spec = json!({ "clusterIPs": ["10.96.0.5"], "ports": [{ "port": 80 }] });
        api.put(object("Service", name, json!({ "spec": spec })));
    }
    let (cluster, mut route) = (api.cluster(), route());
    route["spec"]["rules"][0]["backendRefs"][0]["name"] = json!("next");
    api.put(route);
    tokio::spawn(keep(cluster.clone(), "mesh".into(), mesh));
    for (beyond, expected) in [
        ("api", ["QuotaExceeded", "ResolvedRefs"]),
        ("next", ["Accepted", "BackendNotFound"]),
        ("other", ["Accepted", "ResolvedRefs"]),
    ] {
        cluster.beyond_share.swap(Arc::new([crate::objects::Name::new("prod", beyond)].into()));
        tokio::time::sleep(5 * CHECK_INTERVAL).await;
        let conditions = api.writes(1).await.pop().unwrap().1["status"]["parents"][0]["conditions"].clone();
        assert_eq!([0, 1].map(|at| text(&conditions[at]["reason"])), expected);
        assert_eq!(conditions.to_string().contains("beyond the share"), beyond != "other", "{conditions}");
    }
}

#[tokio::test(start_paused = true)]
async fn entries_end_with_their_objects_and_a_new_leader_writes_nothing() {
    let (api, mesh) = start(&[]);
    api.put(route());
    api.put(rules(ALLOW));
    mesh.until(&[ROUTES, RULES]).await;
    let next =
        Arc::new(FakeMesh { entries: mesh.entries.lock().unwrap().clone().into(), ..FakeMesh::default() });
    tokio::spawn(keep(api.cluster(), "mesh".into(), Arc::clone(&next)));
    tokio::time::sleep(3 * COMPARISON_INTERVAL).await;
    assert!(next.batches.lock().unwrap().is_empty());
    api.delete("HTTPRoute", "prod/all");
    api.delete("ConfigMap", "prod/rules");
    mesh.until(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_greedy_namespace_delays_neither_the_entries_nor_the_status_of_another() {
    let (api, mesh) = start(&[]);
    for number in 0..300 {
        let data = json!({ "data": { "a.yaml": ALLOW.replace("api.prod", "api.greedy") } });
        api.put(object("ConfigMap", &format!("greedy/r{number:03}"), data));
    }
    api.put(route());
    api.respond("/greedy/", Err(refused(503)));
    assert_eq!(accepted(&api).await["status"], "True");
    assert!(mesh.batches.lock().unwrap()[0].contains(&ROUTES.to_owned()));
    api.respond("/greedy/", Ok(json!({})));
    let events = api.writes(50).await;
    assert!(events.iter().all(|(_, event)| event["reason"] == "QuotaExceeded"), "{events:?}");
    assert_eq!((events.len(), mesh.names().len()), (50, 251));
}

#[tokio::test(start_paused = true)]
async fn pods_reject_only_the_object_at_fault_and_delay_only_their_namespace() {
    let (api, mesh) = start(&[]);
    let config_map =
        |name: &str, file: String| object("ConfigMap", name, json!({ "data": { "a.yaml": file } }));
    api.put(config_map("slow/rules", ALLOW.replace("api.prod", "api.slow")));
    api.put(config_map("prod/other", ALLOW.replace("web", "unfit")));
    api.put(rules(&ALLOW.replace("allow", "deny")));
    mesh.until(&[RULES]).await;
    let events = api.writes(2).await;
    let message = |name: &str| {
        let about = events.iter().find(|(_, event)| event["involvedObject"]["name"] == name);
        text(&about.unwrap().1["message"]).to_owned()
    };
    assert_eq!(message("other"), "it changes nothing: a pod rejects it");
    assert_eq!(message("rules"), "it is in use, but by its preview, all calls would be denied");
}

#[tokio::test(start_paused = true)]
async fn a_namespace_that_changes_without_end_is_applied_twice_a_second() {
    let (api, mesh) = start(&[]);
    for number in 0..200 {
        api.put(rules(&ALLOW.replace("web.prod", &format!("w{number}.prod"))));
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    eventually(async || format!("{:?}", mesh.entries.lock().unwrap()).contains("w199.prod")).await;
    assert!(mesh.batches.lock().unwrap().len() <= 6);
}

#[tokio::test(start_paused = true)]
async fn the_route_of_a_consumer_follows_the_service_of_the_other_namespace() {
    let (api, mesh) = start(&[]);
    let mut route = route();
    route["metadata"]["namespace"] = json!("test");
    route["spec"]["parentRefs"][0]["namespace"] = json!("prod");
    api.put(route);
    mesh.until(&["kubernetes/routes/test/api.prod"]).await;
    api.delete("Service", "prod/api");
    mesh.until(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_config_map_with_an_error_keeps_its_entries_and_gets_one_event() {
    let (api, mesh) = start(&[RULES, "kubernetes/rules/prod/deleted"]);
    api.put(rules("intentions: [oops"));
    mesh.until(&[RULES]).await;
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert!(mesh.entries.lock().unwrap()[RULES].contains_key("old"));
    api.put(rules(ALLOW));
    let events = api.writes(2).await;
    assert_eq!(
        events.iter().map(|(_, event)| text(&event["reason"])).collect::<Vec<_>>(),
        ["Rejected", "Applied"]
    );
    assert!(text(&events[0].1["message"]).contains("rules.yaml"), "{events:?}");
}

fn list_of_hosts(name: &str, account: &str) -> Value {
    let file = format!("policies: {{ {account}.prod: {{ egress: {{ hosts: [example.com] }} }} }}");
    object("ConfigMap", name, json!({ "data": { "a.yaml": file } }))
}

#[tokio::test(start_paused = true)]
async fn a_policy_stays_in_force_while_it_moves_between_config_maps() {
    let (api, mesh) = start(&[]);
    let settle = || tokio::time::sleep(Duration::from_secs(3));
    api.put(list_of_hosts("prod/a", "web"));
    settle().await;
    api.put(list_of_hosts("prod/b", "web"));
    api.put(list_of_hosts("prod/c", "api"));
    settle().await;
    api.delete("ConfigMap", "prod/a");
    settle().await;
    assert_eq!(mesh.names(), ["kubernetes/rules/prod/b", "kubernetes/rules/prod/c"]);
    api.put(list_of_hosts("prod/c", "web"));
    api.put(list_of_hosts("prod/b", "api"));
    settle().await;
    let keys: Vec<String> = mesh.entries.lock().unwrap().values().flat_map(Entries::keys).cloned().collect();
    assert_eq!(keys, ["policies/api.prod", "policies/web.prod"]);
    assert_eq!(*mesh.deleted.lock().unwrap(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_deleted_config_map_does_not_wait_for_a_successor_that_is_rejected() {
    let (api, mesh) = start(&[]);
    api.put(list_of_hosts("prod/a", "web"));
    mesh.until(&["kubernetes/rules/prod/a"]).await;
    let mut successor = list_of_hosts("prod/b", "web");
    successor["data"]["b.yaml"] = json!(ALLOW.replace("web", "unfit"));
    api.put(successor);
    api.delete("ConfigMap", "prod/a");
    mesh.until(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_route_in_use_that_gets_an_error_stays_until_it_is_mended_or_deleted() {
    let (api, mesh) = start(&[]);
    api.put(route());
    assert_eq!(accepted(&api).await["status"], "True");
    let (before, mut wrong) = (mesh.entries.lock().unwrap().clone(), route());
    wrong["spec"]["rules"][0]["matches"] = json!([{ "path": { "type": "RegularExpression", "value": "(" } }]);
    api.put(wrong);
    let condition = accepted(&api).await;
    assert!(condition["status"] == "False" && text(&condition["message"]).contains("keeps"), "{condition}");
    tokio::time::sleep(3 * COMPARISON_INTERVAL).await;
    assert_eq!(*mesh.entries.lock().unwrap(), before);
    api.delete("HTTPRoute", "prod/all");
    mesh.until(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn a_source_without_a_namespace_applies_and_gets_a_warning() {
    let (api, mesh) = start(&[]);
    api.put(rules(&ALLOW.replace("web.prod", "web")));
    mesh.until(&[RULES]).await;
    let (_, event) = api.writes(1).await.remove(0);
    assert!(event["type"] == "Warning" && text(&event["message"]).ends_with("write `web.prod`"), "{event}");
    api.put(rules(ALLOW));
    assert_eq!(api.writes(1).await[0].1["type"], "Normal");
}

#[tokio::test(start_paused = true)]
async fn nothing_is_removed_while_the_api_server_is_away() {
    let (api, mesh) = start(&[ROUTES, RULES]);
    api.fail(Some(refused(503)));
    tokio::time::sleep(Duration::from_secs(60)).await;
    assert_eq!(mesh.names(), [ROUTES, RULES]);
    api.fail(None);
    mesh.until(&[]).await;
}

#[tokio::test(start_paused = true)]
async fn entries_that_somebody_has_deleted_come_back() {
    let (api, mesh) = start(&[]);
    api.put(rules(ALLOW));
    mesh.until(&[RULES]).await;
    mesh.entries.lock().unwrap().clear();
    mesh.until(&[RULES]).await;
}
