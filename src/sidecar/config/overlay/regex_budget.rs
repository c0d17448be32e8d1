//! Bounds the memory of the regular expressions in shared entries, before any of them is compiled.
//!
//! Only writes are refused. Stored entries stay in use beyond the budget, because one that is left out may be the one that turns
//! requests away, and a change that adds nothing to them is accepted.

use super::{CLUSTER_FACTOR, Record};
use crate::{Findings, patterns, report::Report};

/// The entries that share a budget.
#[derive(Debug, PartialEq, Eq)]
enum Pool {
    /// Routes, and the rules for several services.
    Common,
    /// The rules for one service. It may write them itself, and must not use up the budget of the operator.
    Service(String),
    /// The entries for a Kubernetes cluster, whose servers give each namespace a share.
    Cluster,
}

/// Checks the change from the records `before` to those `after`, of which `changed` are new.
///
/// # Errors
/// The finding for the first of `changed` that makes its pool grow beyond the budget.
pub(super) fn check((before, after): (&[Record], &[Record]), changed: &[&Record]) -> Result<(), Findings> {
    let mut checked = Vec::new();
    for record in changed.iter().filter(|record| record.regex_bytes() > 0) {
        let pool = Pool::of(record);
        if checked.contains(&pool) {
            continue;
        }

        let needed = pool.bytes_in(after);
        if needed > pool.budget() && needed > pool.bytes_in(before) {
            let mut report = Report::default();
            patterns::over_budget(&pool.description(), needed, pool.budget()).add_to(&mut report);
            return Err(Findings::new(&record.key(), "", None, report));
        }
        checked.push(pool);
    }
    Ok(())
}

impl Record {
    /// Estimates the memory of its regular expressions, without compiling them.
    pub fn regex_bytes(&self) -> usize {
        *self.parsed.regex_bytes.get_or_init(|| {
            // Most of thousands of routes need not be parsed. A key may also be written with escapes.
            let may_have_one =
                str::from_utf8(&self.text).is_ok_and(|text| text.contains("regex") || text.contains('\\'));
            if !may_have_one {
                return 0;
            }
            self.temporary_node().map_or(0, |node| patterns::estimated_bytes(&node))
        })
    }
}

impl Pool {
    fn of(record: &Record) -> Self {
        match record.sole_destination() {
            Some(service) if !record.is_for_cluster() => Self::Service(service),
            None if !record.is_for_cluster() => Self::Common,
            Some(_) | None => Self::Cluster,
        }
    }

    fn bytes_in(&self, records: &[Record]) -> usize {
        let members = records.iter().filter(|record| record.regex_bytes() > 0 && Self::of(record) == *self);
        members.map(Record::regex_bytes).sum()
    }

    fn budget(&self) -> usize {
        match self {
            Self::Common => COMMON_BUDGET,
            Self::Service(_) => SERVICE_BUDGET,
            Self::Cluster => CLUSTER_FACTOR * COMMON_BUDGET,
        }
    }

    fn description(&self) -> String {
        match self {
            Self::Common => "the shared routes and rules".to_owned(),
            Self::Service(service) => format!("the shared rules for `{service}`"),
            Self::Cluster => "the shared entries for Kubernetes".to_owned(),
        }
    }
}

/// Room for as many ordinary expressions as there may be routes, and a quarter of a sidecar with 128 MiB.
const COMMON_BUDGET: usize = 32 << 20;
/// Less, because a rule that denies is compiled a second time, to ignore the case.
const SERVICE_BUDGET: usize = 16 << 20;
