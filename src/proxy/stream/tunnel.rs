//! Tunnels after CONNECT or an upgrade (WebSocket and others), over a connection or an HTTP/2 stream. Bytes are copied
//! in both directions until both sides have finished, or the idle timeout expires. If one side fails, the other one is
//! reset.

use std::future::Future;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use super::{
    tcp::{Broken, Flow, relay},
    websocket::Client,
};
use crate::{
    net::Stream,
    proxy::{
        context::Downstream,
        message::{framing::GuardedIo, http2::TunnelStream},
        upstream::{
            attempt::{Lease, Opening},
            pool::TunnelParts,
        },
    },
};

/// The upstream side of a tunnel.
pub(crate) enum TunnelUpstream {
    /// An endpoint that accepted the upgrade or CONNECT.
    Switched(Opening, Lease),
    /// A new TCP connection to an endpoint.
    Dialed(Stream),
}

/// One side of a tunnel.
pub(crate) trait Side: AsyncRead + AsyncWrite + Unpin {
    /// Resets this side when it closes, so that the peer does not take its data for complete.
    fn reset_on_close(&self);
}

impl Side for Stream {
    fn reset_on_close(&self) {
        // If the reset fails, the connection is already gone.
        let _ = Stream::reset_on_close(self);
    }
}

impl Side for GuardedIo<Stream> {
    fn reset_on_close(&self) {
        let _ = self.get_ref().reset_on_close();
    }
}

impl Side for TunnelStream {
    fn reset_on_close(&self) {
        // An HTTP/2 stream is reset on drop.
    }
}

/// How a tunnel ended.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Ended {
    /// Both sides finished, or the tunnel was idle for too long.
    Finished,
    /// The client closed its connection early.
    Client,
    /// The endpoint closed its connection early.
    Endpoint,
    /// The process stops.
    Draining,
    /// The access rules changed and deny it.
    Forbidden,
    /// The endpoint's connection was not handed over.
    Missing,
}

/// The client's side of a tunnel.
pub(crate) struct Tunnel<'a, C, X, F> {
    pub(crate) downstream: &'a Downstream,
    pub(crate) client: Client<C>,
    pub(crate) early: Bytes,
    /// Completes when a timeout has closed the client's connection.
    pub(crate) expired: X,
    /// Resolves when changed access rules deny the tunnel.
    pub(crate) forbidden: F,
}

impl<C: Side, X: Future<Output = ()>, F: Future<Output = ()>> Tunnel<'_, C, X, F> {
    /// Runs the tunnel. `note` gets the reason for its end and the bytes sent up and down, before the connections are closed.
    pub(crate) async fn run(self, upstream: TunnelUpstream, note: impl FnOnce(Ended, u64, u64)) {
        match upstream {
            TunnelUpstream::Dialed(endpoint) => self.pass(endpoint, &Bytes::new(), note).await,
            TunnelUpstream::Switched(Opening::Connection, lease) => {
                let parts = if let Lease::Http1(lease) = lease { lease.into_tunnel() } else { None };
                match parts {
                    Some(TunnelParts { stream, read, .. }) => self.pass(stream, &read, note).await,
                    None => {
                        note(Ended::Missing, 0, 0);
                        self.client.io.reset_on_close();
                    }
                }
            }
            TunnelUpstream::Switched(Opening::Stream(stream), lease) => {
                let _held = lease;
                self.pass(*stream, &Bytes::new(), note).await;
            }
        }
    }

    /// Copies between the client and `endpoint`; `read` is data that was already read from the endpoint.
    async fn pass<E: Side>(self, mut endpoint: E, read: &Bytes, note: impl FnOnce(Ended, u64, u64)) {
        let Self { downstream, mut client, early, expired, forbidden } = self;
        let (mut up, mut down) = (Flow::default(), Flow::default());
        up.begin_with(&early);
        down.begin_with(read);
        let flows = (&mut up, &mut down);
        let idle = downstream.limits.silence_timeout;
        let copied = tokio::select! {
            copied = relay(&mut client, &mut endpoint, flows, idle, &downstream.worker.clock) => Ok(copied),
            () = expired => Ok(Err(Broken::Idle)),
            () = downstream.stopped() => Err(Ended::Draining),
            () = forbidden => Err(Ended::Forbidden),
        };
        let ended = match copied {
            Ok(Ok(()) | Err(Broken::Idle)) => return note(Ended::Finished, up.total(), down.total()),
            Ok(Err(broken)) if broken.is_late(&up, &down) => Ended::Finished,
            Ok(Err(Broken::Client(error))) => {
                tracing::debug!(%error, peer = %downstream.peer, "tunnel failed on the client side");
                Ended::Client
            }
            Ok(Err(Broken::Endpoint(error))) => {
                tracing::debug!(%error, peer = %downstream.peer, "tunnel failed on the upstream side");
                Ended::Endpoint
            }
            Err(ended) => ended,
        };
        note(ended, up.total(), down.total());
        if matches!(ended, Ended::Forbidden) {
            if !client.close().await {
                client.io.reset_on_close();
            }
            return;
        }
        client.io.reset_on_close();
        endpoint.reset_on_close();
    }
}
