//! The limit of an HTTP service: it holds, and a waiting request starts once, at the first instance that has room.

use serde_json::{Value, json};

use super::{Form, Service, TAKEN, WAITING, begin, calling, limit, post, request, status, until_sum};
use crate::support::{sidecar::with, tls::Dialer, within};
use outrigger::policy::{
    queue::{
        Refusal,
        wire::{Answer, MESSAGE_LEN, Offer, Question},
    },
    usual::RequestKind,
};

/// Sends jobs from two sidecars and from clients without one. Returns the most requests and connections of an instance.
async fn most_under_load(application: &str, between_sidecars: &str) -> [usize; 2] {
    let check =
        json!({ "path": "/healthz", "interval": "100ms", "timeout": "90ms", "unhealthy_threshold": 100 });
    let config = json!({ "workers": 3, "service": { "protocol": application, "health_check": check } });
    let service = Service::start(2, with(limit(2), config)).await;
    let config = with(calling(json!({ "protocol": between_sidecars })), json!({ "workers": 2 }));
    let (web, cart) = (service.caller(config.clone()).await, service.named_caller("cart", config).await);
    let addresses = [web.outbound(), cart.outbound(), web.outbound(), service.instances[0].inbound()];
    let mut calls = vec![service.occupy(0, "/hold/a").await, service.occupy(0, "/hold/b").await];
    calls.extend((0..80).map(|number| post(addresses[number % 4], &format!("/work/{number}"))));
    service.instances[0].until_metric(WAITING, &[], 1.0).await;
    ["/hold/a", "/hold/b"].into_iter().for_each(|path| service.jobs.release(path));
    for call in calls {
        assert_eq!(status(call).await, 200);
    }
    assert_eq!(service.jobs.order().len(), 82, "each has run once");
    service.until_idle().await;
    service.jobs.most()
}

#[tokio::test]
async fn an_http1_application_never_gets_more_requests_or_connections_than_its_limit() {
    assert_eq!(most_under_load("http1", "auto").await, [2, 2]);
}

#[tokio::test]
async fn the_limit_holds_with_http1_between_the_sidecars() {
    assert_eq!(most_under_load("http1", "http1").await, [2, 2]);
}

#[tokio::test]
async fn an_http2_application_never_gets_more_requests_than_its_limit() {
    let [requests, connections] = most_under_load("http2", "auto").await;
    // The health check has a connection of its own.
    assert!(requests == 2 && connections <= 3, "{requests} requests, {connections} connections");
}

async fn assert_starts_at_the_first_free_instance(protocol: &str, forms: impl Iterator<Item = Form>) {
    let service = Service::start(2, limit(1)).await;
    let no_retries = json!({ "defaults": { "retry": { "attempts": 0 } } });
    let web = service.caller(with(calling(json!({ "protocol": protocol })), no_retries)).await;
    for (number, form) in forms.enumerate() {
        let (held, first) = ([0, 1].map(|instance| format!("/hold/{number}/{instance}")), number % 2);
        let others = [service.occupy(0, &held[0]).await, service.occupy(1, &held[1]).await];
        let path = format!("/{number}");
        let call = form.send(web.outbound(), &path);
        until_sum(WAITING, &[&web], 1).await;
        service.jobs.release(&held[first]);
        assert_eq!(status(call).await, 200, "{form:?}: {:?}", web.access_log());
        service.jobs.release(&held[1 - first]);
        for other in others {
            assert_eq!(status(other).await, 200);
        }
        service.jobs.assert_ran(&path, first, form);
    }
    service.until_idle().await;
}

#[tokio::test]
async fn a_waiting_request_of_any_form_starts_once_at_the_first_instance_with_room() {
    assert_starts_at_the_first_free_instance("auto", Form::all()).await;
}

#[tokio::test]
async fn a_waiting_request_keeps_its_body_with_http1_between_the_sidecars() {
    let forms = Form::all().filter(|form| !matches!(form, Form::Grpc(_)));
    assert_starts_at_the_first_free_instance("http1", forms).await;
}

