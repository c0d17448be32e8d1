//! Checks a request body while it streams, for what would make the application serve a request that nobody has judged.
//! A piece passes only after its verdict. `policy::overrides` reads the bytes, and `request::admit` judges.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
};

use outrigger_policy::overrides::{FormScanner, MethodSet, RequestLine};

/// Whether the request would also be allowed with each of some methods.
pub(crate) type Verdict = Pin<Box<dyn Future<Output = bool>>>;

/// The checks of one body.
#[derive(Default)]
pub(crate) struct BodyGuard {
    /// Set if the methods that the body names must be allowed.
    pub(super) form: Option<Form>,
    /// Set while the body may yet turn out to be a request, if that is forbidden.
    pub(super) start: Option<RequestLine>,
    state: State,
}

/// A body that may name methods.
pub(crate) struct Form {
    pub(crate) scanner: FormScanner,
    /// The methods that need no further verdict.
    pub(crate) judged: MethodSet,
    pub(crate) judge: Box<dyn Fn(MethodSet) -> Verdict>,
}

/// Why the rest of a body is not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Forbidden {
    #[error("the body names a method that is not allowed")]
    Method,
    #[error("the body of an upgrade is a request")]
    Request,
}

#[derive(Default)]
enum State {
    #[default]
    Open,
    Judging(Verdict),
    Closed(Forbidden),
}

impl BodyGuard {
    /// Whether the last piece may pass without [`Self::poll_verdict`].
    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, State::Open)
    }

    /// Reads the next piece.
    pub(super) fn inspect(&mut self, piece: &[u8]) {
        if let Some(is_request) = self.start.as_mut().and_then(|start| start.feed(piece)) {
            self.start = None;
            if is_request {
                self.state = State::Closed(Forbidden::Request);
                return;
            }
        }

        let Some(form) = &mut self.form else { return };
        let named = form.scanner.feed(piece).without(form.judged);
        if !named.is_empty() {
            form.judged |= named;
            self.state = State::Judging((form.judge)(named));
        }
    }

    /// Waits until the last piece may pass. An error is final.
    pub(super) fn poll_verdict(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Forbidden>> {
        if let State::Judging(verdict) = &mut self.state {
            let is_allowed = ready!(verdict.as_mut().poll(cx));
            self.state = if is_allowed { State::Open } else { State::Closed(Forbidden::Method) };
        }

        match self.state {
            State::Closed(reason) => Poll::Ready(Err(reason)),
            State::Open | State::Judging(_) => Poll::Ready(Ok(())),
        }
    }
}
