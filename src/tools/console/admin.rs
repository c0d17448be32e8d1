//! Client of the admin API of a running sidecar: address, token, requests, and errors with hints.

mod credential;
mod exchange;
mod recipient;

use std::{
    fmt, io,
    net::IpAddr,
    os::unix::fs::FileTypeExt as _,
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use bytes::Bytes;
use http::Response;
use serde::de::DeserializeOwned;
use serde_json::Value;

use self::{
    credential::{Authorizer, Token},
    exchange::{AdminRequest, exchange},
};
use super::{
    exit,
    failure::Failure,
    layout::Layout,
    output::{Output, note},
    secrets,
};
use outrigger_api::{
    mesh::MeshStatus,
    {Received, sidecar::ProblemDocument},
};
use outrigger_rt::clock;
use outrigger_types::{Mono, sanitise_char};

/// Default path of the admin socket.
const DEFAULT_SOCKET: &str = "/run/outrigger/admin.sock";
/// Default port of the admin API on loopback, if there is no socket.
const DEFAULT_PORT: u16 = 15000;
/// Maximum size of a response: enough for thousands of members with all their tags.
const MAX_RESPONSE: u64 = 32 * 1024 * 1024;
/// Maximum size of a token file.
const MAX_TOKEN: u64 = 4 * 1024;

/// Address of the admin API, token and timeout.
#[derive(clap::Args, Clone, Debug)]
pub struct AdminArgs {
    /// Admin API: `http://HOST:PORT`, `HOST:PORT` or `unix:/PATH`. Default: unix:/run/outrigger/admin.sock if it
    /// exists, else http://127.0.0.1:15000
    #[arg(short, long, value_name = "URL", env = "OUTRIGGER_ADMIN")]
    admin: Option<AdminAddress>,
    /// File with an operator's token, which signs the request, or with the token of the admin API (`admin.token`)
    #[arg(long, value_name = "FILE", env = "OUTRIGGER_TOKEN_FILE")]
    token_file: Option<PathBuf>,
    /// Send the token itself, as sidecars of release 0.5 need it. The sidecar can then act as the operator
    #[arg(long, env = "OUTRIGGER_SEND_TOKEN", value_parser = clap::builder::FalseyValueParser::new())]
    send_token: bool,
    /// Timeout for the response
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Whether `token_file` was found on this machine instead of being given.
    #[arg(skip)]
    is_token_default: bool,
}

/// Sidecar to query and output format.
#[derive(clap::Args, Debug)]
pub struct QueryArgs {
    /// The sidecar.
    #[command(flatten)]
    pub admin: AdminArgs,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    pub output: Output,
}

/// Address of the admin API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminAddress {
    /// Host and port.
    Http(String),
    /// Path of a Unix socket.
    Unix(PathBuf),
}

impl AdminAddress {
    /// The `Host` of requests.
    fn host(&self) -> &str {
        if let Self::Http(authority) = self { authority } else { "localhost" }
    }

    /// Returns whether the address is on this machine.
    fn is_local(&self) -> bool {
        let Self::Http(authority) = self else { return true };
        let Ok(authority) = authority.parse::<http::uri::Authority>() else { return false };
        let host = authority.host().trim_start_matches('[').trim_end_matches(']');
        host == "localhost" || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }
}

impl FromStr for AdminAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some(path) = text.strip_prefix("unix:") {
            // URL form: `unix:///run/outrigger/admin.sock`.
            let path = path.strip_prefix("//").unwrap_or(path);
            let error = "a Unix socket needs an absolute path, as in `unix:/run/outrigger/admin.sock`";
            return if path.starts_with('/') { Ok(Self::Unix(path.into())) } else { Err(error.to_owned()) };
        }
        if text.starts_with("https://") {
            return Err("the admin API does not support TLS: use `http://`, or a tunnel".into());
        }
        let authority = text.strip_prefix("http://").unwrap_or(text);
        let authority = authority.strip_suffix('/').unwrap_or(authority);
        let is_valid = authority.parse::<http::uri::Authority>().is_ok_and(|authority| {
            authority.port_u16().is_some()
                && !authority.host().is_empty()
                && !authority.as_str().contains('@')
        });
        let expected = "expected `http://HOST:PORT`, `HOST:PORT` or `unix:/PATH`";
        if is_valid { Ok(Self::Http(authority.to_owned())) } else { Err(expected.to_owned()) }
    }
}

