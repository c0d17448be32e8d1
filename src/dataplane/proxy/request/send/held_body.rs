//! Keeps a large body whole until the sidecar of its endpoint says that the application reads it (ADR 0085). Until then the
//! request may be declined or refused, and go to another instance.

use std::{pin::Pin, rc::Rc, sync::Arc, task::Context, time::Duration};

use http_body::Body as _;

use super::RetryLoop;
use crate::{
    message::body::Upload,
    upstream::{attempt::UpstreamRequest, pool::EndpointPool},
};
use outrigger_policy::queue::GO_AHEAD_AFTER;
use outrigger_snapshot::Endpoint;
use outrigger_types::Mono;

/// After a pause of this length, the link shows whether the sidecar is too old to end it. Most pauses need no link.
const CHECK_AFTER: Duration = Duration::from_millis(20);

/// A body that may pause.
pub(super) struct HeldBody {
    upload: Rc<Upload>,
    check: Check,
}

enum Check {
    NotBegun,
    Running(Pin<Box<dyn Future<Output = ()>>>),
    Done,
}

impl RetryLoop<'_> {
    /// Says whether the next attempt holds the body. Returns it if it may pause.
    #[inline]
    pub(super) fn hold_body(
        &self,
        outgoing: &UpstreamRequest,
        pool: &EndpointPool,
        now: Mono,
    ) -> Option<HeldBody> {
        let is_held = outgoing.condition.is_some() && !pool.ignores_conditions(now);
        outgoing.body.set_held(is_held);
        let may_pause =
            is_held && outgoing.body.size_hint().upper().is_none_or(|size| size > GO_AHEAD_AFTER.into());
        may_pause
            .then(|| outgoing.body.upload())
            .flatten()
            .map(|upload| HeldBody { upload, check: Check::NotBegun })
    }
}

impl HeldBody {
    /// Ends a pause that the sidecar of `endpoint` will never end. Call it whenever the attempt is pending.
    #[inline]
    pub(super) fn poll(&mut self, request: &RetryLoop<'_>, endpoint: &Arc<Endpoint>, cx: &mut Context<'_>) {
        if self.upload.is_paused() {
            self.poll_check(request, endpoint, cx);
        }
    }

    #[cold]
    fn poll_check(&mut self, request: &RetryLoop<'_>, endpoint: &Arc<Endpoint>, cx: &mut Context<'_>) {
        if let Check::NotBegun = self.check {
            let (pools, upload) = (Rc::clone(&request.downstream.worker.pools), Rc::clone(&self.upload));
            let (endpoint, cluster) = (Arc::clone(endpoint), Arc::clone(request.cluster));
            self.check = Check::Running(Box::pin(async move {
                tokio::time::sleep(CHECK_AFTER).await;
                if !pools.link(&endpoint, &cluster).works().await {
                    upload.go_ahead();
                }
            }));
        }
        if let Check::Running(check) = &mut self.check
            && check.as_mut().poll(cx).is_ready()
        {
            self.check = Check::Done;
        }
    }
}
