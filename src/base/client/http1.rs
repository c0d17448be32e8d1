//! An HTTP/1.1 client on an open connection, for requests and responses that fit into memory. Follows no redirect and
//! repeats nothing.

use std::{error::Error as _, pin::Pin, time::Duration};

use bytes::{Bytes, BytesMut};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;

use crate::minor_version::KnownVersion;
use outrigger_net::Stream;
use outrigger_types::{error_chain, short_duration};

/// A connection for one request after the other. It has no task: it only works during [`Connection::send`], and dropping
/// it closes it.
#[derive(Debug)]
pub struct Connection {
    sender: http1::SendRequest<Full<Bytes>>,
    /// `None` after it has ended.
    driver: Option<Pin<Box<Driver>>>,
}

type Driver = http1::Connection<TokioIo<KnownVersion>, Full<Bytes>>;

/// Limits of one request.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Time from the request to the last byte of the response that is read.
    pub timeout: Duration,
    /// How much of the body is read.
    pub body: BodyLimit,
}

/// How much of a response body is read.
#[derive(Clone, Copy, Debug)]
pub enum BodyLimit {
    /// All of it; more than this many bytes are an error.
    Whole(usize),
    /// As much as arrives, up to this many bytes: for responses whose status is the result. Zero does not wait for it.
    Start(usize),
}

/// There is no complete response. The server may have processed the request, and the connection cannot be used again.
/// The message includes the cause.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The connection ended or failed.
    #[error("{}", error_chain(.0))]
    Closed(hyper::Error),
    /// The response is not HTTP/1.
    #[error("the response is not HTTP: {0}")]
    Malformed(hyper::Error),
    /// The body exceeds this limit.
    #[error("the response is longer than {0} bytes")]
    TooLong(usize),
    /// The time limit has passed.
    #[error("timed out after {}", short_duration(*.0))]
    TimedOut(Duration),
}

impl HttpError {
    /// The error of the socket or of TLS, if that was the cause.
    pub fn io_error(&self) -> Option<&std::io::Error> {
        let Self::Closed(error) = self else { return None };
        // If it comes before the request is written, hyper wraps it once more, as the reason for a cancellation.
        std::iter::successors(error.source(), |&cause| cause.source()).find_map(|cause| cause.downcast_ref())
    }
}

impl From<hyper::Error> for HttpError {
    fn from(error: hyper::Error) -> Self {
        if error.is_parse() { Self::Malformed(error) } else { Self::Closed(error) }
    }
}

impl Connection {
    /// Starts HTTP/1.1 on `stream`. Sends nothing.
    ///
    /// # Errors
    /// None that is known.
    pub async fn open(stream: Stream) -> Result<Self, HttpError> {
        Self::open_with(stream, http1::Builder::new().max_buf_size(MAX_HEAD)).await
    }

    /// Like [`Connection::open`], for a caller that wants little more than the status: skips fields that are not valid,
    /// and takes a much longer head.
    ///
    /// # Errors
    /// None that is known.
    pub async fn open_lenient(stream: Stream) -> Result<Self, HttpError> {
        let mut builder = http1::Builder::new();
        builder.max_buf_size(4 * MAX_HEAD).max_headers(1000).ignore_invalid_headers_in_responses(true);
        Self::open_with(stream, &mut builder).await
    }

    async fn open_with(stream: Stream, builder: &mut http1::Builder) -> Result<Self, HttpError> {
        // As tolerant as the proxy is of the responses of applications.
        let (sender, driver) = builder
            .allow_spaces_after_header_name_in_responses(true)
            .allow_obsolete_multiline_headers_in_responses(true)
            .handshake(TokioIo::new(KnownVersion::new(stream)))
            .await?;
        Ok(Self { sender, driver: Some(Box::pin(driver)) })
    }

    /// Whether it may take another request. That a server has closed it since the last one is only noticed by the next.
    pub fn is_open(&self) -> bool {
        self.driver.is_some()
    }

    /// Sends `request`, which needs a `Host`, and returns the response, whatever its status. After the future was
    /// dropped, the connection cannot be used again.
    ///
    /// # Errors
    /// See [`HttpError`].
    pub async fn send(
        &mut self,
        request: Request<Bytes>,
        limits: Limits,
    ) -> Result<Response<Bytes>, HttpError> {
        let Self { sender, driver } = self;
        let mut running = driver.take();
        let exchange = async {
            sender.ready().await?;
            let (head, body) = sender.send_request(request.map(Full::new)).await?.into_parts();
            let (body, is_whole) = read_body(body, limits.body).await?;
            Ok((Response::from_parts(head, body), is_whole))
        };
        let result = tokio::time::timeout(limits.timeout, drive(&mut running, exchange)).await;
        let (response, is_whole) = result.map_err(|_| HttpError::TimedOut(limits.timeout))??;
        *driver = running.filter(|_| is_whole);
        Ok(response)
    }
}

/// Sends one request on `stream`, and closes it.
///
/// # Errors
/// See [`HttpError`].
pub async fn send_once(
    stream: Stream,
    mut request: Request<Bytes>,
    limits: Limits,
) -> Result<Response<Bytes>, HttpError> {
    request.headers_mut().insert(http::header::CONNECTION, http::HeaderValue::from_static("close"));
    Connection::open(stream).await?.send(request, limits).await
}

/// Runs the connection during `exchange`, and removes it if it ends.
async fn drive<T>(
    driver: &mut Option<Pin<Box<Driver>>>,
    exchange: impl Future<Output = Result<T, HttpError>>,
) -> Result<T, HttpError> {
    let mut exchange = std::pin::pin!(exchange);
    let Some(running) = driver else { return exchange.await };
    let ended = tokio::select! {
        // The connection first, so that its end after `Connection: close` is known with the response.
        biased;
        ended = running => ended,
        result = &mut exchange => return result,
    };
    *driver = None;
    // The response may be complete all the same. If not, the error of the connection says more.
    exchange.await.map_err(|error| ended.err().map_or(error, HttpError::from))
}