impl fmt::Display for AdminAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Http(authority) => write!(f, "http://{authority}"),
            Self::Unix(path) => write!(f, "unix:{}", path.display()),
        }
    }
}

/// Reason for a failed request.
#[derive(Debug, thiserror::Error)]
pub enum AdminError {
    /// The token file cannot be used.
    #[error("cannot use the token in {}: {}", .0.display(), .1)]
    Token(PathBuf, String),
    /// The connection failed.
    #[error("cannot reach the sidecar at {0}: {1}")]
    Unreachable(String, io::Error),
    /// A change was sent, but no response came.
    #[error("no response from the sidecar at {0}: {1}; the request may have taken effect, or still may")]
    Unanswered(String, io::Error),
    /// No permission to connect to the socket.
    #[error("permission denied to connect to the sidecar at {0}")]
    PermissionDenied(String),
    /// The request needs a token, and was not sent.
    #[error("the token was not sent to {0}: {1}")]
    TokenWithheld(String, String),
    /// The request needs a token, and the sidecar takes no signature.
    #[error("the token was not sent to {0}: the sidecar takes no signed requests, and may be of release 0.5")]
    Unsigned(String),
    /// The response is not from a sidecar.
    #[error("no sidecar at {0}: {1}")]
    NoSidecar(String, String),
    /// The request is invalid; the text has the findings as printed by `outrigger check`.
    #[error("the sidecar rejected the input as invalid\n{}", .0.trim_end())]
    Invalid(String),
    /// The sidecar rejected the request.
    #[error("{}", describe_rejection(*.0, .1))]
    Rejected(u16, String),
}

fn describe_rejection(status: u16, detail: &str) -> String {
    match status {
        401 => format!("access denied by the sidecar: {detail}"),
        _ => format!("the sidecar rejected the request ({status}): {detail}"),
    }
}

impl AdminError {
    /// Returns whether a retry may succeed.
    pub const fn is_retryable(&self) -> bool {
        match self {
            Self::Unreachable(..) | Self::Unanswered(..) | Self::NoSidecar(..) => true,
            Self::Rejected(status, _) => matches!(status, 503 | 504),
            Self::Token(..)
            | Self::PermissionDenied(_)
            | Self::TokenWithheld(..)
            | Self::Unsigned(_)
            | Self::Invalid(_) => false,
        }
    }

    /// Returns the exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Token(..) => exit::FAILED,
            Self::Unreachable(..) | Self::NoSidecar(..) => exit::UNREACHABLE,
            Self::PermissionDenied(_)
            | Self::TokenWithheld(..)
            | Self::Unsigned(_)
            | Self::Rejected(401 | 403, _) => exit::DENIED,
            Self::Invalid(_) => exit::INVALID,
            Self::Rejected(404, _) => exit::NOT_FOUND,
            Self::Rejected(409, _) => exit::CONFLICT,
            Self::Unanswered(..) | Self::Rejected(504, _) => exit::TIMED_OUT,
            Self::Rejected(..) => exit::FAILED,
        }
    }

    fn hint(&self) -> Option<&'static str> {
        match self {
            Self::Token(..) => {
                Some("the file must contain the operator token, or the value of `admin.token`, on one line")
            }
            Self::Unreachable(..) => {
                Some("is the sidecar running? Set another address with --admin or OUTRIGGER_ADMIN")
            }
            Self::NoSidecar(..) => Some("is this the admin address? Set it with --admin or OUTRIGGER_ADMIN"),
            Self::PermissionDenied(_) => {
                Some("only the user of the sidecar can use the socket: run this command as that user")
            }
            Self::Unsigned(_) => Some(
                "upgrade it, or add --send-token (OUTRIGGER_SEND_TOKEN=1) if you trust it to keep the token",
            ),
            Self::Rejected(401, detail) if detail.starts_with("the operator") => Some(
                "use the token of another operator; on a server, root can add one with `outrigger operators add`",
            ),
            Self::Rejected(401, _) => Some(
                "pass a file with the admin token (`admin.token`) or the operator token in --token-file or OUTRIGGER_TOKEN_FILE",
            ),
            Self::Rejected(403, detail) if detail.starts_with("the Host") => {
                Some("use the IP address of the sidecar, or add the name to its `admin.hosts`")
            }
            Self::Unanswered(..) | Self::TokenWithheld(..) | Self::Invalid(_) | Self::Rejected(..) => None,
        }
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        Self::new(error.exit_code(), &error).with_hint(error.hint())
    }
}