#[tokio::test]
async fn a_waiting_request_starts_at_an_instance_that_is_added() {
    let mut service = Service::start(1, limit(1)).await;
    let mut web = service.caller(json!({})).await;
    let (_other, form) = (service.occupy(0, "/hold").await, Form::Length(100_000));
    let call = form.send(web.outbound(), "/job");
    until_sum(WAITING, &[&web], 1).await;
    service.add_instance().await;
    web.change(calling(json!({ "endpoints": service.endpoints() }))).await;
    assert_eq!(status(call).await, 200);
    service.jobs.assert_ran("/job", 1, form);
}

#[tokio::test]
async fn a_waiting_request_survives_the_instance_that_declined_it() {
    let mut service = Service::start(2, limit(1)).await;
    let web = service.caller(json!({})).await;
    let _others = (begin(service.instances[1].inbound(), request("/hold/1", "", b"")).await, {
        service.jobs.until_started("/hold/1").await;
        service.occupy(0, "/hold/0").await
    });
    let calls: Vec<_> = (0..6).map(|_| post(web.outbound(), "/job")).collect();
    until_sum(WAITING, &[&web], 6).await;
    drop(service.instances.pop());
    service.jobs.release("/hold/0");
    for call in calls {
        assert_eq!(status(call).await, 200);
    }
    assert_eq!(service.jobs.instances_of("/job"), [0; 6]);
}

#[tokio::test]
async fn a_declined_request_is_no_failure_no_attempt_and_takes_no_token() {
    let tokens = json!({ "service": { "rate_limit": { "rate": "1/h", "burst": 9 } } });
    let service = Service::start(1, with(limit(1), tokens)).await;
    let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
    let mut calls = vec![service.occupy(0, "/hold").await];
    calls.extend((0..8).map(|number| post(web.outbound(), &format!("/{number}"))));
    until_sum(WAITING, &[&web], 8).await;
    service.jobs.release("/hold");
    for call in calls {
        assert_eq!(status(call).await, 200);
    }
    for number in 0..8 {
        let line = web.logged(&format!("/{number}")).await;
        assert!(line["attempts"] == 1 && line["queue_ms"].as_f64() > Some(0.0), "{line}");
    }
    assert_eq!(web.metric("outrigger_retries_total", &[]).await, 0.0);
    assert_eq!(web.endpoint_state(&service.endpoints()[0]).await.as_deref(), Some("healthy"));
    assert!(service.apps[0].requests().iter().all(|one| one.field("x-outrigger-attempt").is_none()));
    assert_eq!(status(post(web.outbound(), "/tenth")).await, 429);
    api.logged("/tenth").await;
    assert_eq!(api.access_log().len(), 10);
    assert_eq!(api.metric("outrigger_http_requests_total", &[]).await, 10.0);
}

#[tokio::test]
async fn exactly_one_sidecar_counts_each_waiting_request() {
    let service = Service::start(2, limit(1)).await;
    let (web, cart) = (service.caller(json!({})).await, service.named_caller("cart", json!({})).await);
    let [first, second] = &service.instances[..] else { panic!("two instances") };
    let mut calls = vec![service.occupy(0, "/hold").await, service.occupy(1, "/hold/1").await];
    for (address, count) in [(web.outbound(), 3), (cart.outbound(), 2), (first.inbound(), 1)] {
        calls.extend((0..count).map(|_| post(address, "/job")));
    }
    for (member, count) in [(&web, 3), (&cart, 2), (first, 1), (second, 0)] {
        until_sum(WAITING, &[member], count).await;
    }
    until_sum(TAKEN, &[first, second], 2).await;
    ["/hold", "/hold/1"].into_iter().for_each(|path| service.jobs.release(path));
    for call in calls {
        assert_eq!(status(call).await, 200);
    }
    until_sum(WAITING, &[&web, &cart, first, second], 0).await;
    service.until_idle().await;
}

