//! The limit for what stays open: WebSockets, responses that stream, and the connections of a TCP service.

use std::net::SocketAddr;

use serde_json::{Value, json};

use super::{Member, Service, WAITING, begin, calling, limit, post, status, until_sum};
use crate::{dataplane::tcp::address, support::sidecar::with};

fn tcp_limit(slots: usize) -> Value {
    with(limit(slots), json!({ "service": { "protocol": "tcp" } }))
}

/// Starts a caller of the TCP service, and returns it with the address of its listener.
async fn tcp_caller(service: &Service, settings: Value) -> (Member, SocketAddr) {
    let listeners = json!({ "tcp": [{ "name": "db", "address": "127.0.0.1:0", "service": "api" }] });
    let config = calling(with(json!({ "protocol": "tcp" }), settings));
    let web =
        service.caller(with(config, json!({ "routes": [], "listeners": listeners, "workers": 2 }))).await;
    let listener = address(&web, "db").await;
    (web, listener)
}

#[tokio::test]
async fn a_websocket_waits_for_a_slot_and_keeps_it_until_it_closes() {
    let service = Service::start(1, limit(1)).await;
    let web = service.caller(json!({})).await;
    let handshake = "GET /socket HTTP/1.1\r\nhost: api\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                     sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    let _stream = service.occupy(0, "/stream").await;
    let mut socket = begin(web.outbound(), handshake).await;
    until_sum(WAITING, &[&web], 1).await;
    service.jobs.release("/stream");
    assert_eq!(socket.response().await.status, 101);
    let next = post(web.outbound(), "/next");
    until_sum(WAITING, &[&web], 1).await;
    drop(socket);
    assert_eq!(status(next).await, 200);
    assert_eq!(service.jobs.most(), [1, 1]);
    service.until_idle().await;
}

#[tokio::test]
async fn a_tcp_service_never_gets_more_connections_than_its_limit() {
    let service = Service::start(2, with(tcp_limit(2), json!({ "workers": 3 }))).await;
    let ((_web, far), near) = (tcp_caller(&service, json!({})).await, service.instances[0].inbound());
    let mut clients = Vec::new();
    for number in 0..40 {
        let path = if number < 2 { "/hold".to_owned() } else { format!("/work/{number}") };
        let mut client = begin(if number < 2 || number % 4 == 0 { near } else { far }, path).await;
        // Each closes when it is done, which frees its slot.
        clients.push(tokio::spawn(async move { client.rest().await }));
    }
    service.instances[0].until_metric(WAITING, &[], 1.0).await;
    service.jobs.release("/hold");
    for client in clients {
        assert_eq!(client.await.expect("the connection must end"), b"done");
    }
    assert_eq!((service.jobs.order().len(), service.jobs.most()), (40, [2, 2]));
    service.until_idle().await;
}

#[tokio::test]
async fn a_waiting_connection_goes_to_the_first_instance_with_room() {
    let service = Service::start(2, tcp_limit(1)).await;
    let (web, listener) = tcp_caller(&service, json!({})).await;
    for first in [0, 1, 1, 0] {
        let round = service.jobs.order().len();
        let held = [0, 1].map(|instance| format!("/hold/{round}/{instance}"));
        let mut others = Vec::new();
        for (instance, path) in service.instances.iter().zip(&held) {
            others.push(begin(instance.inbound(), path).await);
            service.jobs.until_started(path).await;
        }
        let mut client = begin(listener, format!("/{round}")).await;
        until_sum(WAITING, &[&web], 1).await;
        service.jobs.release(&held[first]);
        // The slot is free when both sides have closed.
        assert_eq!(others.remove(first).rest().await, b"done");
        assert_eq!(client.rest().await, b"done");
        assert_eq!(service.jobs.instances_of(&format!("/{round}")), [first]);
        service.jobs.release(&held[1 - first]);
    }
}

#[tokio::test]
async fn a_waiting_connection_whose_client_has_sent_a_fin_never_reaches_the_application() {
    // With one instance it waits there, and with two at its caller.
    for instances in [1, 2] {
        let service = Service::start(instances, tcp_limit(1)).await;
        let (web, listener) = tcp_caller(&service, json!({})).await;
        let (all, mut others): (Vec<&Member>, _) =
            (service.instances.iter().chain([&web]).collect(), Vec::new());
        for (number, instance) in service.instances.iter().enumerate() {
            others.push(begin(instance.inbound(), format!("/hold/{number}")).await);
            service.jobs.until_started(&format!("/hold/{number}")).await;
        }
        for address in [listener, service.instances[0].inbound()] {
            let mut client = begin(address, "/left").await;
            until_sum(WAITING, &all, 1).await;
            client.half_close().await;
            until_sum(WAITING, &all, 0).await;
        }
        service.jobs.release("/hold/0");
        drop(others.remove(0));
        assert_eq!(begin(listener, "/next").await.rest().await, b"done");
        assert_eq!(service.jobs.order()[instances..], ["/next"]);
    }
}

#[tokio::test]
async fn a_client_that_half_closes_at_once_is_served_while_a_slot_is_free() {
    let service = Service::start(2, tcp_limit(1)).await;
    let (_web, listener) = tcp_caller(&service, json!({})).await;
    for _ in 0..4 {
        let mut client = begin(listener, "/job").await;
        client.half_close().await;
        assert_eq!(client.rest().await, b"done");
        service.until_idle().await;
    }
}

#[tokio::test]
async fn a_connection_waits_for_the_first_instance_of_a_service() {
    let mut service = Service::start(0, tcp_limit(1)).await;
    let (mut web, listener) = tcp_caller(&service, json!({ "wait_for_instance": "1m" })).await;
    let mut client = begin(listener, "/job").await;
    until_sum(WAITING, &[&web], 1).await;
    service.add_instance().await;
    web.change(calling(json!({ "endpoints": service.endpoints() }))).await;
    assert_eq!(client.rest().await, b"done");
}

#[tokio::test]
#[ignore = "full level: on a busy machine, a refusal may come too late"]
async fn connections_wait_for_an_application_that_has_just_stopped() {
    let mut service = Service::start(1, tcp_limit(1)).await;
    let (mut web, listener) = tcp_caller(&service, json!({ "wait_for_instance": "1m" })).await;
    service.apps.clear();
    let mut clients = Vec::new();
    for _ in 0..12 {
        clients.push(begin(listener, "/job").await);
    }
    until_sum(WAITING, &[&web], 12).await;
    service.add_instance().await;
    web.change(calling(json!({ "endpoints": service.endpoints() }))).await;
    let served = clients.into_iter().map(|mut client| tokio::spawn(async move { client.rest().await }));
    for client in served.collect::<Vec<_>>() {
        assert_eq!(client.await.expect("a client"), b"done");
    }
}
