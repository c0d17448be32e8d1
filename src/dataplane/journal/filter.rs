//! Which requests somebody wants to see.

use std::{ops::RangeInclusive, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{Call, Entry};
use outrigger_types::Direction;

/// The name of all clients without an identity.
pub const ANONYMOUS: &str = "anonymous";

/// Conditions that must all hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Filter {
    /// The calling service.
    pub from: Option<String>,
    /// The called service.
    pub to: Option<String>,
    /// `inbound` or `outbound`.
    pub direction: Option<String>,
    /// The route.
    pub route: Option<String>,
    /// The method, in any case.
    pub method: Option<String>,
    /// A prefix of the path.
    pub path: Option<String>,
    /// The status.
    pub status: Option<RangeInclusive<u16>>,
    /// Whether it must have failed.
    pub failed: bool,
    /// The least time that it took. Connections are not slow, however long they last.
    pub slower: Duration,
}

impl Filter {
    /// Whether a request at a sidecar of the service `own` matches.
    pub fn matches(&self, entry: &Entry, own: &str) -> bool {
        let texts = entry.texts();
        (!self.failed || entry.failure.is_some())
            && entry.ended.since(entry.started) >= self.slower
            && (entry.transfer.is_none() || self.slower.is_zero())
            && self.status.as_ref().is_none_or(|range| range.contains(&entry.status))
            && self.matches_call(entry.call(), own)
            && self.route.as_ref().is_none_or(|route| route == texts.route)
            && self.method.as_ref().is_none_or(|method| method.eq_ignore_ascii_case(texts.method))
            && self.path.as_ref().is_none_or(|prefix| texts.path.starts_with(prefix))
    }

    /// Whether caller, service and direction match.
    pub fn matches_call(&self, call: Call<'_>, own: &str) -> bool {
        let (from, to) = call.ends(own);
        [(&self.from, from), (&self.to, to), (&self.direction, call.direction.as_str())]
            .iter()
            .all(|(wanted, actual)| wanted.as_ref().is_none_or(|wanted| wanted == actual))
    }
}

impl<'a> Call<'a> {
    /// The calling and the called service, at a sidecar of the service `own`.
    pub fn ends(&self, own: &'a str) -> (&'a str, &'a str) {
        match self.direction {
            Direction::Outbound => (own, self.service),
            Direction::Inbound if self.source.is_empty() => (ANONYMOUS, own),
            Direction::Inbound => (self.source, own),
        }
    }
}
