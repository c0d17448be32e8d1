//! A gRPC test server with predefined responses. Accepts calls with one message.

use std::{net::SocketAddr, sync::Arc};

use bytes::{Bytes, BytesMut};
use h2::server::{self, SendResponse};
use http::{HeaderMap, HeaderValue, Request, Response};
use tokio::{net::TcpListener, task::JoinSet};

use super::{PREFIX, first};
use crate::rt::Spawner;

/// Response to a call.
pub(crate) enum ScriptedReply {
    /// These messages, then this status.
    All(Vec<Bytes>, u32),
    /// These messages, without an end.
    Begun(Vec<Bytes>),
}

/// Serves until dropped.
pub(crate) struct GrpcTestServer {
    pub(crate) address: SocketAddr,
    _serving: JoinSet<()>,
}

type Responder = dyn Fn(&str, Bytes) -> ScriptedReply + Send + Sync;

impl GrpcTestServer {
    /// `answer` gets the path and the message of each call.
    pub(crate) async fn start(answer: impl Fn(&str, Bytes) -> ScriptedReply + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let answer: Arc<Responder> = Arc::new(answer);
        let mut serving = JoinSet::new();
        Spawner::here().spawn(&mut serving, async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                let answer = Arc::clone(&answer);
                Spawner::here().spawn(&mut connections, async move {
                    let mut connection = server::handshake(stream).await.unwrap();
                    let mut calls = JoinSet::new();
                    while let Some(Ok((request, respond))) = connection.accept().await {
                        Spawner::here().spawn(&mut calls, serve(request, respond, Arc::clone(&answer)));
                    }
                });
            }
        });
        Self { address, _serving: serving }
    }
}

async fn serve(request: Request<h2::RecvStream>, mut respond: SendResponse<Bytes>, answer: Arc<Responder>) {
    let (head, mut body) = request.into_parts();
    let mut arrived = BytesMut::new();
    let asked = loop {
        if let Some(message) = first(&mut arrived, usize::MAX - PREFIX).unwrap() {
            break message;
        }
        arrived.extend_from_slice(&body.data().await.unwrap().unwrap());
    };
    let mut ours = respond.send_response(Response::new(()), false).unwrap();
    let (messages, status) = match answer(head.uri.path(), asked) {
        ScriptedReply::All(messages, status) => (messages, Some(status)),
        ScriptedReply::Begun(messages) => (messages, None),
    };
    for message in messages {
        ours.send_data(message, false).unwrap();
    }
    match status {
        Some(status) => {
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from(status));
            ours.send_trailers(trailers).unwrap();
        }
        // Until the client ends the call.
        None => drop(std::future::poll_fn(|cx| ours.poll_reset(cx)).await),
    }
}
