//! Tunnels after CONNECT or an upgrade (WebSocket and others), over a connection or an HTTP/2 stream. Bytes are copied
//! in both directions until both sides have finished, or the idle timeout expires. If one side fails, the other one is
//! reset.

use std::{
    future::{Future, poll_fn},
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    tcp::{Flow, RelayError, relay},
    websocket::Client,
};
use crate::{
    context::Downstream,
    message::{
        framing::{GuardedIo, SwitchedIo},
        http2::TunnelStream,
        lifeline::Tethered,
    },
    upstream::{
        attempt::{Lease, TunnelTransport},
        pool::{H1Lease, TunnelParts},
    },
};
use outrigger_journal::Meter;
use outrigger_net::Stream;

/// The upstream side of a tunnel.
pub(crate) enum TunnelUpstream {
    /// An endpoint that accepted the upgrade or CONNECT.
    Switched(TunnelTransport, Lease),
    /// A new TCP connection to an endpoint.
    Dialed(Tethered),
}

/// One side of a tunnel.
pub(crate) trait TunnelIo: AsyncRead + AsyncWrite + Unpin {
    /// Resets this side when it closes, so that the peer does not take its data for complete.
    fn reset_on_close(&self);
}

impl TunnelIo for Tethered {
    fn reset_on_close(&self) {
        // If the reset fails, the connection is already gone.
        let _ = self.stream().reset_on_close();
    }
}

impl TunnelIo for GuardedIo<Stream> {
    fn reset_on_close(&self) {
        let _ = self.get_ref().reset_on_close();
    }
}

impl TunnelIo for TunnelStream {
    fn reset_on_close(&self) {
        // An HTTP/2 stream is reset on drop.
    }
}

/// How a tunnel ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum TunnelEnd {
    /// Both sides finished, or the tunnel was idle for too long.
    Finished,
    /// The client closed its connection early.
    ClientReset,
    /// The endpoint closed its connection early.
    EndpointReset,
    /// The process stops.
    Draining,
    /// The access rules changed and deny it.
    Forbidden,
    /// The endpoint's connection was not handed over.
    NoUpstream,
}

/// The client's side of a tunnel.
pub(crate) struct Tunnel<'a, C, X, F> {
    pub(crate) downstream: &'a Downstream,
    pub(crate) client: Client<C>,
    pub(crate) early_data: Bytes,
    pub(crate) meters: [Meter; 2],
    /// Completes when a timeout has closed the client's connection.
    pub(crate) expired: X,
    /// Resolves when changed access rules deny the tunnel.
    pub(crate) forbidden: F,
}

impl<C: TunnelIo, X: Future<Output = ()>, F: Future<Output = ()>> Tunnel<'_, C, X, F> {
    /// Runs the tunnel. `on_end` gets the reason for its end and the bytes sent up and down, before the connections are closed.
    pub(crate) async fn run(mut self, upstream: TunnelUpstream, on_end: impl FnOnce(TunnelEnd, u64, u64)) {
        match upstream {
            TunnelUpstream::Dialed(endpoint) => self.forward(endpoint, &Bytes::new(), on_end).await,
            TunnelUpstream::Switched(TunnelTransport::Connection, lease) => {
                let parts =
                    if let Lease::Http1(lease) = lease { self.finish_request(lease).await } else { None };
                match parts {
                    Some(TunnelParts { switched: SwitchedIo { io, received, passed }, .. }) => {
                        self.forward(io, &received, |ended, up, down| on_end(ended, up, passed + down)).await;
                    }
                    None => {
                        on_end(TunnelEnd::NoUpstream, 0, 0);
                        self.client.io.reset_on_close();
                    }
                }
            }
            TunnelUpstream::Switched(TunnelTransport::Stream(stream), lease) => {
                let _lease = lease;
                self.forward(*stream, &Bytes::new(), on_end).await;
            }
        }
    }

    /// Waits until the endpoint has the whole request, and returns its connection; `None` if the request broke off.
    async fn finish_request(&mut self, lease: H1Lease) -> Option<TunnelParts> {
        let mut client = Pin::new(&mut self.client);
        poll_fn(|cx| {
            // The relay finds an error of the client again.
            let write = |cx: &mut Context<'_>, bytes: &[u8]| match client.as_mut().poll_write(cx, bytes) {
                Poll::Ready(Ok(count)) => count,
                Poll::Ready(Err(_)) | Poll::Pending => 0,
            };
            let polled = lease.poll_switch(write, cx);
            // TLS may hold back what was written.
            let _ = client.as_mut().poll_flush(cx);
            polled
        })
        .await;
        lease.into_tunnel()
    }

    /// Copies between the client and `endpoint`; `buffered` is data that was already read from the endpoint.
    async fn forward<E: TunnelIo>(
        self,
        mut endpoint: E,
        buffered: &Bytes,
        on_end: impl FnOnce(TunnelEnd, u64, u64),
    ) {
        let Self { downstream, mut client, early_data, meters, expired, forbidden } = self;
        let (mut up, mut down) = (Flow::default(), Flow::default());
        Flow::attach(&mut up, &mut down, meters);
        up.prepend(&early_data);
        down.prepend(buffered);
        let flows = (&mut up, &mut down);
        let idle_timeout = downstream.limits.silence_timeout;
        let copied = tokio::select! {
            copied = relay(&mut client, &mut endpoint, flows, idle_timeout, &downstream.worker.clock) => Ok(copied),
            () = expired => Ok(Err(RelayError::Idle)),
            () = downstream.stopped() => Err(TunnelEnd::Draining),
            () = forbidden => Err(TunnelEnd::Forbidden),
        };
        let ended = match copied {
            Ok(Ok(()) | Err(RelayError::Idle)) => {
                return on_end(TunnelEnd::Finished, up.total(), down.total());
            }
            Ok(Err(error)) if error.is_reset_after_close(&up, &down) => TunnelEnd::Finished,
            Ok(Err(RelayError::Client(error))) => {
                tracing::debug!(%error, peer = %downstream.peer, "tunnel failed on the client side");
                TunnelEnd::ClientReset
            }
            Ok(Err(RelayError::Endpoint(error))) => {
                tracing::debug!(%error, peer = %downstream.peer, "tunnel failed on the upstream side");
                TunnelEnd::EndpointReset
            }
            Err(ended) => ended,
        };
        on_end(ended, up.total(), down.total());
        if matches!(ended, TunnelEnd::Forbidden) {
            if !client.close().await {
                client.io.reset_on_close();
            }
            return;
        }
        client.io.reset_on_close();
        endpoint.reset_on_close();
    }
}
