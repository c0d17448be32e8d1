//! The connection of a probe to the application, and the ways in which a probe fails.

use std::{net::SocketAddr, time::Duration};

use http::StatusCode;

use outrigger_client::{grpc::CallError, http1::HttpError};
use outrigger_identity::external::ExternalTlsError;
use outrigger_net::{self as net, DialError, Stream, tls::TlsError};
use outrigger_types::{BYPASS_SOURCE_PORTS, error_chain, short_duration};

/// Why a probe failed. The message includes the cause, and is only for the log and the kubelet.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ProbeError {
    #[error("{}", error_chain(.0))]
    Dial(#[from] DialError),
    #[error(transparent)]
    TlsSettings(#[from] ExternalTlsError),
    #[error(
        "TLS handshake failed: {0}. The sidecar needs TLS 1.3, or TLS 1.2 with ECDHE and GCM or ChaCha20"
    )]
    Tls(#[from] TlsError),
    #[error("invalid path or header: {0}")]
    Request(#[from] http::Error),
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error("HTTP/2 failed: {0}")]
    Http2(#[from] h2::Error),
    #[error("HTTP status {0}")]
    Status(StatusCode),
    #[error("too many redirects")]
    Redirects,
    #[error("a redirect has an invalid `Location`")]
    Location,
    #[error(transparent)]
    Grpc(#[from] CallError),
    #[error("gRPC health status {0} instead of SERVING")]
    NotServing(i32),
    #[error("timed out after {}", short_duration(*.0))]
    TimedOut(Duration),
}

/// Connects to `address`, which is of this pod. From any other port, the inbound listener would accept the connection.
pub(crate) async fn open(address: SocketAddr, timeout: Duration) -> Result<Stream, ProbeError> {
    Ok(net::dial_from_ports(address, BYPASS_SOURCE_PORTS, timeout).await?)
}
