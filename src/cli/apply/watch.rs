//! `apply --watch`: keeps the shared configuration equal to files. Each error is printed once and the change is
//! retried. Files that cannot be read, or are still being written, change nothing.

use std::{io, time::Duration};

use serde_json::Value;
use tokio::{
    runtime::{Builder, Runtime},
    signal::unix::{Signal, SignalKind, signal},
};

use super::{
    ApplyArgs, ask,
    files::{DesiredState, wanted},
    print_result,
};
use crate::cli::{
    admin::AdminError,
    columns::elements,
    exit,
    failure::{Failure, context},
    output::note,
};

/// Files are used after two reads with the same content: a partly written document can be valid.
const SETTLED: Duration = Duration::from_secs(1);
/// Maximum number of rounds to wait after a rejected change.
const LONGEST_REST: u32 = 15;

/// Content of the files, and the revision of each shared entry.
type WatchedInputs = (DesiredState, Value);

/// State from previous rounds.
#[derive(Default)]
struct WatchState {
    /// Result of the last read.
    read: Option<Result<DesiredState, String>>,
    /// State of the last round without an error. Nothing is done while it stays the same.
    kept: Option<WatchedInputs>,
    /// Last state that was rejected, and the number of rejections.
    refused: Option<(WatchedInputs, u32)>,
    /// Rounds until the next retry.
    rest: u32,
    /// Last error that was printed.
    told: Option<String>,
}

/// Runs until a signal arrives.
pub(super) fn watch(args: &ApplyArgs) -> Result<(), Failure> {
    if args.file.iter().any(|file| file == "-") {
        return Err(Failure::new(exit::USAGE, "standard input cannot be watched"));
    }
    let (runtime, [mut terminate, mut interrupt]) = listen().map_err(context("cannot listen for signals"))?;
    let mut keeper = WatchState::default();
    loop {
        let pause = match keeper.read(read(args)) {
            Some(read) => {
                let came = read.and_then(|wanted| keeper.keep(args, wanted));
                if let Some(news) = keeper.news(came.err()) {
                    note(news);
                }
                args.every
            }
            None => SETTLED.min(args.every),
        };
        let is_over = runtime.block_on(async {
            tokio::select! {
                _ = terminate.recv() => true,
                _ = interrupt.recv() => true,
                () = tokio::time::sleep(pause) => false,
            }
        });
        if is_over {
            return Ok(());
        }
    }
}

/// Reads the files; the error is the text for standard error.
fn read(args: &ApplyArgs) -> Result<DesiredState, String> {
    let wanted = wanted(args).map_err(|failure| failure.text)?;
    if wanted.entries.is_empty() && !args.allow_empty {
        let error = "the files have no entries; to remove all applied entries, add --allow-empty";
        return Err(format!("error: {error}"));
    }
    Ok(wanted)
}

impl WatchState {
    /// Returns the content of the files if it is the same as in the last read.
    fn read(&mut self, read: Result<DesiredState, String>) -> Option<Result<DesiredState, String>> {
        let is_settled = self.read.as_ref() == Some(&read);
        self.read = Some(read.clone());
        is_settled.then_some(read)
    }

    /// Applies `wanted` if the files or the shared configuration have changed.
    fn keep(&mut self, args: &ApplyArgs, wanted: DesiredState) -> Result<(), String> {
        let shared = args.admin.get("/v1/state").map_err(|error| format!("error: {error}"))?;
        let items = elements(&shared["items"]).iter();
        let revisions = items.map(|item| Value::from(vec![item["key"].clone(), item["revision"].clone()]));
        let seen = (wanted, revisions.collect());
        if self.kept.as_ref() == Some(&seen) {
            return Ok(());
        }
        if self.rests(&seen) {
            return self.told.clone().map_or(Ok(()), Err);
        }
        match ask(args, &seen.0) {
            Ok(told) => {
                if !elements(&told["items"]).is_empty() {
                    print_result(args, told);
                }
                (self.kept, self.refused) = (Some(seen), None);
                Ok(())
            }
            Err(error) => {
                if matches!(error, AdminError::Invalid(_) | AdminError::Refused(400..=499, _)) {
                    self.refuse(seen);
                }
                Err(format!("error: {error}"))
            }
        }
    }

    /// Returns whether to skip a state that was recently rejected: each attempt queries all sidecars.
    fn rests(&mut self, seen: &WatchedInputs) -> bool {
        let is_same = self.refused.as_ref().is_some_and(|(refused, _)| refused == seen);
        let rests = is_same && self.rest > 0;
        self.rest = self.rest.saturating_sub(1);
        rests
    }

    fn refuse(&mut self, seen: WatchedInputs) {
        let times = self.refused.take().filter(|(refused, _)| *refused == seen).map_or(0, |(_, times)| times);
        self.rest = ((1 << times.min(8)) - 1).min(LONGEST_REST);
        self.refused = Some((seen, times + 1));
    }

    /// Returns the message to print after a round: each error once, and the recovery.
    fn news(&mut self, wrong: Option<String>) -> Option<String> {
        let news = match (&wrong, &self.told) {
            (Some(why), told) if told.as_ref() != Some(why) => {
                Some(format!("{why}\nnothing changed; retrying"))
            }
            (None, Some(_)) => Some("recovered: the shared configuration matches the files".to_owned()),
            (Some(_) | None, _) => None,
        };
        self.told = wrong;
        news
    }
}

/// Listens for SIGTERM and SIGINT; the runtime receives them.
fn listen() -> io::Result<(Runtime, [Signal; 2])> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let within = runtime.enter();
    let signals = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    drop(within);
    Ok((runtime, signals))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn files(text: &str) -> Result<DesiredState, String> {
        let entries = [("routes/a".to_owned(), text.into())].into_iter().collect();
        Ok(DesiredState { entries, ..DesiredState::default() })
    }

    #[test]
    fn files_count_when_they_were_read_twice() {
        let mut keeper = WatchState::default();
        let mut counts = |read: Result<DesiredState, String>| keeper.read(read).is_some();
        assert_eq!([counts(files("1")), counts(files("1")), counts(files("1"))], [false, true, true]);
        assert_eq!([counts(files("2")), counts(files("3")), counts(files("3"))], [false, false, true]);
        let torn = || Err("torn".to_owned());
        assert_eq!(
            [counts(torn()), counts(files("3")), counts(torn()), counts(torn())],
            [false, false, false, true]
        );
    }

    #[test]
    fn a_mistake_is_told_once_and_so_is_its_end() {
        let mut keeper = WatchState::default();
        let mut is_news = |wrong: Option<&str>| keeper.news(wrong.map(str::to_owned)).is_some();
        let rounds = [None, Some("a"), Some("a"), Some("b"), Some("b"), None, None, Some("a")];
        assert_eq!(rounds.map(&mut is_news), [false, true, false, true, false, true, false, true]);
    }

    #[test]
    fn what_was_refused_rests_longer_each_time_until_it_is_another() {
        let mut keeper = WatchState::default();
        let seen = |revision: u64| (files("1").unwrap(), json!([["routes/a", revision]]));
        let mut rounds = |revision: u64| {
            let rested = (0..100).take_while(|_| keeper.rests(&seen(revision))).count();
            keeper.refuse(seen(revision));
            rested
        };
        assert_eq!([0; 8].map(|_| rounds(1)), [0, 0, 1, 3, 7, 15, 15, 15]);
        assert_eq!([0; 3].map(|_| rounds(2)), [0, 0, 1]);
    }
}
