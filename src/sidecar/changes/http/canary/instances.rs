//! The instances of both versions of a canary, and the commands that would send requests where none is, or to one that
//! the canary keeps out.

use std::sync::Arc;

use crate::{backend::SharedBackend, core::canary::Canary};
use outrigger_admin::Problem;
use outrigger_api::shared::ControlAction;

/// Numbers of the instances that can take requests, as far as this sidecar knows.
pub(super) struct Instances<'c> {
    service: &'c str,
    canary: &'c Canary,
    pub(super) old: usize,
    pub(super) new: usize,
    /// All instances of the service itself.
    all: usize,
}

impl<'c> Instances<'c> {
    pub(super) async fn of(
        backend: &Arc<dyn SharedBackend>,
        service: &'c str,
        canary: &'c Canary,
    ) -> Result<Self, Problem> {
        let (tags, all) = (canary.version_tags(), Arc::clone(backend).instances(service.to_owned()).await?);
        let new = if canary.is_by_tags() {
            all.iter().filter(|one| tags.is_new(one)).count()
        } else {
            Arc::clone(backend).instances(canary.to.to_string()).await?.len()
        };
        // As for requests: if none is left of the old version, the others stand in.
        let old = match all.iter().filter(|one| tags.is_old(one)).count() {
            0 => all.iter().filter(|one| tags.may_replace_old(one)).count(),
            old => old,
        };
        Ok(Self { service, canary, old, new, all: all.len() })
    }

    /// Refuses to take all requests from a version that has instances for one that has none. If neither has any, they
    /// may be known only to other sidecars.
    pub(super) fn check_action(&self, action: ControlAction) -> Result<(), Problem> {
        let (version, verb) = match action {
            ControlAction::Abort if self.old == 0 && self.new > 0 && self.canary.percent > 0 => {
                ("old", "abort")
            }
            ControlAction::Promote if self.new == 0 && self.old > 0 => ("new", "promote"),
            ControlAction::Abort | ControlAction::Promote | ControlAction::Pause | ControlAction::Resume => {
                return Ok(());
            }
        };
        Err(Problem::conflict(format!(
            "the {version} version of `{}` has no instance that can take requests; start one, or {verb} with `--force`",
            self.service
        )))
    }

    /// Refuses to remove a canary without which requests would go elsewhere.
    pub(super) fn check_removal(&self) -> Result<(), Problem> {
        let (Canary { percent, state, .. }, service) = (self.canary, self.service);
        if state.is_in_progress() || *percent > 0 && !self.canary.is_by_tags() {
            let remedy = if state.is_in_progress() {
                "abort it first"
            } else {
                "abort it first, or point all routes at the new service and remove it with `--force`"
            };
            let detail = format!("the canary of `{service}` gets {percent} % of the requests; {remedy}");
            return Err(Problem::conflict(detail));
        }
        let serving = if *percent > 0 { self.new } else { self.old };
        if serving == 0 || serving == self.all {
            return Ok(());
        }
        Err(Problem::conflict(format!(
            "the canary keeps requests from {} of the {} instances of `{service}`; stop those first, or remove it with `--force`",
            self.all - serving,
            self.all
        )))
    }
}
