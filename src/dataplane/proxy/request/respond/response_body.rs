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
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use http_body::{Body, Frame, SizeHint};

use crate::{
    message::{
        deadline::Deadline,
        error::{BoxError, Expired},
        headers::{self, GRPC_MESSAGE},
        incoming::Incoming,
    },
    request::{record::RequestRecord, respond::tunnel::TunnelPlan},
    upstream::attempt::Lease,
};
use outrigger_policy::classify::{GRPC_STATUS, Outcome};
use outrigger_rt::clock;
use outrigger_snapshot::Admission;
use outrigger_types::{Flag, GrpcStatus, Mono};

/// Body of a response to a client.
pub(crate) enum ResponseBody {
    /// Created by the proxy.
    Local(Option<Bytes>, Option<Box<RequestRecord>>),
    /// From an endpoint.
    Upstream(Box<UpstreamBody>),
    /// None: this response turns its connection or HTTP/2 stream into a tunnel.
    Tunnel(Box<TunnelPlan>),
    /// Partly read in advance; the rest follows.
    Prefetched(PrefetchedFrames, Box<ResponseBody>),
}

/// A part of a body, or the reason why it breaks off.
type FrameResult = Result<Frame<Bytes>, BoxError>;

/// Data that was read in advance. Nothing follows an error.
pub(crate) type PrefetchedFrames = VecDeque<FrameResult>;

/// The end of an aborted response, with a short delay for data that was already received: unwritten data is discarded as
/// soon as a body returns an error. A gRPC client gets a status instead of the error.
type FinalFrame = Pin<Box<dyn Future<Output = FrameResult>>>;

