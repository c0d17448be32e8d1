//! Handles a request of `outrigger join`. Only the bearer of a token's secret learns what is wrong with the token.

use bytes::Bytes;
use http::{Request, StatusCode};
use hyper::body::Incoming;

use super::{CaRejection, CaServerState, json, log_signed, parse_node, read_request, renewal};
use crate::joining::JoinRequest;
use outrigger_identity::ca::{CaError, Candidate, NewMember, Stamp, TokenError};
use outrigger_rt::clock;
use outrigger_telemetry::metrics::CaResult;
use outrigger_trust::core::meetings::MAX_CLOCK_DIFFERENCE;

pub(super) async fn handle(shared: &CaServerState, request: Request<Incoming>) -> Result<Bytes, CaRejection> {
    let JoinRequest { token, csr, node, if_name_is_taken, service, attempt, machine, former, time } =
        read_request(request).await?;
    let token = token.parse().map_err(|error| CaRejection::from_error(&CaError::Token(error)))?;
    check_clock(time)?;
    let former = renewal::verify(former.as_deref(), &csr)?;
    let candidate = Candidate {
        machine: renewal::verify(machine.as_deref(), &csr)?,
        request: csr,
        token,
        node: Some(parse_node(&node)?),
        ttl: Some(shared.leaf_ttl),
        member: Some(NewMember { attempt, service, if_name_is_taken, former, replaces: Vec::new() }),
    };
    let (signed, welcome) = shared.orders.decide(candidate).await?;
    log_signed(&signed);
    json(&welcome)
}

/// The remedy for a name that another machine keeps.
pub(super) const NAME_HINT: &str = "join under another name, with empty directories. If the other machine is gone for good, you can \
    instead run `outrigger members remove` for it, and get a new invitation";

/// The remedy for a rejected token.
pub(super) fn hint(error: TokenError) -> &'static str {
    match error {
        TokenError::Malformed | TokenError::Unknown => {
            "copy the whole token again, or get a new one with `outrigger invite SERVICE` on a server"
        }
        TokenError::OtherMember => "start it with an empty directory",
        TokenError::Spent => {
            "get a new one with `outrigger invite SERVICE` on a server; with `--uses N` it is for N machines"
        }
        TokenError::Expired => {
            "get a new one with `outrigger invite SERVICE` on a server; `--ttl` sets its lifetime"
        }
        TokenError::Revoked
        | TokenError::OldRoot
        | TokenError::NoInvitation
        | TokenError::OtherService
        | TokenError::Removed => {
            "get one for the service of this machine with `outrigger invite SERVICE` on a server"
        }
    }
}

pub(super) fn check_clock(theirs: u64) -> Result<(), CaRejection> {
    let ours = Stamp::from(clock::wall());
    let difference = ours.unix().abs_diff(theirs);
    if difference <= MAX_CLOCK_DIFFERENCE {
        return Ok(());
    }
    let side = if theirs > ours.unix() { "ahead of" } else { "behind" };
    let minutes = difference.saturating_add(30) / 60;
    let reason =
        format!("the clock of the new machine is {minutes} minutes {side} the server's, which shows {ours}");
    let hint =
        "correct the wrong clock (`timedatectl set-ntp true`), and try again with the same token".to_owned();
    Err(CaRejection { hint, ..CaRejection::new(StatusCode::BAD_REQUEST, CaResult::Malformed, reason) })
}