#[tokio::test]
async fn priority_orders_the_queue_and_then_age() {
    let service = Service::start(1, limit(1)).await;
    let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
    for (round, address) in [web.outbound(), api.inbound()].into_iter().enumerate() {
        let (held, mut clients) = (format!("/hold/{round}"), Vec::new());
        let _other = service.occupy(0, &held).await;
        for (path, class) in [("/d", "sheddable"), ("/b", "default"), ("/c", "default"), ("/a", "critical")] {
            clients.push(
                begin(address, request(path, &format!("x-outrigger-priority: {class}\r\n"), b"")).await,
            );
            until_sum(WAITING, &[&web, api], clients.len() as u32).await;
        }
        // The offers are on their way when the gauge counts them.
        tokio::time::sleep(std::time::Duration::from_millis(300)).await;
        service.jobs.release(&held);
        for client in &mut clients {
            assert_eq!(client.response().await.status, 200);
        }
        assert_eq!(service.jobs.order()[5 * round + 1..], ["/a", "/b", "/c", "/d"], "round {round}");
    }
}

/// Puts a question on a new link as the service `name`. Returns the answer, and the link.
async fn ask_as(service: &Service, name: &str, question: Question) -> (Answer, impl Sized) {
    let dialer = Dialer::with_cert(&service.authority.service(name)).with_alpn("outrigger/queue");
    let stream = within("a link", dialer.connect(service.instances[0].inbound())).await.expect("a handshake");
    let mut link = crate::support::Client::from_stream(stream);
    link.send([Question::Hello(1).encode(), question.encode()].concat()).await;
    let bytes = link.bytes(MESSAGE_LEN).await.try_into().expect("a whole message");
    (Answer::decode(bytes).expect("an answer").1, link)
}

fn only_web() -> Value {
    json!({ "intentions": { "rules": [{ "source": "web", "action": "allow" }] } })
}

#[tokio::test]
async fn a_caller_that_the_rules_deny_holds_no_slot_and_learns_no_load() {
    let service = Service::start(1, with(limit(1), only_web())).await;
    let (priority, waited) = Default::default();
    let ask = Question::Ask { id: 1, kind: RequestKind::CONNECTION };
    let offer =
        |is_stream| Question::Offer { id: 1, offer: Offer { priority, waited, is_stream, is_moved: false } };
    for question in [ask, offer(false), offer(true)] {
        let (answer, _link) = ask_as(&service, "cart", question).await;
        assert_eq!(answer, Answer::Refuse(Refusal::Unfit));
        assert_eq!(service.instances[0].metric(TAKEN, &[]).await, 0.0);
    }
    assert!(matches!(ask_as(&service, "web", ask).await.0, Answer::Load(_)));
    assert!(matches!(ask_as(&service, "web", offer(false)).await.0, Answer::Grant(_)));

    let (web, cart) = (service.caller(json!({})).await, service.named_caller("cart", json!({})).await);
    let _other = post(web.outbound(), "/hold");
    service.jobs.until_started("/hold").await;
    assert_eq!(status(post(cart.outbound(), "/denied")).await, 403, "it does not wait either");
}

#[tokio::test]
async fn a_link_needs_a_certificate() {
    let service = Service::start(1, limit(1)).await;
    let dialer = Dialer::anonymous().with_alpn("outrigger/queue");
    if let Ok(stream) = dialer.connect(service.instances[0].inbound()).await {
        let mut link = crate::support::Client::from_stream(stream);
        link.send(Question::Ask { id: 1, kind: RequestKind::CONNECTION }.encode()).await;
        link.closed().await;
    }
}

