//! Instances that decline requests, and the one queue of `service.concurrency.limit`. This file has what the tests share: the
//! sidecars of the service `api` and of its callers, and the forms of requests.

mod application;
mod declines;
mod leaving;
mod limit;
mod streams;

use std::{net::SocketAddr, ops::Deref};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue};
use serde_json::{Value, json};
use tokio::task::JoinHandle;

use self::application::Jobs;
use crate::{
    dataplane::mtls::{callee_config, mtls_config},
    support::{
        App, Client, Sidecar,
        authority::{Authority, CertDir},
        eventually,
        http2::{Http2, Http2Response},
        sidecar::{api, free_address, with},
    },
};

const WAITING: &str = "outrigger_queue_waiting";
const TAKEN: &str = "outrigger_slots_taken";

/// A sidecar with its certificate.
struct Member {
    sidecar: Sidecar,
    _folder: CertDir,
}

impl Deref for Member {
    type Target = Sidecar;

    fn deref(&self) -> &Sidecar {
        &self.sidecar
    }
}

impl Member {
    async fn change(&mut self, change: Value) {
        self.sidecar.edit(change);
        let (status, answer) = self.reload().await;
        assert_eq!(status, 200, "{answer}");
    }
}

/// The service `api`. Its instances also take clients without a sidecar.
struct Service {
    authority: Authority,
    jobs: Jobs,
    config: Value,
    apps: Vec<App>,
    instances: Vec<Member>,
}

impl Service {
    async fn start(instances: usize, config: Value) -> Self {
        let (authority, jobs) = (Authority::new("mesh"), Jobs::default());
        let mut service = Self { authority, jobs, config, apps: Vec::new(), instances: Vec::new() };
        for _ in 0..instances {
            service.add_instance().await;
        }
        service
    }

    async fn add_instance(&mut self) {
        let number = self.instances.len();
        let is_tcp = self.config["service"]["protocol"] == "tcp";
        let app = if is_tcp { self.jobs.tcp_app(number).await } else { self.jobs.http_app(number).await };
        let folder = CertDir::for_service(&self.authority, "api");
        let config =
            with(callee_config(&app, &folder, "permissive"), json!({ "service": { "protocol": "auto" } }));
        let sidecar = Sidecar::start(with(config, self.config.clone())).await;
        self.apps.push(app);
        self.instances.push(Member { sidecar, _folder: folder });
    }

    fn endpoints(&self) -> Vec<String> {
        self.instances.iter().map(|instance| instance.inbound().to_string()).collect()
    }

    /// Starts a sidecar of `web` that knows all instances.
    async fn caller(&self, config: Value) -> Member {
        self.named_caller("web", config).await
    }

    async fn named_caller(&self, name: &str, config: Value) -> Member {
        let folder = CertDir::for_service(&self.authority, name);
        // A file must list an endpoint, so a service without instances has one that is gone.
        let endpoints =
            if self.instances.is_empty() { vec![free_address().to_string()] } else { self.endpoints() };
        let config = mtls_config(name, &folder, "strict", with(api(&endpoints), config));
        Member { sidecar: Sidecar::start(config).await, _folder: folder }
    }

    /// Starts the job `path` at `instance`, as a client without a sidecar.
    async fn occupy(&self, instance: usize, path: &str) -> JoinHandle<u16> {
        let call = post(self.instances[instance].inbound(), path);
        self.jobs.until_started(path).await;
        call
    }

    /// Waits until no slot of any instance is taken.
    async fn until_idle(&self) {
        until_sum(TAKEN, &self.instances.iter().collect::<Vec<_>>(), 0).await;
    }
}

/// The configuration of an instance with a limit.
fn limit(slots: usize) -> Value {
    json!({ "service": { "concurrency": { "limit": slots } } })
}

/// The configuration of a caller with these settings for `api`.
fn calling(settings: Value) -> Value {
    let mut config = json!({});
    config["services"]["api"] = settings;
    config
}

