//! Export of spans to a collector, without an effect on requests if the collector is unavailable.

use std::time::Duration;

use serde_json::{Value, json};

use crate::support::{
    App, Client, Connection, Sidecar,
    collector::{Collector, Reported},
    get, send,
    sidecar::{api, free_address, with},
};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
/// Sends spans immediately instead of every five seconds.
const AT_ONCE: (&str, &str) = ("OTEL_BSP_SCHEDULE_DELAY", "20");
/// Permitted clock difference between two processes on a busy machine.
const SAME_TIME: u64 = 500_000_000;

fn exporting(to: &str, more: Value) -> Value {
    let export = with(json!({ "endpoint": to, "protocol": "grpc" }), more);
    json!({ "telemetry": { "tracing": { "export": export } } })
}

/// A chain of three sidecars in front of `app`.
async fn chain(app: &App, collector: &Collector, more: Value) -> [Sidecar; 3] {
    let export = exporting(&collector.url(), more);
    let start = async |service: Value, endpoint: String| {
        let config = with(with(api(&[endpoint]), service), export.clone());
        Sidecar::start_with_environment(config, &[AT_ONCE]).await
    };
    let last = start(json!({ "service": { "name": "last" } }), app.endpoint()).await;
    let behind = json!({ "service": { "name": "middle", "address": last.outbound().to_string() } });
    let middle = start(behind, app.endpoint()).await;
    let first = start(json!({ "service": { "name": "first" } }), middle.inbound().to_string()).await;
    [first, middle, last]
}

/// Returns the spans from the first one on; each is the parent of the next one.
fn descent(spans: &[Reported]) -> Vec<&Reported> {
    let is_first = |one: &&Reported| !spans.iter().any(|other| other.is_parent_of(one));
    let mut descent: Vec<&Reported> = spans.iter().filter(is_first).collect();
    assert_eq!(descent.len(), 1, "the trace must have exactly one root span: {spans:#?}");
    while let Some(next) = spans.iter().find(|one| descent[descent.len() - 1].is_parent_of(one)) {
        descent.push(next);
    }
    descent
}

#[tokio::test]
async fn a_request_through_three_sidecars_is_one_trace() {
    let (app, collector) = (App::saying("hello").await, Collector::grpc().await);
    let sidecars = chain(&app, &collector, json!({})).await;
    let traced = format!(
        "GET /traced HTTP/1.1\r\nhost: shop\r\ntraceparent: 00-{TRACE}-00f067aa0ba902b7-01\r\ntracestate: b=2,a=1\r\n\r\n"
    );
    assert_eq!(send(sidecars[0].outbound(), traced).await.status, 200);
    let spans = collector.until(6).await;
    let descent = descent(&spans);
    let seen: Vec<_> = descent.iter().map(|one| (one.service.as_str(), one.is_server())).collect();
    let expected = [
        ("first", true),
        ("first", false),
        ("middle", true),
        ("middle", false),
        ("last", true),
        ("last", false),
    ];
    assert_eq!(seen, expected);
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(hex(&descent[0].span.trace_id), TRACE);
    assert_eq!(hex(&descent[0].span.parent_span_id), "00f067aa0ba902b7");
    for pair in descent.windows(2) {
        let (parent, child) = (&pair[0].span, &pair[1].span);
        let slack = if pair[0].service == pair[1].service { 0 } else { SAME_TIME };
        assert!(parent.start_time_unix_nano <= child.start_time_unix_nano + slack, "{pair:#?}");
        assert!(child.end_time_unix_nano <= parent.end_time_unix_nano + slack, "{pair:#?}");
        assert!(child.start_time_unix_nano <= child.end_time_unix_nano);
    }
    assert!(
        descent.iter().all(|one| one.attribute("http.response.status_code") == "200" && !one.has_failed())
    );

    // The application gets the same trace, and so does the access log.
    let request = app.only_request();
    let expected = format!("00-{TRACE}-{}-01", hex(&descent[5].span.span_id));
    assert_eq!(request.field("traceparent"), Some(expected.as_str()));
    assert_eq!(request.field("tracestate"), Some("b=2,a=1"));
    let line = sidecars[2].logged("/traced").await;
    assert_eq!(line["trace_id"], TRACE);
    assert_eq!(line["request_id"], json!(descent[4].attribute("outrigger.request_id")));
}

