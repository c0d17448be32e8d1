//! The keys of the issuers of tasks' tokens. They are fetched when a task joins, and at no other time, so that running members
//! never depend on an issuer.

use std::{
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, SystemTime},
};

use tokio::{
    sync::{Semaphore, watch},
    task::JoinSet,
    time::timeout_at,
};

use super::{SIGNED_JWT, discovery, rejected};
use outrigger_authority::TaskRefusal;
use outrigger_identity::{
    ca::Stamp,
    jwt::{KeySet, Refusal, Token},
    tasks::TaskIssuer,
};
use outrigger_rt::clock;
use outrigger_types::{Claims, Mono};

/// All issuers that a token has named.
pub(super) struct Issuers {
    known: watch::Sender<Vec<(TaskIssuer, Known)>>,
    /// At most one for each issuer. Not part of a request, or a client that hangs up would end the fetch for all.
    fetches: Mutex<JoinSet<()>>,
    waiting: Semaphore,
}

/// What is known of one issuer.
#[derive(Clone, Default)]
struct Known {
    /// With the time at which they were asked for.
    keys: Option<(Arc<KeySet>, Mono)>,
    last: Option<Attempt>,
    is_fetching: bool,
}

/// A fetch that has ended.
#[derive(Clone)]
struct Attempt {
    began: Mono,
    ended: Mono,
    error: Option<String>,
}

/// What could improve a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Nothing,
    Fetch,
    Wait,
}

type Verdict = Result<Claims, TaskRefusal>;

impl Default for Issuers {
    fn default() -> Self {
        Self {
            known: watch::Sender::default(),
            fetches: Mutex::default(),
            waiting: Semaphore::new(MAX_WAITING),
        }
    }
}

impl Issuers {
    /// Forgets the keys of all others.
    pub(super) fn retain(&self, is_used: impl Fn(&TaskIssuer) -> bool) {
        self.known.send_if_modified(|all| {
            all.retain(|(issuer, known)| known.is_fetching || is_used(issuer));
            false
        });
    }

    /// Verifies `token` with the keys of each of `issuers`. Waits a short time for keys, unless one verdict `is_enough`.
    /// Cancel-safe.
    pub(super) async fn verify(
        &self,
        issuers: &[&TaskIssuer],
        token: &Token<'_>,
        is_enough: impl Fn(&TaskIssuer, &Claims) -> bool,
    ) -> Vec<Verdict> {
        let (arrived, mut changes) = (clock::now(), self.known.subscribe());
        loop {
            let (mut verdicts, mut is_open, mut is_done) = (Vec::new(), false, false);
            changes.mark_unchanged();
            for issuer in issuers {
                let known =
                    changes.borrow().iter().find(|(one, _)| one == *issuer).map(|(_, known)| known.clone());
                let (verdict, next) =
                    known.unwrap_or_default().judge(token, arrived, (clock::now(), clock::wall()));
                if next == Next::Fetch {
                    self.fetch(issuer);
                }
                is_open |= next != Next::Nothing;
                is_done |=
                    next == Next::Nothing && verdict.as_ref().is_ok_and(|claims| is_enough(issuer, claims));
                verdicts.push(verdict);
            }
            let place = self.waiting.try_acquire();
            let deadline = clock::instant(arrived.after(MAX_WAIT));
            if is_done || !is_open || place.is_err() || timeout_at(deadline, changes.changed()).await.is_err()
            {
                return verdicts;
            }
        }
    }

    /// Starts a fetch, unless one is running.
    fn fetch(&self, issuer: &TaskIssuer) {
        let mut was_fetching = false;
        self.known.send_if_modified(|all| {
            match all.iter_mut().find(|(one, _)| one == issuer) {
                Some((_, known)) => was_fetching = std::mem::replace(&mut known.is_fetching, true),
                None => all.push((issuer.clone(), Known { is_fetching: true, ..Known::default() })),
            }
            false
        });
        if was_fetching {
            return;
        }
        let (issuer, all) = (issuer.clone(), self.known.clone());
        let mut fetches = self.fetches.lock().unwrap_or_else(PoisonError::into_inner);
        while fetches.try_join_next().is_some() {}
        fetches.spawn(async move {
            let began = clock::now();
            let result = discovery::fetch(&issuer).await;
            all.send_modify(|all| {
                if let Some((_, known)) = all.iter_mut().find(|(one, _)| *one == issuer) {
                    known.record(result, began, clock::now());
                }
            });
        });
    }
}

