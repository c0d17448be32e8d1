//! Clients and callers that leave or stall: what waits never starts, and what runs keeps its slot.

use std::time::Duration;

use serde_json::json;

use super::{Form, Service, TAKEN, WAITING, begin, limit, post, request, status, until_sum};
use crate::support::{SHORT_TIMEOUT, http2::Http2, sidecar::with};

#[tokio::test]
async fn a_slot_stays_taken_after_its_client_has_left_until_the_application_is_done() {
    for protocol in ["http1", "http2"] {
        let service = Service::start(1, with(limit(1), json!({ "service": { "protocol": protocol } }))).await;
        let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
        for (path, address) in [("/hold/far", web.outbound()), ("/hold/near", api.inbound())] {
            let client = begin(address, request(path, "", b"order")).await;
            service.jobs.until_started(path).await;
            client.reset();
            assert_eq!(api.logged(path).await["status"], 0);
            let next = post(web.outbound(), "/next");
            until_sum(WAITING, &[&web], 1).await;
            assert_eq!(api.metric(TAKEN, &[]).await, 1.0);
            service.jobs.release(path);
            assert_eq!(status(next).await, 200);
        }
        assert_eq!(service.jobs.most()[0], 1, "{protocol}");
        service.until_idle().await;
    }
}

#[tokio::test]
#[ignore = "full level: waits for four jobs of a second"]
async fn an_application_that_closes_at_a_fin_and_works_on_gets_no_more_than_its_limit() {
    let service = Service::start(1, limit(1)).await;
    let (usual, address) = (service.occupy(0, "/hold").await, service.instances[0].inbound());
    tokio::time::sleep(Duration::from_secs(1)).await;
    service.jobs.release("/hold");
    assert_eq!(status(usual).await, 200);
    let client = begin(address, request("/hold/closing", "", b"")).await;
    service.jobs.until_started("/hold/closing").await;
    client.reset();
    let next = post(address, "/next");
    tokio::time::sleep(Duration::from_millis(500)).await;
    service.jobs.release("/hold/closing");
    assert_eq!((status(next).await, service.jobs.most()[0]), (200, 1));
}

#[tokio::test]
async fn a_slot_stays_taken_after_a_timeout_until_the_application_is_done() {
    let service = Service::start(1, with(limit(1), json!({ "service": { "timeout": SHORT_TIMEOUT } }))).await;
    let web = service.caller(json!({})).await;
    assert_eq!(status(service.occupy(0, "/hold").await).await, 504);
    let next = post(web.outbound(), "/next");
    until_sum(WAITING, &[&web], 1).await;
    service.jobs.release("/hold");
    assert_eq!(status(next).await, 200);
    assert_eq!(service.jobs.most(), [1, 1]);
}

#[tokio::test]
async fn a_waiting_request_whose_client_has_sent_a_fin_never_starts() {
    let service = Service::start(1, limit(1)).await;
    let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
    let other = service.occupy(0, "/hold").await;
    for address in [web.outbound(), api.inbound()] {
        for size in [0, 5, 100_000] {
            let mut client = begin(address, request("/left", "", &Form::Length(size).body())).await;
            until_sum(WAITING, &[&web, api], 1).await;
            client.half_close().await;
            until_sum(WAITING, &[&web, api], 0).await;
        }
    }
    service.jobs.release("/hold");
    assert_eq!((status(other).await, status(post(web.outbound(), "/next")).await), (200, 200));
    assert_eq!(service.jobs.order(), ["/hold", "/next"]);
}

#[tokio::test]
async fn a_fin_just_before_the_slot_is_free_counts_as_leaving() {
    let service = Service::start(1, limit(1)).await;
    let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
    for (round, address) in [web.outbound(), api.inbound()].into_iter().enumerate() {
        let held = format!("/hold/{round}");
        let other = service.occupy(0, &held).await;
        let mut client = begin(address, request("/left", "", &Form::Length(20_000).body())).await;
        until_sum(WAITING, &[&web, api], 1).await;
        client.half_close().await;
        service.jobs.release(&held);
        assert_eq!(status(other).await, 200);
        client.rest().await;
    }
    assert_eq!(service.jobs.order(), ["/hold/0", "/hold/1"]);
}

#[tokio::test]
async fn a_waiting_stream_that_is_reset_never_starts() {
    let service = Service::start(1, limit(1)).await;
    let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
    let _other = service.occupy(0, "/hold").await;
    for address in [web.outbound(), api.inbound()] {
        let client = Http2::connect(address).await;
        let head = http::Request::post("http://api/left").body(()).expect("a valid request");
        let (_response, mut stream) = client.open(head).await;
        until_sum(WAITING, &[&web, api], 1).await;
        stream.send_reset(h2::Reason::CANCEL);
        until_sum(WAITING, &[&web, api], 0).await;
    }
    service.jobs.release("/hold");
    assert_eq!(status(post(web.outbound(), "/next")).await, 200);
    assert_eq!(service.jobs.order(), ["/hold", "/next"]);
}

#[tokio::test]
async fn a_request_whose_deadline_passes_while_it_waits_never_starts() {
    let service = Service::start(1, limit(1)).await;
    let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
    let _other = service.occupy(0, "/hold").await;
    for address in [web.outbound(), api.inbound()] {
        let late = request("/late", "x-request-timeout-ms: 300\r\n", b"order");
        assert_eq!(begin(address, late).await.response().await.status, 504);
    }
    service.jobs.release("/hold");
    assert_eq!(status(post(web.outbound(), "/next")).await, 200);
    assert_eq!(service.jobs.order(), ["/hold", "/next"]);
}

#[tokio::test]
async fn a_caller_that_stands_still_while_it_waits_holds_no_slot_and_loses_no_request() {
    let service = Service::start(1, limit(1)).await;
    let (web, api) = (service.caller(json!({})).await, &service.instances[0]);
    let _other = service.occupy(0, "/hold").await;
    // If each held the slot in turn, the next request would wait longer than any test does.
    let calls: Vec<_> = (0..40).map(|_| post(web.outbound(), "/stopped")).collect();
    until_sum(WAITING, &[&web], 40).await;
    web.signal("STOP");
    service.jobs.release("/hold");
    let behind = request("/next", "x-outrigger-priority: sheddable\r\n", b"");
    assert_eq!(begin(api.inbound(), behind).await.response().await.status, 200);
    service.until_idle().await;
    web.signal("CONT");
    for call in calls {
        assert_eq!(status(call).await, 200);
    }
    assert_eq!(service.jobs.instances_of("/stopped").len(), 40);
    assert_eq!(service.jobs.most(), [1, 1]);
}

#[tokio::test]
#[ignore = "full level: a client may stall for 10 s"]
async fn a_caller_that_stands_still_in_an_upload_loses_its_slot() {
    let stalls = async |protocol: &str| {
        let service = Service::start(1, with(limit(1), json!({ "service": { "protocol": protocol } }))).await;
        let (web, whole) = (service.caller(json!({})).await, request("/upload", "", &[0; 20_000]));
        let _client = begin(web.outbound(), &whole[..10_000]).await;
        service.jobs.until_started("/upload").await;
        web.signal("STOP");
        assert_eq!(status(post(service.instances[0].inbound(), "/next")).await, 200, "{protocol}");
    };
    tokio::join!(stalls("http1"), stalls("http2"));
}
