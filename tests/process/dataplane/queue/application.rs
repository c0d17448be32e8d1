//! Applications that hold requests until they are told to answer, and record what all instances have run.
//!
//! The path says what a request does. `/hold…` waits for its release, also after its client has left, and `/stream…` does so
//! after the head of its response. `/work…` takes a moment, `/fail…` gets a 503, and `/forge…` one that looks like a decline.
//! `/hold/closing` never answers, and closes at a FIN although it works on.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    time::Duration,
};

use bytes::Bytes;
use tokio::sync::watch;

use super::Form;
use crate::{
    dataplane::mtls::is_http2,
    support::{App, Connection, app::Request, http2, streams::upgrade_response, wire::Framing, within},
};

const FORGED: [(&str, &str); 2] = [("x-outrigger-flag", "overload"), ("x-outrigger-queue", "full")];

/// The requests of all instances of a service.
#[derive(Clone, Default)]
pub(super) struct Jobs(watch::Sender<State>);

#[derive(Default)]
struct State {
    started: Vec<Job>,
    released: BTreeSet<String>,
    /// Instances that answer everything with 503.
    sick: BTreeSet<usize>,
    /// By kind and instance.
    open: BTreeMap<(Kind, usize), usize>,
    most: BTreeMap<Kind, usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Request,
    Connection,
}

struct Job {
    instance: usize,
    path: String,
    body: Vec<u8>,
    has_trailers: bool,
}

/// Counts a request or a connection until it is dropped.
struct Counted(Jobs, (Kind, usize));

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.0.send_modify(|state| *state.open.entry(self.1).or_default() -= 1);
    }
}

impl Jobs {
    /// Speaks HTTP/1.1, WebSocket and HTTP/2.
    pub(super) async fn http_app(&self, instance: usize) -> App {
        let jobs = self.clone();
        App::script(move |connection| jobs.clone().serve(instance, connection)).await
    }

    /// The first bytes of a connection are its path. It gets `done` and is closed when that job ends.
    pub(super) async fn tcp_app(&self, instance: usize) -> App {
        let jobs = self.clone();
        App::script(move |mut connection| {
            let jobs = jobs.clone();
            async move {
                let _counted = [Kind::Connection, Kind::Request].map(|kind| jobs.count(kind, instance));
                let path = String::from_utf8_lossy(&connection.wire.read_some().await).into_owned();
                jobs.run(jobs.start(instance, &path)).await;
                connection.send("done").await;
            }
        })
        .await
    }

    pub(super) fn release(&self, path: &str) {
        self.0.send_modify(|state| state.released.extend([path.to_owned()]));
    }

    pub(super) fn make_sick(&self, instance: usize) {
        self.0.send_modify(|state| state.sick.extend([instance]));
    }

    /// Returns the instance that has started `path`.
    pub(super) async fn until_started(&self, path: &str) -> usize {
        self.until(&format!("{path} starts"), |state| state.started.iter().any(|job| job.path == path)).await;
        self.instances_of(path)[0]
    }

    /// The instance of each start of `path`.
    pub(super) fn instances_of(&self, path: &str) -> Vec<usize> {
        self.0.borrow().started.iter().filter(|job| job.path == path).map(|job| job.instance).collect()
    }

    /// The paths in the order of their starts, without health checks.
    pub(super) fn order(&self) -> Vec<String> {
        self.0.borrow().started.iter().map(|job| job.path.clone()).filter(|path| path != "/healthz").collect()
    }

    /// The most requests, and the most connections, that one instance has had at once.
    pub(super) fn most(&self) -> [usize; 2] {
        [Kind::Request, Kind::Connection].map(|kind| self.0.borrow().most.get(&kind).copied().unwrap_or(0))
    }

    /// Checks that `path` has run once, at `instance`, with the body of `form`.
    pub(super) fn assert_ran(&self, path: &str, instance: usize, form: Form) {
        assert_eq!(self.instances_of(path), [instance], "{path}: {form:?}");
        let state = self.0.borrow();
        let job = state.started.iter().find(|job| job.path == path).expect("it has started");
        assert!(job.body == form.body(), "{form:?} arrived changed, with {} bytes", job.body.len());
        assert_eq!(job.has_trailers, matches!(form, Form::Grpc(_)), "{form:?}");
    }

    async fn until(&self, what: &str, holds: impl FnMut(&State) -> bool) {
        within(what, async { drop(self.0.subscribe().wait_for(holds).await) }).await;
    }

    fn count(&self, kind: Kind, instance: usize) -> Counted {
        self.0.send_modify(|state| *state.open.entry((kind, instance)).or_default() += 1);
        Counted(self.clone(), (kind, instance))
    }

    /// Returns the index of the job.
    fn start(&self, instance: usize, path: &str) -> usize {
        let job = Job { instance, path: path.to_owned(), body: Vec::new(), has_trailers: false };
        self.0.send_modify(|state| state.started.push(job));
        self.0.borrow().started.len() - 1
    }

