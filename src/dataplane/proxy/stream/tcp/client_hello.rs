//! Reads the server name from the first bytes of a TLS connection, without decrypting it (RFC 8446 §4.1.2, RFC 6066
//! §3). Pure and bounded; the result does not depend on how the bytes are split.

/// Maximum bytes up to the end of the ClientHello. Real ones have a few hundred bytes, with post-quantum keys about two
/// thousand.
pub const MAX_HELLO: usize = 16 * 1024;

const RECORD_HEADER: usize = 5;
/// Content type of a handshake record.
const HANDSHAKE: u8 = 22;
/// Maximum payload of a plaintext record (RFC 8446 §5.1).
const MAX_RECORD: usize = 1 << 14;
/// Length of message type and length field.
const MESSAGE_HEADER: usize = 4;
const CLIENT_HELLO: u8 = 1;
const EXTENSION_SERVER_NAME: u16 = 0;
const HOST_NAME: u8 = 0;
/// Maximum length of a DNS name, without the final dot.
const MAX_NAME: usize = 253;

/// Why there is no valid ClientHello.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HelloError {
    /// Not the beginning of a TLS connection.
    #[error("not TLS")]
    NotTls,
    /// TLS, but malformed.
    #[error("malformed ClientHello")]
    Malformed,
    /// No end within [`MAX_HELLO`] bytes.
    #[error("ClientHello is too long")]
    TooLong,
}

/// The relevant parts of a complete ClientHello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hello {
    /// The server name in lower case and without a final dot; `None` if there is none.
    pub server_name: Option<String>,
}

/// Parses the records of a connection until the ClientHello is complete.
#[derive(Debug, Default)]
pub struct HelloReader {
    /// Bytes consumed, including headers.
    consumed: usize,
    header: [u8; RECORD_HEADER],
    header_len: usize,
    /// Missing bytes of the current record.
    record_remaining: usize,
    /// The handshake message without record headers.
    message: Vec<u8>,
}

impl HelloReader {
    /// Parses the next bytes. Returns `None` until the ClientHello is complete; bytes after it are ignored.
    ///
    /// # Errors
    /// See [`HelloError`]; the parser must not be used afterwards.
    pub fn push(&mut self, mut bytes: &[u8]) -> Result<Option<Hello>, HelloError> {
        while !bytes.is_empty() {
            let taken =
                if self.record_remaining == 0 { self.take_header(bytes)? } else { self.take_payload(bytes)? };
            bytes = &bytes[taken..];
            self.consumed += taken;
            if let Some(body) = self.complete_message() {
                return parse_client_hello(body).map(Some);
            }
            if self.consumed >= MAX_HELLO {
                return Err(HelloError::TooLong);
            }
        }
        Ok(None)
    }

    /// Parses one byte of a record header, which has five.
    fn take_header(&mut self, bytes: &[u8]) -> Result<usize, HelloError> {
        let byte = bytes[0];
        let is_valid = match self.header_len {
            0 => byte == HANDSHAKE,
            // Versions 3.1 to 3.4 are in use; only the major version still has a meaning.
            1 => byte == 3,
            _ => true,
        };
        if !is_valid {
            return Err(if self.message.is_empty() { HelloError::NotTls } else { HelloError::Malformed });
        }
        self.header[self.header_len] = byte;
        self.header_len += 1;
        if self.header_len == RECORD_HEADER {
            self.header_len = 0;
            let length = usize::from(u16::from_be_bytes([self.header[3], self.header[4]]));
            // An empty handshake record is forbidden, because it could be repeated forever.
            if !(1..=MAX_RECORD).contains(&length) {
                return Err(HelloError::Malformed);
            }
            self.record_remaining = length;
        }
        Ok(1)
    }

