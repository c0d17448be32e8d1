//! Learns which version of HTTP an endpoint with `protocol: auto` gets, before a request that depends on it is sent (ADR 0081).
//! It is sent at most one request for that: a server of HTTP/1 takes the preface of HTTP/2 for one, and any other gets `OPTIONS /`.

use std::{
    rc::Rc,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use http::StatusCode;
use tokio::{io::AsyncReadExt as _, time::timeout};

use super::{ConnectionOptions, EndpointPool, H2Lease, connect};
use crate::message::error::ProxyError;
use outrigger_identity::{Alpn, external::ExternalTls};
use outrigger_net::tls;
use outrigger_rt::clock;
use outrigger_snapshot::{Cluster, UpstreamTls};

/// The version that a request gets from a server of both.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Preference {
    /// Its clients then share no connection, and it need not cope with what only HTTP/2 permits.
    Http1,
    Http2,
}

/// What one endpoint has shown of its protocols. All workers share it.
#[derive(Default)]
pub(crate) struct KnownProtocols {
    /// Whether it has accepted HTTP/2.
    http2: Mutex<Option<bool>>,
    has_served_http1: AtomicBool,
    /// Whether it has accepted HTTP/2, and not answered a question over HTTP/1.1.
    lacks_http1: AtomicBool,
    /// Number of its latest responses over HTTP/1.1 that [`may_reject_version`].
    rejections: AtomicU32,
    /// Held while the question is open.
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Number of questions that found no connection. Wraps.
    failures: AtomicU32,
}

impl KnownProtocols {
    /// Whether a request gets HTTP/2; `None` if the endpoint has to be asked.
    pub(crate) fn gets_http2(&self, preference: Preference) -> Option<bool> {
        match (self.http2(), preference) {
            (_, Preference::Http1) if self.has_served_http1() => Some(false),
            (Some(true), Preference::Http1) if !self.lacks_http1.load(Relaxed) => None,
            (answer, _) => answer,
        }
    }

    fn http2(&self) -> Option<bool> {
        *self.http2.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_http2(&self, answer: Option<bool>) {
        *self.http2.lock().unwrap_or_else(PoisonError::into_inner) = answer;
        if answer != Some(true) {
            self.lacks_http1.store(false, Relaxed);
        }
    }

    pub(crate) fn has_served_http1(&self) -> bool {
        self.has_served_http1.load(Relaxed)
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.has_served_http1() && self.http2().is_none()
    }

    /// Takes note of a response over HTTP/1.1.
    #[inline]
    pub(crate) fn on_http1_response(&self, status: StatusCode) {
        if may_reject_version(status) {
            if self.rejections.fetch_add(1, Relaxed) == MAX_REJECTIONS - 1 {
                self.doubt_http1();
            }
        // Reading first keeps the workers' caches shared.
        } else if shows_http1(status) && (!self.has_served_http1() || self.rejections.load(Relaxed) > 0) {
            self.has_served_http1.store(true, Relaxed);
            self.rejections.store(0, Relaxed);
        }
    }

    /// Called when another program may have taken the port, so that the next request that can use HTTP/2 asks again.
    pub(crate) fn doubt_http1(&self) {
        self.has_served_http1.store(false, Relaxed);
        self.http2.lock().unwrap_or_else(PoisonError::into_inner).take_if(|speaks_http2| !*speaks_http2);
    }
}

/// A gateway error may be that of a sidecar in between.
fn shows_http1(status: StatusCode) -> bool {
    !may_reject_version(status) && !(502..=504).contains(&status.as_u16())
}

/// Whether a server that speaks only HTTP/2 may answer HTTP/1.1 with this status. So may any application.
pub(crate) fn may_reject_version(status: StatusCode) -> bool {
    matches!(
        status,
        StatusCode::BAD_REQUEST | StatusCode::UPGRADE_REQUIRED | StatusCode::HTTP_VERSION_NOT_SUPPORTED
    )
}

impl EndpointPool {
    /// Like [`KnownProtocols::gets_http2`], but asks the endpoint, or waits for another request that does. `host` is that of the
    /// request. Cancel-safe: the question stays open for the next request.
    ///
    /// # Errors
    /// If there is no connection.
    #[expect(clippy::disallowed_methods, reason = "one for each endpoint at a time, with a timeout")]
    pub(crate) async fn gets_http2(
        self: &Rc<Self>,
        cluster: &Arc<Cluster>,
        options: ConnectionOptions,
        preference: Preference,
        host: &[u8],
    ) -> Result<bool, ProxyError> {
        let known = &self.protocols;
        let failures = known.failures.load(Relaxed);
        let turn = Arc::clone(&known.turn).lock_owned().await;
        if let Some(answer) = known.gets_http2(preference) {
            return Ok(answer);
        }
        if known.failures.load(Relaxed) != failures {
            // Otherwise the waiting requests would run into the same timeout, one after the other.
            return Err(ProxyError::shared_dial());
        }
        let text = [b"OPTIONS / HTTP/1.1\r\nHost: ", host, b"\r\nConnection: close\r\n\r\n"].concat();
        let question =
            Question { pool: Rc::clone(self), cluster: Arc::clone(cluster), options, preference, text };
        let asking = tokio::task::spawn_local(async move {
            let _turn = turn;
            let asked = question.ask().await;
            question.pool.protocols.failures.fetch_add(asked.is_err().into(), Relaxed);
            asked
        });
        asking.await.unwrap_or_else(|_| Err(ProxyError::shared_dial()))?;
        Ok(known.gets_http2(preference) == Some(true))
    }
}

struct Question {
    pool: Rc<EndpointPool>,
    cluster: Arc<Cluster>,
    options: ConnectionOptions,
    preference: Preference,
    /// Its form in HTTP/1.1. The method is safe (RFC 9110 §9.2.1); nginx would reject the target `*`.
    text: Vec<u8>,
}

impl Question {
    async fn ask(&self) -> Result<(), ProxyError> {
        let known = &self.pool.protocols;
        let prefers_http1 = self.preference == Preference::Http1;
        if let UpstreamTls::External(tls) = &self.cluster.tls {
            // HTTP/1.1 comes first, because servers log a protocol that they reject.
            if prefers_http1 && self.negotiates(tls, Alpn::Http1).await {
                known.has_served_http1.store(true, Relaxed);
                return Ok(());
            }
            known.set_http2(Some(self.negotiates(tls, Alpn::Http2).await));
        } else {
            if known.http2().is_none() {
                known.set_http2(Some(self.accepts_preface().await?));
            }
            if known.gets_http2(self.preference).is_none() {
                // Without an answer it gets HTTP/2, which it has accepted.
                let _ = timeout(MAX_WAIT, self.ask_over_http1()).await;
            }
        }
        if prefers_http1 {
            known.lacks_http1.store(known.http2() == Some(true) && !known.has_served_http1(), Relaxed);
        }
        Ok(())
    }

