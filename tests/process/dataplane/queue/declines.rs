//! Without a limit: an instance that is stopped, sick or busy gets no request while another can take it.

use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::{Form, Service, application::Jobs, begin, calling, limit, post, request, status};
use crate::{
    dataplane::mtls::HANDSHAKES,
    support::{
        App, Sidecar,
        sidecar::{api, with},
        tls::Dialer,
        wait_until,
    },
};

/// Each instance is the first choice in turn, whatever it has done.
fn in_turn() -> Value {
    calling(json!({ "load_balancer": { "policy": "round_robin" } }))
}

/// Lets the service `name` send `count` requests for `path` to the first instance.
async fn send_as(service: &Service, name: &str, path: &str, count: usize) {
    let dialer = Dialer::with_cert(&service.authority.service(name));
    let mut client = dialer.http1(service.instances[0].inbound()).await;
    for _ in 0..count {
        assert_eq!(client.get("api", path).await.status, 503);
    }
}

async fn assert_survives_a_stopped_application(protocol: &str, forms: impl Iterator<Item = Form>) {
    let mut service = Service::start(2, json!({})).await;
    // The sidecar has a connection to its application when that stops.
    assert_eq!(status(post(service.instances[0].inbound(), "/before")).await, 200);
    service.apps.remove(0).stop().await;
    let failures =
        async || service.instances[0].metric("outrigger_upstream_connects_total", &["refused"]).await;
    for (number, form) in forms.enumerate() {
        // It knows nothing yet, and prefers the stopped instance.
        let [stopped, running] = &service.endpoints()[..] else { panic!("two instances") };
        let endpoints = json!([{ "address": stopped }, { "address": running, "priority": 1 }]);
        let web = service.caller(calling(json!({ "endpoints": endpoints, "protocol": protocol }))).await;
        let (path, before) = (format!("/{number}"), failures().await);
        assert_eq!(status(form.send(web.outbound(), &path)).await, 200, "{form:?}: {:?}", web.access_log());
        service.jobs.assert_ran(&path, 1, form);
        assert!(number > 0 || failures().await > before, "the stopped instance was tried first");
    }
}

#[tokio::test]
async fn no_body_is_lost_at_a_stopped_application() {
    assert_survives_a_stopped_application("auto", Form::all()).await;
}

#[tokio::test]
async fn no_body_is_lost_at_a_stopped_application_with_http1_between_the_sidecars() {
    let forms = [Form::Length(100_000), Form::Chunked(5_000_000), Form::Expecting(100_000)];
    assert_survives_a_stopped_application("http1", forms.into_iter()).await;
}

#[tokio::test]
async fn an_instance_that_fails_its_own_health_check_gets_no_request() {
    let check =
        json!({ "path": "/healthz", "interval": "2s", "timeout": "1900ms", "unhealthy_threshold": 1 });
    let service = Service::start(1, json!({ "service": { "health_check": check } })).await;
    let mut service = Service { config: json!({}), ..service };
    service.add_instance().await;
    service.jobs.make_sick(0);
    wait_until("the check fails", || service.instances[0].log().contains("status 503")).await;
    let web = service.caller(with(in_turn(), json!({ "defaults": { "retry": { "attempts": 0 } } }))).await;
    for (number, form) in [Form::Length(100_000), Form::Length(5)].repeat(2).into_iter().enumerate() {
        assert_eq!(status(form.send(web.outbound(), &format!("/{number}"))).await, 200);
        service.jobs.assert_ran(&format!("/{number}"), 1, form);
    }
}

#[tokio::test]
async fn a_caller_learns_from_the_failures_that_an_instance_had_with_others() {
    let service = Service::start(3, json!({})).await;
    let web = service.caller(in_turn()).await;
    service.jobs.make_sick(0);
    let began = Instant::now();
    for name in ["cart", "search"] {
        send_as(&service, name, "/", 1).await;
    }
    let mut failed = 0;
    for _ in 0..12 {
        failed += u64::from(status(post(web.outbound(), "/order")).await != 200);
    }
    // At most one request in a second tests the instance.
    assert!(failed <= began.elapsed().as_secs(), "{failed} failed");
}

