//! The limits of this instance that have the scope `mesh`: connects their buckets with their ledgers.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use crate::core::{Ledger, LimitId, MAX_ROWS, Report};
use outrigger_identity::sha256;
use outrigger_policy::limit::{LimitKey, RateLimitParams};
use outrigger_snapshot::{RateLimiter, ShareTable};
use outrigger_types::{CollectMap as _, Direction, Mono};

#[derive(Debug, Default)]
pub(crate) struct Limits {
    limits: BTreeMap<LimitId, Limit>,
    round: u64,
}

#[derive(Debug)]
struct Limit {
    params: RateLimitParams,
    table: Arc<ShareTable>,
    ledger: Ledger,
}

impl Limits {
    /// Follows the configuration. A limit that stays keeps its ledger, also with another rate or burst.
    pub(crate) fn configure<'l>(&mut self, limiters: impl Iterator<Item = (Direction, &'l RateLimiter)>) {
        let mut before = std::mem::take(&mut self.limits);
        for (side, limiter) in limiters {
            let Some(table) = limiter.shares() else { continue };
            self.limits.entry(limit_id(side, &limiter.params)).or_insert_with_key(|id| {
                let ledger = before.remove(id).map(|limit| limit.ledger).unwrap_or_default();
                Limit { params: limiter.params.clone(), table: Arc::clone(table), ledger }
            });
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.limits.is_empty()
    }

    /// Number of keys of all limits.
    pub(crate) fn keys(&self) -> usize {
        self.limits.values().map(|limit| limit.table.keys()).sum()
    }

    pub(crate) fn receive(&mut self, peer: u64, mut report: Report, now: Mono) {
        for (id, Limit { params, ledger, .. }) in &mut self.limits {
            match report.limits.remove(id) {
                Some(rows) => ledger.receive(peer, report.round, rows, params, now),
                None => ledger.forget(|other| other == peer),
            }
        }
    }

    /// Returns a report of this instance for those of another service. Their file may have an unrelated limit at the same
    /// position, so the two count together only if they have the same rate, too.
    pub(crate) fn export(&self, report: &Report) -> Report {
        let limits = self.limits.iter().filter_map(|(id, limit)| {
            Some((exported_id(*id, &limit.params), report.limits.get(id)?.clone()))
        });
        Report { round: report.round, limits: limits.collect_map() }
    }

    /// Undoes the [`Self::export`] of an instance of another service.
    pub(crate) fn import(&self, mut report: Report) -> Report {
        let limits = self
            .limits
            .iter()
            .filter_map(|(id, limit)| Some((*id, report.limits.remove(&exported_id(*id, &limit.params))?)));
        Report { limits: limits.collect_map(), round: report.round }
    }

    pub(crate) fn forget(&mut self, is_gone: impl Fn(u64) -> bool) {
        self.limits.values_mut().for_each(|limit| limit.ledger.forget(&is_gone));
    }

    /// Ends a round: sets the shares of all buckets, and returns the report for the other instances.
    pub(crate) fn settle(&mut self, interval: Duration, now: Mono) -> Report {
        self.round += 1;
        let mut report = Report { round: self.round, limits: BTreeMap::new() };
        // Each limit gets an equal part of the rows. Those with few keys go first, and leave their rest to the others.
        let mut limits: Vec<_> = self.limits.iter_mut().collect();
        limits.sort_by_cached_key(|(_, limit)| limit.table.keys());
        let mut free = MAX_ROWS;
        for (waiting, (id, limit)) in (1..=limits.len()).rev().zip(limits) {
            let Limit { params, table, ledger } = limit;
            let settled = ledger.settle(params, &table.take_usage(), free.div_ceil(waiting), interval, now);
            table.apply(params, settled.share, &settled.grants, now);
            table.set_cut_off(settled.is_cut_off);
            free -= settled.rows.len();
            report.limits.insert(*id, settled.rows);
        }
        report
    }
}

/// The same on all instances, also while a new rate has reached only some of them.
fn limit_id(side: Direction, params: &RateLimitParams) -> LimitId {
    let key = match &params.key {
        LimitKey::Route => ":route",
        LimitKey::SourceAddress => ":source_address",
        LimitKey::SourceService => ":source_service",
        LimitKey::Header(name) => name.as_str(),
    };
    let period = params.rate.per.duration().as_secs();
    let hash = sha256(format!("{} {key} {period} {}", side.as_str(), params.name).as_bytes());
    LimitId(std::array::from_fn(|at| hash[at]))
}

fn exported_id(LimitId(id): LimitId, params: &RateLimitParams) -> LimitId {
    let hash = sha256(&[&id[..], &params.rate.count.get().to_be_bytes()].concat());
    LimitId(std::array::from_fn(|at| hash[at]))
}
