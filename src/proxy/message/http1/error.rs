//! Failures of a request on a connection to an endpoint.

use std::{error::Error, io};

/// Why there is no response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ClientError {
    /// What the endpoint sent is not a response.
    #[error("malformed response: {0}")]
    Malformed(&'static str),
    /// The endpoint closed the connection.
    #[error("connection closed before the response")]
    Closed,
    /// The connection failed.
    #[error("connection failed")]
    Io(#[source] io::Error),
    /// The request body could not be read from the client.
    #[error("request body failed")]
    Body(#[source] Box<dyn Error + Send + Sync>),
}

impl ClientError {
    /// Whether the connection to the endpoint has ended.
    pub(crate) fn is_disconnect(&self) -> bool {
        matches!(self, Self::Closed | Self::Io(_))
    }
}

impl From<httparse::Error> for ClientError {
    fn from(error: httparse::Error) -> Self {
        Self::Malformed(match error {
            httparse::Error::HeaderName => "invalid header name",
            httparse::Error::HeaderValue => "invalid header value",
            httparse::Error::NewLine => "invalid line end",
            httparse::Error::Status => "invalid status",
            httparse::Error::Token => "invalid token",
            httparse::Error::TooManyHeaders => "too many headers",
            httparse::Error::Version => "invalid version",
        })
    }
}