impl QueryArgs {
    /// Prints the document at `path`; `text` formats it for people.
    pub fn show<T: DeserializeOwned>(&self, path: &str, text: fn(&T) -> String) -> Result<(), Failure> {
        self.output.print(&self.admin.get::<Received<T>>(path)?, |received| text(received));
        Ok(())
    }
}

impl AdminArgs {
    /// Returns the arguments for the sidecar at `address`, with no token given.
    pub fn at(address: AdminAddress, timeout: Duration) -> Self {
        Self { admin: Some(address), token_file: None, send_token: false, timeout, is_token_default: false }
    }

    /// Returns the same arguments for another sidecar.
    pub fn with_address(&self, addr: &AdminAddress) -> Self {
        Self { admin: Some(addr.clone()), ..self.clone() }
    }

    /// Returns the same arguments with each token of this machine, for a path that tells more to an operator. There are
    /// none if a token was given, or if the sidecar is on another machine.
    pub fn with_default_tokens(&self) -> Vec<Self> {
        let is_given = self.token_file.as_deref().is_some_and(|file| !file.as_os_str().is_empty());
        let files = default_token_files().filter(|_| !is_given && self.is_local());
        files.map(|file| Self { token_file: Some(file), is_token_default: true, ..self.clone() }).collect()
    }

    /// Returns the same arguments with the token in `file`, if that exists, none was given, and the sidecar is on this
    /// machine.
    pub fn or_token_in(&self, file: PathBuf) -> Self {
        let is_given = self.token_file.as_deref().is_some_and(|file| !file.as_os_str().is_empty());
        if is_given || !file.exists() || !self.is_local() {
            return self.clone();
        }
        Self { token_file: Some(file), is_token_default: true, ..self.clone() }
    }

    /// Returns the token that was given or chosen, if any.
    ///
    /// # Errors
    /// [`AdminError::Token`].
    pub fn token(&self) -> Result<Option<String>, AdminError> {
        self.token_file.as_deref().filter(|file| !file.as_os_str().is_empty()).map(read_token).transpose()
    }

    /// Returns the URL under which a browser finds the sidecar; for a Unix socket, that of the usual tunnel.
    pub fn browser_address(&self) -> String {
        match self.admin.clone().unwrap_or_else(default_address) {
            address @ AdminAddress::Http(_) => address.to_string(),
            AdminAddress::Unix(_) => format!("http://127.0.0.1:{DEFAULT_PORT}"),
        }
    }

    /// Returns whether the sidecar is on this machine.
    pub fn is_local(&self) -> bool {
        self.admin.as_ref().is_none_or(AdminAddress::is_local)
    }

    /// Returns the same arguments with `wait` added to the timeout.
    pub fn with_extra_timeout(&self, wait: Duration) -> Self {
        Self { timeout: self.timeout.saturating_add(wait), ..self.clone() }
    }