    fn take_payload(&mut self, bytes: &[u8]) -> Result<usize, HelloError> {
        let message_size = self.message_length().map_or(MESSAGE_HEADER, |length| MESSAGE_HEADER + length);
        let remaining = MAX_HELLO - self.consumed;
        let taken =
            bytes.len().min(self.record_remaining).min(message_size - self.message.len()).min(remaining);
        self.message.extend_from_slice(&bytes[..taken]);
        self.record_remaining -= taken;
        match (self.message.first(), self.message_length()) {
            (Some(&kind), _) if kind != CLIENT_HELLO => Err(HelloError::Malformed),
            (_, Some(length)) if length > MAX_HELLO => Err(HelloError::TooLong),
            _ => Ok(taken),
        }
    }

    /// Returns the length of the message from its header, once that is complete.
    fn message_length(&self) -> Option<usize> {
        let header = self.message.get(..MESSAGE_HEADER)?;
        Some(u32::from_be_bytes([0, header[1], header[2], header[3]]) as usize)
    }

    fn complete_message(&self) -> Option<&[u8]> {
        let length = self.message_length()?;
        self.message.get(MESSAGE_HEADER..MESSAGE_HEADER + length)
    }
}

/// The rest of a structure.
struct Cursor<'a>(&'a [u8]);

impl<'a> Cursor<'a> {
    fn take(&mut self, count: usize) -> Result<&'a [u8], HelloError> {
        let (taken, rest) = self.0.split_at_checked(count).ok_or(HelloError::Malformed)?;
        self.0 = rest;
        Ok(taken)
    }

    /// Reads a number of `size` bytes.
    fn number(&mut self, size: usize) -> Result<usize, HelloError> {
        Ok(self.take(size)?.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    }

    /// Reads a vector, which starts with its length in `size` bytes.
    fn vector(&mut self, size: usize) -> Result<Self, HelloError> {
        let length = self.number(size)?;
        self.take(length).map(Self)
    }
}

fn parse_client_hello(body: &[u8]) -> Result<Hello, HelloError> {
    let mut hello = Cursor(body);
    // legacy_version and random.
    hello.take(2 + 32)?;
    let session = hello.vector(1)?;
    let suites = hello.vector(2)?;
    let compression = hello.vector(1)?;
    if session.0.len() > 32 || suites.0.len() < 2 || suites.0.len() % 2 == 1 || compression.0.is_empty() {
        return Err(HelloError::Malformed);
    }
    let mut server_name = None;
    // Before TLS 1.2 there may be no extensions.
    if !hello.0.is_empty() {
        let mut extensions = hello.vector(2)?;
        let mut has_server_name = false;
        while !extensions.0.is_empty() {
            let kind = extensions.number(2)?;
            let content = extensions.vector(2)?;
            if kind == usize::from(EXTENSION_SERVER_NAME) {
                // Repeated extensions are forbidden: two readers could use different ones.
                if std::mem::replace(&mut has_server_name, true) {
                    return Err(HelloError::Malformed);
                }
                server_name = host_name(content)?;
            }
        }
    }
    if hello.0.is_empty() { Ok(Hello { server_name }) } else { Err(HelloError::Malformed) }
}

/// Returns the host in a server_name extension.
fn host_name(mut extension: Cursor<'_>) -> Result<Option<String>, HelloError> {
    let mut list = extension.vector(2)?;
    if !extension.0.is_empty() || list.0.is_empty() {
        return Err(HelloError::Malformed);
    }
    let mut found = None;
    while !list.0.is_empty() {
        let kind = list.number(1)?;
        let name = list.vector(2)?;
        if kind == usize::from(HOST_NAME) && found.replace(name.0).is_some() {
            return Err(HelloError::Malformed);
        }
    }
    found.map(|name| normalise_name(name).ok_or(HelloError::Malformed)).transpose()
}

/// Returns the name in lower case if it is valid, because it is compared with patterns and logged.
fn normalise_name(name: &[u8]) -> Option<String> {
    let name = std::str::from_utf8(name).ok()?;
    // RFC 6066 §3 forbids the final dot, but Python and Node send it if the URL has one.
    let name = name.strip_suffix('.').unwrap_or(name);
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    (name.len() <= MAX_NAME && name.split('.').all(label)).then(|| name.to_ascii_lowercase())
}

#[cfg(test)]
mod tests;
