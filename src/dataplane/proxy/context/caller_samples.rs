//! Chooses the inbound calls that `outrigger apply` tests new access rules with, at a rate for each caller.

use std::{cell::RefCell, rc::Rc, sync::Arc};

use http::Method;
use rustc_hash::FxHashMap;

use outrigger_policy::authz::Port;
use outrigger_snapshot::{recent_callers::RecentCallers, sampling::Sampler};
use outrigger_types::{Mono, SpiffeId};

/// Above this number of callers, all rates start anew.
const MAX_SAMPLERS: usize = 4096;

/// The samplers of one worker.
pub(crate) struct CallerSamples {
    recent: Arc<RecentCallers>,
    samplers: RefCell<FxHashMap<Option<SpiffeId>, Rc<Sampler>>>,
}

impl CallerSamples {
    pub(crate) fn new(recent: Arc<RecentCallers>) -> Self {
        Self { recent, samplers: RefCell::default() }
    }

    pub(crate) fn sampler(&self, caller: Option<&SpiffeId>) -> Rc<Sampler> {
        let mut samplers = self.samplers.borrow_mut();
        if samplers.len() >= MAX_SAMPLERS {
            samplers.clear();
        }
        Rc::clone(samplers.entry(caller.cloned()).or_default())
    }

    /// Stores the call that is due at the caller's `sampler`.
    #[cold]
    pub(crate) fn take(
        &self,
        sampler: &Sampler,
        caller: (Option<&SpiffeId>, Port),
        target: Option<(&Method, &str)>,
        now: Mono,
    ) {
        self.recent.record(caller, target, sampler.take(&mut fastrand::Rng::with_seed(now.as_nanos())), now);
    }

    /// Counts a connection that is forwarded as bytes.
    pub(crate) fn count_connection(&self, caller: Option<&SpiffeId>, port: Port, now: Mono) {
        let sampler = self.sampler(caller);
        if sampler.is_due(now) {
            self.take(&sampler, (caller, port), None, now);
        }
    }
}