    /// Gets the document at `path`.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, AdminError> {
        self.send("GET", path, "")
    }

    /// Sends a request with `body`, which may be empty.
    ///
    /// # Errors
    /// See [`AdminError`]. Without a response, the request may have been executed.
    pub fn send<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: impl fmt::Display,
    ) -> Result<T, AdminError> {
        self.send_idempotent(method, path, body, None)
    }

    /// Sends a request with an optional idempotency key `idempotency_key`, which must be visible ASCII.
    ///
    /// # Errors
    /// See [`AdminError`]. Without a response, the request may have been executed.
    pub fn send_idempotent<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: impl fmt::Display,
        idempotency_key: Option<&str>,
    ) -> Result<T, AdminError> {
        let request = AdminRequest { method, path, body: body.to_string(), idempotency_key, next: None };
        let (addr, response) = self.round_trip(&request, MAX_RESPONSE)?;
        parse_document(&response, &addr).map_err(|error| self.with_cause(error, path))
    }

    /// Sends a POST request, for callers that explain a rejection themselves.
    ///
    /// # Errors
    /// As [`Self::send`], with the document of the response; that is empty if there is none.
    pub fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: impl fmt::Display,
    ) -> Result<T, (AdminError, Box<ProblemDocument>)> {
        let request = AdminRequest::new("POST", path, body.to_string());
        let (addr, response) =
            self.round_trip(&request, MAX_RESPONSE).map_err(|error| (error, Box::default()))?;
        let problem = || serde_json::from_slice(response.body()).ok();
        parse_document(&response, &addr)
            .map_err(|error| (self.with_cause(error, path), problem().unwrap_or_default()))
    }

    /// Downloads the file at `path`, at most `max_bytes` bytes.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub fn fetch(&self, path: &str, max_bytes: u64) -> Result<Download, AdminError> {
        let request = AdminRequest::new("GET", path, String::new());
        let (addr, response) = self.round_trip(&request, max_bytes)?;
        if response.status() == 200 {
            let (head, file) = response.into_parts();
            return Ok(Download { file: file.into(), headers: head.headers });
        }
        // An error response is a JSON document.
        let unexpected = AdminError::NoSidecar(addr.to_string(), "the response is not a file".to_owned());
        Err(parse_response(&response, &addr).err().unwrap_or(unexpected))
    }

    /// Adds what the diagnosis of the mesh knows, if the store may be why the request for `path` has failed.
    fn with_cause(&self, error: AdminError, path: &str) -> AdminError {
        const DIAGNOSIS: &str = "/v1/mesh/status";
        const WITHOUT_STORE: [&str; 4] = ["/readyz", "/v1/mesh/", "/v1/status", "/v1/drain"];
        let AdminError::Rejected(status @ (503 | 504 | 507), detail) = &error else { return error };
        if WITHOUT_STORE.iter().any(|start| path.starts_with(start)) {
            return error;
        }
        let causes = self.get::<MeshStatus>(DIAGNOSIS).unwrap_or_default().causes;
        let of_store = causes.iter().filter(|cause| cause.concerns.iter().any(|concern| concern == "shared"));
        let Some(cause) = of_store.min_by_key(|cause| cause.severity != "error") else { return error };
        let found = printable(&format!("{}: {} ({})", cause.nodes.join(", "), cause.text, cause.condition));
        let remedy = printable(&cause.remedy);
        AdminError::Rejected(
            *status,
            format!("{detail}\n`outrigger status --all` reports {found}\n-> {remedy}"),
        )
    }

    fn round_trip(
        &self,
        request: &AdminRequest<'_>,
        max_bytes: u64,
    ) -> Result<(AdminAddress, Response<Bytes>), AdminError> {
        let addr = self.admin.clone().unwrap_or_else(default_address);
        // Anew for each exchange. A challenge may wait for a server, and must leave the request time for the store's answer.
        let deadline = || clock::now().after(self.timeout);
        let mut authorizer = Authorizer {
            addr: &addr,
            request,
            timeout: self.timeout,
            sends_token: self.send_token,
            first: None,
        };
        let mut send = |token: Option<&Token>| {
            let authorization = token.map(|token| authorizer.authorize(token)).transpose()?;
            exchange(&addr, request, authorization.as_ref(), deadline(), max_bytes)
        };
        let chosen = self.token_file.clone().filter(|file| !file.as_os_str().is_empty());
        let response = match chosen {
            Some(file) if !self.is_token_default => {
                let token = Token { text: read_token(&file)?, file, is_named: true };
                match send(Some(&token)) {
                    // It may not need the token.
                    Err(error @ AdminError::Unsigned(_)) => without_token(error, send(None)),
                    result => result,
                }
            }
            _ => {
                // Default tokens are only for this machine, and only if the sidecar asks for one.
                let others =
                    default_token_files().filter(|file| addr.is_local() && Some(file) != chosen.as_ref());
                let files: Vec<PathBuf> = chosen.iter().cloned().chain(others).collect();
                let is_readable = files.first().is_some_and(|file| read_token(file).is_ok());
                let is_wanted =
                    chosen.is_some() || (is_readable && wants_token(&addr, request.method, deadline())?);
                try_default_tokens(files, is_wanted, send)
            }
        };
        Ok((addr.clone(), response?))
    }
}

type Sent = Result<Response<Bytes>, AdminError>;

