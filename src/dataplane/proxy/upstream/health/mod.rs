//! Active health checks: runs one check of one endpoint, and schedules the next one. `policy::health` applies the
//! thresholds. Runs on the control runtime.

mod ejector;
mod grpc;
mod http;
mod other_port;
mod own_tls;
mod runner;
mod schedule;

pub use ejector::watch_outliers;
pub(crate) use grpc::PATH as GRPC_CHECK;
pub use grpc::ServingStatus;
pub use runner::run;
pub(crate) use runner::until_checked;
pub use schedule::Schedule;

use std::time::Duration;

use tokio::net::{TcpStream, UnixStream};

use super::sidecar_tunnel::{self, ForwardError};
use outrigger_identity::Alpn;
use outrigger_net::{
    DialError, Stream,
    tls::{self, TlsTarget},
};
use outrigger_snapshot::{HealthCheckKind, Protocol, StatusRange, UpstreamTls};
use outrigger_types::{EndpointAddress, short_duration, text_enum};

/// Why a check failed. The message includes all causes, since it is logged in one field.
#[derive(Debug, thiserror::Error)]
pub enum CheckFailure {
    /// Connecting failed.
    #[error("cannot connect: {0}")]
    Connect(std::io::Error),
    /// The check timed out.
    #[error("timed out {stage} after {}", short_duration(*.after))]
    TimedOut {
        /// Stage at which it timed out.
        stage: Stage,
        /// Timeout of the check.
        after: Duration,
    },
    /// The connection closed, or the response does not follow the protocol.
    #[error("invalid response: {0}")]
    InvalidResponse(Box<dyn std::error::Error + Send + Sync>),
    /// The configured request is invalid.
    #[error("the configured request is invalid: {0}")]
    Request(::http::Error),
    /// Unexpected HTTP status.
    #[error("status {status} is not in {}", ranges(.expected))]
    Status {
        /// Received status.
        status: u16,
        /// Expected statuses.
        expected: Vec<StatusRange>,
    },
    /// The TLS handshake failed.
    #[error("TLS handshake failed: {0}")]
    Tls(#[source] tls::TlsError),
    /// The files of `health_check.tls` cannot be used.
    #[error("cannot set up TLS: {0}")]
    TlsSettings(String),
    /// The sidecar of the endpoint has not connected the check.
    #[error("its sidecar says: {0}")]
    NotForwarded(&'static str),
    /// The service cannot have an identity, so its endpoints cannot be verified.
    #[error("the service cannot have an identity")]
    NoIdentity,
    /// The gRPC call failed, with this status and message.
    #[error("grpc status {0} ({name}){colon}{1}", name = grpc::status_name(*.0), colon = if .1.is_empty() { "" } else { ": " })]
    GrpcStatus(u32, String),
    /// The health service reports another status than serving.
    #[error("health status {0}")]
    NotServing(ServingStatus),
    /// The response to a gRPC check is not a health message.
    #[error("not a grpc health response: {0}")]
    InvalidGrpcResponse(String),
}

impl From<ForwardError> for CheckFailure {
    fn from(error: ForwardError) -> Self {
        match error {
            ForwardError::Dial(DialError::Refused(error)) => Self::Connect(error),
            ForwardError::Dial(DialError::TimedOut(after)) => {
                Self::TimedOut { stage: Stage::Connecting, after }
            }
            ForwardError::Tls(error) => Self::Tls(error),
            ForwardError::Refused(refusal) => Self::NotForwarded(refusal.reason()),
        }
    }
}

text_enum! {
    /// Stage of a check, for timeouts.
    pub enum Stage {
        /// Connecting.
        Connecting = "connecting",
        /// Sending the request and waiting for the response.
        Waiting = "waiting for the response",
    }
}

/// Checks one endpoint once, over a connection of its own, which closes when the check ends. Cancel-safe: dropping the
/// future ends the check.
///
/// `upstream_tls` has the TLS settings that the endpoint is verified with. `service_name` is the host of the request if
/// `kind` does not name one. The whole check, including connecting, takes at most `timeout`.
///
/// # Errors
///
/// The reason why the endpoint counts as failed.
pub async fn check_once(
    kind: &HealthCheckKind,
    protocol: Protocol,
    service_name: &str,
    address: &EndpointAddress,
    upstream_tls: &UpstreamTls,
    timeout: Duration,
) -> Result<(), CheckFailure> {
    // Pods have the probes of their cluster.
    if let UpstreamTls::Pods(_) = upstream_tls {
        return Ok(());
    }
    let mut stage = Stage::Connecting;
    let check = async {
        let stream = connect(address).await?;
        let target = match upstream_tls {
            UpstreamTls::None => None,
            UpstreamTls::Mesh(peer) => Some(TlsTarget::Peer(peer)),
            UpstreamTls::External(external) => Some(TlsTarget::External(external)),
            // `Onward` endpoints have no health checks.
            UpstreamTls::Onward(_) | UpstreamTls::Pods(_) | UpstreamTls::Unusable => {
                return Err(CheckFailure::NoIdentity);
            }
        };
        let alpn = match (kind, upstream_tls) {
            // That a sidecar accepts the connection says nothing about its application.
            (HealthCheckKind::Tcp, UpstreamTls::Mesh(_)) => Alpn::Check,
            _ => alpn_for(kind, protocol),
        };
        let mut stream = match target {
            None => stream,
            Some(target) => tls::connect(stream, target, alpn, timeout).await.map_err(CheckFailure::Tls)?,
        };
        sidecar_tunnel::confirmation(&mut stream, timeout).await?;
        stage = Stage::Waiting;
        send_check(kind, protocol, service_name, stream).await
    };
    let outcome = tokio::time::timeout(timeout, check).await;
    outcome.unwrap_or(Err(CheckFailure::TimedOut { stage, after: timeout }))
}

async fn connect(address: &EndpointAddress) -> Result<Stream, CheckFailure> {
    match address {
        EndpointAddress::Tcp(address) => {
            let stream = TcpStream::connect(address).await.map_err(CheckFailure::Connect)?;
            // Only avoids a delay between two small writes; if an error matters, the request fails too.
            let _ = stream.set_nodelay(true);
            Ok(Stream::Tcp(stream))
        }
        EndpointAddress::Unix(path) => {
            Ok(Stream::Unix(UnixStream::connect(path).await.map_err(CheckFailure::Connect)?))
        }
    }
}

/// Returns the protocol of a check.
fn alpn_for(kind: &HealthCheckKind, protocol: Protocol) -> Alpn {
    match (kind, protocol) {
        (HealthCheckKind::Grpc { .. }, _) | (HealthCheckKind::Http { .. }, Protocol::Http2) => Alpn::Http2,
        (HealthCheckKind::Http { .. }, Protocol::Auto | Protocol::Http1 | Protocol::Tcp) => Alpn::Http1,
        // The check sends no data, but a server may only accept clients that announce its protocol.
        (HealthCheckKind::Tcp, Protocol::Tcp) => Alpn::Bytes,
        (HealthCheckKind::Tcp, Protocol::Auto | Protocol::Http1) => Alpn::Http1,
        (HealthCheckKind::Tcp, Protocol::Http2) => Alpn::Http2,
    }
}

async fn send_check(
    kind: &HealthCheckKind,
    protocol: Protocol,
    service_name: &str,
    stream: Stream,
) -> Result<(), CheckFailure> {
    match kind {
        HealthCheckKind::Tcp => Ok(()),
        HealthCheckKind::Http { path, host, headers, expected } => {
            let request =
                http::CheckRequest { authority: host.as_deref().unwrap_or(service_name), path, headers };
            let status = match protocol {
                Protocol::Http2 => http::status_over_http2(&request, stream).await?,
                Protocol::Auto | Protocol::Http1 | Protocol::Tcp => {
                    http::status_over_http1(&request, stream).await?
                }
            };
            if expected.iter().any(|range| (range.first..=range.last).contains(&status)) {
                return Ok(());
            }
            Err(CheckFailure::Status { status, expected: expected.clone() })
        }
        HealthCheckKind::Grpc { service } => grpc::check(service, service_name, stream).await,
    }
}

fn ranges(expected: &[StatusRange]) -> String {
    let range = |range: &StatusRange| {
        if range.first == range.last {
            range.first.to_string()
        } else {
            format!("{}-{}", range.first, range.last)
        }
    };
    expected.iter().map(range).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