impl Known {
    fn record(&mut self, result: Result<KeySet, String>, began: Mono, ended: Mono) {
        let error = result.map(|keys| self.keys = Some((Arc::new(keys), began))).err();
        (self.last, self.is_fetching) = (Some(Attempt { began, ended, error }), false);
    }

    /// Judges a token that `arrived` then, by what is known now.
    fn judge(&self, token: &Token<'_>, arrived: Mono, (now, wall): (Mono, SystemTime)) -> (Verdict, Next) {
        let keys = self.keys.as_ref().filter(|(_, since)| now.since(*since) < KEPT);
        let checked =
            keys.map_or(Err(Refusal::UnknownKey), |(keys, _)| token.verify(keys, CLOCK_DIFFERENCE, wall));
        // Issuers without key IDs show a new key only by a signature that fails.
        let lacks_key = matches!(checked, Err(Refusal::UnknownKey | Refusal::Signature | Refusal::Algorithm));
        let is_fresh = keys.is_some_and(|(_, since)| now.since(*since) < FRESH);
        let has_asked = self.last.as_ref().is_some_and(|last| last.began >= arrived);
        let next = match &self.last {
            _ if has_asked || (is_fresh && !lacks_key) => Next::Nothing,
            _ if self.is_fetching => Next::Wait,
            Some(last) if now.since(last.ended) < PAUSE => Next::Nothing,
            Some(_) | None => Next::Fetch,
        };
        let unavailable = |reason: String| Err(TaskRefusal::Unavailable(reason));
        let verdict = match self.last.as_ref().and_then(|last| last.error.as_ref()) {
            Some(error) if lacks_key => {
                unavailable(format!("it cannot get the keys of the token's issuer from {error}"))
            }
            None if lacks_key && next != Next::Nothing => {
                unavailable("the token's issuer does not answer".to_owned())
            }
            None if lacks_key && !has_asked => unavailable(
                "no known key of its issuer has signed the token; the server will ask again".to_owned(),
            ),
            Some(_) | None => checked.map_err(|refusal| describe(refusal, token, wall)),
        };
        (verdict, next)
    }
}

fn describe(refusal: Refusal, token: &Token<'_>, now: SystemTime) -> TaskRefusal {
    let now = Stamp::from(now);
    match refusal {
        Refusal::Expired => rejected(
            format!(
                "the token has expired at {}; the server's clock shows {now}",
                Stamp::from_unix(token.expiry().unwrap_or_default())
            ),
            "get a new one right before the start, or have the platform keep it current in a file",
        ),
        Refusal::NotYetValid => rejected(
            format!("the token is not valid yet; the server's clock shows {now}"),
            "correct the clock of the issuer or of the server",
        ),
        Refusal::UnknownKey | Refusal::Signature => rejected(
            "no current key of its issuer has signed the token".to_owned(),
            "get a new token, and check that `issuer` and `jwks_url` of the entry lead to the one who has issued it",
        ),
        Refusal::Missing
        | Refusal::TooLarge
        | Refusal::Malformed(_)
        | Refusal::Issuer
        | Refusal::Algorithm
        | Refusal::Audience => rejected(refusal.to_string(), SIGNED_JWT),
    }
}

/// A key that an issuer has withdrawn counts for this long.
const FRESH: Duration = Duration::from_secs(60);
/// The same while the issuer cannot be reached. Most tokens from before an outage have expired by then.
const KEPT: Duration = Duration::from_secs(3600);
/// Between two fetches, whatever keys tokens name: anybody can invent one.
const PAUSE: Duration = Duration::from_secs(3);
/// By which the issuer's clock may be ahead.
const CLOCK_DIFFERENCE: Duration = Duration::from_secs(60);
/// A fetch goes on after it, and serves the next attempt of the task.
const MAX_WAIT: Duration = Duration::from_millis(2500);
/// Half of the places for pods and tasks, so that an issuer which hangs keeps no others out.
const MAX_WAITING: usize = 16;

#[cfg(test)]
mod tests;
