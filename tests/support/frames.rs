//! HTTP/2 frames, for clients and servers: sends frames that no library would send, and reads frame by frame.

use std::net::SocketAddr;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::within;

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const ACK: u8 = 1;
pub(crate) const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

/// Error codes of RFC 9113 §7.
pub(crate) const NO_ERROR: u32 = 0;
pub(crate) const PROTOCOL_ERROR: u32 = 1;
pub(crate) const INTERNAL_ERROR: u32 = 2;
pub(crate) const FLOW_CONTROL_ERROR: u32 = 3;
pub(crate) const REFUSED_STREAM: u32 = 7;
pub(crate) const CANCEL: u32 = 8;
pub(crate) const ENHANCE_YOUR_CALM: u32 = 11;

pub(crate) const INITIAL_WINDOW_SIZE: u16 = 4;

pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A frame.
#[derive(Clone, Debug)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: Vec<u8>,
}

impl Frame {
    /// Returns the error code of RST_STREAM or GOAWAY.
    pub(crate) fn code(&self) -> u32 {
        let at = if self.kind == GOAWAY { 4 } else { 0 };
        self.payload
            .get(at..at + 4)
            .map_or(u32::MAX, |code| code.iter().fold(0, |number, byte| number << 8 | u32::from(*byte)))
    }

    /// Returns the status of a response head, if it is one of five in the static table of HPACK.
    pub(crate) fn status(&self) -> Option<u16> {
        match self.payload.first()? {
            0x88 => Some(200),
            0x8b => Some(304),
            0x8c => Some(400),
            0x8d => Some(404),
            0x8e => Some(500),
            _ => None,
        }
    }
}

/// Encodes a frame.
pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("the payload length must fit in a u32").to_be_bytes();
    let mut bytes = vec![length[1], length[2], length[3], kind, flags];
    bytes.extend_from_slice(&stream.to_be_bytes());
    bytes.extend_from_slice(payload);
    bytes
}

/// A SETTINGS frame with these values.
pub(crate) fn settings(values: &[(u16, u32)]) -> Vec<u8> {
    let mut payload = Vec::new();
    for (name, value) in values {
        payload.extend_from_slice(&name.to_be_bytes());
        payload.extend_from_slice(&value.to_be_bytes());
    }
    frame(SETTINGS, 0, 0, &payload)
}

/// A header field without HPACK compression and indexing; name and value must be shorter than 127 bytes.
pub(crate) fn field(name: &str, value: &str) -> Vec<u8> {
    let mut bytes = vec![0, u8::try_from(name.len()).expect("the header name length must fit in one byte")];
    bytes.extend_from_slice(name.as_bytes());
    bytes.push(u8::try_from(value.len()).expect("the header value length must fit in one byte"));
    bytes.extend_from_slice(value.as_bytes());
    bytes
}

/// The pseudo-header fields of a request.
pub(crate) fn request_fields(method: &str, path: &str) -> Vec<u8> {
    let fields = [(":method", method), (":scheme", "http"), (":path", path), (":authority", "h")];
    fields.iter().flat_map(|(name, value)| field(name, value)).collect()
}

/// HEADERS of a complete GET request.
pub(crate) fn get(stream: u32, path: &str) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | END_STREAM, stream, &request_fields("GET", path))
}

/// HEADERS of a POST request; the body follows.
pub(crate) fn post(stream: u32, path: &str) -> Vec<u8> {
    frame(HEADERS, END_HEADERS, stream, &request_fields("POST", path))
}

/// A WINDOW_UPDATE frame.
pub(crate) fn window_update(stream: u32, increment: u32) -> Vec<u8> {
    frame(WINDOW_UPDATE, 0, stream, &increment.to_be_bytes())
}

/// An RST_STREAM frame.
pub(crate) fn reset(stream: u32, code: u32) -> Vec<u8> {
    frame(RST_STREAM, 0, stream, &code.to_be_bytes())
}

/// An HTTP/2 connection.
pub(crate) struct Frames {
    stream: TcpStream,
    buffer: Vec<u8>,
}

impl Frames {
    /// Connects as a client and sends the preface with these settings.
    pub(crate) async fn connect(address: SocketAddr, values: &[(u16, u32)]) -> Self {
        let stream =
            within("connect", TcpStream::connect(address)).await.expect("the TCP connect must succeed");
        stream.set_nodelay(true).expect("set TCP_NODELAY");
        let mut frames = Self { stream, buffer: Vec::new() };
        frames.send([PREFACE, &settings(values)].concat()).await;
        frames
    }

