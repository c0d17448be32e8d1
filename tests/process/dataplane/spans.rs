//! Export of spans to a collector, without an effect on requests if the collector is unavailable.

use serde_json::{Value, json};

use crate::support::{
    App, Client, Connection, LIMIT, Sidecar,
    collector::{Collector, ExportedSpan},
    eventually, get, send,
    sidecar::{api, free_address, with},
    wait_until,
};

const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
/// Sends spans immediately instead of every five seconds.
const FAST_EXPORT: (&str, &str) = ("OTEL_BSP_SCHEDULE_DELAY", "20");
/// Permitted overhang of a span of another process, which may stall between sending its response and ending the span.
const CLOCK_SKEW: u64 = LIMIT.as_secs() * 1_000_000_000;

fn export_config(endpoint: &str, overrides: Value) -> Value {
    let export = with(json!({ "endpoint": endpoint, "protocol": "grpc" }), overrides);
    json!({ "telemetry": { "tracing": { "export": export } } })
}

/// A chain of three sidecars in front of `app`.
async fn chain(app: &App, collector: &Collector, overrides: Value) -> [Sidecar; 3] {
    let export = export_config(&collector.url(), overrides);
    let start = async |service: Value, endpoint: String| {
        let config = with(with(api(&[endpoint]), service), export.clone());
        Sidecar::start_with_environment(config, &[FAST_EXPORT]).await
    };
    let last = start(json!({ "service": { "name": "last" } }), app.endpoint()).await;
    let service_config = json!({ "service": { "name": "middle", "address": last.outbound().to_string() } });
    let middle = start(service_config, app.endpoint()).await;
    let first = start(json!({ "service": { "name": "first" } }), middle.inbound().to_string()).await;
    [first, middle, last]
}

/// Returns the spans from the first one on; each is the parent of the next one.
fn span_chain(spans: &[ExportedSpan]) -> Vec<&ExportedSpan> {
    let is_root = |span: &&ExportedSpan| !spans.iter().any(|other| other.is_parent_of(span));
    let mut ordered: Vec<&ExportedSpan> = spans.iter().filter(is_root).collect();
    assert_eq!(ordered.len(), 1, "the trace must have exactly one root span: {spans:#?}");
    while let Some(next) = spans.iter().find(|span| ordered[ordered.len() - 1].is_parent_of(span)) {
        ordered.push(next);
    }
    ordered
}

#[tokio::test]
async fn a_request_through_three_sidecars_is_one_trace() {
    let (app, collector) = (App::with_body("hello").await, Collector::grpc().await);
    let sidecars = chain(&app, &collector, json!({})).await;
    let traced = format!(
        "GET /traced HTTP/1.1\r\nhost: shop\r\ntraceparent: 00-{TRACE}-00f067aa0ba902b7-01\r\ntracestate: b=2,a=1\r\n\r\n"
    );
    assert_eq!(send(sidecars[0].outbound(), traced).await.status, 200);
    let spans = collector.wait_for_spans(6).await;
    let ordered = span_chain(&spans);
    let actual: Vec<_> = ordered.iter().map(|span| (span.service.as_str(), span.is_server())).collect();
    let expected = [
        ("first", true),
        ("first", false),
        ("middle", true),
        ("middle", false),
        ("last", true),
        ("last", false),
    ];
    assert_eq!(actual, expected);
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    assert_eq!(hex(&ordered[0].span.trace_id), TRACE);
    assert_eq!(hex(&ordered[0].span.parent_span_id), "00f067aa0ba902b7");
    for pair in ordered.windows(2) {
        let (parent, child) = (&pair[0].span, &pair[1].span);
        let slack = if pair[0].service == pair[1].service { 0 } else { CLOCK_SKEW };
        assert!(parent.start_time_unix_nano <= child.start_time_unix_nano + slack, "{pair:#?}");
        assert!(child.end_time_unix_nano <= parent.end_time_unix_nano + slack, "{pair:#?}");
        assert!(child.start_time_unix_nano <= child.end_time_unix_nano);
    }
    assert!(
        ordered.iter().all(|span| span.attribute("http.response.status_code") == "200" && !span.has_failed())
    );

    // The application gets the same trace, and so does the access log.
    let request = app.only_request();
    let expected = format!("00-{TRACE}-{}-01", hex(&ordered[5].span.span_id));
    assert_eq!(request.field("traceparent"), Some(expected.as_str()));
    assert_eq!(request.field("tracestate"), Some("b=2,a=1"));
    let line = sidecars[2].logged("/traced").await;
    assert_eq!(line["trace_id"], TRACE);
    assert_eq!(line["request_id"], json!(ordered[4].attribute("outrigger.request_id")));
}

