//! A rate limit with its state: buckets behind short locks, shared by all workers, with a hard limit on their number.
//! The decisions are in `policy/limit`.

use std::{
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use crate::limit_shares::ShareTable;
use outrigger_identity::sha256;
use outrigger_policy::limit::{
    FullAt, KeyHasher, KeySource, KeyTable, LimitKey, LimitResult, LimitScope, RateLimitParams, Share,
};
use outrigger_telemetry::metrics::{LimitDecision, RateLimitMetrics};
use outrigger_types::Mono;

/// Number of shards. Two requests contend for a lock only if their keys are in the same shard.
const SHARDS: usize = 64;
/// About as many keys as a request sweeps.
const MAX_SWEPT_KEYS: usize = 20_000;

/// Shortest time between two sweeps of a full table by requests. A sweep is linear, and a client that sends new keys
/// all the time would otherwise cause one per request.
const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// The buckets of one rate limit. They outlive snapshots, so a reload does not refill them.
#[derive(Debug)]
pub struct KeyStore {
    shards: [Mutex<KeyTable>; SHARDS],
    /// Where the next sweep of a request begins.
    next_shard: AtomicUsize,
    /// Keys in all shards; never more than the limit's `max_keys`.
    keys: AtomicUsize,
    /// Last sweep by a request, in nanoseconds of [`Mono`].
    last_sweep: AtomicU64,
    /// The bucket shared by all keys that do not fit into the table.
    overflow: Mutex<Option<FullAt>>,
    /// Takes the place of all that for the scope `mesh`.
    shares: OnceLock<Arc<ShareTable>>,
}

impl Default for KeyStore {
    fn default() -> Self {
        Self {
            shards: std::array::from_fn(|_| Mutex::default()),
            next_shard: AtomicUsize::new(0),
            keys: AtomicUsize::new(0),
            last_sweep: AtomicU64::new(0),
            overflow: Mutex::default(),
            shares: OnceLock::new(),
        }
    }
}

/// A request over the rate limit.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Limited {
    /// Time until the next request is allowed.
    pub wait: Duration,
    /// The share of this instance, with the scope `mesh`.
    pub share: Option<Share>,
}

/// One rate limit of a route.
#[derive(Debug)]
pub struct RateLimiter {
    /// Configuration.
    pub params: RateLimitParams,
    store: Arc<KeyStore>,
    hasher: KeyHasher,
    metrics: Arc<RateLimitMetrics>,
}

impl RateLimiter {
    /// Creates the limit `params` with the buckets of `store`.
    pub fn new(
        params: RateLimitParams,
        store: Arc<KeyStore>,
        hasher: KeyHasher,
        metrics: Arc<RateLimitMetrics>,
    ) -> Self {
        Self { params, store, hasher, metrics }
    }

    /// Its buckets, if it has the scope `mesh`.
    pub fn shares(&self) -> Option<&Arc<ShareTable>> {
        (self.params.scope == LimitScope::Mesh).then(|| self.store.shares.get_or_init(Arc::default))
    }

    /// Takes a token for a request and counts the decision. Shadow mode never limits.
    ///
    /// # Errors
    /// If the request is over the limit.
    pub fn check(&self, source: KeySource<'_>, now: Mono) -> Result<(), Limited> {
        let key = match self.params.scope {
            LimitScope::Instance => self.hasher.key(&self.params.key, source),
            LimitScope::Mesh => mesh_key(&self.params.key, source),
        };
        self.check_key(key, now)
    }

    /// [`RateLimiter::check`] for a key that is already computed.
    ///
    /// # Errors
    /// If the request is over the limit.
    pub fn check_key(&self, key: u64, now: Mono) -> Result<(), Limited> {
        let (verdict, has_bucket) = self.evaluate(key, now);
        let LimitResult::Denied { wait } = verdict else {
            self.metrics.record_decision(LimitDecision::Allow);
            return Ok(());
        };
        if self.params.shadow {
            self.metrics.record_decision(LimitDecision::WouldDeny);
            return Ok(());
        }
        self.metrics.record_decision(if has_bucket { LimitDecision::Deny } else { LimitDecision::Overflow });
        Err(Limited { wait, share: self.shares().map(|shares| shares.share_of(key)) })
    }

    /// Returns the decision, and whether the key has a bucket of its own.
    fn evaluate(&self, key: u64, now: Mono) -> (LimitResult, bool) {
        if let Some(shares) = self.shares() {
            let decision = shares.check(key, &self.params, now);
            self.metrics.set_keys(shares.keys());
            return decision;
        }
        if self.params.key == LimitKey::Route {
            // A single bucket needs no table.
            return (self.params.check(&mut lock(&self.store.overflow), now), true);
        }
        let result = self.check_bucket(key, now).or_else(|| {
            self.maybe_sweep(now);
            self.check_bucket(key, now)
        });
        match result {
            Some(verdict) => (verdict, true),
            // Allowing every new key would let a flood of keys bypass the limit; denying would lock out all new
            // clients.
            None => (self.params.check(&mut lock(&self.store.overflow), now), false),
        }
    }

    /// Checks the key's own bucket, which is created if there is room for it.
    fn check_bucket(&self, key: u64, now: Mono) -> Option<LimitResult> {
        let mut shard = lock(&self.store.shards[(key >> 32) as usize % SHARDS]);
        if let Some(verdict) = shard.check(key, &self.params, now) {
            return Some(verdict);
        }
        if !self.reserve() {
            return None;
        }
        let verdict = shard.insert(key, &self.params, now);
        drop(shard);
        self.metrics.set_keys(self.keys());
        Some(verdict)
    }

