//! Rate limits with the scope `mesh`, at rates so low that the speed of the machine does not matter.
//! `tests/trials/mesh/rate_limits.py` measures rates; `src/mesh/rate_limits` has the simulation.

use std::{sync::Arc, time::Duration};

use outrigger::{
    membership::{Facts, QueryError},
    rt::Drain,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::{
    mesh::discovery::{api, bind_member, facts, gossip_address, secured, web},
    mesh::store::node,
    sidecar::state::outrigger,
    support::{
        App, Sidecar,
        authority::{Authority, CertDir},
        client::{Response, get, send},
        eventually,
        sidecar::{Directory, with},
        wait_until,
    },
};

fn limited(limit: &Value) -> Value {
    json!({ "service": { "rate_limit": limit } })
}

async fn as_tenant(sidecar: &Sidecar, tenant: &str) -> Response {
    send(sidecar.inbound(), format!("GET / HTTP/1.1\r\nhost: api\r\nx-tenant: {tenant}\r\n\r\n")).await
}

async fn until_share(sidecar: &Sidecar, holds: impl Fn(&Value) -> bool) {
    let share =
        async || holds(&sidecar.admin_json("/v1/ratelimits").await["items"][0]["share"]).then_some(());
    eventually("the share is as expected", share).await;
}

#[tokio::test]
async fn a_tenant_has_one_limit_at_all_instances_also_after_a_reload_and_in_shadow_mode() {
    let app = App::with_body("yes").await;
    let limit = limited(&json!({ "rate": "1/h", "scope": "mesh", "key": { "header": "x-tenant" } }));
    let one = Sidecar::start(with(api("one", &[], &app), limit.clone())).await;
    let mut two = Sidecar::start(with(api("two", &[&gossip_address(&one).await], &app), limit)).await;
    for sidecar in [&one, &two] {
        until_share(sidecar, |share| share["instances"] == 2 && share["fraction"] == 0.5).await;
    }
    assert_eq!(as_tenant(&one, "greedy").await.status, 200);
    until_share(&two, |share| share["fraction"].as_f64() < Some(0.4)).await;
    let rejected = as_tenant(&two, "greedy").await;
    assert_eq!((rejected.status, rejected.flag()), (429, "rate_limited"));
    let policy = "\"inbound#1\";q=1;w=3600;outrigger-scope=mesh;outrigger-share=0.1";
    assert_eq!(rejected.field("ratelimit-policy").and_then(|text| text.get(..policy.len())), Some(policy));
    assert!((3500..=3601).contains(&rejected.field("retry-after").unwrap().parse::<u32>().unwrap()));
    assert_eq!(as_tenant(&two, "modest").await.status, 200);

    two.edit(limited(&json!({ "shadow": true })));
    assert_eq!(two.reload().await.0, 200);
    assert_eq!(as_tenant(&two, "greedy").await.status, 200);
    assert_eq!(two.metric("outrigger_rate_limit_decisions_total", &["decision=\"would_deny\""]).await, 1.0);

    two.edit(limited(&json!({ "scope": "instance" })));
    assert_eq!(two.reload().await.0, 200);
    until_share(&two, Value::is_null).await;
    until_share(&one, |share| share["instances"] == 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_services_of_a_canary_have_one_budget_until_it_is_removed() {
    let (app, directory) = (App::with_body("yes").await, Directory::new());
    let limits = |unrelated: &str| {
        limited(&json!([{ "rate": "1/h", "scope": "mesh" }, { "rate": unrelated, "scope": "mesh" }]))
    };
    let server = with(
        node("one", &[], "127.0.0.1:0", Some(&directory)),
        json!({ "store": { "bootstrap_expect": 1 } }),
    );
    let old = Sidecar::start(with(with(api("one", &[], &app), server), limits("50/s"))).await;
    let client = with(node("two", &[&gossip_address(&old).await], "127.0.0.1:0", None), limits("60/s"));
    let client = with(client, json!({ "service": { "name": "api-v2" } }));
    let new = Sidecar::start(with(api("two", &[], &app), client)).await;
    let command = async |line: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        eventually(line, async || (outrigger(&old, &arguments).0 == Some(0)).then_some(())).await;
    };
    let until_instances = async |expected: [u64; 3]| {
        for sidecar in [&old, &new] {
            eventually("the limits have their instances", async || {
                let limits = sidecar.admin_json("/v1/ratelimits").await;
                let share = |at: usize| &limits["items"][at]["share"];
                (0..3)
                    .all(|at| {
                        share(at)["instances"].as_u64().unwrap_or(1) == expected[at]
                            && share(at)["cut_off"] != true
                    })
                    .then_some(())
            })
            .await;
        }
    };
    command(r#"kv put ratelimits/api {"rate":"20/s","scope":"mesh","destination":"api"}"#).await;
    command("canary start api --to api-v2 --every 1h --force").await;
    until_instances([2, 1, 2]).await;
    assert_eq!(get(old.inbound(), "api", "/").await.status, 200);
    until_share(&new, |share| share["fraction"].as_f64() < Some(0.4)).await;
    assert_eq!(get(new.inbound(), "api-v2", "/").await.status, 429);
    command("canary abort api --force").await;
    command("canary rm api").await;
    until_instances([1, 1, 1]).await;
}

#[tokio::test]
async fn each_calling_service_has_its_own_bucket() {
    let (authority, app) = (Authority::new("mesh"), App::with_body("yes").await);
    let limit = limited(&json!({ "rate": "1/h", "scope": "mesh", "key": "source_service" }));
    let folder = CertDir::for_service(&authority, "api");
    let instance = Sidecar::start(secured(with(api("one", &[], &app), limit), &folder)).await;
    for (node, service, status) in [("a", "web", 200), ("b", "web", 429), ("c", "batch", 200)] {
        let own = json!({
            "mesh": { "node": node },
            "service": { "name": service },
            "services": { "api": { "endpoints": [instance.inbound()] } },
        });
        let folder = CertDir::for_service(&authority, service);
        let caller = Sidecar::start(secured(with(web(&[]), own), &folder)).await;
        assert_eq!(get(caller.outbound(), "api", "/").await.status, status, "{node}");
    }
}

#[tokio::test]
async fn another_service_cannot_report_and_a_shared_limit_takes_effect() {
    let (app, directory) = (App::with_body("yes").await, Directory::new());
    let server = with(
        node("one", &[], "127.0.0.1:0", Some(&directory)),
        json!({ "store": { "bootstrap_expect": 1 } }),
    );
    let server = Sidecar::start(with(api("one", &[], &app), server)).await;
    let member = bind_member("batch-7", &[&gossip_address(&server).await], None).await;
    let (own, handle, drain) = (member.id(), member.handle(), Drain::default());
    let facts = Facts { node: "batch-7".into(), ..facts("batch", &app) };
    tokio::spawn(member.run(watch::channel(facts).1, drain.watch()));
    wait_until("it has joined", || handle.view().members.len() == 2).await;
    let other = Arc::clone(handle.view().members.iter().find(|member| member.id != own).unwrap());
    let answer = handle.queries().ask(other.id, "rate-limits", vec![1, 0], Duration::from_secs(20)).await;
    assert_eq!(answer, Err(QueryError::Refused("not an instance of this service".to_owned())));

    let entry = json!({ "rate": "9/s", "scope": "mesh", "destination": "api" }).to_string();
    let put = async || server.admin_request("PUT", "/v1/ratelimits/api", &entry).await.unwrap();
    eventually("the limit is written", async || (put().await.status == 200).then_some(())).await;
    until_share(&server, |share| share["per_second"] == 9.0).await;
}