    /// Opens a connection for HTTP/2, which stays in the pool if the endpoint accepts it.
    async fn accepts_preface(&self) -> Result<bool, ProxyError> {
        let lease = H2Lease::checkout(&self.pool, &self.cluster, self.options, clock::now()).await?;
        let speaks_http1 = async {
            tokio::time::sleep(SILENCE).await;
            self.ask_over_http1().await
        };
        let answered = async {
            tokio::select! {
                biased;
                is_accepted = lease.is_accepted() => is_accepted,
                true = speaks_http1 => false,
            }
        };
        let is_accepted = timeout(MAX_WAIT, answered).await == Ok(true);
        lease.on_response();
        if !is_accepted {
            lease.close();
        }
        Ok(is_accepted)
    }

    /// Returns whether the answer shows that the endpoint serves HTTP/1.1.
    async fn ask_over_http1(&self) -> bool {
        let dialing =
            self.pool.dial_with(&self.cluster, Alpn::Http1, self.options.connect_timeout, &self.text);
        let Ok(mut stream) = dialing.await else { return false };
        let mut start = *b"HTTP/1.1 ???";
        let is_http1 = stream.read_exact(&mut start).await.is_ok() && start.starts_with(b"HTTP/1.");
        let status = StatusCode::from_bytes(&start[b"HTTP/1.1 ".len()..]).ok().filter(|_| is_http1);
        let is_served = status.is_some_and(shows_http1);
        self.pool.protocols.has_served_http1.fetch_or(is_served, Relaxed);
        // Servers log a client that leaves in the middle of a response.
        let _ =
            timeout(Duration::from_millis(100), tokio::io::copy(&mut stream, &mut tokio::io::sink())).await;
        is_served
    }

    /// A failure counts as no: the attempt over HTTP/1.1 then meets it too, reports it, and has the question asked again.
    async fn negotiates(&self, tls: &ExternalTls, alpn: Alpn) -> bool {
        let endpoint = Arc::clone(&self.pool.endpoint.borrow());
        let Ok(stream) = connect(&endpoint, self.options.connect_timeout).await else { return false };
        let tls = tls.to_endpoint(endpoint.host.as_deref(), &endpoint.address);
        tls::negotiates(stream, &tls, alpn, self.options.connect_timeout).await
    }
}

/// Nearly all servers answer the preface or close the connection. After this silence, the endpoint is asked over HTTP/1.1 too,
/// and its first answer counts: it may ignore the preface, or be busy.
const SILENCE: Duration = Duration::from_secs(3);
/// Ends a question that has no answer at all.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// After this many in a row the endpoint is asked again, once. A single one is more likely the application's.
const MAX_REJECTIONS: u32 = 3;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_rejections_in_a_row_raise_the_question_again_and_only_once() {
        let known = KnownProtocols::default();
        let respond = |statuses: &[u16]| {
            statuses
                .iter()
                .for_each(|status| known.on_http1_response(StatusCode::from_u16(*status).unwrap()));
            !known.is_empty()
        };
        assert!(!respond(&[505, 502]));
        assert!(respond(&[404, 400, 400, 200, 400, 426]));
        assert!(!respond(&[505]));
        known.set_http2(Some(false));
        assert!(respond(&[400; 10]));
    }
}
