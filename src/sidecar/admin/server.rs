//! Accepts connections of the admin API, and closes them at shutdown.

use std::{io, pin::pin, sync::Arc, time::Duration};

use http::Request;
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    Scope,
    body::Body,
    caller::Caller,
    context::{Context, ServeParams},
    dispatch,
    response::AdminResponse,
    token_auth::TokenAuthenticator,
};
use outrigger_net::{SocketFile, Stream};
use outrigger_probes::NoResponse;

/// Most connections at the same time. People and scrapers need only a few; more is a mistake or an attack.
const MAX_CONNECTIONS: usize = 64;

/// Timeout for a request head, from accepting the connection or the end of the last response.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum age of a connection. An older one accepts no further requests, so that no client occupies a slot
/// permanently.
const MAX_AGE: Duration = Duration::from_secs(300);

/// Time limit for requests in flight at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before accepting again when the process is out of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);

/// Largest request head.
const MAX_HEAD: usize = 32 << 10;

/// A listening socket.
#[derive(Debug)]
pub enum Listener {
    /// A TCP socket.
    Tcp(TcpListener),
    /// A Unix socket, whose file is deleted with the listener.
    Unix(UnixListener, Arc<SocketFile>),
}

/// Serves the API on `listener` until `drain` is true or its sender is dropped. Then closes the connections, which
/// takes at most ten seconds, and returns.
///
/// Errors of clients or the kernel do not stop it.
pub async fn serve(listener: Listener, config: ServeParams, drain: watch::Receiver<bool>) {
    serve_with_head_timeout(listener, config, drain, HEAD_TIMEOUT).await;
}

/// Like [`serve`], with another head timeout.
pub(super) async fn serve_with_head_timeout(
    listener: Listener,
    config: ServeParams,
    mut drain: watch::Receiver<bool>,
    head_timeout: Duration,
) {
    // A Unix socket has its file mode, and metrics need no token.
    let needs_token = config.scope == Scope::Full && matches!(listener, Listener::Tcp(_));
    let auth = TokenAuthenticator::new(
        config.access.token.clone().filter(|_| needs_token),
        config.operators.clone(),
    );
    let context = Arc::new(Context::new(config, auth));
    let mut connections = JoinSet::new();
    let mut accept_failing = false;
    let draining = drain.clone();
    let mut ended = pin!(drained(&mut drain));
    loop {
        let accepted = tokio::select! {
            () = &mut ended => break,
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        match accepted {
            Ok((stream, caller)) if connections.len() >= limit(&context, &caller) => refuse(&stream),
            Ok((stream, caller)) => {
                accept_failing = false;
                connections.spawn(connection(
                    stream,
                    caller,
                    Arc::clone(&context),
                    head_timeout,
                    draining.clone(),
                ));
            }
            // The client disconnected before its connection was accepted.
            Err(error) if is_connection_error(&error) => {}
            Err(error) => {
                if !accept_failing {
                    tracing::error!(%error, "admin listener cannot accept connections; retrying");
                }
                accept_failing = true;
                sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// The kubelet restarts an application whose probe is refused, so others cannot take all of its connections.
fn limit(context: &Context, caller: &Caller) -> usize {
    match caller {
        Caller::Tcp { peer, .. } if context.probes.kubelet.is_at(peer.ip()) => 2 * MAX_CONNECTIONS,
        Caller::Tcp { .. } | Caller::Unix { .. } | Caller::Member { .. } => MAX_CONNECTIONS,
    }
}

impl Listener {
    /// Accepts the next connection. Cancel-safe.
    async fn accept(&self) -> io::Result<(Stream, Caller)> {
        match self {
            Self::Tcp(listener) => {
                let (stream, peer) = listener.accept().await?;
                let local = stream.local_addr()?;
                Ok((Stream::Tcp(stream), Caller::Tcp { peer, local }))
            }
            Self::Unix(listener, _) => {
                let (stream, _) = listener.accept().await?;
                let uid = stream.peer_cred().ok().map(|credentials| credentials.uid());
                Ok((Stream::Unix(stream), Caller::Unix { uid }))
            }
        }
    }
}

fn is_connection_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionReset
            | io::ErrorKind::Interrupted
            | io::ErrorKind::NotConnected
    )
}

/// Replies 503 without waiting for the client.
fn refuse(stream: &Stream) {
    const BUSY: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
    // If the reply does not fit into an empty socket buffer, the client only sees the close.
    let _ = match stream {
        Stream::Tcp(stream) => stream.try_write(BUSY),
        Stream::Unix(stream) => stream.try_write(BUSY),
        // The admin API has neither.
        Stream::Tls(_) | Stream::Batched(_) => Ok(0),
    };
}

async fn drained(drain: &mut watch::Receiver<bool>) {
    // A dropped sender cannot send a drain any more.
    let _ = drain.wait_for(|draining| *draining).await;
}

async fn connection(
    stream: Stream,
    caller: Caller,
    context: Arc<Context>,
    head_timeout: Duration,
    mut drain: watch::Receiver<bool>,
) {
    let service = service_fn(|request| respond(&context, &caller, request));
    let conn = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(head_timeout)
        .max_buf_size(MAX_HEAD)
        .serve_connection(TokioIo::new(stream), service);
    let mut conn = pin!(conn);
    tokio::select! {
        // Connection errors are caused by the client and not logged.
        _ = conn.as_mut() => return,
        () = drained(&mut drain) => {}
        () = sleep(MAX_AGE) => {}
    }
    conn.as_mut().graceful_shutdown();
    let _ = timeout(DRAIN_TIMEOUT, conn).await;
}

/// An error closes the connection.
async fn respond(
    context: &Context,
    caller: &Caller,
    request: Request<Incoming>,
) -> Result<AdminResponse, NoResponse> {
    let (head, body) = request.into_parts();
    let head = Request::from_parts(head, ());
    if let (Scope::MetricsOnly, Caller::Tcp { peer, local }) = (context.scope, caller)
        && let Some(response) = context.probes.respond(&head, peer.ip(), local.ip()).await
    {
        return Ok(response?.map(Full::from));
    }
    Ok(dispatch::handle(context, caller, head.map(|()| Body::Unread(body))).await)
}
