//! The shared configuration API over real sockets.

use serde_json::{Value, json};

use outrigger_admin::testing::{JSON, Reply, Running, start_with};
use outrigger_store_core::command::MAX_VALUE;

/// Sets a key, valid or not; returns the revision.
async fn put(api: &Running, key: &str, value: &str) -> u64 {
    let body = json!({ "key": key, "value": value });
    let written = api.send("PUT /v1/kv", JSON, &body.to_string()).await;
    assert_eq!(written.status, 200, "{}", written.body);
    written.json()["revision"].as_u64().unwrap()
}

async fn delete(api: &Running, key: &str) -> u64 {
    let reply = api.send(&format!("DELETE /v1/kv?key={key}"), "X-Outrigger: 1\r\n", "").await;
    reply.json()["revision"].as_u64().unwrap()
}

async fn revert(api: &Running, order: Value) -> Reply {
    api.send("POST /v1/state/revert", JSON, &order.to_string()).await
}

/// Applies `entries` for `owner`; `more` are additional fields of the body.
async fn apply(api: &Running, owner: &str, entries: Value, more: Value) -> Reply {
    let mut request = json!({ "owner": owner, "entries": entries });
    request.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    api.send("POST /v1/state/apply", JSON, &request.to_string()).await
}

/// `key=value` of all entries.
async fn state(api: &Running, query: &str) -> String {
    let reply = api.get(&format!("/v1/state{query}")).await;
    assert_eq!(reply.status, 200, "{}", reply.body);
    let format_item =
        |item: &Value| format!("{}={}", item["key"].as_str().unwrap(), item["value"].as_str().unwrap());
    reply.json()["items"].as_array().unwrap().iter().map(format_item).collect::<Vec<_>>().join(" ")
}

fn field_values(body: &Value, name: &str) -> Vec<String> {
    let items = body["items"].as_array().unwrap();
    items.iter().map(|item| item[name].as_str().unwrap_or("-").to_owned()).collect()
}

/// The keys of a list in the response.
fn keys_in(reply: &Reply, list: &str) -> Vec<String> {
    field_values(&json!({ "items": reply.json()[list] }), "key")
}

#[tokio::test]
async fn the_state_at_a_revision_or_time_contains_only_shared_entries() {
    let api = start_with(crate::http::fake::register).await;
    let first = put(&api, "routes/a", "1").await;
    put(&api, "other", "x").await;
    put(&api, "intentions/b", "2").await;
    let last = put(&api, "routes/a", "3").await;
    assert_eq!(state(&api, "").await, "intentions/b=2 routes/a=3");
    assert_eq!(state(&api, &format!("?at={first}")).await, "routes/a=1");
    assert_eq!(state(&api, "?at=0").await, "");
    assert_eq!(state(&api, "?at=2999-01-01T00:00:00Z").await, "intentions/b=2 routes/a=3");
    assert_eq!(state(&api, "?at=1971-01-01%2000:00:00").await, "");
    for (query, status) in [
        (format!("?at={}", last + 1), 404),
        ("?at=x".into(), 400),
        ("?at=1960-01-01T00:00:00Z".into(), 400),
        ("?att=1".into(), 400),
    ] {
        assert_eq!(api.get(&format!("/v1/state{query}")).await.status, status, "{query}");
    }
}

#[tokio::test]
async fn a_diff_reports_the_change_and_the_author_of_each_entry() {
    let api = start_with(crate::http::fake::register).await;
    put(&api, "routes/changed", "1").await;
    put(&api, "routes/removed", "1").await;
    let from = put(&api, "routes/back", "1").await;
    put(&api, "routes/changed", "2").await;
    delete(&api, "routes/removed").await;
    put(&api, "routes/back", "2").await;
    put(&api, "routes/back", "1").await;
    let to = put(&api, "intentions/added", "1").await;
    put(&api, "routes/later", "1").await;
    let diff = api.get(&format!("/v1/state/diff?from={from}&to={to}")).await.json();
    assert_eq!((&diff["from"], &diff["to"]), (&from.into(), &to.into()));
    assert_eq!(
        field_values(&diff, "key"),
        ["intentions/added", "routes/back", "routes/changed", "routes/removed"]
    );
    assert_eq!(field_values(&diff, "what"), ["added", "same", "changed", "removed"]);
    let changed = &diff["items"][2];
    assert_eq!((&changed["before"]["value"], &changed["after"]["value"]), (&json!("1"), &json!("2")));
    let step = &changed["changes"][0];
    assert_eq!((&step["revision"], &step["change"]), (&(from + 1).into(), &json!("put")));
    assert!(!step["author"].as_str().unwrap().is_empty() && step["at"].as_str().unwrap().ends_with('Z'));
    assert_eq!(diff["items"][1]["changes"].as_array().unwrap().len(), 2);
    assert_eq!(api.get(&format!("/v1/state/diff?from={to}&to={from}")).await.status, 400);
    assert_eq!(field_values(&api.get("/v1/state/diff").await.json(), "key").len(), 5);
}

