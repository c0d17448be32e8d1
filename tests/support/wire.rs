//! Reads HTTP/1 messages from a stream without validating them.

use std::{io, time::Duration};

use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    net::TcpStream,
};

/// Start line and header fields of a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Head {
    pub(crate) start_line: String,
    /// Names in lower case, with values.
    pub(crate) fields: Vec<(String, String)>,
    /// Names as received.
    pub(crate) names: Vec<String>,
}

impl Head {
    fn parse(bytes: &[u8]) -> Self {
        let text = String::from_utf8_lossy(bytes);
        let mut lines = text.split("\r\n");
        let start_line = lines.next().unwrap_or_default().to_owned();
        let names = lines.clone().filter_map(|line| Some(line.split_once(':')?.0.to_owned())).collect();
        let field = |line: &str| {
            let (name, value) = line.split_once(':')?;
            Some((name.to_ascii_lowercase(), value.trim().to_owned()))
        };
        Self { start_line, fields: lines.filter_map(field).collect(), names }
    }

    /// Returns the first field with this name (in lower case).
    pub(crate) fn field(&self, name: &str) -> Option<&str> {
        self.fields.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Returns all fields with this name.
    pub(crate) fn all(&self, name: &str) -> Vec<&str> {
        self.fields.iter().filter(|(key, _)| key == name).map(|(_, value)| value.as_str()).collect()
    }
}

/// The body of a message.
#[derive(Clone, Debug, Default)]
pub(crate) struct Body {
    pub(crate) data: Vec<u8>,
    pub(crate) trailers: Vec<(String, String)>,
    /// Whether the body is complete according to its framing.
    pub(crate) complete: bool,
}

/// Length of a body, as determined by the headers.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Framing {
    NoBody,
    Length(usize),
    Chunked,
    UntilClose,
}

/// A stream with a read buffer.
pub(crate) struct Wire<S> {
    pub(crate) stream: S,
    buffer: Vec<u8>,
}

impl Wire<TcpStream> {
    /// Closes the connection with a TCP reset.
    pub(crate) fn reset(self) {
        let socket = socket2::SockRef::from(&self.stream);
        socket.set_linger(Some(Duration::ZERO)).expect("set SO_LINGER");
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Wire<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, buffer: Vec::new() }
    }

    /// Writes bytes; ignores errors, because the responses show whether the peer has closed the connection.
    pub(crate) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.write_all(bytes).await?;
        self.stream.flush().await
    }

    /// Reads more bytes; returns `false` at the end of the stream or after a reset.
    async fn fill(&mut self) -> bool {
        matches!(self.stream.read_buf(&mut self.buffer).await, Ok(1..))
    }

    /// Returns the bytes up to and including `end`; `None` if the stream ends before.
    async fn read_until(&mut self, end: &[u8]) -> Option<Vec<u8>> {
        loop {
            if let Some(at) = self.buffer.windows(end.len()).position(|window| window == end) {
                let rest = self.buffer.split_off(at + end.len());
                return Some(std::mem::replace(&mut self.buffer, rest));
            }
            if !self.fill().await {
                return None;
            }
        }
    }

    /// Returns this many bytes; fewer if the stream ends.
    pub(crate) async fn read_up_to(&mut self, count: usize) -> Vec<u8> {
        while self.buffer.len() < count && self.fill().await {}
        let rest = self.buffer.split_off(count.min(self.buffer.len()));
        std::mem::replace(&mut self.buffer, rest)
    }

    /// Returns the buffered bytes, or the next ones; empty at the end of the stream.
    pub(crate) async fn read_some(&mut self) -> Vec<u8> {
        if self.buffer.is_empty() {
            self.fill().await;
        }
        std::mem::take(&mut self.buffer)
    }

    /// Whether the stream ends with a TCP reset. Reads all data before the end.
    pub(crate) async fn ends_with_reset(&mut self) -> bool {
        loop {
            match self.stream.read_buf(&mut self.buffer).await {
                Ok(0) => return false,
                Ok(_) => {}
                Err(_) => return true,
            }
        }
    }

    /// Returns everything up to the end of the stream.
    pub(crate) async fn rest(&mut self) -> Vec<u8> {
        while self.fill().await {}
        std::mem::take(&mut self.buffer)
    }

    /// Returns the next head; `None` if the stream ends before.
    pub(crate) async fn head(&mut self) -> Option<Head> {
        let bytes = self.read_until(b"\r\n\r\n").await?;
        Some(Head::parse(&bytes))
    }

    pub(crate) async fn body(&mut self, framing: Framing) -> Body {
        match framing {
            Framing::NoBody => Body { complete: true, ..Body::default() },
            Framing::Length(length) => {
                let data = self.read_up_to(length).await;
                Body { complete: data.len() == length, data, ..Body::default() }
            }
            Framing::UntilClose => Body { data: self.rest().await, complete: true, ..Body::default() },
            Framing::Chunked => self.chunks().await,
        }
    }

    async fn chunks(&mut self) -> Body {
        let mut body = Body::default();
        while let Some(line) = self.read_until(b"\r\n").await {
            let line = String::from_utf8_lossy(&line);
            let size = line.trim().split(';').next().unwrap_or_default();
            let Ok(size) = usize::from_str_radix(size, 16) else { return body };
            if size == 0 {
                body.complete = self.trailers(&mut body.trailers).await;
                return body;
            }
            let chunk = self.read_up_to(size + 2).await;
            body.data.extend_from_slice(&chunk[..size.min(chunk.len())]);
        }
        body
    }

    async fn trailers(&mut self, trailers: &mut Vec<(String, String)>) -> bool {
        while let Some(line) = self.read_until(b"\r\n").await {
            let line = String::from_utf8_lossy(&line);
            match line.trim_end().split_once(':') {
                Some((name, value)) => trailers.push((name.to_ascii_lowercase(), value.trim().to_owned())),
                None => return line.trim_end().is_empty(),
            }
        }
        false
    }
}
