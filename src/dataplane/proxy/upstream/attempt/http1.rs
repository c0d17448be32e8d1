//! A request and the head of its response on an HTTP/1 connection.

use std::{
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use http::{HeaderValue, Method, Response, StatusCode, Version, header};
use http_body::Body as _;

use super::{Lease, TunnelTransport, UpstreamRequest, UpstreamResponse};
use crate::{
    message::{
        deadline::Deadline,
        error::{ProxyError, Reuse},
        expectation::Expectation,
        headers, hints,
        http1::{ClientError, IncomingBody},
        incoming::Incoming,
    },
    upstream::pool::{EndpointPool, H1Lease},
};
use outrigger_policy::usual::RequestKind;
use outrigger_rt::clock;
use outrigger_snapshot::Cluster;
use outrigger_types::Mono;

/// After an early response that is no success, the endpoint may never read the rest of the request. Its connection is
/// closed if the upload pauses for this long.
const UNWANTED_UPLOAD_PAUSE: Duration = Duration::from_secs(1);

/// A request that waits for its response. Dropping it closes the connection.
pub(super) struct Exchange {
    lease: H1Lease,
    sent_at: Mono,
}

impl Exchange {
    /// Passes the request to the connection.
    #[inline]
    pub(super) fn begin(
        mut lease: H1Lease,
        cluster: &Cluster,
        outgoing: &mut UpstreamRequest,
        deadline: &Deadline,
    ) -> Self {
        if outgoing.head.headers.get(header::AUTHORIZATION).is_some_and(headers::authenticates_connection) {
            lease.pin_to(outgoing.client.as_ref());
        }
        if outgoing.head.version == Version::HTTP_2 {
            headers::join_cookies(&mut outgoing.head.headers);
            // Some servers reject these methods without a length (RFC 9110 §8.6).
            if outgoing.body.is_end_stream()
                && matches!(outgoing.head.method, Method::POST | Method::PUT | Method::PATCH)
            {
                outgoing.head.headers.entry(header::CONTENT_LENGTH).or_insert(HeaderValue::from_static("0"));
            }
        }
        let sent_at = clock::now();
        outgoing.add_hop_headers(deadline, sent_at);
        if let Some(condition) = outgoing.condition {
            let _ = outgoing.head.headers.try_insert(&hints::QUEUE, condition.encode());
        }
        let body = outgoing.body.for_attempt();
        let is_chunked = !body.is_end_stream() && !outgoing.head.headers.contains_key(header::CONTENT_LENGTH);
        let upgrade = outgoing.upgrade.as_deref();
        let own_fields = headers::connection_fields(
            outgoing.host(cluster),
            upgrade,
            outgoing.wants_trailers,
            is_chunked,
            outgoing.closes_connection,
        );
        if outgoing.closes_connection {
            lease.close_after_request();
        }
        if let Some(slot) = &outgoing.slot {
            let job = cluster.live.job_time(RequestKind::CONNECTION).unwrap_or_default();
            lease.occupy(Rc::clone(slot), (deadline.idle_timeout(), job), outgoing.body.upload());
        }
        lease.begin_request(&outgoing.head.method).begin(&outgoing.head, &own_fields, body);
        if outgoing.condition.is_some() {
            // The next attempt may go to another kind of endpoint.
            outgoing.head.headers.remove(&hints::QUEUE);
        }
        Self { lease, sent_at }
    }

    /// Sends the request and waits for the head of its final response.
    #[inline]
    pub(super) fn poll_response(
        &mut self,
        outgoing: &UpstreamRequest,
        cx: &Context<'_>,
    ) -> Poll<Result<Response<IncomingBody>, ClientError>> {
        self.lease.client().poll_response(|head| outgoing.on_interim(head), cx)
    }

    /// Takes the result of [`Self::poll_response`].
    #[inline]
    pub(super) fn finish(
        self,
        result: Result<Response<IncomingBody>, ClientError>,
        pool: &EndpointPool,
        cluster: &Cluster,
        outgoing: &UpstreamRequest,
        deadline: &Deadline,
        started: Mono,
    ) -> Result<Box<UpstreamResponse>, ProxyError> {
        let Self { mut lease, sent_at } = self;
        let response = result.map_err(|error| {
            let error = ProxyError::exchange(
                error,
                lease.has_sent_nothing() && outgoing.body.is_replayable(),
                lease.reuse(),
            );
            if lease.reuse() == Reuse::New && !deadline.waits_for_client() {
                doubt_version(&error, pool);
            }
            error
        })?;
        pool.protocols.on_http1_response(response.status());
        outgoing.interims.on_response(response.status());
        // A client that got no 100 need not send its body.
        let is_declined = outgoing.interims.expectation().is_some_and(Expectation::is_waiting);
        lease.continue_upload(match response.status() {
            _ if is_declined => Duration::ZERO,
            status if status.is_success() => deadline.idle_timeout(),
            _ => UNWANTED_UPLOAD_PAUSE,
        });
        lease.count_request(&cluster.params.limits);
        if response.status() == StatusCode::UNAUTHORIZED
            && response
                .headers()
                .get_all(header::WWW_AUTHENTICATE)
                .iter()
                .any(headers::authenticates_connection)
        {
            lease.pin_to(outgoing.client.as_ref());
        }
        let tunnel = outgoing.upgrade.is_some().then_some(TunnelTransport::Connection);
        Ok(UpstreamResponse::new(
            response.map(Incoming::Http1),
            Lease::Http1(lease),
            tunnel,
            started,
            sent_at,
        ))
    }
}

/// An endpoint that has failed may have been replaced by another program.
pub(super) fn doubt_version(error: &ProxyError, pool: &EndpointPool) {
    if error.outcome().is_some() {
        pool.protocols.doubt_http1();
    }
}