#[tokio::test]
async fn a_failed_attempt_is_exported_although_the_trace_is_not_sampled() {
    let (app, collector) = (App::saying("alive").await, Collector::grpc().await);
    let nobody = free_address().to_string();
    let in_turn = json!({ "defaults": { "load_balancer": { "policy": "round_robin" } } });
    let config = with(
        with(api(&[nobody.clone(), app.endpoint()]), in_turn),
        exporting(&collector.url(), json!({ "sample": "0%" })),
    );
    let sidecar = Sidecar::start_with_environment(config, &[AT_ONCE]).await;
    for _ in 0..4 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "alive");
    }
    let spans = collector.until(3).await;
    let request = spans.iter().find(|one| one.is_server()).expect("a server span");
    let attempts: Vec<_> = spans.iter().filter(|one| request.is_parent_of(one)).collect();
    let [failed, good] = &attempts[..] else { panic!("{spans:#?}") };
    assert!(failed.has_failed() && !good.has_failed() && !request.has_failed());
    assert_eq!(failed.attribute("error.type"), "connection_refused");
    assert_eq!(failed.attribute("outrigger.retry.reason"), "connect");
    assert_eq!(
        format!("{}:{}", failed.attribute("network.peer.address"), failed.attribute("network.peer.port")),
        nobody
    );
    assert_eq!(
        (failed.attribute("http.request.resend_count"), good.attribute("http.request.resend_count")),
        (String::new(), "1".to_owned())
    );
    assert_eq!(good.attribute("http.response.status_code"), "200");
    let parent = app.requests()[0].field("traceparent").map(str::to_owned);
    assert!(
        parent.is_some_and(|parent| parent.ends_with("-00")),
        "the forwarded traceparent must not be sampled"
    );
}

#[tokio::test]
async fn the_spans_of_a_failed_request_identify_the_failing_hop() {
    let resets = App::script(|mut connection: Connection| async move {
        connection.request().await;
        connection.reset();
    })
    .await;
    let collector = Collector::grpc().await;
    let sidecars = chain(&resets, &collector, json!({ "sample": "0%" })).await;
    let post = "POST /pay HTTP/1.1\r\nhost: shop\r\ncontent-length: 1\r\n\r\nx";
    assert_eq!(send(sidecars[0].outbound(), post).await.status, 502);
    let spans = collector.until(6).await;
    let descent = descent(&spans);
    assert!(descent.len() == 6 && descent.iter().all(|one| one.has_failed()), "{descent:#?}");
    let hops: Vec<_> = [0, 2, 4].map(|at| descent[at].attribute("outrigger.failure.hop")).to_vec();
    assert_eq!(hops, ["remote_sidecar", "remote_sidecar", "upstream"], "{descent:#?}");
    assert_eq!(descent[4].attribute("outrigger.flag"), "upstream_reset");
    assert_eq!(descent[5].attribute("error.type"), "connection_reset");
    assert_eq!(descent[5].attribute("outrigger.retry.denied"), "not_idempotent");
}

#[tokio::test]
async fn a_scraper_that_knows_openmetrics_gets_recorded_traces_as_exemplars() {
    let (app, collector) = (App::saying("hello").await, Collector::http().await);
    let export = exporting(&collector.url(), json!({ "protocol": "http/protobuf" }));
    let sidecar = Sidecar::start_with_environment(with(api(&[app.endpoint()]), export), &[AT_ONCE]).await;
    let accept =
        "accept: application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3\r\n";
    let before = sidecar.ask_with("GET", "/metrics", accept).await;
    assert!(before.field("content-type").is_some_and(|kind| kind.starts_with("text/plain")));

    for flags in ["00", "01"] {
        let request = format!(
            "GET / HTTP/1.1\r\nhost: h\r\ntraceparent: 00-{}-00f067aa0ba902b7-{flags}\r\n\r\n",
            TRACE.replace("4bf9", if flags == "01" { "4bf9" } else { "0000" })
        );
        assert_eq!(send(sidecar.outbound(), request).await.status, 200);
    }
    let scraped = sidecar.ask_with("GET", "/metrics", accept).await;
    assert!(
        scraped.field("content-type").is_some_and(|kind| kind.starts_with("application/openmetrics-text"))
    );
    let text = scraped.text();
    let exemplars: Vec<_> = text.lines().filter(|line| line.contains(" # {")).collect();
    let [only] = exemplars[..] else { panic!("{exemplars:#?}") };
    assert!(only.starts_with("outrigger_http_request_duration_seconds_bucket{"), "{only}");
    assert!(only.contains(&format!(" # {{trace_id=\"{TRACE}\"}} ")), "{only}");
    assert!(text.ends_with("\n# EOF\n"));
    assert!(!sidecar.ask_with("GET", "/metrics", "").await.text().contains("trace_id"));
}

/// Checks that `sidecar` serves requests while its collector does not work.
async fn serves_all_the_same(sidecar: &Sidecar, reason: &str) {
    let mut client = Client::connect(sidecar.outbound()).await;
    for _ in 0..500 {
        assert_eq!(client.get("h", "/").await.status, 200);
    }
    sidecar.until_metric("outrigger_tracing_spans_total", &[reason], 1.0).await;
    assert_eq!(sidecar.metric("outrigger_tracing_spans_total", &["sent"]).await, 0.0);
    let told = sidecar.log().matches("span export failed").count();
    assert_eq!(told, 1, "the export failure must be logged exactly once");
}