#[tokio::test]
async fn the_bad_requests_of_one_service_turn_no_other_away() {
    let service = Service::start(2, json!({})).await;
    let web = service.caller(in_turn()).await;
    send_as(&service, "cart", "/fail", 20).await;
    for _ in 0..2 {
        assert_eq!(status(post(web.outbound(), "/order")).await, 200);
    }
    assert!(service.jobs.instances_of("/order").contains(&0));
}

#[tokio::test]
async fn a_request_that_all_instances_decline_is_still_served() {
    let service = Service::start(2, json!({})).await;
    let web = service.caller(in_turn()).await;
    for _ in 0..6 {
        assert_eq!(status(post(web.outbound(), "/fail")).await, 503);
    }
    assert_eq!(service.jobs.instances_of("/fail").len(), 6);
    let form = Form::Length(100_000);
    assert_eq!(status(form.send(web.outbound(), "/good")).await, 200);
    service.jobs.assert_ran("/good", service.jobs.until_started("/good").await, form);
}

#[tokio::test]
async fn the_jobs_and_open_streams_of_other_callers_count_as_load() {
    let service = Service::start(3, json!({})).await;
    let _others = [service.occupy(0, "/hold").await, service.occupy(1, "/stream").await];
    let web = service.caller(json!({})).await;
    // Only work that takes several round trips is worth asking for, and those are long on a busy machine.
    tokio::time::sleep(Duration::from_secs(1)).await;
    for _ in 0..20 {
        assert_eq!(status(post(web.outbound(), "/work")).await, 200);
    }
    // With only its own counts, the caller sends a third there. An answer that comes late is not waited for.
    let instances = service.jobs.instances_of("/work");
    assert!(instances.iter().filter(|instance| **instance == 2).count() >= 16, "{instances:?}");
}

#[tokio::test]
async fn an_endpoint_without_a_sidecar_gets_no_second_job_while_another_is_idle() {
    let (jobs, mut apps) = (Jobs::default(), Vec::new());
    for instance in 0..4 {
        apps.push(jobs.http_app(instance).await);
    }
    let web = Sidecar::start(api(&apps.iter().map(App::endpoint).collect::<Vec<_>>())).await;
    for round in 0..8 {
        let (mut calls, mut instances) = (Vec::new(), Vec::new());
        for path in (0..4).map(|number| format!("/hold/{round}/{number}")) {
            let call = post(web.outbound(), &path);
            instances.push(jobs.until_started(&path).await);
            calls.push((path, call));
        }
        instances.sort_unstable();
        assert_eq!(instances, [0, 1, 2, 3], "round {round}");
        for (path, call) in calls {
            jobs.release(&path);
            assert_eq!(status(call).await, 200);
        }
    }
}

#[tokio::test]
async fn an_application_that_forges_a_decline_does_not_get_a_post_twice() {
    let service = Service::start(2, limit(2)).await;
    let direct: Vec<String> = service.apps.iter().map(App::endpoint).collect();
    let (web, plain) = (service.caller(json!({})).await, Sidecar::start(api(&direct)).await);
    for (path, address, form) in
        [("/forge/http", web.outbound(), Form::Length(5)), ("/forge/grpc", web.outbound(), Form::Grpc(5))]
    {
        assert_eq!(status(form.send(address, path)).await, 503);
        assert_eq!(service.jobs.instances_of(path).len(), 1, "{path}");
    }
    // Nor does the condition of a client reach an endpoint, which the application checks.
    let forged = request("/plain", "x-outrigger-queue: any\r\n", b"order");
    assert_eq!(begin(plain.outbound(), forged).await.response().await.status, 200);
}

#[tokio::test]
async fn the_caller_of_a_fast_service_opens_no_link() {
    for config in [json!({}), limit(4)] {
        let service = Service::start(2, config).await;
        let web = service.caller(in_turn()).await;
        for _ in 0..20 {
            assert_eq!(status(post(web.outbound(), "/fast")).await, 200);
        }
        assert_eq!(
            web.metric(HANDSHAKES, &[]).await,
            2.0,
            "one connection for the requests to each instance"
        );
    }
}
