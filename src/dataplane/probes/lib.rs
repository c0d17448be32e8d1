//! Runs the probes and HTTP hooks of a pod for the kubelet, whose own connections would be redirected and only tell
//! whether the sidecar listens. `inject` points them here; `admin` serves them on the metrics listener.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test owns its tasks and its time"))]

mod connection;
mod grpc;
mod http_get;
mod kubelet;
mod location;
mod probe;
#[cfg(test)]
mod tests;

use std::{
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use http::{Method, Request, Response, StatusCode, header};

use self::connection::ProbeError;
pub use self::{
    kubelet::{Kubelet, NODE_VARIABLE},
    probe::{HOOK_TIMEOUT_SECONDS, PATH_PREFIX, Probe, Protocol, VARIABLE},
};
use outrigger_types::Live;

/// The probes of this pod.
#[derive(Debug, Default)]
pub struct Probes {
    /// Each with whether its last run failed.
    all: Vec<(Probe, AtomicBool)>,
    /// Only it may run a hook.
    pub kubelet: Kubelet,
    /// Why the sidecar has not started; `None` once it has.
    obstacle: Option<Arc<Live<String>>>,
}

/// The connection must be closed without a response. For a hook, the kubelet takes any response for a success.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the application did not respond to the hook")]
pub struct NoResponse;

impl Probes {
    /// Parses the value of [`VARIABLE`], which may be empty.
    ///
    /// # Errors
    /// If it is no list of [`Probe`]s in JSON.
    pub fn parse(text: &str, kubelet: Kubelet) -> Result<Self, serde_json::Error> {
        let probes: Vec<Probe> = if text.is_empty() { Vec::new() } else { serde_json::from_str(text)? };
        let all = probes.into_iter().map(|probe| (probe, AtomicBool::new(false))).collect();
        Ok(Self { all, kubelet, obstacle: None })
    }

    /// For a sidecar that cannot start yet: its own probe fails, and the pod's event has the present `reason`.
    pub fn waiting(reason: Arc<Live<String>>) -> Self {
        Self { obstacle: Some(reason), ..Self::default() }
    }

    /// Runs the probe that `request` names against `own`, the address at which the request arrived. `None` if it names
    /// none. Any `peer` may ask for a probe, so the application gets nothing of the request but the version of the kubelet,
    /// and only the kubelet learns more of the application than its status. Cancel-safe: dropping the future ends the probe.
    pub async fn respond(
        &self,
        request: &Request<()>,
        peer: IpAddr,
        own: IpAddr,
    ) -> Option<Result<Response<String>, NoResponse>> {
        let agent = request.headers().get(header::USER_AGENT);
        let claims_probe = agent.is_some_and(|agent| agent.as_bytes().starts_with(b"kube-probe/"));
        if claims_probe {
            self.kubelet.record_probe(peer);
        }
        if request.uri().path().starts_with(CAUSE_PREFIX) {
            return Some(Err(NoResponse));
        }
        if let Some(reason) = self.obstacle.as_ref().filter(|_| claims_probe) {
            return Some(redirect_to_cause(&reason.load()));
        }
        let name =
            request.uri().path().strip_prefix(PATH_PREFIX).filter(|_| request.method() == Method::GET)?;
        let (probe, was_failing) = self.all.iter().find(|(probe, _)| probe.name == name)?;
        if probe.is_hook() && !self.kubelet.is_at(peer) {
            tracing::debug!(hook = name, %peer, "only the kubelet may run a hook");
            return Some(Err(NoResponse));
        }
        let result = run(probe, SocketAddr::new(own.to_canonical(), probe.port), user_agent(request)).await;
        match (&result, was_failing.swap(result.is_err(), Relaxed)) {
            (Err(error), false) => tracing::info!(probe = name, %error, "the application fails a probe"),
            (Ok(()), true) => tracing::info!(probe = name, "the application passes a probe again"),
            (Err(_), true) | (Ok(()), false) => {}
        }
        let (status, text) = match result {
            Ok(()) => (StatusCode::OK, "passed\n"),
            Err(ProbeError::Status(status)) if status.as_u16() >= 400 => (status, FAILED),
            Err(_) if probe.is_hook() => return Some(Err(NoResponse)),
            Err(error) if claims_probe && self.kubelet.is_at(peer) => {
                return Some(redirect_to_cause(&error.to_string()));
            }
            Err(_) => (StatusCode::SERVICE_UNAVAILABLE, FAILED),
        };
        let mut response = Response::new(text.to_owned());
        *response.status_mut() = status;
        Some(Ok(response))
    }
}

/// The event of a failed probe has neither the body nor the reason phrase of a response, but it has the URL of a request
/// that got no response. So the kubelet is sent to a path that spells the cause, and gets no response there.
fn redirect_to_cause(cause: &str) -> Result<Response<String>, NoResponse> {
    let words = cause.split(|c: char| !c.is_ascii_alphanumeric() && !".:,".contains(c));
    let words: Vec<_> = words.filter(|word| !word.is_empty()).take(MAX_CAUSE_WORDS).collect();
    Response::builder()
        .status(StatusCode::TEMPORARY_REDIRECT)
        .header(header::LOCATION, format!("{CAUSE_PREFIX}{}", words.join("_")))
        .body(FAILED.to_owned())
        .map_err(|_| NoResponse)
}

async fn run(probe: &Probe, address: SocketAddr, user_agent: &str) -> Result<(), ProbeError> {
    let running = async {
        match probe.protocol {
            Protocol::Http | Protocol::Https => Box::pin(http_get::check(probe, address, user_agent)).await,
            Protocol::Tcp => connection::open(address, probe.timeout()).await.map(drop),
            Protocol::Grpc => Box::pin(grpc::check(probe, address, user_agent)).await,
        }
    };
    tokio::time::timeout(probe.timeout(), running).await.unwrap_or(Err(ProbeError::TimedOut(probe.timeout())))
}

/// Applications recognise probes by it, as in `kube-probe/1.34`.
fn user_agent(request: &Request<()>) -> &str {
    let is_version = |text: &str| text.len() <= 8 && text.chars().all(|c| matches!(c, '0'..='9' | '.' | '+'));
    let is_kubelet = |agent: &&str| matches!(agent.split_once('/'), Some(("kube-probe" | "kube-lifecycle", version)) if is_version(version));
    let agent = request.headers().get(header::USER_AGENT).and_then(|agent| agent.to_str().ok());
    agent.filter(is_kubelet).unwrap_or("kube-probe/1.0")
}

const CAUSE_PREFIX: &str = "/probe-failed/";
/// An event is one line.
const MAX_CAUSE_WORDS: usize = 48;
const FAILED: &str = "failed; the log of the sidecar has the cause\n";
