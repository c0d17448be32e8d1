//! Takes the place of `server.rs` in a build without the feature `kubernetes`, and rejects the section of that name.

use std::sync::Arc;

use crate::startup::RunError;
use outrigger_certificates::{TokenReviewer, identity::Identity};
use outrigger_changes::Changes;
use outrigger_config::Config;
use outrigger_process::state::Process;

pub(crate) struct Kubernetes;

impl Kubernetes {
    pub(crate) fn open(bundle: &Config) -> Result<Self, RunError> {
        if bundle.kubernetes.is_none() {
            return Ok(Self);
        }
        let cause: Box<dyn std::error::Error + Send + Sync> =
            "this binary lacks it; use a package or the image, or build with `--features kubernetes`".into();
        Err(RunError::start("cannot use `kubernetes`")(cause))
    }

    pub(crate) fn reviewer(&self) -> Option<Arc<dyn TokenReviewer>> {
        None
    }

    pub(crate) fn start(self, _: Arc<Changes>, _: Option<Identity>, _: &mut Process) {}
}
