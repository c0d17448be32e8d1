//! Counts and latencies of the last ten seconds, by caller, service, route and endpoint.

use std::{
    collections::{BTreeMap, VecDeque},
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    sync::Arc,
    time::Duration,
};

use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use crate::{Call, OTHERS};
use outrigger_types::{Direction, Mono};

/// A request or TCP connection that has ended.
#[derive(Clone, Copy, Debug)]
pub struct Sample<'a> {
    /// Who called whom.
    pub call: Call<'a>,
    /// Its route, or the name of a host outside the mesh; empty if it has neither.
    pub route: &'a str,
    /// The endpoint of its last attempt; empty if there was none.
    pub endpoint: &'a str,
    /// The called port of a connection, or 0 if that is not known; `None` for a request.
    pub port: Option<u16>,
    /// Why it failed, with a status that belongs to the reason, or 0.
    pub reason: Option<(&'static str, u16)>,
    /// Whether access control rejected it.
    pub is_denied: bool,
    /// Whether it came or left with the mutual TLS of the mesh.
    pub is_mutual: bool,
    /// Time until its response began; `None` for a connection.
    pub latency: Option<Duration>,
    /// How long it waited for a slot or a first instance; `None` if it did not.
    pub queued: Option<Duration>,
    /// `latency` without `queued`; `None` unless an endpoint has responded.
    pub work: Option<Duration>,
}

/// The samples with the same names.
#[derive(Clone, Debug)]
pub struct Row {
    direction: Direction,
    source: Arc<str>,
    service: Arc<str>,
    /// As in [`Sample`].
    pub route: Arc<str>,
    /// As in [`Sample`].
    pub endpoint: Arc<str>,
    /// As in [`Sample`].
    pub port: Option<u16>,
    /// Their sum.
    pub counts: Counts,
}

impl Row {
    /// Who called whom.
    pub fn call(&self) -> Call<'_> {
        Call { direction: self.direction, source: &self.source, service: &self.service }
    }
}

/// A sum of samples. Sums of several sidecars can be added, also their percentiles.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// All samples.
    pub requests: u32,
    /// Those that access control rejected.
    pub denied: u32,
    /// Those with mutual TLS.
    pub mutual: u32,
    /// Those that went to an endpoint without it.
    pub plain: u32,
    /// The failed ones, by reason.
    pub reasons: BTreeMap<String, u32>,
    /// Latencies, in eight buckets for each doubling of microseconds.
    latencies: BTreeMap<u8, u32>,
    /// The waits of the samples that had one. Release 0.5 reports none.
    pub queued: TimeSum,
    /// The work for the samples that have one. Release 0.5 reports none.
    pub work: TimeSum,
}

/// A sum of durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TimeSum {
    /// Their number.
    pub count: u32,
    /// Their sum.
    pub micros: u64,
}

impl TimeSum {
    /// Their mean; `None` if there are none.
    pub fn mean(self) -> Option<Duration> {
        self.micros.checked_div(self.count.into()).map(Duration::from_micros)
    }

    fn merge(&mut self, other: Self) {
        self.count = self.count.saturating_add(other.count);
        self.micros = self.micros.saturating_add(other.micros);
    }

    fn add(&mut self, duration: Option<Duration>) {
        if let Some(duration) = duration {
            self.merge(Self { count: 1, micros: duration.as_micros() as u64 });
        }
    }
}

impl Counts {
    /// Adds `other`.
    pub fn merge(&mut self, other: &Self) {
        let add = |sum: &mut u32, more: u32| *sum = sum.saturating_add(more);
        add(&mut self.requests, other.requests);
        add(&mut self.denied, other.denied);
        add(&mut self.mutual, other.mutual);
        add(&mut self.plain, other.plain);
        self.queued.merge(other.queued);
        self.work.merge(other.work);
        other
            .reasons
            .iter()
            .for_each(|(reason, count)| add(self.reasons.entry(reason.clone()).or_default(), *count));
        other
            .latencies
            .iter()
            .for_each(|(bucket, count)| add(self.latencies.entry(*bucket).or_default(), *count));
    }

