//! Reads the first bytes of an inbound byte stream, to find HTTP that the caller's sidecar has not read: that for another port
//! than the application's, and that for a forward proxy (ADR 0094). A connection with TLS cannot be peeked at.

use std::io;

use tokio::{
    io::{AsyncRead, AsyncReadExt},
    time::timeout,
};

use super::{
    first_line::{self, FirstLine},
    relay::RelayError,
    screen::{Forbidden, Screen},
};
use crate::{context::security::Caller, message::http2::starts_with_settings};
use outrigger_snapshot::listeners::ListenersParams;

/// Most first lines and greetings fit.
const READ_SIZE: usize = 2048;

/// What both sides have sent first. None of it is forwarded yet.
#[derive(Debug, Default)]
pub(crate) struct Opening {
    pub(crate) client: Vec<u8>,
    pub(crate) server: Vec<u8>,
}

/// What a connection starts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Start {
    /// A request, to be served as HTTP.
    Request,
    /// A CONNECT, which only the server can answer.
    Tunnel,
    Other,
}

impl Opening {
    /// Waits until `server` greets, or `client` has sent enough to tell its protocol. Has no limit for the first byte.
    ///
    /// # Errors
    /// The side whose connection has failed.
    pub(crate) async fn read(
        client: &mut (impl AsyncRead + Unpin),
        mut server: Option<&mut (impl AsyncRead + Unpin)>,
        limits: &ListenersParams,
    ) -> Result<Self, RelayError> {
        let mut opening =
            Self { client: Vec::with_capacity(READ_SIZE), server: Vec::with_capacity(READ_SIZE) };
        loop {
            let count = tokio::select! {
                biased;
                read = client.read_buf(&mut opening.client) => break read.map(drop).map_err(RelayError::Client)?,
                read = read_from(server.as_deref_mut(), &mut opening.server) => read.map_err(RelayError::Endpoint)?,
            };
            // The SETTINGS of HTTP/2 are no greeting.
            if count == 0 || opening.server.len() >= READ_SIZE || !starts_with_settings(&opening.server) {
                return Ok(opening);
            }
        }
        // The client of another protocol may wait for a response after a few letters, but not within a line.
        let is_in_line = opening.client.contains(&b' ');
        let patience = limits.detect_timeout.filter(|_| !is_in_line).unwrap_or(limits.header_timeout);
        let rest = async {
            while first_line::parse(&opening.client) == FirstLine::MaybeHttp
                && client.read_buf(&mut opening.client).await? > 0
            {}
            Ok(())
        };
        timeout(patience, rest).await.unwrap_or(Ok(())).map_err(RelayError::Client)?;
        Ok(opening)
    }

    pub(crate) fn start(&self) -> Start {
        match first_line::parse(&self.client) {
            FirstLine::ToProxy { is_connect: true, .. } => Start::Tunnel,
            FirstLine::Http | FirstLine::ToProxy { .. } => Start::Request,
            FirstLine::MaybeHttp | FirstLine::MaybeOther | FirstLine::Other => Start::Other,
        }
    }

    /// Prepares to forward the connection as bytes. Returns whether `screen` admits those that the client has sent.
    pub(crate) fn pass(&mut self, screen: &mut Screen, caller: Option<&Caller>) -> bool {
        let is_tunnel = self.start() == Start::Tunnel;
        if is_tunnel {
            *screen = Screen::new(Forbidden::Identities);
        } else if self.client.is_empty() && !self.server.is_empty() {
            screen.on_server_data(&self.server);
        }
        let Some(passed) = screen.pass(&self.client) else { return false };
        self.client = passed.into_owned();
        if !is_tunnel {
            return true;
        }
        // A server that opens no tunnel must not take what follows for more requests (RFC 9112 §9.6).
        let mut fields = b"Connection: close\r\n".to_vec();
        if let Some(Caller { xfcc, source, .. }) = caller {
            for (name, value) in [("X-Forwarded-Client-Cert: ", xfcc), ("X-Outrigger-Source: ", source)] {
                fields.extend([name.as_bytes(), value.as_bytes(), b"\r\n"].concat());
            }
        }
        // An empty line may precede the request.
        let line_end = self.client.iter().skip(2).position(|byte| *byte == b'\n').map_or(0, |at| at + 3);
        self.client.splice(line_end..line_end, fields);
        true
    }
}

async fn read_from(server: Option<&mut (impl AsyncRead + Unpin)>, buffer: &mut Vec<u8>) -> io::Result<usize> {
    match server {
        Some(server) => server.read_buf(buffer).await,
        None => std::future::pending().await,
    }
}
