//! Sends one request to the admin API, on a connection of its own, and blocks until the response is there.

use std::{
    io::{self, ErrorKind},
    path::Path,
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, header, uri::Authority};

use super::{AdminAddress, AdminError, recipient::Recipient};
use outrigger_client::{
    ConnectError, Server,
    http1::{self, BodyLimit, HttpError, Limits},
};
use outrigger_identity::Alpn;
use outrigger_net::{DialError, Stream};
use outrigger_rt::clock;
use outrigger_types::{EndpointAddress, IDEMPOTENCY_KEY, Mono, operator::CHALLENGE_REQUEST};

/// One request to the admin API.
pub(super) struct AdminRequest<'a> {
    pub(super) method: &'a str,
    pub(super) path: &'a str,
    pub(super) body: String,
    /// Idempotency key: repeated requests with the same key are executed once.
    pub(super) idempotency_key: Option<&'a str>,
    /// The method and path of the request for which this one fetches the challenge.
    pub(super) next: Option<&'a str>,
}

/// The value of `Authorization`, and the file of its token.
pub(super) struct Authorization<'a> {
    pub(super) value: String,
    pub(super) file: &'a Path,
    /// Whether the user has named the file.
    pub(super) is_named: bool,
}

impl<'a> AdminRequest<'a> {
    /// A request without an idempotency key.
    pub(super) const fn new(method: &'a str, path: &'a str, body: String) -> Self {
        Self { method, path, body, idempotency_key: None, next: None }
    }

    /// Asks which credentials the sidecar takes.
    pub(super) fn probe(next: Option<&'a str>) -> Self {
        Self { next, ..Self::new("GET", "/livez", String::new()) }
    }
}

/// Returns the response, whatever its status. Not for async code.
pub(super) fn exchange(
    addr: &AdminAddress,
    request: &AdminRequest<'_>,
    token: Option<&Authorization<'_>>,
    deadline: Mono,
    max_bytes: u64,
) -> Result<Response<Bytes>, AdminError> {
    let unreachable = |error| AdminError::Unreachable(addr.to_string(), error);
    let message = build(addr, request, token.map(|token| &*token.value))
        .map_err(|error| AdminError::Invalid(error.to_string()))?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(unreachable)?;
    let sent = runtime.block_on(async {
        let stream = connect(addr, deadline.since(clock::now()))
            .await
            .map_err(|error| connect_failure(addr, error))?;
        if let Some(Authorization { file, is_named, .. }) = token {
            let recipient = tokio::time::timeout(deadline.since(clock::now()), Recipient::of(&stream)).await;
            let recipient = recipient.map_err(|_| unreachable(timeout_error()))?;
            let recipient =
                recipient.ok_or_else(|| unreachable(io::Error::other("it has closed the connection")))?;
            if let Some(objection) = recipient.objection(file, *is_named) {
                return Err(AdminError::TokenWithheld(addr.to_string(), objection));
            }
        }
        let body = BodyLimit::Whole(usize::try_from(max_bytes).unwrap_or(usize::MAX));
        Ok(http1::send_once(stream, message, Limits { timeout: deadline.since(clock::now()), body }).await)
    });
    // Does not wait for a lookup that hangs.
    runtime.shutdown_background();
    let cause = match sent {
        Ok(Ok(response)) => return Ok(response),
        Err(error) => return Err(error),
        Ok(Err(HttpError::Malformed(_))) => {
            return Err(AdminError::NoSidecar(addr.to_string(), "the response is not HTTP".to_owned()));
        }
        Ok(Err(HttpError::TimedOut(_))) => timeout_error(),
        Ok(Err(HttpError::TooLong(max))) => {
            io::Error::other(format!("the response is larger than {} MiB", max >> 20))
        }
        Ok(Err(error @ HttpError::Closed(_))) => io::Error::other(error),
    };
    // A sidecar that hangs executes the request when it continues, and one that crashes may have executed it.
    Err(if request.method == "GET" {
        unreachable(cause)
    } else {
        AdminError::Unanswered(addr.to_string(), cause)
    })
}

fn build(
    addr: &AdminAddress,
    request: &AdminRequest<'_>,
    authorization: Option<&str>,
) -> http::Result<Request<Bytes>> {
    let AdminRequest { method, path, body, idempotency_key, next } = request;
    let mut message = Request::builder().method(*method).uri(*path).header(header::HOST, addr.host());
    if *method != "GET" {
        // Browsers do not let a page of another site send this header.
        message = message.header("x-outrigger", "1").header(header::CONTENT_LENGTH, body.len());
        // The history names the person, not root.
        if let Some(user) = std::env::var("SUDO_USER")
            .ok()
            .and_then(|user| header::HeaderValue::try_from(user.into_bytes()).ok())
        {
            message = message.header("x-outrigger-user", user);
        }
    }
    if let Some(key) = idempotency_key {
        message = message.header(IDEMPOTENCY_KEY, *key);
    }
    if let Some(next) = next {
        message = message.header(CHALLENGE_REQUEST, *next);
    }
    if let Some(value) = authorization {
        message = message.header(header::AUTHORIZATION, value.as_bytes());
    }
    message.body(body.clone().into())
}

