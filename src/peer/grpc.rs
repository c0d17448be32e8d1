//! A gRPC client on an open connection, for unary calls and streams of responses. Independent of the service: the
//! caller chooses server, time limits and retries. Source: PROTOCOL-HTTP2.md of grpc.io.

#[cfg(test)]
pub(crate) mod double;
mod retry_info;

use std::{
    marker::PhantomData,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use h2::{
    Ping, Reason, RecvStream, SendStream,
    client::{self, SendRequest},
};
use http::{HeaderMap, HeaderName, HeaderValue, Request, StatusCode};
use prost::Message;
use tokio::{
    task::JoinSet,
    time::{sleep, timeout},
};

use super::shown;
use crate::{net::Stream, rt::Spawner};

/// Length of the message prefix: a flag and the message length.
const PREFIX: usize = 5;
/// Flow-control windows of one call, and of all calls of a connection.
const STREAM_WINDOW: u32 = 256 * 1024;
const CONNECTION_WINDOW: u32 = 64 * 1024 * 1024;
/// Interval of keep-alive pings while calls are in progress, and time limit for the response. gRPC servers reject pings
/// more often than every five seconds, or without a call.
const ASKED_EVERY: Duration = Duration::from_secs(10);
const SILENT_AFTER: Duration = Duration::from_secs(3);

/// Reason why a call failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CallError {
    /// The server rejected the call.
    #[error("gRPC status {}: {}", .0.code, .0.message)]
    Refused(Status),
    /// The server did not receive the call, and will not.
    #[error("the call was not sent: {0}")]
    Unsent(String),
    /// The connection was closed; the server may have processed the call.
    #[error("connection lost: {0}")]
    Lost(String),
    /// The response exceeds the size limit.
    #[error("the response is longer than {0} bytes")]
    TooLong(usize),
    /// The response is not valid gRPC, or of another service.
    #[error("invalid response: {0}")]
    Malformed(String),
}

/// Final status of a call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Status code; 0 is success.
    pub code: u32,
    /// Description by the server. At most 200 characters, safe for logs.
    pub message: String,
    /// Wait before a retry, if the server gives one (`google.rpc.RetryInfo`).
    pub retry_after: Option<Duration>,
}

/// A connection for calls. Clones share it; it is closed when the last clone and the last call are dropped.
#[derive(Clone, Debug)]
pub struct Channel {
    sender: SendRequest<Bytes>,
    authority: Arc<str>,
    driven: Arc<ConnectionDriver>,
}

/// The task that drives a connection. Dropping it closes the connection.
#[derive(Debug)]
struct ConnectionDriver {
    calls: Arc<AtomicUsize>,
    _task: JoinSet<()>,
}

/// Marks a call in progress and keeps its connection open.
#[derive(Debug)]
struct CallGuard(Arc<ConnectionDriver>);

impl CallGuard {
    fn new(driven: &Arc<ConnectionDriver>) -> Self {
        driven.calls.fetch_add(1, Relaxed);
        Self(Arc::clone(driven))
    }
}

impl Drop for CallGuard {
    fn drop(&mut self) {
        self.0.calls.fetch_sub(1, Relaxed);
    }
}

impl Channel {
    /// Starts HTTP/2 on `stream`, driven by the runtime of the calling task. `authority` is the host in requests. Has
    /// no time limit of its own. Cancel-safe: dropping the future closes the connection.
    ///
    /// # Errors
    /// [`CallError::Unsent`] if the connection was closed.
    pub async fn over(stream: Stream, authority: &str) -> Result<Self, CallError> {
        let (sender, connection) = client::Builder::new()
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .enable_push(false)
            .handshake(stream)
            .await
            .map_err(|error| CallError::Unsent(error.to_string()))?;
        let calls = Arc::<AtomicUsize>::default();
        let mut task = JoinSet::new();
        Spawner::here().spawn(&mut task, drive(connection, Arc::clone(&calls)));
        Ok(Self {
            sender,
            authority: authority.into(),
            driven: Arc::new(ConnectionDriver { calls, _task: task }),
        })
    }

