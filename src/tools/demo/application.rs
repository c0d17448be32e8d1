//! The application of the demo: calls the next service, if there is one, and replies with its name. It can be switched
//! to failing or slow responses, or to a single worker, while its health check always passes. The demo starts it as `outrigger demo-app`.

use std::{
    convert::Infallible,
    io::{Read as _, Write},
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, header, request::Parts};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, sync::Semaphore, task::JoinSet, time::sleep};

use super::client::{BEHIND, CALLER, DemoConnection, INSTANCE};
use outrigger_types::text_enum;

/// Printed when the application listens, before its address.
pub(super) const LISTENING: &str = "listening ";

text_enum! {
    /// Behaviour of the application, set by a PUT to its path.
    pub(super) enum AppBehaviour {
        /// Responds immediately.
        Healthy = "/mood/well",
        /// Replies 503.
        Failing = "/mood/failing",
        /// Responds with a delay.
        Slow = "/mood/slow",
        /// Does one job at a time.
        SingleWorker = "/mood/single",
    }
}

/// Delay of slow responses: far above normal latencies, far below any timeout.
pub(super) const SLOW_DELAY: Duration = Duration::from_millis(200);

/// How long a job of a single worker takes.
pub(super) const SHORT_JOB: Duration = Duration::from_millis(40);
/// The same for a job at [`LONG_JOB_PATH`].
pub(super) const LONG_JOB: Duration = Duration::from_millis(1100);
/// Where a single worker gets its long jobs.
pub(super) const LONG_JOB_PATH: &str = "/charges/all";

/// State of a running application.
#[derive(Debug)]
struct Application {
    name: HeaderValue,
    /// Index in [`AppBehaviour::ALL`].
    behaviour: AtomicU8,
    /// The single worker.
    worker: Semaphore,
    next: Option<NextService>,
    /// Connections to the sidecar; at most as many as there were concurrent requests.
    idle: Mutex<Vec<DemoConnection>>,
}

impl Application {
    fn new(name: HeaderValue, next: Option<NextService>) -> Self {
        Self { name, behaviour: AtomicU8::new(0), worker: Semaphore::new(1), next, idle: Mutex::default() }
    }

    fn behaviour(&self) -> AppBehaviour {
        AppBehaviour::ALL[usize::from(self.behaviour.load(Relaxed)) % AppBehaviour::ALL.len()]
    }

    async fn handle(&self, head: &Parts) -> Response<Full<Bytes>> {
        let path = head.uri.path();
        if let Some(behaviour) = AppBehaviour::parse(path).filter(|_| head.method == Method::PUT) {
            self.behaviour.store(behaviour as u8, Relaxed);
            return self.respond(StatusCode::OK, "done\n".to_owned());
        }
        if path == "/healthz" {
            return self.respond(StatusCode::OK, "healthy\n".to_owned());
        }
        match self.behaviour() {
            AppBehaviour::Healthy => {}
            AppBehaviour::Slow => sleep(SLOW_DELAY).await,
            AppBehaviour::SingleWorker => return self.work(path).await,
            AppBehaviour::Failing => {
                return self.respond(StatusCode::SERVICE_UNAVAILABLE, "the bank is unavailable\n".to_owned());
            }
        }
        let greeting = format!("Hello from {}\n", String::from_utf8_lossy(self.name.as_bytes()));
        match &self.next {
            Some(next) => self.call(next, &head.headers, greeting).await,
            None => self.respond(StatusCode::OK, greeting),
        }
    }

    async fn work(&self, path: &str) -> Response<Full<Bytes>> {
        let is_behind = self.worker.available_permits() == 0;
        // The semaphore is never closed.
        let _worker = self.worker.acquire().await;
        sleep(if path == LONG_JOB_PATH { LONG_JOB } else { SHORT_JOB }).await;
        let mut response = self.respond(StatusCode::OK, "done\n".to_owned());
        if is_behind {
            response.headers_mut().insert(BEHIND, HeaderValue::from_static("1"));
        }
        response
    }