#[tokio::test]
async fn a_failed_attempt_is_exported_although_the_trace_is_not_sampled() {
    let (app, collector) = (App::with_body("alive").await, Collector::grpc().await);
    let dead_endpoint = free_address().to_string();
    let round_robin = json!({ "defaults": { "load_balancer": { "policy": "round_robin" } } });
    let config = with(
        with(api(&[dead_endpoint.clone(), app.endpoint()]), round_robin),
        export_config(&collector.url(), json!({ "sample": "0%" })),
    );
    let sidecar = Sidecar::start_with_environment(config, &[FAST_EXPORT]).await;
    for _ in 0..4 {
        assert_eq!(get(sidecar.outbound(), "h", "/").await.text(), "alive");
    }
    let spans = collector.wait_for_spans(3).await;
    let request = spans.iter().find(|span| span.is_server()).expect("a server span");
    let attempts: Vec<_> = spans.iter().filter(|span| request.is_parent_of(span)).collect();
    let [failed, good] = &attempts[..] else { panic!("{spans:#?}") };
    assert!(failed.has_failed() && !good.has_failed() && !request.has_failed());
    assert_eq!(failed.attribute("error.type"), "connection_refused");
    assert_eq!(failed.attribute("outrigger.retry.reason"), "connect");
    assert_eq!(
        format!("{}:{}", failed.attribute("network.peer.address"), failed.attribute("network.peer.port")),
        dead_endpoint
    );
    assert_eq!(
        (failed.attribute("http.request.resend_count"), good.attribute("http.request.resend_count")),
        (String::new(), "1".to_owned())
    );
    assert_eq!(good.attribute("http.response.status_code"), "200");
    assert_eq!(app.requests()[0].field("traceparent"), None, "the application decides about its own traces");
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
    let spans = collector.wait_for_spans(6).await;
    let mut ordered: Vec<_> = spans.iter().collect();
    let place =
        |span: &ExportedSpan| ["first", "middle", "last"].iter().position(|name| *name == span.service);
    ordered.sort_by_key(|span| (place(span), !span.is_server()));
    assert!(spans.iter().all(|span| span.span.trace_id == spans[0].span.trace_id), "{spans:#?}");
    assert!(ordered.len() == 6 && ordered.iter().all(|span| span.has_failed()), "{ordered:#?}");
    let hops: Vec<_> = [0, 2, 4].map(|index| ordered[index].attribute("outrigger.failure.hop")).to_vec();
    assert_eq!(hops, ["remote_sidecar", "remote_sidecar", "upstream"], "{ordered:#?}");
    assert_eq!(ordered[4].attribute("outrigger.flag"), "upstream_reset");
    assert_eq!(ordered[5].attribute("error.type"), "connection_reset");
    assert_eq!(ordered[5].attribute("outrigger.retry.denied"), "not_idempotent");
}

#[tokio::test]
async fn a_scraper_that_knows_openmetrics_gets_recorded_traces_as_exemplars() {
    let (app, collector) = (App::with_body("hello").await, Collector::http().await);
    let export = export_config(&collector.url(), json!({ "protocol": "http/protobuf" }));
    let sidecar = Sidecar::start_with_environment(with(api(&[app.endpoint()]), export), &[FAST_EXPORT]).await;
    let accept =
        "accept: application/openmetrics-text;version=1.0.0;q=0.5,text/plain;version=0.0.4;q=0.3\r\n";
    let before = sidecar.admin_with_headers("GET", "/metrics", accept).await;
    assert!(before.field("content-type").is_some_and(|kind| kind.starts_with("text/plain")));

    for flags in ["00", "01"] {
        let request = format!(
            "GET / HTTP/1.1\r\nhost: h\r\ntraceparent: 00-{}-00f067aa0ba902b7-{flags}\r\n\r\n",
            TRACE.replace("4bf9", if flags == "01" { "4bf9" } else { "0000" })
        );
        assert_eq!(send(sidecar.outbound(), request).await.status, 200);
    }
    // A request is recorded after its response was sent.
    sidecar.until_metric("outrigger_http_request_duration_seconds_count", &[], 2.0).await;
    let scraped = eventually("an exemplar is exposed", async || {
        let scraped = sidecar.admin_with_headers("GET", "/metrics", accept).await;
        scraped.text().contains(" # {").then_some(scraped)
    })
    .await;
    assert!(
        scraped.field("content-type").is_some_and(|kind| kind.starts_with("application/openmetrics-text"))
    );
    let text = scraped.text();
    let exemplars: Vec<_> = text.lines().filter(|line| line.contains(" # {")).collect();
    let [only] = exemplars[..] else { panic!("{exemplars:#?}") };
    assert!(only.starts_with("outrigger_http_request_duration_seconds_bucket{"), "{only}");
    assert!(only.contains(&format!(" # {{trace_id=\"{TRACE}\"}} ")), "{only}");
    assert!(text.ends_with("\n# EOF\n"));
    assert!(!sidecar.admin_with_headers("GET", "/metrics", "").await.text().contains("trace_id"));
}

/// Checks that `sidecar` serves requests while its collector does not work.
async fn assert_still_serves(sidecar: &Sidecar, reason: &str) {
    let mut client = Client::connect(sidecar.outbound()).await;
    for _ in 0..500 {
        assert_eq!(client.get("h", "/").await.status, 200);
    }
    sidecar.until_metric("outrigger_tracing_spans_total", &[reason], 1.0).await;
    assert_eq!(sidecar.metric("outrigger_tracing_spans_total", &["sent"]).await, 0.0);
    wait_until("the failure is logged", || sidecar.log().contains("span export failed")).await;
    let count = sidecar.log().matches("span export failed").count();
    assert_eq!(count, 1, "the export failure must be logged exactly once");
}

