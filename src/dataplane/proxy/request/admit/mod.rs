//! Decides whether a request may be served.

pub(super) mod authorize;
pub(super) mod ext_authz;
pub(super) mod jwt;
pub(super) mod limits;
mod named_methods;
pub(super) mod overrides;
pub(super) mod slots;
pub(super) mod stand_in;
mod unread_body;

use std::sync::Arc;

use http::{header, request::Parts};

use super::{client_request::ClientRequest, respond::rejection::Rejection};
use crate::context::Carriage;
use outrigger_policy::cors::is_preflight;
use outrigger_rt::boxed;
use outrigger_snapshot::{MeshSnapshot, Route};
use outrigger_telemetry::metrics::AuthzReason;
use outrigger_types::Direction;

/// A check that can reject a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// Its token, and then the access rules.
    Access,
    /// Overload of the sidecar, and the concurrency limits of the application.
    Load,
    /// The announced size of its body.
    Size,
    /// Rate limits.
    Rate,
    /// Injected faults.
    Fault,
    /// The methods that it names in place of its own.
    Override,
    /// External authorization. Last, so that requests over a limit do not reach that service.
    External,
}

impl Check {
    /// In the order in which they run, for a real request and in `outrigger explain`.
    pub(super) const ALL: [Self; 7] =
        [Self::Access, Self::Load, Self::Size, Self::Rate, Self::Fault, Self::Override, Self::External];

    /// Whether it concerns a request with this `head` at the listener `side`.
    #[inline]
    pub(super) fn applies(
        self,
        snapshot: &MeshSnapshot,
        side: Direction,
        route: &Route,
        head: &Parts,
    ) -> bool {
        match self {
            Self::Access => side == Direction::Inbound,
            Self::Load | Self::Override => true,
            // No service gets a preflight, and a browser would hide the reason for its rejection from the page.
            Self::Size | Self::Rate | Self::Fault => {
                route.traffic.has_admission_checks()
                    && !(route.traffic.cors.is_some() && is_preflight(&head.method, &head.headers))
            }
            Self::External => side == Direction::Inbound && snapshot.inbound.ext_authz.is_some(),
        }
    }
}

/// Runs the checks.
///
/// # Errors
/// The reply of the first one that fails.
#[inline]
pub(super) async fn admit(
    snapshot: &MeshSnapshot,
    route: &Arc<Route>,
    request: &mut ClientRequest,
) -> Result<(), Box<Rejection>> {
    let rejected = |reason| Rejection::for_route(route, reason);
    let downstream = &request.record.downstream;
    let is_for_program = downstream.carriage == Carriage::ToProgram;
    if downstream.side == Direction::Inbound && overrides::may_matter(snapshot) {
        overrides::remove(snapshot, &downstream.client(), &mut request.head, &request.info.authority);
    }

    let mut judge = None;
    if is_for_program {
        // Tokens, limits and external authorization are settings of the application.
        authorize::check(snapshot, request).map_err(rejected)?;
        limits::admit_to_sidecar(request).map_err(rejected)?;
    }
    for check in &Check::ALL {
        if (is_for_program && *check != Check::Override)
            || !check.applies(snapshot, request.record.downstream.side, route, &request.head)
        {
            continue;
        }
        match check {
            Check::Access => {
                if let Err(refusal) = jwt::authenticate(snapshot, request)
                    && !authorize::audit_only(snapshot, AuthzReason::Token, request)
                {
                    return Err(jwt::reject(snapshot, refusal));
                }
                authorize::check(snapshot, request).map_err(rejected)?;
            }
            Check::Load => {
                if request.record.downstream.side == Direction::Inbound {
                    slots::check(&snapshot.inbound, request)?;
                }
                limits::admit(snapshot, request).map_err(rejected)?;
            }
            Check::Size => limits::check_size(route, &request.head.headers).map_err(rejected)?,
            Check::Rate => limits::check_rate(route, request)?,
            Check::Fault => {
                if let Some(fault) = &route.traffic.fault {
                    boxed(|| limits::inject(route, fault, request)).await.map_err(rejected)?;
                }
            }
            Check::Override => {
                if named_methods::may_matter(snapshot, &request.record.downstream) {
                    judge = named_methods::watch(request);
                }
            }
            Check::External => boxed(|| ext_authz::check(snapshot, route, request)).await?,
        }
    }

    // After the authorizer, so that a user without a session is sent to log in.
    if let Some(judge) = judge
        && let Err(reason) = boxed(|| judge.check_head()).await
    {
        let mut rejection = rejected(reason);
        for cookie in request.authorizer_cookies.drain(..) {
            rejection = rejection.with_field(header::SET_COOKIE, cookie);
        }
        return Err(rejection);
    }

    if !unread_body::try_decide(request) {
        boxed(|| unread_body::wait_for_start(request)).await;
    }
    Ok(())
}