/// Returns the body, and whether it was read to its end.
async fn read_body(mut body: Incoming, limit: BodyLimit) -> Result<(Bytes, bool), HttpError> {
    let mut read = BytesMut::new();
    loop {
        match limit {
            BodyLimit::Whole(max) if read.len() > max => return Err(HttpError::TooLong(max)),
            BodyLimit::Start(max) if read.len() >= max => return Ok((read.split_to(max).freeze(), false)),
            BodyLimit::Whole(_) | BodyLimit::Start(_) => {}
        }
        match (body.frame().await, limit) {
            (None, _) => return Ok((read.freeze(), true)),
            (Some(Ok(frame)), _) => read.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
            (Some(Err(_)), BodyLimit::Start(_)) => return Ok((read.freeze(), false)),
            (Some(Err(error)), BodyLimit::Whole(_)) => return Err(error.into()),
        }
    }
}

/// Maximum size of a response head.
const MAX_HEAD: usize = 64 * 1024;

#[cfg(test)]
mod tests {
    use outrigger_testkit::LIMIT;
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::UnixStream,
    };

    use super::*;

    #[tokio::test]
    async fn an_error_of_the_socket_is_found_also_if_it_overtakes_the_request() {
        let (mut client, server) = UnixStream::pair().unwrap();
        // A peer that closes with unread data resets the connection.
        client.write_all(b"unread").await.unwrap();
        drop(server);
        client.readable().await.unwrap();
        let Connection { mut sender, mut driver } = Connection::open(Stream::Unix(client)).await.unwrap();
        let response = sender.send_request(Request::new(Full::default()));
        let error = drive(&mut driver, async { Ok(response.await?) }).await.unwrap_err();
        assert_eq!(error.io_error().map(std::io::Error::kind), Some(std::io::ErrorKind::ConnectionReset));
    }

    /// A connection to a server that gives these responses, and then closes it.
    async fn serving(responses: &'static [&'static str]) -> Connection {
        let (client, mut server) = UnixStream::pair().unwrap();
        tokio::spawn(async move {
            for response in responses {
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    assert_ne!(server.read_buf(&mut request).await.unwrap(), 0);
                }
                server.write_all(response.as_bytes()).await.unwrap();
            }
        });
        Connection::open(Stream::Unix(client)).await.unwrap()
    }

    async fn get(connection: &mut Connection, body: BodyLimit) -> Result<Bytes, HttpError> {
        let sent = connection.send(Request::new(Bytes::new()), Limits { timeout: LIMIT, body }).await;
        sent.map(Response::into_body)
    }

    const WHOLE: BodyLimit = BodyLimit::Whole(5);
    const HELLO: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhello";
    const CUT: &str = "HTTP/1.1 200 OK\r\ncontent-length: 5\r\n\r\nhel";

    #[tokio::test]
    async fn a_connection_is_kept_until_the_server_says_close() {
        let chunked = &[
            HELLO,
            "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n",
            "HTTP/1.1 200 OK\r\ncontent-length: 5\r\nconnection: close\r\n\r\nhello",
        ];
        let mut connection = serving(chunked).await;
        for stays_open in [true, true, false] {
            assert_eq!(get(&mut connection, WHOLE).await.unwrap(), "hello");
            assert_eq!(connection.is_open(), stays_open);
        }
        assert!(matches!(get(&mut connection, WHOLE).await, Err(HttpError::Closed(_))));
    }

    #[tokio::test]
    async fn a_later_minor_version_and_old_forms_of_fields_are_accepted() {
        const LATER: &str = "HTTP/1.2 200 OK\r\na : b\r\n c\r\ncontent-length: 5\r\n\r\nhello";
        let mut connection = serving(&[LATER, LATER, "HTTP/2.2 200 OK\r\n\r\n"]).await;
        for _ in 0..2 {
            assert_eq!(get(&mut connection, WHOLE).await.unwrap(), "hello");
        }
        assert!(matches!(get(&mut connection, WHOLE).await, Err(HttpError::Malformed(_))));
    }

    #[tokio::test]
    async fn a_response_that_is_cut_too_long_or_no_http_is_an_error() {
        assert!(matches!(get(&mut serving(&[CUT]).await, WHOLE).await, Err(HttpError::Closed(_))));
        let long = get(&mut serving(&[HELLO]).await, BodyLimit::Whole(4)).await;
        assert!(matches!(long, Err(HttpError::TooLong(4))));
        let other = get(&mut serving(&["SSH-2.0-x\r\n\r\n"]).await, WHOLE).await;
        assert!(matches!(other, Err(HttpError::Malformed(_))));
    }

    #[tokio::test]
    async fn the_start_of_a_body_is_enough_if_the_caller_says_so() {
        for (mut connection, max, expected) in
            [(serving(&[HELLO]).await, 2, "he"), (serving(&[CUT]).await, 9, "hel")]
        {
            assert_eq!(get(&mut connection, BodyLimit::Start(max)).await.unwrap(), expected);
            assert!(!connection.is_open());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_server_is_left_at_the_deadline() {
        let (client, _server) = UnixStream::pair().unwrap();
        let mut connection = Connection::open(Stream::Unix(client)).await.unwrap();
        assert!(matches!(get(&mut connection, WHOLE).await, Err(HttpError::TimedOut(LIMIT))));
        assert!(!connection.is_open());
    }
}