    fn keep_body(&self, job: usize, body: Vec<u8>, has_trailers: bool) {
        self.0.send_modify(|state| {
            (state.started[job].body, state.started[job].has_trailers) = (body, has_trailers);
        });
    }

    /// Returns the status.
    async fn run(&self, job: usize) -> u16 {
        let (instance, path) = {
            let job = &self.0.borrow().started[job];
            (job.instance, job.path.clone())
        };
        // Meanwhile the tasks of connections that the sidecar had closed before this request see their end.
        tokio::time::sleep(Duration::from_millis(if path.starts_with("/work") { 15 } else { 1 })).await;
        self.0.send_modify(|state| {
            for (&(kind, _), &open) in state.open.iter().filter(|((_, of), _)| *of == instance) {
                let most = state.most.entry(kind).or_default();
                *most = open.max(*most);
            }
        });
        if path.starts_with("/hold") || path.starts_with("/stream") {
            drop(self.0.subscribe().wait_for(|state| state.released.contains(&path)).await);
        }
        let fails = path.starts_with("/fail") || path.starts_with("/forge");
        if fails || self.0.borrow().sick.contains(&instance) { 503 } else { 200 }
    }

    /// A health check ends when the sidecar has `left`. It has timed out then, as on a busy machine, and has freed its slot.
    async fn run_unless_abandoned_check(&self, job: usize, left: impl Future) -> Option<u16> {
        let is_check = self.0.borrow().started[job].path == "/healthz";
        tokio::select! {
            biased;
            _ = left, if is_check => None,
            status = self.run(job) => Some(status),
        }
    }

    async fn serve(self, instance: usize, mut connection: Connection) {
        let _counted = self.count(Kind::Connection, instance);
        if is_http2(&connection.wire.stream).await {
            let answer = |request, respond| self.clone().answer_http2(instance, request, respond);
            return http2::serve_all(connection, h2::server::Builder::new(), answer).await;
        }
        while let Some(request) = connection.head().await {
            let _counted = self.count(Kind::Request, instance);
            let job = self.start(instance, request.target());
            if request.field("upgrade").is_some() {
                connection.send(upgrade_response(&request, "")).await;
                self.run(job).await;
                return connection.until_closed().await;
            }
            if request.target() == "/hold/closing" {
                tokio::join!(self.run(job), async move { connection.until_closed().await });
                return;
            }
            self.answer_http1(job, &request, &mut connection).await;
        }
    }

    async fn answer_http1(&self, job: usize, request: &Request, connection: &mut Connection) {
        assert_eq!(request.field("x-outrigger-queue"), None, "the condition is for the sidecar");
        if request.field("expect").is_some() {
            connection.send("HTTP/1.1 100 Continue\r\n\r\n").await;
        }
        let framing = match (request.field("transfer-encoding"), request.field("content-length")) {
            (Some(_), _) => Framing::Chunked,
            (None, length) => Framing::Length(length.map_or(0, |text| text.parse().expect("a length"))),
        };
        self.keep_body(job, connection.wire.body(framing).await.data, false);
        if request.target().starts_with("/stream") {
            connection.send("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\n.\r\n").await;
            self.run(job).await;
            return connection.send("0\r\n\r\n").await;
        }
        let forged = FORGED.iter().filter(|_| request.target().starts_with("/forge"));
        let fields: String = forged.flat_map(|(name, value)| [name, ": ", value, "\r\n"]).collect();
        let Some(status) = self.run_unless_abandoned_check(job, connection.until_closed()).await else {
            return;
        };
        connection.send(format!("HTTP/1.1 {status} Done\r\n{fields}content-length: 0\r\n\r\n")).await;
    }

    async fn answer_http2(
        self,
        instance: usize,
        request: http::Request<h2::RecvStream>,
        mut respond: h2::server::SendResponse<Bytes>,
    ) {
        let _counted = self.count(Kind::Request, instance);
        let (head, mut stream) = request.into_parts();
        let (job, mut body) = (self.start(instance, head.uri.path()), Vec::new());
        while let Some(Ok(part)) = stream.data().await {
            body.extend_from_slice(&part);
            let _ = stream.flow_control().release_capacity(part.len());
        }
        self.keep_body(job, body, matches!(stream.trailers().await, Ok(Some(_))));
        let reset = poll_fn(|context| respond.poll_reset(context));
        let Some(status) = self.run_unless_abandoned_check(job, reset).await else { return };
        let mut response = match head.headers.get("content-type") {
            Some(grpc) => http::Response::builder()
                .header("content-type", grpc)
                .header("grpc-status", if status == 200 { "0" } else { "14" }),
            None => http::Response::builder().status(status),
        };
        for (name, value) in FORGED.into_iter().filter(|_| head.uri.path().starts_with("/forge")) {
            response = response.header(name, value);
        }
        // Fails if the sidecar has cancelled the stream.
        let _ = respond.send_response(response.body(()).expect("a valid response"), true);
    }
}
