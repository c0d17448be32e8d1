//! The application of the demo: replies with its name, and can be switched to failing or slow responses, while its
//! health check always passes. A separate process, started by the demo as `outrigger demo-app`.

use std::{
    convert::Infallible,
    io::{Read as _, Write},
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::{net::TcpListener, task::JoinSet, time::sleep};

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
    }
}

/// Delay of slow responses: far above normal latencies, far below any timeout.
pub(super) const SLOW_DELAY: Duration = Duration::from_millis(200);

/// State of a running application.
#[derive(Debug)]
struct Application {
    name: HeaderValue,
    /// Index in [`AppBehaviour::ALL`].
    behaviour: AtomicU8,
}

impl Application {
    fn behaviour(&self) -> AppBehaviour {
        AppBehaviour::ALL[usize::from(self.behaviour.load(Relaxed)) % AppBehaviour::ALL.len()]
    }

    async fn handle(&self, method: &Method, path: &str) -> Response<Full<Bytes>> {
        if method == Method::PUT
            && let Some(behaviour) = AppBehaviour::parse(path)
        {
            self.behaviour.store(behaviour as u8, Relaxed);
        }
        if path == "/" && self.behaviour() == AppBehaviour::Slow {
            sleep(SLOW_DELAY).await;
        }
        build_response(path, self.behaviour(), &self.name)
    }
}

/// Delay before accepting again when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// Parameters of the application.
#[derive(Clone, Debug)]
pub struct ApplicationParams {
    /// Address to listen on; with port 0 the kernel chooses the port.
    pub listen: SocketAddr,
    /// Sent in `x-instance` with every response.
    pub name: HeaderValue,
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
    let serving = runtime
        .spawn(serve(listener, Arc::new(Application { name: params.name, behaviour: AtomicU8::new(0) })));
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
                Ok::<_, Infallible>(application.handle(request.method(), request.uri().path()).await)
            });
            // Connection errors are caused by the client.
            let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

fn build_response(path: &str, behaviour: AppBehaviour, name: &HeaderValue) -> Response<Full<Bytes>> {
    let (status, text) = match path {
        "/" if behaviour == AppBehaviour::Failing => {
            (StatusCode::SERVICE_UNAVAILABLE, "A dependency of this application is unavailable.\n".to_owned())
        }
        "/" => {
            let name = String::from_utf8_lossy(name.as_bytes());
            (
                StatusCode::OK,
                format!("Hello from {name}, one of several instances, each with its own sidecar.\n"),
            )
        }
        "/healthz" => (StatusCode::OK, "healthy\n".to_owned()),
        _ if path == behaviour.as_str() => (StatusCode::OK, "done\n".to_owned()),
        _ => (StatusCode::NOT_FOUND, "Not found. Available paths: / and /healthz.\n".to_owned()),
    };
    let mut response = Response::new(Full::new(Bytes::from(text)));
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert("x-instance", name.clone());
    headers.insert(http::header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failing_application_still_passes_its_health_check() {
        let name = HeaderValue::from_static("api-1");
        assert_eq!(build_response("/", AppBehaviour::Failing, &name).status(), 503);
        assert_eq!(build_response("/healthz", AppBehaviour::Failing, &name).status(), 200);
    }

    #[test]
    fn every_answer_names_its_instance() {
        let name = HeaderValue::from_static("api-1");
        for (path, status) in [("/", 200), ("/healthz", 200), ("/else", 404)] {
            let response = build_response(path, AppBehaviour::Healthy, &name);
            assert_eq!((response.status().as_u16(), &response.headers()["x-instance"]), (status, &name));
        }
    }
}