/// Waits until the gauge `name` of `members` adds up to exactly `sum`.
async fn until_sum(name: &str, members: &[&Member], sum: u32) {
    eventually(&format!("{name} adds up to {sum}"), async || {
        let mut found = 0.0;
        for member in members {
            found += member.metric(name, &[]).await;
        }
        (found == f64::from(sum)).then_some(())
    })
    .await;
}

/// Returns a POST with additional header `fields`.
fn request(path: &str, fields: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("POST {path} HTTP/1.1\r\nhost: api\r\n{fields}content-length: {}\r\n\r\n", body.len());
    [head.as_bytes(), body].concat()
}

/// Sends `bytes` on a new connection, and leaves it open.
async fn begin(address: SocketAddr, bytes: impl AsRef<[u8]>) -> Client {
    let mut client = Client::connect(address).await;
    client.send(bytes).await;
    client
}

/// Sends a small POST in a task, which returns the status.
fn post(address: SocketAddr, path: &str) -> JoinHandle<u16> {
    Form::Length(5).send(address, path)
}

async fn status(call: JoinHandle<u16>) -> u16 {
    call.await.expect("the client must get a response")
}

/// How a client sends a body of so many bytes.
#[derive(Clone, Copy, Debug)]
enum Form {
    Length(usize),
    Chunked(usize),
    /// With a length, after a 100.
    Expecting(usize),
    /// Over HTTP/2, without a length and with trailers.
    Grpc(usize),
}

impl Form {
    /// Each form with a small body, one above `retry.max_body`, and one above all buffers and windows.
    fn all() -> impl Iterator<Item = Self> {
        let forms = [Self::Length, Self::Chunked, Self::Expecting, Self::Grpc];
        [5, 100_000, 5_000_000].into_iter().flat_map(move |size| forms.map(|form| form(size)))
    }

    /// Its bytes show a piece that is lost, repeated or moved.
    fn body(self) -> Vec<u8> {
        let (Self::Length(size) | Self::Chunked(size) | Self::Expecting(size) | Self::Grpc(size)) = self;
        let mut body = (0..=250).collect::<Vec<u8>>().repeat(size / 251 + 1);
        body.truncate(size);
        body
    }

    /// Sends a POST in a task, which returns the status.
    fn send(self, address: SocketAddr, path: &str) -> JoinHandle<u16> {
        let (path, body) = (path.to_owned(), self.body());
        tokio::spawn(async move {
            let mut client = match self {
                Self::Length(_) => begin(address, request(&path, "", &body)).await,
                Self::Chunked(_) => begin(address, chunked(&path, &body)).await,
                Self::Expecting(size) => {
                    let whole = request(&path, "expect: 100-continue\r\n", &body);
                    let mut client = begin(address, &whole[..whole.len() - size]).await;
                    let head = client.head().await.expect("a response");
                    assert_eq!(head.start_line, "HTTP/1.1 100 Continue", "{head:?}");
                    client.send(body).await;
                    client
                }
                Self::Grpc(_) => return call_grpc(address, &path, body).await,
            };
            let response = client.response().await;
            assert!(response.informational.is_empty(), "{self:?} got {:?}", response.informational);
            response.status
        })
    }
}

fn chunked(path: &str, body: &[u8]) -> Vec<u8> {
    let mut bytes =
        format!("POST {path} HTTP/1.1\r\nhost: api\r\ntransfer-encoding: chunked\r\n\r\n").into_bytes();
    for chunk in body.chunks(30_000).chain([&[][..]]) {
        bytes.extend([format!("{:x}\r\n", chunk.len()).as_bytes(), chunk, b"\r\n"].concat());
    }
    bytes
}

/// Returns 503 for a call that fails with a status of gRPC.
async fn call_grpc(address: SocketAddr, path: &str, body: Vec<u8>) -> u16 {
    let request = http::Request::post(format!("http://api{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Bytes::from(body))
        .expect("a valid request");
    let mut trailers = HeaderMap::new();
    trailers.insert("x-end", HeaderValue::from_static("1"));
    let response = Http2::connect(address).await.begin(request, Some(trailers)).await;
    let response = Http2Response::read(response).await.expect("a whole response");
    if response.field("grpc-status").is_some_and(|code| code != "0") { 503 } else { response.status }
}