    /// A percentile of the latencies, within 5 %; `None` if there are none.
    pub fn percentile(&self, percent: u8) -> Option<Duration> {
        let total: u64 = self.latencies.values().copied().map(u64::from).sum();
        let mut missing = (total * u64::from(percent)).div_ceil(100);
        let (bucket, _) = self.latencies.iter().find(|(_, count)| {
            missing = missing.saturating_sub(u64::from(**count));
            missing == 0
        })?;
        Some(Duration::from_secs_f64((f64::from(*bucket) / BUCKETS_PER_DOUBLING).exp2() / 1e6))
    }

    fn add(&mut self, sample: &Sample<'_>) {
        self.requests += 1;
        self.denied += u32::from(sample.is_denied);
        self.mutual += u32::from(sample.is_mutual);
        self.plain += u32::from(!sample.is_mutual && !sample.endpoint.is_empty());
        self.queued.add(sample.queued);
        self.work.add(sample.work);
        if let Some((reason, status)) = sample.reason {
            let reason = if status == 0 { reason.to_owned() } else { format!("{reason} {status}") };
            *self.reasons.entry(reason).or_default() += 1;
        }
        if let Some(latency) = sample.latency {
            // The cast saturates, at a microsecond and at an hour.
            let bucket = ((latency.as_secs_f64() * 1e6).log2() * BUCKETS_PER_DOUBLING).round() as u8;
            *self.latencies.entry(bucket).or_default() += 1;
        }
    }
}

/// The rows of one period, by a hash of their names. Shared, so that a reader holds the worker's lock only for a moment.
type Slot = Arc<FxHashMap<u64, Row>>;

/// The figures of one worker.
#[derive(Debug, Default)]
pub(crate) struct Figures(VecDeque<(Mono, Slot)>);

impl Figures {
    pub(crate) fn add(&mut self, sample: &Sample<'_>, now: Mono) {
        if self.0.back().is_none_or(|(start, _)| *start < slot_start(now)) {
            self.0.retain(|(start, _)| *start >= window_start(now));
            self.0.push_back((slot_start(now), Slot::default()));
        }
        let Some((_, slot)) = self.0.back_mut() else { return };
        let slot = Arc::make_mut(slot);
        let hash = |names| BuildHasherDefault::<DefaultHasher>::default().hash_one(names);
        let mut names = (sample.call, sample.route, sample.endpoint, sample.port);
        if slot.len() >= MAX_ROWS && !slot.contains_key(&hash(names)) {
            names = (sample.call, OTHERS, OTHERS, sample.port.map(|_| 0));
        }
        if slot.len() >= 2 * MAX_ROWS && !slot.contains_key(&hash(names)) {
            names.0 = Call { source: OTHERS, service: OTHERS, ..sample.call };
        }
        let (call, route, endpoint, port) = names;
        let row = slot.entry(hash(names)).or_insert_with(|| Row {
            direction: call.direction,
            source: call.source.into(),
            service: call.service.into(),
            route: route.into(),
            endpoint: endpoint.into(),
            port,
            counts: Counts::default(),
        });
        row.counts.add(sample);
    }

    pub(crate) fn slots(&self, now: Mono) -> Vec<Slot> {
        self.0
            .iter()
            .filter(|(start, _)| *start >= window_start(now))
            .map(|(_, slot)| Arc::clone(slot))
            .collect()
    }
}

pub(crate) fn merge(slots: &[Slot]) -> Vec<Row> {
    let mut rows = FxHashMap::<u64, Row>::default();
    for (key, row) in slots.iter().flat_map(|slot| slot.iter()) {
        rows.entry(*key).and_modify(|sum| sum.counts.merge(&row.counts)).or_insert_with(|| row.clone());
    }
    rows.into_values().collect()
}

pub(crate) fn window_start(now: Mono) -> Mono {
    Mono::from_nanos(slot_start(now).as_nanos().saturating_sub(FULL_SLOTS * SLOT_NANOS))
}

fn slot_start(now: Mono) -> Mono {
    Mono::from_nanos(now.as_nanos() / SLOT_NANOS * SLOT_NANOS)
}

/// With the slot that is being filled, the window has 8 to 10 seconds.
const FULL_SLOTS: u64 = 4;
const SLOT_NANOS: u64 = 2_000_000_000;
const BUCKETS_PER_DOUBLING: f64 = 8.0;
/// Rows of a slot with their route and endpoint. As many more have only caller and service.
pub(crate) const MAX_ROWS: usize = 500;
