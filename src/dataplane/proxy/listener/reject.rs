//! Replies to clients whose connections are rejected before a request is served: connections above the limit, and
//! plaintext HTTP on a port that requires TLS.

use std::{io, net::SocketAddr, rc::Rc, time::Duration};

use http::{HeaderMap, Method, Version};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    time::timeout,
};

use super::tcp;
use crate::{
    context::{Worker, entry_point::EntryPoint},
    message::framing::RejectedHead,
};
use outrigger_rt::clock;
use outrigger_telemetry::{
    access_log::{AccessRecord, Failure},
    metrics::{ConnectionProtocol, ListenerOutcome, RequestOutcome, TcpResult},
    request_id::{self, REQUEST_ID},
};
use outrigger_types::{Direction, Flag, Hop};

const OVERLOAD_HEAD: &str = "HTTP/1.1 503 Service Unavailable\r\n\
    proxy-status: outrigger; error=connection_limit_reached\r\n\
    x-outrigger-flag: overload\r\n\
    retry-after: 1\r\n\
    content-length: 0\r\n\
    connection: close\r\n";
const NO_MUTUAL_TLS: &str = "this port requires mutual TLS; connect through a sidecar\n";
const NO_TLS: &str = "this port requires TLS; use https:// instead of http://\n";

/// Maximum number of connections above the limit that get a response at the same time, per worker; further ones are
/// closed without one.
const MAX_REPLIES: usize = 64;
/// Timeout for reading a request, and for sending a reply.
const IO_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum parsed bytes of the request.
const MAX_HEAD: usize = 8 * 1024;

thread_local! {
    /// Each connection that gets a response has a reference to it.
    static ACTIVE_REPLIES: Rc<()> = Rc::new(());
}

/// Rejects a connection above the limit.
#[expect(clippy::disallowed_methods, reason = "refusals on the worker's runtime, bounded in number and time")]
pub(super) fn refuse(worker: &Worker, mut stream: TcpStream, side: Direction, entry: Option<&EntryPoint>) {
    if tcp::is_opaque(side, &worker.snapshot.peek()) {
        // TCP has no way to send a reason.
        return worker.inbound_tcp.record_close(TcpResult::Overload);
    }
    worker.listener_metrics(side).record_connection(ConnectionProtocol::Unknown, ListenerOutcome::Refused);
    let uses_tls = match side {
        Direction::Inbound => worker.mesh_tls_for(&worker.limits.peek(), side).is_some(),
        Direction::Outbound => entry.map_or(worker.edge.is_some(), |entry| entry.edge.is_some()),
    };
    if uses_tls {
        // A plaintext response would look like a broken handshake.
        return;
    }
    let active = ACTIVE_REPLIES.with(Rc::clone);
    // Two references are the thread's own and this one.
    if Rc::strong_count(&active) - 2 < MAX_REPLIES {
        tokio::task::spawn_local(async move {
            let _active = active;
            let mark = if side == Direction::Outbound { "x-outrigger-listener: outbound\r\n" } else { "" };
            reply(&mut stream, &format!("{OVERLOAD_HEAD}{mark}\r\n")).await;
        });
    }
}

/// Sends a response and closes the connection. A client that does not read within [`IO_TIMEOUT`] does not get it.
async fn reply(stream: &mut TcpStream, response: &str) {
    let send = async {
        stream.write_all(response.as_bytes()).await?;
        stream.shutdown().await?;
        // Closing with unread data would send a reset, and the client would lose the response.
        let mut rest = [0; 1024];
        while stream.read(&mut rest).await? > 0 {}
        io::Result::Ok(())
    };
    let _ = timeout(IO_TIMEOUT, send).await;
}

/// Tells a plaintext HTTP client that a listener on `side` requires TLS, and logs its request.
pub(super) async fn reply_tls_required(
    worker: &Worker,
    side: Direction,
    mut stream: TcpStream,
    peer: SocketAddr,
) {
    let (hint, mark) = match side {
        Direction::Inbound => (NO_MUTUAL_TLS, ""),
        Direction::Outbound => (NO_TLS, "x-outrigger-listener: outbound\r\n"),
    };
    let started = clock::now();
    let mut bytes = Vec::new();
    // At the timeout, the response is based on the data received so far.
    let _ = timeout(IO_TIMEOUT, read_head(&mut stream, &mut bytes)).await;
    let head = RejectedHead::parse(&bytes);
    let mut ids = HeaderMap::new();
    // A visitor does not choose the ID in the log.
    if side == Direction::Inbound {
        ids.extend(head.request_ids.iter().map(|id| (REQUEST_ID, id.clone())));
    }
    let wall = worker.wall_at(clock::now());
    let id = request_id::ensure(&mut ids, wall, &mut worker.rng.borrow_mut());
    let text = format!(
        "HTTP/1.1 400 Bad Request\r\n\
         proxy-status: outrigger; error=tls_certificate_error; details=\"plaintext\"\r\n\
         x-outrigger-flag: bad_request\r\n\
         {mark}x-request-id: {}\r\n\
         content-type: text/plain\r\n\
         content-length: {}\r\n\
         connection: close\r\n\r\n{hint}",
        String::from_utf8_lossy(id.as_bytes()),
        hint.len()
    );
    reply(&mut stream, &text).await;

    let now = clock::now();
    let failure = Failure { hop: Hop::Client, reason: "plaintext" };
    let (status, flag, duration, sent) = (400, Flag::BadRequest, now.since(started), hint.len() as u64);
    let metrics = worker.snapshot.load().unrouted.for_direction(side).begin_request();
    metrics.observe(&RequestOutcome {
        source: worker.anonymous_label(side),
        method: &Method::from_bytes(head.method.as_bytes()).unwrap_or_default(),
        status,
        flag,
        duration,
        time_to_first_byte: None,
        overhead: None,
        request_bytes: 0,
        trace: None,
        // Any visitor can cause it.
        is_judged: side == Direction::Inbound,
        response_bytes: sent,
    });
    metrics.record_failure(failure.hop, failure.reason);
    worker.access_log.borrow_mut().record(&AccessRecord {
        at: worker.wall_at(now),
        direction: side,
        method: &head.method,
        host: head.host.as_bytes(),
        path: &head.path,
        request_line: &head.line,
        route: "",
        service: "",
        endpoint: None,
        tags: None,
        status,
        grpc_status: None,
        flag,
        failure: Some(failure),
        bytes_in: 0,
        bytes_out: sent,
        duration,
        time_to_first_byte: None,
        queued: None,
        upstream: None,
        overhead: None,
        attempts: 0,
        protocol: Version::HTTP_11,
        request_id: id.as_bytes(),
        trace_id: None,
        source: "",
        rule: "",
        is_audited: false,
        headers: None,
        client: Some(peer.ip()),
    });
}

/// Reads up to the empty line after a head, or up to the limit.
async fn read_head(stream: &mut TcpStream, bytes: &mut Vec<u8>) -> io::Result<()> {
    while bytes.len() < MAX_HEAD && memchr::memmem::find(bytes, b"\r\n\r\n").is_none() {
        if stream.read_buf(bytes).await? == 0 {
            break;
        }
    }
    Ok(())
}
