//! Finds out whether a request over HTTP/1.1 has failed because its endpoint speaks only HTTP/2. An endpoint that accepts its
//! requests is tested only when a body finds no memory in which to be kept (proxy/message/reserve.rs).

use std::{cell::RefCell, rc::Rc, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::OnceCell,
    time::timeout,
};

use super::EndpointPool;
use crate::message::http2::starts_with_settings;
use outrigger_identity::Alpn;
use outrigger_snapshot::{Cluster, UpstreamTls};

/// What is known about one endpoint.
#[derive(Default)]
pub(crate) struct OnlyHttp2 {
    /// The result of the last test. Requests that fail together share it.
    test: RefCell<Option<Rc<OnceCell<bool>>>>,
}

impl OnlyHttp2 {
    /// Whether the last test has shown it.
    pub(crate) fn is_known(&self) -> bool {
        self.test.borrow().as_ref().is_some_and(|result| result.get() == Some(&true))
    }

    /// Called when the endpoint has rejected HTTP/2: another program has taken its port.
    pub(super) fn forget(&self) {
        self.test.take();
    }
}

impl EndpointPool {
    /// Whether the endpoint accepts HTTP/2 and rejects HTTP/1.1 unread. It has then processed no request of that version.
    /// Cancel-safe.
    pub(crate) async fn speaks_only_http2(&self, cluster: &Cluster) -> bool {
        // TLS negotiates the version.
        if matches!(cluster.tls, UpstreamTls::External(_))
            || cluster.tls.peer(&self.endpoint.borrow().address).is_some()
        {
            return false;
        }
        let result = {
            let mut last = self.only_http2.test.borrow_mut();
            // A test that ended before this failure may have been about another program.
            last.take_if(|result| result.initialized());
            Rc::clone(last.get_or_insert_default())
        };
        let testing = async {
            let is_rejection = |answer: [u8; 12]| !answer.starts_with(b"HTTP/") || answer.ends_with(b" 400");
            Some(
                starts_with_settings(&self.answer_to(PREFACE, cluster).await?)
                    && is_rejection(self.answer_to(OPTIONS, cluster).await?)
                    && is_rejection(self.answer_to(UNFINISHED, cluster).await?),
            )
        };
        // A closed port says nothing about the next program that listens there.
        let testing = || async { timeout(TEST_TIMEOUT, testing).await.unwrap_or(Some(false)).ok_or(()) };
        result.get_or_try_init(testing).await == Ok(&true)
    }

    /// Returns the first bytes of the answer on a new connection, which are zeros if that ends before. `None` without a
    /// connection.
    async fn answer_to(&self, question: &[u8], cluster: &Cluster) -> Option<[u8; 12]> {
        let mut stream = self.dial_with(cluster, Alpn::Http1, TEST_TIMEOUT, question).await.ok()?;
        let mut answer = [0; 12];
        // The header of a frame may be all that comes.
        let (start, status) = answer.split_at_mut(9);
        if stream.read_exact(start).await.is_ok() && start.starts_with(b"HTTP/") {
            let _ = stream.read_exact(status).await;
        }
        let _ = stream.shutdown().await;
        Some(answer)
    }
}

/// With an empty SETTINGS frame (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Concerns no resource (RFC 9110 §9.3.7). Most servers of both versions answer it, which ends the test early.
const OPTIONS: &[u8] = b"OPTIONS * HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
/// A server that speaks HTTP/1.1 waits for the rest until the test times out, even if it drops all complete requests. Longer than
/// the 24 bytes that a server of HTTP/2 may read before it looks at them.
const UNFINISHED: &[u8] = b"GET / HTTP/1.1\r\naccept: */*\r\n";
/// Short, because it delays the retry of a request that has failed for another reason.
const TEST_TIMEOUT: Duration = Duration::from_secs(1);
