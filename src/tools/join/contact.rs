//! Asks the servers in turn until one has decided, and explains a failure.

use std::{net::SocketAddr, time::Duration};

use tokio::signal::unix::{SignalKind, signal};

use super::{
    platform::{PIN_HINT, PlatformToken},
    waiting::Waiting,
};
use outrigger_authority::joining::{
    self, Explanation, JoinError, JoinRequest, LOOKUP_TIMEOUT, TaskRequest, Welcome,
};
use outrigger_console::{exit, failure::Failure};
use outrigger_identity::{
    ServerAddress, TlsRefusal,
    ca::{Fingerprint, Stamp},
};
use outrigger_rt::{clock, random};
use outrigger_types::{Backoff, Mono};

/// A request with its servers.
pub(super) struct Contact<'a> {
    pub(super) servers: &'a [ServerAddress],
    pub(super) pins: &'a [Fingerprint],
    pub(super) request: Request,
    /// No further round begins after this time.
    pub(super) patience: Duration,
    /// Set once a server may have counted the request.
    pub(super) may_be_counted: &'a mut bool,
}

/// What is sent.
pub(super) enum Request {
    Invited(JoinRequest),
    Task(TaskRequest, PlatformToken),
}

impl Contact<'_> {
    pub(super) fn run(mut self, waiting: &Waiting<'_>) -> Result<Welcome, Failure> {
        until_signal(Some(self.request.words().repeat), waiting.during(self.rounds(waiting)))
    }

    async fn rounds(&mut self, waiting: &Waiting<'_>) -> Result<Welcome, Failure> {
        let (deadline, mut rng) = (clock::now().after(self.patience), random::seeded(0));
        let mut round = 0;
        loop {
            let why = match self.request.read_token() {
                Ok(()) => match self.round(deadline).await? {
                    Ok(welcome) => return Ok(welcome),
                    Err(causes) => causes,
                },
                Err(failure) if clock::now() >= deadline => return Err(failure),
                Err(failure) => failure.text.trim_start_matches("error: ").to_owned(),
            };
            waiting.report(&why);
            tokio::time::sleep(BACKOFF.jittered(round, Backoff::FULL_JITTER, rng.f64())).await;
            round = round.saturating_add(1);
        }
    }

    /// Asks each server once. The inner error is a reason to wait, which counts until `deadline`.
    async fn round(&mut self, deadline: Mono) -> Result<Result<Welcome, String>, Failure> {
        let (mut failures, words) = (Vec::new(), self.request.words());
        for server in self.servers {
            let addresses = joining::resolve(server, LOOKUP_TIMEOUT).await.unwrap_or_else(|error| {
                failures.push((server, JoinError::Unreachable(error)));
                Vec::new()
            });
            for address in addresses {
                match self.ask(address).await {
                    Ok(welcome) => return Ok(Ok(welcome)),
                    Err(error @ JoinError::Rejected(_)) => return Err(explain(&[(server, error)], words)),
                    Err(error) => failures.push((server, error)),
                }
            }
        }
        if clock::now() >= deadline || !failures.iter().any(|(_, error)| may_pass(error)) {
            return Err(explain(&failures, words));
        }
        let causes: Vec<_> = failures
            .iter()
            .map(|(server, error)| format!("{server}: {}", describe(error, words).1))
            .collect();
        Ok(Err(causes.join("; ")))
    }

    async fn ask(&mut self, server: SocketAddr) -> Result<Welcome, JoinError> {
        let now = Stamp::from(clock::wall()).unix();
        // Set before the wait, which a signal may end.
        let before = std::mem::replace(self.may_be_counted, true);
        let result = match &mut self.request {
            Request::Invited(request) => {
                request.time = now;
                joining::request(server, self.pins, request).await
            }
            Request::Task(request, _) => {
                request.time = now;
                joining::request_as_task(server, self.pins, request).await
            }
        };
        *self.may_be_counted = before || matches!(result, Ok(_) | Err(JoinError::Undecided(_)));
        result
    }
}

impl Request {
    fn read_token(&mut self) -> Result<(), Failure> {
        if let Self::Task(request, token) = self {
            token.read()?.expose().clone_into(&mut request.token);
        }
        Ok(())
    }

