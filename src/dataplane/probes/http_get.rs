//! `httpGet` probes and hooks, with the kubelet's rules for headers, redirects and statuses (`pkg/probe/http` of Kubernetes).

use std::{net::SocketAddr, pin::pin};

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Uri, header};

use crate::{
    connection::{self, ProbeError},
    location::{Location, Scheme},
    probe::{Probe, Protocol},
};
use outrigger_client::http1::{BodyLimit, Connection, Limits};
use outrigger_identity::{Alpn, external::ExternalTls};
use outrigger_net::{Stream, tls};

pub(crate) async fn check(probe: &Probe, address: SocketAddr, user_agent: &str) -> Result<(), ProbeError> {
    let mut headers = headers(probe, user_agent)?;
    let host = headers.remove(header::HOST).filter(|host| !host.is_empty());
    let scheme = if probe.protocol == Protocol::Https { Scheme::Https } else { Scheme::Http };
    let first = Location::new(scheme, address, host, &probe.target);
    match follow(probe, first.clone(), &headers).await {
        // Old kubelets ignored the scheme of hooks, so new ones fall back.
        Err(ProbeError::Tls(_)) if probe.is_hook() && scheme == Scheme::Https => {
            headers.remove(header::AUTHORIZATION);
            follow(probe, Location { scheme: Scheme::Http, ..first }, &headers).await
        }
        result => result,
    }
}

fn headers(probe: &Probe, user_agent: &str) -> Result<HeaderMap, http::Error> {
    let mut headers = HeaderMap::new();
    for (name, value) in &probe.headers {
        headers.try_append(HeaderName::try_from(name)?, HeaderValue::from_bytes(value.as_bytes())?)?;
    }
    for (name, default) in [(header::USER_AGENT, user_agent), (header::ACCEPT, "*/*")] {
        match headers.get(&name).map(HeaderValue::is_empty) {
            None => drop(headers.try_insert(name, HeaderValue::from_str(default)?)?),
            Some(true) => drop(headers.remove(name)),
            Some(false) => {}
        }
    }
    Ok(headers)
}

/// Follows redirects within the pod. One that leaves it is a success.
async fn follow(probe: &Probe, mut location: Location, headers: &HeaderMap) -> Result<(), ProbeError> {
    for _ in 0..MAX_REQUESTS {
        let response = get(probe, &location, headers).await?;
        let next = match (response.status().as_u16(), response.headers().get(header::LOCATION)) {
            (301..=303 | 307 | 308, Some(next)) if !next.is_empty() => {
                location.redirected(next.as_bytes())?
            }
            (200..400, _) => None,
            _ => return Err(ProbeError::Status(response.status())),
        };
        let Some(next) = next else { return Ok(()) };
        location = next;
    }
    Err(ProbeError::Redirects)
}

async fn get(probe: &Probe, location: &Location, headers: &HeaderMap) -> Result<Response<()>, ProbeError> {
    let (address, timeout) = (location.address, probe.timeout());
    let host = match &location.host {
        Some(host) => host.clone(),
        None => HeaderValue::try_from(address.to_string()).map_err(http::Error::from)?,
    };
    let mut request = Request::get(&location.target);
    for (name, value) in headers {
        request = request.header(name, value);
    }
    let mut stream = connection::open(address, timeout).await?;
    if location.scheme == Scheme::Https {
        let settings = ExternalTls::unverified(address.ip())?;
        stream = Box::pin(tls::connect_with_any_protocol(stream, &settings, timeout)).await?;
    }
    if tls::negotiated(&stream) == Some(Alpn::Http2) {
        let uri = Uri::builder().scheme("https").authority(host.as_bytes()).path_and_query(&*location.target);
        return Ok(Box::pin(send_http2(stream, request.uri(uri.build()?).body(())?)).await?);
    }
    let request = request.header(header::HOST, host).header(header::CONNECTION, "close").body(Bytes::new())?;
    let limits = Limits { timeout, body: BodyLimit::Start(MAX_BODY) };
    Ok(Connection::open_lenient(stream).await?.send(request, limits).await?.map(drop))
}

/// The caller limits the time.
async fn send_http2(stream: Stream, mut request: Request<()>) -> Result<Response<()>, h2::Error> {
    // HTTP/2 forbids the fields about the connection (RFC 9113 §8.2.2).
    for name in ["connection", "keep-alive", "proxy-connection", "te", "transfer-encoding", "upgrade"] {
        request.headers_mut().remove(name);
    }
    let (sender, connection) = h2::client::handshake(stream).await?;
    let mut exchange = pin!(async {
        let mut sender = sender.ready().await?;
        let (head, mut body) = sender.send_request(request, true)?.0.await?.into_parts();
        let mut length = 0;
        while length < MAX_BODY
            && let Some(Ok(data)) = body.data().await
        {
            length += data.len();
        }
        Ok(Response::from_parts(head, ()))
    });
    tokio::select! {
        result = &mut exchange => result,
        // The response may have arrived before the end.
        _ = connection => exchange.await,
    }
}

/// The limits of the kubelet.
const MAX_REQUESTS: usize = 10;
const MAX_BODY: usize = 10 * 1024;
