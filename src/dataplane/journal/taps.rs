//! Taps: each catches the requests that match its filter, until its owner takes them.

use std::sync::Arc;

use crate::{Entry, Filter, LEASE};
use outrigger_types::Mono;

/// Who has opened a tap. Neither can read or use up the taps of the other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TapOwner {
    /// The bearer of the operator token.
    Operator,
    /// Another client of this sidecar's admin API.
    Local,
}

/// A tap, as its owner describes it with each question.
#[derive(Clone, Debug)]
pub struct TapRequest {
    /// Its owner.
    pub owner: TapOwner,
    /// Distinguishes the taps of one owner.
    pub session: u64,
    /// What it catches.
    pub filter: Filter,
    /// The service of this sidecar.
    pub service: Arc<str>,
    /// Most requests that it keeps until the next question.
    pub limit: usize,
}

/// What a tap has caught since the last question.
#[derive(Debug, Default)]
pub struct TapPage {
    /// The requests, in the order in which they ended.
    pub entries: Vec<Arc<Entry>>,
    /// The number of those beyond the limit.
    pub skipped: u64,
}

impl TapPage {
    pub(crate) fn offer(&mut self, request: &TapRequest, entry: &Arc<Entry>) {
        if !request.filter.matches(entry, &request.service) {
            return;
        }
        if self.entries.len() < request.limit.min(MAX_PAGE) {
            self.entries.push(Arc::clone(entry));
        } else {
            self.skipped += 1;
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Taps(Vec<Tap>);

#[derive(Debug)]
struct Tap {
    request: TapRequest,
    until: Mono,
    page: TapPage,
}

impl Taps {
    pub(crate) fn take(&mut self, request: TapRequest, now: Mono) -> Option<TapPage> {
        self.expire(now);
        let is_owned = |tap: &Tap| tap.request.owner == request.owner;
        let page = match self.0.iter().position(|tap| is_owned(tap) && tap.request.session == request.session)
        {
            Some(at) => self.0.swap_remove(at).page,
            None if self.0.iter().filter(|tap| is_owned(tap)).count() >= MAX_TAPS => return None,
            None => TapPage::default(),
        };
        self.0.push(Tap { request, until: now.after(LEASE), page: TapPage::default() });
        Some(page)
    }

    /// Whether the tap of `request` is open at `now`.
    pub(crate) fn has(&self, request: &TapRequest, now: Mono) -> bool {
        let is_same = |other: &TapRequest| (other.owner, other.session) == (request.owner, request.session);
        self.0.iter().any(|tap| now < tap.until && is_same(&tap.request))
    }

    pub(crate) fn offer(&mut self, entry: &Arc<Entry>) {
        for Tap { request, page, .. } in &mut self.0 {
            page.offer(request, entry);
        }
    }

    pub(crate) fn expire(&mut self, now: Mono) {
        self.0.retain(|tap| now < tap.until);
    }
}

/// Of one owner. Each costs every request a comparison.
pub(crate) const MAX_TAPS: usize = 16;
/// More than anybody reads in a second.
const MAX_PAGE: usize = 200;