    /// Whether both use the same connection.
    pub fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.driven, &other.driven)
    }

    /// Makes a unary call to `path`, with a response of at most `most` bytes. Cancel-safe: dropping the future cancels
    /// the call.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call<A: Message + Default>(
        &self,
        path: &str,
        fields: &[(HeaderName, HeaderValue)],
        message: Bytes,
        most: usize,
    ) -> Result<A, CallError> {
        let mut answers = self.stream(path, fields, message, (most, End::AfterTheFirst)).await?;
        let answer = answers.next().await?;
        let answer = answer.ok_or_else(|| CallError::Malformed("no message".to_owned()))?;
        // Only the status at the end confirms success.
        answers.next().await?;
        Ok(answer)
    }

    /// Calls `path`, which returns a stream of responses of at most `most` bytes each. Cancel-safe as
    /// [`Channel::call`].
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn stream<A: Message + Default>(
        &self,
        path: &str,
        fields: &[(HeaderName, HeaderValue)],
        message: Bytes,
        (most, end): (usize, End),
    ) -> Result<Answers<A>, CallError> {
        let mut request = Request::post(format!("http://{}{path}", self.authority))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
        for (name, value) in fields {
            request = request.header(name, value);
        }
        let request = request.body(()).map_err(|error| CallError::Unsent(error.to_string()))?;
        let unsent = |error: h2::Error| CallError::Unsent(error.to_string());
        let in_call = CallGuard::new(&self.driven);
        let mut sender = self.sender.clone().ready().await.map_err(unsent)?;
        let (response, mut ours) = sender.send_request(request, false).map_err(unsent)?;
        // If the connection was closed meanwhile, the response has the error.
        let _ = ours.send_data(message, end == End::AfterTheFirst);
        let response = response.await.map_err(|error| lost(&error))?;
        if response.status() != StatusCode::OK {
            return Err(CallError::Malformed(format!("HTTP status {}", response.status())));
        }
        let ended = Status::of(response.headers());
        if let Some(status) = ended.clone().filter(|status| status.code != 0) {
            return Err(CallError::Refused(status));
        }
        let body = response.into_body();
        let arrived = BytesMut::new();
        Ok(Answers { body, arrived, most, ours, in_call, of: PhantomData })
    }
}

/// When the client's side of a call ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// After the only message.
    AfterTheFirst,
    /// With the call: more messages could follow.
    WithTheCall,
}

/// The responses of one call. Dropping them cancels the call.
#[derive(Debug)]
pub struct Answers<A> {
    body: RecvStream,
    arrived: BytesMut,
    most: usize,
    #[expect(dead_code, reason = "dropping it would end the client's side of the call")]
    ours: SendStream<Bytes>,
    #[expect(dead_code, reason = "keeps the connection open")]
    in_call: CallGuard,
    of: PhantomData<fn() -> A>,
}

impl<A: Message + Default> Answers<A> {
    /// Waits for the next response; `None` after the last, if the call succeeded. Cancel-safe.
    ///
    /// # Errors
    /// See [`CallError`]; no more responses will follow.
    pub async fn next(&mut self) -> Result<Option<A>, CallError> {
        loop {
            if let Some(message) = first(&mut self.arrived, self.most)? {
                let read = A::decode(message).map_err(|error| CallError::Malformed(error.to_string()))?;
                return Ok(Some(read));
            }
            let Some(data) = self.body.data().await else { break };
            let data = data.map_err(|error| lost(&error))?;
            // The window is released at once: the size limit of a message bounds the buffer.
            let _ = self.body.flow_control().release_capacity(data.len());
            self.arrived.extend_from_slice(&data);
        }
        let trailers = self.body.trailers().await.map_err(|error| lost(&error))?;
        match trailers.as_ref().and_then(Status::of) {
            Some(status) if status.code != 0 => Err(CallError::Refused(status)),
            Some(_) => Ok(None),
            None => Err(CallError::Lost("no status at the end of the response".to_owned())),
        }
    }
}

impl Status {
    /// Parses the status from headers or trailers, if they have one.
    fn of(fields: &HeaderMap) -> Option<Self> {
        let code = fields.get("grpc-status")?.to_str().ok().and_then(|code| code.parse().ok());
        let message = fields.get("grpc-message").map(|text| plain(text.as_bytes())).unwrap_or_default();
        let retry_after =
            fields.get(retry_info::FIELD).and_then(|details| retry_info::read(details.as_bytes()));
        // 2 is UNKNOWN.
        Some(Self { code: code.unwrap_or(2), message, retry_after })
    }
}

/// Decodes an external text with percent-encoding and makes it safe for logs.
fn plain(text: &[u8]) -> String {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let [first, more @ ..] = rest {
        let digits = more.get(..2).filter(|_| *first == b'%').and_then(|two| std::str::from_utf8(two).ok());
        match digits.and_then(|two| u8::from_str_radix(two, 16).ok()) {
            Some(byte) => {
                bytes.push(byte);
                rest = &more[2..];
            }
            None => {
                bytes.push(*first);
                rest = more;
            }
        }
    }
    shown(&String::from_utf8_lossy(&bytes))
}

/// Encodes `message` with its prefix.
pub fn framed(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut framed = BytesMut::with_capacity(PREFIX + length);
    framed.put_u8(0);
    // Longer messages do not occur; the server would reject one.
    framed.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    // The buffer has enough room.
    let _ = message.encode(&mut framed);
    framed.freeze()
}

/// Takes the first message from the received data, if it is complete.
fn first(arrived: &mut BytesMut, most: usize) -> Result<Option<Bytes>, CallError> {
    let Some(&[flag, a, b, c, d]) = arrived.first_chunk::<PREFIX>() else { return Ok(None) };
    let length = u32::from_be_bytes([a, b, c, d]) as usize;
    if flag != 0 {
        return Err(CallError::Malformed("a message is compressed".to_owned()));
    }
    if length > most {
        return Err(CallError::TooLong(most));
    }
    if arrived.len() < PREFIX + length {
        return Ok(None);
    }
    arrived.advance(PREFIX);
    Ok(Some(arrived.split_to(length).freeze()))
}