/// Sends a request with one token after the other until it is not denied. Unless one `is_wanted`, it first goes without.
fn try_default_tokens(
    files: Vec<PathBuf>,
    is_wanted: bool,
    mut send: impl FnMut(Option<&Token>) -> Sent,
) -> Sent {
    let mut anonymous = if is_wanted { None } else { Some(send(None)?) };
    if let Some(response) = anonymous.take_if(|response| !is_denied(response)) {
        return Ok(response);
    }
    let mut denial = None;
    for file in files {
        match read_token(&file).and_then(|text| send(Some(&Token { text, file, is_named: false }))) {
            Ok(response) if is_denied(&response) => denial = Some(response),
            // The command still fails with the 401 or 403.
            Err(error @ AdminError::Token(..)) => note(format!("warning: {error}")),
            // It may not need the token.
            Err(error @ (AdminError::TokenWithheld(..) | AdminError::Unsigned(_))) => {
                return without_token(error, anonymous.map_or_else(|| send(None), Ok));
            }
            result => return result,
        }
    }
    // The token of a reader, or an ended one that is still on this machine, must not take away the rights of its user.
    let is_about_operator = |response: &Response<Bytes>| {
        let challenge = response.headers().get(http::header::WWW_AUTHENTICATE);
        challenge.is_some_and(|value| value.as_bytes().ends_with(b"error_description=\"operator\""))
    };
    match (denial, anonymous) {
        (Some(denial), None) if is_about_operator(&denial) => {
            Ok(Some(send(None)?).filter(|response| !is_denied(response)).unwrap_or(denial))
        }
        (Some(response), _) | (None, Some(response)) => Ok(response),
        (None, None) => send(None),
    }
}

/// The result of a request without its token, or why that was not sent if it was needed.
fn without_token(why: AdminError, sent: Sent) -> Sent {
    if sent.as_ref().is_ok_and(is_denied) { Err(why) } else { sent }
}

fn is_denied(response: &Response<Bytes>) -> bool {
    matches!(response.status().as_u16(), 401 | 403)
}

/// Whether the sidecar announces that a request with `method` may need a token. Trying without one would leave a
/// rejection in its log, and in that of the store's leader.
fn wants_token(addr: &AdminAddress, method: &str, deadline: Mono) -> Result<bool, AdminError> {
    let response = exchange(addr, &AdminRequest::probe(None), None, deadline, MAX_RESPONSE)?;
    let challenge =
        response.headers().get(http::header::WWW_AUTHENTICATE).and_then(|value| value.to_str().ok());
    Ok(match challenge.and_then(|text| text.strip_prefix("Bearer realm=\"outrigger\", scope=")) {
        Some("\"all\"") => true,
        Some("\"changes\"") => method != "GET",
        _ => false,
    })
}

fn default_address() -> AdminAddress {
    let socket = Path::new(DEFAULT_SOCKET);
    if socket.symlink_metadata().is_ok_and(|found| found.file_type().is_socket()) {
        return AdminAddress::Unix(socket.to_owned());
    }
    // In a container, the commands have the variables from which the sidecar has started.
    let offset = std::env::var("OUTRIGGER_PORT_OFFSET").ok().and_then(|text| text.trim().parse().ok());
    let port = offset.and_then(|offset| DEFAULT_PORT.checked_add(offset)).unwrap_or(DEFAULT_PORT);
    AdminAddress::Http(format!("127.0.0.1:{port}"))
}

fn default_token_files() -> impl Iterator<Item = PathBuf> {
    default_token_file().into_iter().chain([Layout::find(None).operator_token()]).filter(|file| file.exists())
}

/// Returns the default path of the operator's token.
pub fn default_token_file() -> Option<PathBuf> {
    let env_path = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let dir = env_path("XDG_CONFIG_HOME").or_else(|| Some(env_path("HOME")?.join(".config")))?;
    Some(dir.join("outrigger/token"))
}

/// Reads a token from a file. Spaces and blank lines around it are ignored.
pub fn read_token(file: &Path) -> Result<String, AdminError> {
    let failed = |what: String| AdminError::Token(file.to_owned(), what);
    let text = secrets::read(file, MAX_TOKEN).map_err(failed)?;
    token_in(&text).map_err(failed)
}

fn token_in(text: &str) -> Result<String, String> {
    let token = text.trim();
    if token.is_empty() {
        return Err("the file is empty".to_owned());
    }
    // Other characters would break the header.
    match token.chars().find(|character| !character.is_ascii_graphic()) {
        Some(other) => Err(format!("expected one line of visible ASCII, found U+{:04X}", u32::from(other))),
        None => Ok(token.to_owned()),
    }
}

/// A file from the admin API.
#[derive(Debug)]
pub struct Download {
    /// Its contents.
    pub file: Vec<u8>,
    headers: http::HeaderMap,
}