#[tokio::test]
#[ignore = "full level: takes more than ten seconds"]
async fn a_collector_that_is_away_slow_or_refusing_costs_spans_and_no_request() {
    let app = App::with_body("hello").await;
    let hangs = App::script(|connection: Connection| async move {
        let _open = connection;
        std::future::pending::<()>().await;
    })
    .await;
    let refuses =
        App::responding(|_| b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n".to_vec()).await;
    let (short_timeout, long_timeout) =
        (("OTEL_BSP_EXPORT_TIMEOUT", "300"), ("OTEL_BSP_EXPORT_TIMEOUT", "60000"));
    for (collector, protocol, timeout, reason) in [
        (free_address().to_string(), "grpc", long_timeout, "queue_full"),
        (hangs.endpoint(), "grpc", long_timeout, "queue_full"),
        (hangs.endpoint(), "http/protobuf", short_timeout, "undelivered"),
        (refuses.endpoint(), "http/protobuf", long_timeout, "refused"),
    ] {
        let export = export_config(&format!("http://{collector}"), json!({ "protocol": protocol }));
        let variables = [FAST_EXPORT, ("OTEL_BSP_MAX_QUEUE_SIZE", "64"), timeout];
        let sidecar = Sidecar::start_with_environment(with(api(&[app.endpoint()]), export), &variables).await;
        assert_still_serves(&sidecar, reason).await;
        if timeout == short_timeout {
            assert!(sidecar.log().contains("no response within 300ms"), "{}", sidecar.log());
        }
    }
}

#[tokio::test]
async fn spans_are_switched_on_and_off_while_it_runs() {
    let (app, collector) = (App::with_body("hello").await, Collector::http().await);
    let mut sidecar = Sidecar::start_with_environment(api(&[app.endpoint()]), &[FAST_EXPORT]).await;
    let traceparent = format!("00-{TRACE}-00f067aa0ba902b7-01");
    let forwarded = async |sidecar: &Sidecar| {
        let request = format!("GET / HTTP/1.1\r\nhost: h\r\ntraceparent: {traceparent}\r\n\r\n");
        assert_eq!(send(sidecar.outbound(), request).await.status, 200);
        app.requests().last().and_then(|request| request.field("traceparent").map(str::to_owned))
    };
    assert_eq!(forwarded(&sidecar).await.as_deref(), Some(traceparent.as_str()));
    sidecar.edit(export_config(&collector.url(), json!({ "protocol": "http/protobuf" })));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_ne!(forwarded(&sidecar).await.as_deref(), Some(traceparent.as_str()));
    assert_eq!(collector.wait_for_spans(2).await.len(), 2);
    sidecar.edit(export_config("none", json!({})));
    assert_eq!(sidecar.reload().await.0, 200);
    assert_eq!(forwarded(&sidecar).await.as_deref(), Some(traceparent.as_str()));
    assert_eq!(collector.spans().len(), 2);
}

#[tokio::test]
async fn otel_environment_variables_apply_where_the_file_has_no_setting() {
    let (app, collector) = (App::with_body("hello").await, Collector::http().await);
    let url = collector.url();
    let variables = [
        FAST_EXPORT,
        ("OTEL_EXPORTER_OTLP_ENDPOINT", url.as_str()),
        ("OTEL_EXPORTER_OTLP_HEADERS", "x-tenant=hunter2%2Bhunter2"),
        ("OTEL_SERVICE_NAME", "checkout"),
        ("OTEL_TRACES_SAMPLER", "nonsense"),
    ];
    let sidecar = Sidecar::start_with_environment(api(&[app.endpoint()]), &variables).await;
    get(sidecar.outbound(), "h", "/").await;
    let spans = collector.wait_for_spans(2).await;
    assert!(spans.iter().all(|span| span.service == "checkout"), "{spans:#?}");
    assert_eq!(collector.requests()[0].field("x-tenant"), Some("hunter2+hunter2"));
    let config = sidecar.admin_get("/v1/config").await.text();
    assert!(config.contains("x-tenant") && config.contains(&url), "{config}");
    assert!(!config.contains("hunter2") && !sidecar.log().contains("hunter2"), "{config}");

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
    let (app, collector) = (App::with_body("hello").await, Collector::grpc().await);
    let config = with(api(&[app.endpoint()]), export_config(&collector.url(), json!({})));
    // Without the shutdown, the spans would be sent after an hour.
    let mut sidecar =
        Sidecar::start_with_environment(config, &[("OTEL_BSP_SCHEDULE_DELAY", "3600000")]).await;
    get(sidecar.outbound(), "h", "/").await;
    assert!(collector.spans().is_empty());
    sidecar.signal("TERM");
    assert!(sidecar.wait_for_exit().await.success());
    assert_eq!(collector.spans().len(), 2);
}
