//! Response bodies: when they end, the endpoint's connection is released and the record of the request is completed.
//! After an upstream failure the response is aborted.

use std::{
    cell::Cell,
    collections::VecDeque,
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use http_body::{Body, Frame, SizeHint};

use super::{record::RequestRecord, tunnel::TunnelPlan};
use crate::{
    policy::classify::{GRPC_STATUS, Outcome},
    proxy::{
        message::{
            deadline::Deadline,
            error::{BoxError, Expired},
            headers::{self, GRPC_MESSAGE},
            incoming::Incoming,
        },
        upstream::attempt::Lease,
    },
    rt::clock,
    snapshot::Admission,
    types::{Flag, GrpcStatus},
};

/// Body of a response to a client.
pub(crate) enum ResponseBody {
    /// Created by the proxy.
    Local(Option<Bytes>, Option<Box<RequestRecord>>),
    /// From an endpoint.
    Upstream(Box<UpstreamBody>),
    /// None: this response turns its connection or HTTP/2 stream into a tunnel.
    Tunnel(Box<TunnelPlan>),
    /// Partly read in advance; the rest follows.
    Read(Ahead, Box<ResponseBody>),
}

/// A part of a body, or the reason why it breaks off.
type Part = Result<Frame<Bytes>, BoxError>;

/// Data that was read in advance. Nothing follows an error.
pub(crate) type Ahead = VecDeque<Part>;

/// The end of an aborted response, with a short delay for data that was already received: unwritten data is discarded as
/// soon as a body returns an error. A gRPC client gets a status instead of the error.
type LastPart = Pin<Box<dyn Future<Output = Part>>>;

/// A response body that performs the necessary steps when it ends in any way.
pub(crate) struct UpstreamBody {
    incoming: Incoming,
    /// Remaining bytes of the announced length.
    expected: Option<u64>,
    lease: Option<Lease>,
    record: Box<RequestRecord>,
    deadline: Deadline,
    admission: Option<Admission>,
    /// Whether the response was aborted. Only `last` follows then.
    is_aborted: bool,
    last: Option<LastPart>,
}

impl UpstreamBody {
    /// Creates a body that is received on `lease`.
    pub(crate) fn new(
        incoming: Incoming,
        lease: Lease,
        record: Box<RequestRecord>,
        deadline: Deadline,
        admission: Option<Admission>,
    ) -> Self {
        let expected = incoming.size_hint().exact();
        Self {
            incoming,
            expected,
            lease: Some(lease),
            record,
            deadline,
            admission,
            is_aborted: false,
            last: None,
        }
    }

    /// Aborts the response for `reason`, after the data that was already received.
    fn break_off(
        &mut self,
        (flag, reason): (Flag, &'static str),
        error: BoxError,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Part>> {
        self.fail(flag, reason);
        let last = if self.record.grpc && !self.record.is_http1() {
            let status = match flag {
                Flag::Deadline | Flag::UpstreamTimeout => GrpcStatus::DEADLINE_EXCEEDED,
                Flag::Denied => GrpcStatus::PERMISSION_DENIED,
                _ => GrpcStatus::UNAVAILABLE,
            };
            self.record.grpc_status = Some(status);
            let message = HeaderValue::from_static(flag.as_str());
            let fields =
                [(GRPC_STATUS, HeaderValue::from(u16::from(status.code()))), (GRPC_MESSAGE, message)];
            Ok(Frame::trailers(HeaderMap::from_iter(fields)))
        } else {
            Err(error)
        };
        self.is_aborted = true;
        self.last = Some(Box::pin(async move {
            tokio::time::sleep(FLUSH_TIME).await;
            last
        }));
        self.poll_last(cx)
    }

    /// Returns the last part of an aborted response, then its end.
    fn poll_last(&mut self, cx: &mut Context<'_>) -> Poll<Option<Part>> {
        let Some(last) = &mut self.last else { return Poll::Ready(None) };
        let part = ready!(last.as_mut().poll(cx));
        self.last = None;
        Poll::Ready(Some(part))
    }

    /// Records the status at the end of a gRPC call. If the caller's deadline was too short, that does not count
    /// against the endpoint.
    fn judge(&mut self) {
        let status = self.record.grpc_status.unwrap_or(GrpcStatus::UNKNOWN);
        let is_callers = status == GrpcStatus::DEADLINE_EXCEEDED && self.deadline.is_callers();
        if let Some(admission) = self.admission.as_mut().filter(|_| !is_callers) {
            admission.settle(Outcome::of_grpc(status), None, clock::now());
        }
    }

    /// Completes the response and releases its connection.
    fn complete(&mut self) {
        self.record.finished = true;
        self.let_go();
        match self.lease.take() {
            Some(Lease::Http1(lease)) => lease.release(self.deadline.coarse_now()),
            Some(Lease::Http2(_)) | None => {}
        }
    }

    fn fail(&mut self, flag: Flag, reason: &'static str) {
        self.record.fail_because(flag, reason);
        // Both keep the connection open.
        (self.lease, self.incoming) = (None, Incoming::Empty);
        self.let_go();
    }

    /// Settles the attempt when nothing is in progress at the endpoint any more. A gRPC call without a status counts as
    /// successful so far.
    fn let_go(&mut self) {
        if let Some(mut admission) = self.admission.take()
            && self.record.grpc
        {
            admission.settle(Outcome::Success, None, clock::now());
        }
    }
}

/// Delay for writing buffered data. A writable socket needs microseconds.
const FLUSH_TIME: Duration = Duration::from_millis(10);

impl ResponseBody {
    /// Records that the response was aborted because of `flag`, and not by the client.
    pub(crate) fn abandon(&mut self, flag: Flag) {
        if let Self::Upstream(body) = self
            && body.lease.is_some()
        {
            body.fail(flag, "");
        }
    }
}

/// Takes the tunnel out of a response that grants one: it starts when the head is written.
pub(super) fn keep_tunnel(response: &mut Response<ResponseBody>, granted: &Cell<Option<Box<TunnelPlan>>>) {
    if matches!(response.body(), ResponseBody::Tunnel(_))
        && let ResponseBody::Tunnel(plan) =
            std::mem::replace(response.body_mut(), ResponseBody::Local(None, None))
    {
        granted.set(Some(plan));
    }
}

impl Drop for UpstreamBody {
    fn drop(&mut self) {
        if self.lease.is_some() {
            // The client's connection stops polling once it has written the announced number of bytes.
            let whole = self.expected.is_some_and(|expected| self.record.sent_bytes >= expected);
            if whole || self.incoming.is_end_stream() {
                self.complete();
            } else {
                self.fail(Flag::DownstreamClosed, "");
            }
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Part>> {
        match self.get_mut() {
            Self::Local(bytes, _) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Tunnel(_) => Poll::Ready(None),
            Self::Read(ahead, rest) => match ahead.pop_front() {
                Some(read) => Poll::Ready(Some(read)),
                None => Pin::new(&mut **rest).poll_frame(cx),
            },
            Self::Upstream(body) if body.is_aborted => body.poll_last(cx),
            Self::Upstream(body) if body.record.is_forbidden() => {
                body.break_off((Flag::Denied, "intentions"), "access was revoked".into(), cx)
            }
            Self::Upstream(body) => match Pin::new(&mut body.incoming).poll_frame(cx) {
                Poll::Ready(Some(Ok(frame))) => {
                    body.record.passed(&frame);
                    body.deadline.progress();
                    if frame.is_trailers() && body.record.grpc {
                        body.judge();
                    }
                    if frame.is_trailers() || body.incoming.is_end_stream() {
                        // Nothing can follow, so the body may not be polled again.
                        body.complete();
                    }
                    Poll::Ready(Some(Ok(headers::clean_trailers(frame))))
                }
                Poll::Ready(Some(Err(error))) => {
                    body.break_off((Flag::UpstreamReset, "answer_broke_off"), error, cx)
                }
                Poll::Ready(None) => {
                    body.complete();
                    Poll::Ready(None)
                }
                Poll::Pending => {
                    let expired = ready!(body.deadline.poll(cx));
                    let callers = expired == Expired::Caller;
                    let flag = if callers { Flag::Deadline } else { Flag::UpstreamTimeout };
                    body.break_off((flag, expired.reason()), "request timed out".into(), cx)
                }
            },
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Local(bytes, _) => bytes.is_none(),
            Self::Tunnel(_) => true,
            Self::Read(ahead, rest) => ahead.is_empty() && rest.is_end_stream(),
            Self::Upstream(body) => !body.is_aborted && body.incoming.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Local(bytes, _) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Self::Tunnel(_) => SizeHint::with_exact(0),
            Self::Read(ahead, rest) if rest.is_end_stream() => {
                let data = ahead.iter().filter_map(|read| read.as_ref().ok()?.data_ref());
                SizeHint::with_exact(data.map(|data| data.len() as u64).sum())
            }
            Self::Read(..) => SizeHint::default(),
            Self::Upstream(body) => body.incoming.size_hint(),
        }
    }
}
