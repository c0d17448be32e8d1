//! Decodes the exported spans with the generated messages of OpenTelemetry.

use http::{HeaderMap, Version};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::any_value::Value,
    trace::v1::{self as otlp, span::SpanKind, status::StatusCode},
};
use prost::Message as _;

use super::*;
use crate::{
    Propagation,
    access_log::Failure,
    metrics::RetryReason,
    trace::{SpanContext, SpanId},
};
use outrigger_types::{Direction, Flag, GrpcStatus, Hop, RetryDenied};

const RULES: SpanRules = SpanRules { sample_rate: 1.0, follows_parent: true, slow: None };

fn position() -> SpanContext {
    let mut headers = HeaderMap::new();
    headers.insert("traceparent", "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse().unwrap());
    let mut rng = fastrand::Rng::with_seed(1);
    SpanContext::extract_or_start(&mut headers, &[Propagation::TraceContext], &RULES, &mut rng)
}

fn exchange(position: &SpanContext) -> RequestInfo<'_> {
    RequestInfo {
        context: position,
        trace_state: "",
        method: "GET",
        path: "/items/7",
        scheme: "http",
        host: b"api:8080",
        call: CallKind::Http,
        direction: Direction::Outbound,
        service: "api",
    }
}

fn served(exchange: RequestInfo<'_>) -> ServerSpan<'_> {
    ServerSpan {
        request: exchange,
        times: SpanTimes { start: 1_000, end: 5_000 },
        version: Version::HTTP_11,
        client: "::ffff:10.0.0.7".parse().unwrap(),
        source: "",
        request_id: b"id-1",
        route: "all",
        route_path: None,
        status: 200,
        grpc_status: None,
        flag: Flag::None,
        failure: None,
    }
}

fn attempted(exchange: RequestInfo<'_>) -> AttemptSpan<'_> {
    AttemptSpan {
        request: exchange,
        span_id: SpanId::random(&mut fastrand::Rng::with_seed(2)),
        times: SpanTimes { start: 2_000, end: 3_000 },
        resend_count: 0,
        endpoint: "10.0.0.1:9000",
        node: "",
        version: "",
        status: 200,
        grpc_status: None,
        error: "",
        retried: None,
        denied: None,
    }
}

fn queue() -> (SpanQueue, SpanReceiver) {
    span_queue(&BatchParams::default(), metrics::Counter::noop())
}

/// Returns the spans that `write` reports, as decoded by a collector.
fn read(write: impl FnOnce(&mut SpanWriter)) -> (Vec<otlp::Span>, ExportTraceServiceRequest) {
    let (queue, mut waiting) = queue();
    write(&mut queue.writer());
    let source = SpanSource::new([("service.name", "web"), ("zone", "a")]);
    let bytes = encode_request(&source, &waiting.take(100), 5);
    assert_eq!(bytes[..5], [0; 5]);
    let message = ExportTraceServiceRequest::decode(&bytes[5..]).unwrap();
    let spans = message.resource_spans[0].scope_spans[0].spans.clone();
    (spans, message)
}

/// Returns `name=value` for each attribute.
fn attributes(attributes: &[opentelemetry_proto::tonic::common::v1::KeyValue]) -> Vec<String> {
    let to_text = |value: &Value| match value {
        Value::StringValue(text) => text.clone(),
        Value::IntValue(number) => number.to_string(),
        other => panic!("{other:?}"),
    };
    attributes
        .iter()
        .map(|one| format!("{}={}", one.key, to_text(one.value.as_ref().unwrap().value.as_ref().unwrap())))
        .collect()
}

fn has(span: &otlp::Span, attribute: &str) -> bool {
    attributes(&span.attributes).iter().any(|one| one == attribute)
}

#[test]
fn a_wait_is_a_span_of_its_own_below_the_request() {
    let position = position();
    let AttemptSpan { request, span_id, times, .. } = attempted(exchange(&position));
    let (spans, _) = read(|writer| writer.record_wait(&QueueSpan { request, span_id, times }));
    let [wait] = &spans[..] else { panic!("{spans:?}") };
    assert_eq!((wait.name.as_str(), wait.kind()), ("queue", SpanKind::Internal));
    assert_eq!(wait.parent_span_id, position.span_id.bytes());
    assert_eq!((wait.start_time_unix_nano, wait.end_time_unix_nano), (2_000, 3_000));
    assert_eq!(attributes(&wait.attributes), ["outrigger.direction=outbound", "outrigger.service=api"]);
}

#[test]
fn a_request_and_its_attempt_are_read_as_they_were_written() {
    let position = position();
    let (spans, message) = read(|writer| {
        writer.record_request(&served(exchange(&position)));
        writer.record_attempt(&AttemptSpan {
            resend_count: 1,
            status: 503,
            retried: Some(RetryReason::Status),
            denied: Some(RetryDenied::Budget),
            ..attempted(exchange(&position))
        });
    });
    let resource = message.resource_spans[0].resource.as_ref().unwrap();
    assert_eq!(attributes(&resource.attributes), ["service.name=web", "zone=a"]);
    let scope = &message.resource_spans[0].scope_spans[0];
    assert_eq!(scope.scope.as_ref().unwrap().name, "outrigger");
    assert!(scope.schema_url.starts_with("https://opentelemetry.io/schemas/"));

    let [server, client] = &spans[..] else { panic!("{spans:?}") };
    assert_eq!((server.name.as_str(), server.kind()), ("GET api", SpanKind::Server));
    assert_eq!(server.trace_id, position.trace_id.bytes());
    assert_eq!(server.parent_span_id, position.parent.unwrap().bytes());
    assert_eq!((server.start_time_unix_nano, server.end_time_unix_nano, server.flags), (1_000, 5_000, 0x301));
    assert_eq!(server.status, None);
    let expected = [
        "http.request.method=GET",
        "url.path=/items/7",
        "url.scheme=http",
        "server.address=api",
        "server.port=8080",
        "outrigger.direction=outbound",
        "outrigger.service=api",
        "network.protocol.version=1.1",
        "client.address=10.0.0.7",
        "http.response.status_code=200",
        "outrigger.route=all",
        "outrigger.request_id=id-1",
    ];
    assert_eq!(attributes(&server.attributes), expected);

    assert_eq!((client.kind(), &client.parent_span_id), (SpanKind::Client, &server.span_id));
    assert_eq!((client.flags, client.status.as_ref().unwrap().code()), (0x101, StatusCode::Error));
    for attribute in [
        "url.full=http://api:8080/items/7",
        "http.request.resend_count=1",
        "network.peer.address=10.0.0.1",
        "network.peer.port=9000",
        "http.response.status_code=503",
        "outrigger.retry.reason=status",
        "outrigger.retry.denied=budget",
        "error.type=503",
    ] {
        assert!(has(client, attribute), "{attribute} in {client:?}");
    }
}

#[test]
fn a_grpc_span_is_named_by_its_method_and_classified_by_its_status() {
    let position = position();
    let call = RequestInfo { call: CallKind::Grpc, path: "/shop.Cart/Add", ..exchange(&position) };
    // The status, whether it is a server error, and whether it is a client error.
    for (code, server_error, client_error) in
        [(0, false, false), (5, false, true), (12, true, true), (14, true, true)]
    {
        let grpc_status = Some(GrpcStatus::parse(format!("{code}").as_bytes()));
        let (spans, _) = read(|writer| {
            writer.record_request(&ServerSpan { grpc_status, ..served(call) });
            writer.record_attempt(&AttemptSpan { grpc_status, ..attempted(call) });
        });
        assert!(spans.iter().all(|span| span.name == "shop.Cart/Add" && has(span, "rpc.system.name=grpc")));
        let failed =
            |span: &otlp::Span| span.status.as_ref().is_some_and(|status| status.code() == StatusCode::Error);
        assert_eq!((failed(&spans[0]), failed(&spans[1])), (server_error, client_error), "{code}");
    }
}

#[test]
fn the_error_type_is_the_application_status_or_the_upstream_failure_reason() {
    let position = position();
    let because = |hop, reason| Some(Failure { hop, reason });
    for (status, flag, failure, expected) in [
        (500, Flag::None, because(Hop::Application, "status"), Some("500")),
        (504, Flag::UpstreamTimeout, because(Hop::Upstream, "request_timeout"), Some("request_timeout")),
        (200, Flag::UpstreamReset, because(Hop::Upstream, "connection_reset"), Some("connection_reset")),
        (404, Flag::NoRoute, because(Hop::Sidecar, "no_route"), None),
        (404, Flag::None, None, None),
        (200, Flag::Direct, None, None),
    ] {
        let (spans, _) = read(|writer| {
            writer.record_request(&ServerSpan { status, flag, failure, ..served(exchange(&position)) });
        });
        let error = attributes(&spans[0].attributes).into_iter().find(|one| one.starts_with("error.type="));
        let expected = expected.map(|word| format!("error.type={word}"));
        assert_eq!(
            (error, spans[0].status.is_some()),
            (expected.clone(), expected.is_some()),
            "{status} {flag:?}"
        );
        if let Some(Failure { reason, .. }) = failure {
            assert!(has(&spans[0], &format!("outrigger.failure.reason={reason}")));
        }
    }
}

#[test]
fn client_input_cannot_make_a_span_large() {
    let position = position();
    let path = format!("/{}", "é".repeat(40_000));
    let long = RequestInfo { path: &path, method: "BREW", host: b"\xff", ..exchange(&position) };
    let (spans, _) = read(|writer| {
        writer.record_request(&ServerSpan { request_id: &[0xff; 9], ..served(long) });
        writer.record_attempt(&AttemptSpan { endpoint: "unix:/run/app.sock", ..attempted(long) });
    });
    let found =
        attributes(&spans[0].attributes).into_iter().find(|one| one.starts_with("url.path=")).unwrap();
    assert_eq!(found.len(), "url.path=".len() + 1023, "url.path must be truncated at a character boundary");
    assert!(spans[0].name.starts_with("HTTP "));
    assert!(
        has(&spans[0], "http.request.method=_OTHER") && has(&spans[0], "http.request.method_original=BREW")
    );
    assert!(has(&spans[1], "network.peer.address=/run/app.sock"));
    assert!(spans.iter().all(|span| span.encoded_len() < 4096));
}

#[test]
fn the_sample_rate_sets_the_fraction_of_sampled_traces() {
    let mut rng = fastrand::Rng::with_seed(3);
    let taken = |share: f64, rng: &mut fastrand::Rng| {
        let rules = SpanRules { sample_rate: share, ..RULES };
        let takes =
            |_: &usize| SpanContext::extract_or_start(&mut HeaderMap::new(), &[], &rules, rng).is_sampled();
        (0..10_000).filter(takes).count()
    };
    assert_eq!((taken(0.0, &mut rng), taken(1.0, &mut rng)), (0, 10_000));
    let tenth = taken(0.1, &mut rng);
    assert!((850..1150).contains(&tenth), "{tenth}");
}

#[tokio::test(start_paused = true)]
async fn a_full_queue_drops_spans_and_a_full_batch_wakes_the_exporter() {
    let params = BatchParams { queue: 5, size: 3, ..BatchParams::default() };
    let (queue, mut waiting) = span_queue(&params, metrics::Counter::noop());
    let (position, mut writer) = (position(), queue.writer());
    let mut write =
        |count: usize| (0..count).for_each(|_| writer.record_request(&served(exchange(&position))));
    write(2);
    let woken = async |waiting: &SpanReceiver| {
        tokio::time::timeout(Duration::from_millis(1), waiting.batch_ready()).await.is_ok()
    };
    assert!(!woken(&waiting).await);
    write(10);
    assert!(woken(&waiting).await && !woken(&waiting).await, "once");
    assert_eq!((waiting.take(3).len(), waiting.take(3).len(), waiting.take(3).len()), (3, 2, 0));
    write(3);
    assert!(woken(&waiting).await, "the receiver must be woken again for the next batch");
    assert_eq!(waiting.recv_batch(9).await.len(), 3);
    drop((writer, queue));
    assert!(
        waiting.recv_batch(9).await.is_empty(),
        "recv_batch must return an empty batch once all writers are dropped"
    );
}
