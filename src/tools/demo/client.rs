//! Requests of the demo, which accesses the sidecars like any external program: without a body, over one persistent
//! connection.

use std::{net::SocketAddr, time::Duration};

use bytes::Bytes;
use http::{Request, header, request::Builder};
use serde::de::DeserializeOwned;

use outrigger_client::http1::{BodyLimit, Connection, HttpError, Limits};
use outrigger_net::DialError;
use outrigger_types::{EndpointAddress, error_chain};

/// Response header: the instance at the end of the chain.
pub(super) const INSTANCE: &str = "x-instance";
/// Response header: the instance that called it.
pub(super) const CALLER: &str = "x-caller";
/// Response header: the job had to wait in the application for another one.
pub(super) const BEHIND: &str = "x-behind";

const MAX_BODY: BodyLimit = BodyLimit::Whole(1024 * 1024);

/// Why there is no complete response.
#[derive(Debug, thiserror::Error)]
pub(super) enum ClientError {
    #[error("cannot connect to {0}: {cause}", cause = error_chain(.1))]
    Connect(SocketAddr, DialError),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error(transparent)]
    Http(#[from] HttpError),
}

/// A complete response.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct FullResponse {
    /// Status code.
    pub(super) status: u16,
    /// Value of `x-instance`, if present.
    pub(super) instance: Option<String>,
    /// Value of `x-caller`, if present.
    pub(super) caller: Option<String>,
    /// Whether it has `x-behind`.
    pub(super) was_behind: bool,
    /// The whole body.
    pub(super) body: Vec<u8>,
}

/// A persistent connection to `address`, opened when needed.
#[derive(Debug)]
pub(super) struct DemoConnection {
    address: SocketAddr,
    idle: Option<Connection>,
}

impl DemoConnection {
    /// Creates a connection that is opened by the first request.
    pub(super) fn new(address: SocketAddr) -> Self {
        Self { address, idle: None }
    }

    /// Sends a GET for `path` and reads the whole response, whatever its status.
    ///
    /// Never retries. After an error, or if the future was dropped, the next call opens a new connection.
    pub(super) async fn get(&mut self, path: &str, limit: Duration) -> Result<FullResponse, ClientError> {
        self.request("GET", path, limit).await
    }

    /// The JSON document at `path`; `None` without a valid response of status 200.
    pub(super) async fn json<T: DeserializeOwned>(&mut self, path: &str, limit: Duration) -> Option<T> {
        let response = self.get(path, limit).await.ok().filter(|response| response.status == 200)?;
        serde_json::from_slice(&response.body).ok()
    }

    /// Like [`DemoConnection::get`], with another method.
    pub(super) async fn request(
        &mut self,
        method: &str,
        path: &str,
        limit: Duration,
    ) -> Result<FullResponse, ClientError> {
        let request =
            Request::builder().method(method).uri(path).header(header::HOST, self.address.to_string());
        self.send(request, limit).await
    }

    /// Like [`DemoConnection::get`], with any head.
    pub(super) async fn send(
        &mut self,
        request: Builder,
        limit: Duration,
    ) -> Result<FullResponse, ClientError> {
        let mut connection = match self.idle.take().filter(Connection::is_open) {
            Some(connection) => connection,
            None => {
                let dialed = outrigger_net::dial(&EndpointAddress::Tcp(self.address), limit).await;
                let stream = dialed.map_err(|error| ClientError::Connect(self.address, error))?;
                Box::pin(Connection::open(stream)).await?
            }
        };
        let limits = Limits { timeout: limit, body: MAX_BODY };
        let response = Box::pin(connection.send(request.body(Bytes::new())?, limits)).await?;
        self.idle = Some(connection);
        let [instance, caller] =
            [INSTANCE, CALLER].map(|name| Some(response.headers().get(name)?.to_str().ok()?.to_owned()));
        Ok(FullResponse {
            status: response.status().as_u16(),
            instance,
            caller,
            was_behind: response.headers().contains_key(BEHIND),
            body: response.into_body().into(),
        })
    }
}
