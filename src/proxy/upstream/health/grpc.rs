//! `grpc.health.v1.Health/Check`: its two messages, and the meaning of the response.

use std::fmt;

use bytes::Bytes;
use http::{HeaderValue, header};
use prost::Message;

use super::{
    CheckFailure,
    http::{CheckRequest, CheckResponse, post_over_http2},
};
use outrigger_net::Stream;
use outrigger_policy::classify::GRPC_STATUS;

pub(crate) const PATH: &str = "/grpc.health.v1.Health/Check";

/// Length of the prefix of each message: a compression flag and four bytes of length.
const PREFIX_LEN: usize = 5;

/// `HealthCheckRequest`.
#[derive(Clone, PartialEq, Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

/// `HealthCheckResponse`.
#[derive(Clone, PartialEq, Message)]
struct HealthCheckResponse {
    /// A [`ServingStatus`], which may be one of a later version.
    #[prost(uint64, tag = "1")]
    status: u64,
}

/// Health status of a service. Unknown numbers are kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServingStatus {
    /// Unknown (0, or missing).
    Unknown,
    /// Serving (1).
    Serving,
    /// Not serving (2).
    NotServing,
    /// Unknown service name (3).
    ServiceUnknown,
    /// A status of a later version.
    Other(u64),
}

impl fmt::Display for ServingStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unknown => f.write_str("UNKNOWN"),
            Self::Serving => f.write_str("SERVING"),
            Self::NotServing => f.write_str("NOT_SERVING"),
            Self::ServiceUnknown => f.write_str("SERVICE_UNKNOWN"),
            Self::Other(number) => write!(f, "{number}"),
        }
    }
}

/// Checks `service`; succeeds only if the response is SERVING.
pub(super) async fn check(service: &str, authority: &str, stream: Stream) -> Result<(), CheckFailure> {
    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("application/grpc")),
        (header::TE, HeaderValue::from_static("trailers")),
    ];
    let request = CheckRequest { authority, path: PATH, headers: &headers };
    let response = post_over_http2(&request, request_message(service), stream).await?;
    match serving_status(&response)? {
        ServingStatus::Serving => Ok(()),
        other => Err(CheckFailure::NotServing(other)),
    }
}

/// Returns the name of a gRPC status code.
pub(super) fn status_name(code: u32) -> &'static str {
    outrigger_types::GrpcStatus::NAMES.get(code as usize).copied().unwrap_or("unknown code")
}

fn serving_status(response: &CheckResponse) -> Result<ServingStatus, CheckFailure> {
    if response.head.status() != http::StatusCode::OK {
        let only_ok = vec![outrigger_snapshot::StatusRange { first: 200, last: 200 }];
        return Err(CheckFailure::Status { status: response.head.status().as_u16(), expected: only_ok });
    }
    let content_type = response.head.headers().get(header::CONTENT_TYPE);
    if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
        return Err(CheckFailure::InvalidGrpcResponse("content type is not application/grpc"));
    }
    // A response without a message has its status in the head.
    let trailers = response.trailers.as_ref().unwrap_or(response.head.headers());
    match trailers.get(GRPC_STATUS).and_then(|code| code.to_str().ok()?.parse().ok()) {
        Some(0) => {}
        Some(code) => return Err(CheckFailure::GrpcStatus(code)),
        None => return Err(CheckFailure::InvalidGrpcResponse("no grpc-status")),
    }
    decode_status(message(&response.body)?)
        .ok_or(CheckFailure::InvalidGrpcResponse("message is not valid protobuf"))
}

/// Encodes a request with its prefix.
fn request_message(service: &str) -> Bytes {
    let message = HealthCheckRequest { service: service.to_owned() }.encode_to_vec();
    // The configuration limits the length of a service name far below this.
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    [&[0], &length.to_be_bytes()[..], &message].concat().into()
}

/// Returns the single message of a body.
fn message(body: &[u8]) -> Result<&[u8], CheckFailure> {
    let Some((&[compressed, a, b, c, d], message)) = body.split_first_chunk::<PREFIX_LEN>() else {
        return Err(CheckFailure::InvalidGrpcResponse("no message"));
    };
    if compressed != 0 {
        return Err(CheckFailure::InvalidGrpcResponse("message is compressed, which was not offered"));
    }
    if u32::from_be_bytes([a, b, c, d]) as usize != message.len() {
        return Err(CheckFailure::InvalidGrpcResponse("message length does not match its prefix"));
    }
    Ok(message)
}

/// Decodes a response; `None` if it is not protobuf.
fn decode_status(message: &[u8]) -> Option<ServingStatus> {
    Some(match HealthCheckResponse::decode(message).ok()?.status {
        0 => ServingStatus::Unknown,
        1 => ServingStatus::Serving,
        2 => ServingStatus::NotServing,
        3 => ServingStatus::ServiceUnknown,
        other => ServingStatus::Other(other),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_encodes_the_service_name_after_the_length_prefix() {
        assert_eq!(&*request_message(""), [0, 0, 0, 0, 0]);
        assert_eq!(&*request_message("ab"), [0, 0, 0, 0, 4, 0x0a, 2, b'a', b'b']);
        let long = request_message(&"x".repeat(300));
        assert_eq!(long[..8], [0, 0, 0, 1, 0x2f, 0x0a, 0xac, 0x02]);
        assert_eq!(long.len(), 5 + 3 + 300);
    }

    #[test]
    fn the_status_is_decoded_regardless_of_surrounding_fields() {
        let cases: [(&[u8], Option<ServingStatus>); 11] = [
            (&[], Some(ServingStatus::Unknown)),
            (&[0x08, 1], Some(ServingStatus::Serving)),
            (&[0x08, 2], Some(ServingStatus::NotServing)),
            (&[0x08, 3], Some(ServingStatus::ServiceUnknown)),
            (&[0x08, 0x80, 0x01], Some(ServingStatus::Other(128))),
            (&[0x08, 1, 0x08, 2], Some(ServingStatus::NotServing)),
            (&[0x12, 2, b'h', b'i', 0x08, 1, 0x18, 9], Some(ServingStatus::Serving)),
            (&[0x11, 0, 0, 0, 0, 0, 0, 0, 0, 0x15, 0, 0, 0, 0, 0x08, 1], Some(ServingStatus::Serving)),
            (&[0x08], None),
            (&[0x12, 200, 1, b'x'], None),
            (&[0x0b], None),
        ];
        for (message, expected) in cases {
            assert_eq!(decode_status(message), expected, "{message:?}");
        }
        assert_eq!(decode_status(&[0xff; 11]), None);
    }

    #[test]
    fn a_body_is_exactly_one_plain_message() {
        assert_eq!(message(&[0, 0, 0, 0, 2, 8, 1]).unwrap(), [8, 1]);
        for body in [&[][..], &[0, 0, 0, 0], &[1, 0, 0, 0, 0], &[0, 0, 0, 0, 2, 8], &[0, 0, 0, 0, 0, 8]] {
            assert!(matches!(message(body), Err(CheckFailure::InvalidGrpcResponse(_))), "{body:?}");
        }
    }
}
