//! Spans in OTLP: the messages of opentelemetry/proto/trace/v1/trace.proto and what they contain, limited to the fields
//! that are used. `conventions` decides what a span says.

use std::fmt::{Display, Write as _};

use bytes::{Bytes, BytesMut};
use prost::{Enumeration, Message, Oneof};

use crate::truncate_str;

/// Maximum length of a text in bytes. Clients choose the length of a path, and the queue must not take all memory.
const MAX_TEXT_LEN: usize = 1024;
/// Memory for the texts of one span. A span with more of them allocates it.
const TEXT_BUFFER_SIZE: usize = 2048;
/// Schema of the conventions by which spans are described (`conventions`).
const SCHEMA: &str = "https://opentelemetry.io/schemas/1.45.0";

/// `Span`, without its attributes. Its texts are `Bytes`, which has the encoding of `string`, so that they can share memory.
#[derive(Clone, PartialEq, Message)]
pub(super) struct Span {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) trace_id: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(super) span_id: Bytes,
    #[prost(bytes = "bytes", tag = "3")]
    pub(super) trace_state: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    pub(super) parent_span_id: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) name: Bytes,
    #[prost(enumeration = "SpanKind", tag = "6")]
    pub(super) kind: i32,
    #[prost(fixed64, tag = "7")]
    pub(super) start_time_unix_nano: u64,
    #[prost(fixed64, tag = "8")]
    pub(super) end_time_unix_nano: u64,
    #[prost(message, optional, tag = "15")]
    pub(super) status: Option<Status>,
    /// Flags of W3C, and whether the parent is in another process.
    #[prost(fixed32, tag = "16")]
    pub(super) flags: u32,
}

/// `Span.SpanKind`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Enumeration)]
#[repr(i32)]
pub(super) enum SpanKind {
    Unspecified = 0,
    Internal = 1,
    Server = 2,
    Client = 3,
}

/// `Status`.
#[derive(Clone, Copy, PartialEq, Message)]
pub(super) struct Status {
    #[prost(enumeration = "StatusCode", tag = "3")]
    code: i32,
}

/// `Status.StatusCode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Enumeration)]
#[repr(i32)]
enum StatusCode {
    Unset = 0,
    Error = 2,
}

/// `KeyValue`.
#[derive(Clone, PartialEq, Message)]
struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(message, optional, tag = "2")]
    value: Option<AnyValue>,
}

/// `AnyValue`.
#[derive(Clone, PartialEq, Message)]
struct AnyValue {
    #[prost(oneof = "Value", tags = "1, 3")]
    value: Option<Value>,
}

#[derive(Clone, PartialEq, Oneof)]
enum Value {
    #[prost(bytes = "bytes", tag = "1")]
    Text(Bytes),
    #[prost(int64, tag = "3")]
    Number(i64),
}

/// `ExportTraceServiceRequest`.
#[derive(Clone, PartialEq, Message)]
struct ExportRequest {
    #[prost(message, repeated, tag = "1")]
    resource_spans: Vec<ResourceSpans>,
}

/// `ResourceSpans`.
#[derive(Clone, PartialEq, Message)]
struct ResourceSpans {
    #[prost(message, optional, tag = "1")]
    resource: Option<Resource>,
    #[prost(message, repeated, tag = "2")]
    scope_spans: Vec<ScopeSpans>,
}

/// `ScopeSpans`.
#[derive(Clone, PartialEq, Message)]
struct ScopeSpans {
    #[prost(message, optional, tag = "1")]
    scope: Option<Scope>,
    /// Each is a [`Span`] that a worker has encoded.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    spans: Vec<Bytes>,
    #[prost(string, tag = "3")]
    schema_url: String,
}

/// `Resource`.
#[derive(Clone, PartialEq, Message)]
struct Resource {
    #[prost(message, repeated, tag = "1")]
    attributes: Vec<KeyValue>,
}

/// `InstrumentationScope`.
#[derive(Clone, PartialEq, Message)]
struct Scope {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    version: String,
}

/// The span that a worker writes. The next one uses the same memory.
#[derive(Debug, Default)]
pub(super) struct SpanMessage {
    pub(super) span: Span,
    /// The memory of the texts in `span`.
    texts: BytesMut,
    /// `Span.attributes`, encoded: as nested messages they would take most of the time of a span.
    attributes: Vec<u8>,
    /// A text while it is put together.
    scratch: String,
}

impl SpanMessage {
    /// Removes the last span.
    pub(super) fn clear(&mut self) {
        self.span = Span::default();
        self.attributes.clear();
        // Takes back the memory of the old texts, which nothing refers to any more.
        self.texts.reserve(TEXT_BUFFER_SIZE);
    }

