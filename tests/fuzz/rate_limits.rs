//! The property of the reports with which instances divide a rate limit.

use std::{num::NonZeroU32, time::Duration};

use outrigger::{
    policy::limit::{LimitKey, LimitScope, Period, Rate, RateLimitParams, Usage},
    rate_limits::core::{Ledger, MAX_ROWS, Report},
    snapshot::ShareTable,
    types::Mono,
};

/// Whatever the other of two instances reports, a busy one keeps a quarter of the limit, and its own report is valid.
pub(crate) fn demand_report(input: &[u8]) {
    const ROUND: Duration = Duration::from_millis(250);
    let Ok(report) = Report::decode(input) else { return };
    assert_eq!(Report::decode(&report.encode()).as_ref(), Ok(&report));
    let count = NonZeroU32::MIN.saturating_add(99);
    let params = RateLimitParams {
        name: "limit".into(),
        rate: Rate { count, per: Period::Second },
        burst: count,
        key: LimitKey::SourceAddress,
        scope: LimitScope::Mesh,
        shadow: false,
        max_keys: 16,
    };
    let (mut ledger, table, mut now) = (Ledger::default(), ShareTable::default(), Mono::ZERO);
    for (round, (id, rows)) in (0..).zip(report.limits) {
        now = now.after(ROUND);
        ledger.receive(1, round, rows, &params, now);
        let settled =
            ledger.settle(&params, &[(0, Usage { requests: 1000, admitted: 5 })], MAX_ROWS, ROUND, now);
        table.apply(&params, settled.share, &settled.grants, now);
        assert!((0.249..=1.0).contains(&table.share_of(0).fraction) && table.keys() <= 8);
        assert!(Report::decode(&Report { round, limits: [(id, settled.rows)].into() }.encode()).is_ok());
    }
}