/// A response body that performs the necessary steps when it ends in any way.
pub(crate) struct UpstreamBody {
    incoming: Incoming,
    /// Remaining bytes of the announced length.
    expected_bytes: Option<u64>,
    /// Since when the endpoint owes the next of them.
    owed_since: Option<Mono>,
    lease: Option<Lease>,
    record: Box<RequestRecord>,
    deadline: Deadline,
    admission: Option<Admission>,
    /// Whether the deadline was postponed by [`TIMEOUT_REPLY_GRACE`].
    is_overdue: bool,
    /// Whether the response was aborted. Only `final_frame` follows then.
    is_aborted: bool,
    final_frame: Option<FinalFrame>,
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
        let expected_bytes = incoming.size_hint().exact();
        Self {
            incoming,
            expected_bytes,
            owed_since: None,
            lease: Some(lease),
            record,
            deadline,
            admission,
            is_overdue: false,
            is_aborted: false,
            final_frame: None,
        }
    }

    /// Aborts the response at a timeout, unless it is the reply to that timeout. The next hop was told our deadline,
    /// so its reply arrives just as that expires, and the deadline may fall between head and body.
    #[cold]
    fn expire(&mut self, mut expired: Expired, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        let is_timeout_reply = TIMEOUT_STATUSES.iter().any(|status| *status == self.record.status);
        if is_timeout_reply && !std::mem::replace(&mut self.is_overdue, true) {
            self.deadline.postpone(clock::now().after(TIMEOUT_REPLY_GRACE));
            expired = ready!(self.deadline.poll(cx));
        }
        let flag = if expired == Expired::Caller { Flag::Deadline } else { Flag::UpstreamTimeout };
        self.judge_timeout(expired);
        self.abort((flag, expired.reason()), "request timed out".into(), cx)
    }

    /// Aborts the response for `reason`, after the data that was already received.
    fn abort(
        &mut self,
        (flag, reason): (Flag, &'static str),
        error: BoxError,
        cx: &mut Context<'_>,
    ) -> Poll<Option<FrameResult>> {
        self.fail(flag, reason);
        let final_frame = if self.record.grpc && !self.record.is_http1() {
            let status = match flag {
                Flag::Deadline | Flag::UpstreamTimeout => GrpcStatus::DEADLINE_EXCEEDED,
                Flag::Denied => GrpcStatus::PERMISSION_DENIED,
                _ => GrpcStatus::UNAVAILABLE,
            };
            self.record.grpc_status = Some(status);
            let message = HeaderValue::from_static(flag.as_str());
            let fields =
                [(GRPC_STATUS, HeaderValue::from(u16::from(status.code()))), (GRPC_MESSAGE, message)];
            let mut trailers = HeaderMap::from_iter(fields);
            self.record.add_id_if_failed(&mut trailers);
            Ok(Frame::trailers(trailers))
        } else {
            Err(error)
        };
        self.is_aborted = true;
        self.final_frame = Some(Box::pin(async move {
            tokio::time::sleep(FLUSH_DELAY).await;
            final_frame
        }));
        self.poll_final_frame(cx)
    }

    /// Returns the last part of an aborted response, then its end.
    fn poll_final_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        let Some(final_frame) = &mut self.final_frame else { return Poll::Ready(None) };
        let frame = ready!(final_frame.as_mut().poll(cx));
        self.final_frame = None;
        Poll::Ready(Some(frame))
    }

    /// A timeout is the endpoint's fault if the response has stalled. A stream or a download that is still flowing has
    /// only outlasted the time that its request was given, and a caller may have set any deadline.
    fn judge_timeout(&mut self, expired: Expired) {
        let is_flowing = self.admission.as_ref().is_some_and(Admission::is_flowing);
        let has_stalled = expired == Expired::Idle || self.has_stalled() || !is_flowing;
        if has_stalled && !matches!(expired, Expired::Caller | Expired::Upload) {
            self.blame_endpoint();
        }
    }

    /// A response that breaks off is the endpoint's fault, unless the next hop has only acted on our deadline.
    fn judge_error(&mut self) {
        let is_due = self.deadline.remaining(clock::now()).is_some_and(|remaining| remaining < DEADLINE_SKEW);
        match self.deadline.announced_timeout().filter(|_| is_due) {
            Some(expired) => self.judge_timeout(expired),
            None => self.blame_endpoint(),
        }
    }

    /// Settles the attempt as failed, unless the client has caused that by not sending its body.
    fn blame_endpoint(&mut self) {
        let is_clients_fault = self.record.upload.as_ref().is_some_and(|upload| upload.fault().is_some());
        if let Some(admission) = self.admission.as_mut().filter(|_| !is_clients_fault) {
            self.record.has_broken_off = admission.on_broken_off(clock::now());
        }
    }

    fn has_stalled(&self) -> bool {
        self.owed_since.is_some_and(|since| self.deadline.coarse_now().since(since) >= MIN_STALL)
    }

    /// Records the status at the end of a gRPC call. If the caller's deadline was too short, that does not count
    /// against the endpoint.
    fn settle_grpc(&mut self) {
        let status = self.record.grpc_status.unwrap_or(GrpcStatus::UNKNOWN);
        if status == GrpcStatus::DEADLINE_EXCEEDED && self.deadline.has_caller_deadline() {
            self.admission = None;
        } else if let Some(admission) = &mut self.admission {
            admission.on_end(Outcome::of_grpc(status), self.deadline.coarse_now());
        }
    }

    /// Tells the endpoint that its response is awaited. One without a length may be a stream, which pauses as it likes.
    fn begin_wait(&mut self) {
        if let (None, Some(_), Some(admission)) = (self.owed_since, self.expected_bytes, &self.admission) {
            admission.endpoint().live.waits().begin_body(*self.owed_since.insert(self.deadline.coarse_now()));
        }
    }

    fn end_wait(&mut self) {
        if let (Some(since), Some(admission)) = (self.owed_since.take(), &self.admission) {
            admission.endpoint().live.waits().end_body(since);
        }
    }

    /// Completes the response and releases its connection.
    fn complete(&mut self) {
        self.record.finished = true;
        self.end_wait();
        if let Some(admission) = &mut self.admission {
            admission.on_end(Outcome::Success, self.deadline.coarse_now());
        }
        self.admission = None;
        match self.lease.take() {
            Some(Lease::Http1(lease)) => lease.release(self.deadline.coarse_now()),
            Some(Lease::Http2(_)) | None => {}
        }
        self.record.admitted.fixed_slot = None;
    }

    fn fail(&mut self, flag: Flag, reason: &'static str) {
        self.record.fail_with_reason(flag, reason);
        self.record.trail.has_stalled = self.has_stalled();
        self.end_wait();
        if let Some(admission) = self.admission.take().filter(|_| self.record.trail.has_stalled) {
            admission.give_up_stalled();
        }
        // Both keep the connection open.
        (self.lease, self.incoming) = (None, Incoming::Empty);
    }

    /// Polls the endpoint for the next frame.
    #[inline]
    fn poll_incoming(&mut self, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        let is_held = self.incoming.is_held();
        match Pin::new(&mut self.incoming).poll_frame(cx) {
            Poll::Ready(Some(Ok(mut frame))) => {
                self.end_wait();
                self.record.on_frame(&frame);
                self.deadline.record_progress();
                if let Some(trailers) = frame.trailers_mut().filter(|_| self.record.grpc) {
                    self.record.add_id_if_failed(trailers);
                    self.settle_grpc();
                }
                if frame.is_trailers() || self.incoming.is_end_stream() {
                    // Nothing can follow, so the body may not be polled again.
                    self.complete();
                } else if let Some(admission) = self.admission.as_mut().filter(|_| !is_held) {
                    admission.on_data(self.deadline.coarse_now());
                }
                Poll::Ready(Some(Ok(headers::clean_trailers(frame))))
            }
            Poll::Ready(Some(Err(error))) => {
                self.judge_error();
                self.abort((Flag::UpstreamReset, "answer_broke_off"), error, cx)
            }
            Poll::Ready(None) => {
                self.complete();
                Poll::Ready(None)
            }
            Poll::Pending => {
                self.begin_wait();
                let expired = ready!(self.deadline.poll(cx));
                self.expire(expired, cx)
            }
        }
    }
}