async fn connect(addr: &AdminAddress, limit: Duration) -> io::Result<Stream> {
    let connecting = async {
        match addr {
            AdminAddress::Unix(path) => {
                outrigger_net::dial(&EndpointAddress::Unix(path.clone()), limit).await.map_err(dial_failure)
            }
            AdminAddress::Http(authority) => {
                let authority: Authority = authority.parse().map_err(io::Error::other)?;
                let host = authority.host().trim_start_matches('[').trim_end_matches(']');
                let server = Server { host, port: authority.port_u16().unwrap_or_default(), tls: None };
                server.connect(Alpn::Http1, limit).await.map_err(|error| match error {
                    ConnectError::Dial(error) => dial_failure(error),
                    error => io::Error::other(error),
                })
            }
        }
    };
    if limit.is_zero() {
        return Err(timeout_error());
    }
    tokio::time::timeout(limit, connecting).await.unwrap_or_else(|_| Err(timeout_error()))
}

fn dial_failure(error: DialError) -> io::Error {
    match error {
        DialError::Refused(cause) => cause,
        DialError::TimedOut(_) => timeout_error(),
    }
}

fn connect_failure(addr: &AdminAddress, error: io::Error) -> AdminError {
    match (addr, error.kind()) {
        (AdminAddress::Unix(_), ErrorKind::PermissionDenied) => {
            AdminError::PermissionDenied(addr.to_string())
        }
        _ => AdminError::Unreachable(addr.to_string(), error),
    }
}

fn timeout_error() -> io::Error {
    io::Error::new(ErrorKind::TimedOut, "timeout")
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};

    use super::*;
    use crate::{admin::MAX_RESPONSE, exit};

    #[test]
    fn a_change_without_a_response_may_have_happened() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = AdminAddress::Http(listener.local_addr().unwrap().to_string());
        let exit_code = |method, timeout| {
            let request = AdminRequest::new(method, "/v1/kv", String::new());
            exchange(&addr, &request, None, clock::now().after(timeout), MAX_RESPONSE)
                .unwrap_err()
                .exit_code()
        };
        std::thread::scope(|scope| {
            scope.spawn(|| listener.accept().unwrap().0.read(&mut [0; 1024]).unwrap());
            assert_eq!(exit_code("PUT", Duration::from_secs(30)), exit::TIMED_OUT, "closed");
        });
        assert_eq!(exit_code("PUT", Duration::from_secs(1)), exit::TIMED_OUT, "hangs");
        assert_eq!(exit_code("GET", Duration::from_millis(50)), exit::UNREACHABLE, "changes nothing");
        assert_eq!(exit_code("PUT", Duration::ZERO), exit::UNREACHABLE, "not connected");
    }

    #[test]
    fn a_token_does_not_wait_for_a_server_that_has_closed_the_connection() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = AdminAddress::Http(listener.local_addr().unwrap().to_string());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(async {
            let stream = connect(&addr, Duration::from_secs(30)).await.unwrap();
            drop(listener.accept().unwrap());
            stream.tcp().unwrap().readable().await.unwrap();
            // Without sock_diag, nobody waits.
            let expected = (!outrigger_net::SockDiag::is_available()).then_some(Recipient::Unknown);
            assert_eq!(
                tokio::time::timeout(Duration::from_secs(30), Recipient::of(&stream)).await,
                Ok(expected)
            );
        });
    }

    #[test]
    fn a_server_of_another_protocol_is_no_sidecar() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = AdminAddress::Http(listener.local_addr().unwrap().to_string());
        let request = AdminRequest::new("GET", "/", String::new());
        std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut stream = listener.accept().unwrap().0;
                assert_ne!(stream.read(&mut [0; 1024]).unwrap(), 0);
                stream.write_all(b"SSH-2.0-x\r\n\r\n").unwrap();
            });
            let sent =
                exchange(&addr, &request, None, clock::now().after(Duration::from_secs(30)), MAX_RESPONSE);
            assert!(matches!(sent, Err(AdminError::NoSidecar(..))), "{sent:?}");
        });
    }
}
