//! Finds out from its first line whether a redirected connection carries HTTP.

use std::time::Duration;

use http::{HeaderMap, Method};
use tokio::net::TcpStream;

use crate::stream::tcp::{
    clear_readiness,
    first_line::{self, FirstLine},
    peek_more,
};
use outrigger_policy::route::{self, RequestView};
use outrigger_snapshot::MeshSnapshot;

/// What a redirected connection starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FirstBytes {
    /// HTTP.
    Http,
    /// HTTP to a forward proxy, for a host with a route.
    RoutedProxy,
    /// HTTP to a forward proxy, for a host without a route.
    ToProxy,
    /// Another protocol.
    Other,
    /// No data within the time limit.
    Silence,
}

/// Reads the client's first line without consuming it. Waits for the first byte for `silence_timeout` (`None`: without a
/// limit), and for the rest of a line that starts like HTTP for `header_timeout`. Cancel-safe.
pub(crate) async fn sniff(
    stream: &TcpStream,
    snapshot: &MeshSnapshot,
    silence_timeout: Option<Duration>,
    header_timeout: Duration,
) -> FirstBytes {
    read(
        stream,
        |authority, is_connect| is_routed(snapshot, authority, is_connect),
        silence_timeout,
        header_timeout,
    )
    .await
}

async fn read(
    stream: &TcpStream,
    is_routed: impl Fn(&str, bool) -> bool,
    silence_timeout: Option<Duration>,
    header_timeout: Duration,
) -> FirstBytes {
    let mut buffer = vec![0; 512];
    let mut peeked = 0;
    let mut limit = silence_timeout;
    let mut is_http_prefix = false;
    loop {
        let peek = async {
            match peeked > 0 && !is_http_prefix {
                true => peek_more(stream, &mut buffer, peeked).await,
                false => stream.peek(&mut buffer).await,
            }
        };
        let count = match limit {
            Some(limit) => tokio::time::timeout(limit, peek).await,
            None => Ok(peek.await),
        };
        let count = match count {
            Ok(count) => count,
            Err(_) if peeked == 0 => return FirstBytes::Silence,
            // An incomplete HTTP request gets a proper reply from the HTTP server.
            Err(_) => return if is_http_prefix { FirstBytes::Http } else { FirstBytes::Other },
        };
        // A connection that closes meanwhile is forwarded, so that the other side sees the close.
        let Some(count) = count.ok().filter(|count| *count > peeked) else { return FirstBytes::Other };
        is_http_prefix = match first_line::parse(&buffer[..count]) {
            FirstLine::Http => return FirstBytes::Http,
            FirstLine::Other => return FirstBytes::Other,
            FirstLine::ToProxy { authority, is_connect } => {
                let is_known = is_routed(authority, is_connect);
                return if is_known { FirstBytes::RoutedProxy } else { FirstBytes::ToProxy };
            }
            FirstLine::MaybeHttp => true,
            FirstLine::MaybeOther => false,
        };
        peeked = count;
        if count == buffer.len() {
            buffer.resize((2 * count).min(2 * first_line::MAX_LINE_LEN), 0);
        }
        limit = Some(if is_http_prefix { header_timeout } else { silence_timeout.unwrap_or(header_timeout) });
        // The bytes of another protocol must stay readable, because its client may wait for a response.
        if is_http_prefix {
            clear_readiness(stream);
        }
    }
}

/// Whether a route may match requests for this host.
fn is_routed(snapshot: &MeshSnapshot, authority: &str, is_connect: bool) -> bool {
    let view = RequestView {
        host: route::host_without_port(authority),
        path: "/",
        query: None,
        method: if is_connect { &Method::CONNECT } else { &Method::GET },
        headers: &HeaderMap::new(),
        upgrade: None,
    };
    snapshot.table.find(&view).is_some()
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
        time::timeout,
    };

    use super::*;
    use outrigger_testkit::LIMIT;

    #[tokio::test]
    async fn an_unfinished_line_of_another_protocol_can_still_be_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        client.write_all(b"FOO /a").await.unwrap();
        stream.readable().await.unwrap();
        let found = read(&stream, |_, _| false, Some(Duration::from_millis(20)), LIMIT).await;
        let mut received = [0; 6];
        timeout(LIMIT, stream.read_exact(&mut received)).await.unwrap().unwrap();
        assert_eq!((found, &received), (FirstBytes::Other, b"FOO /a"));
    }
}
