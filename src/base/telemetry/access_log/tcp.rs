//! The data of one TCP connection in the access log.

use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};

use super::{field::Field, fields::Fields};
use outrigger_types::{Direction, EndpointAddress, Tags};

/// One finished TCP connection.
#[derive(Clone, Copy, Debug)]
pub struct TcpRecord<'a> {
    /// End time.
    pub at: SystemTime,
    /// Direction: inbound or outbound.
    pub direction: Direction,
    /// Name of the listener.
    pub listener: &'a str,
    /// Server name (SNI) from the client; empty if it was not read or not sent.
    pub server_name: &'a str,
    /// Name of the service; empty if none was selected.
    pub service: &'a str,
    /// Endpoint of the last attempt.
    pub endpoint: Option<&'a EndpointAddress>,
    /// The tags of that endpoint.
    pub tags: Option<&'a Tags>,
    /// How the connection ended: one of a fixed set of words.
    pub result: &'static str,
    /// Why connecting to an endpoint failed; empty if it succeeded or was not tried.
    pub reason: &'static str,
    /// Whether the connection failed from the client's point of view.
    pub failed: bool,
    /// Bytes from the client.
    pub bytes_in: u64,
    /// Bytes to the client.
    pub bytes_out: u64,
    /// Time from accept to close.
    pub duration: Duration,
    /// Number of connection attempts.
    pub attempts: u32,
    /// Verified service or identity of the caller; empty if there is none.
    pub source: &'a str,
    /// Address of the client.
    pub client: IpAddr,
    /// What has denied the connection, also in audit mode; may be empty.
    pub rule: &'a str,
    /// Whether it went on only because of audit mode.
    pub is_audited: bool,
}

pub(super) fn write_field(fields: &mut Fields<'_>, record: &TcpRecord<'_>, field: Field) {
    let name = field.as_str();
    match field {
        Field::Direction => fields.token(name, record.direction.as_str().as_bytes()),
        Field::Listener => fields.text(name, record.listener.as_bytes()),
        Field::ServerName => fields.text(name, record.server_name.as_bytes()),
        Field::Service => fields.text(name, record.service.as_bytes()),
        Field::Endpoint => fields.endpoint(name, record.endpoint),
        Field::Version => fields.version(name, record.tags),
        Field::Result => fields.token(name, record.result.as_bytes()),
        Field::Reason => fields.optional_text(name, record.reason),
        Field::BytesIn => fields.number(name, Some(record.bytes_in)),
        Field::BytesOut => fields.number(name, Some(record.bytes_out)),
        Field::DurationMs => fields.millis(name, Some(record.duration)),
        Field::Attempts => fields.number(name, Some(record.attempts.into())),
        Field::Protocol => fields.token(name, b"tcp"),
        Field::Source => fields.optional_text(name, record.source),
        Field::Client => fields.address(name, Some(record.client)),
        Field::Rule => fields.optional_text(name, record.rule),
        Field::Audit => fields.optional_text(name, if record.is_audited { "denied" } else { "" }),
        Field::Ts
        | Field::Method
        | Field::Host
        | Field::Path
        | Field::RequestLine
        | Field::Route
        | Field::Status
        | Field::GrpcStatus
        | Field::Flag
        | Field::Code
        | Field::Hop
        | Field::TtfbMs
        | Field::QueueMs
        | Field::UpstreamMs
        | Field::OverheadUs
        | Field::RequestId
        | Field::TraceId => {}
    }
}
