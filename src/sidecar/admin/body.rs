//! Reads the body of a request to the admin API.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::{BodyExt, Either, Full, LengthLimitError, Limited};
use hyper::body::Incoming;
use serde::de::DeserializeOwned;

use super::Problem;

/// Largest request body.
const MAX_BODY: usize = 1 << 20;
/// Largest body with keys and values: a whole transaction with every byte escaped (`\u0001`), and the JSON around it.
const MAX_ESCAPED_BODY: usize = 8 << 20;
/// Timeout for reading a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// The body of a request.
pub enum Body {
    /// It is still to be read from the connection.
    Unread(Incoming),
    /// It was read to check its signature.
    Read(Bytes),
}

/// Reads the whole body, with limits on its size and time.
pub async fn read_body(request: Request<Body>) -> Result<Bytes, Problem> {
    read(request, MAX_BODY).await
}

/// Like `body`, with the limit for keys and values in JSON, where one byte may take six.
pub async fn read_escaped_body(request: Request<Body>) -> Result<Bytes, Problem> {
    read(request, MAX_ESCAPED_BODY).await
}

/// Parses a body in JSON; `expected` describes it in errors.
pub fn parse<T: DeserializeOwned>(body: &[u8], expected: &str) -> Result<T, Problem> {
    serde_json::from_slice(body)
        .map_err(|error| Problem::bad_request(format!("expected {expected}: {error}")))
}

async fn read(request: Request<Body>, max_bytes: usize) -> Result<Bytes, Problem> {
    let body = match request.into_body() {
        Body::Unread(body) => Either::Left(body),
        Body::Read(body) => Either::Right(Full::new(body)),
    };
    let collected = Limited::new(body, max_bytes).collect();
    match tokio::time::timeout(BODY_TIMEOUT, collected).await {
        Ok(Ok(body)) => Ok(body.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let detail = format!("the body is larger than {} MiB", max_bytes >> 20);
            Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail))
        }
        Ok(Err(_)) => Err(Problem::bad_request("cannot read the body")),
        Err(_) => Err(Problem::new(StatusCode::REQUEST_TIMEOUT, "timeout: the body took longer than 10 s")),
    }
}