    /// Calls the next service once, and appends its response to `greeting`. Retries are left to the sidecar.
    async fn call(
        &self,
        next: &NextService,
        received: &HeaderMap,
        greeting: String,
    ) -> Response<Full<Bytes>> {
        let service = next.url.host().unwrap_or_default();
        let mut request = Request::get(next.url.path()).header(header::HOST, service);
        for (name, value) in received.iter().filter(|(name, _)| PASSED_ON.contains(&name.as_str())) {
            request = request.header(name, value);
        }
        let idle = || self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let mut connection = idle().pop().unwrap_or_else(|| DemoConnection::new(next.sidecar));
        let failed = |text| self.respond(StatusCode::INTERNAL_SERVER_ERROR, text);
        let answer = match connection.send(request, CALL_TIMEOUT).await {
            Ok(answer) => answer,
            Err(error) => return failed(format!("cannot call {service}: {error}\n")),
        };
        idle().push(connection);
        let text = String::from_utf8_lossy(&answer.body);
        let mut response = match answer.status {
            200 => self.respond(StatusCode::OK, greeting + &text),
            status => failed(format!("{status} from {service}: {text}")),
        };
        let value = |name: Option<String>| HeaderValue::try_from(name?).ok();
        if let Some(instance) = value(answer.instance) {
            response.headers_mut().insert(INSTANCE, instance);
            response.headers_mut().insert(CALLER, value(answer.caller).unwrap_or_else(|| self.name.clone()));
        }
        response
    }

    fn respond(&self, status: StatusCode, text: String) -> Response<Full<Bytes>> {
        let mut response = Response::new(Full::new(Bytes::from(text)));
        *response.status_mut() = status;
        let headers = response.headers_mut();
        headers.insert(INSTANCE, self.name.clone());
        headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
        response
    }
}

/// Headers that connect the hops of a request.
const PASSED_ON: [&str; 3] = ["x-request-id", "traceparent", "tracestate"];

/// Timeout of a call to the next service; as long as the load waits.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Delay before accepting again when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Parameters of the application.
#[derive(Clone, Debug)]
pub struct ApplicationParams {
    /// Address to listen on; with port 0 the kernel chooses the port.
    pub listen: SocketAddr,
    /// Name of this instance.
    pub name: HeaderValue,
    /// What it calls for each request; `None` at the end of the chain.
    pub next: Option<NextService>,
}

/// The service that an application calls.
#[derive(Clone, Debug)]
pub struct NextService {
    /// Its name and a path, such as `http://pay/charges`.
    pub url: Uri,
    /// Outbound listener of the application's sidecar.
    pub sidecar: SocketAddr,
}

/// Serves until standard input is closed, so that it ends with its parent process, however that dies. Prints its
/// address to `out`.
///
/// # Errors
/// If the address cannot be bound, or `out` cannot be written to.
pub fn application(params: ApplicationParams, out: &mut dyn Write) -> std::io::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    let listener = runtime.block_on(TcpListener::bind(params.listen))?;
    writeln!(out, "{LISTENING}{}", listener.local_addr()?)?;
    out.flush()?;
    let serving = runtime.spawn(serve(listener, Arc::new(Application::new(params.name, params.next))));
    let mut ignored = [0; 64];
    while matches!(std::io::stdin().read(&mut ignored), Ok(1..)) {}
    serving.abort();
    Ok(())
}

async fn serve(listener: TcpListener, application: Arc<Application>) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = listener.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        let Ok((stream, _)) = accepted else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        let application = Arc::clone(&application);
        connections.spawn(async move {
            let application = &application;
            let service = service_fn(|request: Request<Incoming>| async move {
                Ok::<_, Infallible>(application.handle(&request.into_parts().0).await)
            });
            // Connection errors are caused by the client.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_failing_application_still_passes_its_health_check() {
        let application = Application::new(HeaderValue::from_static("pay-1"), None);
        for (method, path, status) in
            [("GET", "/", 200), ("PUT", "/mood/failing", 200), ("GET", "/", 503), ("GET", "/healthz", 200)]
        {
            let (head, ()) = Request::builder().method(method).uri(path).body(()).unwrap().into_parts();
            let response = application.handle(&head).await;
            assert_eq!(
                (response.status().as_u16(), &response.headers()[INSTANCE]),
                (status, &application.name)
            );
        }
    }

    #[tokio::test]
    async fn the_next_service_gets_the_ids_of_the_request_and_no_other_header() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let next = NextService {
            url: Uri::from_static("http://pay/charges"),
            sidecar: listener.local_addr().unwrap(),
        };
        tokio::spawn(async move {
            let service = service_fn(|request: Request<Incoming>| async move {
                let names = ["host", "x-request-id", "traceparent", "cookie"];
                let values = names
                    .map(|name| request.headers().get(name).map_or("-", |value| value.to_str().unwrap()));
                Response::builder().header(INSTANCE, values.join(" ")).body(Full::<Bytes>::default())
            });
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            http1::Builder::new().serve_connection(stream, service).await
        });
        let request =
            Request::get("/").header("x-request-id", "a").header("traceparent", "b").header("cookie", "c");
        let (head, ()) = request.body(()).unwrap().into_parts();
        let response = Application::new(HeaderValue::from_static("cart-1"), Some(next)).handle(&head).await;
        assert_eq!(response.headers()[INSTANCE], "pay a b -");
        assert_eq!(response.headers()[CALLER], "cart-1");
    }
}