impl Download {
    /// Returns the value of a header of the response.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

fn parse_document<T: DeserializeOwned>(
    response: &Response<Bytes>,
    addr: &AdminAddress,
) -> Result<T, AdminError> {
    let unexpected =
        |error| AdminError::NoSidecar(addr.to_string(), printable(&format!("unexpected response: {error}")));
    serde_json::from_value(parse_response(response, addr)?).map_err(unexpected)
}

fn parse_response(response: &Response<Bytes>, addr: &AdminAddress) -> Result<Value, AdminError> {
    let unexpected = |what: &str| AdminError::NoSidecar(addr.to_string(), what.to_owned());
    let (status, body) = (response.status().as_u16(), response.body());
    if status == 200 {
        return serde_json::from_slice(body).map_err(|_| unexpected("the response is not JSON"));
    }
    let problem: ProblemDocument = serde_json::from_slice(body).unwrap_or_default();
    Err(match &*problem.detail {
        detail if status == 422 && problem.findings.is_some() => AdminError::Invalid(printable_lines(detail)),
        // The admin API always gives a reason, and a script must not take this for a missing key.
        "" if status == 404 => unexpected("the response is a 404 of another server"),
        "" => AdminError::Rejected(status, "no reason given".to_owned()),
        detail => AdminError::Rejected(status, printable(detail)),
    })
}

/// Percent-encodes everything but unreserved characters (RFC 3986 §2.3) and slashes. Slashes are common in keys and
/// have no meaning in a query.
pub fn percent_encode(text: &str) -> String {
    let encode = |byte: u8| match byte {
        b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' | b'/' => {
            char::from(byte).to_string()
        }
        other => format!("%{other:02X}"),
    };
    text.bytes().map(encode).collect()
}

/// Replaces control characters, so that untrusted text cannot send commands to the terminal.
pub fn printable(text: &str) -> String {
    text.chars().map(sanitise_char).take(1000).collect()
}

/// Like [`printable`], for each line.
pub fn printable_lines(text: &str) -> String {
    text.lines().map(|line| printable(line) + "\n").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admin_addresses_are_parsed_in_several_forms() {
        for (text, expected) in [
            ("127.0.0.1:15000", "http://127.0.0.1:15000"),
            ("http://[::1]:9/", "http://[::1]:9"),
            ("http://admin.internal:15000", "http://admin.internal:15000"),
            ("unix:/run/a.sock", "unix:/run/a.sock"),
            ("unix:///run/a.sock", "unix:/run/a.sock"),
        ] {
            assert_eq!(text.parse::<AdminAddress>().unwrap().to_string(), expected);
        }
        for bad in
            ["", "localhost", "https://a:1", "unix:a.sock", "http://u@h:1", "http://h:1/path", ":1", "h:x"]
        {
            assert!(bad.parse::<AdminAddress>().is_err(), "{bad}");
        }
    }

    #[test]
    fn admin_responses_are_parsed_into_json_or_errors() {
        let addr = AdminAddress::Http("h:1".into());
        let read = |status: u16, body: &'static str| {
            parse_response(&Response::builder().status(status).body(Bytes::from(body)).unwrap(), &addr)
        };
        assert_eq!(read(200, "{\"a\":1}").unwrap()["a"], 1);
        assert!(
            [200, 404].iter().all(|status| matches!(read(*status, "<html>"), Err(AdminError::NoSidecar(..))))
        );
        let denied = read(401, "{\"detail\":\"the token\\u001b[1m is wrong\"}");
        match denied {
            Err(error @ AdminError::Rejected(401, _)) => {
                assert_eq!(error.to_string(), "access denied by the sidecar: the token [1m is wrong");
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn spaces_and_blank_lines_around_a_token_are_ignored() {
        for text in ["s3cret", "s3cret \n", "s3cret\r\n\r\n", "\n\ts3cret\u{a0}\n"] {
            assert_eq!(token_in(text).as_deref(), Ok("s3cret"), "{text:?}");
        }
        assert!(token_in("s3cret\nmore").is_err_and(|reason| reason.ends_with("U+000A")));
        assert!(token_in(" \n").is_err());
    }

    #[test]
    fn the_admin_hosts_hint_is_given_only_for_a_rejected_host() {
        let hint = |detail: &str| AdminError::Rejected(403, detail.to_owned()).hint();
        assert!(hint("the Host of the request is no name").is_some_and(|hint| hint.contains("admin.hosts")));
        assert_eq!(hint("`batch` is not in `store.allow`"), None);
    }
}
