//! Finds out whether a request over HTTP/1.1 has failed because its endpoint speaks only HTTP/2. An endpoint that accepts its
//! requests is tested only when a body finds no memory in which to be kept (proxy/message/reserve.rs).

use std::{cell::RefCell, future::pending, rc::Rc, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWriteExt},
    sync::OnceCell,
    time::{sleep, timeout},
};

use super::EndpointPool;
use crate::message::http2::starts_with_settings;
use outrigger_identity::Alpn;
use outrigger_net::Stream;
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, UpstreamTls};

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
    patient_offer: LastTest<bool>,
    patient_proof: LastTest<bool>,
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
    /// Waits up to `patience` for an endpoint that is busy or paused. Cancel-safe.
    pub(crate) async fn speaks_only_http2(&self, cluster: &Cluster, patience: Option<Duration>) -> bool {
        if self.negotiates_version(cluster) {
            return false;
        }
        let verdict = self.test(cluster).await;
        let (Some(Verdict::Silent), Some(patience)) = (verdict, patience) else {
            return verdict == Some(Verdict::OnlyHttp2);
        };
        let proving = || async {
            let is_proved = self.test_slowly(cluster).await;
            if is_proved {
                self.only_http2.test.replace(Some(Rc::new(Verdict::OnlyHttp2.into())));
            }
            is_proved
        };
        let result = unfinished(&self.only_http2.patient_proof);
        timeout(patience, result.get_or_init(proving)).await == Ok(&true)
    }

    /// Whether a request that can be sent only once must use HTTP/2; `None` if the endpoint is silent for longer than
    /// `patience`. Nothing was sent yet, so it does no harm if a slow server of both versions gets HTTP/2. Cancel-safe.
    pub(crate) async fn may_need_http2(&self, cluster: &Cluster, patience: Duration) -> Option<bool> {
        let testing = || async {
            match self.test(cluster).await {
                Some(Verdict::Silent) => self.offer_patiently(cluster).await,
                verdict => verdict == Some(Verdict::OnlyHttp2),
            }
        };
        let result = unfinished(&self.only_http2.patient_offer);
        timeout(patience.saturating_add(TEST_TIMEOUT), result.get_or_init(testing)).await.ok().copied()
    }

    /// Offers both versions, and returns whether HTTP/2 is the first that the endpoint accepts. The caller limits the time.
    async fn offer_patiently(&self, cluster: &Cluster) -> bool {
        loop {
            // In this order, because a server that takes one connection at a time may ignore the preface.
            let Some(options) = self.ask(OPTIONS, cluster).await else { return false };
            let Some(preface) = self.ask(PREFACE, cluster).await else { return false };
            let (preface, mut preface_end) = tokio::io::split(preface);
            let mut ended_at = None;
            let answer_to_options = async {
                let answer = first_bytes(options).await;
                if starts_with_settings(&answer) || !is_rejection(answer) {
                    return answer;
                }
                // A server that ignores the preface then closes the connection, whereas a stalled one stays silent.
                sleep(TEST_TIMEOUT).await;
                let _ = preface_end.shutdown().await;
                ended_at = Some(clock::now());
                pending().await
            };
            let answer = tokio::select! {
                biased;
                answer = answer_to_options => answer,
                answer = first_bytes(preface) => answer,
            };
            let Some(ended_at) = ended_at.filter(|_| answer == Answer::default()) else {
                return starts_with_settings(&answer);
            };
            // A server of HTTP/2 may also drop a connection that has ended while it was stalled.
            if clock::now().since(ended_at) < TEST_TIMEOUT {
                let answer = timeout(TEST_TIMEOUT, self.answer_to(PREFACE, cluster)).await;
                return answer.ok().flatten().is_some_and(|answer| starts_with_settings(&answer));
            }
        }
    }

    /// Whether a slow endpoint speaks only HTTP/2. The caller limits the time.
    async fn test_slowly(&self, cluster: &Cluster) -> bool {
        let started = clock::now();
        if !self.offer_patiently(cluster).await {
            return false;
        }
        let accepted_at = clock::now();
        match self.answer_to(OPTIONS, cluster).await {
            Some(answer) if starts_with_settings(&answer) => true,
            Some(answer) if is_rejection(answer) => {
                // The longer of the two may include a pause, or the work of a handler.
                let latency = accepted_at.since(started).min(clock::now().since(accepted_at));
                let limit = (latency + TEST_TIMEOUT / 2).min(MAX_UNFINISHED_WAIT);
                timeout(limit, self.answer_to(UNFINISHED, cluster))
                    .await
                    .ok()
                    .flatten()
                    .is_some_and(is_rejection)
            }
            _ => false,
        }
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

    /// Sends `question` on a new connection; `None` if there is none.
    async fn ask(&self, question: &[u8], cluster: &Cluster) -> Option<Stream> {
        self.dial_with(cluster, Alpn::Http1, CONNECT_TIMEOUT, question).await.ok()
    }

    /// `None` without a connection.
    async fn answer_to(&self, question: &[u8], cluster: &Cluster) -> Option<Answer> {
        let mut stream = self.ask(question, cluster).await?;
        let answer = first_bytes(&mut stream).await;
        let _ = stream.shutdown().await;
        Some(answer)
    }
}

/// The first bytes on a connection, which are zeros if that ends before.
type Answer = [u8; 12];

async fn first_bytes(mut stream: impl AsyncRead + Unpin) -> Answer {
    let mut answer = Answer::default();
    // The header of a frame may be all that comes.
    let (start, status) = answer.split_at_mut(9);
    if stream.read_exact(start).await.is_ok() && start.starts_with(b"HTTP/") {
        let _ = stream.read_exact(status).await;
    }
    answer
}

fn is_rejection(answer: Answer) -> bool {
    !answer.starts_with(b"HTTP/") || answer.ends_with(b" 400")
}

/// With an empty SETTINGS frame (RFC 9113 §3.4).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";
/// Concerns no resource (RFC 9110 §9.3.7). Most servers of both versions answer it, which ends the test early.
const OPTIONS: &[u8] = b"OPTIONS * HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
/// A server that speaks HTTP/1.1 waits for the rest until the test times out, even if it drops all complete requests. Longer than
/// the 24 bytes that a server of HTTP/2 may read before it looks at them.
const UNFINISHED: &[u8] = b"GET / HTTP/1.1\r\naccept: */*\r\n";
/// In the end, a server of HTTP/1.1 gives up on [`UNFINISHED`], too. That must not count as a rejection, or it would get a
/// request twice.
const MAX_UNFINISHED_WAIT: Duration = Duration::from_secs(4);
/// Long, so that an endpoint with a full backlog counts as silent rather than closed.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(120);
/// For each question. Short, because it delays the retry of a request that has failed for another reason.
const TEST_TIMEOUT: Duration = Duration::from_secs(1);
