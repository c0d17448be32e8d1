//! `apply --watch`: keeps the shared configuration equal to files. Each error is printed once and the change is
//! retried. Files that cannot be read, or are still being written, change nothing.

use std::{io, time::Duration};

use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{Signal, SignalKind, signal},
};

use super::{ApplyArgs, DesiredState, Run, SharedFiles, explain, print_result, read_desired, send_apply};
use outrigger_api::shared::SharedState;
use outrigger_console::{
    admin::AdminError,
    exit,
    failure::{Failure, context},
    output::note,
};

/// Files are used after two reads with the same content: a partly written document can be valid.
const SETTLE_DELAY: Duration = Duration::from_secs(1);
/// Maximum number of rounds to wait after a rejected change.
const MAX_BACKOFF_ROUNDS: u32 = 15;

/// Content of the files, and the revision of each shared entry.
type WatchedInputs = (DesiredState, Vec<(String, u64)>);

/// State from previous rounds.
#[derive(Default)]
struct WatchState {
    /// Result of the last read.
    last_read: Option<Result<DesiredState, String>>,
    /// State of the last round without an error. Nothing is done while it stays the same.
    last_applied: Option<WatchedInputs>,
    /// Last state that was rejected, and the number of rejections.
    rejected: Option<(WatchedInputs, u32)>,
    /// Rounds until the next retry.
    backoff_rounds: u32,
    /// Last error that was printed.
    last_error: Option<String>,
}

/// Runs until a signal arrives.
pub(super) fn watch(args: &ApplyArgs) -> Result<(), Failure> {
    if args.file.iter().any(|file| file == "-") {
        return Err(Failure::new(exit::USAGE, "standard input cannot be watched"));
    }
    let (runtime, [mut terminate, mut interrupt]) =
        listen_for_signals().map_err(context("cannot listen for signals"))?;
    let mut state = WatchState::default();
    loop {
        let (read, files) = match read_desired(args) {
            Ok((desired, files)) => (Ok(desired), files),
            Err(failure) => (Err(failure.text), SharedFiles::default()),
        };
        let pause = match state.read(read) {
            Some(read) => {
                let result = read.and_then(|desired| state.reconcile(args, desired, &files));
                if let Some(message) = state.status_message(result.err()) {
                    note(message);
                }
                args.every
            }
            None => SETTLE_DELAY.min(args.every),
        };
        let is_signalled = runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => true,
                _ = interrupt.recv() => true,
                () = tokio::time::sleep(pause) => false,
            }
        });
        if is_signalled {
            return Ok(());
        }
    }
}

impl WatchState {
    /// Returns the content of the files if it is the same as in the last read.
    fn read(&mut self, read: Result<DesiredState, String>) -> Option<Result<DesiredState, String>> {
        let is_settled = self.last_read.as_ref() == Some(&read);
        self.last_read = Some(read.clone());
        is_settled.then_some(read)
    }

    /// Applies `desired` if the files or the shared configuration have changed.
    fn reconcile(
        &mut self,
        args: &ApplyArgs,
        desired: DesiredState,
        files: &SharedFiles,
    ) -> Result<(), String> {
        let shared: SharedState = args.admin.get("/v1/state").map_err(|error| format!("error: {error}"))?;
        let revisions = shared.items.into_iter().map(|item| (item.key, item.revision.unwrap_or_default()));
        let inputs = (desired, revisions.collect());
        if self.last_applied.as_ref() == Some(&inputs) {
            return Ok(());
        }
        if self.is_backing_off(&inputs) {
            return self.last_error.clone().map_or(Ok(()), Err);
        }
        match send_apply(args, &inputs.0, Run::Real) {
            Ok(response) => {
                if (!response.items.is_empty() || !response.ends.is_empty())
                    && let Err(unenforced) = print_result(args, &response, files)
                {
                    note(unenforced.text);
                }
                (self.last_applied, self.rejected) = (Some(inputs), None);
                Ok(())
            }
            Err(rejection) => {
                if matches!(rejection.error, AdminError::Invalid(_) | AdminError::Rejected(400..=499, _)) {
                    self.record_rejection(inputs);
                }
                Err(explain(rejection, files).text)
            }
        }
    }

    /// Returns whether to skip a state that was recently rejected: each attempt queries all sidecars.
    fn is_backing_off(&mut self, inputs: &WatchedInputs) -> bool {
        let is_same = self.rejected.as_ref().is_some_and(|(rejected, _)| rejected == inputs);
        let is_backing_off = is_same && self.backoff_rounds > 0;
        self.backoff_rounds = self.backoff_rounds.saturating_sub(1);
        is_backing_off
    }

    fn record_rejection(&mut self, inputs: WatchedInputs) {
        let count =
            self.rejected.take().filter(|(rejected, _)| *rejected == inputs).map_or(0, |(_, count)| count);
        self.backoff_rounds = ((1 << count.min(8)) - 1).min(MAX_BACKOFF_ROUNDS);
        self.rejected = Some((inputs, count + 1));
    }

    /// Returns the message to print after a round: each error once, and the recovery.
    fn status_message(&mut self, error: Option<String>) -> Option<String> {
        let message = match (&error, &self.last_error) {
            (Some(reason), last_error) if last_error.as_ref() != Some(reason) => {
                Some(format!("{reason}\nnothing changed; retrying"))
            }
            (None, Some(_)) => Some("recovered: the shared configuration matches the files".to_owned()),
            (Some(_) | None, _) => None,
        };
        self.last_error = error;
        message
    }
}

/// Listens for SIGTERM and SIGINT; the runtime receives them.
fn listen_for_signals() -> io::Result<(Runtime, [Signal; 2])> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let guard = runtime.enter();
    let signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    drop(guard);
    Ok((runtime, signals))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn files(text: &str) -> Result<DesiredState, String> {
        let entries = [("routes/a".to_owned(), text.into())].into_iter().collect();
        Ok(DesiredState { entries, ..DesiredState::default() })
    }

    #[test]
    fn files_are_used_only_after_two_identical_reads() {
        let mut state = WatchState::default();
        let mut counts = |read: Result<DesiredState, String>| state.read(read).is_some();
        assert_eq!([counts(files("1")), counts(files("1")), counts(files("1"))], [false, true, true]);
        assert_eq!([counts(files("2")), counts(files("3")), counts(files("3"))], [false, false, true]);
        let torn = || Err("torn".to_owned());
        assert_eq!(
            [counts(torn()), counts(files("3")), counts(torn()), counts(torn())],
            [false, false, false, true]
        );
    }

    #[test]
    fn an_error_and_its_recovery_are_each_reported_once() {
        let mut state = WatchState::default();
        let mut is_reported = |error: Option<&str>| state.status_message(error.map(str::to_owned)).is_some();
        let rounds = [None, Some("a"), Some("a"), Some("b"), Some("b"), None, None, Some("a")];
        assert_eq!(rounds.map(&mut is_reported), [false, true, false, true, false, true, false, true]);
    }

    #[test]
    fn a_rejected_apply_backs_off_exponentially_until_its_inputs_change() {
        let mut state = WatchState::default();
        let inputs = |revision: u64| (files("1").unwrap(), vec![("routes/a".to_owned(), revision)]);
        let mut rounds = |revision: u64| {
            let rested = (0..100).take_while(|_| state.is_backing_off(&inputs(revision))).count();
            state.record_rejection(inputs(revision));
            rested
        };
        assert_eq!([0; 8].map(|_| rounds(1)), [0, 0, 1, 3, 7, 15, 15, 15]);
        assert_eq!([0; 3].map(|_| rounds(2)), [0, 0, 1]);
    }
}