#[tokio::test]
async fn a_collector_that_is_away_slow_or_refusing_costs_spans_and_no_request() {
    let app = App::saying("hello").await;
    let hangs = App::script(|_connection: Connection| std::future::pending()).await;
    let refuses = App::answering(|_| b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n".to_vec()).await;
    let (soon, late) = (("OTEL_BSP_EXPORT_TIMEOUT", "300"), ("OTEL_BSP_EXPORT_TIMEOUT", "60000"));
    for (collector, protocol, given_up, reason) in [
        (free_address().to_string(), "grpc", late, "queue_full"),
        (hangs.endpoint(), "grpc", late, "queue_full"),
        (hangs.endpoint(), "http/protobuf", soon, "undelivered"),
        (refuses.endpoint(), "http/protobuf", soon, "refused"),
    ] {
        let export = exporting(&format!("http://{collector}"), json!({ "protocol": protocol }));
        let variables = [AT_ONCE, ("OTEL_BSP_MAX_QUEUE_SIZE", "64"), given_up];
        let sidecar = Sidecar::start_with_environment(with(api(&[app.endpoint()]), export), &variables).await;
        serves_all_the_same(&sidecar, reason).await;
    }
}

#[tokio::test]
async fn spans_are_switched_on_and_off_while_it_runs() {
    let (app, collector) = (App::saying("hello").await, Collector::http().await);
    let mut sidecar = Sidecar::start_with_environment(api(&[app.endpoint()]), &[AT_ONCE]).await;
    let came = format!("00-{TRACE}-00f067aa0ba902b7-01");
    let passed_on = async |sidecar: &Sidecar| {
        let request = format!("GET / HTTP/1.1\r\nhost: h\r\ntraceparent: {came}\r\n\r\n");
        assert_eq!(send(sidecar.outbound(), request).await.status, 200);
        app.requests().last().and_then(|request| request.field("traceparent").map(str::to_owned))
    };
    assert_eq!(passed_on(&sidecar).await.as_deref(), Some(came.as_str()));
    sidecar.edit(exporting(&collector.url(), json!({ "protocol": "http/protobuf" })));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_ne!(passed_on(&sidecar).await.as_deref(), Some(came.as_str()));
    assert_eq!(collector.until(2).await.len(), 2);
    sidecar.edit(exporting("none", json!({})));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(passed_on(&sidecar).await.as_deref(), Some(came.as_str()));
    assert_eq!(collector.spans().len(), 2);
}

#[tokio::test]
async fn otel_environment_variables_apply_where_the_file_has_no_setting() {
    let (app, collector) = (App::saying("hello").await, Collector::http().await);
    let url = collector.url();
    let variables = [
        AT_ONCE,
        ("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=hunter2%2Bhunter2"),
        ("OTEL_SERVICE_NAME", "checkout"),
        ("OTEL_TRACES_SAMPLER", "nonsense"),
    ];
    let sidecar = Sidecar::start_with_environment(api(&[app.endpoint()]), &variables).await;
    get(sidecar.outbound(), "h", "/").await;
    let spans = collector.until(2).await;
    assert!(spans.iter().all(|one| one.service == "checkout"), "{spans:#?}");
    assert_eq!(collector.requests()[0].field("x-tenant"), Some("hunter2+hunter2"));
    let shown = sidecar.admin_get("/v1/config").await.text();
    assert!(shown.contains("x-tenant") && shown.contains(&url), "{shown}");
    assert!(!shown.contains("hunter2") && !sidecar.log().contains("hunter2"), "{shown}");

    let off = [&variables[..], &[("OTEL_SDK_DISABLED", "true")]].concat();
    let sidecar = Sidecar::start_with_environment(api(&[app.endpoint()]), &off).await;
    get(sidecar.outbound(), "h", "/").await;
    assert_eq!(
        app.requests().last().and_then(|request| request.field("traceparent").map(str::to_owned)),
        None
    );
}

#[tokio::test]
async fn the_last_spans_are_sent_when_the_sidecar_ends() {
    let (app, collector) = (App::saying("hello").await, Collector::grpc().await);
    let config = with(api(&[app.endpoint()]), exporting(&collector.url(), json!({})));
    // Without the shutdown, the spans would be sent after an hour.
    let mut sidecar =
        Sidecar::start_with_environment(config, &[("OTEL_BSP_SCHEDULE_DELAY", "3600000")]).await;
    get(sidecar.outbound(), "h", "/").await;
    assert!(collector.spans().is_empty());
    let began = std::time::Instant::now();
    sidecar.signal("TERM");
    assert!(sidecar.ended().await.success());
    assert_eq!(collector.spans().len(), 2);
    assert!(began.elapsed() < Duration::from_secs(20), "shutdown must not wait for the batch delay");
}
