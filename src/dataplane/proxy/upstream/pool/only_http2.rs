//! Finds out whether a request over HTTP/1.1 has failed because its endpoint speaks only HTTP/2. An endpoint that accepts its
//! requests is tested only when a body finds no memory in which to be kept (proxy/message/reserve.rs).

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::Duration,
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::OnceCell,
    time::timeout,
};

use super::EndpointPool;
use crate::message::http2::starts_with_settings;
use outrigger_identity::Alpn;
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, UpstreamTls};
use outrigger_types::Mono;

/// The result of the last test. Concurrent requests share it, because their connections could fill the endpoint's backlog.
type LastTest<T> = RefCell<Option<Rc<OnceCell<T>>>>;

/// Returns the test that is running, or a new one. One that has ended may have been about another program.
fn unfinished<T>(last: &LastTest<T>) -> Rc<OnceCell<T>> {
    let mut last = last.borrow_mut();
    last.take_if(|result| result.initialized());
    Rc::clone(last.get_or_insert_default())
}

/// What is known about one endpoint.
#[derive(Default)]
pub(crate) struct OnlyHttp2 {
    test: LastTest<Verdict>,
    patient_test: LastTest<bool>,
    /// When it last responded over a new HTTP/1.1 connection.
    responded_at: Cell<Option<Mono>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Verdict {
    OnlyHttp2,
    Other,
    /// It has not answered a question in time.
    Silent,
}

impl OnlyHttp2 {
    /// Whether the last test has shown it.
    pub(crate) fn is_known(&self) -> bool {
        self.test.borrow().as_ref().is_some_and(|result| result.get() == Some(&Verdict::OnlyHttp2))
    }

    /// Called when the endpoint has responded over a new HTTP/1.1 connection.
    pub(crate) fn rule_out(&self) {
        self.responded_at.set(Some(clock::now()));
    }

    /// Whether that is as recent as the result of a test would be.
    pub(crate) fn is_ruled_out(&self) -> bool {
        self.responded_at.get().is_some_and(|at| clock::now().since(at) < TEST_TIMEOUT)
    }

    /// Called when the endpoint has rejected HTTP/2: another program has taken its port.
    pub(super) fn forget(&self) {
        self.test.take();
    }
}

impl EndpointPool {
    /// Whether TLS settles the version, so that no test is needed.
    pub(crate) fn negotiates_version(&self, cluster: &Cluster) -> bool {
        matches!(cluster.tls, UpstreamTls::External(_))
            || cluster.tls.peer(&self.endpoint.borrow().address).is_some()
    }

    /// Whether the endpoint accepts HTTP/2 and rejects HTTP/1.1 unread. It has then processed no request of that version.
    /// Cancel-safe.
    pub(crate) async fn speaks_only_http2(&self, cluster: &Cluster) -> bool {
        !self.negotiates_version(cluster) && self.test(cluster).await == Some(Verdict::OnlyHttp2)
    }

    /// Like [`Self::speaks_only_http2`], but waits for an endpoint that is busy or paused; `None` if that exceeds `patience`.
    pub(crate) async fn test_patiently(&self, cluster: &Cluster, patience: Duration) -> Option<bool> {
        let testing = || async {
            let verdict = self.test(cluster).await;
            if verdict != Some(Verdict::Silent) {
                return verdict == Some(Verdict::OnlyHttp2);
            }
            // A working server may ignore one of the two.
            let answer = tokio::select! {
                biased;
                answer = self.answer_to(OPTIONS, cluster) => answer,
                answer = self.answer_to(PREFACE, cluster) => answer,
            };
            answer.is_some_and(is_rejection) && self.speaks_only_http2(cluster).await
        };
        let result = unfinished(&self.only_http2.patient_test);
        timeout(patience.saturating_add(TEST_TIMEOUT), result.get_or_init(testing)).await.ok().copied()
    }

    /// `None` without a connection: a closed port says nothing about the next program that listens there.
    async fn test(&self, cluster: &Cluster) -> Option<Verdict> {
        let result = unfinished(&self.only_http2.test);
        let testing = || async {
            for question in [PREFACE, OPTIONS, UNFINISHED] {
                let Ok(answer) = timeout(TEST_TIMEOUT, self.answer_to(question, cluster)).await else {
                    return Ok(Verdict::Silent);
                };
                let answer = answer.ok_or(())?;
                if !(if question == PREFACE { starts_with_settings(&answer) } else { is_rejection(answer) }) {
                    return Ok::<_, ()>(Verdict::Other);
                }
            }
            Ok(Verdict::OnlyHttp2)
        };
        result.get_or_try_init(testing).await.ok().copied()
    }

    /// Returns the first bytes of the answer on a new connection, which are zeros if that ends before. `None` without a
    /// connection.
    async fn answer_to(&self, question: &[u8], cluster: &Cluster) -> Option<[u8; 12]> {
        let mut stream = self.dial_with(cluster, Alpn::Http1, CONNECT_TIMEOUT, question).await.ok()?;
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

fn is_rejection(answer: [u8; 12]) -> bool {
    !answer.starts_with(b"HTTP/") || answer.ends_with(b" 400")
}

/// With an empty SETTINGS frame (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Concerns no resource (RFC 9110 §9.3.7). Most servers of both versions answer it, which ends the test early.
const OPTIONS: &[u8] = b"OPTIONS * HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
/// A server that speaks HTTP/1.1 waits for the rest until the test times out, even if it drops all complete requests. Longer than
/// the 24 bytes that a server of HTTP/2 may read before it looks at them.
const UNFINISHED: &[u8] = b"GET / HTTP/1.1\r\naccept: */*\r\n";
/// Long, so that an endpoint with a full backlog counts as silent rather than closed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// For each question. Short, because it delays the retry of a request that has failed for another reason.
const TEST_TIMEOUT: Duration = Duration::from_secs(1);
