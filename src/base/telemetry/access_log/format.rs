//! Formats a record as one line. Values from clients cannot leave their field: a line has exactly one newline, at its
//! end, and no other control character.

use std::time::SystemTime;

use http::Version;

use super::{
    AccessRecord, LoggedField, TcpRecord,
    field::Field,
    fields::{Fields, TimestampCache, micros},
    tcp,
};
use crate::LogFormat;
use outrigger_types::shown_path;

/// Formats lines in a reusable buffer.
#[derive(Debug)]
pub(super) struct Formatter {
    format: LogFormat,
    line: Vec<u8>,
    clock: TimestampCache,
}

impl Formatter {
    pub(super) fn new(format: LogFormat) -> Self {
        Self { format, line: Vec::with_capacity(1024), clock: TimestampCache::default() }
    }

    /// Formats a request with the fields `selected`. The line ends with a newline and is valid until the next call.
    pub(super) fn line(&mut self, record: &AccessRecord<'_>, selected: &[LoggedField]) -> &[u8] {
        self.write(record.at, selected, |fields, field| match field {
            LoggedField::Builtin(field) => write_field(fields, record, *field),
            LoggedField::Header(header) => {
                if let Some(value) = record.headers.and_then(|captured| captured.get(header)) {
                    fields.text(&field.name(), value.as_bytes());
                }
            }
        })
    }

    /// Formats a TCP connection in the same way.
    pub(super) fn tcp_line(&mut self, record: &TcpRecord<'_>, selected: &[LoggedField]) -> &[u8] {
        self.write(record.at, selected, |fields, field| match field {
            LoggedField::Builtin(field) => tcp::write_field(fields, record, *field),
            LoggedField::Header(_) => {}
        })
    }

    fn write(
        &mut self,
        at: SystemTime,
        selected: &[LoggedField],
        write: impl Fn(&mut Fields<'_>, &LoggedField),
    ) -> &[u8] {
        self.line.clear();
        if self.format == LogFormat::Json {
            self.line.push(b'{');
        }
        let now = self.clock.rfc3339(at);
        let mut fields = Fields { line: &mut self.line, format: self.format };
        for field in selected {
            if *field == LoggedField::Builtin(Field::Ts) {
                fields.token("ts", now);
            } else {
                write(&mut fields, field);
            }
        }
        fields.close();
        &self.line
    }
}

fn write_field(fields: &mut Fields<'_>, record: &AccessRecord<'_>, field: Field) {
    let name = field.as_str();
    match field {
        Field::Direction => fields.token(name, record.direction.as_str().as_bytes()),
        Field::Method => fields.token(name, record.method.as_bytes()),
        Field::Host => fields.text(name, record.host),
        Field::Path => fields.text(name, shown_path(record.path).as_bytes()),
        Field::RequestLine => fields.optional_text(name, record.request_line),
        Field::Route => fields.text(name, record.route.as_bytes()),
        Field::Service => fields.text(name, record.service.as_bytes()),
        Field::Endpoint => fields.endpoint(name, record.endpoint),
        Field::Version => fields.version(name, record.tags),
        Field::Status => fields.number(name, Some(record.status.into())),
        Field::GrpcStatus => fields.number(name, record.grpc_status.map(|status| status.code().into())),
        Field::Flag => fields.token(name, record.flag.as_str().as_bytes()),
        Field::Code => fields.token(name, record.flag.short_code().as_bytes()),
        Field::Hop => fields.optional_text(name, record.failure.map_or("", |failure| failure.hop.as_str())),
        Field::Reason => fields.optional_text(name, record.failure.map_or("", |failure| failure.reason)),
        Field::BytesIn => fields.number(name, Some(record.bytes_in)),
        Field::BytesOut => fields.number(name, Some(record.bytes_out)),
        Field::DurationMs => fields.millis(name, Some(record.duration)),
        Field::TtfbMs => fields.millis(name, record.time_to_first_byte),
        Field::QueueMs => fields.millis(name, record.queued),
        Field::UpstreamMs => fields.millis(name, record.upstream),
        Field::OverheadUs => fields.number(name, record.overhead.map(micros)),
        Field::Attempts => fields.number(name, Some(record.attempts.into())),
        Field::Protocol => fields.token(name, protocol(record.protocol).as_bytes()),
        Field::RequestId => fields.text(name, record.request_id),
        Field::TraceId => {
            if let Some(trace_id) = record.trace_id {
                fields.token(name, &trace_id.hex());
            }
        }
        Field::Source => fields.optional_text(name, record.source),
        Field::Rule => fields.optional_text(name, record.rule),
        Field::Audit => fields.optional_text(name, if record.is_audited { "denied" } else { "" }),
        Field::Client => fields.address(name, record.client),
        Field::Ts | Field::Listener | Field::ServerName | Field::Result => {}
    }
}

fn protocol(version: Version) -> &'static str {
    match version {
        Version::HTTP_09 => "HTTP/0.9",
        Version::HTTP_10 => "HTTP/1.0",
        Version::HTTP_11 => "HTTP/1.1",
        Version::HTTP_2 => "HTTP/2",
        Version::HTTP_3 => "HTTP/3",
        _ => "unknown",
    }
}