    /// Sweeps a part of the table, unless another request did so recently. A large table would hold up the worker.
    fn maybe_sweep(&self, now: Mono) {
        let last = self.store.last_sweep.load(Relaxed);
        let due = now.since(Mono::from_nanos(last)) >= MIN_SWEEP_INTERVAL;
        if due && self.store.last_sweep.compare_exchange(last, now.as_nanos(), Relaxed, Relaxed).is_ok() {
            let count = (MAX_SWEPT_KEYS * SHARDS / self.keys().max(1)).clamp(1, SHARDS);
            let first = self.store.next_shard.fetch_add(count, Relaxed) % SHARDS;
            self.sweep_shards(self.store.shards.iter().cycle().skip(first).take(count), now);
        }
    }

    /// Reserves room for one more key; false if the table is full.
    fn reserve(&self) -> bool {
        let max_keys = self.params.max_keys as usize;
        let increment = |keys: usize| (keys < max_keys).then_some(keys + 1);
        self.store.keys.try_update(Relaxed, Relaxed, increment).is_ok()
    }

    /// Number of keys in the table.
    pub fn keys(&self) -> usize {
        self.shares().map_or_else(|| self.store.keys.load(Relaxed), |shares| shares.keys())
    }

    /// Removes all keys whose bucket is full again. Linear in the number of keys: not for the data plane.
    pub fn sweep(&self, now: Mono) {
        self.sweep_shards(self.store.shards.iter(), now);
    }

    fn sweep_shards<'s>(&self, shards: impl Iterator<Item = &'s Mutex<KeyTable>>, now: Mono) {
        for shard in shards {
            let freed = lock(shard).sweep(now);
            self.store.keys.fetch_sub(freed, Relaxed);
        }
        self.metrics.set_keys(self.keys());
    }
}

/// The key of a request, the same on all instances. They have no lasting secret in common, so the hash itself must keep
/// a client from finding a value with the key of another.
fn mesh_key(key: &LimitKey, source: KeySource<'_>) -> u64 {
    if *key == LimitKey::Route {
        return ShareTable::COMMON_KEY;
    }
    let mut hash = [1; 32];
    key.write(source, |bytes| hash = sha256([hash, sha256(bytes)].as_flattened()));
    u64::from_be_bytes(std::array::from_fn(|at| hash[at]))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Each statement leaves the table consistent, so a panic elsewhere does not invalidate it.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::{num::NonZeroU32, time::Duration};

    use super::*;
    use outrigger_policy::limit::{Period, Rate};
    use outrigger_telemetry::metrics::Registry;

    fn limiter(store: &Arc<KeyStore>, rate: u32, max_keys: u32) -> RateLimiter {
        let params = RateLimitParams {
            name: "l".into(),
            rate: Rate { count: NonZeroU32::new(rate).unwrap(), per: Period::Second },
            burst: NonZeroU32::new(2).unwrap(),
            key: LimitKey::SourceAddress,
            scope: LimitScope::Instance,
            shadow: false,
            max_keys,
        };
        let registry = Registry::new(100, 1);
        let metrics = RateLimitMetrics::resolve(&registry, "l");
        RateLimiter::new(params, Arc::clone(store), KeyHasher::new(1), metrics)
    }

    /// Keys like those of a hash.
    fn key(number: u64) -> u64 {
        number.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    }

    #[test]
    fn the_key_count_stays_bounded_and_active_keys_keep_their_own_bucket() {
        // benches/policy/limit.rs tests 10 million keys with a limit of 100 000; the code is the same at every size.
        const MOST: u64 = 1_000;
        let limiter = limiter(&Arc::default(), 1, 1_000);
        let now = Mono::from_nanos(1_000_000_000);
        for number in 0..MOST {
            assert!(limiter.check_key(key(number), now).is_ok());
        }
        let mut allowed = 0;
        for number in MOST..MOST * 100 {
            allowed += u32::from(limiter.check_key(key(number), now).is_ok());
        }
        assert_eq!(limiter.keys(), 1_000);
        assert_eq!(allowed, 2, "keys over the limit must share one bucket with a burst of two");
        for number in 0..MOST {
            assert!(
                limiter.check_key(key(number), now).is_ok(),
                "a tracked key's second request must fit its burst of two"
            );
            assert!(
                limiter.check_key(key(number), now).is_err(),
                "a tracked key's third request must be rate limited"
            );
        }
    }

    #[test]
    fn keys_with_refilled_buckets_are_evicted_to_make_room() {
        let limiter = limiter(&Arc::default(), 1, 100);
        for number in 0..100 {
            assert!(limiter.check_key(key(number), Mono::ZERO).is_ok());
        }
        let later = Mono::ZERO.after(Duration::from_secs(2));
        assert!((100..200).all(|number| limiter.check_key(key(number), later).is_ok()));
        assert!(limiter.keys() <= 100);
        limiter.sweep(later.after(Duration::from_secs(2)));
        assert_eq!(limiter.keys(), 0);
    }

    #[test]
    fn a_new_limiter_on_the_same_store_keeps_the_bucket_state() {
        let store = Arc::default();
        let old = limiter(&store, 1, 100);
        assert!(old.check_key(7, Mono::ZERO).is_ok());
        assert!(old.check_key(7, Mono::ZERO).is_ok());
        assert!(limiter(&store, 2, 100).check_key(7, Mono::ZERO).is_err());
    }
}
