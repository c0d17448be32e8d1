//! Span collector for tests. Decodes spans with the generated messages of OpenTelemetry.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use opentelemetry_proto::tonic::{
    collector::trace::v1::ExportTraceServiceRequest,
    common::v1::{KeyValue, any_value::Value},
    trace::v1::{Span, span::SpanKind, status::StatusCode},
};
use prost::Message as _;

use super::{App, app, eventually, http2};

/// Path of the gRPC method that receives spans.
const EXPORT: &str = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";

/// A span with the attributes of its sidecar.
#[derive(Clone, Debug)]
pub(crate) struct ExportedSpan {
    pub(crate) service: String,
    pub(crate) span: Span,
}

impl ExportedSpan {
    /// Returns an attribute as text; empty if it is missing.
    pub(crate) fn attribute(&self, name: &str) -> String {
        attribute(&self.span.attributes, name)
    }

    pub(crate) fn is_server(&self) -> bool {
        self.span.kind() == SpanKind::Server
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.span.status.as_ref().is_some_and(|status| status.code() == StatusCode::Error)
    }

    /// Whether this span is the parent of `other`.
    pub(crate) fn is_parent_of(&self, other: &Self) -> bool {
        self.span.trace_id == other.span.trace_id && self.span.span_id == other.span.parent_span_id
    }
}

fn attribute(attributes: &[KeyValue], name: &str) -> String {
    let found = attributes.iter().find(|one| one.key == name);
    match found.and_then(|one| one.value.as_ref()?.value.as_ref()) {
        Some(Value::StringValue(text)) => text.clone(),
        Some(Value::IntValue(number)) => number.to_string(),
        _ => String::new(),
    }
}

/// A collector that accepts all spans.
pub(crate) struct Collector {
    app: App,
    received: Arc<Mutex<Vec<ExportedSpan>>>,
}

impl Collector {
    /// Starts a collector for gRPC.
    pub(crate) async fn grpc() -> Self {
        let received = Arc::<Mutex<Vec<ExportedSpan>>>::default();
        let shared = Arc::clone(&received);
        let app = App::script(move |connection| {
            let received = Arc::clone(&shared);
            http2::serve_all(connection, h2::server::Builder::new(), move |request, respond| {
                export(request, respond, Arc::clone(&received))
            })
        })
        .await;
        Self { app, received }
    }

    /// Starts a collector for HTTP/1.1.
    pub(crate) async fn http() -> Self {
        let received = Arc::<Mutex<Vec<ExportedSpan>>>::default();
        let shared = Arc::clone(&received);
        let app = App::responding(move |request| {
            assert_eq!(request.target(), "/v1/traces");
            assert_eq!(request.field("content-type"), Some("application/x-protobuf"));
            record_spans(&shared, &request.body.data);
            app::ok("")
        })
        .await;
        Self { app, received }
    }

    /// Its address in the format of the configuration.
    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.app.endpoint())
    }

    /// The requests received over HTTP/1.1.
    pub(crate) fn requests(&self) -> Vec<app::Request> {
        self.app.requests()
    }

    /// The spans received so far.
    pub(crate) fn spans(&self) -> Vec<ExportedSpan> {
        self.received.lock().expect("the lock must not be poisoned").clone()
    }

    /// Waits for `count` spans; the earliest is first.
    pub(crate) async fn wait_for_spans(&self, count: usize) -> Vec<ExportedSpan> {
        eventually(&format!("{count} spans"), async || {
            let mut spans = self.spans();
            spans.sort_by_key(|one| one.span.start_time_unix_nano);
            (spans.len() >= count).then_some(spans)
        })
        .await
    }
}

async fn export(
    request: http::Request<h2::RecvStream>,
    mut respond: h2::server::SendResponse<Bytes>,
    received: Arc<Mutex<Vec<ExportedSpan>>>,
) {
    let (head, mut body) = request.into_parts();
    assert_eq!(
        (head.uri.path(), &head.headers["content-type"]),
        (EXPORT, &HeaderValue::from_static("application/grpc"))
    );
    let mut message = Vec::new();
    while let Some(Ok(part)) = body.data().await {
        message.extend_from_slice(&part);
        // Fails if the stream has ended; then no capacity is needed.
        let _ = body.flow_control().release_capacity(part.len());
    }
    let length = u32::from_be_bytes([message[1], message[2], message[3], message[4]]) as usize;
    assert_eq!(
        (message[0], message.len()),
        (0, length + 5),
        "the body must be exactly one uncompressed gRPC message"
    );
    record_spans(&received, &message[5..]);
    let mut response = Response::new(());
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    let Ok(mut answer) = respond.send_response(response, false) else { return };
    // An empty message and the status OK. The client may have disconnected.
    let _ = answer.send_data(Bytes::from_static(&[0; 5]), false);
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    let _ = answer.send_trailers(trailers);
}

fn record_spans(received: &Mutex<Vec<ExportedSpan>>, message: &[u8]) {
    let request =
        ExportTraceServiceRequest::decode(message).expect("the body must be a valid OTLP export request");
    let mut received = received.lock().expect("the lock must not be poisoned");
    for resource_spans in request.resource_spans {
        let resource = resource_spans.resource.expect("exported spans must have a resource");
        let service = attribute(&resource.attributes, "service.name");
        let spans = resource_spans.scope_spans.into_iter().flat_map(|scope_spans| scope_spans.spans);
        received.extend(spans.map(|span| ExportedSpan { service: service.clone(), span }));
    }
}
