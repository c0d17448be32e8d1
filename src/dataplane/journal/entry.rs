//! One request in the journal. What may hold a secret never gets in: headers, bodies, queries, user names in hosts, and
//! parameters of path segments.

use std::{sync::Arc, time::Duration};

use outrigger_telemetry::{access_log::Failure, trace::TraceId, truncate_str};
use outrigger_types::{Direction, Flag, GrpcStatus, Mono, RetryDenied, public_path};

/// A request that has ended, or a connection that is forwarded as bytes.
#[derive(Debug)]
pub struct Entry {
    /// Its names.
    pub texts: PackedTexts,
    /// Its listener.
    pub direction: Direction,
    /// Whether it came through an entry point whose clients are not trusted.
    pub is_from_visitor: bool,
    /// Its trace.
    pub trace: Option<TraceId>,
    /// Whether it arrived with a request ID.
    pub has_inherited_id: bool,
    /// Status that the client got; 0 if none.
    pub status: u16,
    /// Status of a gRPC call.
    pub grpc_status: Option<GrpcStatus>,
    /// Why this sidecar replied by itself or aborted it.
    pub flag: Flag,
    /// Where and why it failed.
    pub failure: Option<Failure>,
    /// Its attempts. The last one gave the result.
    pub attempts: Box<[Attempt]>,
    /// Why there was no further attempt.
    pub not_retried: Option<RetryDenied>,
    /// Whether it came or left with the mutual TLS of the mesh.
    pub is_mutual: bool,
    /// When it arrived.
    pub started: Mono,
    /// How long it waited here for a slot or a first instance.
    pub queued: Duration,
    /// The delay that its route has injected, also if its client has left before the end of that.
    pub fault_delay_millis: u32,
    /// When its last attempt was sent, or its last wait ended if that is later.
    pub sent: Mono,
    /// When its response began, or else when it ended.
    pub answered: Mono,
    /// When it ended.
    pub ended: Mono,
    /// Set for a connection. If that is still open, `ended` is when this entry was made.
    pub transfer: Option<Box<Transfer>>,
}

/// What only a connection has.
#[derive(Clone, Copy, Debug)]
pub struct Transfer {
    /// The called port; 0 if it is not known.
    pub port: u16,
    /// `open`, or how it ended.
    pub state: &'static str,
    /// Bytes from the client, and to it.
    pub bytes: [u64; 2],
}

/// One attempt of a request.
#[derive(Clone, Debug)]
pub struct Attempt {
    /// Address of its endpoint.
    pub endpoint: Arc<str>,
    /// When it began.
    pub started: Mono,
    /// When and how it ended; `None` if it was given up.
    pub ended: Option<(Mono, AttemptResult)>,
}

/// The status of a response, or why there was none.
pub type AttemptResult = Result<u16, &'static str>;

/// Who calls whom, as one sidecar sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Call<'a> {
    /// The listener.
    pub direction: Direction,
    /// The proved caller; empty for the application, and for clients without an identity.
    pub source: &'a str,
    /// The called service; empty if none was chosen.
    pub service: &'a str,
}

/// The names of a request; each is empty if it has none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Texts<'a> {
    /// As in [`Call`].
    pub source: &'a str,
    /// As in [`Call`].
    pub service: &'a str,
    /// Its route.
    pub route: &'a str,
    /// The access rule that decided, or the rate limit that rejected it.
    pub rule: &'a str,
    /// Its method.
    pub method: &'a str,
    /// Its host.
    pub host: &'a str,
    /// Its path.
    pub path: &'a str,
    /// Its `x-request-id`.
    pub request_id: &'a str,
    /// That of the response, if the application chose another.
    pub response_id: &'a str,
}

/// [`Texts`] in one allocation of bounded size.
#[derive(Debug)]
pub struct PackedTexts {
    text: Box<str>,
    lengths: [u8; 9],
}

impl Texts<'_> {
    /// Copies the texts without their secrets. One that is cut ends with `…`.
    pub fn pack(&self) -> PackedTexts {
        let Self { source, service, route, rule, method, host, path, request_id, response_id } = *self;
        let host = host.rsplit('@').next().unwrap_or_default();
        let whole = [source, service, route, rule, method, host, path, request_id, response_id];
        // The target of a malformed request may be a URL with a password.
        let public = if path.starts_with(['/', '*']) { public_path(path) } else { "" };
        let shown = [source, service, route, rule, method, host, public, request_id, response_id];
        let shown = shown.map(|text| if text.len() > MAX_TEXT { truncate_str(text, MAX_TEXT) } else { text });
        let mark = |at: usize| if shown[at].len() < whole[at].len() { "…" } else { "" };
        let lengths: [u8; 9] = std::array::from_fn(|at| (shown[at].len() + mark(at).len()) as u8);
        let mut text = String::with_capacity(lengths.iter().copied().map(usize::from).sum());
        (0..shown.len()).for_each(|at| text.extend([shown[at], mark(at)]));
        PackedTexts { text: text.into(), lengths }
    }
}

impl Entry {
    /// Its names.
    pub fn texts(&self) -> Texts<'_> {
        let mut rest = &*self.texts.text;
        let [source, service, route, rule, method, host, path, request_id, response_id] =
            self.texts.lengths.map(|length| {
                let text;
                (text, rest) = rest.split_at(length.into());
                text
            });
        Texts { source, service, route, rule, method, host, path, request_id, response_id }
    }

    /// Whether a rate limit rejected it, here or at the called sidecar.
    pub fn is_limited(&self) -> bool {
        self.flag == Flag::RateLimited
            || self.failure.is_some_and(|failure| failure.reason == Flag::RateLimited.as_str())
    }

    /// Who called whom.
    pub fn call(&self) -> Call<'_> {
        let Texts { source, service, .. } = self.texts();
        Call { direction: self.direction, source, service }
    }

    /// Whether `id` is its request ID, the one in its response, or its trace ID.
    pub fn has_id(&self, id: &str) -> bool {
        let Texts { request_id, response_id, .. } = self.texts();
        let is_trace = |trace: TraceId| id.len() == 32 && trace.hex().eq_ignore_ascii_case(id.as_bytes());
        !id.is_empty() && (id == request_id || id == response_id || self.trace.is_some_and(is_trace))
    }

    /// Its memory in bytes, with the counts of its `Arc` and its place in a queue.
    pub(crate) fn size(&self) -> usize {
        size_of::<Self>()
            + 6 * size_of::<usize>()
            + self.texts.text.len()
            + size_of_val(&*self.attempts)
            + self.transfer.as_deref().map_or(0, size_of_val)
    }
}

/// Longest text in bytes. With its mark, the length fits a byte.
const MAX_TEXT: usize = 250;
