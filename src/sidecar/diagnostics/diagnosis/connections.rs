//! The connections of the whole mesh. Two sidecars report each, and it counts once.

use std::{cmp::Reverse, collections::BTreeMap};

use super::observations::Observations;
use outrigger_api::sidecar::ConnectionCounts;
use outrigger_types::{CollectMap as _, Direction};

/// Caller, service, host outside the mesh, and port.
type Key<'a> = (&'a str, &'a str, Option<&'a str>, Option<u16>);

/// Takes the larger of the two accounts: only the caller knows of a connection that never arrived, and only the called
/// sidecar knows of a caller that does not report.
pub(super) fn of_mesh(members: &[Observations]) -> Vec<ConnectionCounts> {
    let ports: BTreeMap<&str, u16> = members
        .iter()
        .filter_map(|seen| Some((&*seen.member.service, seen.application.as_ref()?.port?)))
        .collect_map();
    let mut sums = BTreeMap::<_, [ConnectionCounts; 2]>::new();
    for seen in members {
        let service = &seen.member.service;
        for one in &seen.connections {
            let is_outbound = one.direction.as_deref() == Some(Direction::Outbound.as_str());
            // A member speaks only for its own end.
            let (from, to) = if is_outbound { (&**service, &*one.to) } else { (&*one.from, &**service) };
            let port = one.port.or_else(|| ports.get(to).copied());
            let sum = sums.entry((from, to, one.host.as_deref(), port)).or_default();
            combine(&mut sum[usize::from(is_outbound)], one, u64::saturating_add);
        }
    }
    let row = |((from, to, host, port), [mut inbound, mut outbound]): (Key<'_>, [ConnectionCounts; 2])| {
        if outbound.total > 0 {
            // The caller knows whether another instance has taken a connection that failed here.
            inbound.total = inbound.total.saturating_sub(std::mem::take(&mut inbound.failed));
            inbound.reason = (inbound.denied > 0).then(|| "denied".to_owned());
        }
        // A caller may take a denial for a reset.
        outbound.failed = outbound.failed.saturating_sub(inbound.denied.saturating_sub(outbound.denied));
        combine(&mut inbound, &outbound, u64::max);
        ConnectionCounts {
            from: from.to_owned(),
            to: to.to_owned(),
            host: host.map(str::to_owned),
            port,
            ..inbound
        }
    };
    let mut all: Vec<_> = sums.into_iter().map(row).collect();
    sort(&mut all);
    all
}

/// Joins each figure of `sum` with that of `more`.
pub(crate) fn combine(sum: &mut ConnectionCounts, more: &ConnectionCounts, join: fn(u64, u64) -> u64) {
    if sum.reason.is_none() || harmed(more) > harmed(sum) {
        sum.reason.clone_from(&more.reason);
    }
    sum.open = join(sum.open, more.open);
    sum.total = join(sum.total, more.total);
    sum.failed = join(sum.failed, more.failed);
    sum.denied = join(sum.denied, more.denied);
    sum.bytes_in = join(sum.bytes_in, more.bytes_in);
    sum.bytes_out = join(sum.bytes_out, more.bytes_out);
}

/// Puts the most failures and denials first, and then the most open connections. The ports of a scan have one denial each,
/// so they come after all rows that have more to tell.
pub(crate) fn sort(all: &mut [ConnectionCounts]) {
    all.sort_by_key(|one| {
        let harmed = harmed(one);
        Reverse((if harmed > 1 { harmed } else { 0 }, one.open, one.total))
    });
}

fn harmed(counts: &ConnectionCounts) -> u64 {
    counts.failed.saturating_add(counts.denied)
}