/// Whether the server reports that it has not processed a call: its stream came after the last accepted one, or the
/// limit of streams was reached.
pub(super) fn is_refused(error: &h2::Error) -> bool {
    error.is_remote() && (error.is_go_away() || error.reason() == Some(Reason::REFUSED_STREAM))
}

/// Classifies an error that occurred after sending.
fn lost(error: &h2::Error) -> CallError {
    if is_refused(error) { CallError::Unsent(error.to_string()) } else { CallError::Lost(error.to_string()) }
}

/// Drives the connection until it ends, or until the server stops responding to pings during a call.
async fn drive(mut connection: client::Connection<Stream, Bytes>, calls: Arc<AtomicUsize>) {
    let pings = connection.ping_pong();
    let silence = async {
        let Some(mut pings) = pings else { return std::future::pending().await };
        loop {
            sleep(ASKED_EVERY).await;
            let is_asked = calls.load(Relaxed) > 0;
            if is_asked && !matches!(timeout(SILENT_AFTER, pings.ping(Ping::opaque())).await, Ok(Ok(_))) {
                return;
            }
        }
    };
    tokio::select! {
        // The calls report the error.
        _ = connection => {}
        () = silence => {}
    }
}

#[cfg(test)]
mod tests {
    use super::{
        double::{GrpcTestServer, ScriptedReply},
        *,
    };
    use crate::{net, types::EndpointAddress};

    async fn channel(to: &GrpcTestServer) -> Channel {
        let address = EndpointAddress::Tcp(to.address);
        Channel::over(net::dial(&address, Duration::from_secs(9)).await.unwrap(), "tests").await.unwrap()
    }

    #[tokio::test]
    async fn an_answer_counts_only_with_the_status_that_all_went_well() {
        let server = GrpcTestServer::start(|path, asked| {
            assert_eq!(&asked[..], [8, 7]);
            match path {
                "/good" => ScriptedReply::All(vec![framed(&9_u64)], 0),
                "/bad" => ScriptedReply::All(vec![framed(&9_u64)], 14),
                _ => ScriptedReply::All(Vec::new(), 0),
            }
        })
        .await;
        let channel = channel(&server).await;
        let call = async |path| channel.call::<u64>(path, &[], framed(&7_u64), 100).await;
        assert_eq!(call("/good").await.unwrap(), 9);
        let refused = call("/bad").await;
        assert!(matches!(&refused, Err(CallError::Refused(status)) if status.code == 14), "{refused:?}");
        assert!(matches!(call("/empty").await, Err(CallError::Malformed(_))));
    }

    #[tokio::test]
    async fn a_call_on_a_connection_that_has_ended_was_not_sent() {
        let server = GrpcTestServer::start(|_, _| ScriptedReply::Begun(vec![framed(&9_u64)])).await;
        let channel = channel(&server).await;
        let mut answers: Answers<u64> =
            channel.stream("/", &[], framed(&7_u64), (100, End::WithTheCall)).await.unwrap();
        assert_eq!(answers.next().await.unwrap(), Some(9));
        drop(server);
        assert!(matches!(answers.next().await, Err(CallError::Lost(_))));
        let late = channel.call::<u64>("/", &[], framed(&7_u64), 100).await;
        assert!(matches!(late, Err(CallError::Unsent(_))), "{late:?}");
    }

    #[test]
    fn a_message_is_taken_when_it_is_complete_and_not_too_long() {
        let mut arrived = BytesMut::from(&[0, 0, 0, 0, 2, 7][..]);
        assert!(matches!(first(&mut arrived, 9), Ok(None)));
        arrived.extend_from_slice(&[8, 0, 0]);
        assert_eq!(first(&mut arrived, 9).unwrap().as_deref(), Some(&[7, 8][..]));
        assert_eq!(&arrived[..], [0, 0]);
        let mut long = BytesMut::from(&[0, 0, 0, 0, 10][..]);
        assert!(matches!(first(&mut long, 9), Err(CallError::TooLong(9))));
        let mut compressed = BytesMut::from(&[1, 0, 0, 0, 1, 0][..]);
        assert!(matches!(first(&mut compressed, 9), Err(CallError::Malformed(_))));
    }

    #[test]
    fn a_text_is_read_with_its_escapes_and_harmless() {
        assert_eq!(plain(b"50%25 of caf%C3%A9, 100% %zz"), "50% of café, 100% %zz");
        assert!(!plain(b"a%1B[2J%0Ab").contains(['\u{1b}', '\n']));
        assert_eq!(plain(&[b'x'; 1000]).len(), crate::peer::LONGEST_SHOWN);
    }
}