    /// Accepts a client's connection as a server, reads the preface and sends these settings.
    pub(crate) async fn accept(connection: super::Connection, values: &[(u16, u32)]) -> Option<Self> {
        let mut frames = Self { stream: connection.wire.stream, buffer: Vec::new() };
        frames.fill(PREFACE.len()).await.then_some(())?;
        frames.buffer.drain(..PREFACE.len());
        frames.send(settings(values)).await;
        Some(frames)
    }

    /// Writes bytes. Returns `false` if the connection is closed; the received frames show why.
    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) -> bool {
        let sent = tokio::time::timeout(super::LIMIT, self.stream.write_all(bytes.as_ref())).await;
        matches!(sent, Ok(Ok(())))
    }

    /// Writes the same bytes up to `times` times, and reads frames meanwhile. Returns how the peer closed the
    /// connection, if it did.
    pub(crate) async fn flood(&mut self, bytes: &[u8], times: usize) -> Option<CloseInfo> {
        let (mut read, mut write) = self.stream.split();
        let buffer = &mut self.buffer;
        let reading = async { while matches!(read.read_buf(buffer).await, Ok(1..)) {} };
        let writing = async {
            for _ in 0..times {
                if write.write_all(bytes).await.is_err() {
                    // The connection is closed; read the remaining frames.
                    std::future::pending::<()>().await;
                }
            }
        };
        let closed = within("the flood is sent or the peer closes the connection", async {
            tokio::select! {
                () = reading => true,
                () = writing => false,
            }
        })
        .await;
        if closed { Some(self.close_info()) } else { None }
    }

    /// Reads until the peer closes the connection.
    pub(crate) async fn closed(&mut self) -> CloseInfo {
        within("the peer closes the connection", async {
            while matches!(self.stream.read_buf(&mut self.buffer).await, Ok(1..)) {}
        })
        .await;
        self.close_info()
    }

    fn close_info(&mut self) -> CloseInfo {
        let mut close_info = CloseInfo { goaway: None, frames: 0 };
        while let Some(frame) = self.take() {
            close_info.frames += 1;
            if frame.kind == GOAWAY {
                close_info.goaway = Some(frame.code());
            }
        }
        close_info
    }

    async fn fill(&mut self, count: usize) -> bool {
        while self.buffer.len() < count {
            if !matches!(self.stream.read_buf(&mut self.buffer).await, Ok(1..)) {
                return false;
            }
        }
        true
    }

    fn take(&mut self) -> Option<Frame> {
        let head: [u8; 9] = self.buffer.get(..9)?.try_into().ok()?;
        let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
        let payload = self.buffer.get(9..9 + length)?.to_vec();
        self.buffer.drain(..9 + length);
        let stream = u32::from_be_bytes([head[5] & 0x7f, head[6], head[7], head[8]]);
        Some(Frame { kind: head[3], flags: head[4], stream, payload })
    }

    /// Returns the next frame; `None` if the connection closes. Acknowledges SETTINGS.
    pub(crate) async fn next(&mut self) -> Option<Frame> {
        within("a frame", async {
            loop {
                if let Some(frame) = self.take() {
                    if frame.kind == SETTINGS && frame.flags & ACK == 0 {
                        self.send(self::frame(SETTINGS, ACK, 0, &[])).await;
                    }
                    return Some(frame);
                }
                if !self.fill(self.buffer.len() + 1).await {
                    return None;
                }
            }
        })
        .await
    }

    /// Returns the next frame of one of these types.
    pub(crate) async fn next_of(&mut self, kinds: &[u8]) -> Option<Frame> {
        loop {
            let frame = self.next().await?;
            if kinds.contains(&frame.kind) {
                return Some(frame);
            }
        }
    }

    /// Returns the next frame of this type on this stream.
    pub(crate) async fn until(&mut self, kind: u8, stream: u32) -> Option<Frame> {
        loop {
            let frame = self.next().await?;
            if frame.kind == kind && frame.stream == stream {
                return Some(frame);
            }
        }
    }
}

/// How a connection ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CloseInfo {
    /// Error code of the last GOAWAY.
    pub(crate) goaway: Option<u32>,
    /// Frames that were not read before the end.
    pub(crate) frames: usize,
}