#[tokio::test]
async fn a_request_whose_caller_is_denied_while_it_waits_never_starts() {
    let mut service = Service::start(1, limit(1)).await;
    let (web, cart) = (service.caller(json!({})).await, service.named_caller("cart", json!({})).await);
    let other = post(web.outbound(), "/hold");
    service.jobs.until_started("/hold").await;
    let calls = [post(cart.outbound(), "/denied"), post(service.instances[0].inbound(), "/anonymous")];
    until_sum(WAITING, &[&cart, &service.instances[0]], 2).await;
    service.instances[0].change(only_web()).await;
    service.jobs.release("/hold");
    assert_eq!(status(other).await, 200);
    for call in calls {
        assert_eq!(status(call).await, 403);
    }
    assert_eq!(service.jobs.order(), ["/hold"]);
}

#[tokio::test]
async fn a_reload_sets_raises_and_removes_the_limit() {
    let mut service = Service::start(1, json!({})).await;
    let web = service.caller(json!({})).await;
    // Leaves more idle connections than the limit allows.
    let mut calls = vec![service.occupy(0, "/hold/a").await, service.occupy(0, "/hold/b").await];
    ["/hold/a", "/hold/b"].into_iter().for_each(|path| service.jobs.release(path));
    for call in calls.drain(..) {
        assert_eq!(status(call).await, 200);
    }
    service.instances[0].change(limit(1)).await;
    let addresses = [web.outbound(), service.instances[0].inbound()];
    calls.extend((0..6).map(|number| post(addresses[number % 2], "/hold")));
    for (slots, running) in [(1, 1), (3, 3), (0, 6)] {
        service.instances[0].change(limit(slots)).await;
        until_sum(WAITING, &[&web, &service.instances[0]], 6 - running as u32).await;
        let is_settled =
            || service.jobs.instances_of("/hold").len() == running && service.apps[0].open() == running;
        crate::support::wait_until(&format!("{running} jobs and connections"), is_settled).await;
    }
    service.jobs.release("/hold");
    for call in calls {
        assert_eq!(status(call).await, 200);
    }
}

#[tokio::test]
async fn requests_that_run_when_a_limit_is_set_count_towards_it() {
    let mut service = Service::start(1, json!({})).await;
    let other = service.occupy(0, "/hold").await;
    service.instances[0].change(limit(1)).await;
    let call = post(service.instances[0].inbound(), "/job");
    service.instances[0].until_metric(TAKEN, &[], 1.0).await;
    service.jobs.release("/hold");
    assert_eq!((status(other).await, status(call).await), (200, 200));
    assert_eq!(service.jobs.most(), [1, 1]);
}

#[tokio::test]
async fn a_request_waits_for_the_first_instance_of_a_service() {
    let mut service = Service::start(0, limit(1)).await;
    let mut web = service.caller(calling(json!({ "wait_for_instance": "1m" }))).await;
    let form = Form::Length(100_000);
    let calls = [form.send(web.outbound(), "/job"), post(web.outbound(), "/second")];
    let mut leaving = begin(web.outbound(), request("/left", "", b"order")).await;
    until_sum(WAITING, &[&web], 3).await;
    leaving.half_close().await;
    until_sum(WAITING, &[&web], 2).await;
    service.add_instance().await;
    web.change(calling(json!({ "endpoints": service.endpoints() }))).await;
    for call in calls {
        assert_eq!(status(call).await, 200);
    }
    service.jobs.assert_ran("/job", 0, form);
    assert_eq!(service.jobs.order().len(), 2);

    // Its sidecar is still listed, and refuses connections.
    service.instances.clear();
    let call = form.send(web.outbound(), "/later");
    until_sum(WAITING, &[&web], 1).await;
    service.add_instance().await;
    web.change(calling(json!({ "endpoints": service.endpoints() }))).await;
    assert_eq!(status(call).await, 200);
    service.jobs.assert_ran("/later", 0, form);
}

#[tokio::test]
async fn the_wait_for_an_instance_ends() {
    let service = Service::start(0, json!({})).await;
    let web = service.caller(calling(json!({ "wait_for_instance": "300ms" }))).await;
    assert_eq!(status(post(web.outbound(), "/job")).await, 502);
    assert!(web.logged("/job").await["queue_ms"].as_f64() >= Some(200.0));
}
