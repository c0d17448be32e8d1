//! `/v1/operators`: lists the operators that this sidecar knows. The crate `certificates` changes them.

use std::time::{Duration, UNIX_EPOCH};

use super::{client::Client, context::Context};
use outrigger_api::{
    rfc3339,
    sidecar::{OperatorChange, OperatorItem, OperatorList},
};
use outrigger_rt::clock;
use outrigger_types::operator::Operator;

pub(super) fn list(context: &Context, client: &Client) -> OperatorList {
    let (now, time) =
        (clock::wall_ms() / 1000, |at: u64| rfc3339(UNIX_EPOCH + Duration::from_secs(at.min(LATEST))));
    let item = |operator: Operator| OperatorItem {
        name: operator.name.to_string(),
        role: operator.role.to_string(),
        state: match operator.ended_at {
            Some(_) => "ended",
            None if operator.is_active(now) => "active",
            None => "expired",
        }
        .to_owned(),
        key: operator.key.to_string(),
        expires_at: operator.expires_at.map(time),
        ended_at: operator.ended_at.map(time),
    };
    OperatorList {
        items: context.auth.operators.all().into_iter().map(item).collect(),
        own: client.operator().map(|operator| operator.name.to_string()),
        service: context.handlers.service.read().as_deref().unwrap_or_default().to_owned(),
    }
}

/// Describes a change for the audit log.
pub(super) fn describe(change: &OperatorChange) -> String {
    match change {
        OperatorChange::Add(new) => format!("add {} as {} with {}", new.name, new.role, new.key),
        OperatorChange::End(name) => format!("end {name}"),
    }
}

/// The end of the year 9999, beyond which RFC 3339 has no times.
const LATEST: u64 = 253_402_300_799;