#[tokio::test]
async fn an_entry_created_and_deleted_within_a_diff_is_reported_as_same() {
    let api = start_with(crate::http::fake::register).await;
    let from = put(&api, "routes/other", "1").await;
    put(&api, "routes/short", "1").await;
    delete(&api, "routes/short").await;
    let diff = api.get(&format!("/v1/state/diff?from={from}")).await.json();
    let item = &diff["items"][0];
    assert_eq!((&item["key"], &item["what"]), (&json!("routes/short"), &json!("same")));
    assert_eq!((&item["before"], &item["after"]), (&Value::Null, &Value::Null));
    assert_eq!(item["changes"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn sidecar_status_is_queried_for_one_entry_or_all() {
    let api = start_with(crate::http::fake::register).await;
    let body = api.get("/v1/state/sidecars?key=routes/a&revision=7&wait=300ms").await.json();
    // The fake backend reports the wait, in milliseconds, as `not_asked`.
    assert_eq!(
        body,
        json!({ "apiVersion": "v1", "kind": "SidecarList", "key": "routes/a", "revision": 7, "not_asked": 300, "items": [] })
    );
    assert_eq!(api.get("/v1/state/sidecars").await.json()["not_asked"], 2000);
    for wrong in ["wait=61s", "revision=x", "kee=routes/a"] {
        assert_eq!(api.get(&format!("/v1/state/sidecars?{wrong}")).await.status, 400, "{wrong}");
    }
}

#[tokio::test]
async fn the_log_lists_the_newest_change_first() {
    let api = start_with(crate::http::fake::register).await;
    put(&api, "routes/a", "1").await;
    put(&api, "other", "1").await;
    put(&api, "intentions/b", "1").await;
    delete(&api, "routes/a").await;
    let log = api.get("/v1/state/log").await.json();
    assert_eq!(field_values(&log, "key"), ["routes/a", "intentions/b", "routes/a"]);
    assert_eq!(field_values(&log, "change"), ["delete", "put", "put"]);
    assert_eq!(field_values(&api.get("/v1/state/log?limit=1").await.json(), "change"), ["delete"]);
    assert_eq!(api.get("/v1/state/log?limit=0").await.status, 400);
}

#[tokio::test]
async fn a_revert_restores_all_entries_atomically() {
    let api = start_with(crate::http::fake::register).await;
    put(&api, "routes/changed", "1").await;
    put(&api, "routes/same", "1").await;
    let then = put(&api, "routes/removed", "1").await;
    put(&api, "routes/changed", "2").await;
    delete(&api, "routes/removed").await;
    let last = put(&api, "intentions/added", "1").await;
    put(&api, "other", "1").await;
    let tried = revert(&api, json!({ "revision": then, "dry_run": true })).await.json();
    assert_eq!(field_values(&tried, "what"), ["removed", "changed", "added"]);
    assert_eq!((&tried["applied"], &tried["revision"]), (&json!(false), &(last + 1).into()));
    assert_eq!(state(&api, "").await, "intentions/added=1 routes/changed=2 routes/same=1");
    let done = revert(&api, json!({ "revision": then })).await;
    assert_eq!(
        (done.status, &done.json()["applied"], &done.json()["written"]),
        (200, &json!(true), &(last + 2).into())
    );
    assert_eq!(state(&api, "").await, "routes/changed=1 routes/removed=1 routes/same=1");
    // Other keys of the store are not part of the shared configuration.
    assert_eq!(api.get("/v1/kv?key=other").await.status, 200);
    let again = revert(&api, json!({ "revision": then })).await.json();
    assert_eq!((&again["items"], &again["applied"]), (&json!([]), &json!(false)));
}

#[tokio::test]
async fn a_revert_can_be_limited_to_some_entries() {
    let api = start_with(crate::http::fake::register).await;
    for key in ["routes/a", "routes/b", "intentions/c", "intentions/d"] {
        put(&api, key, "1").await;
    }
    let then = put(&api, "routes/a", "1").await;
    for key in ["routes/a", "routes/b", "intentions/c", "intentions/d"] {
        put(&api, key, "2").await;
    }
    let done = revert(&api, json!({ "revision": then, "only": ["routes/a", "intentions/"] })).await;
    assert_eq!(done.status, 200, "{}", done.body);
    assert_eq!(state(&api, "").await, "intentions/c=1 intentions/d=1 routes/a=1 routes/b=2");
    let none = revert(&api, json!({ "revision": then, "only": ["routes/", "routes/x"] })).await;
    assert_eq!(none.status, 404, "{}", none.body);
    assert!(none.body.contains("`routes/x`"), "{}", none.body);
}

#[tokio::test]
async fn a_revert_does_not_overwrite_a_concurrent_change() {
    let api = start_with(crate::http::fake::register).await;
    let then = put(&api, "routes/a", "1").await;
    put(&api, "routes/b", "1").await;
    let seen = put(&api, "routes/a", "2").await;
    // A concurrent change by another client.
    let other = delete(&api, "routes/b").await;
    let request = json!({ "revision": then + 1, "if_revision": seen });
    let late = revert(&api, request).await;
    assert_eq!((late.status, &late.json()["revision"]), (409, &other.into()), "{}", late.body);
    assert_eq!(state(&api, "").await, "routes/a=2");
    // It does not affect the other entry.
    let request = json!({ "revision": then + 1, "if_revision": seen, "only": ["routes/a"] });
    assert_eq!(revert(&api, request).await.status, 200);
}

#[tokio::test]
async fn a_revert_to_an_entry_that_is_now_invalid_is_rejected() {
    let api = start_with(crate::http::fake::register).await;
    let then = put(&api, "routes/a", "wrong").await;
    put(&api, "routes/b", "wrong").await;
    put(&api, "routes/a", "right").await;
    for dry_run in [true, false] {
        let refused = revert(&api, json!({ "revision": then, "dry_run": dry_run })).await;
        assert_eq!((refused.status, &refused.json()["findings"]["errors"]), (422, &json!(1)));
    }
    assert_eq!(state(&api, "").await, "routes/a=right routes/b=wrong");
    // Unchanged entries are not listed.
    let next = put(&api, "routes/c", "1").await;
    put(&api, "routes/c", "2").await;
    assert_eq!(revert(&api, json!({ "revision": next })).await.status, 200);
}

#[tokio::test]
async fn a_revert_to_a_leased_entry_is_rejected() {
    let api = start_with(crate::http::fake::register).await;
    let body = json!({ "key": "routes/a", "value": "1", "ttl": "1h" });
    let leased = api.send("PUT /v1/kv", JSON, &body.to_string()).await.json();
    put(&api, "routes/a", "2").await;
    let refused = revert(&api, json!({ "revision": leased["revision"] })).await;
    assert!(refused.status == 409 && refused.body.contains("lease"), "{}", refused.body);
}

#[tokio::test]
async fn a_compacted_revision_returns_410() {
    let api = start_with(crate::http::fake::register).await;
    let then = put(&api, "routes/a", "1").await;
    let large = "x".repeat(MAX_VALUE);
    for _ in 0..40 {
        // Keys of applications would not displace the changes of the mesh.
        put(&api, "outrigger/applied/other", &large).await;
    }
    put(&api, "routes/a", "2").await;
    let paths = ["/v1/state?at=1", "/v1/state/diff?from=1", "/v1/state?at=1971-01-01T00:00:00Z"];
    for path in paths {
        let reply = api.get(path).await;
        assert_eq!(reply.status, 410, "{path}: {}", reply.body);
        let oldest = reply.json()["oldest"].as_u64().unwrap();
        assert!(oldest > then, "{oldest}");
        assert_eq!(api.get(&format!("/v1/state?at={oldest}")).await.status, 200);
    }
    assert_eq!(revert(&api, json!({ "revision": then })).await.status, 410);
    // The log ends at the first revision.
    assert_eq!(field_values(&api.get("/v1/state/log").await.json(), "key"), ["routes/a"]);
}

#[tokio::test]
async fn all_entries_are_replaced_and_restored_in_one_change_each() {
    let api = start_with(crate::http::fake::register).await;
    let routes = |prefix: &str, count: usize, size: usize| -> Value {
        (0..count).map(|at| (format!("routes/{prefix}{at}"), Value::from("x".repeat(size)))).collect()
    };
    for (revision, entries) in
        (1..).zip([routes("a", 1000, 1040), routes("b", 1000, 1040), routes("c", 3, 349_520)])
    {
        let done = apply(&api, "team", entries, json!({})).await;
        assert_eq!((done.status, &done.json()["written"]), (200, &json!(revision)));
    }
    assert_eq!(apply(&api, "team", routes("c", 3, 349_521), json!({})).await.json()["written"], 4);
    assert_eq!(revert(&api, json!({ "revision": 1 })).await.json()["written"], 5);
    assert_eq!(state(&api, "").await, state(&api, "?at=1").await);
    for dry_run in [true, false] {
        for entries in [routes("d", 3001, 1), routes("d", 1, MAX_VALUE + 1)] {
            assert_eq!(apply(&api, "other", entries, json!({ "dry_run": dry_run })).await.status, 413);
        }
    }
    let puts = vec![json!({ "put": { "key": "a", "value": "1" } }); 129];
    assert_eq!(api.send("POST /v1/kv", JSON, &json!({ "then": puts }).to_string()).await.status, 413);
}

#[tokio::test]
async fn an_unknown_service_needs_force_also_in_a_dry_run() {
    let api = start_with(crate::http::fake::register).await;
    for (dry_run, force, status) in [(true, false, 422), (false, false, 422), (true, true, 200)] {
        let flags = json!({ "dry_run": dry_run, "force": force });
        assert_eq!(apply(&api, "team", json!({ "routes/a": "nobody" }), flags).await.status, status);
    }
    assert_eq!(state(&api, "").await, "");
}

/// The verdict on a change, and what it has left in the state and in the history.
async fn outcome(api: &Running, reply: &Reply, change: &Value) -> Value {
    let mut log = api.get("/v1/state/log").await.json();
    log["items"].as_array_mut().unwrap().iter_mut().for_each(|item| item["at"] = Value::Null);
    let verdict = ["items", "written", "votes", "warnings"].map(|field| change[field].clone());
    json!({ "status": reply.status, "verdict": verdict, "state": state(api, "").await, "log": log })
}

#[tokio::test]
async fn the_same_entries_by_put_and_by_apply_get_the_same_verdicts_and_the_same_history() {
    for seed in 0..4 {
        let (mut random, mut statuses) = (fastrand::Rng::with_seed(seed), std::collections::BTreeSet::new());
        let (one, other) =
            (start_with(crate::http::fake::register).await, start_with(crate::http::fake::register).await);
        for step in 0..40 {
            let key = random
                .choice(["routes/a", "routes/b", "intentions/a/b", "policies/a", "ratelimits/a"])
                .unwrap();
            let text =
                random.choice(["1", " 1 ", "2", "wrong", "nobody", "refused", "refused again"]).unwrap();
            let (force, dry_run, message) = (random.u8(..4) == 0, random.u8(..4) == 0, format!("step{step}"));
            let path = format!("PUT /v1/{key}?force={force}&dry_run={dry_run}&message={message}");
            let by_put = one.send(&path, "X-Outrigger: 1\r\n", text).await;
            let body =
                json!({ "entries": { key: text }, "force": force, "dry_run": dry_run, "message": message });
            let by_apply = other.send("POST /v1/state/apply", JSON, &body.to_string()).await;
            let change = if by_put.status == 200 { by_put.json()["change"].take() } else { by_put.json() };
            assert_eq!(
                outcome(&one, &by_put, &change).await,
                outcome(&other, &by_apply, &by_apply.json()).await,
                "seed {seed}: {path} with `{text}`"
            );
            statuses.insert(by_put.status);
        }
        assert_eq!(Vec::from_iter(statuses), [200, 409, 422], "seed {seed}");
    }
}

#[tokio::test]
async fn each_kind_of_change_names_the_rollout_that_it_would_end() {
    let api = start_with(crate::http::fake::register).await;
    let first = put(&api, "routes/a", "0").await;
    apply(&api, "team", json!({ "routes/a": "1" }), json!({})).await;
    let changes = json!({ "routes/a": { "text": "2", "seen": 2 }, "outrigger/applied/team": { "text": "[]", "seen": 2 } });
    let rollout = json!({
        "changes": changes, "mark": "m", "rings": ["1"], "ring": 0, "sidecars": [], "every_ms": 1, "max_error_percent": 1.0,
        "min_requests": 0, "author": "alice", "before": { "requests": 0, "errors": 0, "refused": 0, "waits": {} },
        "state": "running",
    });
    put(&api, "rollouts/team", &rollout.to_string()).await;
    let single = async |request: &str, text: &str| api.send(request, "X-Outrigger: 1\r\n", text).await.json();
    let ends = |key: &str| json!([{ "name": "team", "key": key }]);
    assert_eq!(
        single("PUT /v1/routes/a", "1").await["change"]["ends"],
        Value::Null,
        "the entry is up to date"
    );
    for (request, text) in [("PUT /v1/routes/a?dry_run", "3"), ("DELETE /v1/routes/a?dry_run", "")] {
        let entry = single(request, text).await;
        assert_eq!(entry["change"]["ends"], ends("routes/a"), "{request}");
        assert!(
            entry["warnings"].as_str().unwrap().contains("would end the running rollout `team`"),
            "{entry}"
        );
    }
    assert_eq!(single("PUT /v1/routes/b?dry_run", "1").await["warnings"], Value::Null);
    assert_eq!(
        revert(&api, json!({ "revision": first, "dry_run": true })).await.json()["ends"],
        ends("routes/a")
    );
    let more = json!({ "routes/a": "1", "routes/b": "1" });
    assert_eq!(
        apply(&api, "team", more, json!({ "dry_run": true })).await.json()["ends"],
        ends("outrigger/applied/team")
    );
    assert_eq!(state(&api, "").await, "routes/a=1");
}

#[tokio::test]
async fn single_entries_can_be_changed_in_a_configuration_that_is_too_large_for_apply() {
    let api = start_with(crate::http::fake::register).await;
    for number in 0..9 {
        put(&api, &format!("routes/{number}"), &"x".repeat(MAX_VALUE)).await;
    }
    assert_eq!(apply(&api, "team", json!({ "routes/a": "1" }), json!({})).await.status, 413);
    for request in ["PUT /v1/intentions/a", "DELETE /v1/routes/0"] {
        assert_eq!(api.send(request, "X-Outrigger: 1\r\n", "1").await.status, 200, "{request}");
    }
}

#[tokio::test]
async fn writes_of_one_entry_at_the_same_time_all_succeed_and_only_one_deletion_does() {
    let api = start_with(crate::http::fake::register).await;
    for (request, succeeding) in [("PUT /v1/routes/a", 8), ("DELETE /v1/routes/a", 1)] {
        let texts: Vec<String> = (0..8).map(|number| number.to_string()).collect();
        let replies = futures_util::future::join_all(
            texts.iter().map(|text| api.send(request, "X-Outrigger: 1\r\n", text)),
        )
        .await;
        assert!(replies.iter().all(|reply| [200, 404].contains(&reply.status)), "{request}");
        assert_eq!(replies.iter().filter(|reply| reply.status == 200).count(), succeeding, "{request}");
    }
}

#[tokio::test]
async fn an_empty_owner_is_rejected() {
    let api = start_with(crate::http::fake::register).await;
    for owner in ["", " "] {
        assert_eq!(apply(&api, owner, json!({ "routes/a": "1" }), json!({})).await.status, 400);
    }
}

#[tokio::test]
async fn a_malformed_revert_returns_400() {
    let api = start_with(crate::http::fake::register).await;
    for request in [json!({}), json!({ "revision": 1, "dryrun": true }), json!({ "revision": "1" })] {
        assert_eq!(revert(&api, request).await.status, 400);
    }
}

#[tokio::test]
async fn apply_does_not_prune_an_entry_that_another_client_changed() {
    let api = start_with(crate::http::fake::register).await;
    let both = json!({ "routes/a": "1", "routes/b": "1" });
    assert_eq!(apply(&api, "team", both.clone(), json!({})).await.status, 200);
    let theirs = put(&api, "routes/b", "mended").await;
    let less = json!({ "routes/a": "2" });
    let refused = apply(&api, "team", less.clone(), json!({})).await;
    assert_eq!((refused.status, keys_in(&refused, "conflicts")), (409, vec!["routes/b".to_owned()]));
    assert!(refused.body.contains(&format!("changed at revision {theirs} by ")), "{}", refused.body);
    assert_eq!(state(&api, "").await, "routes/a=1 routes/b=mended");
    let tried = apply(&api, "team", less.clone(), json!({ "dry_run": true })).await;
    assert_eq!((tried.status, keys_in(&tried, "conflicts")), (200, vec!["routes/b".to_owned()]));

    // An owner that adds the entry to its files owns it again, even with the same text.
    let mended = json!({ "routes/a": "1", "routes/b": "mended" });
    assert_eq!(apply(&api, "team", mended, json!({})).await.status, 200);
    assert_eq!(apply(&api, "team", less.clone(), json!({})).await.status, 200);
    assert_eq!(state(&api, "").await, "routes/a=2");

    assert_eq!(apply(&api, "team", both, json!({})).await.status, 200);
    put(&api, "routes/b", "mended").await;
    assert_eq!(apply(&api, "team", less, json!({ "force": true })).await.status, 200);
    assert_eq!(state(&api, "").await, "routes/a=2");
}

#[tokio::test]
async fn two_owners_do_not_take_entries_from_each_other() {
    let api = start_with(crate::http::fake::register).await;
    assert_eq!(apply(&api, "one", json!({ "routes/a": "1", "routes/b": "1" }), json!({})).await.status, 200);
    assert_eq!(apply(&api, "two", json!({ "routes/a": "1" }), json!({})).await.status, 200);
    let refused = apply(&api, "two", json!({ "routes/a": "2" }), json!({})).await;
    assert!(refused.status == 409 && refused.body.contains("also applied by `one`"), "{}", refused.body);
    assert_eq!(apply(&api, "one", json!({ "routes/b": "1" }), json!({})).await.status, 200);
    assert_eq!(
        state(&api, "").await,
        "routes/a=1 routes/b=1",
        "routes/a must remain while owner `two` still applies it"
    );
    assert_eq!(apply(&api, "two", json!({ "routes/a": "2" }), json!({})).await.status, 200);
    // `force` changes the owner.
    assert_eq!(apply(&api, "one", json!({ "routes/a": "3" }), json!({ "force": true })).await.status, 200);
    assert_eq!(apply(&api, "one", json!({ "routes/a": "4" }), json!({})).await.status, 200);
    assert_eq!(apply(&api, "two", json!({ "routes/a": "2" }), json!({})).await.status, 409);
}

#[tokio::test]
async fn a_canary_is_reverted_only_if_it_is_named() {
    let api = start_with(crate::http::fake::register).await;
    let before = put(&api, "routes/a", "1").await;
    put(&api, "canaries/shop", "10").await;
    put(&api, "routes/a", "2").await;
    assert_eq!(revert(&api, json!({ "revision": before })).await.status, 200);
    assert_eq!(state(&api, "").await, "canaries/shop=10 routes/a=1");
    assert_eq!(revert(&api, json!({ "revision": before, "only": ["canaries/shop"] })).await.status, 200);
    assert_eq!(state(&api, "").await, "routes/a=1");
}
