//! What stays of the form of a message: the spelling of its names, its transfer codings, its version, and `Via`.

use serde_json::{Value, json};

use crate::{
    dataplane::mtls::Pair,
    support::{App, Sidecar, get, ok, send, sidecar::api, tls::Dialer},
};

const NAMES: [&str; 4] = ["x-amz-meta-owner", "X-Amz-Meta-Group", "SOAPAction", "X-Usual"];

fn fields() -> String {
    NAMES.map(|name| format!("{name}: 1\r\n")).concat()
}

async fn spelling_app() -> App {
    App::responding(|_| format!("HTTP/1.1 200 OK\r\n{}Content-Length: 0\r\n\r\n", fields()).into_bytes())
        .await
}

fn header_case(case: &str) -> Value {
    json!({ "listeners": { "header_case": case } })
}

/// Checks the spelling of [`NAMES`] in a request and its response.
async fn assert_spelled(sidecar: &Sidecar, app: &App, expected: [&str; 4]) {
    let response = send(sidecar.outbound(), format!("GET / HTTP/1.1\r\nHost: api\r\n{}\r\n", fields())).await;
    let request = app.requests().pop().expect("a request");
    for head in [request.head, response.head] {
        assert!(expected.iter().all(|name| head.names.iter().any(|one| one == name)), "{head:?}");
        assert_eq!(head.field("x-outrigger-spelling"), None);
    }
}

#[tokio::test]
async fn keys_of_metadata_are_in_lower_case_unless_all_sidecars_preserve_names() {
    let app = spelling_app().await;
    let expected = ["x-amz-meta-owner", "x-amz-meta-group", "Soapaction", "X-Usual"];
    assert_spelled(&Sidecar::start(api(&[app.endpoint()])).await, &app, expected).await;
    for (caller, callee) in [("title", "title"), ("preserve", "title"), ("title", "preserve")] {
        let pair = Pair::start_with(&app, header_case(caller), header_case(callee)).await;
        assert_spelled(&pair.web, &app, expected).await;
    }
}

#[tokio::test]
async fn two_sidecars_preserve_the_spelling_of_names_in_both_directions() {
    let app = spelling_app().await;
    let pair = Pair::start_with(&app, header_case("preserve"), header_case("preserve")).await;
    // The second request uses existing connections.
    for _ in 0..2 {
        assert_spelled(&pair.web, &app, NAMES).await;
    }
    // A sidecar of an earlier release sends no list of names, and would pass one on to its client.
    let earlier = Dialer::with_cert(&pair.web_cert).http2(pair.api.inbound()).await;
    let request = http::Request::get("https://api/").header("x-outrigger-carried", "http/1.1");
    let response =
        earlier.send(request.body(bytes::Bytes::new()).expect("a request")).await.expect("a response");
    assert_eq!((response.status, response.field("x-outrigger-spelling")), (200, None));
}

#[tokio::test]
async fn a_response_is_read_by_its_transfer_codings_and_version_or_gets_502() {
    const CHUNKS: &str = "5\r\nhello\r\n0\r\n\r\n";
    const CASES: [(&str, &str, &str, u16); 8] = [
        ("1.2", "content-length: 5", "hello", 200),
        ("1.2", "transfer-encoding: chunked", CHUNKS, 200),
        ("1.1", "transfer-encoding: identity\r\ntransfer-encoding: chunked", CHUNKS, 200),
        ("1.0", "transfer-encoding: identity", "hello", 200),
        ("1.1", "transfer-encoding: chunked\r\ntransfer-encoding: identity", "hello", 502),
        ("1.1", "transfer-encoding: chunked, identity", "hello", 502),
        ("1.2", "transfer-encoding: gzip", "hello", 502),
        ("2.0", "content-length: 5", "hello", 502),
    ];
    let app = App::script(|mut connection| async move {
        let Some(request) = connection.request().await else { return };
        let (version, fields, body, _) = CASES[request.target()[1..].parse::<usize>().expect("an index")];
        connection
            .send(format!("HTTP/{version} 200 OK\r\nconnection: close\r\n{fields}\r\n\r\n{body}"))
            .await;
    })
    .await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    for (index, (version, fields, _, status)) in CASES.into_iter().enumerate() {
        let response = get(sidecar.outbound(), "api", &format!("/{index}")).await;
        assert_eq!((response.status, response.is_complete()), (status, true), "{version} {fields}");
        assert_eq!(response.text() == "hello", status == 200, "{version} {fields}");
    }
}

#[tokio::test]
async fn a_request_whose_last_transfer_coding_is_not_chunked_gets_400() {
    let app = App::with_body("done").await;
    let sidecar = Sidecar::start(api(&[app.endpoint()])).await;
    for (codings, status) in
        [("gzip", 400), ("chunked, gzip", 400), ("gzip\r\ntransfer-encoding: chunked", 501)]
    {
        let request =
            format!("POST / HTTP/1.1\r\nhost: api\r\ntransfer-encoding: {codings}\r\n\r\n0\r\n\r\n");
        assert_eq!(send(sidecar.outbound(), request).await.status, status, "{codings}");
    }
    assert_eq!(app.accepted(), 0);
}

#[tokio::test]
async fn via_and_max_forwards_pass_unchanged() {
    let app = App::responding(|_| ok("done")).await;
    let pair = Pair::start(&app).await;
    let request = "OPTIONS / HTTP/1.1\r\nhost: api\r\nvia: 1.1 edge\r\nmax-forwards: 0\r\n\r\n";
    let response = send(pair.web.outbound(), request).await;
    assert_eq!((response.text().as_str(), response.field("via")), ("done", None));
    let received = app.only_request().head;
    assert_eq!((received.all("via"), received.all("max-forwards")), (vec!["1.1 edge"], vec!["0"]));
}