    /// Copies `bytes` for a field of the span.
    pub(super) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        self.texts.extend_from_slice(bytes);
        self.texts.split().freeze()
    }

    /// Sets the name of the span, from pieces.
    pub(super) fn name(&mut self, pieces: &[&str]) {
        let mut name = std::mem::take(&mut self.scratch);
        name.clear();
        name.extend(pieces.iter().copied());
        self.span.name = self.copy(truncate_str(&name, MAX_TEXT_LEN).as_bytes());
        self.scratch = name;
    }

    /// Adds an attribute with a text.
    pub(super) fn text(&mut self, name: &'static str, value: &str) {
        write_text(&mut self.attributes, name, value);
    }

    /// Adds an attribute with a text in pieces.
    pub(super) fn text_parts(&mut self, name: &'static str, pieces: &[&str]) {
        self.scratch.clear();
        self.scratch.extend(pieces.iter().copied());
        write_text(&mut self.attributes, name, &self.scratch);
    }

    /// Adds an attribute with the text of `value`.
    pub(super) fn display(&mut self, name: &'static str, value: impl Display) {
        self.scratch.clear();
        // Writing into a buffer that grows cannot fail.
        let _ = write!(self.scratch, "{value}");
        write_text(&mut self.attributes, name, &self.scratch);
    }

    /// Adds an attribute with a number.
    pub(super) fn number(&mut self, name: &'static str, value: u64) {
        let value = Value::Number(value as i64);
        begin_attribute(&mut self.attributes, name, value.encoded_len());
        value.encode(&mut self.attributes);
    }

    /// Marks the span as failed.
    pub(super) fn set_error(&mut self) {
        self.span.status = Some(Status { code: StatusCode::Error.into() });
    }

    /// Returns the span in its encoding, in which fields may have any order.
    pub(super) fn encoded(&self) -> Bytes {
        let mut encoded = Vec::with_capacity(self.span.encoded_len() + self.attributes.len());
        // Only fails if the buffer is full, and a vector grows.
        let _ = self.span.encode(&mut encoded);
        encoded.extend_from_slice(&self.attributes);
        encoded.into()
    }
}

fn write_text(out: &mut Vec<u8>, name: &str, text: &str) {
    const STRING_VALUE: u8 = 1;
    let text = truncate_str(text, MAX_TEXT_LEN);
    begin_attribute(out, name, field_size(text.len()));
    begin_field(out, STRING_VALUE, text.len());
    out.extend_from_slice(text.as_bytes());
}

/// Writes an item of `Span.attributes` up to the content of its [`AnyValue`], which has this size.
fn begin_attribute(out: &mut Vec<u8>, name: &str, size: usize) {
    const ATTRIBUTES: u8 = 9;
    const KEY: u8 = 1;
    const VALUE: u8 = 2;
    begin_field(out, ATTRIBUTES, field_size(name.len()) + field_size(size));
    begin_field(out, KEY, name.len());
    out.extend_from_slice(name.as_bytes());
    begin_field(out, VALUE, size);
}

/// Writes a length-delimited field up to its content. `tag` must be below 16.
#[inline]
fn begin_field(out: &mut Vec<u8>, tag: u8, length: usize) {
    const LENGTH_DELIMITED: u8 = 2;
    out.push(tag << 3 | LENGTH_DELIMITED);
    match u8::try_from(length) {
        Ok(short @ ..0x80) => out.push(short),
        // Only fails if the buffer is full, and a vector grows.
        _ => drop(prost::encode_length_delimiter(length, out)),
    }
}

fn field_size(length: usize) -> usize {
    1 + prost::length_delimiter_len(length) + length
}

impl KeyValue {
    fn new(key: Bytes, value: Value) -> Self {
        Self { key, value: Some(AnyValue { value: Some(value) }) }
    }
}

/// The sidecar as the source of its spans.
#[derive(Clone, Debug)]
pub struct SpanSource(Resource);

impl SpanSource {
    /// A sidecar with these attributes.
    pub fn new<'a>(attributes: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let copy = |text: &str| Bytes::copy_from_slice(text.as_bytes());
        let attribute = |(name, value): (&str, &str)| {
            KeyValue::new(copy(name), Value::Text(copy(truncate_str(value, MAX_TEXT_LEN))))
        };
        Self(Resource { attributes: attributes.into_iter().map(attribute).collect() })
    }
}

/// Encodes the request that exports `spans`, after `prefix_len` bytes that are 0.
pub fn encode_request(source: &SpanSource, spans: &[EncodedSpan], prefix_len: usize) -> Vec<u8> {
    let scope = Scope { name: "outrigger".to_owned(), version: env!("CARGO_PKG_VERSION").to_owned() };
    let scope_spans = ScopeSpans {
        scope: Some(scope),
        spans: spans.iter().map(|span| span.0.clone()).collect(),
        schema_url: SCHEMA.to_owned(),
    };
    let resource_spans = ResourceSpans { resource: Some(source.0.clone()), scope_spans: vec![scope_spans] };
    let request = ExportRequest { resource_spans: vec![resource_spans] };
    let mut out = Vec::with_capacity(prefix_len + request.encoded_len());
    out.resize(prefix_len, 0);
    // Only fails if the buffer is full, and a vector grows.
    let _ = request.encode(&mut out);
    out
}

/// A span in OTLP encoding.
#[derive(Debug)]
pub struct EncodedSpan(pub(super) Bytes);