/// The next hop may act on our deadline this much sooner than we do.
const DEADLINE_SKEW: Duration = Duration::from_millis(20);
/// A response that is given up after such a pause has stalled.
const MIN_STALL: Duration = Duration::from_millis(900);
/// How a hop replies when its deadline expires: with 408 if it was waiting for the body of the request.
const TIMEOUT_STATUSES: [StatusCode; 2] = [StatusCode::GATEWAY_TIMEOUT, StatusCode::REQUEST_TIMEOUT];
/// How long after the deadline the body of such a reply may arrive. Enough for TCP to repeat a lost segment.
const TIMEOUT_REPLY_GRACE: Duration = Duration::from_secs(1);
/// Delay for writing buffered data. A writable socket needs microseconds.
const FLUSH_DELAY: Duration = Duration::from_millis(10);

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
pub(crate) fn take_tunnel(
    response: &mut Response<ResponseBody>,
    tunnel_slot: &Cell<Option<Box<TunnelPlan>>>,
) {
    if matches!(response.body(), ResponseBody::Tunnel(_))
        && let ResponseBody::Tunnel(plan) =
            std::mem::replace(response.body_mut(), ResponseBody::Local(None, None))
    {
        tunnel_slot.set(Some(plan));
    }
}

impl Drop for UpstreamBody {
    fn drop(&mut self) {
        if self.lease.is_some() {
            // The client's connection stops polling once it has written the announced number of bytes.
            let is_complete =
                self.expected_bytes.is_some_and(|expected_bytes| self.record.sent_bytes >= expected_bytes);
            if is_complete || self.incoming.is_end_stream() {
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

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<FrameResult>> {
        match self.get_mut() {
            Self::Local(bytes, _) => Poll::Ready(bytes.take().map(|bytes| Ok(Frame::data(bytes)))),
            Self::Tunnel(_) => Poll::Ready(None),
            Self::Prefetched(frames, rest) => match frames.pop_front() {
                Some(frame) => Poll::Ready(Some(frame)),
                None => Pin::new(&mut **rest).poll_frame(cx),
            },
            Self::Upstream(body) if body.is_aborted => body.poll_final_frame(cx),
            Self::Upstream(body) if body.record.is_forbidden() => {
                body.abort((Flag::Denied, "intentions"), "access was revoked".into(), cx)
            }
            Self::Upstream(body) => body.poll_incoming(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Local(bytes, _) => bytes.is_none(),
            Self::Tunnel(_) => true,
            Self::Prefetched(frames, rest) => frames.is_empty() && rest.is_end_stream(),
            Self::Upstream(body) => !body.is_aborted && body.incoming.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Local(bytes, _) => {
                SizeHint::with_exact(bytes.as_ref().map_or(0, |bytes| bytes.len() as u64))
            }
            Self::Tunnel(_) => SizeHint::with_exact(0),
            Self::Prefetched(frames, rest) if rest.is_end_stream() => {
                let data = frames.iter().filter_map(|frame| frame.as_ref().ok()?.data_ref());
                SizeHint::with_exact(data.map(|data| data.len() as u64).sum())
            }
            Self::Prefetched(..) => SizeHint::default(),
            Self::Upstream(body) => body.incoming.size_hint(),
        }
    }
}
