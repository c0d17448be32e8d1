//! Decides whether a request may be served.

pub(super) mod authorize;
mod ext_authz;
pub(super) mod jwt;
pub(super) mod limits;
pub(super) mod slots;
pub(super) mod stand_in;

use std::sync::Arc;

use http::request::Parts;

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
    /// External authorization. Last, so that requests over a limit do not reach that service.
    External,
}

impl Check {
    /// In the order in which they run, for a real request and in `outrigger explain`.
    pub(super) const ALL: [Self; 6] =
        [Self::Access, Self::Load, Self::Size, Self::Rate, Self::Fault, Self::External];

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
            Self::Load => true,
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
    if request.record.downstream.carriage == Carriage::ToProgram {
        // Tokens, limits and external authorization are settings of the application.
        authorize::check(snapshot, request).map_err(rejected)?;
        return limits::admit_to_sidecar(request).map_err(rejected);
    }
    for check in &Check::ALL {
        if !check.applies(snapshot, request.record.downstream.side, route, &request.head) {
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
            Check::External => boxed(|| ext_authz::check(snapshot, route, request)).await?,
        }
    }
    Ok(())
}