    const fn words(&self) -> &'static Words {
        match self {
            Self::Invited(_) => &INVITED,
            Self::Task(..) => &TASK,
        }
    }
}

/// Runs `joining` to its end, or fails with `hint` at SIGTERM or SIGINT.
pub(super) fn until_signal<T>(
    hint: Option<&str>,
    joining: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Failure::failed)?;
    let result = runtime.block_on(async {
        // The first process of a container ignores signals that it does not handle.
        let mut terminate = signal(SignalKind::terminate()).map_err(Failure::failed)?;
        let mut interrupt = signal(SignalKind::interrupt()).map_err(Failure::failed)?;
        tokio::select! {
            result = joining => return result,
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
        Err(Failure::failed("interrupted before this machine has joined").with_hint(hint))
    });
    // A lookup may still hang.
    runtime.shutdown_background();
    result
}

/// Whether waiting may help: the server may be starting, or busy.
fn may_pass(error: &JoinError) -> bool {
    matches!(
        error,
        JoinError::Unreachable(_)
            | JoinError::Undecided(_)
            | JoinError::Tls(TlsRefusal::Closed | TlsRefusal::Timeout)
    )
}

/// Names what happened at each server. Exit code and hint are those of the one that came furthest.
fn explain(failures: &[(&ServerAddress, JoinError)], words: &Words) -> Failure {
    let described: Vec<_> = failures.iter().map(|(server, error)| (server, describe(error, words))).collect();
    let mut lines: Vec<_> =
        described.iter().map(|(server, (_, cause, _))| format!("{server}: {cause}")).collect();
    lines.dedup();
    let furthest = described.iter().map(|(_, (code, _, hint))| (*code, *hint)).max();
    let (code, hint) = furthest.unwrap_or((exit::UNREACHABLE, ""));
    Failure::new(code, format!("cannot join at {}", lines.join("\n       nor at ")))
        .with_hint(Some(hint).filter(|hint| !hint.is_empty()))
}

/// Exit code, cause and hint.
fn describe<'e>(error: &'e JoinError, words: &Words) -> (u8, String, &'e str) {
    match error {
        JoinError::Rejected(Explanation { error, hint }) => (exit::DENIED, error.clone(), hint),
        JoinError::Undecided(cause) => (exit::TIMED_OUT, cause.clone(), words.repeat),
        JoinError::Unreachable(cause) => (
            exit::UNREACHABLE,
            cause.clone(),
            "check that the address is the one that `outrigger invite` printed, that the sidecar runs there, and that \
             no firewall blocks this TCP port",
        ),
        JoinError::Tls(TlsRefusal::UnknownIssuer) => {
            (exit::DENIED, words.other_mesh.to_owned(), words.right_mesh)
        }
        JoinError::Tls(TlsRefusal::Expired | TlsRefusal::NotYetValid) => (
            exit::DENIED,
            format!(
                "its certificate is not valid by the clock of this machine, which shows {}",
                Stamp::from(clock::wall())
            ),
            "correct the wrong clock (`timedatectl set-ntp true`), and try again with the same token",
        ),
        JoinError::Tls(reason) => (
            exit::UNREACHABLE,
            format!("this is not the port for joining a mesh (TLS: {reason})"),
            "use the address that `outrigger invite` printed; the port is usually 15012",
        ),
    }
}

/// The texts that depend on the kind of token.
struct Words {
    repeat: &'static str,
    other_mesh: &'static str,
    right_mesh: &'static str,
}

const INVITED: Words = Words {
    repeat: "run the same command again; that costs no further use of the token",
    other_mesh: "the token is for another mesh, or this is not the port for joining; it was not sent",
    right_mesh: "use the address and the token of one line from `outrigger invite`. A server of release 0.5 does not take a \
        token from before a rotation of the root",
};
const TASK: Words = Words {
    repeat: "try again when that has passed; members that run are not affected",
    other_mesh: "the pin is of another mesh, or this is not the port for joining; the token was not sent",
    right_mesh: PIN_HINT,
};
const BACKOFF: Backoff = Backoff { first: Duration::from_millis(200), max: Duration::from_secs(2) };
