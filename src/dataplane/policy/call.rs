//! The timeout and the retries of a call. A route and a service may each set some of their keys; this joins them.

use std::time::Duration;

use super::retry::RetryParams;
use outrigger_types::text_enum;

/// The timeout and the retries of calls.
#[derive(Clone, Debug, PartialEq)]
pub struct CallParams {
    /// Timeout of the whole request, including retries; `None` for no timeout.
    pub timeout: Option<Duration>,
    /// Retry settings.
    pub retry: RetryParams,
    /// The keys that are set here. The others have default values.
    pub own_keys: Vec<CallKey>,
}

text_enum! {
    /// A setting that is inherited on its own, with its path in the configuration.
    pub enum CallKey {
        /// [`CallParams::timeout`].
        Timeout = "timeout",
        /// [`RetryParams::attempts`].
        Attempts = "retry.attempts",
        /// [`RetryParams::retry_on`].
        RetryOn = "retry.retry_on",
        /// [`RetryParams::per_try_timeout`].
        PerTryTimeout = "retry.per_try_timeout",
        /// [`RetryParams::backoff`].
        Backoff = "retry.backoff",
        /// [`RetryParams::max_body`].
        MaxBody = "retry.max_body",
        /// [`RetryParams::retry_non_idempotent`].
        NonIdempotent = "retry.retry_non_idempotent",
        /// [`RetryParams::hedge`].
        Hedge = "retry.hedge",
    }
}

impl CallParams {
    /// Returns settings without a timeout, with these retries.
    pub const fn unlimited(retry: RetryParams) -> Self {
        Self { timeout: None, retry, own_keys: Vec::new() }
    }

    /// The keys whose values differ from those of `other`.
    pub fn differing_keys(&self, other: &Self) -> impl Iterator<Item = CallKey> {
        CallKey::ALL.into_iter().filter(move |key| {
            let taken = Self { own_keys: vec![*key], ..other.clone() }.over(self);
            (taken.timeout, &taken.retry) != (self.timeout, &self.retry)
        })
    }

    /// Returns `base`, with the keys that are set here in place of its own.
    #[must_use]
    pub fn over(&self, base: &Self) -> Self {
        let mut joined = base.clone();
        for key in &self.own_keys {
            let (to, from) = (&mut joined.retry, &self.retry);
            match key {
                CallKey::Timeout => joined.timeout = self.timeout,
                CallKey::Attempts => to.attempts = from.attempts,
                CallKey::RetryOn => to.retry_on.clone_from(&from.retry_on),
                CallKey::PerTryTimeout => to.per_try_timeout = from.per_try_timeout,
                CallKey::Backoff => to.backoff = from.backoff,
                CallKey::MaxBody => to.max_body = from.max_body,
                CallKey::NonIdempotent => to.retry_non_idempotent = from.retry_non_idempotent,
                CallKey::Hedge => to.hedge = from.hedge,
            }
            if !joined.own_keys.contains(key) {
                joined.own_keys.push(*key);
            }
        }
        joined
    }
}
